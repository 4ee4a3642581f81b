//! The command line, the node configuration and `basalt ctl`. The server roles are modules of the binary, so that the
//! unit tests of this library compile without them.

pub mod backup;
pub mod cert;
pub mod cli;
pub mod config;
pub mod ctl;
pub mod engine;
pub mod file_modes;
pub mod launch;
pub mod logging;
pub mod mirror;
#[cfg(test)]
mod reference;
pub mod security;

/// Formats an error and its causes on one line. Omits a cause that an outer message already quotes.
pub fn error_chain(error: &anyhow::Error) -> String {
    error.chain().skip(1).fold(error.to_string(), |text, cause| {
        let cause = cause.to_string();
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_error_chain_names_each_cause_once() {
        let error = anyhow::anyhow!("disk full").context("failed to write: disk full").context("failed to start");
        assert_eq!(super::error_chain(&error), "failed to start: failed to write: disk full");
    }
}
