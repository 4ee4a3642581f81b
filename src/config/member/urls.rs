//! Maps PD's client and peer URLs to a member, which serves everything on each of its ports.

use anyhow::{Context as _, Result, ensure};

use super::keys::Config;
use crate::config::Notes;
use crate::config::address::{authority, is_wildcard, resolve, split};

/// PD's default of `peer-urls`.
const PEER_URL: &str = "http://127.0.0.1:2380";

impl Config {
    /// Removes empty items, and gives `peer-urls` its default if other settings rely on it.
    pub(super) fn complete_urls(&mut self, has_stock_defaults: bool) {
        for list in [&mut self.advertise_client_urls, &mut self.initial_cluster, &mut self.join] {
            list.retain(|item| !item.is_empty());
        }
        let is_needed = !self.advertise_peer_urls.is_empty() || has_stock_defaults && !self.initial_cluster.is_empty();
        if self.peer_urls.is_empty() && is_needed {
            self.peer_urls.push(PEER_URL.into());
        }
    }

    /// Returns a member's configuration with the addresses and URLs set.
    pub(super) fn with_urls(&self, has_tls: bool, notes: &mut Notes) -> Result<pd::PdConfig> {
        ensure!(
            self.initial_cluster.is_empty() || self.join.is_empty(),
            "initial-cluster and join exclude each other: the first creates a cluster, and the second joins one; \
             to join, remove initial-cluster from this member's file and flags"
        );
        let client_url = self.client_urls.first().context("client-urls is empty; give a URL to listen on")?;
        let (listen, mut also_listen) = (resolve(client_url)?, Vec::new());
        for url in self.client_urls.iter().chain(&self.peer_urls) {
            ensure!(
                has_tls || !url.starts_with("https://"),
                "listening on {url} needs certificates; set security.cacert-path, cert-path and key-path"
            );
            let address = resolve(url)?;
            if address != listen && !also_listen.contains(&address) {
                also_listen.push(address);
            }
        }
        if let [first, _, ..] = self.advertise_client_urls.as_slice() {
            notes.warnings.push(format!("advertise-client-urls: a member has one URL, so only {first} is advertised"));
        }
        // This member's own ports are bound but not served while it joins.
        let join: Vec<String> = self.join.iter().filter(|url| !self.is_own_peer_url(url)).cloned().collect();
        ensure!(self.join.is_empty() || !join.is_empty(), "join names only this member; name a running one");
        Ok(pd::PdConfig {
            listen,
            also_listen,
            advertise_url: self.advertise_url(client_url)?,
            initial_cluster: self.members()?,
            has_peer_urls: !self.peer_urls.is_empty(),
            join,
            ..Default::default()
        })
    }

    /// Returns the URL to advertise, or `None` for the one in `initial-cluster` or else the bound address.
    fn advertise_url(&self, client_url: &str) -> Result<Option<String>> {
        if let Some(url) = self.advertise_client_urls.first() {
            return Ok(Some(url.clone()));
        }
        if self.peer_urls.is_empty() {
            return Ok(None);
        }
        let (host, port) = split(client_url)?;
        ensure!(port != 0, "client-urls must name a port if there are peer URLs");
        let peer_url = self.advertise_peer_urls.first().filter(|_| is_wildcard(client_url));
        let host = peer_url.map_or(Ok(host), |url| split(url).map(|(host, _)| host))?;
        Ok(Some(format!("{host}:{port}")))
    }

    fn is_own_peer_url(&self, url: &str) -> bool {
        let own = if self.advertise_peer_urls.is_empty() { &self.peer_urls } else { &self.advertise_peer_urls };
        own.iter().any(|own| authority(own) == authority(url))
    }

    /// Returns the names and URLs of `initial-cluster`. A member with several peer URLs keeps the first.
    fn members(&self) -> Result<Vec<(String, String)>> {
        let has_peer_urls = !self.peer_urls.is_empty();
        let mut members: Vec<(String, String)> = Vec::new();
        for item in &self.initial_cluster {
            let member = item.split_once('=').filter(|(name, url)| !name.is_empty() && !url.is_empty());
            let (name, url) =
                member.with_context(|| format!("initial-cluster: write `{item}` as name=http://host:port"))?;
            ensure!(
                !has_peer_urls || name != self.name || self.is_own_peer_url(url),
                "initial-cluster has {item}, which is not among this member's advertise-peer-urls; make them equal"
            );
            if !has_peer_urls || members.iter().all(|(known, _)| known != name) {
                members.push((name.to_owned(), url.to_owned()));
            }
        }
        Ok(members)
    }
}
