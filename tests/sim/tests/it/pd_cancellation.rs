//! A request to PD whose client leaves while the change is being committed.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use executor::sim::{Sim, SimConfig};
use proto::rpc::CallContext;
use proto::{metapb, pdpb};

const PD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 2379);
const JOURNAL_WRITE: Duration = Duration::from_millis(200);
const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn an_abandoned_bootstrap_still_routes_to_its_region() {
    let sim = Sim::new(0, SimConfig::default());
    let (node, client) = (sim.add_node("pd", PD.ip()), sim.add_node("client", Ipv4Addr::new(10, 0, 0, 9).into()));
    sim.start(node, 1, |_| {
        Box::pin(async {
            let config = pd::PdConfig { listen: PD, data_dir: "/pd".into(), ..Default::default() };
            pd::run(config).await.expect("PD runs until it is stopped");
        })
    });
    sim.run_for(LIMIT);
    sim.disk(node).slow(JOURNAL_WRITE);
    sim.block_on(client, abandon_bootstrap(), LIMIT).expect("PD responds");
}

async fn abandon_bootstrap() {
    let cx = CallContext::default;
    let pd = pdpb::PdClient::new(net::Channel::new(PD.to_string(), net::ChannelConfig::default()));
    let members = pd.get_members(cx(), &pdpb::GetMembersRequest::default()).await.expect("the members");
    let header = members.header.map(|header| pdpb::RequestHeader { cluster_id: header.cluster_id, sender_id: 0 });
    let store = Some(metapb::Store { id: 1, address: "10.0.0.2:20160".into(), ..Default::default() });
    let peers = vec![metapb::Peer { id: 3, store_id: 1, ..Default::default() }];
    let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 1 });
    let region = Some(metapb::Region { id: 2, region_epoch, peers, ..Default::default() });
    let request = pdpb::BootstrapRequest { header, store, region };
    assert!(executor::timeout(JOURNAL_WRITE / 2, pd.bootstrap(cx(), &request)).await.is_err());

    executor::sleep(10 * JOURNAL_WRITE).await;
    let found = pd.get_region(cx(), &pdpb::GetRegionRequest { header, ..Default::default() }).await;
    assert_eq!(found.expect("a response").region, request.region);
}
