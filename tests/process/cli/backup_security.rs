//! Tampered and encrypted backups.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use quorate_harness::{DevCluster, words};
use serde_json::{Value, json};

/// Test-only key pairs from `age-keygen`.
const ANNA_PUBLIC: &str = "age1r08naf55tf3xa7lzln2q59hd6w9cytmaxd3aa8m4qa7g5eyh6ewsn94smv";
#[cfg(feature = "encryption")]
const ANNA_SECRET: &str =
    "AGE-SECRET-KEY-1E5MZADYZDFRK4WF7QDT7DAEM4VZ6TUXNNQYK63G82RXYJSTG8LPS05ZS28";
#[cfg(feature = "encryption")]
const BO_PUBLIC: &str = "age1wl4c98eneedpa7wdllxfuazqlg07p9yxa8j54pt5482xw4f305eqrs7zmc";
#[cfg(feature = "encryption")]
const BO_SECRET: &str =
    "AGE-SECRET-KEY-1PSQW4AQF68VR5YFAX0Q44SNTZW4KZMDUJ0JQC8TPZML7LRFXGN6S2HW6ZH";

/// Runs a command that must fail. Its output must contain `why`, and no terminal escape character.
#[track_caller]
fn assert_fails(dev: &DevCluster, line: &str, why: &str) {
    let output = dev.text_command(&words(line)).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(matches!(output.status.code(), Some(1 | 2)), "{line}: {printed}");
    assert!(printed.contains(why) && !printed.contains('\x1b'), "{line}: {printed}");
}

fn files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).unwrap().map(|file| file.unwrap().path())
}

/// Copies the backup directory `good` to `forged`, applies `change` to its manifest, and returns its path.
fn forge_backup(dev: &DevCluster, change: impl FnOnce(&mut Value)) -> PathBuf {
    let forged = dev.dir.path().join("forged");
    let _ = fs::remove_dir_all(&forged);
    fs::create_dir(&forged).unwrap();
    for file in files(&dev.dir.path().join("good")) {
        fs::copy(&file, forged.join(file.file_name().unwrap())).unwrap();
    }
    let mut manifest = dev.ok(&words("backup show good")).json;
    manifest["id"] = json!("forged");
    change(&mut manifest);
    fs::write(forged.join("backup.json"), manifest.to_string()).unwrap();
    forged
}

#[test]
fn forged_backup_cannot_escape_its_directory() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("put default k v"));
    dev.ok(&words("backup good"));
    let good = dev.dir.path().join("good");
    for private in [&good, &dev.path("node1/data")] {
        assert_eq!(fs::metadata(private).unwrap().permissions().mode() & 0o777, 0o700);
    }

    for (field, value) in [
        ("/buckets/0/files/0/name", json!("../good/default.1")),
        ("/buckets/0/files/0/name", json!(good.join("default.1"))),
        ("/buckets/0/files/0/records", json!(u64::MAX)),
        ("/buckets/0/settings/name", json!("../good/default")),
        ("/buckets/0/settings/mode", json!("\x1b[2J")),
        ("/chosen/0", json!("\x1b[2J")),
        ("/began", json!("\x1b[2J")),
    ] {
        let forged = forge_backup(&dev, |manifest| {
            *manifest.pointer_mut(field).unwrap() = value;
        });
        assert_fails(&dev, "backup show forged", "backup.json is corrupt");
        fs::rename(forged.join("backup.json"), forged.join("unfinished.json")).unwrap();
        assert_fails(&dev, "backup forged", "unfinished.json is corrupt");
    }

    let since = |target: &str, id: &Value| {
        forge_backup(&dev, |manifest| {
            manifest["since"] = json!({ "target": target, "id": id });
        })
    };
    since("forged", &json!("forged"));
    assert_fails(&dev, "backup verify forged", "forms a cycle");
    let id = &dev.ok(&words("backup show good")).json["id"];
    symlink("good", dev.dir.path().join("link")).unwrap();
    for target in [good.to_str().unwrap(), "./good", "link", "s3://good", "\x1b[2J"] {
        since(target, id);
        assert_fails(&dev, "backup verify forged", "--base");
        dev.ok(&words("backup verify forged --base good"));
    }

    for (name, line) in [
        ("backup.json", "backup show forged"),
        ("default.1.jsonl.gz", "restore forged --merge"),
        ("default.1.keys.gz", "backup verify forged"),
        ("lock", "backup forged"),
    ] {
        let file = forge_backup(&dev, |_| {}).join(name);
        fs::remove_file(&file).unwrap();
        symlink(good.join(name), &file).unwrap();
        assert_fails(&dev, line, name);
        fs::remove_file(&file).unwrap();
        assert!(Command::new("mkfifo").arg(&file).status().unwrap().success());
        assert_fails(&dev, line, name);
    }
    let hard = dev.dir.path().join("hard");
    fs::create_dir(&hard).unwrap();
    fs::hard_link(good.join("backup.json"), hard.join("lock")).unwrap();
    dev.ok(&words("backup hard"));
    dev.ok(&words("backup verify good"));
}

#[cfg(not(feature = "encryption"))]
#[test]
fn encrypted_backup_fails_without_encryption_feature() {
    let dev = DevCluster::shared_with_bucket("secrets");
    dev.ok(&words("put secrets k v"));
    fs::write(dev.dir.path().join("recipients"), ANNA_PUBLIC).unwrap();
    for option in [&format!("-r {ANNA_PUBLIC}"), "-R recipients"] {
        let backup = format!("backup monday --bucket secrets {option}");
        assert_fails(&dev, &backup, "--features encryption");
        assert!(!dev.dir.path().join("monday").exists());
    }
}

#[cfg(feature = "encryption")]
#[test]
fn encrypted_backup_needs_private_key_to_resume_or_restore() {
    let dev = DevCluster::start();
    let path = |name: &str| dev.dir.path().join(name);
    fs::write(path("anna"), format!("# a comment\n{ANNA_SECRET}\n")).unwrap();
    fs::write(path("bo"), BO_SECRET).unwrap();
    fs::write(path("both"), format!("# a comment\n{ANNA_PUBLIC}\n\n{BO_PUBLIC}\n")).unwrap();
    fs::write(path("nobody"), "# a comment\n").unwrap();
    dev.ok(&words("bucket create slow --w 1"));
    dev.ok(&words("put slow k v --w 3"));
    dev.ok(&words("put default old first --w 3"));
    assert_fails(&dev, "backup monday -R nobody", "no public key");
    assert_fails(&dev, "backup monday -R anna", "expected a public key");

    // The second bucket has w=1, so the backup waits there while n3 is stopped.
    dev.node("stop", 3);
    let mut backup = dev
        .command(&words("backup monday -R both --timeout 5m"))
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    quorate_harness::wait_until("the backup has begun", || {
        path("monday/default.1.keys.gz.age").exists()
    });
    backup.kill().unwrap();
    backup.wait().unwrap();
    dev.node("start", 3);
    assert_fails(&dev, "backup monday", "is encrypted");
    assert_fails(&dev, "backup monday -R both", "--identity");
    assert_fails(&dev, &format!("backup monday -r {BO_PUBLIC} -i bo"), "other recipients");
    dev.ok(&words("backup monday -R both -i bo"));

    dev.ok(&words("put default new second"));
    assert_fails(&dev, "backup tuesday --since monday -i bo", "--recipient");
    dev.ok(&words(&format!("backup tuesday --since monday -i bo -r {ANNA_PUBLIC}")));
    for file in files(&path("monday")).chain(files(&path("tuesday"))) {
        let bytes = fs::read(&file).unwrap();
        assert!(bytes.is_empty() || bytes.starts_with(b"age-encryption"), "{file:?}");
    }
    assert_fails(&dev, "backup show tuesday", "--identity");
    assert_fails(&dev, "restore tuesday -i bo", "other keys");
    let shown = dev.ok(&words("backup show tuesday -i anna")).json;
    assert_eq!(shown["buckets"][0]["files"][0]["records"], 1);
    dev.ok(&words("restore tuesday -i anna --bucket default --as copy"));
    assert_eq!(dev.ok(&words("get copy old")).values(), ["first"]);
    assert_eq!(dev.ok(&words("get copy new")).values(), ["second"]);

    let file = path("monday/default.1.jsonl.gz.age");
    let mut bytes = fs::read(&file).unwrap();
    bytes.pop();
    fs::write(file, bytes).unwrap();
    assert_fails(&dev, "backup verify tuesday -i anna", "corrupt: default old");

    // A forged manifest does not switch the encryption off.
    dev.ok(&words("backup plain"));
    let verified = dev.text_command(&words("backup verify plain -i anna")).output().unwrap();
    assert!(String::from_utf8_lossy(&verified.stderr).contains("is not encrypted"));
    let mixed = dev.output(&words("backup mixed --since plain -R both"));
    assert!(String::from_utf8_lossy(&mixed.stderr).contains("is not encrypted"));
    fs::rename(path("plain/backup.json"), path("plain/unfinished.json")).unwrap();
    assert_fails(&dev, "backup plain -R both", "is not encrypted");
}

#[cfg(feature = "encryption")]
#[test]
fn encrypted_series_needs_identity_and_starts_new_chain_for_new_recipient() {
    let dev = DevCluster::with_nodes(1);
    fs::write(dev.dir.path().join("keys"), format!("{ANNA_SECRET}\n{BO_SECRET}")).unwrap();
    dev.ok(&words("put default k v"));
    for key in [ANNA_PUBLIC, ANNA_PUBLIC, BO_PUBLIC, ANNA_PUBLIC, ANNA_PUBLIC] {
        dev.ok(&words(&format!("backup root --auto -i keys -r {key}")));
    }
    let prune = "backup prune root --keep 0s --yes";
    for line in ["backup root --auto", "backup list root", prune] {
        assert_fails(&dev, line, "--identity");
    }
    dev.ok(&words(&format!("{prune} -i keys")));
    assert_eq!(files(&dev.dir.path().join("root")).count(), 3);
    fs::write(dev.dir.path().join("current"), ANNA_SECRET).unwrap();
    let newest = files(&dev.dir.path().join("root")).max().unwrap();
    assert_fails(&dev, "restore root -i current", newest.file_name().unwrap().to_str().unwrap());
    let mismatch = dev.output(&words(&format!("backup other --auto -i current -r {BO_PUBLIC}")));
    assert!(String::from_utf8_lossy(&mismatch.stderr).contains("will need --identity"));
    dev.ok(&words("restore root -i keys --as copy"));
    assert_eq!(dev.ok(&words("get copy k")).values(), ["v"]);
}
