//! Block ciphers in counter mode, with a 128-bit big-endian counter that starts at the IV.

use aes::cipher::consts::U16;
use aes::cipher::{BlockCipherEncrypt, InnerIvInit as _, KeyInit as _, StreamCipher as _, StreamCipherSeek as _};
use aes::{Aes128Enc, Aes192Enc, Aes256Enc};
use ctr::{Ctr128BE, CtrCore};
use serde::{Deserialize, Serialize};
use sm4::Sm4;

/// The length of an initialization vector.
pub const IV_BYTES: usize = 16;

/// A value of `data-encryption-method`. The numbers are those of `encryptionpb.EncryptionMethod`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::FromRepr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[repr(u32)]
#[allow(missing_docs, reason = "the variants name the algorithms")]
pub enum Method {
    #[default]
    Plaintext = 1,
    Aes128Ctr = 2,
    Aes192Ctr = 3,
    Aes256Ctr = 4,
    Sm4Ctr = 5,
}

impl Method {
    /// Returns the length of a key.
    pub fn key_bytes(self) -> usize {
        match self {
            Method::Plaintext => 0,
            Method::Aes128Ctr | Method::Sm4Ctr => 16,
            Method::Aes192Ctr => 24,
            Method::Aes256Ctr => 32,
        }
    }
}

/// A key with its expanded schedule.
#[derive(derive_more::Debug)]
#[debug("Cipher")]
pub struct Cipher(Schedule);

enum Schedule {
    Aes128(Aes128Enc),
    Aes192(Aes192Enc),
    Aes256(Aes256Enc),
    Sm4(Sm4),
}

impl Cipher {
    /// Returns `None` for plain text, or if `key` has the wrong length.
    pub fn new(method: Method, key: &[u8]) -> Option<Cipher> {
        let schedule = match method {
            Method::Plaintext => return None,
            Method::Aes128Ctr => Aes128Enc::new_from_slice(key).map(Schedule::Aes128),
            Method::Aes192Ctr => Aes192Enc::new_from_slice(key).map(Schedule::Aes192),
            Method::Aes256Ctr => Aes256Enc::new_from_slice(key).map(Schedule::Aes256),
            Method::Sm4Ctr => Sm4::new_from_slice(key).map(Schedule::Sm4),
        };
        schedule.ok().map(Cipher)
    }

    /// Encrypts or decrypts `data`, which lies `offset` bytes into the stream of `iv`.
    pub fn apply(&self, iv: &[u8; IV_BYTES], offset: u64, data: &mut [u8]) {
        match &self.0 {
            Schedule::Aes128(cipher) => apply(cipher, iv, offset, data),
            Schedule::Aes192(cipher) => apply(cipher, iv, offset, data),
            Schedule::Aes256(cipher) => apply(cipher, iv, offset, data),
            Schedule::Sm4(cipher) => apply(cipher, iv, offset, data),
        }
    }
}

fn apply(cipher: &impl BlockCipherEncrypt<BlockSize = U16>, iv: &[u8; IV_BYTES], offset: u64, data: &mut [u8]) {
    let mut stream = Ctr128BE::from_core(CtrCore::inner_iv_init(cipher, iv.into()));
    stream.seek(offset);
    stream.apply_keystream(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(digits: &str) -> Vec<u8> {
        hex::decode(digits).expect("hexadecimal")
    }

    /// The expected values are the output of `openssl enc` for 32 zero bytes.
    #[test]
    fn each_method_gives_the_keystream_of_openssl() {
        for (method, expected) in [
            (Method::Aes128Ctr, "3c441f32ce07822364d7a2990e50bb13c6a13b37878f5b826f4f8162a1c8d879"),
            (Method::Aes192Ctr, "01d8f99a19ab91f02c06d73bf2248888916251821c73a522c396d62738019607"),
            (Method::Aes256Ctr, "e999e41d4ca770da5387117b5d8f57eef29000b62a499fd0a9f39a6add2e7780"),
            (Method::Sm4Ctr, "6ad7fe594d198a6f78b9a034b234abe81e9634b770f9aebaa9344f5aff9f82a3"),
        ] {
            let key = Vec::from_iter(0..method.key_bytes() as u8);
            let mut data = [0; 32];
            Cipher::new(method, &key).expect("a valid key").apply(&[0xFF; IV_BYTES], 0, &mut data);
            assert_eq!(data[..], bytes(expected), "{method}");
            assert!(Cipher::new(method, &key[1..]).is_none());
        }
    }

    #[test]
    fn the_keystream_depends_only_on_the_offset() {
        let cipher = Cipher::new(Method::Aes256Ctr, &[7; 32]).expect("a valid key");
        let mut prng = base::Prng::new(1);
        // The counter carries into its upper half, and wraps around.
        for iv in [3, u128::from(u64::MAX - 9), u128::MAX - 9].map(u128::to_be_bytes) {
            let mut whole = vec![0; 5000];
            cipher.apply(&iv, 0, &mut whole);
            for _ in 0..500 {
                let start = prng.below(5000) as usize;
                let mut part = vec![0; prng.below(5000 - start as u64) as usize];
                cipher.apply(&iv, start as u64, &mut part);
                assert_eq!(part, whole[start..start + part.len()]);
            }
        }
    }
}
