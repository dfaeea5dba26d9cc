//! `quorate access`: grants buckets to users, revokes credentials, and lists both.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::Client;
use quorate_server::{
    access::{bearer_token, user::certificate_id},
    view::text_formats::rfc3339,
};
use quorate_wire::{AccessChange, AccessReply, CredentialId, ErrorCode, Grant, Subject};
use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject as _},
};
use serde_json::json;
use tokio::time::timeout;

use crate::cli::{
    failure::Failure,
    help_examples::examples,
    terminal::{
        output::CommandOutput,
        table::{Column::Left, format_table},
    },
};

/// A lower bound on the length of an access token: the size of its signature.
const TOKEN_BYTES_MIN: usize = 64;
/// The timeout of the lookups that check for a mistyped name, so that they cannot block a revocation.
const TYPO_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AccessCommand {
    /// Set the buckets that a user's scoped credentials can access, replacing earlier grants.
    /// Without a pattern, remove all of the user's grants.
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
    /// Revoke a user, a token or a certificate on all nodes.
    #[command(after_help = examples(&[
        "access revoke shop",
        "access revoke --id 5f0c1e9a7b3d2c48",
        "access revoke --cert shop/client.pem",
    ]))]
    Revoke {
        #[command(flatten)]
        subject: RevocationTargetArgs,
        /// Revoke even the credential that this command uses, or a user whose name looks like an id.
        #[arg(long)]
        yes: bool,
    },
    /// Undo a revocation. All credentials that it blocked become valid again.
    #[command(after_help = examples(&["access reinstate shop"]))]
    Reinstate(RevocationTargetArgs),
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
    fn revocation_target(&self) -> Result<Subject, Failure> {
        let name = self.name.as_deref().unwrap_or_default().trim();
        if name.starts_with(bearer_token::TOKEN_PREFIX) && name.len() > TOKEN_BYTES_MIN {
            let id = bearer_token::unverified_token_id(name);
            return id.map(Subject::Credential).ok_or_else(|| {
                Failure::usage(
                    "the token is incomplete or malformed; nothing was changed. Specify the whole \
                     token, its id with --id, or the name of its user",
                )
            });
        }
        Ok(match (&self.cert, self.id) {
            (Some(file), _) => Subject::Credential(read_certificate_id(file)?),
            (None, Some(id)) => Subject::Credential(id),
            (None, None) => Subject::User(self.name.clone().unwrap_or_default()),
        })
    }
}

fn read_certificate_id(file: &Path) -> Result<CredentialId, Failure> {
    let bad = |why: &str| Failure::usage(format!("{}: {why}; nothing was changed", file.display()));
    let mut ids = BTreeSet::new();
    let unreadable =
        |error: pem::Error| bad(&format!("cannot read a certificate from the file ({error})"));
    for certificate in CertificateDer::pem_file_iter(file).map_err(unreadable)? {
        let certificate = certificate.map_err(unreadable)?;
        // Skip CA certificates: revoking one by mistake would succeed, but lock nobody out.
        if quorate_client::tls::Identity::of(&certificate).is_ok() {
            ids.extend(certificate_id(&certificate));
        }
    }
    if ids.len() > 1 {
        let all: Vec<_> = ids.iter().map(ToString::to_string).collect();
        let all = comma_list(&all);
        return Err(bad(&format!(
            "the file contains several certificates; revoke each one with --id: {all}"
        )));
    }
    ids.pop_first().ok_or_else(|| bad("this is not the certificate of a user or a node"))
}

/// Returns a warning if `name` may not be a user. Rejects a credential id, unless `is_confirmed`.
///
/// An unknown name is not an error, because the cluster has no list of issued credentials.
async fn unknown_user_warning(
    client: &Client,
    name: &str,
    is_confirmed: bool,
) -> Result<Option<String>, Failure> {
    if !is_confirmed && name.parse::<CredentialId>().is_ok_and(|id| id != CredentialId::None) {
        return Err(Failure::usage(format!(
            "{name} looks like an id; nothing was changed: use --id {name}, or --yes if it is a user's name"
        )));
    }
    let admin = client.admin();
    let (status, access) = tokio::join!(
        timeout(TYPO_CHECK_TIMEOUT, admin.status()),
        timeout(TYPO_CHECK_TIMEOUT, admin.access())
    );
    let (Ok(Ok(status)), Ok(Ok(access))) = (status, access) else {
        return Ok(Some(format!(
            "could not check that {name} is a user; to revoke a node, use --cert"
        )));
    };
    if status.nodes.iter().any(|node| node.name == name) {
        return Ok(Some(format!(
            "the node {name} is NOT revoked, only users of that name; revoke its node.pem with --cert"
        )));
    }
    let is_known = access.rules.grants.contains_key(name)
        || access.rules.revoked_users.contains(name)
        || access.in_use.iter().any(|used| used.user == name);
    Ok((!is_known).then(|| {
        format!(
            "no grant or connection of {name} was found; if the name is wrong, undo this with \
             `access reinstate {name}` and look up the name with `access list`"
        )
    }))
}

/// Returns a warning if the id is neither in use nor revoked. The cluster has no list of issued credentials.
async fn unknown_credential_warning(client: &Client, id: CredentialId) -> Option<String> {
    let is_known = matches!(
        timeout(TYPO_CHECK_TIMEOUT, client.admin().access()).await,
        Ok(Ok(access)) if access.rules.revoked_credentials.contains(&id)
            || access.in_use.iter().any(|used| used.id == id)
    );
    (!is_known).then(|| {
        format!(
            "no connection with the id {id} was found, so it is unknown whether this credential exists. If \
             the id is mistyped, the intended credential still works; compare it with `access list`"
        )
    })
}

/// Returns a warning if the cluster has no revocation of `subject` to undo.
async fn not_revoked_warning(client: &Client, subject: &Subject) -> Option<String> {
    let access = timeout(TYPO_CHECK_TIMEOUT, client.admin().access()).await;
    let rules = access.ok()?.ok()?.rules;
    let is_revoked = match subject {
        Subject::User(name) => rules.revoked_users.contains(name),
        Subject::Credential(id) => rules.revoked_credentials.contains(id),
    };
    (!is_revoked).then(|| {
        format!(
            "the cluster had not revoked {subject}; check the spelling, and revoked_tokens in each node.toml"
        )
    })
}

/// Extends the error of a failed revocation with advice on how to revoke without a majority.
fn with_revocation_advice(mut failure: Failure, change: &AccessChange) -> Failure {
    if let AccessChange::Revoke { subject, .. } = change
        && !matches!(failure.code, ErrorCode::Denied | ErrorCode::InvalidArgument)
    {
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
        let change = match self {
            Self::List => return print_access_rules(&client.admin().access().await?, out),
            Self::Grant { name, read, write } => AccessChange::Grant {
                user: name.clone(),
                grant: Grant { read: read.clone(), write: write.clone() },
            },
            Self::Revoke { subject, yes } => {
                AccessChange::Revoke { subject: subject.revocation_target()?, even_own: *yes }
            }
            Self::Reinstate(subject) => AccessChange::Reinstate(subject.revocation_target()?),
        };
        let warning =
            if let AccessChange::Revoke { subject: Subject::User(name), even_own } = &change {
                Box::pin(unknown_user_warning(client, name, *even_own)).await?
            } else if let Self::Revoke { subject, .. } = self
                && subject.cert.is_none()
                && let Subject::Credential(id) = subject.revocation_target()?
            {
                Box::pin(unknown_credential_warning(client, id)).await
            } else if let AccessChange::Reinstate(subject) = &change {
                Box::pin(not_revoked_warning(client, subject)).await
            } else {
                None
            };
        let unconfirmed = client
            .admin()
            .change_access(change.clone())
            .await
            .map_err(|error| with_revocation_advice(error.into(), &change))?
            .unconfirmed;
        let (mut json, done) = match change {
            AccessChange::Grant { user, grant: Grant { read, write } } => (
                json!({ "user": user, "read": read, "write": write }),
                format!(
                    "granted to {user}: write {}; read {}",
                    comma_list(&write),
                    comma_list(&read)
                ),
            ),
            AccessChange::Revoke { subject, .. } => {
                (json!({ "revoked": subject }), format!("revoked {subject}"))
            }
            AccessChange::Reinstate(subject) => (
                json!({ "reinstated": subject }),
                match subject {
                    Subject::User(_) => {
                        format!("reinstated {subject}; its scoped credentials need a new grant")
                    }
                    Subject::Credential(_) => format!("reinstated {subject}"),
                },
            ),
        };
        json["unconfirmed"] = json!(unconfirmed);
        if let Some(warning) = &warning {
            json["warning"] = json!(warning);
        }
        out.print(json, || {
            let confirmation = if unconfirmed.is_empty() {
                "all nodes have confirmed".to_owned()
            } else {
                format!(
                    "not confirmed by {}: these nodes enforce the old rules until they can reach \
                     the rest of the cluster",
                    comma_list(&unconfirmed)
                )
            };
            let mut lines = vec![done, confirmation];
            lines.extend(warning.map(|text| format!("warning: {text}")));
            lines
        })
    }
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
