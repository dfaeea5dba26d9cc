//! A backup or an export has every acknowledged write, or says that it may not.

use quorate_harness::{
    DevCluster,
    cli_output::{export, json_lines},
    wait_until, words,
};

fn put_keys(dev: &DevCluster, number: u16, prefix: &str) {
    for key in 0..10 {
        let put = format!("put carts {prefix}{key} v");
        wait_until("the put succeeds", || dev.run_on(number, &words(&put)).exit == 0);
    }
}

#[test]
fn backup_is_complete_without_one_node_and_partial_without_two() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create carts --r 1 --feed 1h"));
    dev.ok(&words("bucket create locks --mode strong"));
    dev.ok(&words("put locks k v"));
    dev.wait_until_settled();
    dev.ok(&words("dev cut n1"));
    put_keys(&dev, 2, "a");
    assert_eq!(dev.ok(&words("backup root --auto")).json["keys"], 11);
    assert_eq!(export(&dev, "carts").len(), 10);

    // n1 has none of these keys.
    put_keys(&dev, 2, "b");
    let partial = dev.run_on(1, &words("backup root --auto --timeout 5s"));
    assert_eq!((partial.exit, &partial.json["partial"]), (1, &true.into()), "{}", partial.json);
    assert!(partial.json["gaps"]["carts"].as_str().unwrap().contains("n2, n3"), "{}", partial.json);
    assert!(partial.json["gaps"]["locks"].is_string() && partial.json["keys"] == 1);
    let list = dev.ok(&words("backup list root")).json;
    assert_eq!(
        [&list["backups"][0]["state"], &list["backups"][1]["state"]],
        ["complete", "partial"]
    );
    let line = format!("export carts --timeout 2s --pin --node {}", dev.address(1));
    let exported = dev.output(&words(&line));
    assert_eq!(exported.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&exported.stderr).contains("the export is partial"));

    // The keys that the partial backup did not see are not taken for deleted.
    let verified = dev.run(&words("backup verify root"));
    assert_eq!((verified.exit, &verified.json["keys"]), (1, &11.into()));
    dev.ok(&words("dev heal"));
    assert_eq!(
        dev.run(&words(&format!(
            "restore root/{} --bucket carts --as early",
            list["backups"][1]["name"].as_str().unwrap()
        )))
        .exit,
        1
    );
    assert_eq!(json_lines(&dev, "export early").len(), 10);

    dev.retry(&words("delete carts a0"));
    // The backup has the 19 remaining carts, the 10 early ones and the lock.
    assert_eq!(dev.ok(&words("backup root --auto --timeout 60s")).json["keys"], 30);
    assert!(dev.ok(&words("backup show root")).json["since"].is_object());
    dev.ok(&words("restore root --bucket carts --as copy"));
    assert_eq!(export(&dev, "copy"), export(&dev, "carts"));
}
