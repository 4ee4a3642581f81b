//! Tests that generate the pages under `docs/reference` from the code and fail if a page is stale.

mod cli;
mod configuration;
mod metrics;

use std::path::Path;

const UPDATE_COMMAND: &str = "BASALT_UPDATE_DOCS=1 make test-one CRATE=basalt FILTER=reference";

/// Compares a page with `text`, or rewrites the page if `BASALT_UPDATE_DOCS=1`.
fn assert_current(page: &str, text: &str) {
    let path = Path::new("docs/reference").join(page);
    let expected = format!("<!-- Generated from the code. To update it, run: {UPDATE_COMMAND} -->\n\n{text}");
    if std::env::var("BASALT_UPDATE_DOCS").is_ok_and(|value| value == "1") {
        std::fs::write(&path, &expected).expect("the page is writable");
    }
    let actual = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(actual == expected, "docs/reference/{page} is stale; run: {UPDATE_COMMAND}");
}

/// Formats a row of a Markdown table.
fn row(cells: &[&str]) -> String {
    let escape = |cell: &&str| cell.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    format!("| {} |\n", cells.iter().map(escape).collect::<Vec<_>>().join(" | "))
}

fn table_header(names: &[&str]) -> String {
    format!("\n{}|{}\n", row(names), "---|".repeat(names.len()))
}
