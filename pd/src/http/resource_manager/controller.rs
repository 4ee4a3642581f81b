//! The waiting times and the prices in RU, which clients read and watch.

use crate::http::Failure;
use pd_core::kv::Op;
use pd_core::schedule::config::{ConfigError, as_float};
use pd_core::schedule::duration;
use pd_core::state::{CONTROLLER_KEY, State};
use serde_json::{Map, Value, json};

const PRICES: &str = "request-unit";
const TRACE_LOG: &str = "enable-controller-trace-log";

pub(super) fn get(state: &State) -> Value {
    let stored = state.space().value(CONTROLLER_KEY.as_bytes());
    stored.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// Sets all items or none. A price is named without its section, as in PD.
pub(super) fn set(state: &mut State, items: Map<String, Value>) -> Result<(), Failure> {
    let mut config = get(state);
    for (name, value) in items {
        let is_price = config[PRICES].get(&name).is_some();
        let section = if is_price { &mut config[PRICES] } else { &mut config };
        let item = section.get_mut(&name).filter(|_| name != PRICES);
        let item = item.ok_or_else(|| Failure::bad_request(ConfigError::Unknown(name.clone())))?;
        let valid = if is_price {
            as_float(&value).map(Value::from)
        } else if name == TRACE_LOG {
            value.as_bool().or_else(|| value.as_str()?.parse().ok()).map(|flag| json!(flag.to_string()))
        } else {
            value.as_str().and_then(duration::parse).map(|time| json!(duration::print(time)))
        };
        *item = valid.ok_or_else(|| Failure::bad_request(ConfigError::Value { name, value: value.to_string() }))?;
    }
    state.commit(vec![Op::put(CONTROLLER_KEY, config.to_string().into_bytes())]);
    Ok(())
}
