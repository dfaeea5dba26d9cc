//! `quorate access`: grants buckets to users, revokes credentials, and lists both.

use std::path::{Path, PathBuf};

use quorate_client::Client;
use quorate_server::{text::rfc3339, user::certificate_id};
use quorate_wire::{AccessChange, AccessReply, CredentialId, Grant, Subject};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;

use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::{
        output::Out,
        table::{Column::Left, table},
    },
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AccessCommand {
    /// Replace the buckets that a user's scoped credentials may use; without a pattern, remove them all.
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
    /// End the access of a user, a token or a certificate, on all nodes.
    #[command(after_help = examples(&[
        "access revoke shop",
        "access revoke --id 5f0c1e9a7b3d2c48",
        "access revoke --cert shop/client.pem",
    ]))]
    Revoke {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Revoke even the credential that this command uses.
        #[arg(long)]
        yes: bool,
    },
    /// Take a revocation back. All old credentials that it has stopped work again.
    #[command(after_help = examples(&["access reinstate shop"]))]
    Reinstate(SubjectArgs),
    /// Show grants, revocations, and the credentials that have connections.
    #[command(after_help = examples(&["access list"]))]
    List,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SubjectArgs {
    /// A user: all tokens and certificates with this name, also future ones.
    name: Option<String>,
    /// One token or certificate, by the id that `tls token` and `access list` show.
    #[arg(long)]
    id: Option<CredentialId>,
    /// The certificate in this PEM file, and its renewals.
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
}

impl SubjectArgs {
    fn subject(&self) -> Result<Subject, Failure> {
        Ok(match (&self.cert, self.id) {
            (Some(file), _) => Subject::Credential(id_in(file)?),
            (None, Some(id)) => Subject::Credential(id),
            (None, None) => Subject::User(self.name.clone().unwrap_or_default()),
        })
    }
}

fn id_in(file: &Path) -> Result<CredentialId, Failure> {
    let bad = |why: &str| Failure::usage(format!("{}: {why}; nothing was changed", file.display()));
    let certificate = CertificateDer::from_pem_file(file)
        .map_err(|error| bad(&format!("no certificate can be read ({error})")))?;
    // Revoking the CA's certificate by mistake would succeed, and end no access.
    quorate_client::tls::Identity::of(&certificate)
        .ok()
        .and_then(|_| certificate_id(&certificate))
        .ok_or_else(|| bad("this is not the certificate of a user or a node"))
}

impl AccessCommand {
    pub(super) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let change = match self {
            Self::List => return list(&client.admin().access().await?, out),
            Self::Grant { name, read, write } => AccessChange::Grant {
                user: name.clone(),
                grant: Grant {
                    read: read.clone(),
                    write: write.clone(),
                },
            },
            Self::Revoke { subject, yes } => AccessChange::Revoke {
                subject: subject.subject()?,
                even_own: *yes,
            },
            Self::Reinstate(subject) => AccessChange::Reinstate(subject.subject()?),
        };
        let unconfirmed = client
            .admin()
            .change_access(change.clone())
            .await?
            .unconfirmed;
        let (mut json, done) = match change {
            AccessChange::Grant {
                user,
                grant: Grant { read, write },
            } => (
                json!({ "user": user, "read": read, "write": write }),
                format!(
                    "granted to {user}: write {}; read {}",
                    listed(&write),
                    listed(&read)
                ),
            ),
            AccessChange::Revoke { subject, .. } => {
                (json!({ "revoked": subject }), format!("revoked {subject}"))
            }
            AccessChange::Reinstate(subject) => (
                json!({ "reinstated": subject }),
                format!("reinstated {subject}"),
            ),
        };
        json["unconfirmed"] = json!(unconfirmed);
        out.answer(json, || {
            let spread = if unconfirmed.is_empty() {
                "all nodes have confirmed".to_owned()
            } else {
                format!(
                    "not confirmed by {}: the old rules hold there until the other nodes are reached",
                    listed(&unconfirmed)
                )
            };
            vec![done, spread]
        })
    }
}

fn listed(words: &[String]) -> String {
    if words.is_empty() {
        return "-".to_owned();
    }
    words.join(", ")
}

fn list(reply: &AccessReply, out: &mut Out) -> Result<(), Failure> {
    let rules = &reply.rules;
    let mut json = json!(rules);
    json["in_use"] = json!(reply.in_use);
    json["silent"] = json!(reply.unconfirmed);
    out.answer(json, || {
        let grants = rules
            .grants
            .iter()
            .map(|(user, grant)| [user.clone(), listed(&grant.write), listed(&grant.read)]);
        let mut lines = table(["GRANTED TO", "WRITE", "READ"].map(Left), grants);
        let users: Vec<_> = rules.revoked_users.iter().cloned().collect();
        let ids: Vec<_> = rules
            .revoked_credentials
            .iter()
            .map(ToString::to_string)
            .collect();
        lines.extend([
            String::new(),
            format!("revoked users: {}", listed(&users)),
            format!("revoked credentials: {}", listed(&ids)),
            String::new(),
        ]);
        let in_use = reply.in_use.iter().map(|used| {
            [
                used.user.clone(),
                used.id.to_string(),
                used.role.clone(),
                if used.scoped { "granted" } else { "all" }.to_owned(),
                used.expires.map_or_else(
                    || "never".to_owned(),
                    |at| rfc3339(at.saturating_mul(1_000)),
                ),
                used.node.clone(),
                used.connections.to_string(),
            ]
        });
        let columns = [
            "IN USE BY",
            "ID",
            "ROLE",
            "BUCKETS",
            "EXPIRES",
            "NODE",
            "CONNECTIONS",
        ];
        lines.extend(table(columns.map(Left), in_use));
        if !reply.unconfirmed.is_empty() {
            lines.push(format!("no answer from {}", listed(&reply.unconfirmed)));
        }
        lines
    })
}
