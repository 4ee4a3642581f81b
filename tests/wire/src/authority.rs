//! A test CA that signs valid and expired certificates, and a client that presents them.

use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, DEFAULT_VERSIONS, StreamOwned};
use serde_json::Value;
use test_certificates::{CertificateSpec, Identity};

use crate::certificates::Certificates;
use crate::http;

/// A certificate authority.
pub struct Authority(test_certificates::Authority);

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Panics
    /// If key generation fails.
    pub fn new(name: &str) -> Authority {
        Authority(test_certificates::Authority::new(name))
    }

    /// Signs a certificate for 127.0.0.1 with the common name `name`.
    ///
    /// # Panics
    /// If signing fails.
    pub fn sign(&self, name: &str, is_expired: bool) -> Identity {
        self.0.sign(&CertificateSpec { common_name: name, hosts: &["127.0.0.1"], is_expired })
    }

    /// Writes the CA certificate and `identity` to `dir`, replacing existing files.
    ///
    /// # Panics
    /// If the files cannot be written.
    pub fn write(&self, dir: &Path, identity: &Identity, allowed: &[&str]) -> Certificates {
        std::fs::create_dir_all(dir).expect("a directory");
        let write = |name: &str, text: &str| {
            std::fs::write(dir.join(name), text).expect("a file");
            dir.join(name)
        };
        Certificates {
            ca: write("ca.pem", &self.0.pem),
            cert: write("cert.pem", &identity.certificate),
            key: write("key.pem", &identity.key),
            allowed: allowed.iter().map(|name| (*name).to_string()).collect(),
        }
    }

    /// Connects and presents `identity`, if any. The handshake starts at the first I/O.
    ///
    /// # Panics
    /// If the TCP connection fails.
    pub fn dial(&self, address: &str, identity: Option<&Identity>) -> StreamOwned<ClientConnection, TcpStream> {
        let socket = TcpStream::connect(address).expect("the port accepts");
        socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
        let config = test_certificates::client(&self.0.pem, identity, DEFAULT_VERSIONS);
        let name = ServerName::try_from("127.0.0.1").expect("a name");
        StreamOwned::new(ClientConnection::new(config, name).expect("settings"), socket)
    }

    /// Sends one HTTP/1.1 request and returns the response body.
    ///
    /// # Errors
    /// Returns the I/O error, or the status if it is not 200.
    pub fn send(&self, address: &str, identity: &Identity, request: &http::Request) -> Result<String, String> {
        let response =
            http::exchange(address, Some((&self.0.pem, identity)), request).map_err(|error| error.to_string())?;
        if response.is_ok() { Ok(response.body) } else { Err(response.status.to_string()) }
    }

    /// Sends a GET and returns the response body.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn page(&self, address: &str, identity: &Identity, path: &str) -> String {
        self.send(address, identity, &http::get(path)).unwrap_or_else(|error| panic!("{address}{path}: {error}"))
    }

    /// Like [`Authority::page`], but parses the body as JSON.
    ///
    /// # Panics
    /// If the status is not 200 or the body is not JSON.
    pub fn json(&self, address: &str, identity: &Identity, path: &str) -> Value {
        serde_json::from_str(&self.page(address, identity, path)).expect("JSON")
    }
}
