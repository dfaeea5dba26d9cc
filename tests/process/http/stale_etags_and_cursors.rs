//! Entity tags and cursors become invalid when their bucket or cluster is recreated.

use std::fs;

use quorate_harness::{DevCluster, http::HttpClient, words};

/// The entity tags and cursors that a client has saved from the bucket `flags`.
struct EtagsAndCursors {
    /// Paths, each with its `ETag`.
    etags: [(&'static str, String); 2],
    /// Paths with a cursor, each with the status expected after the bucket is recreated.
    cursors: [(String, u16); 4],
}

/// Creates the bucket `flags`, and fills it with the same data on every call.
fn fill(dev: &DevCluster) -> EtagsAndCursors {
    for line in [
        "bucket create flags --sorted --mode strong --feed 1h",
        "index create flags state /state",
        r#"put flags shop --sort a {"state":"on"}"#,
        r#"put flags shop --sort b {"state":"on"}"#,
        "index wait flags state",
    ] {
        dev.retry(&words(line));
    }
    let web = HttpClient::new(dev, 1);
    let etags = ["/items/flags/shop", "/kv/flags/shop?sort=a"].map(|path| {
        let tag = web.get(path, &[]).header("etag").unwrap().to_owned();
        assert_eq!(web.get(path, &[("If-None-Match", &tag)]).status, 304);
        (path, tag)
    });
    let paths = [
        ("/items/flags/shop", 400),
        ("/index/flags/state", 400),
        ("/kv/flags", 400),
        ("/feed/flags", 410),
    ];
    let cursors = paths.map(|(path, status)| {
        let page = web.get(&format!("{path}?limit=1"), &[]).json();
        let next = format!("{path}?cursor={}", page["cursor"].as_str().unwrap());
        assert_eq!(web.get(&next, &[]).status, 200);
        (next, status)
    });
    EtagsAndCursors { etags, cursors }
}

fn assert_invalidated(dev: &DevCluster, saved: &EtagsAndCursors) {
    let web = HttpClient::new(dev, 1);
    for (path, tag) in &saved.etags {
        assert_eq!(web.get(path, &[("If-None-Match", tag)]).status, 200, "{path}");
    }
    let (path, tag) = &saved.etags[1];
    assert_eq!(web.put(path, b"", &[("If-Match", tag)]).code(), "bad_context");
    for (path, status) in &saved.cursors {
        assert_eq!(web.get(path, &[]).status, *status, "{path}");
    }
}

#[test]
fn etags_and_cursors_are_invalid_in_recreated_bucket_or_cluster() {
    let dev = DevCluster::with_nodes(1);
    let first = fill(&dev);
    dev.ok(&words("bucket drop flags --yes"));
    let second = fill(&dev);
    assert_invalidated(&dev, &first);
    let follow = words("feed flags --cursor-file cursor --until-current -- cat");
    assert!(dev.output(&follow).status.success());

    dev.ok(&words("dev stop"));
    fs::remove_dir_all(dev.path("node1/data")).unwrap();
    fs::remove_file(dev.path("node1/node.joined")).unwrap();
    assert_eq!(dev.start_nodes().exit, 0);
    fill(&dev);
    assert_invalidated(&dev, &first);
    assert_invalidated(&dev, &second);
    assert_eq!(dev.output(&follow).status.code(), Some(6), "resync");
}
