//! Handles `INFO`, with this node's figures. Redis fields that have no meaningful value here are omitted.

use std::{
    fmt::{Display, Write as _},
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;
use quorate_gossip::Instant;

use super::frontend::RedisFrontend;
use crate::{access::Port, host::service_status::ServiceStage, os::process};

/// The Redis release that this interface reports. Client libraries choose their commands by this version.
pub(super) const REDIS_VERSION: &str = "7.2.0";

/// The text of a response.
struct InfoText(String);

impl InfoText {
    fn field(&mut self, name: &str, value: impl Display) {
        let _ = write!(self.0, "{name}:{value}\r\n");
    }
}

/// The title of a section, and the function that writes its fields.
type Section = (&'static str, fn(&RedisFrontend, &mut InfoText));

const SECTIONS: [Section; 8] = [
    ("Server", server_section),
    ("Clients", clients_section),
    ("Memory", memory_section),
    ("Persistence", persistence_section),
    ("Stats", stats_section),
    ("Replication", replication_section),
    ("CPU", cpu_section),
    ("Cluster", cluster_section),
];

/// Returns the named sections, or all if none is named.
pub(super) fn info(frontend: &RedisFrontend, names: &[Bytes]) -> String {
    let is_named = |word: &str| {
        let mut names = names.iter();
        names.any(|name| name.eq_ignore_ascii_case(word.as_bytes()))
    };
    let is_all = names.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let section = |(title, write): &Section| {
        let mut text = InfoText(format!("# {title}\r\n"));
        write(frontend, &mut text);
        text.0
    };
    let selected = SECTIONS
        .iter()
        .filter(|(title, _)| is_all || is_named(title));
    selected.map(section).collect::<Vec<_>>().join("\r\n")
}

fn server_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let uptime = frontend.host.clock.mono().since(Instant::START).as_secs();
    text.field("redis_version", REDIS_VERSION);
    text.field("redis_mode", "standalone");
    text.field("server_name", "quorate");
    text.field("quorate_version", env!("CARGO_PKG_VERSION"));
    text.field("node", &frontend.host.name);
    text.field("os", std::env::consts::OS);
    text.field("arch_bits", usize::BITS);
    text.field("process_id", std::process::id());
    text.field("run_id", &frontend.stats.run_id);
    text.field("tcp_port", frontend.readiness.address.bound.port());
    text.field("uptime_in_seconds", uptime);
    text.field("uptime_in_days", uptime / 86_400);
}

fn clients_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let most = frontend.host.connections.limits.max_for_port(Port::Redis);
    text.field(
        "connected_clients",
        frontend.host.connections.authenticated_count(Port::Redis),
    );
    text.field("maxclients", most);
    text.field("blocked_clients", frontend.stats.blocked.load(Relaxed));
}

fn memory_section(frontend: &RedisFrontend, text: &mut InfoText) {
    if let Some(bytes) = process::resident_memory() {
        let hundredths = (bytes as u64 * 100) >> 20;
        let human = format!("{}.{:02}M", hundredths / 100, hundredths % 100);
        text.field("used_memory", bytes);
        text.field("used_memory_human", human);
        text.field("used_memory_rss", bytes);
    }
    // The data is on disk, so memory does not limit it, and no key is ever evicted.
    text.field("maxmemory", 0);
    text.field("maxmemory_policy", "noeviction");
    text.field("memory_budget", frontend.host.buffers.budget.total());
}

fn persistence_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let is_starting = frontend.host.service_status().stage == ServiceStage::Starting;
    text.field("loading", u8::from(is_starting));
    text.field("rdb_bgsave_in_progress", 0);
    text.field("aof_enabled", 1);
    text.field("aof_rewrite_in_progress", 0);
}

fn stats_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let stats = &frontend.stats;
    text.field(
        "total_connections_received",
        stats.connections.load(Relaxed),
    );
    text.field("total_commands_processed", stats.commands.load(Relaxed));
    text.field("rejected_connections", stats.rejected.load(Relaxed));
    text.field("evicted_keys", 0);
}

fn replication_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let service = frontend.host.service_status();
    text.field("role", "master");
    text.field("connected_slaves", 0);
    text.field("ring_epoch", frontend.host.ring_epoch());
    text.field("ring_members", service.members);
    text.field("ring_members_reached", service.reachable);
}

fn cpu_section(_: &RedisFrontend, text: &mut InfoText) {
    if let Some((user, system)) = process::cpu_times() {
        text.field("used_cpu_sys", format!("{:.6}", system.as_secs_f64()));
        text.field("used_cpu_user", format!("{:.6}", user.as_secs_f64()));
    }
}

fn cluster_section(_: &RedisFrontend, text: &mut InfoText) {
    // With 1, libraries switch to their Redis Cluster client, which lacks databases and multi-key commands.
    // Dedicated cluster clients use `CLUSTER SLOTS` instead of this field.
    text.field("cluster_enabled", 0);
}
