//! Generates `configuration.md` from the key declarations.

use serde_json::{Value, json};

use super::{assert_current, row, table_header};
use crate::config::Config;
use crate::config::keys::{KEYS, Key};
use crate::config::load::TIKV_SECTIONS;
use crate::config::values::{parse_duration, parse_size};

const INTRODUCTION: &str = r#"# Configuration

A node needs no configuration file. To change a default, pass a TOML file with `basalt serve --config FILE` or
`basalt dev --config FILE`, or set an environment variable. A key that has the same meaning in TiKV has TiKV's name.

```toml
memory-usage-limit = "8GiB"

[server]
labels = { zone = "east-1" }

[storage.block-cache]
capacity = "1.5GB"

[basalt]
gc-life-time = "1h30m"
```

A node reads its configuration once, at start-up. `/config` on its status port shows the effective values of most keys,
and the parts of the memory budget under `basalt.memory-budget`. Settings that exceed the budget cause a warning with
the figures. PD's settings are separate: see `basalt ctl config` in the [command line reference](cli.md).

## Precedence

An environment variable overrides the file, which overrides the default. A malformed or unsupported value in the file is
an error even if a variable overrides it.

Addresses, the data directory, the number of cores and the I/O backend are [flags](cli.md#basalt-serve), not keys.
`basalt pd` has no configuration file. It reads the `BASALT_SECURITY__*` variables, and its TLS flags override them.

## Value syntax

| Type | Syntax | Examples |
|---|---|---|
| size | An integer number of bytes, or a string with a unit: B, K, M, G, T or P, optionally followed by `B` or `iB`. Units are binary, as in TiKV, and case-insensitive. | `4096`, `"256MiB"`, `"1.5GB"` |
| duration | A string with the units `d`, `h`, `m`, `s`, `ms` and `us`, in that order. Rounded up to whole milliseconds and limited to 100 years. | `"500ms"`, `"0.5s"`, `"1h30m"`, `"7d"` |
| integer, boolean | A TOML value, or the same text in a string. | `20`, `true`, `"false"` |
| ratio | A number from 0 to 1, or the same text in a string. | `0.25`, `"0.5"` |
| list | An array of strings, or one string with commas. | `["tidb", "pd"]`, `"tidb,pd"` |

An environment variable holds the string without quotes: `BASALT_BASALT__GC_LIFE_TIME=1h30m`.

## Unknown keys

| Key | Result |
|---|---|
| Under `security` | The node does not start, and suggests the nearest known key. |
| In an environment variable whose name starts with `BASALT_` and contains `__` | The node does not start. |
| In the file, in one of TiKV's sections, or `slow-log-threshold` | Ignored. One warning lists all such keys, so check it for misspellings. |
| Any other key in the file | The node does not start. |
"#;

fn section(key: &Key) -> &str {
    key.name.split_once('.').map_or("", |(section, _)| section)
}

fn variable(key: &Key) -> String {
    format!("`BASALT_{}`", key.name.to_uppercase().replace('.', "__").replace('-', "_"))
}

/// Formats a default value, with the largest exact unit for a size or a duration.
fn format_default(key: &Key, value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    if key.format == "duration" {
        let duration = jiff::SignedDuration::try_from(parse_duration(text).expect(key.name)).expect(key.name);
        format!("`\"{duration:#}\"`")
    } else if key.format.starts_with("size") {
        let bytes = parse_size(text).expect(key.name);
        let power = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10).min(4) };
        format!("`\"{}{}\"`", bytes >> (10 * power), ["B", "KiB", "MiB", "GiB", "TiB"][power as usize])
    } else {
        format!("`{value}`")
    }
}

#[test]
fn the_configuration_page_is_current() {
    let sections = TIKV_SECTIONS.map(|section| format!("`{section}`")).join(", ");
    let mut page = format!("{INTRODUCTION}\nTiKV's sections are {sections}.\n");
    let defaults = json!(Config::default());
    for keys in KEYS.chunk_by(|a, b| section(a) == section(b)) {
        page += &match section(&keys[0]) {
            "" => "\n## Top-level keys\n".into(),
            section => format!("\n## `[{section}]`\n"),
        };
        page += &table_header(&["Key", "Default", "Environment variable", "Meaning"]);
        for key in keys {
            let (meaning, default) = match &defaults[key.name] {
                Value::Null => {
                    let (meaning, default) = key.doc.split_once("Default:").expect("the doc states the default");
                    (meaning, default.trim_end_matches('.').into())
                }
                value => (key.doc, format_default(key, value)),
            };
            let variable = if key.format == "table" { "none".into() } else { variable(key) };
            page += &row(&[&format!("`{}`", key.name), &default, &variable, meaning]);
        }
    }
    assert_current("configuration.md", &page);
}

#[test]
fn the_example_is_valid() {
    let example = INTRODUCTION.split("```").find_map(|block| block.strip_prefix("toml")).expect("a TOML block");
    let mut loader = crate::config::load::Loader::default();
    loader.merge_toml(example).expect("known keys");
    loader.finish().expect("valid values");
    assert!(loader.ignored.is_empty(), "{:?}", loader.ignored);
}
