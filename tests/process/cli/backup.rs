//! `quorate backup` and `restore`, including the backups of earlier releases.

use std::{collections::BTreeSet, fs, io::Write as _, path::Path, process::Stdio};

use quorate_harness::{
    DevCluster,
    cli_output::{export, json_lines, stdout_of},
    spawn, wait_until, words,
};
use serde_json::json;

/// Backups carry data across changes of the disk format, so every release must restore this fixture. Never
/// regenerate it: it represents users' existing backups.
#[test]
fn restore_reads_backup_format_1() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("cli/backup-format-1/since");
    let fixture = fixture.to_str().unwrap();
    let dev = DevCluster::start();
    assert_eq!(dev.ok(&["backup", "verify", fixture]).json["keys"], 5);
    let restored = dev.ok(&["restore", fixture]).json;
    assert!(restored["access"]["warnings"].to_string().contains("no access rules"));

    // The key `gone` was deleted between the full backup and the incremental one.
    let default = [
        r#"{"key":"cart","siblings":[{"value":"milk"},{"value":"tea"}]}"#,
        r#"{"key":"session","siblings":[{"value":"open","expires_at_ms":4951928422644}]}"#,
        r#"{"key_base64":"/wA=","siblings":[{"value_base64":"AP8="}]}"#,
    ];
    assert_eq!(export(&dev, "default"), default);
    let sum = dev.ok(&["increment", "counters", "visits"]).json;
    assert_eq!(sum["value"], 9, "the key is strong, and was 8");
    assert_eq!(dev.ok(&["get", "cache", "page"]).values(), ["html"]);
    let cache = dev.ok(&["bucket", "show", "cache"]).json;
    assert_eq!((&cache["mode"], &cache["r"]), (&json!("lww"), &json!(1)));
    assert_eq!(cache["ttl_ms"], 3_153_600_000_000_u64);
}

/// Release 0.2.0 wrote this fixture. Never regenerate it.
#[test]
fn restore_reads_0_2_0_backup_with_all_modes_and_index() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("cli/backup-format-1/0.2.0");
    let dev = DevCluster::start();
    dev.ok(&["restore", fixture.to_str().unwrap()]);

    let chat = [
        r#"{"key":"members","sort":"bo","siblings":[{"value":""}]}"#,
        concat!(
            r#"{"key":"room","sort":"a","#,
            r#""siblings":[{"value":"{\"by\":\"bo\"}","content_type":"application/json"}]}"#
        ),
        r#"{"key":"room","sort":"b","siblings":[{"value":"one"},{"value":"two"}]}"#,
    ];
    assert_eq!(export(&dev, "chat"), chat);
    let page = concat!(
        r#"{"key":"home","#,
        r#""siblings":[{"value":"<p>","expires_at_ms":4952167502968,"content_type":"text/html"}]}"#
    );
    assert_eq!(export(&dev, "pages"), [page]);
    let lock = r#"{"key":"report","siblings":[{"value":"anna","expires_at_ms":4952167503201}]}"#;
    assert_eq!(export(&dev, "locks"), [lock]);
    assert!(dev.ok(&words("get locks report")).json["version"].as_u64() > Some(1 << 50));
    let count = r#"{"key":"home","siblings":[{"value":"7","expires_at_ms":4952167503499}]}"#;
    assert_eq!(export(&dev, "hits"), [count]);
    let show = |name| dev.ok(&["bucket", "show", name]).json;
    assert_eq!(show("pages")["mode"], "lww");
    assert_eq!(show("hits")["mode"], "counter");
    assert_eq!(show("chat")["feed_ms"], 3_600_000);
    dev.ok(&words("index wait chat by-author"));
    let found = stdout_of(&dev, "find chat by-author bo");
    assert!(found.contains("room"), "{found}");
}

#[test]
fn backup_of_two_shards_is_continued_and_restored_with_one() {
    let dev = DevCluster::with_shards(2);
    let run = |line: &str| dev.ok(&words(line)).json;
    let import = |keys: std::ops::Range<u32>| {
        let line = |key| format!("{{\"key\":\"{key}\",\"siblings\":[{{\"value\":\"v\"}}]}}\n");
        fs::write(dev.path("keys"), keys.map(line).collect::<Vec<_>>().concat()).unwrap();
        dev.ok(&["import", "f", dev.path("keys").to_str().unwrap()]);
        dev.wait_until_settled();
    };
    let feed = "feed f --cursor-file cursor --until-current -- cat";
    run("bucket create f --feed 1h");
    import(0..20);
    let changes = json_lines(&dev, feed);
    let keys: BTreeSet<_> = changes.iter().filter_map(|change| change["key"].as_str()).collect();
    assert_eq!(keys.len(), 20);
    run("backup full");
    let scrubs = run("scrub --wait");
    let records = scrubs["nodes"].as_array().unwrap().iter().map(|node| &node["records"]);
    assert_eq!(records.collect::<Vec<_>>(), [&json!(20); 3], "{scrubs}");

    import(20..30);
    dev.change_ring(&["shards", "1"]);
    let waited = dev.text_command(&words("ring wait")).output().unwrap();
    assert!(!String::from_utf8_lossy(&waited.stdout).contains("can be stopped"), "{waited:?}");
    import(30..40);
    dev.fails(6, "resync", &words(feed));
    run("backup later --since full");
    run("restore later --bucket f --as copy");
    assert_eq!(export(&dev, "copy").len(), 40);
    assert_eq!(export(&dev, "copy"), export(&dev, "f"));
}

#[test]
fn restore_skips_expired_values() {
    let dev = DevCluster::start();
    // On a busy machine, the value may expire before the backup reads it.
    for ttl in ["2s", "10s", "60s"] {
        dev.ok(&["put", "default", "session", "old", "--ttl", ttl]);
        if dev.ok(&["backup", "b"]).json["keys"] == 1 {
            break;
        }
        fs::remove_dir_all(dev.dir.path().join("b")).unwrap();
    }
    wait_until("the value has expired", || dev.run(&["get", "default", "session"]).exit == 3);
    let dry = dev.ok(&["restore", "b", "--as", "again", "--dry-run"]).json;
    assert_eq!([&dry["buckets"][0]["added"], &dry["buckets"][0]["expired"]], [0, 1]);
    dev.ok(&["put", "default", "session", "new"]);
    let restored = dev.ok(&["restore", "b", "--replace"]).json;
    assert_eq!(restored["buckets"][0]["expired"], 1);
    let printed = dev.text_command(&["restore", "b", "--merge"]).output().unwrap();
    let printed = String::from_utf8(printed.stdout).unwrap();
    assert!(printed.contains("nothing was restored: all 1 keys"), "{printed}");
    assert_eq!(dev.ok(&["import", "default", "b/default.1.jsonl.gz"]).json["expired"], 1);
    assert_eq!(dev.ok(&["get", "default", "session"]).values(), ["new"]);
}

#[test]
fn restore_merge_does_not_revive_resolved_siblings() {
    let dev = DevCluster::start();
    for value in ["milk", "salt", "tea"] {
        dev.ok(&["put", "default", "cart", value, "--w", "3"]);
    }
    dev.ok(&["backup", "b"]);
    dev.ok(&["get", "default", "cart"]);
    dev.ok(&["put", "default", "cart", "milk", "--context", "last"]);
    assert_eq!(dev.ok(&["restore", "b", "--merge"]).json["buckets"][0]["kept"], 1);
    assert_eq!(dev.ok(&["get", "default", "cart"]).values(), ["milk"]);
}

#[test]
fn resumed_backup_does_not_mix_dropped_and_recreated_bucket() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", "day", "--mode", "lww"]);
    dev.ok(&["put", "day", "old", "v"]);
    for name in ["gone", "named", "anew", "cut", "flipped"] {
        // Make the backup look as if it had been interrupted after its first file.
        dev.ok(&["backup", name, "--bucket", "day"]);
        let mut manifest = dev.ok(&["backup", "show", name]).json;
        manifest["buckets"][0]["next"] = json!({"cursor": "", "key": ""});
        manifest["ended"] = json!(null);
        let folder = dev.dir.path().join(name);
        fs::remove_file(folder.join("backup.json")).unwrap();
        fs::write(folder.join("unfinished.json"), manifest.to_string()).unwrap();
    }
    fs::write(dev.dir.path().join("cut/day.1.jsonl.gz"), "").unwrap();
    dev.fails(1, "internal", &["backup", "cut"]);
    let file = dev.dir.path().join("flipped/day.1.jsonl.gz");
    let mut bytes = fs::read(&file).unwrap();
    bytes[20] ^= 1;
    fs::write(file, bytes).unwrap();
    dev.fails(1, "internal", &["backup", "flipped"]);
    dev.ok(&["bucket", "drop", "day", "--yes"]);
    let named = dev.run(&["backup", "named", "--bucket", "day"]);
    assert_eq!(named.json["error"]["code"], "unknown_bucket");
    assert_eq!(dev.ok(&["backup", "gone"]).json["keys"], 0);
    dev.ok(&["bucket", "create", "day"]);
    dev.ok(&["put", "day", "new", "v"]);
    assert_eq!(dev.ok(&["backup", "anew"]).json["keys"], 1);
    dev.ok(&["restore", "anew", "--as", "copy"]);
    assert_eq!(export(&dev, "copy"), export(&dev, "day"));
}

#[test]
fn restore_keeps_bucket_settings_and_may_exceed_sibling_limit() {
    let dev = DevCluster::start();
    for value in ["a", "b", "c"] {
        dev.ok(&["put", "default", "k", value]);
    }
    dev.ok(&["backup", "b"]);
    dev.fails(2, "invalid_argument", &["restore", "b", "--as", "no name", "--dry-run"]);
    dev.ok(&["bucket", "create", "safe", "--w", "3"]);
    dev.ok(&["restore", "b", "--as", "safe"]);
    assert_eq!(dev.ok(&["bucket", "show", "safe"]).json["w"], 3);
    dev.ok(&["bucket", "create", "few", "--siblings-max=2", "--siblings-warn=1"]);
    dev.ok(&["put", "few", "k", "precious"]);
    let replace = ["restore", "b", "--as", "few", "--replace", "--dry-run"];
    dev.ok(&replace);
    assert_eq!(dev.ok(&["get", "few", "k"]).values(), ["precious"]);
    dev.sleep_past_restore_margin();
    dev.ok(&replace[..5]);
    assert_eq!(dev.ok(&["get", "few", "k"]).values(), ["a", "b", "c"]);
}

#[test]
fn import_fails_on_unclosed_quote_or_dropped_bucket() {
    let dev = DevCluster::shared_with_bucket("quotes");
    let table = ["import", "quotes", "-", "--format=csv", "--key=id"];
    assert!(dev.run_with_stdin(&table, b"id,v\n0,\"a\n\"").status.success());
    assert!(!dev.run_with_stdin(&table, b"id,v\n1,\"a\n2,b\n").status.success());
    assert_eq!(export(&dev, "quotes").len(), 1);

    dev.ok(&["bucket", "create", "day"]);
    let mut import = dev.command(&["import", "day", "-"]);
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    import.stdin.as_ref().unwrap().write_all(b"k\tv\n").unwrap();
    wait_until("the first line is imported", || {
        assert!(import.try_wait().unwrap().is_none());
        !export(&dev, "day").is_empty()
    });
    dev.ok(&["bucket", "drop", "day", "--yes"]);
    dev.ok(&["bucket", "create", "day"]);
    assert!(!import.wait().unwrap().success());
}

#[test]
fn incremental_backup_omits_expired_counter_increments() {
    let dev = DevCluster::start();
    for line in [
        "bucket create hits --mode counter --feed 1h",
        "increment hits home 100 --w 3",
        "bucket set hits --ttl 3s",
        "increment hits home 7 --w 3",
        "backup full --bucket hits",
    ] {
        dev.ok(&words(line));
    }
    let rest = [r#"{"key":"home","siblings":[{"value":"100"}]}"#];
    wait_until("the 7 has expired", || export(&dev, "hits") == rest);
    dev.ok(&words("backup next --bucket hits --since full"));
    dev.ok(&words("restore next --bucket hits --as copy"));
    assert_eq!(export(&dev, "copy"), rest);
}

#[test]
fn partial_restore_changes_selected_keys_and_reports_missing() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create partly --mode lww"));
    let keys = ["a", "ab", "b1", "b2", "new"];
    let values = || keys.map(|key| dev.run(&["get", "partly", key]).values().concat());
    for key in &keys[..4] {
        dev.ok(&["put", "partly", key, "good"]);
    }
    dev.ok(&words("backup b --bucket partly"));
    for key in keys {
        dev.ok(&["put", "partly", key, "bad"]);
    }
    dev.ok(&words("delete partly b1"));
    dev.ok(&words("restore b --bucket partly --prefix b"));
    assert_eq!(values(), ["bad", "bad", "good", "bad", "bad"]);
    let partly = dev.run(&words("restore b --bucket partly --key a --key new --replace"));
    assert_eq!(partly.exit, 1);
    assert_eq!(partly.json["buckets"][0]["missing"][0]["key"], "new");
    assert_eq!(values(), ["good", "bad", "good", "bad", "bad"]);
    assert_eq!(dev.run(&words("restore b --bucket partly --prefix c")).exit, 1);
    dev.fails(2, "invalid_argument", &words("restore b --key a"));
}

#[test]
fn incremental_backup_of_recreated_sorted_bucket_omits_old_keys() {
    let dev = DevCluster::shared_with_bucket("resorted");
    for line in [
        "put resorted old v",
        "backup monday --bucket resorted",
        "bucket drop resorted --yes",
        "bucket create resorted --sorted",
        "put resorted new v --sort ",
        "backup tuesday --bucket resorted --since monday",
    ] {
        dev.ok(&words(line));
    }
    assert_eq!(dev.ok(&words("backup verify tuesday")).json["keys"], 1);
}

#[test]
fn restore_always_adds_revocations_but_does_not_bring_back_removed_grants() {
    let [old, new] = [1, 1].map(DevCluster::with_nodes);
    for line in [
        "access revoke --id 0123456789abcdef --yes",
        "put default k v",
        "access grant shop --write default",
        "access grant fired --read default",
        "access revoke thief --yes",
        "backup b",
    ] {
        old.ok(&words(line));
    }
    let backup = old.dir.path().join("b");
    let rules_after = |option| {
        let restored = new.ok(&["restore", backup.to_str().unwrap(), "--merge", option]).json;
        assert!(restored["access"]["warnings"].to_string().contains("repeat all revocations"));
        new.ok(&words("access list")).json
    };
    new.ok(&words("access revoke fired --yes"));
    assert_eq!(rules_after("--dry-run")["revoked_users"], json!(["fired"]));
    let rules = rules_after("--timeout=60s");
    assert_eq!(rules["revoked_users"], json!(["fired", "thief"]));
    assert_eq!(rules["revoked_credentials"], json!(["0123456789abcdef"]));
    let nothing = json!({"read": [], "write": []});
    assert_eq!(
        rules["grants"],
        json!({"fired": nothing, "shop": {"read": [], "write": ["default"]}})
    );
    new.ok(&words("access grant shop"));
    assert_eq!(rules_after("--timeout=60s")["grants"]["shop"], nothing);
    assert_eq!(rules_after("--grants")["grants"], rules["grants"]);
}

#[test]
fn corrupt_incremental_backup_restores_revocations_but_no_stale_data_from_base() {
    let [old, new] = [1, 1].map(DevCluster::with_nodes);
    for line in [
        "put default k old",
        "access revoke thief --yes",
        "access grant shop --read default",
        "backup base",
        "put default k new",
        "backup next --since base",
    ] {
        old.ok(&words(line));
    }
    let next = old.dir.path().join("next");
    let mut manifest = old.ok(&words("backup show next")).json;
    manifest["access"] = json!(null);
    fs::write(next.join("backup.json"), manifest.to_string()).unwrap();
    for file in ["default.1.jsonl.gz", "default.1.keys.gz"] {
        fs::remove_file(next.join(file)).unwrap();
    }
    let restored = new.run(&["restore", next.to_str().unwrap()]);
    assert_eq!(restored.json["damaged"][0]["key"], "k");
    let lost = old.run(&words("restore next --bucket default --key other"));
    assert_eq!(lost.json["damaged"][0]["key"], "other");
    assert_eq!(lost.json["buckets"][0]["missing"], json!([]));
    assert!(export(&new, "default").is_empty());
    let rules = new.ok(&words("access list")).json;
    assert_eq!(rules["revoked_users"], json!(["thief"]));
    assert_eq!(rules["grants"], json!({}));
}

#[test]
fn backup_without_grants_is_restored_into_recreated_cluster_only_on_request() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("put default k v"));
    dev.ok(&words("access grant shop --write shop"));
    dev.ok(&words(
        "tls client --ca quorate-dev/ca --role read --name saver --out quorate-dev/saver",
    ));
    let profile = fs::read_to_string(dev.path("client.toml")).unwrap();
    fs::write(dev.path("saver.toml"), profile.replace("client/", "saver/")).unwrap();
    dev.ok(&words("backup b --profile quorate-dev/saver.toml"));
    dev.ok(&words("restore b --merge"));

    dev.node("kill", 1);
    fs::remove_dir_all(dev.path("node1/data")).unwrap();
    fs::remove_file(dev.path("node1/node.joined")).unwrap();
    dev.node("start", 1);
    dev.wait_until_settled();
    let rejected = dev.fails(2, "invalid_argument", &words("restore b")).json.to_string();
    assert!(rejected.contains("--allow-missing-grants"), "{rejected}");
    assert!(export(&dev, "default").is_empty());
    dev.ok(&words("restore b --allow-missing-grants"));
    assert_eq!(dev.ok(&words("get default k")).values(), ["v"]);
}

#[test]
fn killed_restore_resumes_grants_without_exposing_other_data() {
    let [old, new] = [1, 1].map(DevCluster::with_nodes);
    for user in 0..20 {
        old.ok(&words(&format!("access grant u{user} --read *")));
    }
    old.ok(&words("backup b"));
    // Give the backup the new cluster's id, as if the old cluster had been bootstrapped again.
    new.ok(&words("backup b"));
    let mut manifest = old.ok(&words("backup show b")).json;
    manifest["cluster"] = new.ok(&words("backup show b")).json["cluster"].take();
    let backup = old.dir.path().join("b");
    fs::write(backup.join("backup.json"), manifest.to_string()).unwrap();
    let restore = ["restore", backup.to_str().unwrap()];
    let grants = || new.ok(&words("access list")).json["grants"].to_string().matches('*').count();
    new.ok(&words("bucket create secrets"));
    new.ok(&words("put secrets k v"));
    // The users get no access to the other data, neither by their grant nor for lack of one.
    let plan = new.ok(&[&restore[..], &["--dry-run"]].concat()).json;
    let changes = plan["access"]["changes"].as_array().unwrap();
    let confines =
        |change: &&serde_json::Value| change["grant"]["grant"] == json!({"read": [], "write": []});
    assert_eq!((changes.len(), changes.iter().filter(confines).count()), (20, 20));

    new.ok(&words("bucket drop secrets --yes"));
    let mut killed = spawn(&mut new.command(&restore));
    wait_until("a grant is restored", || grants() > 0);
    killed.kill().unwrap();
    killed.wait().unwrap();
    new.ok(&restore);
    assert_eq!(grants(), 20);
    new.ok(&words("access grant u9"));
    new.ok(&restore);
    assert_eq!(grants(), 19);
}

#[test]
fn strong_key_restore_increments_version_by_one() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create fenced --mode strong"));
    dev.ok(&words("put fenced k good"));
    dev.ok(&words("backup b --bucket fenced"));
    dev.ok(&words("put fenced k bad"));
    let version = || dev.ok(&words("get fenced k")).json["version"].as_u64().unwrap();
    let before = version();
    dev.sleep_past_restore_margin();
    dev.ok(&words("restore b --bucket fenced --key k --replace"));
    assert_eq!(version(), before + 1);
}
