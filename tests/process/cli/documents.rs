//! Documents on the command line, over HTTP, and in exports and backups, all tested on one cluster.

use quorate_harness::{DevCluster, cli_output::stdout_of, http::HttpClient, parse_output, words};
use serde_json::json;

const MERGE_PATCH: (&str, &str) = ("Content-Type", "application/merge-patch+json; charset=utf-8");
/// Numbers whose text would change if they were converted to floating point.
const EXACT_NUMBERS: &str = "[1.10,1e999,18446744073709551617]";
const WINNING_JSON: &str = r#"{"a":{"b":3},"city":"Oslo","n":2.50}"#;

#[test]
#[ignore = "second tier"]
fn documents_and_conflicts_round_trip_via_cli_http_and_backup() {
    let dev = DevCluster::start();
    for bucket in
        ["users --mode document --sorted --feed 1h", "copy --mode document", "exact --mode strong"]
    {
        dev.ok(&words(&format!("bucket create {bucket}")));
    }
    dev.ok(&words("index create users by-city /city"));
    patch_on_the_command_line(&dev);
    patch_over_http(&dev);
    import_values(&dev);
    make_conflicts(&dev);
    show_conflicts(&dev);
    restore_conflicts(&dev);
}

fn patch_on_the_command_line(dev: &DevCluster) {
    for key in ["users k --sort s", "exact k"] {
        stdout_of(dev, &format!(r#"patch {key} {{"a":1.10,"b":2}} --if-absent --ttl 1h"#));
        let piped = dev
            .run_with_stdin(&words(&format!("patch {key} -")), br#"{"b": null, "c": {"d": []}}"#);
        assert!(piped.status.success(), "{piped:?}");
        assert_eq!(parse_output(&piped).json.get("value"), None);
        dev.fails(2, "invalid_argument", &words(&format!("patch {key} [1]")));
        dev.fails(6, "conflict", &words(&format!("patch {key} {{}} --if-absent")));
        assert_eq!(stdout_of(dev, &format!("get {key} --value")), r#"{"a":1.10,"c":{"d":[]}}"#);
    }
    for put in
        [r#"put copy k {"a":1}"#, r#"put copy k {"b":2}"#, r#"put copy k {"c":3} --context last"#]
    {
        assert_eq!(dev.ok(&words(put)).values(), [words(put)[3]]);
    }
    let unread =
        HttpClient::new(dev, 1).put("/kv/copy/k", br#"{"d":4}"#, &[("X-Quorate-Context", "")]);
    assert_eq!(unread.json()["siblings"][0]["value"], r#"{"c":3,"d":4}"#);
    dev.ok(&words("delete copy k --blind"));
    assert_eq!(dev.run(&words("get copy k")).exit, 3);
    dev.fails(6, "conflict", &words("patch exact k {} --if-version 1"));
    let other = dev.fails(2, "invalid_argument", &words("patch default k {}"));
    assert!(other.json.to_string().contains("document"), "{other:?}");
}

fn patch_over_http(dev: &DevCluster) {
    let web = HttpClient::new(dev, 1);
    for bucket in ["copy", "exact"] {
        let path = format!("/kv/{bucket}?key=web");
        let untyped = web.request("PATCH", &path, &[], b"{}");
        assert_eq!(untyped.status, 415);
        assert_eq!(untyped.header("accept-patch"), Some("application/merge-patch+json"));
        let first = web.request("PATCH", &path, &[MERGE_PATCH], br#"{"a":1}"#);
        let unchanged = [MERGE_PATCH, ("If-Match", first.header("etag").unwrap())];
        for status in [200, 412] {
            assert_eq!(web.request("PATCH", &path, &unchanged, br#"{"b":2}"#).status, status);
        }
        assert_eq!(web.post(&format!("{path}&op=patch"), br#"{"a":null}"#).status, 200);
        for (value, status) in [(r#"{"c":3}"#, 200), (r#"{"d":1,"d":2}"#, 400)] {
            let operation =
                json!({ "op": "patch", "bucket": bucket, "key": "web", "value": value });
            assert_eq!(web.send_in_batch(&operation)["status"], status);
        }
        let got = web.get(&path, &[]);
        assert_eq!(got.body, br#"{"b":2,"c":3}"#);
        assert_eq!(got.header("content-type"), Some("application/json"));
        assert_eq!(got.header("x-quorate-conflicts"), None);
        assert_eq!(web.delete(&path, &[]).status, 200);
        assert_eq!(web.get(&path, &[]).status, 404);
    }
}

fn import_values(dev: &DevCluster) {
    let import =
        |options: &str, input: &str| {
            parse_output(&dev.run_with_stdin(
                &words(&format!("import copy - --key id {options}")),
                input.as_bytes(),
            ))
        };
    let lines = [r#"{"id":1,"a":1}"#, r#"{"id":2,"b":1,"b":2}"#, r#"{"id":1,"c":null}"#];
    let bad = import("--format jsonl", &lines.join("\n"));
    assert_eq!((bad.exit, &bad.json["errors"][0]["line"]), (2, &json!(2)));
    assert_eq!(stdout_of(dev, "get copy 1 --value"), r#"{"c":null,"id":1}"#);
    import("--format csv --number n --swap", "id,n\n1,1.10\n").result().unwrap();
    assert_eq!(stdout_of(dev, "get copy 1 --value"), r#"{"id":"1","n":1.10}"#);
}

/// Creates conflicts by sending several patches with the same context, which makes them concurrent.
fn make_conflicts(dev: &DevCluster) {
    let first = dev.ok(&words("put users ann {} --ttl 1h --sort="));
    let numbers = format!(r#"{{"a":1,"n":{EXACT_NUMBERS}}}"#);
    for patch in [&numbers, r#"{"a":{"b":2},"n":7}"#, WINNING_JSON] {
        stdout_of(
            dev,
            &format!("patch users ann --sort= {patch} --w 3 --context {}", first.context()),
        );
    }
}

fn show_conflicts(dev: &DevCluster) {
    let conflicts = format!(r#""conflicts":{{"/a":[1],"/a/b":[2],"/n":[7,{EXACT_NUMBERS}]}}"#);
    let assert_has_conflicts = |json: &[u8]| {
        let json = String::from_utf8_lossy(json);
        assert!(json.contains(&conflicts), "{json}");
    };
    dev.retry(&words("find users by-city --count"));
    let reads = [
        "get users ann --sort=",
        "items users ann",
        "find users by-city Oslo",
        "explain users ann --sort=",
    ];
    for read in reads {
        let text = stdout_of(dev, read);
        assert!(text.contains(&format!("conflict in /n: also 7, {EXACT_NUMBERS}")), "{text}");
    }
    for read in reads.into_iter().chain(["export users", "feed users --until-current"]) {
        assert_has_conflicts(&dev.output(&words(read)).stdout);
        assert_has_conflicts(
            &dev.run_with_stdin(&["shell"], format!("{read}\n").as_bytes()).stdout,
        );
    }
    let web = HttpClient::new(dev, 2);
    for path in [
        "/kv/users/ann?sort=",
        "/items/users/ann",
        "/index/users/by-city",
        "/v1/explain/users/ann?sort=",
    ] {
        assert_has_conflicts(&web.get(path, &[("Accept", "application/json")]).body);
    }
    assert_has_conflicts(
        &web.post(
            "/kv/_batch",
            br#"{"operations":[{"op":"get","bucket":"users","key":"ann","sort":""}]}"#,
        )
        .body,
    );
    assert_has_conflicts(&web.post("/kv/users/ann?sort=&op=patch", b"{}").body);
    let raw = web.get("/kv/users/ann?sort=", &[]);
    assert_eq!(
        (&raw.body[..], raw.header("x-quorate-conflicts")),
        (WINNING_JSON.as_bytes(), Some("3"))
    );
}

fn restore_conflicts(dev: &DevCluster) {
    let export = |bucket: &str| {
        let text = stdout_of(dev, &format!("export {bucket}"));
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let monday = export("users");
    dev.ok(&words("backup monday --bucket users"));
    dev.ok(&words("restore monday --as again"));
    assert_eq!(export("again"), monday);
    let import = |line| parse_output(&dev.run_with_stdin(&words(line), monday[0].as_bytes())).exit;
    assert_eq!([import("import copy - --swap"), import("import default -")], [0, 2]);
    assert_eq!(export("copy"), [monday[0].replace(r#""sort":"","#, "")]);

    // Rewriting the winning values resolves the conflicts without changing the document.
    stdout_of(dev, &format!("patch users ann --sort= {WINNING_JSON}"));
    let tuesday = export("users");
    assert!(!tuesday[0].contains("conflicts"), "{tuesday:?}");
    dev.ok(&words("backup tuesday --bucket users --since monday"));
    dev.ok(&words("restore tuesday --as again --replace"));
    assert_eq!(export("again"), tuesday);
    dev.ok(&words("restore monday --as again --merge"));
    assert_eq!(export("again"), tuesday, "the conflicts stay resolved");
    stdout_of(dev, r#"patch again ann --sort= {"n":0,"new":1}"#);
    dev.sleep_past_restore_margin();
    dev.ok(&words("restore monday --as again --replace"));
    assert_eq!(export("again"), monday);
}

#[test]
fn patch_with_context_ends_conflicts_only_with_resolve() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create resolved --mode document"));
    let first = dev.ok(&words("put resolved k {}"));
    for value in [1, 2] {
        stdout_of(
            &dev,
            &format!(r#"patch resolved k {{"a":{value}}} --w 3 --context {}"#, first.context()),
        );
    }
    dev.fails(2, "invalid_argument", &words(r#"patch resolved k {"a":3} --resolve"#));
    for (patch, has_conflicts) in [(r#"{"a":3}"#, true), (r#"{"a":4} --resolve"#, false)] {
        dev.ok(&words("get resolved k"));
        let written = dev.ok(&words(&format!("patch resolved k --context last {patch}")));
        assert_eq!(written.json.get("conflicts").is_some(), has_conflicts, "{written:?}");
    }
}
