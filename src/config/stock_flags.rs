//! What the command line needs to run the start scripts of `tikv-server` and `pd-server`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Switches of `pd-server`, which Go also accepts with `=true` or `=false`.
const PD_SWITCHES: [&str; 3] = ["--config-check", "--force-new-cluster", "--version"];

/// The flags that nodes and PD members share.
#[derive(clap::Args)]
pub struct ConfigArgs {
    /// Configuration file (TOML, with the key names of TiKV or PD). Flags override it.
    #[arg(long, short = 'C', value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check the configuration as for a first start, and exit.
    #[arg(long)]
    pub config_check: bool,
    /// Log level: trace, debug, info, warn or error. Defaults to info.
    #[arg(long, short = 'L', alias = "log", value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Log file, which is rotated by size. Defaults to standard error.
    #[arg(long, short = 'f', value_name = "FILE")]
    pub log_file: Option<String>,
    /// The exit code of a process that was removed from its cluster, so that a supervisor need not restart it.
    #[arg(long, default_value_t = 1, value_name = "CODE")]
    pub removed_exit_code: u8,
    /// The name of this process in the log of `basalt dev`.
    #[arg(long, hide = true)]
    pub log_process: Option<String>,
    /// Address of a Prometheus Pushgateway, which is not supported and causes a warning.
    #[arg(long, hide = true)]
    pub metrics_addr: Option<String>,
    /// Print the version, and exit.
    #[arg(long, short = 'V')]
    pub version: bool,
    /// Use the defaults of tikv-server or pd-server for the settings that are otherwise required.
    #[arg(long, hide = true)]
    pub stock_defaults: bool,
}

/// If the program is named `tikv-server` or `pd-server`, returns the equivalent arguments of `basalt`.
pub(crate) fn translate(arguments: Vec<OsString>) -> Vec<OsString> {
    let Some((program, flags)) = arguments.split_first() else { return arguments };
    let (command, flags) = match Path::new(program).file_name().and_then(|name| name.to_str()) {
        Some("tikv-server") => ("serve", flags.to_vec()),
        Some("pd-server") => ("pd", from_go(flags)),
        _ => return arguments,
    };
    ["basalt", command, "--stock-defaults"].map(OsString::from).into_iter().chain(flags).collect()
}

/// Drops the flags with an empty value, which `pd-server` treats as absent, and the values of switches.
fn from_go(flags: &[OsString]) -> Vec<OsString> {
    let (mut translated, mut flags) = (Vec::new(), flags.iter().peekable());
    while let Some(flag) = flags.next() {
        let long = flag.to_str().filter(|flag| flag.starts_with("--"));
        match long.map(|flag| flag.split_once('=')) {
            Some(Some((name, "true"))) if PD_SWITCHES.contains(&name) => translated.push(name.into()),
            Some(Some((name, "false"))) if PD_SWITCHES.contains(&name) => {}
            Some(Some((_, ""))) => {}
            Some(None) if flags.next_if(|value| value.is_empty()).is_some() => {}
            _ => translated.push(flag.clone()),
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_selects_the_role() {
        for (given, expected) in [
            ("bin/tikv-server|--pd=|-A|a:1", "basalt|serve|--stock-defaults|--pd=|-A|a:1"),
            ("/pd-server|--cacert=|--join||--name|a", "basalt|pd|--stock-defaults|--name|a"),
            (
                "pd-server|--config-check=true|--version=false|--name=true",
                "basalt|pd|--stock-defaults|--config-check|--name=true",
            ),
            ("tikv-server/basalt|pd|--join=", "tikv-server/basalt|pd|--join="),
        ] {
            let split = |line: &str| line.split('|').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(translate(split(given)), split(expected));
        }
        assert!(translate(Vec::new()).is_empty());
    }
}
