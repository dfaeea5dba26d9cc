//! The example programs of the Rust library, one of which sends a burst of 1,500 writes.

use quorate_harness::{DevCluster, example};

/// Runs a program of `client/examples`, and returns the lines that it prints.
fn run(dev: &DevCluster, name: &str, arguments: &[&str]) -> Vec<String> {
    let output = dev.program(example(name)).args(arguments).output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).expect("text");
    text.lines().map(str::to_owned).collect()
}

#[test]
fn client_examples_print_expected_output() {
    let dev = DevCluster::start();
    dev.retry(&["bucket", "create", "carts", "--mode", "document"]);
    assert_eq!(run(&dev, "cart", &["anna", "milk", "eggs"]), ["eggs", "milk"]);
    assert_eq!(run(&dev, "cart", &["anna", "tea"]), ["eggs", "milk", "tea"]);
    assert_eq!(run(&dev, "listing", &[]).len(), 1_500);
    let lines = run(&dev, "lock", &[]);
    let turns = lines.chunks(2).map(|turn| {
        let token = turn[0].strip_suffix(" begins").expect("a turn begins");
        assert_eq!(turn[1], format!("{token} ends"), "{lines:?}");
        token.parse::<u64>().expect("a token")
    });
    let tokens: Vec<_> = turns.collect();
    assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{lines:?}");
}
