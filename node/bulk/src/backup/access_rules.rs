//! Saves grants and revocations in a backup, and restores them. A restore never removes a revocation, and
//! never leaves a user unconfined who had a grant in this cluster.

use std::{iter, time::Duration};

use quorate_client::Client;
use quorate_wire::{AccessChange, AccessRules, ErrorCode, Grant, Subject};
use serde::Serialize;

use crate::{
    environment::Environment, error::BulkError, progress_counters::ProgressCounters,
    restore_marker::UnfinishedRestoreMarker, retry::Backoff,
};

/// How long a request is retried, unless `--timeout` is given.
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_mins(1);

/// Which of a backup's access rules a restore applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RulesToRestore {
    Nothing,
    Revocations,
    Everything,
}

/// The grants and revocations that a restore will apply, and warnings about the skipped ones.
#[derive(Debug, Default, Serialize)]
pub struct AccessRestorePlan {
    /// The changes, revocations first.
    pub changes: Vec<AccessChange>,
    /// What the operator should check.
    pub warnings: Vec<String>,
    /// Marks an unfinished restore, whose missing grants would otherwise look deliberately removed.
    #[serde(skip)]
    pub(super) checkpoint: UnfinishedRestoreMarker,
}

/// Returns the cluster's access rules. Warns and returns `None` if this user may not read them.
pub(super) async fn fetch_access_rules(
    env: &dyn Environment,
    client: &Client,
    retry_for: Option<Duration>,
) -> Result<Option<AccessRules>, BulkError> {
    let tally = ProgressCounters::default();
    let mut backoff = Backoff::new(&tally, retry_for.or(Some(DEFAULT_RETRY_TIMEOUT)));
    loop {
        match client.admin().access().await {
            Ok(reply) => return Ok(Some(reply.rules)),
            Err(error) if error.code() == ErrorCode::Denied => {
                env.note(
                    "warning: grants and revocations are left out, because reading them needs the role \
                     admin. After a total loss, you would have to repeat them by hand",
                );
                return Ok(None);
            }
            Err(error) => backoff.on_error(error.into()).await?,
        }
    }
}

/// Returns all revoked users and credentials.
pub fn revoked_subjects(rules: &AccessRules) -> impl Iterator<Item = Subject> {
    let users = rules.revoked_users.iter().cloned().map(Subject::User);
    users.chain(rules.revoked_credentials.iter().copied().map(Subject::Credential))
}

/// True if a grant names the bucket or has a wildcard.
pub(super) fn any_grant_covers_bucket(rules: &AccessRules, bucket: &str) -> bool {
    rules
        .grants
        .values()
        .flat_map(|grant| grant.read.iter().chain(&grant.write))
        .any(|pattern| pattern == bucket || pattern.ends_with('*'))
}

impl AccessRestorePlan {
    /// Plans the changes from the cluster's access rules to the backup's, with revocations first.
    /// `is_same_cluster` is true if the backup is of this cluster, or of a lost one with the same id.
    pub(super) fn new(
        saved: &AccessRules,
        current: &AccessRules,
        scope: RulesToRestore,
        is_same_cluster: bool,
    ) -> Self {
        let mut plan = Self::default();
        let is_missing = |subject: &Subject| match subject {
            Subject::User(user) => !current.revoked_users.contains(user),
            Subject::Credential(id) => !current.revoked_credentials.contains(id),
        };
        for subject in revoked_subjects(saved).filter(is_missing) {
            if scope == RulesToRestore::Nothing {
                plan.warnings
                    .push(format!("{subject} is revoked in the backup, but not in this cluster"));
            } else {
                plan.changes.push(AccessChange::Revoke { subject, even_own: false });
            }
        }
        for (user, grant) in &saved.grants {
            let is_revoked =
                current.revoked_users.contains(user) || saved.revoked_users.contains(user);
            let existing = current.grants.get(user);
            if !is_revoked && existing != Some(grant) && scope == RulesToRestore::Everything {
                plan.changes.push(AccessChange::Grant { user: user.clone(), grant: grant.clone() });
                continue;
            }
            // The user's credentials are valid here, and would reach every bucket without an entry.
            let must_confine =
                existing.is_none() && (is_same_cluster || scope == RulesToRestore::Everything);
            if must_confine {
                plan.changes
                    .push(AccessChange::Grant { user: user.clone(), grant: Grant::default() });
            }
            if !is_revoked
                && existing != Some(grant)
                && !(must_confine && *grant == Grant::default())
            {
                plan.warnings.push(if must_confine {
                    format!("{user} reaches no bucket here; use --grants to restore its grant")
                } else {
                    format!(
                        "the grant of {user} differs from the backup; use --grants to restore it"
                    )
                });
            }
        }
        plan
    }

    /// Makes the changes, and adds a warning if some nodes have not confirmed them.
    pub(super) async fn apply_to_cluster(
        &mut self,
        client: &Client,
        retry_for: Option<Duration>,
    ) -> Result<(), BulkError> {
        let tally = ProgressCounters::default();
        let mut unconfirmed = Vec::new();
        for change in &self.changes {
            let mut backoff = Backoff::new(&tally, retry_for.or(Some(DEFAULT_RETRY_TIMEOUT)));
            // Only the last response matters: a node that confirms a change also has all earlier changes.
            unconfirmed = loop {
                match client.admin().change_access(change.clone()).await {
                    Ok(reply) => break reply.unconfirmed,
                    Err(error) => backoff.on_error(error.into()).await.map_err(|mut failure| {
                        failure.message = format!(
                            "no data was restored, because an access rule of the backup could not be \
                             applied: {failure}"
                        );
                        failure
                    })?,
                }
            };
        }
        UnfinishedRestoreMarker::remove_finished_markers(iter::once(&self.checkpoint));
        if !unconfirmed.is_empty() {
            self.warnings.push(format!(
                "the restored access rules are not confirmed by {}",
                unconfirmed.join(", ")
            ));
        }
        Ok(())
    }
}
