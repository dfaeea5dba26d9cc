//! The cursor that `quorate feed` saves never gets ahead of its consumer.

use std::fs::{self, File};

use quorate_harness::{DevCluster, cli_output::json_lines, words};

#[test]
fn cursor_is_saved_only_after_consumer_has_succeeded() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create consumed --feed 1h"));
    dev.ok(&words("put consumed first v --w 3"));
    let feed = "feed consumed --until-current --cursor-file consumed.cursor";
    let piped = dev.fails(2, "invalid_argument", &words(feed));
    assert!(piped.json.to_string().contains("-- COMMAND"), "{piped:?}");
    dev.fails(2, "invalid_argument", &words(&format!("{feed} -- false")));
    assert_eq!(json_lines(&dev, &format!("{feed} -- cat"))[0]["key"], "first");

    dev.ok(&words("put consumed second v --w 3"));
    let path = dev.dir.path().join("consumed.jsonl");
    let status = dev.command(&words(feed)).stdout(File::create(&path).unwrap()).status();
    assert!(status.unwrap().success() && fs::read_to_string(path).unwrap().contains("second"));
}
