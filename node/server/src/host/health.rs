//! Observes the health of the disk and the certificates, and logs the node's conditions.
//!
//! The monitor never touches the disk, so it keeps running while the disk hangs.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_client::tls::Identity;
use quorate_wire::{ConditionKind, NodeCondition};
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use tokio::sync::watch;

use super::Host;
use crate::{
    config::files::{PublicCertificate, PublicTls},
    disk::watchdog::HANGS_AFTER,
    net::address::OwnAddress,
    view::health::{RENEW, disk_full, expiry},
};

const OBSERVE_EVERY: Duration = Duration::from_secs(1);
/// How often a lasting condition is logged again.
const REMIND_EVERY: Duration = Duration::from_hours(24);

/// The task that keeps the node's conditions up to date.
pub(crate) struct HealthMonitor {
    pub(crate) host: Arc<Host>,
    pub(crate) tls: watch::Receiver<PublicTls>,
    pub(crate) http: OwnAddress,
    pub(crate) redis: Option<OwnAddress>,
}

impl HealthMonitor {
    /// Observes the host every second, and after each check of its disk. Never returns.
    pub(crate) async fn run(self) {
        let mut log = ConditionLog::default();
        loop {
            let mut observed = self.disk_conditions();
            observed.extend(self.credential_conditions());
            observed.extend(self.front_end_conditions());
            log.update(&self.host.drive_node(|inner, now| {
                inner.node.handle_host_conditions(now, observed);
                inner.node.view().conditions()
            }));
            self.host.service_changed.notify_one();
            tokio::select! {
                biased;
                () = self.host.disk.checked.notified() => {}
                () = self.host.clock.tick(OBSERVE_EVERY) => {}
            }
        }
    }

    fn disk_conditions(&self) -> Vec<NodeCondition> {
        let Host { name, disk, .. } = &*self.host;
        let mut all = Vec::new();
        if disk.watchdog.has_hanging_call() {
            let message = format!(
                "the disk of {name} hangs (no response for over {HANGS_AFTER:?}): stop the node, and \
                 repair or replace the disk"
            );
            all.push(NodeCondition::critical(ConditionKind::DiskHanging, message));
        }
        let free = self.host.inner().node.view().free_bytes_if_low();
        all.extend(free.map(|free| disk_full(name, free)));
        all
    }

    /// Checks the certificates with which this node connects to its peers.
    fn credential_conditions(&self) -> Vec<NodeCondition> {
        let name = &self.host.name;
        let credentials = self.host.credentials();
        let end = credentials.expiry();
        let own = expiry(&format!("a certificate of {name}"), end.own, RENEW);
        // Peers disconnect a node whose own certificate has expired. They do not check the CA's expiry.
        let mut all = Vec::from_iter(own.map(|own| NodeCondition {
            critical: own.kind == ConditionKind::CertificateExpired,
            ..own
        }));
        all.extend(expiry(
            &format!("the CA certificate of {name}"),
            end.ca,
            RENEW,
        ));
        if let Some(issuer) = credentials.issuer()
            && !credentials.trusted_issuers().contains(&issuer)
        {
            let message = format!(
                "the certificate of {name} was issued by a CA that is missing from its CA file: \
                 {RENEW}, copy both files, then send the node SIGHUP"
            );
            all.push(NodeCondition::warning(
                ConditionKind::CertificateMismatch,
                message,
            ));
        }
        all
    }

    /// Checks the certificates that HTTPS and Redis clients see.
    fn front_end_conditions(&self) -> Vec<NodeCondition> {
        let name = &self.host.name;
        let tls = self.tls.borrow();
        let mut all = Vec::from_iter(check_public(name, &tls.http_certificate, &self.http));
        if let Some(address) = &self.redis {
            all.extend(check_public(name, &tls.redis_certificate, address));
        }
        all.dedup();
        all
    }
}

/// Checks the certificate that node `name` shows to the clients at `address`.
fn check_public(
    name: &str,
    certificate: &PublicCertificate,
    address: &OwnAddress,
) -> Option<NodeCondition> {
    // A separate certificate may be meant for the name of a load balancer, which the node does not know.
    if let Some(setting) = certificate.setting {
        let subject = format!("the {setting} certificate of {name}");
        return expiry(
            &subject,
            Identity::expiry(&certificate.der).ok()?,
            "replace it",
        );
    }
    let host = &address.host;
    (address.advertised().is_some() && !covers(&certificate.der, host)).then(|| {
        let message = format!(
            "the certificate of {name} does not cover its address {host}, so HTTPS and Redis TLS \
             clients reject it there: issue a new one (quorate tls node --name {name} --host \
             {host}), then send the node SIGHUP"
        );
        NodeCondition::warning(ConditionKind::CertificateMismatch, message)
    })
}

fn covers(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok();
    let both = parsed.zip(ServerName::try_from(host).ok());
    both.is_some_and(|(parsed, host)| verify_server_name(&parsed, &host).is_ok())
}

/// When each current kind of condition was last logged, with its severity.
#[derive(Default)]
struct ConditionLog(BTreeMap<(ConditionKind, bool), Instant>);

impl ConditionLog {
    /// Logs the conditions that have begun or ended, and those that are due for a reminder.
    fn update(&mut self, conditions: &[NodeCondition]) {
        let before = std::mem::take(&mut self.0);
        for NodeCondition {
            kind,
            critical,
            message,
        } in conditions
        {
            let key = (*kind, *critical);
            let recent = before.get(&key).filter(|at| at.elapsed() < REMIND_EVERY);
            self.0
                .insert(key, recent.copied().unwrap_or_else(Instant::now));
            if recent.is_some() {
                continue;
            }
            let condition = kind.as_str();
            // These two are ordinary steps of adding and removing a node.
            if matches!(kind, ConditionKind::NotAdmitted | ConditionKind::LeftRing) {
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
    pub(crate) fn critical_condition(&self) -> Option<NodeCondition> {
        let all = self.inner().node.view().conditions();
        all.into_iter().find(|condition| condition.critical)
    }
}
