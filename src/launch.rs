//! The steps between loading a server's configuration and running the server, which nodes and PD members share.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::config::ConfigArgs;
use crate::config::{Config, MasterKeyType, Notes, Role, refuse_foreign_data};
use crate::file_modes;
use crate::logging::{self, LogFilter, LogSettings};

/// A server whose configuration is loaded.
pub struct Launch<'a> {
    /// The server's role.
    pub role: Role,
    /// The flags that both roles have.
    pub args: &'a ConfigArgs,
    /// The `log` and `security` keys.
    pub config: &'a Config,
    /// The remarks on the configuration.
    pub notes: &'a Notes,
}

impl Launch<'_> {
    /// Runs `--config-check`, which is as strict as a first start and changes nothing.
    pub fn check(&self) -> Result<()> {
        self.notes.refuse_mistakes()?;
        for message in self.config.server_tls()?.iter().flat_map(net::Tls::warnings) {
            eprintln!("warning: {message}");
        }
        self.config.check_master_key()?;
        self.config.master_key_files().try_for_each(|(key, path)| file_modes::check_key_file(&key, path))?;
        for message in self.notes.messages() {
            eprintln!("warning: {message}");
        }
        print("config check successful")
    }

    /// Checks and creates the data directory, starts the log and runs `server`. A refusal leaves no file behind.
    pub fn run(&self, data_dir: &Path, server: impl FnOnce(LogFilter) -> Result<()>) -> Result<()> {
        if !self.role.has_data_in(data_dir) {
            refuse_foreign_data(data_dir)?;
            self.config.master_key_files().try_for_each(|(key, path)| file_modes::check_key_file(&key, path))?;
            executor::mounts::refuse_unmounted(data_dir)?;
            self.notes.refuse_mistakes()?;
        }
        let settings = LogSettings {
            level: self.config.log_level,
            format: self.config.log_format,
            file: self.config.log_file(),
            redaction: self.config.redact_info_log,
            is_level_from_flag: self.args.log_level.is_some(),
            process: self.args.log_process.clone(),
        };
        logging::run_logged(&settings, |filter| {
            for message in self.notes.messages() {
                tracing::warn!("{message}");
            }
            if self.config.master_key_type != MasterKeyType::Plaintext {
                executor::disable_core_dumps();
            }
            for (key, path) in self.config.master_key_files() {
                match file_modes::close_key_file(&key, path) {
                    // Existing data must stay available.
                    Err(error) if self.role.has_data_in(data_dir) => tracing::warn!("{error}"),
                    outcome => outcome?,
                }
            }
            std::fs::create_dir_all(data_dir)
                .with_context(|| format!("failed to create the data directory {}", data_dir.display()))?;
            file_modes::close_directory(data_dir);
            server(filter)
        })
    }
}

/// Prints Basalt's version, and the release of TiKV and PD that it reports to clients.
pub fn print_version() -> Result<()> {
    print(&format!("basalt {}\nRelease Version: {}", env!("CARGO_PKG_VERSION"), pd::ANNOUNCED_VERSION))
}

/// Prints the line that tells a supervisor how to reach the server. The server goes on if nobody can read it.
pub fn print_ready(description: &serde_json::Value) {
    if let Err(error) = print(&serde_json::json!({ "ready": description }).to_string()) {
        tracing::warn!("{error:#}");
    }
}

/// Prints a line on standard output. A reader that has gone away is not an error.
pub fn print(text: &str) -> Result<()> {
    match writeln!(std::io::stdout(), "{}", text.trim_end()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error).context("failed to print"),
        _ => Ok(()),
    }
}
