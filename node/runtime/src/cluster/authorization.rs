//! Authorization: checks roles, grants and revocations for all client protocols.
//!
//! The access table is part of the cluster configuration. Each node checks its own copy, without contacting
//! other nodes. The check never consults the bucket catalogue, so a rejection does not reveal whether a
//! bucket exists.
//!
//! A user with an entry in the grants is *confined* to it, whatever the credential. Removing a grant leaves
//! an empty entry, so that it never widens access.
//!
//! The server authenticates users, and `agreement::bucket_changes` proposes changes to the table.

use quorate_ring::ClusterConfig;
use quorate_wire::{
    AccessChange, AccessRules, BucketRequest, CredentialId, ErrorBody, ErrorCode, Grant,
    MaintenanceRequest, Request, Response, RingRequest, Subject, bulk_load::split_generation_name,
    decode_body,
};

use super::buckets::{BUCKET_NAME_BYTES_MAX, CatalogueDecodeError};
use crate::message::{Principal, Role};

/// Maximum number of bucket name patterns in one grant. Each request of its user is matched to them.
pub const GRANT_PATTERNS_MAX: usize = 64;
/// Maximum number of patterns in all grants together.
pub const TOTAL_BUCKET_PATTERNS_MAX: usize = 4_096;
/// Maximum number of revoked names and credentials together. Grants do not count towards this limit.
pub const REVOCATIONS_MAX: usize = 4_096;
/// Maximum size of the encoded grants, including the empty ones. The rest of the configuration's 1 MiB for
/// access rules holds any [`REVOCATIONS_MAX`] revocations.
const GRANTS_BYTES_MAX: usize = 700 << 10;

/// The resource that an action accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// Information open to every user: the ring, the state of the nodes, or the user's own connection.
    Public,
    /// The bucket of this name, whether it exists or not.
    Bucket(&'a str),
    /// The Redis channels whose names have this text before their first colon.
    Channel(&'a str),
    /// All buckets, or other users. Never accessible to a confined user.
    Cluster,
}

/// The right that an action needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessRight<'a> {
    /// The minimum role.
    pub role: Role,
    /// The resource that the action accesses.
    pub resource: Resource<'a>,
}

impl<'a> AccessRight<'a> {
    /// The right that every valid credential has.
    pub const ANY_AUTHENTICATED_USER: Self = Self::new(Role::Read, Resource::Public);
    /// The right to read information about all buckets and users.
    pub const READ_ALL: Self = Self::new(Role::Read, Resource::Cluster);
    /// The right to change the cluster.
    pub const ADMIN: Self = Self::new(Role::Admin, Resource::Cluster);

    /// Returns the right to act on `resource` with `role`.
    #[must_use]
    pub const fn new(role: Role, resource: Resource<'a>) -> Self {
        Self { role, resource }
    }

    /// Returns the right to read a bucket.
    #[must_use]
    pub const fn read(bucket: &'a str) -> Self {
        Self::new(Role::Read, Resource::Bucket(bucket))
    }

    /// Returns the right to write to a bucket.
    #[must_use]
    pub const fn write(bucket: &'a str) -> Self {
        Self::new(Role::Write, Resource::Bucket(bucket))
    }

    /// Resolves a right on `BUCKET@ID`: reading needs read access to the bucket, and writing needs admin.
    fn map_generation_to_bucket_right(self) -> Self {
        let Resource::Bucket(name) = self.resource else {
            return self;
        };
        match split_generation_name(name) {
            Some((bucket, _)) if self.role == Role::Read => Self::read(bucket),
            Some(_) => Self::ADMIN,
            None => self,
        }
    }

    /// Returns the right that a request needs.
    #[must_use]
    pub fn required_for_request(request: &'a Request) -> Self {
        match request {
            Request::Put(write) | Request::Delete(write) => Self::write(&write.bucket),
            Request::WriteBatch(batch) if batch.has_restores() => Self::ADMIN,
            Request::WriteBatch(batch) => Self::write(&batch.bucket),
            Request::Get(get) => Self::read(&get.bucket),
            Request::Keys(keys) => Self::read(&keys.bucket),
            Request::Query(query) => Self::read(&query.bucket),
            Request::Wait(wait) => Self::read(wait.watched.bucket()),
            Request::Feed(feed) => Self::read(&feed.bucket),
            Request::Explain(explain) => Self::read(&explain.bucket),
            Request::Ring | Request::Status => Self::ANY_AUTHENTICATED_USER,
            Request::Bucket(request) => match &request.action {
                BucketRequest::List => Self::ANY_AUTHENTICATED_USER,
                BucketRequest::Show { name } => Self::read(name),
                BucketRequest::Change { .. } => Self::ADMIN,
            },
            Request::RingChange(request) if request.action == RingRequest::Transfers => {
                Self::ANY_AUTHENTICATED_USER
            }
            // The warnings in a ring plan reveal bucket names.
            Request::RingChange(request) if request.action.is_read_only() => Self::READ_ALL,
            Request::RingChange(_) | Request::Access(_) | Request::Restore(_) => Self::ADMIN,
            Request::Maintenance(request) => Self::required_for_maintenance(&request.action),
        }
    }

    /// Quarantined records may be deleted data, so only an administrator may list them.
    fn required_for_maintenance(request: &'a MaintenanceRequest) -> Self {
        match request {
            MaintenanceRequest::Repair { start: false, bucket } => {
                bucket.as_deref().map_or(Self::ANY_AUTHENTICATED_USER, Self::read)
            }
            MaintenanceRequest::Scrub { start: false }
            | MaintenanceRequest::Compact { start: false }
            | MaintenanceRequest::TransferShare { percent: None }
            | MaintenanceRequest::Hints => Self::ANY_AUTHENTICATED_USER,
            MaintenanceRequest::Repair { start: true, .. }
            | MaintenanceRequest::Scrub { start: true }
            | MaintenanceRequest::Compact { start: true }
            | MaintenanceRequest::Verify { .. }
            | MaintenanceRequest::Quarantine { .. }
            | MaintenanceRequest::Discard { .. }
            | MaintenanceRequest::TransferShare { percent: Some(_) }
            | MaintenanceRequest::Finalize
            | MaintenanceRequest::AcceptLoss { .. }
            | MaintenanceRequest::Top
            | MaintenanceRequest::Slow { .. }
            | MaintenanceRequest::Drain { .. } => Self::ADMIN,
        }
    }
}

/// The grants and revocations of a cluster, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessTable(AccessRules);

impl AccessTable {
    /// Decodes the table of a cluster configuration.
    pub(crate) fn from_config(config: &ClusterConfig) -> Result<Self, CatalogueDecodeError> {
        if config.access.is_empty() {
            return Ok(Self::default());
        }
        decode_body(&config.access).map(Self).map_err(|_| CatalogueDecodeError)
    }

    /// Encodes the table as it is stored in the cluster configuration.
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(&self.0)
    }

    /// Returns the entries of the table.
    #[must_use]
    pub const fn rules(&self) -> &AccessRules {
        &self.0
    }

    /// True if the principal's name or credential is revoked.
    #[must_use]
    pub fn is_revoked(&self, principal: &Principal) -> bool {
        principal.credential != CredentialId::None
            && (self.0.revoked_users.contains(&principal.name)
                || self.0.revoked_credentials.contains(&principal.credential))
    }

    /// True if the principal reaches only what is granted to its name: the name has ever had a grant, or the
    /// credential is scoped.
    #[must_use]
    pub fn is_confined(&self, principal: &Principal) -> bool {
        principal.scoped
            || (principal.credential != CredentialId::None
                && self.0.grants.contains_key(&principal.name))
    }

    /// True if the principal has the right.
    #[must_use]
    pub fn allows(&self, principal: &Principal, right: AccessRight<'_>) -> bool {
        let right = right.map_generation_to_bucket_right();
        right.role <= principal.role
            && !self.is_revoked(principal)
            && (!self.is_confined(principal) || self.is_granted(&principal.name, right))
    }

    fn is_granted(&self, user: &str, right: AccessRight<'_>) -> bool {
        match right.resource {
            Resource::Public => true,
            Resource::Cluster => false,
            Resource::Bucket(name) | Resource::Channel(name) => {
                self.0.grants.get(user).is_some_and(|grant| {
                    matches_any_pattern(&grant.write, name)
                        || (right.role == Role::Read && matches_any_pattern(&grant.read, name))
                })
            }
        }
    }

    /// Checks that the principal has the right.
    ///
    /// # Errors
    ///
    /// `denied`, with the user and the missing right.
    pub fn authorize(
        &self,
        principal: &Principal,
        right: AccessRight<'_>,
    ) -> Result<(), ErrorBody> {
        if self.allows(principal, right) {
            return Ok(());
        }
        let right = right.map_generation_to_bucket_right();
        let user = &principal.name;
        let needed = right.role.as_str();
        let message = if self.is_revoked(principal) {
            format!("the credential {} of {user:?} is revoked", principal.credential)
        } else if principal.role < right.role {
            let role = principal.role.as_str();
            format!("this request needs the role {needed}; {user:?} has the role {role}")
        } else if let Resource::Bucket(name) | Resource::Channel(name) = right.resource {
            let is_channel = matches!(right.resource, Resource::Channel(_));
            let kind = if is_channel { "channel" } else { "bucket" };
            let name: String = name.chars().take(BUCKET_NAME_BYTES_MAX).collect();
            format!(
                "{user:?} has no grant to {needed} {kind} {name:?}; an administrator can add \
                 one with `quorate access grant`"
            )
        } else {
            format!(
                "this request needs the role {needed} for the whole cluster; {user:?} is confined to its \
                 grant, so use the credential of a user who has never had one"
            )
        };
        Err(ErrorBody::new(ErrorCode::Denied, message))
    }

    /// Removes the buckets that a confined user may not read from a response about the cluster.
    pub fn hide_unauthorized_buckets(&self, principal: &Principal, response: &mut Response) {
        if !self.is_confined(principal) {
            return;
        }
        let may_read = |bucket: &str| self.allows(principal, AccessRight::read(bucket));
        match response {
            Response::Buckets(buckets) => buckets.retain(|bucket| may_read(&bucket.name)),
            Response::Status(status) => {
                for node in status.nodes.iter_mut().chain(&mut status.departed) {
                    node.building.retain(|build| may_read(&build.bucket));
                }
                status.under_replicated.take_if(|short| {
                    short.buckets.retain(|bucket| may_read(bucket));
                    short.buckets.is_empty()
                });
            }
            // These fields are free-form text, which may name any bucket.
            Response::RingChange(ring) => {
                ring.note.clear();
                ring.staged.clear();
            }
            Response::Got(_)
            | Response::Written(_)
            | Response::Keys(_)
            | Response::Query(_)
            | Response::Unchanged
            | Response::WriteBatch(_)
            | Response::Feed(_)
            | Response::Explained(_)
            | Response::Bucket(_)
            | Response::Ring(_)
            | Response::Maintenance(_)
            | Response::Plan(_)
            | Response::Error(_)
            | Response::Access(_) => {}
        }
    }

    /// Returns the table after a change.
    ///
    /// # Errors
    ///
    /// `invalid_argument` for a bad name or pattern; `conflict` for a grant to a revoked name, or if the
    /// table is full.
    pub fn with_change(&self, change: &AccessChange) -> Result<Self, ErrorBody> {
        let mut rules = self.0.clone();
        match change {
            AccessChange::Grant { user, grant } => {
                validate_user_name(user)?;
                validate_grant(grant)?;
                if rules.revoked_users.contains(user) && *grant != Grant::default() {
                    return Err(conflict_error(&format!(
                        "{user:?} is revoked. Choose a new name, or, if none of its credentials has leaked, \
                         run `quorate access reinstate {user} --not-leaked`"
                    )));
                }
                rules.grants.insert(user.clone(), grant.clone());
                if encode(&rules.grants).len() > GRANTS_BYTES_MAX {
                    return Err(conflict_error(
                        "the table of grants is full. Use prefixes, or reuse a name whose grant was removed",
                    ));
                }
            }
            AccessChange::Revoke { subject, .. } => match subject {
                Subject::User(user) => {
                    validate_user_name(user)?;
                    rules.grants.entry(user.clone()).and_modify(|grant| *grant = Grant::default());
                    rules.revoked_users.insert(user.clone());
                }
                Subject::Credential(CredentialId::None) => {
                    return Err(invalid_argument_error("invalid credential id"));
                }
                Subject::Credential(id) => {
                    rules.revoked_credentials.insert(*id);
                }
            },
            AccessChange::Reinstate(Subject::User(user)) => {
                rules.revoked_users.remove(user);
            }
            AccessChange::Reinstate(Subject::Credential(id)) => {
                rules.revoked_credentials.remove(id);
            }
        }
        if rules.grants.values().flat_map(bucket_patterns).count() > TOTAL_BUCKET_PATTERNS_MAX {
            return Err(conflict_error(&format!(
                "all grants together are limited to {TOTAL_BUCKET_PATTERNS_MAX} patterns. Use prefixes, or \
                 remove grants"
            )));
        }
        if rules.revoked_users.len() + rules.revoked_credentials.len() > REVOCATIONS_MAX {
            return Err(conflict_error(&format!(
                "a cluster keeps at most {REVOCATIONS_MAX} revocations. Remove those of expired \
                 credentials with `quorate access reinstate`"
            )));
        }
        Ok(Self(rules))
    }
}

/// Rejects a grant to the sender's own name. Also rejects a revocation of that name or of the sender's
/// credential, unless `even_own` is set.
pub fn check_self_lockout(sender: &Principal, change: &AccessChange) -> Result<(), ErrorBody> {
    if let AccessChange::Grant { user, .. } = change
        && *user == sender.name
    {
        return Err(invalid_argument_error(&format!(
            "this request is authenticated as user {user:?}, who could never administer the cluster again \
             after a grant. Give the application its own name: `quorate access grant NAME`"
        )));
    }
    let AccessChange::Revoke { subject, even_own: false } = change else {
        return Ok(());
    };
    let is_own = match subject {
        Subject::User(user) => *user == sender.name,
        Subject::Credential(id) => *id == sender.credential,
    };
    if is_own {
        return Err(invalid_argument_error(&format!(
            "this request is authenticated as {subject}, so the revocation would lock you out. \
             To proceed anyway, use `quorate access revoke --yes`"
        )));
    }
    Ok(())
}

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("writing to memory cannot fail")
}

fn matches_any_pattern(patterns: &[String], bucket: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => bucket.starts_with(prefix),
        None => bucket == pattern,
    })
}

fn bucket_patterns(grant: &Grant) -> impl Iterator<Item = &String> {
    grant.read.iter().chain(&grant.write)
}

/// Checks a user or bucket name. Both allow the same characters and length.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=BUCKET_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn validate_user_name(user: &str) -> Result<(), ErrorBody> {
    if is_valid_name(user) {
        return Ok(());
    }
    Err(invalid_argument_error(&format!(
        "a user name must be 1 to {BUCKET_NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
    )))
}

fn validate_grant(grant: &Grant) -> Result<(), ErrorBody> {
    if bucket_patterns(grant).count() > GRANT_PATTERNS_MAX {
        return Err(invalid_argument_error(&format!(
            "a grant can have at most {GRANT_PATTERNS_MAX} patterns"
        )));
    }
    let is_pattern =
        |text: &str| text == "*" || is_valid_name(text.strip_suffix('*').unwrap_or(text));
    match bucket_patterns(grant).find(|text| !is_pattern(text)) {
        None => Ok(()),
        Some(text) => Err(invalid_argument_error(&format!(
            "a pattern must be a bucket name, or a prefix with one `*` at its end, not {:?}",
            format!("{text:.80}")
        ))),
    }
}

fn invalid_argument_error(why: &str) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, format!("nothing was changed: {why}"))
}

fn conflict_error(why: &str) -> ErrorBody {
    ErrorBody::new(ErrorCode::Conflict, format!("nothing was changed: {why}"))
}
