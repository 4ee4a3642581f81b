//! Generates `metrics.md` from the metric declarations.

use super::{assert_current, row, table_header};

const INTRODUCTION: &str = "# Metrics

Nodes serve `/metrics` on the status port, and PD members on the client port, in the Prometheus text format.
[Monitoring](../monitoring.md) describes the alert rules and the dashboard.

A node reports most `basalt_` metrics per core or per shard; sum over `core` and `shard` for the node's total. The TLS and
HTTP request counters of the status port have the extra label `port=\"status\"`.
Metrics with [TiKV's names](../monitoring.md#tikvs-alerts-and-dashboards) are totals unless they have the label `core`.
A metric without samples is omitted.
";

#[test]
fn metrics_page_is_current() {
    let [member, leader] = pd::metric_families();
    let mut text = INTRODUCTION.to_owned();
    for (title, mut families) in [("Node", server::metric_families()), ("PD member", member), ("PD leader", leader)] {
        families.sort_by(|a, b| a.name.cmp(&b.name));
        assert!(families.is_sorted_by(|a, b| a.name < b.name), "a metric is declared twice");
        text += &format!("\n## {title}\n{}", table_header(&["Name", "Type", "Labels", "Meaning"]));
        for family in families {
            let kind = format!("{:?}", family.kind).to_lowercase();
            text += &row(&[&format!("`{}`", family.name), &kind, &family.labels.join(", "), family.help]);
        }
    }
    assert_current("metrics.md", &text);
}
