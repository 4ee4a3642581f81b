//! Checks that the manual's programs are identical to those in `examples/`, which are compiled.

#[test]
fn the_manual_shows_the_compiled_examples() {
    for (page, example) in [
        ("README.md", include_str!("../../examples/first_session.rs")),
        ("docs/getting-started.md", include_str!("../../examples/first_transaction.rs")),
    ] {
        let (_, program) = example.split_once("\n\n").expect("a blank line after the file header");
        let shown = format!("```rust\n{program}```\n");
        let text = std::fs::read_to_string(format!("../../{page}")).expect("the page");
        assert!(text.contains(&shown), "{page} must contain this program:\n{shown}");
    }
}
