//! `Download`: backup files that are rewritten and ingested, and those that are damaged or out of reach.

use std::fs;
use std::path::PathBuf;

use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use bytes::Bytes;
use external_storage::{Cipher, parse_url};
use proto::backup::{CipherInfo, StorageBackend};
use proto::encryptionpb::EncryptionMethod;
use proto::import_sstpb::{self as pb, DownloadRequest, SstMeta};
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::metapb;

use crate::common::clients::{Clients, Route};
use crate::common::rpc::Rpc;
use crate::common::{block_on, context};
use crate::import::{batch, get, ingest, meta, path, staged_files, value, write};

const KEYS: u32 = 400;
const IV: [u8; 16] = [0xFF; 16];

/// A backup of the keys `t000000` to `t000399`, in the files `default` and `write`.
struct Backup {
    dir: tempfile::TempDir,
    region: metapb::Region,
}

impl Backup {
    /// The node itself builds the SSTs, for files that are never ingested.
    async fn new(cluster: &Cluster, rpc: &Rpc, region: metapb::Region) -> Backup {
        write(rpc, &meta(&region, 0), batch(0..KEYS, 10)).await.expect("staged files");
        let backup = Backup { dir: tempfile::tempdir().expect("a directory"), region };
        fs::create_dir(backup.file("")).expect("a directory");
        for (staged, name) in [("import/1.sst", "default"), ("import/3.sst", "write")] {
            fs::copy(cluster.nodes[0].data_dir.join(staged), backup.file(name)).expect("a staged SST");
        }
        backup
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join("backup").join(name)
    }

    /// Stores a changed copy of the file `write`, and returns the request for it.
    fn variant(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> DownloadRequest {
        let mut file = fs::read(self.file("write")).expect("the file");
        change(&mut file);
        fs::write(self.file(name), file).expect("a write");
        DownloadRequest { name: name.into(), ..self.request("write") }
    }

    /// Returns the request that moves the keys of `cf` up by 1,000.
    fn request(&self, cf: &str) -> DownloadRequest {
        let rule =
            pb::RewriteRule { old_key_prefix: "t000".into(), new_key_prefix: "t001".into(), ..Default::default() };
        DownloadRequest {
            sst: Some(SstMeta { cf_name: cf.into(), cipher_iv: IV.to_vec().into(), ..meta(&self.region, 1) }),
            name: cf.into(),
            rewrite_rule: Some(rule),
            storage_backend: Some(parse_url(&self.file("").to_string_lossy()).expect("a path")),
            request_type: pb::DownloadRequestType::Keyspace as i32,
            ..Default::default()
        }
    }
}

fn with_backup(test: impl AsyncFnOnce(&Rpc, Backup)) -> Cluster {
    let cluster = Cluster::replicated(1, 2, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let Route { region, leader } = clients.route(b"t").await;
        let rpc = clients.store(leader);
        test(rpc, Backup::new(&cluster, rpc, region).await).await;
    });
    cluster
}

fn with_meta(mut request: DownloadRequest, change: impl FnOnce(&mut SstMeta)) -> DownloadRequest {
    change(request.sst.as_mut().expect("a meta"));
    request
}

fn in_range(request: DownloadRequest, start: &'static str, end: &'static str) -> DownloadRequest {
    with_meta(request, |sst| sst.range = Some(pb::Range { start: start.into(), end: end.into() }))
}

fn aes(key_byte: u8) -> Option<CipherInfo> {
    Some(CipherInfo { cipher_type: EncryptionMethod::Aes192Ctr as i32, cipher_key: vec![key_byte; 24].into() })
}

fn encrypt(file: &mut [u8]) {
    Cipher::from_info(aes(1).as_ref()).expect("a key").expect("a cipher").apply(&IV, file).expect("a valid IV");
}

fn stored_key(user_key: &str, ts: u64) -> Bytes {
    [&base::codec::memcomparable(user_key.as_bytes())[..], &(!ts).to_be_bytes()].concat().into()
}

async fn download(rpc: &Rpc, request: &DownloadRequest) -> pb::DownloadResponse {
    rpc.call(&path("Download"), request).await.expect("a response")
}

#[test]
fn a_backup_is_decrypted_rewritten_and_ingested() {
    with_backup(async |rpc, backup| {
        let limit = pb::SetDownloadSpeedLimitRequest { speed_limit: 1 << 20, ..Default::default() };
        assert_eq!(rpc.call(&path("SetDownloadSpeedLimit"), &limit).await, Ok(()));
        let encrypted = DownloadRequest { cipher_info: aes(1), ..backup.variant("encrypted", |file| encrypt(file)) };
        let [default, write] = [backup.request("default"), encrypted].map(|request| {
            let rule = request.rewrite_rule.clone().map(|rule| pb::RewriteRule { new_timestamp: 20, ..rule });
            in_range(DownloadRequest { rewrite_rule: rule, ..request }, "t001100", "t001300")
        });
        // More calls than run at once, all with one uuid.
        let call = || download(rpc, &write);
        let responses = tokio::join!(call(), call(), call(), call(), call(), call(), download(rpc, &default));
        let range = pb::Range { start: stored_key("t001100", 20), end: stored_key("t001299", 20) };
        let expected = pb::DownloadResponse { range: Some(range), ..Default::default() };
        assert_eq!([&responses.0, &responses.5], [&expected; 2]);
        assert_eq!(responses.6.error, None);
        let empty = download(rpc, &in_range(write.clone(), "t001400", "")).await;
        assert_eq!(empty, pb::DownloadResponse { is_empty: true, ..Default::default() });

        let context = context(&backup.region);
        assert_eq!(ingest(rpc, &context, &[write, default].map(|request| request.sst.expect("a meta"))).await, None);
        for (number, is_restored) in [(99, false), (100, true), (101, true), (299, true), (300, false)] {
            assert_eq!(get(rpc, &context, 1000 + number).await, is_restored.then(|| value(number, 10)));
            assert_eq!(get(rpc, &context, number).await, None);
        }
    });
}

#[test]
fn bad_files_and_requests_stage_nothing() {
    let cluster = with_backup(async |rpc, backup| {
        let (valid, length) = (backup.request("write"), fs::metadata(backup.file("write")).expect("a file").len());
        let outside = backup.dir.path().join("outside");
        fs::copy(backup.file("write"), &outside).expect("a copy");
        std::os::unix::fs::symlink(&outside, backup.file("link")).expect("a link");
        let named = |name: &str| DownloadRequest { name: name.into(), ..valid.clone() };
        let truncated = backup.variant("truncated", |file| file.truncate(file.len() - 1));
        let encrypted = backup.variant("encrypted", |file| encrypt(file));
        let with_key = |key_byte| DownloadRequest { cipher_info: aes(key_byte), ..encrypted.clone() };
        let other_prefix = pb::RewriteRule { old_key_prefix: "t0001".into(), ..Default::default() };
        let cases = [
            (with_meta(truncated.clone(), |sst| sst.length = length), "bytes instead of"),
            (truncated, "backup/truncated: the file is truncated or altered"),
            (backup.variant("empty", Vec::clear), "truncated or altered"),
            (backup.variant("altered", |file| file[100] ^= 1), "checksum mismatch"),
            (with_meta(valid.clone(), |sst| sst.crc32 = 1), "CRC-32"),
            (with_key(2), "encryption key is wrong"),
            (encrypted.clone(), "encryption key is wrong"),
            (with_meta(with_key(1), |sst| sst.cipher_iv.clear()), "IV has 0 bytes"),
            (named("missing"), "io error NotFound"),
            (named("../outside"), "invalid file name"),
            (named(&outside.to_string_lossy()), "invalid file name"),
            (named("link"), "symbolic link"),
            (named("default"), "not a write record"),
            (DownloadRequest { rewrite_rule: Some(other_prefix), ..valid.clone() }, "lacks the old prefix"),
            (DownloadRequest { request_type: 9, ..valid.clone() }, "unknown request type"),
            (DownloadRequest { storage_backend: Some(StorageBackend::default()), ..valid.clone() }, "no storage"),
            (DownloadRequest { sst: None, ..valid.clone() }, "no SST meta"),
            (with_meta(valid.clone(), |sst| sst.cf_name = "lock".into()), "column family"),
        ];
        for (request, text) in cases {
            let response = download(rpc, &request).await;
            assert!(response.error.as_ref().is_some_and(|error| error.message.contains(text)), "{text}: {response:?}");
        }
        let error = ingest(rpc, &context(&backup.region), &[valid.sst.expect("a meta")]).await.expect("an error");
        assert!(error.stale_command.is_some(), "{error:?}");
    });
    // Only the SSTs and manifests from which the backup was made stay.
    wait_for("the temporary files to be deleted", || staged_files(&cluster.nodes[0].data_dir).len() == 4);
}

#[test]
fn the_ingest_checks_the_epoch_and_the_api_version() {
    with_backup(async |rpc, backup| {
        let (request, context) = (backup.request("write"), context(&backup.region));
        assert_eq!(download(rpc, &request).await.error, None);
        let ssts = [request.sst.clone().expect("a meta")];
        let with_ttl = SstMeta { api_version: ApiVersion::V1ttl as i32, ..ssts[0].clone() };
        assert!(ingest(rpc, &context, &[with_ttl]).await.is_some_and(|error| error.message.contains("TTL")));

        let split_keys = vec!["t001200".into()];
        let split = kv::SplitRegionRequest { context: Some(context.clone()), split_keys, ..Default::default() };
        assert_eq!(rpc.tikv::<kv::SplitRegionResponse>("SplitRegion", &split).await.region_error, None);
        let stale = download(rpc, &request).await;
        assert!(stale.error.is_none() && stale.range.is_some(), "{stale:?}");
        assert!(ingest(rpc, &context, &ssts).await.is_some_and(|error| error.epoch_not_match.is_some()));
    });
}
