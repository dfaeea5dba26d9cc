//! Collections and indexes of many pages, through kills, a ring change, a lost disk and a backup.

use quorate_harness::{DevCluster, cli_output::json_lines, parse_output, words};
use serde_json::Value;

fn sort_keys(dev: &DevCluster, line: &str) -> Vec<String> {
    let sort = |item: Value| item["sort"].as_str().unwrap().to_owned();
    json_lines(dev, line).into_iter().map(sort).collect()
}

fn count(dev: &DevCluster, line: &str) -> Value {
    dev.ok(&words(&format!("{line} --count"))).json["count"].clone()
}

/// Imports 2,500 orders: the even ones are anna's, and the total of order n is n.
fn import_orders(dev: &DevCluster) {
    dev.ok(&words("bucket create orders --sorted"));
    let order = |n: usize| {
        format!(r#"{{"user":"{}","id":"{n:04}","total":{n}}}"#, ["anna", "bo"][n % 2]) + "\n"
    };
    let text: String = (0..2_500).map(order).collect();
    let import = words("import orders - --format jsonl --key user --sort id");
    assert_eq!(parse_output(&dev.run_with_stdin(&import, text.as_bytes())).json["imported"], 2_500);
}

#[test]
fn collection_supports_ranges_paging_and_range_delete() {
    let dev = DevCluster::start();
    import_orders(&dev);
    let all: Vec<_> = (0..1_250).map(|n| format!("{:04}", 2 * n)).collect();
    assert_eq!(sort_keys(&dev, "items orders anna"), all);
    assert_eq!(
        sort_keys(&dev, "items orders bo --prefix 001"),
        ["0011", "0013", "0015", "0017", "0019"]
    );
    assert_eq!(
        sort_keys(&dev, "items orders anna --from 0002 --to 0006 --reverse"),
        ["0004", "0002"]
    );
    let newest = json_lines(&dev, "items orders anna --reverse --limit 2");
    let cursor = newest[1]["cursor"].as_str().unwrap();
    let next = format!("items orders anna --limit 1 --cursor {cursor}");
    assert_eq!(sort_keys(&dev, &format!("{next} --reverse")), ["2494"]);
    assert_eq!(sort_keys(&dev, "keys orders --prefix bo").len(), 1_250);
    let explained = dev.ok(&words("explain orders anna --sort 0002")).json;
    assert_eq!(explained["sort"], "0002");

    for rejected in [
        &next,
        "items orders anna --cursor AAAAAAAAAAAAAAAA",
        "items orders anna --from b --to a",
        "items default anna",
        "put default k --sort s v",
        "add default k member",
        "increment orders anna",
        &format!("put orders anna --sort {} v", "s".repeat(1_025)),
    ] {
        dev.fails(2, "invalid_argument", &words(rejected));
    }
    assert_eq!(dev.run(&words("get default k")).exit, 3);

    dev.node("kill", 3);
    assert_eq!(dev.ok(&words("items orders anna --to 2400 --delete")).json["deleted"], 1_200);
    dev.node("start", 3);
    dev.node("kill", 1);
    assert_eq!(dev.retry(&words("items orders anna --count"))["count"], 50);
    assert_eq!(count(&dev, "items orders bo"), 1_250);
}

#[test]
fn index_stays_correct_after_ring_change_and_disk_loss() {
    let dev = DevCluster::start();
    import_orders(&dev);
    dev.ok(&words("put orders anna --sort broken {"));
    dev.fails(2, "invalid_argument", &words("index create orders bad total"));
    dev.ok(&words("index create orders by-total /total --number"));
    dev.ok(&words("index wait orders by-total"));
    assert_eq!(sort_keys(&dev, "find orders by-total --from 9 --to 12"), ["0009", "0010", "0011"]);
    dev.fails(2, "invalid_argument", &words("find orders by-total nine"));
    dev.ok(&words("get orders bo --sort 0009"));
    dev.ok(&words(r#"put orders bo --sort 0009 --context last {"total":[-1.5,7]}"#));
    assert_eq!(sort_keys(&dev, "find orders by-total --to 1"), ["0009", "0000"]);
    assert_eq!(count(&dev, "find orders by-total 9"), 0);

    dev.ok(&words("dev add"));
    dev.change_ring(&["join", "n4"]);
    assert_eq!(count(&dev, "find orders by-total"), 2_500);
    dev.node("kill", 2);
    std::fs::remove_dir_all(dev.path("node2/data")).unwrap();
    dev.node("start", 2);
    assert_eq!(dev.retry(&words("find orders by-total --count --r 3"))["count"], 2_500);

    dev.ok(&words("index drop orders by-total"));
    dev.fails(2, "unknown_index", &words("find orders by-total 1"));
}

#[test]
fn backup_restores_collections_indexes_and_counters() {
    let dev = DevCluster::start();
    import_orders(&dev);
    for line in [
        "index create orders by-total /total --number",
        "bucket create likes --mode counter",
        "increment likes post 5",
        "delete likes post",
        "increment likes post -2",
        "backup saved",
    ] {
        dev.ok(&words(line));
    }
    dev.fails(2, "invalid_argument", &words("put likes post 7"));
    dev.fails(2, "invalid_argument", &words("index create likes by-nothing /n"));
    let other = DevCluster::start();
    let saved = dev.dir.path().join("saved");
    for _ in 0..2 {
        other.ok(&["restore", "--merge", saved.to_str().unwrap()]);
    }
    other.ok(&words("index wait orders by-total"));
    assert_eq!(sort_keys(&other, "find orders by-total 77"), ["0077"]);
    assert_eq!(json_lines(&other, "export orders").len(), 2_500);
    assert_eq!(other.ok(&words("get likes post")).values(), ["-2"]);
}
