//! Generates `cli.md` from clap's command tree.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use clap::{Arg, Command, CommandFactory as _};

use super::{assert_current, row, table_header};
use crate::cli::Cli;

const INTRODUCTION: &str = "# Command line

`basalt` is one binary with a subcommand for each role. This page has the first sentence on each argument, and
`basalt COMMAND --help` has the rest. Positional arguments stand in their order. A flag overrides its environment variable. Node settings are in the [configuration reference](configuration.md).

| Exit code | Meaning |
|---|---|
| 0 | Success. |
| 1 | The command failed, or a `store`, `region`, `operator`, `scheduler`, `config` or `member` command of `basalt ctl` is malformed. The reason is on standard error. |
| 2 | Any other usage error, such as an unknown flag. |

Through a link named `tikv-server` or `pd-server`, the binary runs `basalt serve` or `basalt pd`; see
[TiKV's start scripts](../deployment.md#use-tikvs-start-scripts).

Logs go to standard error, or to `--log-file`. `dev`, `serve` and `pd` print one JSON line, `{\"ready\":…}`, on standard output when they
accept requests, and stop on SIGTERM or SIGINT.

| Environment variable | Meaning |
|---|---|
| `BASALT_LOG` | Log filter in the syntax of `tracing`'s `EnvFilter`, such as `debug` or `info,shard=debug`. It overrides `log.level`, but not `--log-level`. |
| `BASALT_LOG_FORMAT` | `json` for one JSON object per line. Defaults to plain text. |
";

/// A subcommand with more arguments gets a section instead of a table row.
const ROW_ARGUMENTS_MAX: usize = 3;

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help")
}

/// Formats help text as a Markdown sentence. clap strips the final full stop of a doc comment.
fn sentence(help: Option<&clap::builder::StyledStr>) -> String {
    help.map(|help| format!("{}.", help.to_string().trim_end_matches('.'))).unwrap_or_default()
}

/// Returns the first sentence of an argument's help.
fn summary(arg: &Arg) -> String {
    let mut text = sentence(arg.get_help());
    let starts_sentence = |at: &usize| text[at + 2..].starts_with(|next: char| !next.is_lowercase());
    let end = text.match_indices(". ").map(|(at, _)| at).find(starts_sentence);
    text.truncate(end.map_or(text.len(), |at| at + 1));
    text
}

/// Returns the name, the default and the description.
fn argument_cells(command: &Command, arg: &Arg) -> [String; 3] {
    let mut description = summary(arg);
    let mut default = String::new();
    if arg.get_action().takes_values() {
        let choices: Vec<_> = arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !choices.is_empty() && !arg.is_hide_possible_values_set() {
            description += &format!(" One of {}.", choices.join(", "));
        }
        let values = arg.get_default_values().iter().filter(|value| !value.is_empty());
        default = values.map(|value| format!("`{}`", value.display())).collect::<Vec<_>>().join(", ");
    }
    let aliases = arg.get_visible_aliases().unwrap_or_default().into_iter().map(|alias| format!("`--{alias}`"));
    let aliases: Vec<String> = arg.get_short().map(|short| format!("`-{short}`")).into_iter().chain(aliases).collect();
    if !aliases.is_empty() {
        description += &format!(" Also {}.", aliases.join(", "));
    }
    if arg.is_global_set() && command.has_subcommands() {
        description += " Applies to all subcommands.";
    }
    if let Some(variable) = arg.get_env() {
        description += &format!(" Environment: `{}`.", variable.display());
    }
    [format!("`{arg}`"), if arg.is_required_set() { "required".into() } else { default }, description]
}

/// A global flag appears only where it is declared.
fn own_arguments<'a>(command: &'a Command, parent: &Command) -> Vec<&'a Arg> {
    let is_inherited =
        |arg: &Arg| arg.is_global_set() && parent.get_arguments().any(|own| own.get_id() == arg.get_id());
    command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help" && !is_inherited(arg)).collect()
}

fn command_row(command: &Command, parent: &Command) -> String {
    let (mut usage, mut about) =
        (command.get_name().to_owned(), sentence(command.get_long_about().or(command.get_about())));
    for arg in own_arguments(command, parent) {
        usage += &if arg.is_positional() || arg.is_required_set() { format!(" {arg}") } else { format!(" [{arg}]") };
        let [name, default, mut description] = argument_cells(command, arg);
        if !default.is_empty() && !arg.is_required_set() {
            description += &format!(" Default: {default}.");
        }
        if !description.is_empty() {
            about += &format!("<br>{name}: {}", description.trim());
        }
    }
    row(&[&format!("`{usage}`"), &about.replace("\n\n", " ")])
}

/// Appends the sections of `command` and its subcommands. `known` has the path at which each row has first appeared.
fn describe(
    page: &mut String,
    known: &mut BTreeMap<[String; 3], String>,
    [command, parent]: [&Command; 2],
    path: &str,
) {
    let level = "#".repeat(path.split(' ').count().min(4));
    let about = sentence(command.get_long_about().or(command.get_about()));
    let usage = command.clone().render_usage().to_string().replace("\n       ", "\n");
    let usage = usage.trim_start_matches("Usage: ");
    *page += &format!("\n{level} {path}\n\n{about}\n");
    // The tables say all that the usage does, unless it has alternatives.
    if usage.contains(['|', '\n']) {
        *page += &format!("\n```text\n{usage}\n```\n");
    }
    let (mut rows, mut shared) = (String::new(), BTreeMap::<String, Vec<String>>::new());
    for arg in own_arguments(command, parent).into_iter().filter(|arg| arg.get_help().is_some()) {
        match (known.entry(argument_cells(command, arg)), arg.get_long()) {
            (Entry::Occupied(first), Some(name)) => {
                shared.entry(first.get().clone()).or_default().push(format!("`--{name}`"))
            }
            (entry, _) => {
                rows += &row(&entry.key().each_ref().map(String::as_str));
                entry.or_insert_with(|| path.to_owned());
            }
        }
    }
    if !rows.is_empty() {
        *page += &(table_header(&["Argument", "Default", "Description"]) + &rows);
    }
    for (first, names) in shared {
        *page += &format!("\nAs for [`{first}`](#{}): {}.\n", first.replace(' ', "-"), names.join(", "));
    }
    let (simple, others): (Vec<_>, Vec<_>) = visible_subcommands(command)
        .partition(|child| !child.has_subcommands() && own_arguments(child, command).len() <= ROW_ARGUMENTS_MAX);
    if !simple.is_empty() {
        *page += &table_header(&["Subcommand", "Description"]);
        page.extend(simple.into_iter().map(|child| command_row(child, command)));
    }
    for child in others {
        describe(page, known, [child, command], &format!("{path} {}", child.get_name()));
    }
}

#[test]
fn the_cli_page_is_current() {
    let mut root = Cli::command();
    root.build();
    let mut page = INTRODUCTION.to_owned() + &table_header(&["Command", "Purpose"]);
    for command in visible_subcommands(&root) {
        let name = command.get_name();
        page += &row(&[&format!("[`basalt {name}`](#basalt-{name})"), &sentence(command.get_about())]);
    }
    let mut known = BTreeMap::new();
    for command in visible_subcommands(&root) {
        describe(&mut page, &mut known, [command, &root], &format!("basalt {}", command.get_name()));
    }
    assert_current("cli.md", &page);
}
