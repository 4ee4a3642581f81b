//! Renders PD's JSON responses as text.

use std::fmt::Write as _;

use comfy_table::{Table, presets};
use serde_json::Value;

use super::{escape, region, rules};

/// The output format of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// A single message.
    Message,
    /// A list, one item per line.
    Lines,
    /// Nested objects, one value per line.
    Fields,
    /// `/stores`.
    Stores,
    /// `/hotspot/cores`.
    Cores,
    /// `/stores/limit`.
    Limits,
    /// A list of placement rules.
    Rules,
    /// `/members`.
    Members,
    /// One region.
    Region,
    /// `/regions`.
    Regions,
    /// The buckets of a region histogram.
    Histogram,
}

/// Renders a response. The text ends with a newline unless it is empty.
pub(super) fn render(format: Format, response: &Value) -> String {
    match format {
        Format::Message => display(response) + "\n",
        Format::Lines => items(response).fold(String::new(), |out, item| out + &display(item) + "\n"),
        Format::Fields => {
            let mut out = String::new();
            fields(&mut out, "", response);
            out
        }
        Format::Stores => table(STORES, items(&response["stores"]).map(store_row)),
        Format::Rules => table(rules::COLUMNS, items(response).map(rules::row)),
        Format::Region => table(region::COLUMNS, std::iter::once(region::row(response))),
        // For a missing neighbour, the stock PD lists null.
        Format::Regions => {
            table(region::COLUMNS, items(&response["regions"]).filter(|item| !item.is_null()).map(region::row))
        }
        Format::Histogram => {
            let columns = ["start", "end", "count"];
            table(&columns, items(response).map(|bucket| columns.map(|name| display(&bucket[name])).to_vec()))
        }
        Format::Cores => table(CORES, items(&response["stores"]).flat_map(core_rows)),
        Format::Limits => {
            let limits = response.as_object().into_iter().flatten();
            let row = |(store, limit): (&String, &Value)| {
                vec![store.clone(), display(&limit["add-peer"]), display(&limit["remove-peer"])]
            };
            table(&["store", "add-peer", "remove-peer"], limits.map(row))
        }
        Format::Members => {
            let leader = &response["leader"]["member_id"];
            let row = |member: &Value| {
                let urls: Vec<String> = items(&member["client_urls"]).map(display).collect();
                let role = match &member["is_learner"] {
                    Value::Bool(true) => "learns",
                    _ if &member["member_id"] == leader => "leads",
                    _ => "follows",
                };
                vec![display(&member["name"]), display(&member["member_id"]), urls.join(","), role.to_string()]
            };
            table(&["member", "id", "addresses", "role"], items(&response["members"]).map(row))
        }
    }
}

const STORES: &[&str] = &["id", "address", "state", "leaders", "regions", "capacity", "available", "weights", "labels"];

/// Returns whether PD's leader has had no heartbeat from a store.
fn lacks_report(item: &Value) -> bool {
    item["status"]["capacity"] == "0B"
}

/// Returns whether a store may lead more regions than PD has counted.
pub(super) fn may_lead_more(item: &Value) -> bool {
    item["status"]["unknown_leader_count"].as_u64() > Some(0)
        || (lacks_report(item) && item["store"]["state_name"] == "Up")
}

fn store_row(item: &Value) -> Vec<String> {
    let (store, status) = (&item["store"], &item["status"]);
    let labels: Vec<String> = items(&store["labels"])
        .map(|label| format!("{}={}", display(&label["key"]), display(&label["value"])))
        .collect();
    let space = |name: &str| if lacks_report(item) { "?".to_owned() } else { display(&status[name]) };
    vec![
        display(&store["id"]),
        display(&store["address"]),
        display(&store["state_name"]),
        display(&status["leader_count"]) + if may_lead_more(item) { "+?" } else { "" },
        display(&status["region_count"]),
        space("capacity"),
        space("available"),
        format!("{}/{}", display(&status["leader_weight"]), display(&status["region_weight"])),
        labels.join(","),
    ]
}

const CORES: &[&str] = &["store", "core", "load", "busy", "regions", "hot regions"];

fn core_rows(store: &Value) -> impl Iterator<Item = Vec<String>> {
    items(&store["cores"]).map(|core| {
        let hot: Vec<String> = items(&core["hot_peers"]).map(|peer| display(&peer["region_id"])).collect();
        vec![
            display(&store["store_id"]),
            display(&core["core"]),
            display(&core["load"]),
            format!("{}%", display(&core["busy_percent"])),
            display(&core["peer_count"]),
            hot.join(","),
        ]
    })
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Formats a string without quotes, null as an empty string, and any other value as JSON. Control characters are escaped.
pub(super) fn display(value: &Value) -> String {
    match value {
        Value::String(text) => escape::line(text),
        Value::Null => String::new(),
        other => escape::json(other),
    }
}

/// Appends a `path  value` line for each leaf value.
fn fields(out: &mut String, path: &str, value: &Value) {
    match value {
        Value::Object(inner) if !inner.is_empty() => {
            for (name, value) in inner {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                fields(out, &path, value);
            }
        }
        // Writing to a string cannot fail.
        value => drop(writeln!(out, "{path:<44} {}", display(value))),
    }
}

/// Renders a table without borders, with two spaces between columns.
pub(super) fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_table_keeps_its_header_when_empty_and_never_wraps_a_row() {
        assert_eq!(table(&["id", "state"], std::iter::empty()), "id  state\n");
        // The longest key, encoded and escaped.
        let key = "\\xff".repeat(9225);
        let text = table(&["start", "end"], [vec![key.clone(), key.clone()]].into_iter());
        assert_eq!(text.lines().skip(1).collect::<Vec<_>>(), [format!("{key}  {key}")]);
    }

    #[test]
    fn each_format_renders_lines() {
        let stores = json!({ "count": 1, "stores": [{
            "store": { "id": 12, "address": "10.0.0.1:20160", "state_name": "Up",
                       "labels": [{ "key": "zone", "value": "a" }] },
            "status": { "leader_count": 3, "region_count": 5, "capacity": "10GiB", "available": "5GiB",
                        "leader_weight": 1.0, "region_weight": 0.5 },
        }]});
        assert_eq!(
            render(Format::Stores, &stores),
            "id  address         state  leaders  regions  capacity  available  weights  labels\n\
             12  10.0.0.1:20160  Up     3        5        10GiB     5GiB       1.0/0.5  zone=a\n"
        );
        assert_eq!(render(Format::Lines, &json!(["a", "b"])), "a\nb\n");
        assert_eq!(render(Format::Lines, &json!([])), "");
        assert_eq!(render(Format::Lines, &json!(["a\n\u{1b}b"])), "a\\x0a\\x1bb\n");
        assert_eq!(render(Format::Message, &json!("Done.")), "Done.\n");
        let shown = render(Format::Fields, &json!({ "schedule": { "limit": 4 }, "name": "pd" }));
        let lines: Vec<Vec<&str>> = shown.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines, [["name", "pd"], ["schedule.limit", "4"]]);
        let members = json!({
            "members": [{ "name": "a", "member_id": 1, "client_urls": ["http://h:1"] },
                        { "name": "b", "member_id": 2, "client_urls": ["http://h:2"] },
                        { "name": "", "member_id": 3, "client_urls": [], "is_learner": true }],
            "leader": { "member_id": 2 },
        });
        assert_eq!(
            render(Format::Members, &members),
            "member  id  addresses   role\na       1   http://h:1  follows\nb       2   http://h:2  leads\n        3               learns\n"
        );
    }
}
