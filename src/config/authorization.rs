//! The keys under `security.authorization`.

use std::sync::Arc;

use anyhow::{Result, ensure};
use auth::{Mode, Settings};

use super::Config;

impl Config {
    /// Checks that authorization, if it is on, can identify its users, and locks out neither this process nor the
    /// administrators.
    pub(super) fn check_authorization(&self) -> Result<()> {
        if self.authorization_mode == Mode::Off {
            return Ok(());
        }
        ensure!(
            self.tls().is_enabled(),
            "security.authorization.mode needs mutual TLS, because the certificate names the user; set \
             security.ca-path, security.cert-path and security.key-path"
        );
        for (key, names, whose) in [
            ("nodes", &self.authorization_nodes, "the certificates of all nodes and PD members"),
            ("admins", &self.authorization_admins, "at least one administrator's certificate"),
        ] {
            ensure!(
                !names.is_empty() && names.iter().all(|name| !name.is_empty()),
                "security.authorization.{key} must list the common names of {whose}, and no empty name"
            );
        }
        Ok(self.tls().check_node(&self.authorization_nodes)?)
    }

    /// Loads the certificates of a server, whose reloads keep its name among those of the nodes.
    ///
    /// # Errors
    /// See [`net::TlsConfig::load`].
    pub fn server_tls(&self) -> Result<Option<net::Tls>> {
        let nodes = if self.authorization_mode == Mode::Off { &[][..] } else { &self.authorization_nodes };
        Ok(self.tls().load()?.inspect(|tls| tls.serve_as(nodes)))
    }

    /// Returns the authorizer of a server, or `None` if authorization is off.
    pub fn authorizer(&self) -> Option<Arc<net::Authorizer>> {
        let (nodes, admins) = (self.authorization_nodes.clone(), self.authorization_admins.clone());
        net::Authorizer::new(Settings { mode: self.authorization_mode, nodes, admins })
    }
}
