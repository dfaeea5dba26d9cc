//! Certificates that are revoked or expire while their connections are open.

use std::fs;

use quorate_client::{Client, ErrorCode};
use quorate_harness::{DevCluster, WAIT_MAX, signal, wait_until, words};

#[tokio::test]
async fn revoked_certificate_loses_connections_even_after_renewal() {
    let dev = DevCluster::start();
    dev.ok(&words(
        "tls client --ca quorate-dev/ca --role write --name app --scoped --out quorate-dev/app",
    ));
    fs::copy(dev.path("app/client.pem"), dev.path("first.pem")).unwrap();
    dev.ok(&words("tls renew --ca quorate-dev/ca quorate-dev/app"));
    dev.ok(&words("access grant app --read default"));
    let profile = fs::read_to_string(dev.path("client.toml")).unwrap();
    fs::write(dev.path("app.toml"), profile.replace("client/", "app/")).unwrap();
    dev.fails(7, "denied", &words("put default k v --profile quorate-dev/app.toml"));
    let profile = quorate_client::Profile::load(dev.path("app.toml")).unwrap();
    let bucket = Client::connect(&profile).await.unwrap().bucket("default");
    bucket.get("k").await.unwrap();

    dev.ok(&words("access revoke --cert quorate-dev/first.pem"));
    let closed = async {
        loop {
            match bucket.get("k").await {
                Err(error) if error.to_string().contains("quorate tls client") => {
                    return error.code();
                }
                _ => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
            }
        }
    };
    assert_eq!(tokio::time::timeout(WAIT_MAX, closed).await, Ok(ErrorCode::Denied));
    let rejected = dev.fails(7, "denied", &words("get default k --profile quorate-dev/app.toml"));
    assert!(rejected.json.to_string().contains("revoked"));

    // When a member's certificate expires, its connections close in both directions.
    dev.ok(&words("tls renew --ca quorate-dev/ca quorate-dev/node3/tls --expires 8s"));
    dev.node("kill", 3);
    dev.run(&words("dev node start 3"));
    wait_until("node 1 no longer sends to node 3", || {
        dev.log(1).lines().any(|line| line.contains("peer=\"n3\"") && line.contains("expired"))
    });
    wait_until("the status gives the reason", || {
        let line = format!("status --pin --node {}", dev.address(1));
        let printed = dev.text_command(&words(&line)).output().unwrap().stdout;
        String::from_utf8_lossy(&printed)
            .lines()
            .any(|line| line.contains("connect to n3") && line.contains("expired"))
    });

    // Without a majority the revocation fails, and the error gives the id to add to `revoked_tokens`.
    dev.node("kill", 2);
    let failed = dev
        .run_on(1, &words("access revoke --cert quorate-dev/client/client.pem --yes --timeout 2s"));
    let printed = failed.json.to_string();
    let (before, _) = printed.split_once("\\\" to revoked_tokens").expect(&printed);
    let id = before.rsplit('"').next().unwrap();
    let file = dev.path("node1/node.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(file, format!("revoked_tokens = [\"{id}\"]\n{text}")).unwrap();
    signal(dev.pid(1).unwrap(), "HUP");
    wait_until("the file is accepted", || dev.log(1).contains("were reloaded"));
    assert_eq!(dev.run_on(1, &words("bucket list")).exit, 7);
}
