//! `quorate tls`: the commands for the cluster's CA, for certificates and for tokens.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_view::text_formats::{parse_duration, parse_ttl, rfc3339};
use serde_json::json;

use super::{
    kubernetes_secret::SecretArgs,
    pki::{
        CredentialUserArgs, create_ca, issue_client_certificate, issue_node_certificate,
        issue_token, renew_certificates, warn_about_weak_keys,
    },
    rotate_ca::RotateCommand,
};
use crate::{
    cluster::access::issued_credentials::record_and_describe,
    failure::Failure,
    help_examples::examples,
    terminal::output::{OutputFormat, print_line, print_to_stderr},
};

/// Make certificates.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TlsCommand {
    /// Create the id, secret and certificate authority (CA) of a new cluster.
    #[command(after_help = examples(&["tls ca --out pki"]))]
    Ca {
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// Name of the cluster, for display only.
        #[arg(long, default_value = "quorate")]
        cluster_name: String,
        /// How long the CA's certificate is valid, for example 3650d; ten years if not
        /// given.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Create a node certificate. `quorate init --add` also writes the node's configuration.
    #[command(after_help = examples(&["tls node --ca pki --host 10.0.0.1 --name n1 --out n1/tls"]))]
    Node {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        /// Host name or address of the node; may be given several times.
        #[arg(long, required = true)]
        host: Vec<String>,
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// Name of the node. If not given, it is NAME for an --out that ends in NAME or NAME/tls.
        #[arg(long)]
        name: Option<String>,
        /// How long the certificate is valid, for example 365d; five years if not given. It never
        /// outlasts the CA's certificate.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Create a client certificate.
    #[command(after_help = examples(&["tls client --ca pki --role write --out app"]))]
    Client {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        #[command(flatten)]
        user: CredentialUserArgs,
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// How long the certificate is valid, for example 365d; five years if not given. It never
        /// outlasts the CA's certificate.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Renew certificates: same name, same key, later expiry.
    ///
    /// Afterwards send SIGHUP to the node, so that it reads its certificate again. A certificate from an
    /// earlier CA also gets a new key. Keys that `tls rotate` should replace are named.
    #[command(after_help = examples(&["tls renew --ca pki n1", "tls renew --ca pki"]))]
    Renew {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        /// Directories that `tls node` or `tls client` wrote; without any, the CA's own
        /// certificate is renewed.
        dirs: Vec<PathBuf>,
        /// How long the renewed certificates are valid; the default is the same as for new
        /// certificates.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Replace the CA and the keys of nodes and clients in three steps, without downtime.
    ///
    /// After each step, copy the directories to their nodes and clients, send SIGHUP to every node,
    /// and restart every client. Only then run the next step.
    #[command(subcommand)]
    Rotate(RotateCommand),
    /// Print one Kubernetes Secret with the certificates and keys of nodes, for the Helm chart.
    #[command(after_help = examples(&["tls secret --name orders cluster/orders-0/tls"]))]
    Secret(SecretArgs),
    /// Create a bearer token for HTTP and Redis. Every node of the cluster accepts it.
    #[command(after_help = examples(&["tls token --ca pki --role read --expires 30d"]))]
    Token {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        #[command(flatten)]
        user: CredentialUserArgs,
        /// How long the token is valid, for example 30d, or `never`.
        #[arg(long, value_parser = parse_ttl, default_value = "never")]
        expires: u64,
    },
}

impl TlsCommand {
    pub(crate) fn run(self, format: OutputFormat) -> Result<(), Failure> {
        let (out, issued) = match self {
            Self::Ca { out, cluster_name, expires } => {
                let issued = create_ca(&out, &cluster_name, expires)?;
                (out, issued)
            }
            Self::Node { ca, host, out, name, expires } => {
                let name = name.map_or_else(|| name_from_dir(&out), Ok)?;
                let issued = issue_node_certificate(&ca, &host, &out, &name, expires)?;
                if format == OutputFormat::Table {
                    print_line(&format!("issued a certificate for node {name}"))?;
                }
                (out, issued)
            }
            Self::Client { ca, user, out, expires } => {
                let issued = issue_client_certificate(&ca, &user, &out, expires)?;
                record_and_describe(user.user_name(), user.scoped, None);
                (out, issued)
            }
            Self::Renew { ca, dirs, expires } => {
                renew_certificates(&ca, &dirs, expires, format)?;
                return warn_about_weak_keys(&ca, &dirs);
            }
            Self::Rotate(step) => return step.run(format),
            Self::Secret(secret) => return secret.run(),
            Self::Token { ca, user, expires } => {
                let until =
                    (expires > 0).then(|| SystemTime::now() + Duration::from_millis(expires));
                let until = until.map(|until| until.duration_since(UNIX_EPOCH));
                let until = until
                    .transpose()
                    .map_err(|_| Failure::usage("the system clock is set to before 1970"))?;
                let token = issue_token(&ca, &user, until.map(|until| until.as_secs()))?;
                record_and_describe(user.user_name(), user.scoped, Some(token.id));
                // Without the other files of the CA, there is nothing to rotate here.
                let _ = warn_about_weak_keys(&ca, &[]);
                return match format {
                    OutputFormat::Json => {
                        let json = json!({
                            "token": token.text, "id": token.id.to_string(),
                            "role": user.role, "name": user.user_name(), "scoped": user.scoped,
                            "expires": until.map(|until| rfc3339(until.as_secs() * 1_000)),
                        });
                        print_line(&json.to_string())
                    }
                    OutputFormat::Table => {
                        print_to_stderr(&format!(
                            "id {}, for `quorate access revoke --id`",
                            token.id
                        ));
                        print_line(&token.text)
                    }
                };
            }
        };
        issued.print(&out, format)
    }
}

fn name_from_dir(out: &Path) -> Result<String, Failure> {
    let home = if out.ends_with("tls") { out.parent() } else { Some(out) };
    let name = home.and_then(Path::file_name).and_then(|name| name.to_str());
    let name = name.map(ToOwned::to_owned);
    name.ok_or_else(|| Failure::usage("cannot derive a name from --out; specify one with --name"))
}
