"""The first commands of the manual work as printed, and its links lead somewhere."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from client.process import ROOT, binary


def shape(output):
    """IDs, ports and sizes differ between runs, and a split has a heading only on a terminal."""
    return re.sub(r"[\d.]*\d(\w*B|\+\?)?|\?", "0", output.replace("region  start .. end", "")).split()


@pytest.mark.parametrize("page", ["README.md", "docs/getting-started.md"])
def test_the_commands_print_what_the_page_shows(tmp_path, page):
    text, programs = (ROOT / page).read_text(), tmp_path / "target/release"
    sessions = "".join(re.findall(r"```console\n(.*?)```", text, re.DOTALL))
    commands = [part.split("\n", 1) for part in sessions.split("$ ")[1:] if not part.startswith("mysql")]
    assert "\nmake run" in text and len(commands) >= 2
    programs.mkdir(parents=True)
    (programs / "basalt").symlink_to(binary())
    options = {"cwd": tmp_path, "env": {"PATH": f"{programs}:{os.environ['PATH']}"}, "text": True}
    # The temporary directory may lack O_DIRECT.
    run = ["make", "-sf", ROOT / "Makefile", "-o", "build", "run", "PD_PORT=0", "DATA_DIR=data --allow-buffered"]
    with subprocess.Popen(run, stdout=subprocess.PIPE, **options) as make:
        try:
            options["env"]["BASALT_PD"] = json.loads(make.stdout.readline())["ready"]["pd"]
            for command, expected in commands:
                done = subprocess.run(command, shell=True, capture_output=True, timeout=120, check=False, **options)
                assert shape(done.stderr if done.returncode else done.stdout) == shape(expected), command
        finally:
            make.send_signal(signal.SIGTERM)


def anchors(page: Path):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_no_link_is_broken():
    broken = []
    for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]:
        for path, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", page.read_text()):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert broken == []
