"""Log backups whose master key is in AWS KMS, driven as `br log start` and `br restore point` drive them."""

import hashlib

import pytest
from client.backups import read, write
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import EtcdStub, ImportStub, backup, encryptionpb, etcd, sst
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from kms import mock_kms

CONFIG = 'log-backup.max-flush-interval = "1s"'


@pytest.fixture(scope="module")
def kms():
    with mock_kms() as kms:
        yield kms


def master_key(kms, key_id, vendor="aws"):
    keys = {"access_key": kms.access_key, "secret_access_key": kms.secret_access_key}
    place = {"key_id": key_id, "region": kms.region, "endpoint": kms.endpoint}
    return encryptionpb.MasterKey(kms={"vendor": vendor, "aws_kms": keys, **place})


def start_task(cluster, directory, master):
    config = {"master_key_config": {"encryption_type": encryptionpb.AES256_CTR, "master_keys": [master]}}
    storage, now = {"local": {"path": str(directory)}}, cluster.timestamps(1)
    info = backup.StreamBackupTaskInfo(name="t", storage=storage, start_ts=now, end_ts=2**63, security_config=config)
    for key, value in (b"ranges/t/a", b"z"), (b"info/t", info.SerializeToString()):
        EtcdStub(cluster.pd_channel).Put(etcd.PutRequest(key=b"/tidb/br-stream/" + key, value=value), timeout=30)


def parts(directory):
    files = [backup.Metadata.FromString(path.read_bytes()) for path in directory.rglob("*.meta")]
    return [(group.path, part) for file in files for group in file.file_groups for part in group.data_files_info]


def test_a_log_is_written_and_restored_with_a_kms_key(start, cluster, kms, tmp_path):
    right, other, key = kms.create_key(), kms.create_key(), b"kms-row"
    with start("log-kms", config=CONFIG) as source:
        start_task(source, tmp_path, master_key(kms, right))
        write(source, {key: b"the value"})
        path, part = wait_for("a flush", lambda: parts(tmp_path))[0]
    stored, info = (tmp_path / path).read_bytes(), part.file_encryption_info
    assert b"the value" not in stored

    # The format is TiKV's: another program recovers the part with KMS alone.
    wrapped = info.master_key_based.data_key_encrypted_content[0]
    fields = wrapped.metadata
    assert (fields["kms_vendor"], fields["method"]) == (b"AWS", b"aes256-gcm")
    wrapping_key = AESGCM(kms.decrypt(fields["kms_ciphertext_key"]))
    data_key = wrapping_key.decrypt(fields["iv"], wrapped.content + fields["aes_gcm_tag"], None)
    plain = Cipher(algorithms.AES(data_key), modes.CTR(info.file_iv)).decryptor().update(stored)
    assert hashlib.sha256(plain).digest() == part.sha256 and encoded(key) in plain

    def apply(*master_keys):
        meta = {"name": path, "cf": "write", "restore_ts": 2**63, "sha256": part.sha256, "file_encryption_info": info}
        request = sst.ApplyRequest(
            meta=meta, storage_backend={"local": {"path": str(tmp_path)}}, master_keys=master_keys
        )
        client = cluster.client(key)
        return ImportStub(client.store.channel).Apply(client.filled(request), timeout=60).error.message

    assert "the key is missing or wrong" in apply()
    assert "the key is missing or wrong" in apply(master_key(kms, other))
    assert 'vendor "ibm" is not supported' in apply(master_key(kms, right, "ibm"))
    assert read(cluster, key) == {}
    assert not apply(master_key(kms, other), master_key(kms, right))
    assert read(cluster, key) == {key: b"the value"}


def test_a_task_whose_kms_key_does_not_exist_reports_the_cause(start, folder, kms, tmp_path):
    with start("log-kms-missing", config=CONFIG) as source:
        start_task(source, tmp_path, master_key(kms, "alias/missing"))
        wait_for("a report", lambda: "NotFoundException" in Ctl(source.pd_address).run("health").stdout)
    log = (folder / "log-kms-missing/log").read_text()
    assert "NotFoundException" in log and kms.secret_access_key not in log and kms.access_key not in log
