//! The audit log (log target `audit`), which records administrative actions and denied requests.
//!
//! The entry of a change is never dropped. While the log's output is blocked, such entries wait in memory, so
//! only administrators, who are trusted, may keep adding them. Rejections are warnings, whose rate is limited
//! for each user. Every text is logged as a quoted field. Callers pass no token, key or value.

use std::{
    collections::BTreeMap,
    fmt, mem,
    net::SocketAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use quorate_runtime::{
    cluster::authorization::{AccessRight, AccessTable},
    message::{Principal, Role},
};
use quorate_view::escape::escape_line;
use quorate_wire::{
    AccessChange, AccessRequest, BucketRequest, ErrorBody, ErrorCode, MaintenanceRequest, Request,
    Response,
};

use super::logging::{
    AUDIT_LOG_TARGET, FIELD_BYTES_MAX, count_dropped_lines, is_audit_backlog_full,
};

/// How many rejections of one user are logged in a period.
const LOGGED_REJECTIONS_MAX: u32 = 100;
const REJECTION_LOG_QUOTA_PERIOD: Duration = Duration::from_mins(1);
/// The maximum number of per-user quotas. Further users share the quota of unauthenticated clients.
const TRACKED_USERS_MAX: usize = 1_024;
/// The time between two reports of one user's suppressed rejections.
const SUPPRESSED_COUNT_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The log quotas by user name; `None` stands for all unauthenticated clients.
static LOG_QUOTAS: Mutex<BTreeMap<Option<String>, RejectionLogQuota>> = Mutex::new(BTreeMap::new());

/// Counts the rejections of one user in one period.
struct RejectionLogQuota {
    began: Instant,
    logged: u32,
    last_report: Instant,
    /// The number of rejections that were not logged since `last_report`.
    suppressed: u64,
}

tokio::task_local! {
    static ADDRESS: SocketAddr;
}

/// Runs a connection's task so that all its audit log entries carry the client's address.
pub(crate) fn with_remote_address<F: Future>(
    mut address: SocketAddr,
    task: F,
) -> impl Future<Output = F::Output> {
    // A socket on `[::]` reports IPv4 clients as `::ffff:a.b.c.d`.
    address.set_ip(address.ip().to_canonical());
    ADDRESS.scope(address, task)
}

/// Runs `work` for the connection of another task, whose [`remote_address`] is `address`.
pub(crate) fn with_remote_address_sync(address: Option<SocketAddr>, work: impl FnOnce()) {
    match address {
        Some(address) => ADDRESS.sync_scope(address, work),
        None => work(),
    }
}

/// Returns the client's address, if the current task serves a connection.
pub(crate) fn remote_address() -> Option<SocketAddr> {
    ADDRESS.try_with(|address| *address).ok()
}

/// Describes a request. Leaves out cursors and ids of records, because they contain keys.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other actions use their Debug output")]
fn describe_request(request: &Request) -> String {
    // This runs under the node's lock, also for a denied request of any size.
    let bounded = |text: fmt::Arguments<'_>| escape_line(text, FIELD_BYTES_MAX);
    match request {
        Request::Bucket(request) => match &request.action {
            BucketRequest::Change { name, change } => {
                bounded(format_args!("bucket {name}: {change:?}"))
            }
            action => bounded(format_args!("bucket {action:?}")),
        },
        Request::RingChange(request) => bounded(format_args!("ring {:?}", request.action)),
        Request::Access(request) => match &request.action {
            AccessRequest::Change(AccessChange::Revoke { subject, .. }) => {
                bounded(format_args!("access revoke {subject}"))
            }
            AccessRequest::Change(AccessChange::Reinstate(subject)) => {
                bounded(format_args!("access reinstate {subject}"))
            }
            action => bounded(format_args!("access {action:?}")),
        },
        Request::Maintenance(request) => match &request.action {
            MaintenanceRequest::Verify { .. } => "verify".to_owned(),
            MaintenanceRequest::Quarantine { node, .. } => {
                bounded(format_args!("list the quarantine of {node}"))
            }
            MaintenanceRequest::AcceptLoss { node, ranges } => {
                bounded(format_args!("accept the loss of {} ranges on {node}", ranges.len()))
            }
            MaintenanceRequest::Discard { node, ids } => {
                bounded(format_args!("discard {} records of {node}", ids.len()))
            }
            action => bounded(format_args!("{action:?}")),
        },
        Request::WriteBatch(batch) if batch.has_restores() => "restore".to_owned(),
        Request::Put(_) | Request::WriteBatch(_) => "put".to_owned(),
        Request::Delete(_) => "delete".to_owned(),
        Request::Restore(_) => "restore".to_owned(),
        Request::Get(_)
        | Request::Keys(_)
        | Request::Query(_)
        | Request::Wait(_)
        | Request::Feed(_)
        | Request::Explain(_)
        | Request::Ring
        | Request::Status => "read".to_owned(),
    }
}

/// Returns whether the log has room for an entry that is not about a change. Otherwise counts it as dropped.
fn admit_optional_entry() -> bool {
    let is_full = is_audit_backlog_full();
    count_dropped_lines(is_full.into());
    !is_full
}

/// An audited action in progress. It is logged on drop, so a client cannot hide it by disconnecting.
pub struct PendingAuditEntry {
    principal: Principal,
    address: Option<SocketAddr>,
    action: String,
    outcome: Option<String>,
    /// True for a revocation that is allowed to revoke the sender's own credential.
    may_revoke_sender: bool,
}

impl PendingAuditEntry {
    /// Begins the entry of a change. Fails if the log is blocked, unless an administrator makes the change.
    pub fn begin_change(principal: &Principal, action: String) -> Result<Self, ErrorBody> {
        if principal.role < Role::Admin && is_audit_backlog_full() {
            let message = "this node cannot write its audit log";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message)
                .not_applied()
                .with_advice("Use another node, and check the log output of this one"));
        }
        Ok(Self::begin(principal, action))
    }

    fn begin(principal: &Principal, action: String) -> Self {
        Self {
            principal: principal.clone(),
            address: remote_address(),
            action,
            outcome: None,
            may_revoke_sender: false,
        }
    }

    /// Begins the entry of an admin request. Logs a rejection instead if `access` does not allow the request.
    pub(crate) fn begin_for_request(
        access: &AccessTable,
        principal: &Principal,
        request: &Request,
    ) -> Option<Box<Self>> {
        let right = AccessRight::required_for_request(request);
        if let Err(error) = access.authorize(principal, right) {
            log_rejection(Some(principal), &describe_request(request), &error.message);
            return None;
        }
        // Skip the requests that the dashboard and `quorate top` poll, which would flood the log.
        let is_monitoring = matches!(
            request,
            Request::Maintenance(request)
                if matches!(request.action, MaintenanceRequest::Top | MaintenanceRequest::Slow { .. })
        );
        // Also skip restores, which send a request per key.
        let is_frequent =
            is_monitoring || matches!(request, Request::Restore(_) | Request::WriteBatch(_));
        let is_audited = right.role == Role::Admin && !is_frequent;
        (is_audited && (!request.is_report() || admit_optional_entry())).then(|| {
            let mut entry = Box::new(Self::begin(principal, describe_request(request)));
            if let Request::Access(request) = request
                && let AccessRequest::Change(AccessChange::Revoke { even_own, .. }) = request.action
            {
                entry.may_revoke_sender = even_own;
            }
            entry
        })
    }

    /// Returns the sender's address, if this request may revoke its own sender.
    pub(crate) fn self_revoking_client_address(&self) -> Option<SocketAddr> {
        self.address.filter(|_| self.may_revoke_sender)
    }

    pub(crate) fn log_response(self, response: &Response) {
        if let Response::Error(error) = response {
            self.log_outcome(Some(&format!("{}: {}", error.code.as_str(), error.message)));
        } else {
            self.log_outcome(None);
        }
    }

    /// Logs the action as done, or with its error.
    pub fn log_outcome(mut self, error: Option<&str>) {
        self.outcome = Some(error.unwrap_or("ok").to_owned());
    }
}

impl Drop for PendingAuditEntry {
    fn drop(&mut self) {
        tracing::info!(
            target: AUDIT_LOG_TARGET,
            user = self.principal.name,
            credential = self.principal.credential.to_string(),
            address = self.address.map(display),
            action = self.action,
            outcome = self.outcome.as_deref().unwrap_or("unknown: the request was cancelled"),
            "request"
        );
    }
}

/// Counts a rejection. Returns true if it is within its user's log quota.
fn may_log_rejection(principal: Option<&Principal>) -> bool {
    let mut all = LOG_QUOTAS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut user = principal.map(|principal| principal.name.clone());
    if TRACKED_USERS_MAX <= all.len() && !all.contains_key(&user) {
        user = None;
    }
    let now = Instant::now();
    let own = all.entry(user).or_insert(RejectionLogQuota {
        began: now,
        logged: 0,
        last_report: now,
        suppressed: 0,
    });
    let has_capacity = own.logged < LOGGED_REJECTIONS_MAX;
    if has_capacity {
        own.logged += 1;
    } else {
        own.suppressed += 1;
    }
    has_capacity
}

/// Logs the numbers of suppressed rejections, and resets the quotas whose period has ended.
pub(crate) fn log_suppressed_rejections() {
    let now = Instant::now();
    let mut all = LOG_QUOTAS.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|user, own| {
        let is_over = own.began + REJECTION_LOG_QUOTA_PERIOD <= now;
        if own.suppressed != 0 && (is_over || own.last_report + SUPPRESSED_COUNT_LOG_INTERVAL <= now) {
            own.last_report = now;
            let count = mem::take(&mut own.suppressed);
            tracing::warn!(target: AUDIT_LOG_TARGET, user = user.as_deref(), count, "refusals suppressed");
        }
        !is_over
    });
}

/// Logs a request to join. Any node can repeat that at will, so it counts against the quota of rejections.
pub(crate) fn log_join_request(applicant: &Principal) {
    if may_log_rejection(Some(applicant)) && admit_optional_entry() {
        PendingAuditEntry::begin(applicant, "ask to join".to_owned()).log_outcome(None);
    }
}

/// Logs a rejection. `principal` is `None` without an authentic credential.
pub fn log_rejection(principal: Option<&Principal>, action: &str, why: &str) {
    if may_log_rejection(principal) {
        tracing::warn!(
            target: AUDIT_LOG_TARGET,
            user = principal.map(|principal| principal.name.as_str()),
            credential = principal.map(|principal| principal.credential.to_string()),
            address = remote_address().map(display),
            action,
            outcome = why,
            "refused"
        );
    }
}

/// Logs that a credential's `connections` from one host were logged out. `address` belongs to one of them.
pub(crate) fn log_forced_logout(
    principal: &Principal,
    address: SocketAddr,
    connections: usize,
    why: &str,
) {
    tracing::info!(
        target: AUDIT_LOG_TARGET,
        user = principal.name,
        credential = principal.credential.to_string(),
        %address,
        connections,
        outcome = why,
        "access ended"
    );
}
