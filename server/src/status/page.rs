//! The HTML page at `/`.

use std::fmt::Write as _;

use super::{StatusReport, fault_notice};

/// Renders the page as self-contained HTML.
pub(super) fn page(report: &StatusReport) -> String {
    let mut rows = String::new();
    for shard in &report.shards {
        for region in &shard.regions {
            // Writing to a string cannot fail.
            let _ = writeln!(
                rows,
                "<tr><td>{}</td><td>{}</td><td>{}</td><td><code>{}</code></td><td><code>{}</code></td><td>{}</td>\
                 <td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
                shard.core,
                shard.shard,
                region.id,
                abbreviate(&region.start_key, "first"),
                abbreviate(&region.end_key, "last"),
                region.epoch,
                if region.leader { "leader" } else { "follower" },
                region.applied_index,
                region.approximate_bytes,
                region.approximate_keys,
            );
        }
    }
    let cores = report.shards.iter().fold(String::new(), |mut out, shard| {
        let _ = writeln!(
            out,
            "<tr><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td></tr>",
            shard.core,
            shard.shard,
            shard.regions.len(),
            shard.log_bytes,
            shard.log_bytes_unflushed,
            shard.memtable_bytes,
        );
        out
    });
    format!(
        "<!doctype html><meta charset=\"utf-8\"><title>Basalt store {store}</title>\
         <style>body{{font:14px system-ui,sans-serif;margin:2em}}table{{border-collapse:collapse;margin:1em 0}}\
         td,th{{border:1px solid #ccc;padding:.2em .6em;text-align:left}}</style>\
         <h1>Basalt store {store}</h1>{fault}<p>Cluster {cluster}, version {version}, announced as {announced}, I/O {io}.</p>\
         <p><a href=\"/metrics\">metrics</a> <a href=\"/status\">status</a> <a href=\"/config\">config</a></p>\
         <h2>Shards</h2><table><tr><th>core<th>shard<th>regions<th>log bytes<th>unflushed log bytes<th>memtable bytes</tr>\
         {cores}</table>\
         <h2>Regions</h2><table><tr><th>core<th>shard<th>region<th>start<th>end<th>epoch<th>role<th>applied\
         <th>bytes<th>keys</tr>{rows}</table>",
        store = report.store_id,
        cluster = report.cluster_id,
        version = report.version,
        announced = report.announced_version,
        io = report.io,
        fault = fault_notice().map(|notice| format!("<p><strong>{notice}</strong></p>")).unwrap_or_default(),
    )
}

fn abbreviate(key: &str, empty: &str) -> String {
    match key.len() {
        0 => format!("({empty})"),
        1..=40 => key.to_string(),
        _ => format!("{}…", &key[..40]),
    }
}
