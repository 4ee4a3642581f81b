// The messages whose `Debug` output has no fields. The build script and `src/secrets.rs` include this list.
secret_messages! {
    backup::AzureBlobStorage,
    backup::AzureCustomerKey,
    backup::CipherInfo,
    backup::CloudDynamic,
    backup::Gcs,
    backup::S3,
    encryptionpb::AwsKms,
    encryptionpb::AzureKms,
    encryptionpb::DataKey,
    encryptionpb::GcpKms,
    etcdserverpb::PutRequest,
    memberpb::SnapshotChunk,
    meta_storagepb::KeyValue,
    meta_storagepb::PutRequest,
    mvccpb::KeyValue,
}
