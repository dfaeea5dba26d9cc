//! Feeds and locks on the command line, and backups that use a feed.

use std::{fs, process::Stdio};

use quorate_harness::{DevCluster, http::metrics, parse_output, signal, wait_until, words};

/// Returns the sorted lines that a command prints.
fn lines(dev: &DevCluster, line: &str) -> Vec<String> {
    let output = dev.output(&words(line));
    assert!(output.status.success(), "{line}: {output:?}");
    let mut lines: Vec<_> =
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    lines.sort_unstable();
    lines.dedup();
    lines
}

fn fill(dev: &DevCluster, keys: usize) {
    let text: String = (0..keys).map(|n| n.to_string() + "\tfirst\n").collect();
    let imported =
        parse_output(&dev.run_with_stdin(&words("import default - --format tsv"), text.as_bytes()));
    assert_eq!(imported.json["imported"], keys);
}

#[test]
fn feed_prints_snapshot_and_resumes_from_cursor_file() {
    let dev = DevCluster::start();
    fill(&dev, 2_500);
    dev.fails(2, "invalid_argument", &words("feed default"));
    dev.ok(&words("bucket set default --feed 1h"));
    let follow = "feed default --until-current --cursor-file cursor -- cat";
    assert_eq!(lines(&dev, follow), lines(&dev, "export default"));
    let mut parts = ["1/2", "2/2"]
        .map(|part| lines(&dev, &format!("feed default --until-current --part {part}")))
        .concat();
    parts.sort_unstable();
    assert_eq!(parts, lines(&dev, "export default"));

    dev.node("kill", 2);
    dev.ok(&words("delete default 7"));
    dev.ok(&words("put default new value"));
    let changes =
        [r#"{"key":"7","siblings":[]}"#, r#"{"key":"new","siblings":[{"value":"value"}]}"#];
    let printed = lines(&dev, follow);
    assert!(changes.iter().all(|change| printed.contains(&(*change).to_owned())), "{printed:?}");
    dev.node("start", 2);

    dev.ok(&words("bucket create other --feed 1h"));
    dev.fails(2, "invalid_argument", &words("feed other --cursor-file cursor -- cat"));
    dev.ok(&words("bucket set default --feed 0s"));
    dev.ok(&words("bucket set default --feed 1h"));
    dev.fails(6, "resync", &words(follow));
}

#[test]
fn feed_fails_over_from_partitioned_node_and_needs_majority() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket set default --feed 1h"));
    dev.ok(&words("put default k value"));
    let follow = "feed default --until-current --cursor-file cursor -- cat";
    assert_eq!(lines(&dev, follow).len(), 1);
    dev.ok(&words("dev cut n3"));
    dev.retry(&words("put default after value"));
    let from_cut_node = format!("--node {} {follow}", dev.address(3));
    assert!(format!("{:?}", lines(&dev, &from_cut_node)).contains("after"));
    dev.node("kill", 2);
    dev.node("kill", 3);
    let rejected = dev.fails(5, "unavailable", &words(follow));
    let message = rejected.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("the feed is not current"), "{message}");
}

#[test]
fn incremental_backup_uses_feed_instead_of_listing() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket set default --feed 1h"));
    fill(&dev, 500);
    dev.ok(&words("repair --wait"));
    dev.ok(&words("backup full"));
    for line in ["delete default 7", "put default 8 sibling", "put default new value"] {
        dev.ok(&words(line));
    }
    let listings = || -> usize {
        let is_listing = |line: &&str| line.starts_with(r#"quorate_requests_total{op="keys""#);
        let of_node = |number| {
            let metrics = metrics(&dev, number);
            let counts = metrics
                .lines()
                .filter(is_listing)
                .map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap());
            counts.sum::<usize>()
        };
        (1..=3).map(of_node).sum()
    };
    let before = listings();
    dev.ok(&words("backup since --since full"));
    assert!(0 < before && listings() == before);
    // Disabling the feed invalidates the saved cursor, so the next backup must list the whole bucket.
    for line in [
        "bucket set default --feed 0s",
        "delete default 9",
        "bucket set default --feed 1h",
        "backup last --since since",
        "restore last --bucket default --as copy",
    ] {
        dev.ok(&words(line));
    }
    assert!(listings() > before);
    assert_eq!(lines(&dev, "export copy"), lines(&dev, "export default"));
}

#[test]
fn lock_serializes_commands_and_stops_holder_on_lease_loss() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create locks --mode strong"));
    dev.fails(2, "invalid_argument", &words("lock default job -- true"));
    let under_lock = |script: &str| {
        dev.command(&[&words("lock locks job --lease 6s -- sh -c")[..], &[script]].concat())
    };
    let turn = "for _ in 1 2; do echo $QUORATE_FENCING_TOKEN >> turns; sleep 0.1; done; exit 9";
    let workers = [(); 4].map(|()| under_lock(turn).spawn().unwrap());
    assert_eq!(workers.map(|mut worker| worker.wait().unwrap().code()), [Some(9); 4]);
    let turns = fs::read_to_string(dev.dir.path().join("turns")).unwrap();
    let tokens: Vec<u64> = turns.lines().map(|token| token.parse().unwrap()).collect();
    assert!(
        tokens.len() == 8 && tokens.is_sorted() && tokens.chunks(2).all(|turn| turn[0] == turn[1]),
        "{turns}"
    );

    let left_behind = under_lock("(sleep 0.3; touch late) & true").stdin(Stdio::null()).status();
    assert!(left_behind.unwrap().success() && dev.dir.path().join("late").exists());

    // `sleep` inherits stdout, so waiting for the output below also checks that it was killed.
    let holder =
        under_lock("sleep 600; true").stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    // The version rises with each renewal.
    let first = dev.retry(&words("get locks job"))["version"].as_u64();
    wait_until("the lock is renewed", || {
        dev.ok(&words("get locks job")).json["version"].as_u64() > first
    });
    dev.fails(4, "unknown_outcome", &words("lock locks job --wait 1s -- true"));
    signal(holder.id(), "STOP");
    assert!(under_lock("true").status().unwrap().success(), "the lease ends");
    signal(holder.id(), "CONT");
    let stopped = parse_output(&holder.wait_with_output().unwrap());
    assert_eq!((stopped.exit, stopped.code()), (6, "conflict"));
}
