//! Global configuration: keys under `/global/config`.

use super::etcd::{check_ops, check_put};
use super::watch::{Compacted, events_of, prefix_end};
use crate::leader::LeaderState;
use bytes::Bytes;
use pd_core::kv::{Event, Op};
use pd_core::state::{CONTROLLER_KEY, State};
use proto::pdpb::*;
use proto::rpc::{Outbound, Status};

const ROOT: &str = "/global/config";

pub(super) async fn store_global_config(
    leader_state: &LeaderState,
    request: StoreGlobalConfigRequest,
) -> Result<StoreGlobalConfigResponse, Status> {
    let prefix = prefix_of(&request.config_path)?;
    let (mut ops, mut bytes) = (Vec::new(), 0);
    for item in request.changes {
        let key = Bytes::from(format!("{prefix}{}", item.name));
        let unknown = |_| Status::invalid_argument(format!("unknown kind {} of a config item", item.kind));
        if EventType::try_from(item.kind).map_err(unknown)? == EventType::Delete {
            ops.push(Op::delete(key));
            continue;
        }
        let value = if item.value.is_empty() { item.payload } else { Bytes::from(item.value) };
        let value = Bytes::copy_from_slice(&value);
        check_put(leader_state, &key, &value, 0)?;
        bytes += key.len() + value.len();
        ops.push(Op::Put { key, value, lease: 0 });
    }
    check_ops(ops.len())?;
    leader_state.check_size(bytes)?;
    leader_state.write(|state| state.commit(ops)).await?;
    Ok(StoreGlobalConfigResponse { error: None })
}

pub(super) async fn load_global_config(
    leader_state: &LeaderState,
    request: LoadGlobalConfigRequest,
) -> Result<LoadGlobalConfigResponse, Status> {
    // This is the only readable path outside the root.
    if request.config_path == CONTROLLER_KEY && request.names.is_empty() {
        let read = |state: &State| state.space().value(CONTROLLER_KEY.as_bytes()).cloned();
        let (value, revision) = leader_state.read(|state| (read(state), state.space().revision())).await?;
        let items = value.map(|payload| item(CONTROLLER_KEY.to_owned(), payload)).into_iter().collect();
        return Ok(LoadGlobalConfigResponse { items, revision });
    }
    let prefix = prefix_of(&request.config_path)?;
    let read = |state: &State| {
        let space = state.space();
        let named = |name: &String| match space.value(format!("{prefix}{name}").as_bytes()) {
            Some(payload) => item(name.clone(), payload.clone()),
            None => missing(name),
        };
        let all = |(key, record): (&Bytes, &pd_core::kv::Record)| {
            item(String::from_utf8_lossy(key).into_owned(), record.value.clone())
        };
        let items = if request.names.is_empty() {
            space.prefix(prefix.as_bytes()).map(all).collect()
        } else {
            request.names.iter().map(named).collect()
        };
        LoadGlobalConfigResponse { items, revision: space.revision() }
    };
    leader_state.read(read).await
}

pub(super) async fn watch_global_config(
    leader_state: &LeaderState,
    request: WatchGlobalConfigRequest,
    responses: Outbound<WatchGlobalConfigResponse>,
) -> Result<(), Status> {
    let prefix = prefix_of(&request.config_path)?;
    let end = prefix_end(prefix.as_bytes());
    let mut seen = match request.revision {
        0 => leader_state.read(|state| state.space().revision()).await?,
        start => start.saturating_sub(1),
    };
    loop {
        let until = leader_state.proposals.next_revision(seen).await?;
        match events_of(leader_state, prefix.as_bytes(), &end, seen, until) {
            Ok(events) if events.is_empty() => {}
            Ok(events) => {
                let changes = events.iter().map(|event| changed(event)).collect();
                let response = WatchGlobalConfigResponse { changes, revision: until, header: leader_state.header() };
                responses.send(&response).await?;
            }
            Err(Compacted(from)) => {
                let text = format!("required watch revision is smaller than current compact/min revision {from}");
                let header = leader_state.error(ErrorType::DataCompacted, text);
                responses.send(&WatchGlobalConfigResponse { header, ..Default::default() }).await?;
                return Ok(());
            }
        }
        seen = until;
    }
}

/// Returns the key prefix of a configuration path, with a trailing slash.
fn prefix_of(path: &str) -> Result<String, Status> {
    let path = path.trim_end_matches('/');
    if path.is_empty() || path == ROOT {
        return Ok(format!("{ROOT}/"));
    }
    if path.starts_with("/global/config/") && !path.split('/').any(|part| part == "..") {
        return Ok(format!("{path}/"));
    }
    Err(Status::invalid_argument(format!("config path {path:?} is not under {ROOT}")))
}

fn item(name: String, payload: Bytes) -> GlobalConfigItem {
    GlobalConfigItem { name, payload, kind: EventType::Put.into(), ..GlobalConfigItem::default() }
}

fn missing(name: &str) -> GlobalConfigItem {
    let error = Error { r#type: ErrorType::GlobalConfigNotFound.into(), message: format!("key {name} not found") };
    GlobalConfigItem { name: name.to_owned(), error: Some(error), ..GlobalConfigItem::default() }
}

fn changed(event: &Event) -> GlobalConfigItem {
    let name = String::from_utf8_lossy(&event.key).into_owned();
    match &event.current {
        Some(record) => item(name, record.value.clone()),
        None => GlobalConfigItem { name, kind: EventType::Delete.into(), ..GlobalConfigItem::default() },
    }
}
