//! Generates `configuration.md` from the key declarations.

use serde_json::{Value, json};

use super::{assert_current, row, table_header};
use crate::config::keys::{KEYS, Key};
use crate::config::older_names::{CACHE, CACHE_PARTS, OLDER_NAMES};
use crate::config::role::{ALIASES, PD_TOP_LEVEL, TIKV_SECTIONS, TIKV_TOP_LEVEL};
use crate::config::values::{parse_duration, parse_size};
use crate::config::{Config, Role, member};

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

A node reads its configuration at start-up; the keys that are marked as online also [change at run time](../operations.md#change-a-setting-at-run-time).
`/config` on its status port shows the effective value of every key, or `auto` for one that follows the disk's size, and
the parts of the memory budget under `basalt.memory-budget`. Settings that exceed the budget cause a warning with the
figures. `--config-check` checks a file without starting. PD members have [their own file](#pd-members).

A file may be in UTF-8, or in UTF-16 with a byte order mark, and may have any kind of line end. Relative paths in it start
at the working directory.

## Precedence

A [flag](cli.md#basalt-serve) overrides an environment variable, which overrides the file, which overrides the default.
A change at run time overrides them all, until one of them gives the key another value.
A malformed or unsupported value in the file is reported even if it is overridden. The number of cores and the I/O
backend are flags only.

## Value syntax

| Type | Syntax | Examples |
|---|---|---|
| size | An integer number of bytes, or a string with a unit: B, K, M, G, T or P, optionally followed by `B` or `iB`. Units are binary, as in TiKV, and case-insensitive. | `4096`, `"256MiB"`, `"1.5GB"` |
| duration | A string with the units `d`, `h`, `m`, `s`, `ms` and `us`, in that order. Rounded up to whole milliseconds and limited to 100 years. | `"500ms"`, `"0.5s"`, `"1h30m"`, `"7d"` |
| integer, boolean | A TOML value, or the same text in a string. | `20`, `true`, `"false"` |
| ratio | A number from 0 to 1, or the same text in a string. | `0.25`, `"0.5"` |
| keyword | A string, in any letter case. | `"gzip"`, `"WARN"` |
| address | `host:port`, optionally with `http://` or `https://`. | `"10.0.1.1:20160"`, `"[::1]:20160"` |
| list | An array of strings, or one string with commas. | `["tidb", "pd"]`, `"tidb,pd"` |

Each key that is not a table has an environment variable: `BASALT_` and the key in capitals, with `__` for `.` and `_` for `-`.
It holds the string without quotes: `BASALT_BASALT__GC_LIFE_TIME=1h30m`.

## Unknown keys

| Key | Result |
|---|---|
| Under `security` | The node does not start, and suggests the nearest known key. |
| In an environment variable whose name starts with `BASALT_` and contains `__` | The node does not start. |
| In one of TiKV's sections, and a misspelt or misplaced key of Basalt | A first start and `--config-check` fail with the line and the intended key. A restart logs that as a warning. |
| Any other key in one of TiKV's sections, or one of its top-level keys | Ignored. One warning lists all such keys. |
| Any other key in the file | The node does not start. |

A restart also skips, with a warning, a faulty value in the file for some keys that the first release ignored, such as `log.level`.
"#;

const PD_INTRODUCTION: &str = r#"
## PD members

`basalt pd --config FILE` reads PD's file: the keys below, and `[log]` and `[security]` as for a node. Flags override
the file. Of the environment variables of keys, a member reads only `BASALT_SECURITY__*`.

`[schedule]`, `[replication]` and `pd-server.key-type` take the items that `basalt ctl config` shows. As in PD, they apply
to a new cluster only. Later, a leader logs the items in which its file differs; change them with `basalt ctl config set`.
An item that is fixed in Basalt causes a warning if the file has another value. A replication mode other than `majority`
and `force-new-cluster = true` are refused. Unknown keys are treated as for a node.
"#;

fn code_list(names: &[&str]) -> String {
    names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn section(key: &Key) -> &str {
    key.name.split_once('.').map_or("", |(section, _)| section)
}

/// Formats a default value, with the largest exact unit for a size or a duration.
fn format_default(key: &Key, value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    if key.format.starts_with("duration") {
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
    let (sections, top_level) = (code_list(&TIKV_SECTIONS), code_list(&TIKV_TOP_LEVEL));
    let aliases = ALIASES.map(|(alias, key)| format!("`{alias}` for `{key}`")).join(", ");
    let older = OLDER_NAMES.map(|(_, older, present, _)| format!("| `{older}` | `{present}` |\n")).concat();
    let cache_parts = code_list(&CACHE_PARTS);
    let mut page = format!(
        "{INTRODUCTION}\nTiKV's sections are {sections}. Its top-level keys are {top_level}.\n\n\
         These names are also accepted: {aliases}.\n\n\
         A file may also have the older names that TiKV and PD still take. If it has both names, the present one counts.\n\n\
         | Older name | Present key |\n|---|---|\n{older}| The sum of {cache_parts}, if all are set | `{CACHE}` |\n"
    );
    let defaults = json!(Config::default());
    for keys in KEYS.chunk_by(|a, b| section(a) == section(b)) {
        page += &match section(&keys[0]) {
            "" => "\n## Top-level keys\n".into(),
            section => format!("\n## `[{section}]`\n"),
        };
        page += &table_header(&["Key", "Default", "Online", "Meaning"]);
        for key in keys {
            let (meaning, default) = match &defaults[key.name] {
                Value::Null => {
                    let (meaning, default) = key.doc.split_once("Default:").expect("the doc states the default");
                    (meaning, default.trim_end_matches('.').into())
                }
                value => (key.doc, format_default(key, value)),
            };
            let online = if key.is_online { "yes" } else { "" };
            page += &row(&[&format!("`{}`", key.name), &default, online, meaning]);
        }
    }
    assert_current("configuration.md", &(page + &pd_section()));
}

fn pd_section() -> String {
    let defaults = json!(member::keys::Config::default());
    let mut text = PD_INTRODUCTION.to_owned() + &table_header(&["Key", "Default", "Meaning"]);
    for key in member::keys::KEYS {
        text += &row(&[&format!("`{}`", key.name), &format_default(key, &defaults[key.name]), key.doc]);
    }
    text + &format!("\nOther keys at or under these names are ignored with a warning: {}.\n", code_list(&PD_TOP_LEVEL))
}

#[test]
fn the_example_is_valid() {
    let example = INTRODUCTION.split("```").find_map(|block| block.strip_prefix("toml")).expect("a TOML block");
    let mut loader = crate::config::load::Loader::new(Role::Node);
    loader.merge_toml(example).expect("known keys");
    loader.finish().expect("valid values");
    assert_eq!(loader.notes.messages(), Vec::<String>::new());
}
