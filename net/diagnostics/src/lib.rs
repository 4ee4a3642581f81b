//! The `diagnosticspb.Diagnostics` service of nodes and PD members. TiDB fills `cluster_hardware`, `cluster_load`,
//! `cluster_systeminfo` and `cluster_log` from it.
//!
//! The service reads all files on the blocking pool. What the kernel does not show to this process is left out.

mod hardware;
mod item;
mod load;
mod log;
pub mod process;
pub mod profile;
mod system;

use executor::{Class, blocking};
use proto::diagnosticspb::{
    Diagnostics, DiagnosticsService, SearchLogRequest, SearchLogResponse, ServerInfoItem, ServerInfoRequest,
    ServerInfoResponse, ServerInfoType,
};
use proto::rpc::{CallContext, Outbound, Service, Status};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::OnceLock;
use std::time::Duration;

/// The time over which CPU usage and I/O rates are measured.
const LOAD_INTERVAL: Duration = Duration::from_millis(500);
/// Standard error. Opening this path gives a position of its own in the same file.
const STANDARD_ERROR: &str = "/proc/self/fd/2";

static LOG_FILE: OnceLock<PathBuf> = OnceLock::new();

/// Makes log searches read `path` instead of standard error. Only the first call of a process has an effect.
pub fn set_log_file(path: &Path) {
    LOG_FILE.get_or_init(|| path.to_owned());
}

/// Creates the service of a process that keeps its data in `data_dir`.
pub fn service(data_dir: &Path) -> Rc<dyn Service> {
    Rc::new(DiagnosticsService::new(Rc::new(Handler { data_dir: data_dir.to_owned() })))
}

struct Handler {
    data_dir: PathBuf,
}

impl Diagnostics for Handler {
    async fn search_log(
        &self,
        _: CallContext,
        request: SearchLogRequest,
        responses: Outbound<SearchLogResponse>,
    ) -> Result<(), Status> {
        let path = LOG_FILE.get().map_or(Path::new(STANDARD_ERROR), PathBuf::as_path);
        let mut search = blocking(Class::Background, move || log::Search::open(path, &request)).await?;
        while !search.is_done() {
            let messages;
            (messages, search) = blocking(Class::Background, move || (search.next_batch(), search)).await;
            let messages = messages?;
            if !messages.is_empty() {
                responses.send(&SearchLogResponse { messages }).await?;
            }
        }
        Ok(())
    }

    async fn server_info(&self, _: CallContext, request: ServerInfoRequest) -> Result<ServerInfoResponse, Status> {
        let unknown = |_| Status::invalid_argument(format!("unknown type of server information: {}", request.tp));
        let kind = ServerInfoType::try_from(request.tp).map_err(unknown)?;
        let is_wanted = |part| kind == part || kind == ServerInfoType::All;
        let mut items = Vec::new();
        if is_wanted(ServerInfoType::HardwareInfo) {
            let data_dir = self.data_dir.clone();
            items.extend(blocking(Class::Background, move || hardware::items(&data_dir)).await);
        }
        if is_wanted(ServerInfoType::LoadInfo) {
            items.extend(measure_load().await);
        }
        if is_wanted(ServerInfoType::SystemInfo) {
            items.extend(blocking(Class::Background, system::items).await);
        }
        items.sort_by(|left, right| (&left.tp, &left.name).cmp(&(&right.tp, &right.name)));
        Ok(ServerInfoResponse { items })
    }
}

async fn measure_load() -> Vec<ServerInfoItem> {
    let before = blocking(Class::Background, load::Sample::take).await;
    let started = executor::now();
    executor::sleep(LOAD_INTERVAL).await;
    let after = blocking(Class::Background, load::Sample::take).await;
    after.items_since(&before, executor::now().since(started))
}
