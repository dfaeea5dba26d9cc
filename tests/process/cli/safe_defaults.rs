//! Without any option, secrets stay private, and the user's own files stay untouched.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use quorate_harness::{DevCluster, files_containing, http::HttpClient, words};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn fresh_dev_cluster_replaces_only_its_own_files() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("put default k former-value"));
    let own = [
        "notes.txt",
        "client-production.toml",
        "sites",
        "monday/backup.json",
        "ca/notes.txt",
        "node1/node.toml.old",
        "node1/data/marketing",
        "node2/node.log",
    ];
    for path in own.map(|name| dev.path(name)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "mine").unwrap();
    }
    dev.fails(2, "invalid_argument", &words("dev add"));
    for rejected in ["--nodes 2", "--nodes 101"] {
        dev.fails(2, "invalid_argument", &words(&format!("dev --fresh --detach {rejected}")));
    }
    assert_eq!(dev.ok(&words("get default k")).values(), ["former-value"]);

    dev.ok(&words("dev --fresh --detach"));
    assert_eq!(dev.run(&words("get default k")).exit, 3);
    assert_eq!(own.map(|name| fs::read_to_string(dev.path(name)).unwrap()), ["mine"; 8]);

    // A node that `dev` has not configured may be a real one.
    dev.set_config(1, "dev_cut_file", None);
    dev.fails(2, "invalid_argument", &words("dev --fresh --detach"));
    assert!(dev.is_running(1));
}

#[test]
fn files_of_a_node_are_private_beside_foreign_ones() {
    let dev = DevCluster::with_nodes(1);
    dev.node("stop", 1);
    let data = dev.path("node1/data");
    fs::write(data.join("README"), "foreign").unwrap();
    for open in [&data, &data.join("engine"), &data.join("README")] {
        fs::set_permissions(open, Permissions::from_mode(0o755)).unwrap();
    }
    dev.node("start", 1);
    dev.ok(&words("put default card 4111-1111"));
    let modes = ["", "README", "engine"].map(|name| mode(&data.join(name)));
    assert_eq!(modes, [0o755, 0o755, 0o700]);
    let files = files_containing(&data, "4111-1111");
    assert!(!files.is_empty());
    for file in files.into_iter().chain([dev.path("node1/node.log"), data.join("mark")]) {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
    }
}

#[test]
fn metrics_name_buckets_only_to_those_who_may_read_all() {
    let dev = DevCluster::with_nodes(1);
    let admin = HttpClient::new(&dev, 1);
    for bucket in ["tenant-a", "tenant-b"] {
        dev.ok(&["bucket", "create", bucket]);
        dev.ok(&["put", bucket, "k", "v"]);
    }
    let writes = |bucket: &str| {
        format!("quorate_bucket_requests_total{{{bucket}kind=\"write\",outcome=\"ok\"}}")
    };
    let detailed = admin.metrics();
    assert!(detailed.contains_key(&writes("bucket=\"tenant-a\",")));
    assert!(!detailed.contains_key(&writes("")));

    dev.ok(&words("bucket drop tenant-b --yes"));
    let issued = dev.ok(&words("tls token --ca quorate-dev/ca --name shop --role read --scoped"));
    for token in ["", "invalid", issued.json["token"].as_str().unwrap()] {
        let metrics = admin.with_token(token).metrics();
        assert!(metrics[&writes("")] >= 2.0);
        assert_eq!(metrics.keys().find(|series| series.contains("bucket=")), None);
    }
}

#[test]
fn own_profile_is_not_hidden_by_a_dev_cluster() {
    let dev = DevCluster::with_nodes(1);
    let own = dev.dir.path().join("config/quorate/client.toml");
    fs::create_dir_all(own.parent().unwrap()).unwrap();
    fs::write(own, "nodes = []\nca = ''\ncert = ''\nkey = ''").unwrap();
    let error = || dev.fails(2, "invalid_argument", &words("get default k")).json.to_string();
    assert!(error().contains("two client profiles"));
    let banner = dev.dev_command(&["--detach"]).output().unwrap().stdout;
    assert!(String::from_utf8(banner).unwrap().contains("--profile quorate-dev/client.toml put"));
    dev.ok(&words("dev stop"));
    assert!(error().contains("config/quorate/client.toml lists no nodes"));
}
