//! Checks credentials for expiry and revocation, and ends the connections and requests of invalid ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use quorate_client::tls::Credentials;
use quorate_wire::{CredentialId, CredentialUse};

use super::{Host, Process};
use crate::{
    access::{
        bearer_token::TokenVerifier,
        user::{AuthMethod, BadCredential, User},
    },
    net::send_queue::SendQueue,
    observe::{audit, logging::AUDIT_LOG_TARGET},
};

/// The time between sweeps. Short enough that even a busy node applies a revocation within two seconds.
const CREDENTIAL_SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of credentials that a node reports as in use.
const REPORTED_CREDENTIALS_MAX: usize = 1_024;

impl Process {
    pub(super) fn token_verifier(&self) -> TokenVerifier {
        TokenVerifier::new(self.keys.load().token_keys.clone())
    }

    /// Replaces the certificates. The next sweep closes the connections that rely on a CA which they omit.
    pub(crate) fn set_credentials(&self, new: Credentials) {
        let mut retired = BTreeSet::clone(&self.retired_cas.load());
        retired.extend(self.credentials.load().trusted_issuers().iter().cloned());
        retired.retain(|name| !new.trusted_issuers().contains(name));
        self.credentials.store(Arc::new(new));
        self.retired_cas.store(Arc::new(retired));
    }

    /// Replaces this node's local revocation list, which applies in addition to the cluster's.
    pub(crate) fn set_revoked_tokens(&self, ids: BTreeSet<CredentialId>) {
        let new = Arc::new(ids);
        let old = self.revoked_tokens.swap(new.clone());
        for id in new.symmetric_difference(&old) {
            let action = if new.contains(id) { "revoke" } else { "reinstate" };
            tracing::info!(target: AUDIT_LOG_TARGET, credential = id.to_string(), action, "revoked_tokens");
        }
    }
}

impl Host {
    /// Returns the user of a token that is valid now.
    pub fn authenticate_token(&self, token: &str) -> Result<Arc<User>, BadCredential> {
        let user = self.user_for_token(token).ok_or(BadCredential::Invalid)?;
        self.check_expiry_and_revocation(&user)?;
        Ok(user)
    }

    fn user_for_token(&self, token: &str) -> Option<Arc<User>> {
        self.tokens.load().verified_user(token.trim())
    }

    /// Writes a rejection to the audit log. Names the token's user even if the token is revoked or expired.
    pub fn audit_rejection(&self, token: &str, action: &str, why: &str) {
        let owner = self.user_for_token(token);
        audit::log_rejection(owner.as_ref().map(|user| &user.principal), action, why);
    }

    /// Fails if a credential is no longer valid.
    pub(crate) fn check_expiry_and_revocation(&self, user: &User) -> Result<(), BadCredential> {
        if user.expires.is_some_and(|end| end <= self.clock.now().wall_ms / 1_000) {
            return Err(BadCredential::Expired(user.to_string()));
        }
        // A chain may be padded with other certificates, so it is not enough that it names a trusted CA.
        if user.issuers.iter().any(|name| self.process.retired_cas.load().contains(name)) {
            return Err(BadCredential::RetiredCa(user.to_string()));
        }
        let access = self.access_table();
        let id = &user.principal.credential;
        let is_revoked = match &user.auth_method {
            AuthMethod::Token { signer } if !self.tokens.load().trusts_public_key(signer) => {
                return Err(BadCredential::Invalid);
            }
            AuthMethod::Token { .. } | AuthMethod::ClientCertificate => {
                access.is_revoked(&user.principal)
            }
            // Check only the certificate's id, because a revoked user may have the same name as a node.
            AuthMethod::NodeCertificate => access.rules().revoked_credentials.contains(id),
        };
        if is_revoked || self.process.revoked_tokens.load().contains(id) {
            return Err(BadCredential::Revoked(user.to_string()));
        }
        Ok(())
    }

    /// True if the cluster or `revoked_tokens` has revoked this node certificate.
    pub(super) fn is_node_cert_revoked(&self, id: &CredentialId) -> bool {
        self.access_table().rules().revoked_credentials.contains(id)
            || self.process.revoked_tokens.load().contains(id)
    }

    /// Periodically logs out the users whose credentials are no longer valid. Never returns.
    pub(crate) async fn run_credential_sweep(self: Arc<Self>) {
        loop {
            self.clock.sleep_until_next_tick(CREDENTIAL_SWEEP_INTERVAL).await;
            audit::log_suppressed_rejections();
            // Aggregate by credential and IP address: one line per connection would flood the log.
            let mut entries = BTreeMap::new();
            for (user, address, why) in self
                .connections
                .log_out_invalid_users(|user| self.check_expiry_and_revocation(user))
            {
                let key = (user.principal.credential, address.ip());
                let (.., count) = entries.entry(key).or_insert((user, address, why, 0));
                *count += 1;
            }
            for (user, address, why, count) in entries.into_values() {
                audit::log_forced_logout(&user.principal, address, count, &why.to_string());
            }
            let links: Vec<_> = self.lock_state().links.values().cloned().collect();
            for link in links {
                if link
                    .peer_certificate()
                    .is_some_and(|peer| self.check_expiry_and_revocation(&peer).is_err())
                {
                    link.recheck_certificate();
                }
            }
        }
    }

    /// True if the admin at `address` has a pending request that may revoke its own credential.
    pub(crate) fn is_revoking_own_credential(&self, address: SocketAddr) -> bool {
        self.lock_state().open_requests.has_pending_self_revocation(address)
    }

    /// Cancels the requests on all streams of the QUIC connection that `send_queue` belongs to.
    pub(crate) fn cancel_connection_requests(&self, send_queue: &SendQueue) {
        self.apply_inputs_and_send_outputs(|inner, now| {
            let ids = inner.open_requests.cancel_by_connection(send_queue);
            inner.node.handle_cancel(now, &ids);
        });
    }

    /// Returns the credentials of clients that have open connections.
    pub(super) fn credentials_in_use(&self) -> Vec<CredentialUse> {
        let mut all = BTreeMap::new();
        let users = self.connections.connected_users();
        for user in users.iter().filter(|user| user.auth_method != AuthMethod::NodeCertificate) {
            let principal = &user.principal;
            let used = all.entry(principal.credential).or_insert_with(|| CredentialUse {
                user: principal.name.clone(),
                id: principal.credential,
                node: self.name.clone(),
                role: principal.role.as_str().to_owned(),
                scoped: self.access_table().is_confined(principal),
                expires: user.expires,
                connections: 0,
            });
            used.connections += 1;
        }
        all.into_values().take(REPORTED_CREDENTIALS_MAX).collect()
    }
}
