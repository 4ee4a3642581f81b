"""`make check` keeps the list of locks exact."""

import runpy
from pathlib import Path


def test_an_unlisted_lock_and_an_outdated_entry_are_refused(tmp_path):
    check_locks = runpy.run_path(str(Path(__file__).parents[2] / "scripts/layering.py"))["check_locks"]
    (tmp_path / "ARCHITECTURE.md").write_text("\n## Locks\n| `src/` | `listed.rs`, `gone.rs` | Start-up |\n")
    (tmp_path / "src").mkdir()
    for name, code in {"listed": "a: Mutex<u8>", "new": "let a = RwLock::new(1);", "gone": "// Mutex<u8>"}.items():
        (tmp_path / f"src/{name}.rs").write_text(code)
    assert [line.split(":")[0] for line in check_locks(tmp_path, [tmp_path / "src"])] == ["src/new.rs", "src/gone.rs"]
