//! Checks that the README's example is identical to `examples/first_session.rs`, which is compiled.

#[test]
fn readme_example_matches_the_compiled_example() {
    let example = include_str!("../../examples/first_session.rs");
    let (_, program) = example.split_once("\n\n").expect("a blank line after the file header");
    let shown = format!("```rust\n{program}```\n");
    let readme = std::fs::read_to_string("../../README.md").expect("the README");
    assert!(readme.contains(&shown), "the README must contain this program:\n{shown}");
}
