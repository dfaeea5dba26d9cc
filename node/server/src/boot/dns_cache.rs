//! Keeps the IP addresses of the peers' host names in the data directory, so that a node can restart while
//! DNS is down.
//!
//! The file is only a cache, and may be deleted. Each line holds a `HOST:PORT` and one of its addresses.

use std::{
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::transport::Resolver;
use tokio::{task::spawn_blocking, time::sleep};

use crate::config::files::write_durably;

const CACHE_FILE: &str = "net.addresses";
/// The shortest time between two writes. A node of a large cluster resolves many names when it starts.
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_mins(1);

/// Passes the saved addresses to the resolver.
pub(super) fn restore_saved_addresses(data_dir: &Path) {
    let text = fs::read_to_string(data_dir.join(CACHE_FILE)).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "cannot read {CACHE_FILE}: this node needs DNS to find its peers");
        }
        String::new()
    });
    for line in text.lines() {
        if let Some((name, address)) = line.split_once(' ')
            && let Ok(address) = address.parse()
        {
            Resolver::system().add_fallback_address(name, address);
        } else {
            tracing::warn!(line, "skipping an invalid line of {CACHE_FILE}");
        }
    }
}

/// Saves the resolver's addresses now and whenever they change. Drop the future when the node stops.
pub(super) async fn save_on_change(data_dir: PathBuf) {
    let mut changes = Resolver::system().changes();
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let mut text = String::new();
        for (name, addresses) in Resolver::system().cached_addresses() {
            for address in addresses {
                let _ = writeln!(text, "{name} {address}");
            }
        }
        if text.is_empty() {
            continue;
        }
        let path = data_dir.join(CACHE_FILE);
        let saved = spawn_blocking(move || write_durably(&path, text.as_bytes(), 0o600));
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "cannot save {CACHE_FILE}: after a restart, this node may need DNS");
            changes.mark_changed();
            sleep(RETRY_DELAY).await;
        }
        sleep(SAVE_INTERVAL_MIN).await;
    }
}
