//! Series of backups in directories: `backup --auto`, `backup list`, `backup prune` and `restore --before`.

#[cfg(feature = "object-store")]
mod cloud_stores;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use quorate_harness::{DevCluster, cli_output::export, parse_output, spawn, words};
use serde_json::{Value, json};

const FULL: &str = "--full-every 0s";
const PRUNE: &str = "backup prune root --keep 0s --yes";

/// Takes the next backup of the series `root`, and returns its directory.
fn back_up(dev: &DevCluster, options: &str) -> PathBuf {
    let done = dev.ok(&words(format!("backup root --auto {options}").trim()));
    dev.dir.path().join(done.json["target"].as_str().unwrap())
}

/// Returns one field of each backup in the series, or an empty string for null.
fn listed(dev: &DevCluster, field: &str) -> Vec<String> {
    let list = dev.run(&words("backup list root")).json;
    let backups = list["backups"].as_array().unwrap().iter();
    backups.map(|backup| backup[field].as_str().unwrap_or_default().to_owned()).collect()
}

fn edit_manifest(file: PathBuf, change: impl FnOnce(&mut Value)) {
    let mut manifest: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    manifest["checksum"].take();
    change(&mut manifest);
    fs::write(file, manifest.to_string()).unwrap();
}

/// Changes one bit of the backup's records, so that only reading them shows the corruption.
fn flip_bit(backup: &Path) {
    let file = backup.join("default.1.jsonl.gz");
    let mut bytes = fs::read(&file).unwrap();
    bytes[20] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn cluster_with_key() -> DevCluster {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("put default k v"));
    dev
}

#[test]
fn auto_backup_resumes_extends_or_replaces_newest_chain() {
    let dev = cluster_with_key();
    let full = back_up(&dev, "");
    let next = back_up(&dev, "");
    fs::rename(next.join("backup.json"), next.join("unfinished.json")).unwrap();
    assert_eq!(listed(&dev, "state"), ["complete", "unfinished"]);
    assert_eq!(back_up(&dev, FULL), next);
    fs::remove_file(full.join("default.1.jsonl.gz")).unwrap();
    assert_eq!(listed(&dev, "state"), ["broken", "broken"]);
    dev.fails(3, "not_found", &words("restore root --as copy"));
    fs::write(back_up(&dev, "").join("default.1.keys.gz"), "").unwrap();
    // A backup from a clock that ran ahead must not stay the newest.
    let future = back_up(&dev, "");
    edit_manifest(future.join("backup.json"), |manifest| {
        manifest["began"] = json!("2999-01-01T00:00:00Z");
    });
    fs::rename(&future, future.with_file_name("2999-01-01T00-00-00.000Z")).unwrap();
    back_up(&dev, "");
    back_up(&dev, "");
    let names = listed(&dev, "name");
    assert_eq!(listed(&dev, "base"), ["", &names[0], "", "", "", &names[4]]);
}

#[test]
fn auto_backup_rejects_other_cluster_and_invalid_targets() {
    let dev = cluster_with_key();
    let first = back_up(&dev, "");
    dev.ok(&words("backup single"));
    for line in [
        "backup single --auto",
        "backup root",
        "backup missing/b",
        "backup missing/root --auto",
        "backup s3:bucket",
        "backup sftp:host:root",
        "restore root --merge --version-floor 4503599627370496",
        "backup b --full-every 1d",
        "backup prune root --keep 30 --yes",
        "restore root --before yesterday",
    ] {
        dev.fails(2, "invalid_argument", &words(line));
    }
    let auto = words("backup root --auto");
    dev.ok(&words("delete default k"));
    dev.fails(2, "invalid_argument", &auto);
    dev.ok(&words("put default k v"));
    dev.ok(&words("bucket create more"));
    back_up(&dev, FULL);
    let file = first.join("backup.json");
    let original = fs::read(&file).unwrap();
    for (field, value) in
        [("/cluster", json!("other")), ("/buckets/0/settings/version_bound/incarnation", json!(7))]
    {
        edit_manifest(file.clone(), |manifest| {
            *manifest.pointer_mut(field).unwrap() = value;
        });
        dev.fails(2, "invalid_argument", &auto);
        dev.fails(2, "invalid_argument", &words(PRUNE));
        dev.fails(2, "invalid_argument", &words("restore root --merge"));
        assert_eq!(dev.run(&words("backup list root")).exit, 1);
        fs::write(&file, &original).unwrap();
    }
    assert_eq!(listed(&dev, "name").len(), 2);
}

#[test]
fn prune_keeps_two_complete_chains_unfinished_backups_and_unknown_files() {
    let dev = cluster_with_key();
    let all = [FULL, "", FULL, "", FULL, FULL, FULL].map(|options| back_up(&dev, options));
    let names = listed(&dev, "name");
    fs::write(all[0].join("notes"), "").unwrap();
    fs::rename(all[3].join("backup.json"), all[3].join("unfinished.json")).unwrap();
    fs::remove_file(all[6].join("default.1.keys.gz")).unwrap();
    dev.ok(&words("backup outside"));
    symlink("../outside", all[0].with_file_name("link")).unwrap();
    // The chain's newest backup counts, not its base.
    edit_manifest(all[0].join("backup.json"), |manifest| {
        manifest["ended"] = json!("2001-01-01T00:00:00Z");
    });
    dev.ok(&words("backup prune root --keep 1d --yes"));
    dev.fails(2, "invalid_argument", &words("backup prune root --keep 0s"));
    let preview = dev.ok(&words(&format!("{PRUNE} --dry-run"))).json;
    assert_eq!(preview["deleted"], json!([names[1], names[0]]));
    fs::write(all[3].join("backup.json"), "{").unwrap();
    dev.fails(1, "internal", &words(PRUNE));
    fs::remove_file(all[3].join("backup.json")).unwrap();
    assert_eq!(listed(&dev, "name"), names);

    // A file that cannot be removed interrupts the deletion.
    let obstacle = all[0].join("default.1.keys.gz");
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir(&obstacle).unwrap();
    dev.fails(1, "internal", &words(PRUNE));
    assert_eq!(listed(&dev, "state")[0], "deleting");
    dev.fails(3, "not_found", &["restore", all[0].to_str().unwrap()]);
    fs::remove_dir(obstacle).unwrap();
    dev.ok(&words("backup prune root --keep 1d --yes"));
    assert_eq!(listed(&dev, "name"), names[2..]);
    assert_eq!(fs::read_dir(&all[0]).unwrap().count(), 1);
    assert!(!all[1].exists());
}

#[test]
fn prune_keeps_backup_for_start_of_period_however_late_the_clock_is() {
    let dev = cluster_with_key();
    // Release 0.5.0 has dated the first backup by a clock that ran ahead.
    for day in ["2999-01-01", "2001-01-01", "2001-01-05", "2001-01-20", "2001-01-25", "2001-01-30"]
    {
        edit_manifest(back_up(&dev, FULL).join("backup.json"), |manifest| {
            manifest["ended"] = json!(format!("{day}T00:00:00Z"));
        });
    }
    let names = listed(&dev, "name");
    let pruned = dev.ok(&words("backup prune root --keep 20d --yes")).json;
    assert_eq!(pruned["deleted"], json!([names[1]]));
    dev.ok(&words("restore root --dry-run --before 2001-01-10T00:00:00Z"));
}

#[test]
fn restore_chooses_newest_backup_however_early_the_clock_is() {
    let dev = cluster_with_key();
    back_up(&dev, "");
    dev.ok(&words("put default later v"));
    edit_manifest(back_up(&dev, "").join("backup.json"), |manifest| {
        manifest["ended"] = json!("2999-01-01T00:00:00Z");
    });
    assert_eq!(dev.ok(&words("restore root --as copy")).json["keys"], 2);
}

#[test]
fn prune_does_not_count_chains_that_lack_data() {
    let dev = cluster_with_key();
    let all = [FULL; 5].map(|options| back_up(&dev, options));
    fs::write(all[2].join("default.1.jsonl.gz"), "").unwrap();
    edit_manifest(all[3].join("backup.json"), |manifest| {
        manifest["buckets"][0]["unreadable"] = json!(["aw=="]);
    });
    dev.ok(&words("put default later v"));
    fs::remove_file(back_up(&dev, "").join("default.1.keys.gz")).unwrap();
    assert_eq!(dev.ok(&words(PRUNE)).json["deleted"], json!([]));
    back_up(&dev, FULL);
    dev.ok(&words(PRUNE));
    assert!(!all[0].exists() && all[1].exists());
}

#[test]
fn prune_and_auto_backup_read_the_records_that_they_rely_on() {
    let dev = cluster_with_key();
    let all = [FULL; 3].map(|options| back_up(&dev, options));
    let names = listed(&dev, "name");
    flip_bit(&all[2]);
    let pruned = dev.run(&words(PRUNE));
    assert_eq!((pruned.exit, &pruned.json["damaged"]), (1, &json!([names[2]])));
    assert_eq!(listed(&dev, "name"), names);

    back_up(&dev, "");
    assert_eq!(listed(&dev, "base"), [""; 4], "a corrupt backup is no base");
    assert_eq!(dev.run(&words(PRUNE)).json["deleted"], json!([names[0]]));
}

#[test]
fn partial_backups_neither_replace_others_nor_advance_the_kept_period() {
    let dev = cluster_with_key();
    let back_up_on = |day: u8, unreadable: &[&str]| {
        edit_manifest(back_up(&dev, FULL).join("backup.json"), |manifest| {
            manifest["ended"] = json!(format!("2001-01-{day:02}T00:00:00Z"));
            manifest["buckets"][0]["unreadable"] = json!(unreadable);
        });
    };
    for day in 1..=4 {
        back_up_on(day, &[]);
    }
    for day in [20, 21] {
        back_up_on(day, &["aw=="]);
    }
    let names = listed(&dev, "name");
    assert_eq!(dev.ok(&words("backup prune root --keep 5d --yes")).json["deleted"], json!([]));
    assert_eq!(dev.ok(&words(PRUNE)).json["deleted"], json!([names[1], names[0]]));
}

#[test]
fn restore_chooses_partial_backup_only_without_complete_one() {
    let dev = cluster_with_key();
    let complete = back_up(&dev, FULL);
    dev.ok(&words("put default later v"));
    edit_manifest(back_up(&dev, FULL).join("backup.json"), |manifest| {
        manifest["buckets"][0]["unreadable"] = json!(["eA=="]);
    });
    let restore = words("restore root --dry-run");
    assert_eq!(dev.ok(&restore).json["keys"], 1);
    fs::remove_dir_all(complete).unwrap();
    let partial = dev.run(&restore);
    assert_eq!((partial.exit, &partial.json["keys"]), (1, &json!(2)));
}

#[test]
fn prune_keeps_what_the_operator_has_named_and_its_bases() {
    let dev = cluster_with_key();
    let [base, on_base] = [FULL, ""].map(|options| back_up(&dev, options));
    dev.ok(&["backup", "root/incremental", "--since", base.to_str().unwrap()]);
    dev.ok(&words("backup root/full"));
    let on_named = back_up(&dev, "");
    let renamed = base.with_file_name("renamed");
    fs::rename(back_up(&dev, FULL), &renamed).unwrap();
    dev.ok(&words("backup root/2002-01-01T00-00-00.000Z"));
    let empty = base.with_file_name("2001-01-01T00-00-00Z");
    fs::create_dir(&empty).unwrap();
    back_up(&dev, FULL);
    dev.ok(&words(PRUNE));
    assert!(on_named.exists(), "named backups replace no others");

    back_up(&dev, FULL);
    dev.ok(&words(PRUNE));
    assert!(!on_base.exists() && !on_named.exists() && empty.exists());
    for name in ["incremental", "full", "renamed", "2002-01-01T00-00-00.000Z"] {
        assert_eq!(dev.ok(&words(&format!("backup verify root/{name}"))).json["keys"], 1);
    }
}

#[test]
fn backups_of_fewer_buckets_replace_a_chain_only_after_a_drop() {
    let dev = cluster_with_key();
    dev.ok(&words("bucket create more"));
    let whole = back_up(&dev, "");
    dev.fails(2, "invalid_argument", &words("backup root --auto --bucket default"));
    dev.ok(&words("backup root/a --bucket default"));
    dev.ok(&words("backup root/b --bucket default"));
    assert_eq!(dev.ok(&words(PRUNE)).json["deleted"], json!([]));
    dev.ok(&words("bucket drop more --yes"));
    back_up(&dev, FULL);
    back_up(&dev, FULL);
    dev.ok(&words(PRUNE));
    assert!(!whole.exists());
}

#[test]
fn series_rejects_credential_that_hides_buckets() {
    let dev = cluster_with_key();
    for line in [
        "bucket create more",
        "access grant saver --read *",
        "tls client --ca quorate-dev/ca --role read --name saver --scoped --out quorate-dev/saver",
    ] {
        dev.ok(&words(line));
    }
    let profile = fs::read_to_string(dev.path("client.toml")).unwrap();
    fs::write(dev.path("saver.toml"), profile.replace("client/", "saver/")).unwrap();
    back_up(&dev, "--profile quorate-dev/saver.toml");
    dev.ok(&words("access grant saver --read default"));
    for options in ["root", "root --bucket default", "other"] {
        let line = format!("backup {options} --auto --profile quorate-dev/saver.toml");
        dev.fails(2, "invalid_argument", &words(&line));
    }
    dev.ok(&words("backup other --auto --bucket default --profile quorate-dev/saver.toml"));
}

#[test]
fn prune_keeps_last_backup_of_bucket_that_is_not_known_to_be_dropped() {
    let dev = cluster_with_key();
    dev.ok(&words("bucket create more"));
    back_up(&dev, "");
    // Release 0.5.0 wrote such manifests after the user had lost the grant for `more`.
    for _ in 0..2 {
        edit_manifest(back_up(&dev, FULL).join("backup.json"), |manifest| {
            manifest["chosen"] = json!(["default"]);
            manifest["buckets"].as_array_mut().unwrap().pop();
        });
    }
    assert_eq!(dev.ok(&words(PRUNE)).json["deleted"], json!([]));
}

#[test]
fn resumed_auto_backup_includes_new_bucket() {
    let dev = cluster_with_key();
    dev.ok(&words("bucket create early"));
    let first = back_up(&dev, "");
    fs::rename(first.join("backup.json"), first.join("unfinished.json")).unwrap();
    dev.ok(&words("bucket create added"));
    dev.ok(&words("put added k v"));
    assert_eq!(back_up(&dev, ""), first);
    assert_eq!(dev.ok(&words("backup verify root")).json["keys"], 2);
}

#[test]
fn prune_keeps_base_that_is_needed_through_backup_outside_series() {
    let dev = cluster_with_key();
    back_up(&dev, "");
    let base = format!("root/{}", listed(&dev, "name")[0]);
    dev.ok(&words(&format!("backup outside --since {base}")));
    dev.ok(&words(&format!("backup root/b --since outside --base {base}")));
    back_up(&dev, FULL);
    back_up(&dev, FULL);
    dev.ok(&words(PRUNE));
    let verified = dev.ok(&words(&format!("backup verify root/b --base outside --base {base}")));
    assert_eq!(verified.json["keys"], 1);
}

#[test]
fn restore_before_selects_by_end_time_and_stops_at_corrupt_manifest() {
    let dev = cluster_with_key();
    let first = back_up(&dev, "");
    dev.ok(&words("put default later v"));
    let second = back_up(&dev, "");
    edit_manifest(first.join("backup.json"), |manifest| {
        manifest["ended"] = json!("2001-01-01T12:00:00Z");
    });
    let restore = |time| dev.run(&["restore", "root", "--dry-run", "--before", time]);
    assert_eq!(restore("2001-01-01T13:00:00+01:00").exit, 3);
    assert_eq!(restore("2001-01-01T13:00:01+01:00").json["keys"], 1);
    assert_eq!(dev.ok(&words("restore root --as copy")).json["keys"], 2);
    fs::write(second.join("backup.json"), "{").unwrap();
    dev.fails(1, "internal", &words("restore root --as stale"));
    back_up(&dev, "");
    // The new backup also has the two keys of the bucket `copy`.
    assert_eq!(dev.ok(&words("backup verify root")).json["keys"], 4);
}

#[test]
fn unreadable_file_is_not_corrupt_and_restores_no_stale_values() {
    let dev = cluster_with_key();
    back_up(&dev, "");
    dev.ok(&words("put default k newer"));
    // With its extension, this name is too long, which causes an I/O error even for root.
    edit_manifest(back_up(&dev, "").join("backup.json"), |manifest| {
        manifest["buckets"][0]["files"][0]["name"] = json!("x".repeat(255));
    });
    let name = &listed(&dev, "name")[1];
    for command in ["backup verify", "restore --as copy", "backup next --since"] {
        let failed = dev.fails(1, "internal", &words(&format!("{command} root/{name}")));
        assert!(!failed.json.to_string().contains("corrupt"));
    }
    assert!(export(&dev, "copy").is_empty());
}

#[test]
fn restore_into_other_cluster_warns_of_fencing_tokens_and_accepts_floor() {
    let [old, new] = [1, 1].map(DevCluster::with_nodes);
    old.ok(&words("bucket create locks --mode strong"));
    let backup = back_up(&old, "");
    let warns = |dev: &DevCluster, option| {
        let output = dev.output(&["restore", backup.to_str().unwrap(), option]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("--version-floor")
    };
    assert!(!warns(&old, "--merge"));
    assert!(warns(&new, "--merge"));
    assert!(!warns(&new, "--version-floor=4000000000000000"));
    assert!(new.ok(&words("put locks k v")).json["version"].as_u64() > Some(4_000_000_000_000_000));
}

#[test]
fn backup_with_exhausted_versions_is_restored_only_with_explicit_floor() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create locks --mode strong"));
    dev.ok(&words("put locks k v"));
    edit_manifest(back_up(&dev, "--bucket locks").join("backup.json"), |manifest| {
        manifest["buckets"][0]["settings"]["version_bound"] =
            json!({"incarnation": 7, "lead": 1_u64 << 52});
    });
    for line in ["restore root --as copy", "restore root --as copy --dry-run"] {
        let failed = dev.fails(2, "invalid_argument", &words(line));
        assert!(failed.json.to_string().contains("--version-floor"));
    }
    dev.ok(&words("restore root --as copy --version-floor 900"));
    assert!(dev.ok(&words("get copy k")).json["version"].as_u64() > Some(900));
}

#[test]
fn verify_reports_broken_newest_backup_that_restore_skips() {
    let dev = cluster_with_key();
    back_up(&dev, "");
    dev.ok(&words("put default later v"));
    let newest = back_up(&dev, FULL);
    let check = || {
        assert_eq!(dev.run(&words("backup verify root")).exit, 1);
        assert_eq!(dev.ok(&words("restore root --dry-run")).json["keys"], 1);
    };
    fs::write(newest.join("default.1.jsonl.gz"), "").unwrap();
    assert_eq!(listed(&dev, "state"), ["complete", "broken"]);
    check();
    for file in ["default.1.keys.gz", "backup.json"] {
        fs::remove_file(newest.join(file)).unwrap();
        check();
    }
    let warnings = dev.output(&words("backup list root")).stderr;
    assert!(String::from_utf8_lossy(&warnings).contains("lost its manifest"));
}

#[test]
fn manual_backup_of_fewer_buckets_is_neither_chosen_nor_resumed() {
    let dev = cluster_with_key();
    dev.ok(&words("bucket create more"));
    let manual = back_up(&dev, "").with_file_name("manual");
    dev.ok(&words("backup root/manual --bucket more"));
    dev.fails(2, "invalid_argument", &words("restore root --merge"));
    fs::rename(manual.join("backup.json"), manual.join("unfinished.json")).unwrap();
    assert_ne!(back_up(&dev, ""), manual);
    assert_eq!(dev.ok(&words("backup verify root")).json["keys"], 1);
}

#[test]
#[ignore = "second tier"]
fn series_of_30_backups_with_concurrent_pruning_restores_exactly() {
    let dev = cluster_with_key();
    let mut expected = BTreeMap::new();
    fs::create_dir(dev.dir.path().join("root")).unwrap();
    for round in 0..30 {
        dev.ok(&words(&format!("put default k{} {round}", round % 7)));
        dev.ok(&words(&format!("put default new{round} v")));
        if round % 2 == 1 {
            dev.ok(&words(&format!("delete default new{}", round / 2)));
        }
        let prune = spawn(&mut dev.command(&words(PRUNE)));
        let backup = back_up(&dev, if round % 4 == 0 { FULL } else { "" });
        expected.insert(backup, export(&dev, "default"));
        assert_eq!(parse_output(&prune.wait_with_output().unwrap()).exit, 0);
        if round % 4 != 1 {
            continue;
        }
        expected.retain(|backup, _| backup.exists());
        assert_eq!(expected.len(), 6.min(round + 1));
        for (backup, keys) in &expected {
            dev.ok(&["restore", backup.to_str().unwrap(), "--as", "copy"]);
            assert_eq!(&export(&dev, "copy"), keys);
            dev.ok(&words("bucket drop copy --yes"));
        }
    }
}
