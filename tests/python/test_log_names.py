"""The names of the metadata of `br log`, by which BR decides which files it reads."""

import re

from client.backups import ask, write
from client.calls import commit, prewrite, put
from client.patience import wait_for
from client.protos import EtcdStub, backup, etcd

NAME = re.compile("{0}{0}-d{0}l{0}u{0}p{0}.meta".format("([0-9A-F]{16})"))


def test_each_name_has_the_bounds_of_its_flush(start, tmp_path):
    def flushes():
        return {path.name: backup.Metadata.FromString(path.read_bytes()) for path in tmp_path.rglob("*.meta")}

    def has_flushed(commit_ts):
        return lambda: any(metadata.max_ts >= commit_ts for metadata in flushes().values())

    with start("log-names", config='log-backup.max-flush-interval = "1s"') as source:
        storage, began = {"local": {"path": str(tmp_path)}}, source.timestamps(1)
        info = backup.StreamBackupTaskInfo(name="t", storage=storage, start_ts=began, end_ts=2**63)
        for key, value in (b"ranges/t/a", b"z"), (b"info/t", info.SerializeToString()):
            EtcdStub(source.pd_channel).Put(etcd.PutRequest(key=b"/tidb/br-stream/" + key, value=value), timeout=30)
        # This transaction starts before the first flush, and its long value is in the second.
        start_ts = source.timestamps(1)
        assert not ask(source, b"row", prewrite(start_ts, put(b"row", bytes(300)), lock_ttl=600_000)).errors
        write(source, {b"mDB": b"schema"})
        wait_for("the first flush", has_flushed(start_ts))
        commit_ts = source.timestamps(1)
        assert not ask(source, b"row", commit(start_ts, commit_ts, b"row")).HasField("error")
        wait_for("the second flush", has_flushed(commit_ts))
        store, ended = source.stores[0].id, source.timestamps(1)

    found = []
    for name, metadata in sorted(flushes().items()):
        flush_ts, store_id, *tags = (int(digits, 16) for digits in NAME.fullmatch(name).groups())
        parts = [part for group in metadata.file_groups for part in group.data_files_info]
        assert store_id == store and metadata.max_ts < flush_ts < ended
        lowest_start = min(part.min_begin_ts_in_default_cf for part in parts)
        assert tags == [lowest_start, metadata.min_ts, metadata.max_ts, not any(part.is_meta for part in parts)]
        found.append(tags)
    assert found[0][3] == 0 and found[-1] == [start_ts, start_ts, commit_ts, 1]
