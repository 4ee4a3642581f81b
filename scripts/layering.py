#!/usr/bin/env python3
"""Checks the order of imports between crates and between their modules, and what only `executor` may use.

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
    "auth": {"base", "proto"},
    "executor": {"base"},
    "allocator": {"executor"},
    "encryption": {"base", "executor"},
    "net": {"base", "proto", "auth", "executor"},
    "diagnostics": {"base", "proto", "executor", "net"},
    "raftstore": {"base", "proto", "raft-proto"},
    "mvcc": {"base", "proto"},
    "cdc": {"base", "proto", "mvcc"},
    "coprocessor": {"base", "proto", "mvcc"},
    "engine": {"base", "executor", "encryption", "mvcc"},
    "raftlog": {"base", "executor", "encryption"},
    "pd-client": {"base", "proto", "executor", "net"},
    "client": {"base", "proto", "executor", "encryption", "net", "cdc", "pd-client"},
    "external-storage": {"base", "proto", "executor", "encryption"},
    "backup-log": {"base", "proto", "mvcc", "cdc", "external-storage"},
    "backup": {
        "base",
        "proto",
        "executor",
        "encryption",
        "mvcc",
        "net",
        "pd-client",
        "client",
        "external-storage",
        "backup-log",
    },
    "mirror": {"base", "proto", "coprocessor", "executor", "net", "cdc", "pd-client", "client", "backup"},
    "shard": {"base", "proto", "executor", "net", "raftstore", "mvcc", "cdc", "engine", "raftlog"},
    "service": {
        "base",
        "proto",
        "auth",
        "executor",
        "net",
        "mvcc",
        "cdc",
        "coprocessor",
        "engine",
        "external-storage",
        "backup-log",
        "shard",
    },
    "server": {
        "base",
        "proto",
        "auth",
        "executor",
        "net",
        "diagnostics",
        "mvcc",
        "encryption",
        "engine",
        "raftlog",
        "pd-client",
        "client",
        "external-storage",
        "backup-log",
        "shard",
        "service",
    },
    "pd-core": {"base", "proto", "auth", "raftstore"},
    "pd": {
        "base",
        "proto",
        "auth",
        "executor",
        "net",
        "diagnostics",
        "encryption",
        "raftstore",
        "pd-client",
        "pd-core",
    },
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
# The modules of the large crates. Each may import only those before it. Other crates must only be free of cycles.
MODULE_ORDER = {
    "shard": "staging types beacon shared context peer apply state locks raft router read lifecycle gc snapshot "
    "import admin migration consistency maintenance unsafe_recovery status driver",
    "pd": "byte_size clock metrics signal slices storage config error health leader grpc console http member server",
    "service": "config shared types state request raw txn split raft deadlock dispatch backup_file backup import cdc "
    "log_backup metering mirror",
    "server": "config error log_place ident state_file node posted_marks inventory encryption reserve_files "
    "log_dir coordinator disk_monitor pd gc compare log_backup mirror unsafe_recovery drain upgrade log_repair survey "
    "settings status control lock_search lock_resolver dispatch shutdown readiness lost_entries startup core_main",
    "perf": "table client load workload server case calibrate suite competitors results scenarios report bench single "
    "versus headline backup",
}
# The handles of shared state, each with the one file that has its methods.
HANDLES = {
    "shard": ("Shard", "state/shard.rs"),
    "pd": ("LeaderState", "leader/handle.rs"),
    "server": ("Coordinator", "coordinator/mod.rs"),
}
ROOTS = ("lib", "main", "bin")
# Clocks, threads, sockets and runtimes, which the simulator could not control outside `executor`.
FORBIDDEN = re.compile(
    r"std::time::(Instant|SystemTime)|\bInstant::now\(\)|SystemTime::now\(\)|std::thread\b|std::net::(Tcp|Udp)|"
    r"thread_rng\(\)|rand::rng\(\)|\b(glommio|tokio)::"
)
# The clients of object storage need a tokio runtime. docs/decisions/runtime.md explains the exception.
OWN_RUNTIME = tuple(f"backup/external-storage/src/{part}" for part in ("threads.rs", "cloud/", "gcs/", "s3/"))
IMPURE = re.compile(r"\.await\b|\basync (fn|move|\{)|\b(shard|executor|net|pd)::")
LOCK = re.compile(r"\b(Reentrant|Fair)?(Mutex|RwLock|Condvar)(<|::| as )")
OUTSIDE_NODES = {"backup", "pd", "pd-core"}
PURE_CRATES = ("base", "auth", "mvcc", "cdc", "raftstore", "coprocessor", "pd-core")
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
        "admin/destroy_range.rs",
        "migration/target.rs",
        "types/range_deletes.rs",
        "gc/range_deletes.rs",
    ),
    ".write_through(": ("state/", "admin/region_size.rs", "maintenance/repair", "gc/range_deletes.rs"),
    "engine.write(": ("state/", "snapshot/install.rs", "migration/target.rs", "admin/destroy_range.rs", "driver/"),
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


def check_effects(root: Path, sources: dict[str, Path]) -> Iterator[str]:
    for crate in sorted({"basalt", *ALLOWED} - {"executor"}):
        for path in sorted(sources[crate].rglob("*.rs")):
            for number, code in code_lines(path):
                place = f"{path.relative_to(root)}:{number}"
                if FORBIDDEN.search(code) and not place.startswith(OWN_RUNTIME):
                    yield f"{place}: clock, thread, socket or runtime outside executor: {code.strip()}"
                if crate in PURE_CRATES and IMPURE.search(code):
                    yield f"{place}: this crate must stay pure: {code.strip()}"


def check_locks(root: Path, sources: list[Path]) -> Iterator[str]:
    """Compares the files that declare a lock with the tables of ARCHITECTURE.md."""
    section = (root / "ARCHITECTURE.md").read_text().split("\n## Locks\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(.*?)` \|(.*?)\|", section, re.MULTILINE)
    listed = {directory + name for directory, names in rows for name in re.findall(r"`(.*?)`", names)}
    paths = (str(path.relative_to(root)) for source in sources for path in source.rglob("*.rs"))
    shipped = (path for path in paths if not re.search(r"/sim/|tests(/|\.rs)", path))
    found = {path for path in shipped if any(LOCK.search(code) for _, code in code_lines(root / path))}
    for path in sorted(found - listed):
        yield f"{path}: ARCHITECTURE.md does not list this lock; publish a value or send a message instead"
    for path in sorted(listed - found):
        yield f"{path}: has no lock; remove it from ARCHITECTURE.md"


def module_imports(source: Path) -> dict[str, dict[str, Path]]:
    """Maps each top-level module to those that it imports, also through the crate's root, each with one such file."""
    imports: dict[str, dict[str, Path]] = {path.stem: {} for path in source.iterdir() if path.stem not in ROOTS}
    exports = re.findall(r"use (\w+)::([^;]*);", (source / "lib.rs").read_text())
    homes = {name: module for module, names in exports for name in re.findall(r"\w+", names) if module in imports}
    for path in sorted(source.rglob("*.rs")):
        parts = path.relative_to(source).with_suffix("").parts
        if parts[0] in ROOTS or any(part.endswith("tests") for part in parts):
            continue
        code = "\n".join(line for _, line in code_lines(path))
        to_root = "super::" * (len(parts) - (parts[-1] == "mod"))
        for names in re.findall(rf"(?<![:\w$])(?:crate::|{to_root})(\{{[^;]*|\w+)", code):
            for name in re.findall(r"(?<![:\w])\w+", names):
                target = name if name in imports else homes.get(name, parts[0])
                if target != parts[0]:
                    imports[parts[0]].setdefault(target, path)
    return imports


def check_modules(crate: str, source: Path) -> Iterator[str]:
    imports, order = module_imports(source), MODULE_ORDER.get(crate, "").split()
    if order and set(order) != set(imports):
        yield f"{source}: MODULE_ORDER must list exactly the modules, but differs in {set(order) ^ set(imports)}"
        return
    for module, targets in imports.items():
        for target, path in targets.items():
            reached = [target]
            for other in reached:
                reached.extend(imports[other].keys() - reached)
            if order and order.index(target) > order.index(module):
                yield f"{path}: {module} must not import the later module {target}"
            elif not order and module in reached and (source / module).is_dir():
                yield f"{path}: {module} imports {target}, which leads back to it"
    if crate in HANDLES:
        name, home = HANDLES[crate]
        for path in source.rglob("*.rs"):
            if f"\nimpl {name} {{" in path.read_text() and path != source / home:
                yield f"{path}: `impl {name}` belongs in {home}; write a function over the handle"


def check_paths(package: Path) -> Iterator[str]:
    """Checkouts share compiled crates, so a crate must not contain or depend on the absolute path of one."""
    for path in (path for part in ("src", "tests/it", "examples") for path in (package / part).rglob("*.rs")):
        text = path.read_text()
        included = re.findall(r'(?:include\w*!\((?:concat!\()?|#\[path = )"([^"]*)"', text)
        is_outside = any(not (path.parent / name).resolve().is_relative_to(package) for name in included)
        if is_outside or 'env!("CARGO_MANIFEST_DIR")' in text:
            yield f"{path}: open the file at run time, by a path relative to the package"


def check_shard(source: Path) -> Iterator[str]:
    """Checks engine access. Methods could bypass the module order, so they must be in their type's own module."""
    defined: dict[str, set[str]] = {}
    impls: list[tuple[str, str, Path]] = []
    for path in sorted(source.rglob("*.rs")):
        module = path.relative_to(source).parts[0]
        if module == "lib.rs" or path.name == "tests.rs":
            continue
        for number, code in code_lines(path):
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


def main() -> int:
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))
    root = Path(metadata["workspace_root"])
    sources = {package["name"]: Path(package["manifest_path"]).parent / "src" for package in metadata["packages"]}
    violations = [
        *check_dependencies(metadata["packages"]),
        *check_effects(root, sources),
        *check_locks(root, [sources[crate] for crate in {"basalt", *ALLOWED} - OUTSIDE_NODES]),
        *check_shard(sources["shard"]),
    ]
    for crate, source in sources.items():
        violations += check_paths(source.parent)
        if (source / "lib.rs").exists():
            violations += check_modules(crate, source)
    print(*violations, f"layering: {len(violations)} violations", sep="\n")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
