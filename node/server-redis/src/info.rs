//! Handles `INFO`, with this node's figures. Redis fields that have no meaningful value here are omitted.

use std::{
    fmt::{Display, Write as _},
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_server::front_end::{LifecycleStage, PortKind, cpu_times, resident_memory};

use super::shared_state::RedisFrontend;

/// The Redis release that this interface reports. Client libraries choose their commands by this version.
pub(super) const REDIS_VERSION: &str = "7.2.0";

/// The text of a response.
struct InfoText(String);

impl InfoText {
    fn write_field(&mut self, name: &str, value: impl Display) {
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
    let selected = SECTIONS.iter().filter(|(title, _)| is_all || is_named(title));
    selected.map(section).collect::<Vec<_>>().join("\r\n")
}

fn server_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let uptime = frontend.host.clock.monotonic_now().since(Instant::START).as_secs();
    text.write_field("redis_version", REDIS_VERSION);
    text.write_field("redis_mode", "standalone");
    text.write_field("server_name", "quorate");
    text.write_field("quorate_version", env!("CARGO_PKG_VERSION"));
    text.write_field("node", frontend.host.node_name());
    text.write_field("os", std::env::consts::OS);
    text.write_field("arch_bits", usize::BITS);
    text.write_field("process_id", std::process::id());
    text.write_field("run_id", &frontend.stats.run_id);
    text.write_field("tcp_port", frontend.readiness.address.bound.port());
    text.write_field("uptime_in_seconds", uptime);
    text.write_field("uptime_in_days", uptime / 86_400);
}

fn clients_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let (mut connected, mut most) = (0, 0);
    for shard in frontend.host.process.serving_hosts() {
        connected += shard.connections.authenticated_count(PortKind::Redis);
        most += shard.connections.limits.max_for_port(PortKind::Redis);
    }
    text.write_field("connected_clients", connected);
    text.write_field("maxclients", most);
    text.write_field("blocked_clients", frontend.stats.blocked.load(Relaxed));
}

fn memory_section(frontend: &RedisFrontend, text: &mut InfoText) {
    if let Some(bytes) = resident_memory() {
        let hundredths = (bytes as u64 * 100) >> 20;
        let human = format!("{}.{:02}M", hundredths / 100, hundredths % 100);
        text.write_field("used_memory", bytes);
        text.write_field("used_memory_human", human);
        text.write_field("used_memory_rss", bytes);
    }
    // The data is on disk, so memory does not limit it, and no key is ever evicted.
    text.write_field("maxmemory", 0);
    text.write_field("maxmemory_policy", "noeviction");
    text.write_field("memory_budget", frontend.host.process.memory_budget().total());
}

fn persistence_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let is_starting = frontend.host.service_status().stage == LifecycleStage::Starting;
    text.write_field("loading", u8::from(is_starting));
    text.write_field("rdb_bgsave_in_progress", 0);
    text.write_field("aof_enabled", 1);
    text.write_field("aof_rewrite_in_progress", 0);
}

fn stats_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let stats = &frontend.stats;
    text.write_field("total_connections_received", stats.connections.load(Relaxed));
    text.write_field("total_commands_processed", stats.commands.load(Relaxed));
    text.write_field("rejected_connections", stats.rejected.load(Relaxed));
    text.write_field("evicted_keys", 0);
}

fn replication_section(frontend: &RedisFrontend, text: &mut InfoText) {
    let service = frontend.host.service_status();
    text.write_field("role", "master");
    text.write_field("connected_slaves", 0);
    text.write_field("ring_epoch", frontend.host.ring_epoch());
    text.write_field("ring_members", service.members);
    text.write_field("ring_members_reached", service.reachable);
}

fn cpu_section(_: &RedisFrontend, text: &mut InfoText) {
    if let Some((user, system)) = cpu_times() {
        text.write_field("used_cpu_sys", format!("{:.6}", system.as_secs_f64()));
        text.write_field("used_cpu_user", format!("{:.6}", user.as_secs_f64()));
    }
}

fn cluster_section(_: &RedisFrontend, text: &mut InfoText) {
    // With 1, libraries switch to their Redis Cluster client, which lacks databases and multi-key commands.
    // Dedicated cluster clients use `CLUSTER SLOTS` instead of this field.
    text.write_field("cluster_enabled", 0);
}
