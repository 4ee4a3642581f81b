//! The `Debug` output of the messages that hold credentials or encryption keys. It shows only their names.
//!
//! The values in PD's etcd count too: they hold the storage keys of log backups and the sink URIs of changefeeds.

use std::fmt::{Debug, Formatter, Result};

macro_rules! secret_messages {
    ($($package:ident::$message:ident),* $(,)?) => {$(
        impl Debug for crate::$package::$message {
            fn fmt(&self, out: &mut Formatter<'_>) -> Result {
                out.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

include!("../build/secret_messages.rs");

#[cfg(test)]
mod tests {
    use crate::backup::{BackupRequest, CipherInfo, S3, StorageBackend, storage_backend::Backend};

    #[test]
    fn a_request_is_printed_without_its_credentials() {
        let s3 = S3 { secret_access_key: "hidden".into(), ..S3::default() };
        let request = BackupRequest {
            cluster_id: 77,
            storage_backend: Some(StorageBackend { backend: Some(Backend::S3(s3)) }),
            cipher_info: Some(CipherInfo { cipher_key: "hidden".into(), ..CipherInfo::default() }),
            ..BackupRequest::default()
        };
        let text = format!("{request:?}");
        assert!(text.contains("77") && text.contains("S3 { .. }") && !text.contains("hidden"), "{text}");
    }
}
