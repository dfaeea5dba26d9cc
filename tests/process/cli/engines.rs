//! Selecting the storage engine.

use std::fs;

use quorate_harness::{DEFAULT_ENGINE, DevCluster, bash, words};

/// Checks that n1 does not start, that the message contains `why`, and that no file changes.
pub(super) fn assert_start_fails(dev: &DevCluster, why: &str) {
    let files = || {
        let list = "find quorate-dev/node1 -printf '%p %s %T@\\n' | sort";
        String::from_utf8(bash(dev.dir.path(), list).output().unwrap().stdout).unwrap()
    };
    let before = files();
    assert!(before.contains("node.toml"), "{before}");
    let serve = words("serve --config quorate-dev/node1/node.toml");
    let error = dev.fails(2, "invalid_argument", &serve).json.to_string();
    assert!(error.contains(why), "{error}");
    assert_eq!(files(), before);
}

#[test]
fn wrong_engine_fails_startup_without_changing_files() {
    let dev = DevCluster::with_nodes(1);
    assert_eq!(dev.engine(1), DEFAULT_ENGINE);
    dev.ok(&words("put default k v"));
    dev.fails(2, "invalid_argument", &words("dev --fresh --engine bitcask"));
    dev.node("stop", 1);
    dev.set_config(1, "engine", Some("bitcask"));
    assert_start_fails(&dev, "rocksdb");
    let other = if DEFAULT_ENGINE == "fjall" { "rocksdb" } else { "fjall" };
    dev.set_config(1, "engine", Some(other));
    assert_start_fails(&dev, other);
    dev.set_config(1, "engine", None);

    if !cfg!(feature = "rocksdb") {
        dev.fails(2, "invalid_argument", &words("dev --fresh --engine rocksdb"));
        let format = dev.path("node1/data/FORMAT");
        let ours = fs::read_to_string(&format).unwrap();
        fs::write(&format, ours.replace('\n', " rocksdb\n")).unwrap();
        assert_start_fails(&dev, "--features rocksdb");
        fs::write(&format, ours).unwrap();
    }
    dev.node("start", 1);
    assert_eq!(dev.ok(&words("get default k")).values(), ["v"]);
}
