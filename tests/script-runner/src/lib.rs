//! Runs data-driven tests: a directory of scripts, each of which checks one behaviour of a pure crate.
//!
//! A script is a list of blocks separated by empty lines. A block has commands, `---`, and their expected output. `#`
//! starts a comment. The blocks of a script share one [`World`], and each script gets a new one.
//!
//! `REWRITE=1` writes the actual output into the files. Review the diff before committing it.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

/// The state that a script's commands operate on.
pub trait World: Default {
    /// Runs the command `line`, which has no comment, and appends its output to `out` in whole lines.
    ///
    /// # Panics
    /// If the command is unknown.
    fn command(&mut self, line: &str, out: &mut String);
}

/// The words of a command: `name a b key=value`. Its methods panic at a word that should be a number.
pub struct Args<'a> {
    /// The name, and the other words without `=`.
    pub positional: Vec<&'a str>,
    /// The values by their keys.
    pub named: BTreeMap<&'a str, &'a str>,
}

impl<'a> Args<'a> {
    /// Splits a line at its spaces.
    pub fn parse(line: &'a str) -> Args<'a> {
        let (named, plain) = line.split_whitespace().partition::<Vec<_>, _>(|word| word.contains('='));
        let named = named.into_iter().filter_map(|word| word.split_once('='));
        Args { positional: plain, named: named.collect() }
    }

    /// Returns the positional word `at`.
    pub fn number(&self, at: usize) -> u64 {
        self.positional[at].parse().expect("a number")
    }

    /// Returns the value of a key.
    pub fn named(&self, name: &str) -> Option<u64> {
        self.named.get(name).map(|value| value.parse().expect("a number"))
    }

    /// Returns the comma-separated values of a key.
    pub fn list(&self, name: &str) -> Vec<&'a str> {
        self.named.get(name).map_or(Vec::new(), |value| value.split(',').collect())
    }

    /// Like [`list`](Self::list), for numbers.
    pub fn numbers(&self, name: &str) -> Vec<u64> {
        self.list(name).iter().map(|word| word.parse().expect("a number")).collect()
    }
}

/// Runs all scripts in `dir`, sorted by name.
///
/// # Panics
/// If any output differs, with the first differing line of each script, or if there are fewer than `min_scripts`.
pub fn run_dir<W: World>(dir: impl AsRef<Path>, min_scripts: usize) {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .expect("the script directory")
        .map(|file| file.expect("a readable directory").path())
        .collect();
    files.sort();
    assert!(files.len() >= min_scripts, "scripts are missing: found only {}", files.len());
    let rewrite = std::env::var_os("REWRITE").is_some();
    let mut failures = String::new();
    for file in files {
        let script = std::fs::read_to_string(&file).expect("a readable script");
        let printed = run::<W>(&script);
        if rewrite {
            std::fs::write(&file, &printed).expect("a writable script");
        } else if printed != script {
            let _ = writeln!(failures, "{}\n{}", file.display(), difference(&script, &printed));
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

/// Returns the script with the actual output of its commands.
fn run<W: World>(script: &str) -> String {
    let mut world = W::default();
    let blocks = script.trim_end().split("\n\n").map(|block| {
        let commands = block.split("---").next().expect("at least one part").trim_end();
        let mut out = String::new();
        let mut has_commands = false;
        for line in commands.lines() {
            let line = line.split('#').next().expect("at least one part").trim();
            if !line.is_empty() {
                has_commands = true;
                world.command(line, &mut out);
            }
        }
        match has_commands {
            true => format!("{commands}\n---\n{}", if out.is_empty() { "(nothing)\n" } else { &out }),
            false => format!("{commands}\n"),
        }
    });
    blocks.collect::<Vec<_>>().join("\n")
}

/// Describes the first line that differs.
fn difference(expected: &str, printed: &str) -> String {
    let (mut expected, mut printed) = (expected.lines(), printed.lines());
    let mut line = 0;
    loop {
        line += 1;
        match (expected.next(), printed.next()) {
            (None, None) => return "the outputs differ in whitespace".to_string(),
            (a, b) if a == b => {}
            (a, b) => {
                let (a, b) = (a.unwrap_or("(the end)"), b.unwrap_or("(the end)"));
                return format!("  line {line}: expected {a}\n           printed {b}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Sum(u64);

    impl World for Sum {
        fn command(&mut self, line: &str, out: &mut String) {
            match line.strip_prefix("add ") {
                Some(number) => self.0 += number.parse::<u64>().expect("a number"),
                None => {
                    let _ = writeln!(out, "{}", self.0);
                }
            }
        }
    }

    #[test]
    fn blocks_share_state_and_record_output() {
        let script = "# Sums.\n\nadd 1 # one\nshow\n---\n1\n\nadd 2\n---\n(nothing)\n\nshow\n---\n3\n";
        assert_eq!(run::<Sum>(script), script);
    }

    #[test]
    fn mismatch_reports_line_number() {
        let script = "add 1\nshow\n---\n2\n";
        assert_eq!(difference(script, &run::<Sum>(script)), "  line 4: expected 2\n           printed 1");
    }
}
