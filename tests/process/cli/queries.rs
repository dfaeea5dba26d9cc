//! Collections and indexes on the command line and in imports.

use quorate_harness::{DevCluster, cli_output::json_lines, parse_output, words};
use serde_json::json;

#[test]
fn numeric_index_reports_skipped_values_until_reimport() {
    let dev = DevCluster::shared_with_bucket("cards");
    let import = |options: &str| {
        let line = format!("import cards - --format csv {options}");
        let table =
            b"id,card\nanna,89490200001234567891\nbert,89490200001234567892\ncleo,\ndora,lost\n";
        parse_output(&dev.run_with_stdin(&words(&line), table)).json
    };
    let keys =
        |line| json_lines(&dev, line).into_iter().map(|hit| hit["key"].clone()).collect::<Vec<_>>();
    assert_eq!(import("--key id")["failed"], 0);
    dev.ok(&words("index create cards by-card /card --number"));
    let built = dev.ok(&words("index wait cards by-card")).json;
    assert_eq!(built["skipped"], json!({ "count": 4, "exact": true }));
    let found = dev.text_command(&words("find cards by-card")).output().unwrap();
    assert!(found.stdout.is_empty());
    assert!(String::from_utf8_lossy(&found.stderr).contains("--skipped"));

    assert_eq!(import("--key id --number card --replace")["errors"][0]["line"], 5);
    assert_eq!(keys("find cards by-card 89490200001234567891"), ["anna"]);
    assert_eq!(keys("find cards by-card --from 0"), ["anna", "bert"]);
    assert_eq!(keys("find cards by-card --skipped"), ["dora"]);
    let listed = dev.ok(&words("index list cards")).json;
    assert_eq!(listed["indexes"][0]["skipped"]["count"], 1);
}

#[test]
fn empty_arguments_never_widen_ranges_or_drop_conditions() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create users --mode strong --sorted"));
    dev.ok(&words("index create users by-city /city"));
    dev.ok(&words("index wait users by-city"));
    dev.ok(&words(r#"put users anna --sort a {"city":"Oslo"}"#));
    // A line that ends with a space has an empty last argument.
    for line in [
        "items users anna --delete --prefix ",
        "items users anna --delete --from ",
        "items users anna --delete --to ",
        "items users anna --delete --cursor ",
        "items users anna --delete --from --reverse",
        "find users by-city --prefix ",
        "find users by-city --from ",
        "put users anna new --sort --if-absent",
        "put users anna new --sort a --if-match ",
        "put users anna new --sort a --if-version ",
        "put users anna new --sort a --context ",
        "delete users anna --sort a --if-match ",
        "delete users anna --sort a --context ",
    ] {
        assert_eq!(dev.run(&words(line)).exit, 2, "{line}");
    }
    assert_eq!(dev.ok(&words("find users by-city --count ")).json["count"], 0);
    assert_eq!(dev.ok(&words("find users by-city --count Oslo")).json["count"], 1);
}
