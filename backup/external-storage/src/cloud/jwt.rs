//! Signed JSON web tokens, with which a process proves that it has a private key.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use crate::{Error, Result, random_iv};

/// The longest that Azure recommends.
const LIFETIME_S: i64 = 600;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Jwt {
    key_pem: String,
    header: Value,
    claims: Value,
}

impl Jwt {
    /// `header` and `claims` are objects, without the algorithm and the times.
    pub(crate) fn new(key_pem: &str, mut header: Value, claims: Value) -> Result<Jwt> {
        (header["alg"], header["typ"]) = ("RS256".into(), "JWT".into());
        key_pair(key_pem).map(|_| Jwt { key_pem: key_pem.into(), header, claims })
    }

    pub(crate) fn sign(&self) -> Result<String> {
        let (key, mut claims, now) =
            (key_pair(&self.key_pem)?, self.claims.clone(), jiff::Timestamp::now().as_second());
        (claims["iat"], claims["exp"]) = (now.into(), (now + LIFETIME_S).into());
        claims["jti"] = hex::encode(random_iv()?).into();
        let message = [&self.header, &claims].map(|part| BASE64_URL.encode(part.to_string())).join(".");
        let mut signature = vec![0; key.public_modulus_len()];
        key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature)
            .map_err(Error::invalid)?;
        Ok(format!("{message}.{}", BASE64_URL.encode(signature)))
    }
}

fn key_pair(pem: &str) -> Result<RsaKeyPair> {
    let pair = match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(PrivateKeyDer::Pkcs8(key)) => RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).ok(),
        Ok(PrivateKeyDer::Pkcs1(key)) => RsaKeyPair::from_der(key.secret_pkcs1_der()).ok(),
        _ => None,
    };
    pair.ok_or_else(|| Error::invalid("the private key must be an unencrypted RSA key of 2048 to 8192 bits, in PEM"))
}
