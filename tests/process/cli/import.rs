//! Checks that `import` stores exactly the records that it reports, and rejects other file formats.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use quorate_harness::{CliResult, DevCluster, cli_output::json_lines, parse_output, words};
use serde_json::json;

const RDB_SNAPSHOT: &[u8] = include_bytes!("../../../node/redis/snapshots/valkey-9.1.rdb");

fn import(dev: &DevCluster, args: &[&str], input: &[u8]) -> CliResult {
    parse_output(&dev.run_with_stdin(&[&["import"], args, &["-"]].concat(), input))
}

#[test]
#[ignore = "second tier"]
fn counters_import_from_csv_and_restore_with_expiry() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create quota --mode counter"));
    let value = |key| dev.ok(&["get", "quota", key]).values().concat();
    for _ in 0..2 {
        assert_eq!(import(&dev, &["quota"], b"anna\t7\nben\t-2\n").exit, 0);
    }
    assert_eq!([value("anna"), value("ben")], ["7", "-2"]);

    dev.ok(&words("bucket set quota --ttl 1h"));
    let csv = words("quota --format csv --key name --replace");
    let mixed = import(&dev, &csv, b"used,name\n30,anna\n1.5,ben\n").json;
    assert_eq!([&mixed["imported"], &mixed["failed"]], [1, 1]);
    let ambiguous = import(&dev, &csv, b"used,name,age\n1,anna,2\n");
    assert_eq!(ambiguous.json["failed"], 1);
    assert_eq!([value("anna"), value("ben")], ["30", "-2"]);

    let export = || String::from_utf8(dev.output(&["export", "quota"]).stdout).unwrap();
    let saved = export();
    assert_eq!(saved.matches("expires_at_ms").count(), 1, "{saved}");
    dev.ok(&words("backup saved"));
    dev.ok(&words("increment quota anna"));
    dev.ok(&words("delete quota ben"));
    dev.ok(&words("restore saved --bucket quota --merge"));
    assert_eq!([value("anna"), value("ben")], ["31", "-2"]);
    dev.ok(&words("restore saved --bucket quota --replace"));
    assert_eq!(export(), saved);
}

#[test]
#[ignore = "second tier"]
fn repeated_import_renews_ttl_and_replaces_changes() {
    let dev = DevCluster::shared();
    for mode in ["siblings", "lww", "strong"] {
        let again = || {
            assert_eq!(import(&dev, &[mode, "--replace"], b"price\t12\n").json["imported"], 1);
            let exported = dev.ok(&["export", mode]);
            assert_eq!(exported.values(), ["12"], "{mode}");
            exported.json["siblings"][0]["expires_at_ms"].as_u64()
        };
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
        assert_eq!(again(), None);
        dev.ok(&["put", mode, "price", "11"]);
        again();
        for _ in 0..2 {
            dev.ok(&["delete", mode, "price"]);
            again();
            dev.ok(&["put", mode, "price", "13"]);
            again();
        }
        dev.ok(&["bucket", "set", mode, "--ttl", "1h"]);
        let first = again().unwrap();
        assert!(again().unwrap() > first, "{mode}");
    }
}

/// Checks that the bucket's key `k` is overwritten only with `--replace`, and that imports can be repeated.
fn check_replaces_only_on_request(dev: &DevCluster, bucket: &str, mode: &str, is_export: bool) {
    let value = |n: u8| if mode == "document" { format!(r#"{{"n":{n}}}"#) } else { n.to_string() };
    let run = |args: &[&str], lines: &[(&str, u8)]| {
        let lines = lines.iter().map(|(key, n)| {
            // A document is stored without the space.
            let value = value(*n).replace(':', ": ");
            if is_export {
                format!("{}\n", json!({ "key": key, "siblings": [{ "value": value }] }))
            } else {
                format!("{key}\t{value}\n")
            }
        });
        let CliResult { exit, json } = import(dev, args, lines.collect::<String>().as_bytes());
        assert_eq!(exit != 0, json.to_string().contains("--replace"), "{bucket}: {json}");
        let stored = dev.ok(&["get", bucket, "k"]).values().concat();
        (json["imported"].as_u64().unwrap(), json["failed"].as_u64().unwrap(), stored)
    };
    for _ in 0..2 {
        assert_eq!(run(&[bucket], &[("k", 1), ("a", 1), ("k", 2)]), (3, 0, value(2)), "{bucket}");
    }
    let others = [("k", 3), ("b", 1), ("k", 4)];
    assert_eq!(run(&[bucket], &others), (1, 2, value(2)), "{bucket}");
    assert_eq!(run(&[bucket, "--replace"], &others), (3, 0, value(4)), "{bucket}");
    assert_eq!(run(&[bucket], &[("k", 1)]), (0, 1, value(4)), "{bucket}");
}

#[test]
fn import_replaces_different_value_only_on_request() {
    let dev = DevCluster::shared();
    for mode in ["siblings", "lww", "strong", "counter", "document"] {
        for is_export in [false, true] {
            let bucket = format!("replace-{mode}-{is_export}");
            dev.ok(&["bucket", "create", &bucket, "--mode", mode]);
            check_replaces_only_on_request(&dev, &bucket, mode, is_export);
        }
    }
}

#[test]
fn repeated_import_renews_ttl_and_deleted_keys_without_replace() {
    let dev = DevCluster::shared();
    for mode in ["siblings", "lww", "strong", "counter", "document"] {
        let bucket = &format!("renew-{mode}")[..];
        dev.ok(&["bucket", "create", bucket, "--mode", mode]);
        let line = if mode == "document" { "k\t{\"n\":1}" } else { "k\t1" };
        let again = || {
            import(&dev, &[bucket], line.as_bytes()).result().unwrap();
            let exported = dev.ok(&["export", bucket]);
            assert_eq!(exported.values(), [&line[2..]], "{mode}");
            exported.json["siblings"][0]["expires_at_ms"].as_u64()
        };
        again();
        dev.ok(&["delete", bucket, "k"]);
        assert_eq!(again(), None);
        dev.ok(&["bucket", "set", bucket, "--ttl", "1h"]);
        assert!(again().is_some(), "{mode}");
    }
}

#[test]
fn failed_or_expired_line_does_not_let_later_line_replace_a_value() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create guarded --value-bytes-max 5"));
    dev.ok(&words("put guarded k mine"));
    let expired = r#"{"key":"k","siblings":[{"value":"old","expires_at_ms":5}]}"#;
    let deletion = r#"{"key":"k","siblings":[]}"#;
    for input in ["k\ttoo long\nk\tnew", &format!("{expired}\n{deletion}")] {
        let done = import(&dev, &["guarded"], input.as_bytes());
        assert!(done.json.to_string().contains("--replace"), "{done:?}");
        assert_eq!(dev.ok(&words("get guarded k")).values(), ["mine"]);
    }
}

#[test]
fn rdb_import_replaces_different_value_only_on_request() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create snapshot --mode strong"));
    dev.ok(&words("put snapshot string mine"));
    for (options, failed, value) in
        [("snapshot", 1, "mine"), ("snapshot --replace", 0, "hello"), ("snapshot", 0, "hello")]
    {
        let done = import(&dev, &words(options), RDB_SNAPSHOT).json;
        assert_eq!(done["failed"], failed, "{done}");
        assert_eq!(dev.ok(&words("get snapshot string")).values(), [value]);
    }
}

#[test]
fn import_rejects_unsupported_file_formats() {
    let dev = DevCluster::shared_with_bucket("formats");
    let snapshot = b"REDIS0011\xfa\tredis-ver\x057.2.4\xfa\nredis-bits\xc0@\tx\n";
    for (args, input, why) in [
        (&["formats"][..], &snapshot[..], "Redis"),
        (&["formats", "--format=tsv"], snapshot, "Redis"),
        (
            &["formats"],
            b"REDIS0011\xfa\x08aof-base\xc0\x01\0\x01k\x01v\xff\0\0\0\0\0\0\0\0",
            "append-only",
        ),
        (
            &["formats", "--format=tsv"],
            b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\na\tb\r\n",
            "append-only",
        ),
        (&["formats"], b"file a.aof.1.base.rdb seq 1 type b\n", "append-only"),
        (&["formats", "--key=id", "--number=n"], b"{\"id\":1}\n", "--number"),
        (&["formats", "--key=id", "--number=n"], b"id\tcity\n7\tOslo\n", "no column"),
        (&["formats", "--key=id"], b"{\n  \"id\": 1\n}\n", "jq -c"),
        (&["formats"], b"PK\x03\x04\0\tx\n", "not UTF-8 text"),
        (&["formats"], b"id\tcity\n7\tOslo\n", "--key"),
    ] {
        let rejected = import(&dev, args, input);
        assert_eq!(rejected.exit, 2);
        assert!(rejected.json.to_string().contains(why), "{}", rejected.json);
    }
    assert!(dev.output(&["keys", "formats"]).stdout.is_empty());
}

#[test]
fn import_accepts_short_rows_and_rejects_extra_columns() {
    let dev = DevCluster::shared();
    for (format, separator) in [("csv", ","), ("tsv", "\t")] {
        dev.ok(&["bucket", "create", format]);
        let table = "city,id,zip\nOslo,1,0150\nRome,2\nBern\nRiga,4,1050,x\n";
        let table = table.replace(',', separator);
        let args = [format, "--format", format, "--key", "id"];
        let done = import(&dev, &args, table.as_bytes()).json;
        assert_eq!([&done["imported"], &done["failed"]], [2, 2], "{done}");
        let short = dev.ok(&["get", format, "2"]);
        assert_eq!(short.values(), [r#"{"city":"Rome","id":"2","zip":""}"#]);
    }
}

#[test]
fn import_warns_about_suspicious_rows_with_line_number() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create doubts --sorted"));
    for (format, table, warning) in [
        ("csv", "k,s,v\na,9,x\na,10,x\n", "--sort-width"),
        ("csv", "k,s,v\na,1,x\na,2\n", "fewer columns"),
        ("csv", "k,s,v\na,1,x\na,2,\"x\na,3,5\"\n", "stray quotes"),
        ("tsv", "k\ts\na\tb\na\t\"c\"\n", "no quoting"),
    ] {
        let line = format!("import doubts - --key k --sort s --format {format} --replace");
        let output = dev.run_with_stdin(&words(&line), table.as_bytes());
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && printed.contains("line 3") && printed.contains(warning),
            "{output:?}"
        );
    }
}

#[test]
fn padded_sort_keys_are_listed_in_numeric_order() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create revisions --sorted"));
    let input = [10, -2, 9, 100].map(|n| json!({ "k": "a", "n": n }).to_string());
    let args = words("revisions --key k --sort n --sort-width 2");
    let done = import(&dev, &args, input.join("\n").as_bytes());
    assert_eq!(done.json["errors"][0]["line"], 4);
    let items = json_lines(&dev, "items revisions a");
    let sorts: Vec<_> = items.iter().map(|item| &item["sort"]).collect();
    assert_eq!(sorts, ["-97~", "09", "10"]);
}

#[test]
fn rdb_import_converts_hashes_to_documents() {
    let dev = DevCluster::shared();
    for (bucket, option) in [("hashes", ""), ("sorted-hashes", " --sorted")] {
        dev.ok(&words(&format!("bucket create {bucket} --mode document{option}")));
        let CliResult { exit, json } = import(&dev, &[bucket], RDB_SNAPSHOT);
        assert_eq!([&json["imported"], &json["failed"]], [2, 0], "{json}");
        assert!(exit == 2 && json.to_string().contains("not_document"), "{json}");
        let got = dev.output(&["get", bucket, "hash:small", "--sort=", "--value"]);
        assert_eq!(parse_output(&got).json, json!({ "born": "1815", "name": "Ada" }));
    }
}

/// Sends a command to a Redis database. Returns the lines of the reply, joined by spaces, without the RESP
/// length headers.
fn redis_call(dev: &DevCluster, database: u8, command: &str) -> String {
    let mut stream = TcpStream::connect(dev.ports.redis(1)).unwrap();
    let token = dev.token();
    write!(stream, "AUTH {token}\r\nSELECT {database}\r\n{command}\r\nQUIT\r\n").unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).unwrap();
    let lines = responses.lines().filter(|line| *line != "+OK" && !line.starts_with(['$', '*']));
    lines.collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "second tier"]
fn rdb_import_preserves_redis_types_and_expiry() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create redis --mode strong"));
    dev.ok(&words("bucket create redis-1 --mode strong --sorted"));
    dev.ok(&words("bucket create redis-3"));
    dev.ok(&words("bucket create counters --mode counter"));
    let file = dev.path("dump.rdb");
    let import_file = |bytes: &[u8], args: &[&str]| {
        fs::write(&file, bytes).unwrap();
        dev.run(&[&["import"], args, &[file.to_str().unwrap()]].concat())
    };

    let last = RDB_SNAPSHOT.len() - 1;
    let changed = [&RDB_SNAPSHOT[..last], &[!RDB_SNAPSHOT[last]]].concat();
    for (bytes, bucket, why) in [
        (&changed[..], "redis", "checksum"),
        (&RDB_SNAPSHOT[..last], "redis", "truncated"),
        (b"", "redis", "truncated"),
        (RDB_SNAPSHOT, "counters", "counters"),
    ] {
        let rejected = import_file(bytes, &[bucket]);
        assert_eq!(rejected.exit, 2);
        assert!(rejected.json.to_string().contains(why), "{}", rejected.json);
    }
    assert!(dev.output(&["keys", "redis"]).stdout.is_empty());

    dev.ok(&words("put redis string older"));
    let CliResult { exit, json } = import_file(RDB_SNAPSHOT, &["redis", "--replace"]);
    assert_eq!(exit, 2, "the stream was not imported");
    assert_eq!([&json["imported"], &json["failed"]], [19, 0], "{json}");
    let left_out = json["left_out"].as_array().unwrap().iter();
    let left_out = left_out.map(|row| json!([row["reason"], row["count"]]));
    let expected = json!([
        ["stream", 1],
        ["field_expiry", 2],
        ["key_length", 1],
        ["expired", 1],
        ["other_database", 1],
        ["functions", 1],
    ]);
    assert_eq!(left_out.collect::<serde_json::Value>(), expected);
    assert_eq!(json["left_out"][0]["examples"], json!(["stream"]));
    assert_eq!(import_file(RDB_SNAPSHOT, &["redis-1"]).json["failed"], 0);
    assert_eq!(import(&dev, &["redis-3", "--db", "3"], RDB_SNAPSHOT).exit, 0);

    for (database, command, response) in [
        (0, "GET string", "hello"),
        (0, "TTL string", ":-1"),
        (0, "INCR int8", ":-6"),
        (0, "PEXPIRETIME hash:small", ":4102444800000"),
        (0, "HGETALL hash:small", "born 1815 name Ada"),
        (0, "LRANGE list 0 3", "0 12 13 -1"),
        (0, "SMEMBERS set:32", "-70000 2"),
        (0, "ZRANGE zset:small 0 1 WITHSCORES", "low -inf half 1.5"),
        (0, "EXISTS expired stream elsewhere", ":0"),
        (1, "GET string", "hello"),
        (1, "HGETALL fields:small", "goes 2 stays 1"),
        (1, "SISMEMBER set:small a", ":1"),
        (3, "KEYS *", "elsewhere"),
    ] {
        assert_eq!(redis_call(&dev, database, command), response, "{command}");
    }
}

#[test]
#[ignore = "second tier"]
fn batched_import_handles_existing_duplicate_and_invalid_keys() {
    let dev = DevCluster::shared();
    for mode in ["siblings", "lww", "document"] {
        let bucket = &format!("paged-{mode}")[..];
        let create = format!("bucket create {bucket} --mode {mode} --value-bytes-max 100");
        dev.ok(&words(&create));
        dev.ok(&["put", bucket, "1", r#"{"old":1}"#]);
        let mut input: Vec<_> = (0..300).map(|n| format!("{n}\t{{\"n\":{n}}}")).collect();
        input[3] = format!("3\t{{\"n\":\"{}\"}}", "x".repeat(100));
        input.push("2\t{\"n\":-2}".to_owned());
        for _ in 0..2 {
            let report = import(&dev, &[bucket, "--replace"], input.join("\n").as_bytes()).json;
            assert_eq!([&report["imported"], &report["failed"]], [300, 1]);
            assert_eq!(report["errors"][0]["line"], 4);
            for (key, n) in [("1", 1), ("2", -2), ("299", 299)] {
                let values = dev.ok(&["get", bucket, key]).values().concat();
                assert_eq!(values, format!("{{\"n\":{n}}}"), "{mode}");
            }
        }
    }
}

#[test]
fn import_rejects_expiry_of_zero() {
    let dev = DevCluster::shared_with_bucket("zero-expiry");
    let line = br#"{"key":"k","siblings":[{"value":"v","expires_at_ms":0}]}"#;
    let done = import(&dev, &["zero-expiry"], line);
    assert!(done.exit == 2 && done.json.to_string().contains("never"), "{done:?}");
}
