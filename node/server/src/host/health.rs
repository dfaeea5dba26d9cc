//! Observes the health of the disk and the certificates, and logs the node's conditions.
//!
//! The monitor never touches the disk, so it keeps running while the disk hangs.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use quorate_client::tls::Identity;
use quorate_ring::MemberId;
use quorate_store::EngineKind;
use quorate_view::{
    health::{
        CERTIFICATE_RENEWAL_ADVICE, DISK_SPACE_ADVICE, certificate_expiry_warning,
        disk_full_condition, is_informational, weak_key_condition,
    },
    text_formats::format_size,
};
use quorate_wire::{ConditionKind, NodeCondition};
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use tokio::sync::watch;

use super::{
    Host,
    shard_advice::{UsageHistory, UsageSample, more_shards_advice},
};
use crate::{
    access::user::certificate_id,
    config::files::{FrontendCertificate, FrontendTls},
    disk::watchdog::HANG_TIMEOUT,
    net::advertised_address::ClientFacingAddress,
    os::process_stats,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a lasting condition is logged again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_hours(24);
const HINT_SPACE_WARNING_PERCENT: usize = 80;
/// The most data that the manual offers for a node with fjall. Its pauses grow quadratically with the size.
const FJALL_TESTED_GIGABYTES: u64 = 5;

/// The task that keeps the node's conditions up to date.
pub(crate) struct HealthMonitor {
    pub(crate) host: Arc<Host>,
    pub(crate) tls: watch::Receiver<FrontendTls>,
    pub(crate) http: ClientFacingAddress,
    pub(crate) redis: Option<ClientFacingAddress>,
}

impl HealthMonitor {
    /// Observes the host every second, and after each check of its disk. Never returns.
    pub(crate) async fn run_health_checks(self) {
        let mut log = HealthChangeLogger::default();
        let mut usage = UsageHistory::default();
        let cores = thread::available_parallelism().map_or(1, usize::from);
        loop {
            let mut observed = self.disk_health_conditions();
            if self.host.is_lead() {
                observed.extend(self.node_certificate_warnings());
                observed.extend(self.frontend_certificate_warnings());
            }
            observed.extend(self.host.split_brain_health_warning());
            observed.extend(self.lock_saturation(&mut usage, u32::try_from(cores).unwrap_or(1)));
            let conditions = self.host.apply_inputs_and_send_outputs(|inner, now| {
                inner.node.update_host_health(now, observed);
                inner.node.state_view().health_conditions()
            });
            log.log_condition_changes(&conditions);
            let critical = conditions.into_iter().find(|condition| condition.critical);
            self.host.public.critical_condition.store(critical.map(Arc::new));
            self.host.process.service_changed.notify_one();
            tokio::select! {
                biased;
                () = self.host.disk.checked.notified() => {}
                () = self.host.clock.sleep_until_next_tick(CHECK_INTERVAL) => {}
            }
        }
    }

    fn disk_health_conditions(&self) -> Vec<NodeCondition> {
        let Host { name, disk, .. } = &*self.host;
        let mut all = Vec::new();
        let inner = self.host.lock_state();
        let is_commit_late = disk.commit_watchdog.has_hanging_call();
        if disk.watchdog.has_hanging_call() || (is_commit_late && !inner.disk.is_stalled) {
            let message = format!(
                "the disk of {name} hangs (no response for over {HANG_TIMEOUT:?}): stop the node, and \
                 repair or replace the disk"
            );
            all.push(NodeCondition::critical(ConditionKind::DiskHanging, message));
        } else if is_commit_late {
            let message = format!(
                "writes on {name} have waited over {HANG_TIMEOUT:?} for compactions: reduce the write \
                 load, add nodes, or use a faster disk"
            );
            all.push(NodeCondition::warning(ConditionKind::WriteStall, message));
        }
        self.host.public.used_bytes.store(inner.disk.used_bytes, Ordering::Relaxed);
        if self.host.is_lead() {
            let shards = self.host.process.hosts();
            let bytes = shards.map(|shard| shard.public.used_bytes.load(Ordering::Relaxed));
            let engine = inner.store.reader().engine_kind();
            all.extend(engine_size_warning(self.host.node_name(), engine, bytes.sum()));
        }
        let needed = disk.free_min.saturating_add(inner.disk.compaction_bytes);
        let lacks_space = inner.node.state_view().is_rebuilding()
            && inner.disk.free_bytes.is_some_and(|free| free < needed);
        all.extend(inner.disk.evidence.health_condition(name, lacks_space));
        let free = inner.node.state_view().free_bytes_if_low();
        all.extend(free.map(|free| disk_full_condition(name, free)));
        let spare = inner.disk.free_bytes.and_then(|free| free.checked_sub(disk.free_min));
        if let Some(spare) = spare.filter(|spare| *spare < inner.disk.used_bytes / 4) {
            let message = format!(
                "{name} will reject new values after another {}: {DISK_SPACE_ADVICE}",
                format_size(spare)
            );
            all.push(NodeCondition::warning(ConditionKind::DiskLow, message));
        }
        let percent = inner.node.state_view().hint_capacity_used_percent().min(100);
        if percent >= HINT_SPACE_WARNING_PERCENT {
            let message = format!(
                "the hints on {name} use {percent} % of hint_space; at the limit, it cannot stand in for \
                 unavailable replicas. To see which nodes the hints wait for: quorate hints"
            );
            all.push(NodeCondition::warning(ConditionKind::HintsNearLimit, message));
        }
        all
    }

    /// Samples the use of the lock and the cores, and advises more shards if the ring can have them.
    fn lock_saturation(&self, usage: &mut UsageHistory, cores: u32) -> Option<NodeCondition> {
        let elapsed = self.host.clock.monotonic_now().since(quorate_gossip::Instant::START);
        if usage.is_sample_due(elapsed) {
            let (user, system) = process_stats::cpu_times()?;
            let machine_idle = process_stats::machine_idle_time()?;
            let (locked, epoch) = (self.host.lock_state().busy_time, self.host.ring_epoch());
            let process_cpu = user + system;
            usage.record(UsageSample { epoch, elapsed, locked, process_cpu, machine_idle });
        }
        let config = usage.was_limited_by_lock(cores).then(|| self.host.cluster_config())?;
        let is_possible = config.ring.node_count() > 1;
        more_shards_advice(self.host.node_name(), config.ring.shards()).filter(|_| is_possible)
    }

    /// Checks the certificates with which this node connects to its peers.
    fn node_certificate_warnings(&self) -> Vec<NodeCondition> {
        let name = self.host.node_name();
        let credentials = self.host.credentials();
        let end = credentials.expiry();
        let own = certificate_expiry_warning(
            &format!("a certificate of {name}"),
            end.own,
            CERTIFICATE_RENEWAL_ADVICE,
        );
        let has_peers = self
            .host
            .cluster_config()
            .voters
            .iter()
            .any(|voter| voter.node != MemberId::from_name(name));
        // Peers disconnect a node whose own certificate has expired. They do not check the CA's expiry.
        let mut all = Vec::from_iter(own.map(|own| NodeCondition {
            critical: has_peers && own.kind == ConditionKind::CertificateExpired,
            ..own
        }));
        let id = credentials.chain().first().and_then(certificate_id);
        if id.is_some_and(|id| self.host.is_node_cert_revoked(&id)) {
            all.push(NodeCondition {
                kind: ConditionKind::CertificateRevoked,
                critical: has_peers,
                message: format!(
                    "the certificate of {name} has been revoked: issue a new one (quorate tls node \
                     --name {name} --host HOST --ca CA_DIR --out NEW_DIR), install it, then send the node \
                     SIGHUP"
                ),
            });
        }
        all.extend(certificate_expiry_warning(
            &format!("the CA certificate of {name}"),
            end.ca,
            CERTIFICATE_RENEWAL_ADVICE,
        ));
        if let Some(issuer) = credentials.issuer()
            && !credentials.trusted_issuers().contains(&issuer)
        {
            let message = format!(
                "the certificate of {name} was issued by a CA that is missing from its CA file: \
                 {CERTIFICATE_RENEWAL_ADVICE}, copy both files, then send the node SIGHUP"
            );
            all.push(NodeCondition::warning(ConditionKind::CertificateMismatch, message));
        }
        let version = self.host.cluster_config().version;
        all.extend(weak_key_condition(
            name,
            &credentials,
            self.host.tokens.load().has_weak_key(),
            version,
        ));
        all
    }

    /// Checks the certificates that HTTPS and Redis clients see.
    fn frontend_certificate_warnings(&self) -> Vec<NodeCondition> {
        let name = self.host.node_name();
        let tls = self.tls.borrow();
        let mut all =
            Vec::from_iter(check_frontend_certificate(name, &tls.http_certificate, &self.http));
        if let Some(address) = &self.redis {
            all.extend(check_frontend_certificate(name, &tls.redis_certificate, address));
        }
        all.dedup();
        all
    }
}

/// Warns when the shards of node `name` together store more than their engine is meant for.
fn engine_size_warning(name: &str, engine: EngineKind, bytes: u64) -> Option<NodeCondition> {
    (engine == EngineKind::Fjall && bytes > FJALL_TESTED_GIGABYTES * 1_000_000_000).then(|| {
        let message = format!(
            "{name} stores {} with the fjall engine, which is meant for at most \
             {FJALL_TESTED_GIGABYTES} GB: add nodes, or rebuild {name} with engine = \"rocksdb\"",
            format_size(bytes)
        );
        NodeCondition::warning(ConditionKind::EngineLimit, message)
    })
}

/// Checks the certificate that node `name` shows to the clients at `address`.
fn check_frontend_certificate(
    name: &str,
    certificate: &FrontendCertificate,
    address: &ClientFacingAddress,
) -> Option<NodeCondition> {
    // A separate certificate may be meant for the name of a load balancer, which the node does not know.
    if let Some(setting) = certificate.setting {
        let subject = format!("the {setting} certificate of {name}");
        return certificate_expiry_warning(
            &subject,
            Identity::expiry(&certificate.der).ok()?,
            "replace it",
        );
    }
    let host = &address.host;
    (address.advertised().is_some() && !certificate_covers_host(&certificate.der, host)).then(|| {
        let message = format!(
            "the certificate of {name} does not cover its address {host}, so HTTPS and Redis TLS \
             clients reject it there: set http and redis in node.toml to an address that it covers, or \
             issue a new one (quorate tls node --name {name} --host {host} --ca CA_DIR --out NEW_DIR, plus \
             a --host for each current address), install it, and send the node SIGHUP"
        );
        NodeCondition::warning(ConditionKind::CertificateMismatch, message)
    })
}

fn certificate_covers_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok();
    let both = parsed.zip(ServerName::try_from(host).ok());
    both.is_some_and(|(parsed, host)| verify_server_name(&parsed, &host).is_ok())
}

/// When each current kind of condition was last logged, with its severity.
#[derive(Default)]
struct HealthChangeLogger(BTreeMap<(ConditionKind, bool), Instant>);

impl HealthChangeLogger {
    /// Logs the conditions that have begun or ended, and those that are due for a reminder.
    fn log_condition_changes(&mut self, conditions: &[NodeCondition]) {
        let before = std::mem::take(&mut self.0);
        for NodeCondition { kind, critical, message } in conditions {
            let key = (*kind, *critical);
            let recent = before.get(&key).filter(|at| at.elapsed() < LOG_REPEAT_INTERVAL);
            self.0.insert(key, recent.copied().unwrap_or_else(Instant::now));
            if recent.is_some() {
                continue;
            }
            let condition = kind.as_str();
            if is_informational(*kind) {
                tracing::info!(condition, "{message}");
            } else if *critical || *kind == ConditionKind::CertificateExpired {
                tracing::error!(condition, "{message}");
            } else {
                tracing::warn!(condition, "{message}");
            }
        }
        for (kind, _) in before.keys().filter(|key| !self.0.contains_key(key)) {
            tracing::info!(condition = kind.as_str(), "a health condition has ended");
        }
    }
}

impl Host {
    /// Returns a condition under which this node cannot serve clients, if it has one. Conditions of the
    /// host take precedence over the node's membership.
    pub fn critical_condition(self: &Arc<Self>) -> Option<NodeCondition> {
        self.process.serving_hosts().find_map(|shard| {
            if !Arc::ptr_eq(&shard, self) {
                return shard.public.critical_condition.load().as_deref().cloned();
            }
            let all = self.lock_state().node.state_view().health_conditions();
            all.into_iter().find(|condition| condition.critical)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_size_warning_is_fjall_only_and_begins_above_the_tested_size() {
        let tested = FJALL_TESTED_GIGABYTES * 1_000_000_000;
        let at = |engine, bytes| engine_size_warning("n1", engine, bytes);
        assert_eq!(at(EngineKind::Fjall, tested), None);
        assert!(at(EngineKind::Fjall, tested + 1).is_some_and(|condition| !condition.critical));
        assert_eq!(at(EngineKind::RocksDb, u64::MAX), None);
    }
}
