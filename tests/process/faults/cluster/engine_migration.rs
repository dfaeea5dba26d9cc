//! A cluster changes its storage engine while it serves requests.

use std::{fmt::Write as _, fs};

use quorate_harness::{DevCluster, checked_writers::with_writers, cli_output::export, words};

use super::data_directories::{data_dir, data_dir_id, wait_until_rebuilt};

#[test]
fn rolling_rebuild_switches_engines_under_load() {
    let dev = DevCluster::with_engine(3, "fjall");
    // No client rewrites these keys, so they survive only if the rebuilds copy them.
    let mut lines = String::new();
    for key in 0..500 {
        writeln!(lines, "{key}\tvalue {key}").unwrap();
    }
    dev.ok(&words("bucket create cold"));
    dev.run_with_stdin(&words("import cold - --format tsv"), lines.as_bytes());
    dev.wait_until_settled();
    let cold = export(&dev, "cold");
    assert_eq!(cold.len(), 500);

    with_writers(&dev, |wait_for_writes| {
        for (number, engine) in [(1, "rocksdb"), (2, "rocksdb"), (3, "rocksdb"), (1, "fjall")] {
            let name = format!("n{number}");
            dev.retry(&["cluster", "check", "--down", &name]);
            assert_ne!(dev.engine(number), engine);
            let before = data_dir_id(&dev, &name);
            dev.node("stop", number);
            fs::remove_dir_all(data_dir(&dev, number)).unwrap();
            dev.set_config(number, "engine", Some(engine));
            dev.node("start", number);
            wait_until_rebuilt(&dev, &name, &before);
            assert_eq!(dev.engine(number), engine);
            wait_for_writes(100);
        }
    });
    dev.wait_until_settled();
    dev.ok(&["verify"]);
    assert_eq!(export(&dev, "cold"), cold);
}
