"""Directories in which data would not last: in memory, or beneath a mount point without its disk."""

import subprocess
from contextlib import ExitStack

import pytest
from client.process import binary
from test_log_disk import Site
from test_lost_files import Refused
from test_small_disk import disk  # noqa: F401


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def refusal(*words, prefix=()):
    """Runs a command without `--allow-buffered`, and returns why it has failed."""
    done = subprocess.run([*prefix, binary(), *words], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr


def serve(site, data, *flags):
    addresses = "--addr=127.0.0.1:0", "--status-addr=127.0.0.1:0", f"--pd={site.pd['address']}"
    return "serve", "--die-with-parent", "--cores=1", "--no-pin", *addresses, f"--data-dir={data}", *flags


def test_data_and_logs_in_memory_are_refused(site, disk, tmp_path):  # noqa: F811
    config = tmp_path / "memory.toml"
    config.write_text(f'raft-engine.dir = "{disk / "logs"}"\n')
    assert "in memory (tmpfs)" in refusal("pd", "--die-with-parent", "--addr=127.0.0.1:0", f"--data-dir={disk / 'pd'}")
    assert "in memory (tmpfs)" in refusal(*serve(site, disk / "node"))
    assert f"{disk / 'logs'} is in memory" in refusal(*serve(site, site.data, f"--config={config}"))
    site.run(disk / "logs")
    assert f"{disk / 'logs'} is in memory" in refusal(*serve(site, site.data))
    site.move(site.data)
    assert "in memory (tmpfs)" in refusal("ctl", "move-logs", f"--data-dir={site.data}", f"--to={disk / 'other'}")
    site.run()


def test_no_log_directory_is_created_in_an_empty_directory(site, tmp_path):
    logs = tmp_path / "raft" / "basalt"
    logs.parent.mkdir()
    with pytest.raises(Refused, match="probably not mounted"), site.node(logs):
        pass
    assert not any(logs.parent.iterdir())
    logs.mkdir()
    site.run(logs)


def test_nothing_is_created_beneath_an_unmounted_entry_of_fstab(site, disk, tmp_path):  # noqa: F811
    point, config, fstab = tmp_path / "volume", tmp_path / "volume.toml", tmp_path / "fstab"
    (point / "logs").mkdir(parents=True)
    config.write_text(f'raft-engine.dir = "{point / "logs"}"\n')
    # Only the command sees this `/etc`, and the fixture has shown that it may mount.
    fstab.write_text(f"/dev/absent {point} ext4 nofail 0 2\n")
    script = f'cp {fstab} {disk} && mount -t overlay -o lowerdir={disk}:/etc etc /etc && exec "$@"'
    prefix = "unshare", "--mount", "sh", "-c", script, "sh"
    member = "pd", "--die-with-parent", "--addr=127.0.0.1:0", f"--data-dir={point / 'pd'}"
    for words in member, serve(site, point / "node"), serve(site, site.data, f"--config={config}"):
        assert f"{point} is not mounted" in refusal(*words, prefix=prefix)
    assert list(point.rglob("*")) == [point / "logs"]
