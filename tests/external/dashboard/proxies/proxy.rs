//! Runs nginx and `HAProxy` in front of a dev cluster, with the settings that the chapter on HTTP gives.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    process::{Child, Command},
};

use quorate_harness::{Dev, wait_until};
use tempfile::TempDir;

const CHAPTER: &str = include_str!("../../../../node/docs/how-to/proxies.md");
/// Compression is on for every answer, because it weakens entity tags and may hold back events.
const NGINX: &str = "daemon off; master_process off; pid pid; events {} http {
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    access_log requests; gzip on; gzip_types *; gzip_min_length 1;";
/// The defaults in Debian's `haproxy.cfg`.
const HAPROXY: &str =
    "defaults\n mode http\n timeout connect 5s\n timeout client 50s\n timeout server 50s\n";

/// A running proxy. It stops when this is dropped.
pub(super) struct Proxy {
    process: Child,
    dir: TempDir,
}

/// Returns the chapter's block of settings in `language`, with the addresses of this test.
pub(super) fn documented(language: &str, dev: &Dev, address: SocketAddr) -> String {
    let mut blocks = CHAPTER.split("```");
    let block = blocks.find_map(|block| block.strip_prefix(language));
    let mut settings = block
        .expect("the chapter has settings for this proxy")
        .replace("listen 8080", &format!("listen {address}"))
        .replace("bind :8080", &format!("bind {address}"));
    for number in 1..=3 {
        settings = settings.replace(
            &format!("10.0.0.{number}:8400"),
            &dev.ports.http(number).to_string(),
        );
    }
    settings
}

impl Proxy {
    /// Starts nginx with these lines in its block `http`, and waits until it listens on `address`.
    pub(super) fn nginx(settings: &str, address: SocketAddr) -> Self {
        let mut command = Command::new("nginx");
        command.args(["-p", ".", "-e", "stderr", "-c"]);
        Self::start(command, &format!("{NGINX}{settings}}}"), address)
    }

    /// Starts `HAProxy` with these lines after its defaults, and waits until it listens on `address`.
    pub(super) fn haproxy(settings: &str, address: SocketAddr) -> Self {
        let mut command = Command::new("haproxy");
        command.args(["-db", "-n", "256", "-f"]);
        Self::start(command, &format!("{HAPROXY}{settings}"), address)
    }

    fn start(mut command: Command, settings: &str, address: SocketAddr) -> Self {
        let dir = tempfile::tempdir().expect("a directory for the proxy");
        fs::write(dir.path().join("settings"), settings).expect("the directory is writable");
        let process = command.arg("settings").current_dir(dir.path()).spawn();
        let process = process.expect("this test needs nginx and haproxy on the PATH");
        let mut proxy = Self { process, dir };
        wait_until("the proxy listens", || {
            assert!(
                matches!(proxy.process.try_wait(), Ok(None)),
                "{command:?} has ended"
            );
            TcpStream::connect(address).is_ok()
        });
        proxy
    }

    /// Returns the access log of nginx.
    pub(super) fn requests(&self) -> String {
        fs::read_to_string(self.dir.path().join("requests")).expect("nginx has a log")
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
