//! `quorate access`: grants buckets to users, revokes credentials, and lists both.

pub(crate) mod issued_credentials;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use quorate_client::{
    Client,
    tls::{Identity, Role},
};
use quorate_ring::ClusterVersion;
use quorate_server::access::{bearer_token, user::certificate_id};
use quorate_view::text_formats::rfc3339;
use quorate_wire::{
    AccessChange, AccessReply, AccessRules, CredentialId, ErrorCode, Grant, Subject,
};
use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject as _},
};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::{
        output::{CommandOutput, print_to_stderr},
        table::{Column::Left, format_table},
    },
};

/// A lower bound on the length of an access token: the size of its signature.
const TOKEN_BYTES_MIN: usize = 64;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AccessCommand {
    /// Confine a user to these buckets, with any credential. Replaces the user's earlier grant.
    ///
    /// Without a pattern, the user reaches no bucket. A user who has had a grant stays confined for good.
    /// Succeeds once all nodes have confirmed the grant.
    #[command(after_help = examples(&["access grant shop --write 'shop-*' --read prices"]))]
    Grant {
        /// The name in the user's tokens and certificates.
        name: String,
        /// Buckets to read: a name, or a prefix with `*`.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        read: Vec<String>,
        /// Buckets to read and write: a name, or a prefix with `*`.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        write: Vec<String>,
    },
    /// Revoke a user, a token or a certificate. Succeeds once all nodes have confirmed it.
    #[command(after_help = examples(&[
        "access revoke shop",
        "access revoke --id 5f0c1e9a7b3d2c48",
        "access revoke --cert shop/client.pem",
    ]))]
    Revoke {
        #[command(flatten)]
        subject: RevocationTargetArgs,
        /// Revoke even the credential that this command uses, or a name or id that appears to be mistyped.
        #[arg(long)]
        yes: bool,
    },
    /// Undo a revocation. All credentials that it blocked become valid again.
    #[command(after_help = examples(&["access reinstate shop --not-leaked"]))]
    Reinstate {
        #[command(flatten)]
        subject: RevocationTargetArgs,
        /// Confirm that none of the user's tokens and certificates has leaked. Required for a user.
        #[arg(long)]
        not_leaked: bool,
    },
    /// Show grants, revocations, and the credentials of connected clients.
    #[command(after_help = examples(&["access list"]))]
    List,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct RevocationTargetArgs {
    /// A token, or a user. A user covers all tokens and certificates with that name, including future
    /// ones.
    #[arg(value_name = "NAME|TOKEN")]
    name: Option<String>,
    /// One token or certificate, by the id that `tls token` and `access list` show.
    #[arg(long)]
    id: Option<CredentialId>,
    /// The certificate in this PEM file, and its renewals.
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
}

impl RevocationTargetArgs {
    /// Returns the subject, and the name of the node if it is a node's certificate.
    fn revocation_target(&self, cluster: u128) -> Result<(Subject, Option<String>), Failure> {
        if let Some(file) = &self.cert {
            let (id, owner) = read_certificate(file, cluster)?;
            return Ok((Subject::Credential(id), (owner.role == Role::Node).then_some(owner.name)));
        }
        let name = self.name.as_deref().unwrap_or_default().trim();
        let subject = if let Some(id) = self.id {
            Subject::Credential(id)
        } else if name.starts_with(bearer_token::TOKEN_PREFIX) && name.len() > TOKEN_BYTES_MIN {
            bearer_token::unverified_token_id(name).map(Subject::Credential).ok_or_else(|| {
                Failure::usage(
                    "the token is incomplete or malformed; nothing was changed. Specify the whole \
                     token, its id with --id, or the name of its user",
                )
            })?
        } else {
            Subject::User(name.to_owned())
        };
        Ok((subject, None))
    }
}

fn read_certificate(file: &Path, cluster: u128) -> Result<(CredentialId, Identity), Failure> {
    let bad = |why: &str| Failure::usage(format!("{}: {why}; nothing was changed", file.display()));
    let mut found = BTreeMap::new();
    let unreadable =
        |error: pem::Error| bad(&format!("cannot read a certificate from the file ({error})"));
    for certificate in CertificateDer::pem_file_iter(file).map_err(unreadable)? {
        let certificate = certificate.map_err(unreadable)?;
        // Skip CA certificates: revoking one by mistake would succeed, but lock nobody out.
        found.extend(certificate_id(&certificate).zip(Identity::of(&certificate).ok()));
    }
    if found.len() > 1 {
        let all: Vec<_> = found.keys().map(ToString::to_string).collect();
        let all = comma_list(&all);
        return Err(bad(&format!(
            "the file contains several certificates; revoke each one with --yes --id: {all}"
        )));
    }
    match found.pop_first() {
        Some((id, owner)) if owner.cluster == cluster => Ok((id, owner)),
        Some(_) => {
            Err(bad("the certificate is of another cluster; select that one with --profile"))
        }
        None => Err(bad("this is not the certificate of a user or a node")),
    }
}

fn is_revoked(rules: &AccessRules, subject: &Subject) -> bool {
    match subject {
        Subject::User(name) => rules.revoked_users.contains(name),
        Subject::Credential(id) => rules.revoked_credentials.contains(id),
    }
}

/// True if this machine or the cluster has seen the name or id. Otherwise it may be mistyped.
fn is_known(AccessReply { rules, in_use, .. }: &AccessReply, subject: &Subject) -> bool {
    let is_used = match subject {
        Subject::User(name) => {
            rules.grants.contains_key(name) || in_use.iter().any(|used| used.user == *name)
        }
        Subject::Credential(id) => in_use.iter().any(|used| used.id == *id),
    };
    is_used || is_revoked(rules, subject) || issued_credentials::was_issued_here(subject)
}

/// Rejects an unknown name or id. If it is mistyped, its revocation would succeed, and lock nobody out.
async fn check_is_known(client: &Client, subject: &Subject) -> Result<(), Failure> {
    if issued_credentials::was_issued_here(subject)
        || is_known(&client.admin().access().await?, subject)
    {
        return Ok(());
    }
    let advice = match subject {
        Subject::User(name) if name.parse::<CredentialId>().is_ok() => {
            format!("If this is an id, use `quorate access revoke --id {name}`")
        }
        Subject::User(name) if is_node(client, name).await => {
            format!(
                "To revoke the node {name}, use `quorate access revoke --cert` with its node.pem"
            )
        }
        Subject::User(_) | Subject::Credential(_) => {
            "Check the spelling with `quorate access list`".to_owned()
        }
    };
    Err(Failure::usage(format!(
        "{subject} has no grant or connection, and was not issued on this machine; nothing was revoked. \
         {advice}. To revoke it anyway, add --yes"
    )))
}

async fn is_node(client: &Client, name: &str) -> bool {
    let status = client.admin().status().await;
    status.is_ok_and(|status| status.nodes.iter().any(|node| node.name == name))
}

/// Extends the error of a failed revocation with advice on how to revoke without a majority.
fn with_revocation_advice(mut failure: Failure, subject: &Subject) -> Failure {
    if !matches!(failure.code, ErrorCode::Denied | ErrorCode::InvalidArgument) {
        let ids = match subject {
            Subject::Credential(id) => format!("\"{id}\""),
            Subject::User(name) => format!(
                "the credential ids of {name} (printed by `tls token` when it creates a token, \
                 and by `access revoke --cert FILE` when it tries to revoke a certificate; \
                 `access list` may not show them all)"
            ),
        };
        failure.message = format!(
            "{}; to revoke access while no majority is available, add {ids} to revoked_tokens in \
             each node.toml, and send SIGHUP to the nodes",
            failure.message
        );
    }
    failure
}

impl AccessCommand {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        match self {
            Self::List => print_access_rules(&client.admin().access().await?, out),
            Self::Grant { name, read, write } => {
                let grant = Grant { read: read.clone(), write: write.clone() };
                let is_upgrading =
                    client.admin().status().await?.cluster_version < ClusterVersion::V5;
                let known = client.admin().access().await?;
                if !is_known(&known, &Subject::User(name.clone())) {
                    print_to_stderr(&format!(
                        "note: {name} has no connection, and no credential from this machine. If it has \
                         one already, check the spelling: a user without a grant reaches every bucket"
                    ));
                }
                let change = AccessChange::Grant { user: name.clone(), grant };
                let reply = client.admin().change_access(change).await?;
                require_confirmed(&format!("grant to {name}"), &reply.unconfirmed, "stop them")?;
                let json = json!({ "user": name, "read": read, "write": write });
                let (read, write) = (comma_list(read), comma_list(write));
                let mut lines = vec![format!("granted to {name}: write {write}; read {read}")];
                if is_upgrading {
                    lines.push(
                        "nodes that still run 0.6.0 confine only scoped credentials".to_owned(),
                    );
                }
                print_change(json, lines, &[], out)
            }
            Self::Revoke { subject, yes } => Box::pin(revoke(client, subject, *yes, out)).await,
            Self::Reinstate { subject, not_leaked } => {
                let (subject, _) = subject.revocation_target(client.cluster())?;
                Box::pin(reinstate(client, subject, *not_leaked, out)).await
            }
        }
    }
}

async fn revoke(
    client: &Client,
    target: &RevocationTargetArgs,
    is_confirmed: bool,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let (subject, node) = target.revocation_target(client.cluster())?;
    let with_advice = |failure| with_revocation_advice(failure, &subject);
    let is_typed = target.id.is_some() || matches!(subject, Subject::User(_));
    if is_typed && !is_confirmed {
        check_is_known(client, &subject).await.map_err(with_advice)?;
    }
    let change = AccessChange::Revoke { subject: subject.clone(), even_own: is_confirmed };
    let reply = client.admin().change_access(change).await;
    let mut unconfirmed = reply.map_err(|error| with_advice(error.into()))?.unconfirmed;
    // A node that has been locked out cannot confirm that.
    unconfirmed.retain(|name| Some(name) != node.as_ref());
    let remedy = "stop them, or use revoked_tokens in their node.toml";
    require_confirmed(&format!("revocation of {subject}"), &unconfirmed, remedy)?;
    print_change(json!({ "revoked": subject }), vec![format!("revoked {subject}")], &[], out)
}

/// Fails if some nodes still allow what `change` may have taken away.
fn require_confirmed(change: &str, unconfirmed: &[String], remedy: &str) -> Result<(), Failure> {
    if unconfirmed.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the {change} is committed, but not yet in force on {}. Those nodes apply it when they reach the \
         cluster again; repeat this command to check. Until then, {remedy}",
        comma_list(unconfirmed)
    );
    let details = json!({ "unconfirmed": unconfirmed });
    Err(Failure { details, ..Failure::new(ErrorCode::UnknownOutcome, message) })
}

async fn reinstate(
    client: &Client,
    subject: Subject,
    has_not_leaked: bool,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let rules = client.admin().access().await?.rules;
    if !is_revoked(&rules, &subject) {
        let warning = format!(
            "the cluster had not revoked {subject}; check the spelling, and revoked_tokens in each node.toml"
        );
        let json = json!({ "reinstated": subject, "unconfirmed": [], "warning": warning });
        return out.print(json, || vec![format!("warning: {warning}")]);
    }
    let mut lines = vec![format!("reinstated {subject}")];
    if let Subject::User(name) = &subject {
        if !has_not_leaked {
            return Err(Failure::usage(format!(
                "all old tokens and certificates of {name} would be valid again; nothing was changed. Give \
                 the application a new name with `quorate access grant` and `quorate tls token`. If none \
                 has leaked, or each leaked one is revoked by its id, add --not-leaked"
            )));
        }
        if rules.grants.contains_key(name) {
            lines.push(format!("{name} reaches no bucket until it gets a new grant"));
        }
    }
    let reply = client.admin().change_access(AccessChange::Reinstate(subject.clone())).await?;
    print_change(json!({ "reinstated": subject }), lines, &reply.unconfirmed, out)
}

fn print_change(
    mut json: Value,
    mut lines: Vec<String>,
    unconfirmed: &[String],
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    json["unconfirmed"] = json!(unconfirmed);
    lines.push(if unconfirmed.is_empty() {
        "all nodes have confirmed".to_owned()
    } else {
        format!(
            "not confirmed by {}: these nodes enforce the old rules until they can reach the rest of the \
             cluster",
            comma_list(unconfirmed)
        )
    });
    out.print(json, || lines)
}

fn comma_list(words: &[String]) -> String {
    if words.is_empty() {
        return "-".to_owned();
    }
    words.join(", ")
}

fn print_access_rules(reply: &AccessReply, out: &mut CommandOutput) -> Result<(), Failure> {
    let rules = &reply.rules;
    let mut json = json!(rules);
    json["in_use"] = json!(reply.in_use);
    json["silent"] = json!(reply.unconfirmed);
    out.print(json, || {
        let grants = rules
            .grants
            .iter()
            .map(|(user, grant)| [user.clone(), comma_list(&grant.write), comma_list(&grant.read)]);
        let mut lines = format_table(["GRANTED TO", "WRITE", "READ"].map(Left), grants);
        let users: Vec<_> = rules.revoked_users.iter().cloned().collect();
        let ids: Vec<_> = rules.revoked_credentials.iter().map(ToString::to_string).collect();
        lines.extend([
            String::new(),
            format!("revoked users: {}", comma_list(&users)),
            format!("revoked credentials: {}", comma_list(&ids)),
            String::new(),
        ]);
        let in_use = reply.in_use.iter().map(|used| {
            [
                used.user.clone(),
                used.id.to_string(),
                used.role.clone(),
                if used.scoped { "granted" } else { "all" }.to_owned(),
                used.expires
                    .map_or_else(|| "never".to_owned(), |at| rfc3339(at.saturating_mul(1_000))),
                used.node.clone(),
                used.connections.to_string(),
            ]
        });
        let columns = ["IN USE BY", "ID", "ROLE", "BUCKETS", "EXPIRES", "NODE", "CONNECTIONS"];
        lines.extend(format_table(columns.map(Left), in_use));
        if !reply.unconfirmed.is_empty() {
            lines.push(format!("no response from {}", comma_list(&reply.unconfirmed)));
        }
        lines
    })
}
