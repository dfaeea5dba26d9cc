//! Clusters with several sites, and changes of a bucket's replicas.

use std::fs;

use quorate_client::{Client, ConnectError};
use quorate_harness::{
    DevCluster,
    checked_writers::with_writers,
    files_containing,
    http::{HttpClient, metrics},
    redis::{RedisClient, has_prefix},
    spawn, wait_until, words,
};
use serde_json::{Value, json};

/// The first node of each site in a cluster started with `--sites eu=3,us=3`.
const SITE_NODES: [(u16, &str); 2] = [(1, "eu"), (4, "us")];

fn start(options: &str) -> DevCluster {
    let dev = DevCluster::unstarted();
    let output = dev.dev_command(&words(options)).arg("--detach").output().unwrap();
    assert!(output.status.success(), "the cluster starts: {output:?}");
    dev.wait_until_settled();
    dev
}

/// Runs a command that must succeed, with the profile of a site. Returns what it prints.
#[track_caller]
fn run_in_site(dev: &DevCluster, site: &str, line: &str) -> String {
    let line = format!("--profile quorate-dev/client-{site}.toml --timeout 1m {line}");
    let output = dev.text_command(&words(&line)).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn commit(dev: &DevCluster) {
    dev.commit_ring().result().unwrap();
    dev.ok(&words("ring wait --timeout 4m"));
}

/// Runs a command that must fail with `invalid_argument`, and with `message` in its error.
#[track_caller]
fn assert_invalid(dev: &DevCluster, line: &str, message: &str) {
    let error = dev.fails(2, "invalid_argument", &words(line)).json.to_string();
    assert!(error.contains(message), "{line}: {error}");
}

#[test]
fn partitioned_sites_serve_all_modes_and_converge_after_heal() {
    let dev = start("--sites eu=3,us=3 --delay 10ms");
    for bucket in [
        "likes --mode counter",
        "sets --sorted",
        "last --mode lww",
        "fed --feed 1h",
        "users --mode document",
    ] {
        dev.ok(&words(&format!("bucket create {bucket} --timeout 1m")));
    }
    run_in_site(&dev, "eu", r#"put users k {"eu":0,"us":0,"at":{"old":1}} --sites all"#);
    run_in_site(&dev, "eu", "put default before v --sites all");
    assert_eq!(run_in_site(&dev, "us", "get default before --value").trim(), "v");
    let check = dev.ok(&words("cluster check --down-site us")).json;
    assert_eq!(
        (&check["down"], &check["ring_changes"]),
        (&json!(["n4", "n5", "n6"]), &json!(false))
    );

    dev.ok(&words("bucket create redis-1 --mode strong --timeout 1m"));
    dev.ok(&words("dev cut --site us"));
    for number in [1, 2, 4, 5] {
        dev.node("kill", number);
        dev.node("start", number);
    }
    for (number, site) in SITE_NODES {
        for write in ["put default k", "put last k", "add sets s", "put fed k"] {
            run_in_site(&dev, site, &format!("{write} {site}"));
        }
        run_in_site(&dev, site, "increment likes k");
        let patch = json!({ site: null, "at": { site: 1 }, "by": site });
        run_in_site(&dev, site, &format!("patch users k {patch}"));
        for (bucket, value) in [("default", site), ("last", site), ("likes", "1")] {
            assert_eq!(run_in_site(&dev, site, &format!("get {bucket} k --value")).trim(), value);
        }
        assert!(run_in_site(&dev, site, "feed fed --until-current").contains(site));
        let http = HttpClient::new(&dev, number);
        wait_until("the node reports a quorum", || http.get("/health/quorum", &[]).status == 200);
        wait_until("PING fails in a database that needs both sites", || {
            let mut redis = RedisClient::open(&dev, number);
            redis.try_call("SELECT 1")?;
            redis.try_call("PING").filter(|reply| has_prefix(reply, "-CLUSTERDOWN"))
        });
        // Once the node detects the network partition, it rejects the write without applying it.
        wait_until("a write to all sites is rejected", || {
            http.put("/kv/default/far?sites=all&timeout=1s", b"v", &[]).code() == "unavailable"
        });
    }
    let impact = dev.run_on(1, &words(&dev.status_advice("site_down"))).json;
    assert!(impact.to_string().contains("redis-1"), "{impact}");

    dev.ok(&["dev", "heal"]);
    dev.retry(&words("cluster wait-converged --timeout 2m"));
    for (number, site) in SITE_NODES {
        assert_eq!(dev.run_on(number, &words("get default k")).values(), ["eu", "us"]);
        assert_eq!(run_in_site(&dev, site, "get likes k --value").trim(), "2");
        let user = dev.run_on(number, &words("get users k"));
        assert_eq!(user.values(), [r#"{"at":{"eu":1,"old":1,"us":1},"by":"us"}"#]);
        assert_eq!(user.json["conflicts"], json!({ "/by": ["eu"] }));
        for read in ["items sets s", "feed fed --until-current"] {
            let printed = run_in_site(&dev, site, read);
            assert!(printed.contains("eu") && printed.contains("us"), "{printed}");
        }
    }
    let [eu, us] = SITE_NODES.map(|(_, site)| run_in_site(&dev, site, "get last k --value"));
    assert_eq!(eu, us);
    wait_until("the status shows that the sites agree", || {
        let status = dev.ok(&words("cluster status")).json;
        let agrees = |site: &Value| {
            let lag = &site["lags"][0];
            site["up"] == 3 && lag["behind_keys"] == 0 && lag["agreed_seconds_ago"].is_u64()
        };
        let sites = &status["sites"];
        (agrees(&sites[0]) && agrees(&sites[1])).then_some(()).ok_or_else(|| sites.clone())
    });
    assert!(metrics(&dev, 1).contains("quorate_site_lag_seconds{site=\"us\"}"));
}

#[test]
fn counters_that_are_imported_or_restored_through_two_sites_do_not_add_up() {
    let dev = start("--sites eu=1,us=1 --delay 50ms");
    dev.ok(&words("bucket create likes --mode counter --timeout 1m"));
    // Separate state directories stand for different machines, which share no lock.
    let run_in_both = |lines: [&str; 2]| {
        let children = [("eu", lines[0]), ("us", lines[1])].map(|(site, line)| {
            let line = format!("--profile quorate-dev/client-{site}.toml {line}");
            spawn(dev.command(&words(&line)).env("XDG_STATE_HOME", dev.dir.path().join(site)))
        });
        children.map(|child| child.wait_with_output().unwrap())
    };
    let count = || run_in_site(&dev, "us", "get likes k --sites all --value").trim().to_owned();
    for value in ["5", "7"] {
        let line = json!({ "key": "k", "siblings": [{ "value": value }] });
        fs::write(dev.dir.path().join("in"), format!("{line}\n")).unwrap();
        let outputs = run_in_both(["import likes in --replace"; 2]);
        assert!(outputs.iter().any(|output| output.status.success()), "{outputs:?}");
        assert_eq!(count(), value);
        dev.ok(&words(&format!("backup b{value} --bucket likes")));
    }
    run_in_site(&dev, "eu", "delete likes k --sites all");
    let outputs = run_in_both(["restore b5 --merge", "restore b7 --merge"]);
    assert!(outputs.iter().all(|output| output.status.success()), "{outputs:?}");
    assert!(["5", "7"].contains(&count().as_str()));
}

#[test]
fn bucket_data_stays_in_sites_of_its_placement() {
    const MARKER: &str = "Qz7xK2mWv9pLr4Tj";
    // The compression of RocksDB would hide the marker.
    let dev = start("--sites eu=3,us=2 --engine fjall");
    dev.change_ring(&words("placement europe eu=3"));
    let bucket = dev.ok(&words("bucket create people --placement europe --feed 1h")).json;
    assert_eq!((&bucket["placement"], &bucket["sites"]), (&json!("europe"), &json!("eu=3")));
    dev.ok(&words("index create people by-name /name"));
    // Kill an owner, to check that hints for it are not stored in the other site.
    dev.node("kill", 3);
    for key in 0..10 {
        run_in_site(&dev, "us", &format!("put people k{key} {{\"name\":\"{MARKER}\"}}"));
    }
    dev.node("start", 3);
    dev.retry(&words("cluster wait-converged --timeout 2m"));
    assert!(run_in_site(&dev, "us", "get people k0 --value").contains(MARKER));
    let found = [1, 4, 5]
        .map(|number| !files_containing(&dev.path(&format!("node{number}")), MARKER).is_empty());
    assert_eq!(found, [true, false, false]);
    let check = dev.fails(6, "conflict", &words("cluster check --down-site eu"));
    assert!(check.json.to_string().contains("no other site has bucket people"), "{}", check.json);

    dev.ok(&words("backup copy --bucket people"));
    dev.ok(&words("restore copy --as again"));
    assert_eq!(dev.ok(&words("bucket show again")).json["placement"], "europe");
    let other = DevCluster::start();
    let copy = dev.dir.path().join("copy");
    let restored = other.text_command(&["restore", copy.to_str().unwrap()]).output().unwrap();
    let message = String::from_utf8_lossy(&restored.stderr);
    assert!(restored.status.success() && message.contains("has no placement europe"), "{message}");
}

#[test]
fn site_is_added_and_removed_under_load() {
    let dev = start("--sites eu=3");
    with_writers(&dev, |progress| {
        for _ in 0..3 {
            dev.ok(&words("dev add --site us"));
        }
        dev.ok(&words("ring stage join n4 n5 n6"));
        dev.ok(&words("ring stage placement world eu=3,us=3"));
        dev.ok(&words("bucket set default --placement world"));
        commit(&dev);
        run_in_site(&dev, "us", "get default w0-1");
        run_in_site(&dev, "us", "put default from-us v");
        progress(100);
        dev.ok(&words("ring stage placement world eu=3"));
        for node in ["n4", "n5", "n6"] {
            dev.ok(&["ring", "stage", "leave", node]);
        }
        commit(&dev);
    });
    wait_until("site eu has the write from site us", || {
        dev.run(&words("get default from-us")).exit == 0
    });
}

#[test]
fn replication_factor_grows_and_shrinks_under_load() {
    let dev = start("--nodes 5");
    with_writers(&dev, |progress| {
        for (n, majority) in [(5, 3), (3, 2)] {
            let staged = dev.ok(&words(&format!("bucket set default --n {n}"))).json;
            assert_eq!(staged["staged"], json!([format!("bucket default --n {n}")]));
            commit(&dev);
            let bucket = dev.ok(&words("bucket show default")).json;
            assert_eq!((&bucket["n"], &bucket["w"]), (&json!(n), &json!(majority)));
            progress(100);
        }
    });
    for line in ["cluster status", "ring show", "bucket list", "cluster check --down n1"] {
        for format in ["table", "json"] {
            let output =
                dev.text_command(&words(line)).args(["--output", format]).output().unwrap();
            let message = String::from_utf8_lossy(&output.stdout).to_lowercase();
            assert!(!message.contains("site") && !message.contains("place"), "{message}");
        }
    }
}

#[test]
fn invalid_site_options_are_rejected_without_ring_change() {
    let dev = start("--sites eu=2,us=1");
    let before = dev.ok(&words("ring show")).json["partitions"].clone();
    for (counts, message) in [("eu=2,mars=1", "no member is in site"), ("eu=3", "too few for 3")] {
        let staged = dev.run(&["ring", "stage", "placement", "bad", counts]);
        let rejected = if staged.exit == 0 { dev.run(&["ring", "plan"]) } else { staged };
        assert!(
            rejected.exit != 0 && rejected.json.to_string().contains(message),
            "{}",
            rejected.json
        );
        dev.ok(&["ring", "unstage"]);
    }
    assert_invalid(&dev, "put default k v --sites 3", "sites must be 1 to 2");
    assert_invalid(&dev, "get default k --sites 3", "sites must be 1 to 2");
    assert_invalid(&dev, "bucket create b --n 2", "placement");
    assert_invalid(&dev, "bucket create b --placement none", "no placement");
    assert_invalid(&dev, "cluster check --down-site mars", "the sites are eu, us");
    assert_invalid(&dev, "dev cut --site mars", "the sites are eu, us");
    let eu = dev.address(1);
    let us = dev.address(3);
    assert_invalid(&dev, &format!("--node {eu} --node {us} ring show"), "several sites");
    assert_invalid(
        &dev,
        &format!("--profile quorate-dev/client-us.toml --node {eu} ring show"),
        "in site eu",
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let nowhere = runtime.block_on(Client::builder(&dev.profile()).site("mars").connect());
    assert!(matches!(nowhere, Err(ConnectError::Site(_))), "{nowhere:?}");

    dev.node("stop", 3);
    let file = dev.path("node3/node.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("site = \"us\"", "site = \"eu\"")).unwrap();
    assert_invalid(&dev, "serve --config quorate-dev/node3/node.toml", "belongs to site us");
    fs::write(&file, text).unwrap();
    dev.node("start", 3);
    assert_eq!(dev.ok(&words("ring show")).json["partitions"], before);
}
