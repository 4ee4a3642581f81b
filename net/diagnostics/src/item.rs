//! Builds the rows of a `ServerInfo` response.

use proto::diagnosticspb::{ServerInfoItem, ServerInfoPair};

/// Creates the item of one device. `kind` is TiDB's `DEVICE_TYPE`, and `name` its `DEVICE_NAME`.
pub(crate) fn item(
    kind: &str,
    name: &str,
    pairs: impl IntoIterator<Item = (impl ToString, impl ToString)>,
) -> ServerInfoItem {
    let pairs = pairs.into_iter().map(|(key, value)| ServerInfoPair { key: key.to_string(), value: value.to_string() });
    ServerInfoItem { tp: kind.to_owned(), name: name.to_owned(), pairs: pairs.collect() }
}

/// Describes how full a disk or a memory is. The "percentages" are fractions of 1, as TiDB's own are.
pub(crate) fn usage(total: u64, free: u64) -> [(&'static str, String); 5] {
    let used = total.saturating_sub(free);
    [
        ("total", total.to_string()),
        ("used", used.to_string()),
        ("free", free.to_string()),
        ("used-percent", fraction(used, total)),
        ("free-percent", fraction(free, total)),
    ]
}

/// Formats `part / whole`, or 0 if `whole` is 0.
pub(crate) fn fraction(part: u64, whole: u64) -> String {
    format!("{:.2}", part as f64 / whole.max(1) as f64)
}

/// Reads a short text file of the kernel.
pub(crate) fn read_text(path: impl AsRef<std::path::Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}
