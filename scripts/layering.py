#!/usr/bin/env python3
"""Checks the order of imports between crates and between the modules of `shard`, and what only `executor` may use.

ARCHITECTURE.md lists the rules under "Invariants". Prints each violation, and exits with 1 if there is one.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# The workspace crates that each crate may import.
ALLOWED: dict[str, set[str]] = {
    "base": set(),
    "proto": {"base"},
    "executor": {"base"},
    "net": {"base", "proto", "executor"},
    "diagnostics": {"proto", "executor"},
    "raftstore": {"base", "proto", "raft-proto"},
    "mvcc": {"base", "proto"},
    "coprocessor": {"base", "proto", "mvcc"},
    "engine": {"base", "executor", "mvcc"},
    "raftlog": {"base", "executor"},
    "pd-client": {"base", "proto", "executor", "net"},
    "external-storage": {"base", "proto", "executor"},
    "backup": {"base", "proto", "executor", "net", "pd-client", "external-storage"},
    "shard": {"base", "proto", "executor", "net", "raftstore", "mvcc", "engine", "raftlog"},
    "service": {"base", "proto", "executor", "net", "mvcc", "coprocessor", "engine", "external-storage", "shard"},
    "server": {
        "base",
        "proto",
        "executor",
        "net",
        "diagnostics",
        "mvcc",
        "engine",
        "raftlog",
        "pd-client",
        "shard",
        "service",
    },
    "pd": {"base", "proto", "executor", "net", "diagnostics", "raftstore", "pd-client"},
}
# Third-party crates that only these crates may import, except as dev-dependencies.
OWNERS = {
    "rocksdb": {"engine"},
    "h2": {"net", "perf"},
    "hyper": {"net"},
    "rustls": {"net", "external-storage"},
    "x509-cert": {"net"},
    "glommio": {"executor"},
    "io-uring": {"executor"},
    "tokio": {"executor", "external-storage"},
    "object_store": {"external-storage"},
    "raft": {"raftstore"},
}
# Test and benchmark crates, which may import anything.
TESTERS = {"basalt-tests", "basalt-wire", "perf", "test-certificates"}
# The modules of `shard`. Each may import only those before it.
SHARD_MODULES = [
    "staging",
    "types",
    "peer",
    "apply",
    "state",
    "locks",
    "raft",
    "router",
    "read",
    "lifecycle",
    "gc",
    "snapshot",
    "import",
    "admin",
    "migration",
    "consistency",
    "maintenance",
    "unsafe_recovery",
    "status",
    "driver",
]
# Clocks, threads, sockets and runtimes, which the simulator could not control outside `executor`.
FORBIDDEN = re.compile(
    r"std::time::(Instant|SystemTime)|\bInstant::now\(\)|SystemTime::now\(\)|std::thread\b|std::net::(Tcp|Udp)|"
    r"thread_rng\(\)|rand::rng\(\)|\b(glommio|tokio)::"
)
# The S3 client needs a tokio runtime. docs/decisions/runtime.md explains the exception.
OWN_RUNTIME = ("external-storage/src/threads.rs", "external-storage/src/s3/upload.rs")
IMPURE = re.compile(r"\.await\b|\basync (fn|move|\{)|\b(shard|executor|net|pd)::")
PURE_CRATES = ("base", "mvcc", "raftstore", "coprocessor")
# Engine access that no `RangePlan` guards, and the parts of `shard` that may use it: those that act within a turn of
# the Raft loop or before it starts, that replace a range themselves, or that change no data based on what they read.
UNPLANNED = {
    "engine.snapshot()": (
        "state/",
        "apply/load.rs",
        "snapshot/install.rs",
        "import/visibility.rs",
        "admin/split_keys.rs",
        "consistency/",
        "maintenance/gaps.rs",
    ),
    ".write_through(": ("state/", "admin/region_size.rs", "maintenance/repair"),
    "engine.write(": ("state/", "snapshot/install.rs", "migration/target.rs", "driver/"),
}


def code_lines(path: Path) -> Iterator[tuple[int, str]]:
    """Yields the numbered lines of a file, without comments and without its unit tests."""
    text = path.read_text().split("#[cfg(test)]\nmod tests {")[0]
    for number, line in enumerate(text.splitlines(), 1):
        yield number, line.split("//")[0]


def check_dependencies(packages: list[dict[str, Any]]) -> Iterator[str]:
    members = {package["name"] for package in packages}
    for package in packages:
        name = package["name"]
        for other in (dependency["name"] for dependency in package["dependencies"] if dependency["kind"] != "dev"):
            if other in members and name in ALLOWED and other not in ALLOWED[name]:
                yield f"{name} must not import {other}"
            if other in OWNERS and name not in OWNERS[other] and name not in TESTERS:
                yield f"{name} must not import {other}; only {', '.join(sorted(OWNERS[other]))} may"


def check_effects(root: Path) -> Iterator[str]:
    for directory in ["src", *(f"{crate}/src" for crate in ALLOWED if crate != "executor")]:
        for path in sorted((root / directory).rglob("*.rs")):
            for number, code in code_lines(path):
                place = f"{path.relative_to(root)}:{number}"
                if FORBIDDEN.search(code) and not str(path.relative_to(root)).startswith(OWN_RUNTIME):
                    yield f"{place}: clock, thread, socket or runtime outside executor: {code.strip()}"
                if directory.startswith(PURE_CRATES) and IMPURE.search(code):
                    yield f"{place}: this crate must stay pure: {code.strip()}"


def check_shard(source: Path) -> Iterator[str]:
    """Checks the module order. Methods could bypass it, so each type's methods must be in the type's own module."""
    defined: dict[str, set[str]] = {}
    impls: list[tuple[str, str, Path]] = []
    for path in sorted(source.rglob("*.rs")):
        module = path.relative_to(source).parts[0]
        if module == "lib.rs" or path.name == "tests.rs":
            continue
        if module not in SHARD_MODULES:
            yield f"{path}: add the module to SHARD_MODULES"
            continue
        earlier = SHARD_MODULES[: SHARD_MODULES.index(module) + 1]
        for number, code in code_lines(path):
            for target in re.findall(r"\b(?:crate|super::super)::(\w*)", code):
                if target not in earlier:
                    yield f"{path}:{number}: {module} may import only by a path into an earlier module: {code.strip()}"
            for call, exempt in UNPLANNED.items():
                if call in code and not str(path.relative_to(source)).startswith(exempt):
                    yield f"{path}:{number}: a background task must use a RangePlan: {code.strip()}"
            if match := re.match(r"\s*(?:pub\S* )?(?:struct|enum) (\w+)", code):
                defined.setdefault(match[1], set()).add(module)
            if match := re.match(r"impl(?:<.*?>)? (\w+)(?:<[^>]*>)? \{", code):
                impls.append((match[1], module, path))
    for name, module, path in impls:
        if module not in defined.get(name, ()):
            yield f"{path}: `impl {name}` belongs in the module that defines {name}"
        if name == "Shard" and path != source / "state" / "shard.rs":
            yield f"{path}: `impl Shard` belongs in state/shard.rs; write a function over the handle"


def main() -> int:
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))
    root = Path(metadata["workspace_root"])
    violations = [*check_dependencies(metadata["packages"]), *check_effects(root), *check_shard(root / "shard" / "src")]
    print(*violations, f"layering: {len(violations)} violations", sep="\n")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
