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
        // Loading the certificate reports an unreadable one.
        if let Some(own) = net::user_of_certificate(&self.cert_path) {
            ensure!(
                self.authorization_nodes.contains(&own),
                "security.authorization.nodes lacks {own:?}, the common name of {}, so the cluster would refuse this \
                 process; add the name on all nodes and PD members",
                self.cert_path.display()
            );
        }
        Ok(())
    }

    /// Returns the authorizer of a server, or `None` if authorization is off.
    pub fn authorizer(&self) -> Option<Arc<net::Authorizer>> {
        let (nodes, admins) = (self.authorization_nodes.clone(), self.authorization_admins.clone());
        net::Authorizer::new(Settings { mode: self.authorization_mode, nodes, admins })
    }
}
