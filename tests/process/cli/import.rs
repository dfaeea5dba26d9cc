//! Checks that `import` stores exactly the records that it reports, and refuses other file formats.

use quorate_harness::{Dev, Ended, ended};

fn import(dev: &Dev, args: &[&str], input: &[u8]) -> Ended {
    ended(&dev.feed(&[&["import"], args, &["-"]].concat(), input))
}

#[test]
fn a_repeated_import_renews_values_and_brings_back_those_that_were_changed() {
    let dev = Dev::start();
    for mode in ["siblings", "lww", "strong"] {
        let again = || {
            assert_eq!(import(&dev, &[mode], b"price\t12\n").json["imported"], 1);
            let exported = dev.ok(&["export", mode]);
            assert_eq!(exported.values(), ["12"], "{mode}");
            exported.json["siblings"][0]["expires_at_ms"].as_u64()
        };
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
        assert_eq!(again(), None);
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

#[test]
fn files_that_only_look_like_keys_and_values_are_refused() {
    let dev = Dev::start();
    let snapshot = b"REDIS0011\xfa\tredis-ver\x057.2.4\xfa\nredis-bits\xc0@\tx\n";
    for (args, input, why) in [
        (&["default"][..], &snapshot[..], "Redis"),
        (&["default", "--format=tsv"], snapshot, "Redis"),
        (&["default"], b"PK\x03\x04\0\tx\n", "not text"),
        (&["default"], b"id\tcity\n7\tOslo\n", "--key"),
    ] {
        let refused = import(&dev, args, input);
        assert_eq!(refused.exit, 2);
        assert!(refused.json.to_string().contains(why), "{}", refused.json);
    }
    assert!(dev.output(&["keys", "default"]).stdout.is_empty());
}

#[test]
fn rows_may_leave_out_their_last_columns_but_have_no_more_than_are_named() {
    let dev = Dev::start();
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
