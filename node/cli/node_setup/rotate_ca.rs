//! `quorate tls rotate`: replaces the CA of a running cluster, and the keys of its nodes and clients.
//!
//! All nodes and clients first trust the new CA, then switch to certificates from it, and only then stop
//! trusting the old CA. Any two parties therefore accept each other while they are at most one step apart.
//! The cluster id in `cluster.toml` does not change.
//!
//! | after | `ca.pem` | `ca.key` | `next.key` |
//! |---|---|---|---|
//! | `trust` | old and new | old | new |
//! | `sign` | old and new | new | |
//! | `retire` | new | new | |
//!
//! A step that was interrupted can be repeated.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_bulk::files::replace_file;
use quorate_server::access::bearer_token::SigningKey;
use quorate_view::text_formats::{hex, parse_duration};

use super::pki::{self, CertificateAuthority, TrustedCaCertificate};
use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::output::{OutputFormat, print_to_stderr},
};

const NEXT_CA_KEY_FILE: &str = "next.key";
const COPY_AND_RELOAD_ADVICE: &str = "copy the files to all nodes and clients, send SIGHUP to the nodes, \
    restart the clients, check that `quorate cluster status` shows all nodes up and reports no missed \
    node";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RotateCommand {
    /// Step 1: create a new CA, and trust both it and the old one. Each step renews the
    /// certificates.
    #[command(after_help = examples(&["tls rotate trust --ca pki n1/tls n2/tls n3/tls client"]))]
    Trust {
        #[command(flatten)]
        holders: RotationArgs,
        /// Also replace the key that signs tokens. Existing tokens stop working at step 3.
        /// Finalize an upgrade first: nodes of release 0.6.0 reject the new tokens.
        #[arg(long)]
        tokens: bool,
    },
    /// Step 2: give the nodes and clients new keys, and certificates from the new CA.
    #[command(after_help = examples(&["tls rotate sign --ca pki n1/tls n2/tls n3/tls client"]))]
    Sign(RotationArgs),
    /// Step 3: stop trusting the old CA.
    #[command(after_help = examples(&["tls rotate retire --ca pki n1/tls n2/tls n3/tls client"]))]
    Retire(RotationArgs),
}

/// A CA, and the directories with its certificates.
#[derive(Debug, clap::Args)]
pub(crate) struct RotationArgs {
    /// Directory of the certificate authority.
    #[arg(long)]
    ca: PathBuf,
    /// The directories with the certificates of all nodes and clients.
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// How long their certificates are valid from now on; five years if not given.
    #[arg(long, value_parser = parse_duration)]
    expires: Option<Duration>,
}

impl RotateCommand {
    pub(super) fn run(self, format: OutputFormat) -> Result<(), Failure> {
        let (Self::Trust { holders, .. } | Self::Sign(holders) | Self::Retire(holders)) = &self;
        let authority = CertificateAuthority::read(&holders.ca)?;
        for dir in &holders.dirs {
            authority.read_issued_certificate(dir)?;
        }
        let then = match self {
            Self::Trust { tokens, .. } => {
                holders.create_and_trust_new_ca(&authority)?;
                if tokens {
                    rotate_token_signing_key(&holders.ca, &authority)?;
                    print_to_stderr(
                        "the old tokens stop working at step 3; give every application a new \
                         token before then",
                    );
                }
                ", and then run `quorate tls rotate sign`"
            }
            Self::Sign(_) => {
                holders.switch_to_new_ca_key(&authority)?;
                ", and then run `quorate tls rotate retire`. That step locks out every node and \
                 client that does not have a certificate from the new CA"
            }
            Self::Retire(_) => {
                holders.retire_old_ca(&authority)?;
                ""
            }
        };
        pki::renew_certificates(&holders.ca, &holders.dirs, holders.expires, format)?;
        print_to_stderr(&format!("now {COPY_AND_RELOAD_ADVICE}{then}"));
        pki::warn_about_weak_keys(&holders.ca, &holders.dirs)
    }
}

impl RotationArgs {
    fn create_and_trust_new_ca(&self, authority: &CertificateAuthority) -> Result<(), Failure> {
        let next = self.ca.join(NEXT_CA_KEY_FILE);
        match (&authority.other_anchor, next.exists()) {
            (Some(_), true) => return Ok(()),
            (Some(_), false) => {
                return Err(Failure::usage(
                    "the new CA already signs certificates, so nothing was changed. To update a \
                     directory that you missed, run `quorate tls rotate sign`. To start another \
                     rotation, run `quorate tls rotate retire` first",
                ));
            }
            // A `next.key` without a certificate is left over from an interrupted run, and safe to replace.
            (None, _) => {}
        }
        let key = pki::generate_key()?;
        // Give the new CA a unique name, because some TLS libraries distinguish CAs only by name.
        let mut suffix = [0; 4];
        pki::fill_random(&mut suffix)?;
        let subject = format!("Quorate cluster {} {}", authority.name, hex(&suffix));
        let (certificate, _) = pki::create_self_signed_ca(&subject, &key, None)?;
        // Write the key first: two certificates without `next.key` would mean that the `sign` step is done.
        replace_file(&next, key.serialize_pem().as_bytes(), 0o600)?;
        let both = format!("{}{certificate}", authority.signer.pem);
        Ok(replace_file(&self.ca.join("ca.pem"), both.as_bytes(), 0o644)?)
    }

    fn switch_to_new_ca_key(&self, authority: &CertificateAuthority) -> Result<(), Failure> {
        if authority.other_anchor.is_none() {
            self.check_signed_by_current_ca(authority)?;
            return Err(missing_step_error("there is no new CA", "trust"));
        }
        let next = self.ca.join(NEXT_CA_KEY_FILE);
        if !next.exists() {
            return Ok(());
        }
        let key = pki::read_private_key(&next)?;
        for dir in &self.dirs {
            if !TrustedCaCertificate::read_ca_bundle(&dir.join("ca.pem"))?
                .iter()
                .any(|anchor| anchor.matches_key(&key))
            {
                let why = format!("{} does not trust the new CA", dir.display());
                return Err(missing_step_error(&why, "trust"));
            }
        }
        fs::rename(next, self.ca.join("ca.key"))?;
        Ok(File::open(&self.ca)?.sync_all()?)
    }

    /// Checks that every certificate was issued by the current signing CA.
    fn check_signed_by_current_ca(&self, authority: &CertificateAuthority) -> Result<(), Failure> {
        for dir in &self.dirs {
            if authority.read_issued_certificate(dir)?.issuer != authority.signer.subject {
                let why = format!("{} has a certificate issued by the old CA", dir.display());
                if authority.other_anchor.is_some() {
                    return Err(missing_step_error(&why, "sign"));
                }
                return Err(Failure::usage(format!(
                    "{why}, which is retired already, so nothing was changed: run `quorate tls renew --ca \
                     {} {}`",
                    self.ca.display(),
                    dir.display()
                )));
            }
        }
        Ok(())
    }

    fn retire_old_ca(&self, authority: &CertificateAuthority) -> Result<(), Failure> {
        if self.ca.join(NEXT_CA_KEY_FILE).exists() {
            return Err(missing_step_error("the old CA still signs certificates", "sign"));
        }
        self.check_signed_by_current_ca(authority)?;
        if let [first, _old, new] = cluster_key_lines(authority)[..] {
            write_cluster_key_file(&self.ca, &[first, new])?;
        }
        Ok(replace_file(&self.ca.join("ca.pem"), authority.signer.pem.as_bytes(), 0o644)?)
    }
}

fn missing_step_error(why: &str, step: &str) -> Failure {
    Failure::usage(format!("{why}, so nothing was changed: run `quorate tls rotate {step}` first"))
}

/// Returns the lines of `cluster.key`. The first is the secret that authenticates causal contexts, and never
/// changes. The others are the public keys that verify access tokens, the newest last.
fn cluster_key_lines(authority: &CertificateAuthority) -> Vec<&str> {
    authority.secret.lines().filter(|line| !line.trim().is_empty()).collect()
}

fn write_cluster_key_file(ca: &Path, lines: &[&str]) -> Result<(), Failure> {
    let text = lines.join("\n") + "\n";
    Ok(replace_file(&ca.join("cluster.key"), text.as_bytes(), 0o600)?)
}

/// Replaces the token signing key, but keeps accepting the old one. Does nothing if both are already listed.
fn rotate_token_signing_key(ca: &Path, authority: &CertificateAuthority) -> Result<(), Failure> {
    let mut lines = cluster_key_lines(authority);
    if lines.len() > 2 {
        return Ok(());
    }
    let signing = SigningKey::generate()?;
    // Write the private key first, because a second public key marks this step as done.
    replace_file(
        &ca.join(pki::TOKEN_SIGNING_KEY_FILE),
        signing.to_key_file_text().as_bytes(),
        0o600,
    )?;
    let public = signing.public_key().to_string();
    lines.push(&public);
    write_cluster_key_file(ca, &lines)
}
