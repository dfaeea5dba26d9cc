//! `quorate tls`: the cluster's certificate authority, and the certificates of nodes and clients.
//!
//! Everything is stored in ordinary files. Private keys and the cluster's secret are readable by
//! their owner only, and ignored by git. An existing file is never overwritten, except by `tls
//! renew`.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_client::tls::{Identity, Role};
use quorate_core::message::{self, Principal};
use quorate_server::{
    text::{hex, parse_duration, rfc3339},
    token::{TokenKey, token_id},
};
use quorate_wire::ErrorCode;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::cli::{
    failure::Failure,
    files::replace_file,
    help::examples::examples,
    terminal::output::{OutputFormat, line, note},
};

const AUTHORITY_EXPIRES: Duration = Duration::from_hours(24 * 365 * 10);
const EXPIRES: Duration = Duration::from_hours(24 * 365 * 5);

/// Make certificates.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Tls {
    /// Create a new cluster: its id, its secret and its certificate authority.
    #[command(after_help = examples(&["tls ca --out pki"]))]
    Ca {
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// Name of the cluster, for display only.
        #[arg(long, default_value = "quorate")]
        cluster_name: String,
        /// How long the authority's certificate is valid, for example 3650d; ten years if not
        /// given.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Make a node's certificate.
    #[command(after_help = examples(&["tls node --ca pki --host 10.0.0.1 --out n1"]))]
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
        /// Name of the node; the last part of --out if not given.
        #[arg(long)]
        name: Option<String>,
        /// How long the certificate is valid, for example 365d; five years if not given. Never
        /// longer than the authority's.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Make a client's certificate.
    #[command(after_help = examples(&["tls client --ca pki --role write --out app"]))]
    Client {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        /// What the client may do.
        #[arg(long, value_parser = ["read", "write", "admin"])]
        role: String,
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// Name of the client; the role if not given.
        #[arg(long)]
        name: Option<String>,
        /// How long the certificate is valid, for example 365d; five years if not given. Never
        /// longer than the authority's.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Renew certificates: same name, same key, later expiry.
    ///
    /// Afterwards send SIGHUP to the node, so that it reads its certificate again.
    #[command(after_help = examples(&["tls renew --ca pki n1", "tls renew --ca pki"]))]
    Renew {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        /// Directories that `tls node` or `tls client` wrote; without any, the authority's own
        /// certificate is renewed.
        dirs: Vec<PathBuf>,
        /// How long the renewed certificates are valid; as long as new certificates if not given.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
    /// Make a bearer token for HTTP. Every node of the cluster accepts it.
    #[command(after_help = examples(&["tls token --ca pki --role read --expires 30d"]))]
    Token {
        /// Directory of the certificate authority.
        #[arg(long)]
        ca: PathBuf,
        /// What the token's holder may do.
        #[arg(long, value_parser = ["read", "write", "admin"])]
        role: String,
        /// Name of the holder; the role if not given.
        #[arg(long)]
        name: Option<String>,
        /// How long the token is valid, for example 30d; no expiry if not given.
        #[arg(long, value_parser = parse_duration)]
        expires: Option<Duration>,
    },
}

impl Tls {
    pub(crate) fn run(self, format: OutputFormat) -> Result<(), Failure> {
        let (out, made) = match self {
            Self::Ca {
                out,
                cluster_name,
                expires,
            } => {
                let made = authority(&out, &cluster_name, expires)?;
                (out, made)
            }
            Self::Node {
                ca,
                host,
                out,
                name,
                expires,
            } => {
                let name = name.map_or_else(|| last_part(&out), Ok)?;
                let made = node(&ca, &host, &out, &name, expires)?;
                (out, made)
            }
            Self::Client {
                ca,
                role,
                out,
                name,
                expires,
            } => {
                let name = name.unwrap_or_else(|| role.clone());
                let made = client(&ca, &role, &out, &name, expires)?;
                (out, made)
            }
            Self::Renew { ca, dirs, expires } => return renew(&ca, &dirs, expires, format),
            Self::Token {
                ca,
                role,
                name,
                expires,
            } => {
                let name = name.unwrap_or_else(|| role.clone());
                let until = expires.map(|wait| SystemTime::now() + wait);
                let until = until.map(|until| until.duration_since(UNIX_EPOCH));
                let until = until
                    .transpose()
                    .map_err(|_| Failure::usage("the clock is before 1970"))?;
                let token = token(&ca, &role, &name, until.map(|until| until.as_secs()))?;
                return match format {
                    OutputFormat::Json => {
                        let json = json!({
                            "token": token, "id": token_id(&token), "role": role, "name": name,
                            "expires": until.map(|until| rfc3339(until.as_secs() * 1_000)),
                        });
                        line(&json.to_string())
                    }
                    OutputFormat::Table => {
                        note(&format!(
                            "id {}, for revoked_tokens in node.toml",
                            token_id(&token)
                        ));
                        line(&token)
                    }
                };
            }
        };
        made.tell(&out, format)
    }
}

/// The files that were written, and the expiry of the certificate among them.
pub(crate) struct IssuedFiles {
    files: Vec<&'static str>,
    /// When the issued certificate expires, in Unix seconds.
    expires: u64,
}

impl IssuedFiles {
    fn tell(&self, out: &Path, format: OutputFormat) -> Result<(), Failure> {
        let Self { files, expires } = self;
        let expires = rfc3339(expires * 1_000);
        match format {
            OutputFormat::Json => {
                let json = json!({ "out": out, "files": files, "expires": expires });
                line(&json.to_string())
            }
            OutputFormat::Table => {
                let (files, out) = (files.join(", "), out.display());
                line(&format!("wrote {files} to {out}; expires {expires}"))
            }
        }
    }
}

fn last_part(out: &Path) -> Result<String, Failure> {
    let name = out.file_name().and_then(|name| name.to_str());
    let name = name.map(ToOwned::to_owned);
    name.ok_or_else(|| Failure::usage("--name is needed: --out does not end in a name"))
}

/// A certificate authority, loaded from a directory that `tls ca` has created.
struct Authority {
    dir: PathBuf,
    cluster: u128,
    name: String,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    /// The expiry of the authority's certificate, in Unix seconds.
    expires: u64,
    secret: String,
}

/// Creates a new authority.
pub(crate) fn authority(
    out: &Path,
    name: &str,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let mut random = [0_u8; 48];
    fill(&mut random)?;
    let (id, secret) = random.split_at(16);
    let key = KeyPair::generate().map_err(internal)?;
    let (certificate, expires) = self_signed(name, &key, expires)?;
    make_private(out)?;
    let toml = format!("id = \"{}\"\nname = {:?}\n", hex(id), name);
    write(&out.join("cluster.toml"), &toml, 0o644)?;
    write(&out.join("ca.pem"), &certificate, 0o644)?;
    write(&out.join("ca.key"), &key.serialize_pem(), 0o600)?;
    write(
        &out.join("cluster.key"),
        &format!("{}\n", hex(secret)),
        0o600,
    )?;
    let files = vec!["cluster.toml", "ca.pem", "ca.key", "cluster.key"];
    Ok(IssuedFiles { files, expires })
}

/// Creates an authority's certificate, and returns it with its expiry in Unix seconds.
fn self_signed(
    name: &str,
    key: &KeyPair,
    expires: Option<Duration>,
) -> Result<(String, u64), Failure> {
    let expires = end(expires.unwrap_or(AUTHORITY_EXPIRES))?;
    let mut params = CertificateParams::default();
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Quorate cluster {name}"));
    let certificate = params.self_signed(key).map_err(internal)?;
    Ok((certificate.pem(), expires))
}

/// Returns the Unix time, in seconds, at which `expires` will have passed.
fn end(expires: Duration) -> Result<u64, Failure> {
    // Limit the validity to 1,000 years, because certificates store the year with four digits.
    let most = Duration::from_hours(24 * 365 * 1_000);
    if expires > most {
        return Err(Failure::usage(
            "a certificate is valid for a thousand years at most",
        ));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_err(|_| Failure::usage("the clock is before 1970"))?;
    Ok((now + expires).as_secs())
}

impl Authority {
    fn load(dir: &Path) -> Result<Self, Failure> {
        let read = |name: &str| {
            let path = dir.join(name);
            let text = fs::read_to_string(&path);
            text.map_err(|error| {
                let path = path.display();
                Failure::usage(format!(
                    "{path}: {error}; `quorate tls ca` makes an authority"
                ))
            })
        };
        let bad = |what: &str| Failure::usage(format!("{}: {what}", dir.display()));
        let about: toml::Table =
            toml::from_str(&read("cluster.toml")?).map_err(|error| bad(&error.to_string()))?;
        let text = |field: &str| about.get(field).and_then(toml::Value::as_str);
        let cluster = text("id").and_then(|id| u128::from_str_radix(id, 16).ok());
        let cluster = cluster.ok_or_else(|| bad("cluster.toml has no cluster id"))?;
        let key = KeyPair::from_pem(&read("ca.key")?).map_err(|error| bad(&error.to_string()))?;
        let certificate = read("ca.pem")?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, key);
        let parsed = CertificateDer::from_pem_slice(certificate.as_bytes());
        let parsed = parsed.map_err(|error| bad(&error.to_string()))?;
        Ok(Self {
            dir: dir.to_owned(),
            cluster,
            name: text("name").unwrap_or_default().to_owned(),
            issuer: issuer.map_err(|error| bad(&error.to_string()))?,
            expires: Identity::expiry(&parsed).map_err(|error| bad(&error.to_string()))?,
            certificate,
            secret: read("cluster.key")?,
        })
    }

    /// Issues a certificate for a key, and returns it with its expiry in Unix seconds.
    fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        key: &KeyPair,
        expires: Option<Duration>,
    ) -> Result<(String, u64), Failure> {
        let ends = rfc3339(self.expires * 1_000);
        let renew = format!("quorate tls renew --ca {}", self.dir.display());
        if self.expires <= end(Duration::ZERO)? {
            return Err(Failure::usage(format!(
                "the authority's certificate expired at {ends}, so nothing was written. Renew it \
                 first: {renew}"
            )));
        }
        let wanted = end(expires.unwrap_or(EXPIRES))?;
        if wanted > self.expires {
            note(&format!(
                "the certificate ends early, with the authority's at {ends}. For a longer one, \
                 renew that first: {renew}"
            ));
        }
        let expires = wanted.min(self.expires);
        let mut params = CertificateParams::new(hosts.to_vec()).map_err(usage)?;
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires);
        let uri = identity.to_uri().try_into().map_err(usage)?;
        params.subject_alt_names.push(SanType::URI(uri));
        params
            .distinguished_name
            .push(DnType::CommonName, identity.name.clone());
        // RFC 5280 requires this extension, and Python's TLS library refuses a certificate without it.
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role == Role::Node {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let certificate = params.signed_by(key, &self.issuer).map_err(internal)?;
        Ok((certificate.pem(), expires))
    }
}

/// Creates a node's certificate.
pub(crate) fn node(
    ca: &Path,
    hosts: &[String],
    out: &Path,
    name: &str,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let authority = Authority::load(ca)?;
    let identity = identity(authority.cluster, Role::Node, name)?;
    let key = KeyPair::generate().map_err(internal)?;
    let (certificate, expires) = authority.issue(&identity, hosts, &key, expires)?;
    make_private(out)?;
    write(&out.join("ca.pem"), &authority.certificate, 0o644)?;
    write(&out.join("node.pem"), &certificate, 0o644)?;
    write(&out.join("node.key"), &key.serialize_pem(), 0o600)?;
    write(&out.join("cluster.key"), &authority.secret, 0o600)?;
    let files = vec!["ca.pem", "node.pem", "node.key", "cluster.key"];
    Ok(IssuedFiles { files, expires })
}

/// Creates a client's certificate.
pub(crate) fn client(
    ca: &Path,
    role: &str,
    out: &Path,
    name: &str,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let authority = Authority::load(ca)?;
    let role = match role {
        "read" => Role::Read,
        "write" => Role::Write,
        "admin" => Role::Admin,
        other => return Err(no_role(other)),
    };
    let identity = identity(authority.cluster, role, name)?;
    let key = KeyPair::generate().map_err(internal)?;
    let (certificate, expires) = authority.issue(&identity, &[], &key, expires)?;
    make_private(out)?;
    write(&out.join("ca.pem"), &authority.certificate, 0o644)?;
    write(&out.join("client.pem"), &certificate, 0o644)?;
    write(&out.join("client.key"), &key.serialize_pem(), 0o600)?;
    let files = vec!["ca.pem", "client.pem", "client.key"];
    Ok(IssuedFiles { files, expires })
}

/// Renews the certificates in these directories, or the authority's own certificate if none is given.
fn renew(
    ca: &Path,
    dirs: &[PathBuf],
    expires: Option<Duration>,
    format: OutputFormat,
) -> Result<(), Failure> {
    let authority = Authority::load(ca)?;
    if dirs.is_empty() {
        let (certificate, expires) = self_signed(&authority.name, authority.issuer.key(), expires)?;
        replace_file(&ca.join("ca.pem"), certificate.as_bytes(), 0o644)?;
        note(
            "nodes and clients keep their copies of the old one until you renew their directories",
        );
        let files = vec!["ca.pem"];
        return IssuedFiles { files, expires }.tell(ca, format);
    }
    for dir in dirs {
        let found = ["node", "client"]
            .into_iter()
            .zip(["node.pem", "client.pem"]);
        let mut found = found.filter(|(_, file)| dir.join(file).exists());
        let Some((whose, file)) = found.next() else {
            let dir = dir.display();
            return Err(Failure::usage(format!(
                "{dir} has neither node.pem nor client.pem: `quorate tls node` and `tls client` make \
                 them"
            )));
        };
        let bad = |why: &dyn std::fmt::Display| {
            Failure::usage(format!("{}: {why}", dir.join(file).display()))
        };
        let old = CertificateDer::from_pem_file(dir.join(file)).map_err(|error| bad(&error))?;
        let identity = Identity::of(&old).map_err(|error| bad(&error))?;
        if identity.cluster != authority.cluster {
            return Err(bad(&"the certificate is of another cluster"));
        }
        let key = fs::read_to_string(dir.join(format!("{whose}.key")))?;
        let key = KeyPair::from_pem(&key).map_err(|error| bad(&error))?;
        let (certificate, expires) = authority.issue(&identity, &hosts(&old), &key, expires)?;
        replace_file(&dir.join("ca.pem"), authority.certificate.as_bytes(), 0o644)?;
        replace_file(&dir.join(file), certificate.as_bytes(), 0o644)?;
        let files = vec!["ca.pem", file];
        IssuedFiles { files, expires }.tell(dir, format)?;
    }
    Ok(())
}

/// The host names and IP addresses in a certificate.
fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let names = parsed.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let host = |name: &GeneralName<'_>| {
        if let GeneralName::DNSName(name) = name {
            return Some((*name).to_owned());
        }
        let GeneralName::IPAddress(bytes) = name else {
            return None;
        };
        let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
        let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
        Some(address.ok()?.to_string())
    };
    names.filter_map(host).collect()
}

fn no_role(word: &str) -> Failure {
    Failure::usage(format!("a role is read, write or admin, not {word:?}"))
}

/// Creates a bearer token that expires at `expires` (Unix seconds), or never.
pub(crate) fn token(
    ca: &Path,
    role: &str,
    name: &str,
    expires: Option<u64>,
) -> Result<String, Failure> {
    check_name(name)?;
    let role = match role {
        "read" => message::Role::Read,
        "write" => message::Role::Write,
        "admin" => message::Role::Admin,
        other => return Err(no_role(other)),
    };
    let key = TokenKey::load(&ca.join("cluster.key"));
    let key = key.map_err(|error| Failure::usage(error.to_string()))?;
    let name = name.to_owned();
    Ok(key.seal(&Principal { name, role }, expires))
}

fn identity(cluster: u128, role: Role, name: &str) -> Result<Identity, Failure> {
    check_name(name)?;
    Ok(Identity {
        cluster,
        role,
        name: name.to_owned(),
    })
}

fn check_name(name: &str) -> Result<(), Failure> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if name.is_empty() || name.len() > quorate_ring::NAME_BYTES_MAX || !name.bytes().all(good) {
        return Err(Failure::usage(format!(
            "a name is 1 to {} letters, digits, '.', '_' or '-', not {name:?}",
            quorate_ring::NAME_BYTES_MAX
        )));
    }
    Ok(())
}

/// Creates a directory for private keys, and makes git ignore it. An existing directory may be a whole
/// repository, so git ignores only the keys and certificates in it.
fn make_private(dir: &Path) -> Result<(), Failure> {
    let fresh = !dir.exists();
    fs::create_dir_all(dir)?;
    ignore(dir, if fresh { "*" } else { "/*.key\n/*.pem" })
}

/// Writes `rules` to a `.gitignore` in the directory, unless that file exists already.
pub(crate) fn ignore(dir: &Path, rules: &str) -> Result<(), Failure> {
    match fs::File::create_new(dir.join(".gitignore")) {
        Ok(mut file) => Ok(writeln!(file, "{rules}")?),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Writes a new file, and fails if the file exists already.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(path);
    let mut file = file.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(file.write_all(text.as_bytes())?)
}

fn fill(bytes: &mut [u8]) -> Result<(), Failure> {
    use std::io::Read as _;
    Ok(fs::File::open("/dev/urandom")?.read_exact(bytes)?)
}

fn internal(error: rcgen::Error) -> Failure {
    Failure::new(ErrorCode::Internal, error.to_string())
}

fn usage(error: rcgen::Error) -> Failure {
    Failure::usage(error.to_string())
}

#[cfg(test)]
mod tests {
    use x509_parser::extensions::ParsedExtension;

    use super::*;

    /// The key identifiers of a certificate: of its own key, and of its issuer's key.
    fn key_ids(file: &Path) -> [Option<Vec<u8>>; 2] {
        let der = CertificateDer::from_pem_file(file).unwrap();
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let (mut own, mut issuer) = (None, None);
        for extension in parsed.extensions() {
            let extension = extension.parsed_extension();
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension {
                own = Some(id.0.to_vec());
            } else if let ParsedExtension::AuthorityKeyIdentifier(id) = extension {
                issuer = id.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
        }
        [own, issuer]
    }

    #[test]
    fn certificates_name_the_key_of_their_authority_and_need_one_that_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, dirs) = (dir.path().join("ca"), [dir.path().join("n1")]);
        authority(&ca, "test", None).unwrap();
        node(&ca, &["localhost".to_owned()], &dirs[0], "n1", None).unwrap();
        let certificate = dirs[0].join("node.pem");
        let before = fs::read(&certificate).unwrap();

        renew(&ca, &[], Some(Duration::ZERO), OutputFormat::Json).unwrap();
        let [own, _] = key_ids(&ca.join("ca.pem"));
        let [_, issuer] = key_ids(&certificate);
        assert!(own.is_some() && own == issuer);
        let refused = renew(&ca, &dirs, None, OutputFormat::Json).unwrap_err();
        assert!(refused.message.contains("Renew it first"), "{refused}");
        assert_eq!(fs::read(&certificate).unwrap(), before);

        renew(&ca, &[], None, OutputFormat::Json).unwrap();
        renew(&ca, &dirs, None, OutputFormat::Json).unwrap();
    }
}
