"""Checkouts that share a build directory reuse unchanged crates, and never run another checkout's code."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[2] / "scripts"


def write(checkout, word):
    (checkout / "src" / "main.rs").write_text(f'fn main() {{ print!("{word}") }}')


@pytest.fixture
def clone(tmp_path):
    def create(name, word):
        checkout = tmp_path / name
        shutil.rmtree(checkout, ignore_errors=True)
        shutil.copytree(SCRIPTS, checkout / "scripts")
        (checkout / "src").mkdir()
        (checkout / "Cargo.toml").write_text('[package]\nname = "probe"\nedition = "2024"\n[workspace]\n')
        (checkout / ".gitignore").write_text("/target\n")
        write(checkout, word)
        subprocess.run(["git", "init", "-q"], cwd=checkout, check=True)
        return checkout

    return create


def cargo(checkout, *arguments):
    """Returns the program's output, and whether it was compiled."""
    environment = {**os.environ, "CARGO_BUILD_BUILD_DIR": str(checkout.parent / "build"), "CARGO_TARGET_DIR": "target"}
    command = [checkout / "scripts" / "bin" / "cargo", "run", "--offline", *arguments]
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    return done.stdout, "Compiling" in done.stderr


def test_a_new_clone_reuses_an_unchanged_crate(clone):
    assert cargo(clone("a", "one")) == ("one", True)
    assert cargo(clone("b", "one")) == ("one", False)
    assert cargo(clone("a", "one")) == ("one", False)
    assert cargo(clone("a", "two")) == ("two", True)


def test_an_edited_file_rebuilds_whatever_its_time(clone):
    checkout = clone("a", "one")
    for word in ["one", "two", "one"]:
        write(checkout, word)
        os.utime(checkout / "src" / "main.rs", (1, 1))
        assert cargo(checkout) == (word, True)
        assert cargo(checkout) == (word, False)


def test_checkouts_that_alternate_run_their_own_code(clone):
    first, second = clone("a", "one"), clone("b", "two")
    for checkout, word in [(first, "one"), (second, "two")] * 2:
        assert cargo(checkout) == (word, True)


@pytest.mark.parametrize("ending", ["true", "kill -KILL $PPID"])
def test_an_edit_during_a_command_does_not_reach_another_clone(clone, ending):
    script = f"sed -i s/one/two/ src/main.rs; $CARGO run --offline; {ending}"
    runner = f"target.'cfg(unix)'.runner = ['sh', '-c', '{script}']"
    assert cargo(clone("a", "one"), "--config", runner) == ("two", True)
    assert cargo(clone("b", "one")) == ("one", True)
