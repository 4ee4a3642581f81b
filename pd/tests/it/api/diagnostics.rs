//! The machine information that TiDB's cluster tables show.

use crate::common::{cx, with_pd};
use proto::diagnosticspb::{DiagnosticsClient, ServerInfoRequest, ServerInfoType};
use proto::rpc::Code;

#[test]
fn each_type_of_server_information_has_its_own_items() {
    with_pd(|pd| async move {
        let client = DiagnosticsClient::new(pd.channel.clone());
        let samples = [
            (ServerInfoType::HardwareInfo, "cpu-logical-cores"),
            (ServerInfoType::HardwareInfo, "fstype"),
            (ServerInfoType::LoadInfo, "load1"),
            (ServerInfoType::SystemInfo, "kernel.ostype"),
        ];
        for kind in [ServerInfoType::All, ServerInfoType::HardwareInfo, ServerInfoType::LoadInfo] {
            let items = client.server_info(cx(), &ServerInfoRequest { tp: kind.into() }).await.expect("response").items;
            for (owner, key) in samples {
                let is_present = items.iter().flat_map(|item| &item.pairs).any(|pair| pair.key == key);
                assert_eq!(is_present, kind == owner || kind == ServerInfoType::All, "{kind:?} {key}");
            }
        }
        let unknown = client.server_info(cx(), &ServerInfoRequest { tp: 9 }).await;
        assert_eq!(unknown.expect_err("refused").code, Code::InvalidArgument);
    });
}
