//! Nodes whose host names DNS does not resolve.

use std::{
    fs,
    process::{Child, Stdio},
};

use quorate_harness::{DevCluster, wait_until};

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn nodes_connect_via_saved_address_when_dns_fails() {
    let dev = DevCluster::unstarted();
    let name = |n| format!("db{n}.invalid:{}", dev.ports.quic(n).port());
    let initial_member = |n| format!("{},http={}", name(n), dev.ports.http(n).port());
    dev.ok(&["init", &initial_member(1), &initial_member(2)]);
    let path = |name| dev.dir.path().join("cluster").join(name);
    let line = |n| format!("{} {}\n", name(n), dev.address(n));
    fs::create_dir(path("db1/data")).unwrap();
    let saved = format!("not an address\n{}", line(2));
    fs::write(path("db1/data/net.addresses"), saved).unwrap();

    let _nodes = [1, 2].map(|n| {
        let mut serve =
            dev.text_command(&["serve", "--config", &format!("cluster/db{n}/node.toml")]);
        KillOnDrop(serve.stderr(Stdio::null()).spawn().unwrap())
    });
    wait_until("db2 has saved the address from which db1 connects", || {
        fs::read_to_string(path("db2/data/net.addresses")).is_ok_and(|text| text == line(1))
    });
    wait_until("a write reaches both nodes", || {
        let put = ["--profile=cluster/client.toml", "put", "default", "k", "v", "--w=2"];
        dev.run_on(2, &put).exit == 0
    });
}
