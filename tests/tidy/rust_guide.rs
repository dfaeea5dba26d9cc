//! Keeps the code in the guide to the Rust library identical to the example that is compiled and tested.

use std::fs;

use super::root;

const SERVICE: &str = "client/examples/shop/src/main.rs";
const TESTS: &str = "client/examples/shop/src/tests.rs";

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn rust_blocks(document: &str) -> Vec<String> {
    let text = read(document);
    let blocks = text.split("\n```rust\n").skip(1);
    blocks.map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

#[test]
fn guide_shows_the_whole_example_in_order() {
    let example = [read(SERVICE), read(TESTS)].join("\n");
    assert_eq!(rust_blocks("node/docs/how-to/rust.md").join("\n"), example);
}

#[test]
fn client_readme_begins_with_the_first_twenty_lines_of_the_example() {
    let beginning: String = read(SERVICE).split_inclusive('\n').take(20).collect();
    assert_eq!(rust_blocks("client/README.md")[0], beginning);
}
