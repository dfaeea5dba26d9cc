//! The files of the cluster's CA, and of the certificates of nodes and clients.
//!
//! Everything is stored in ordinary files. Private keys and the cluster's secret are readable by
//! their owner only, and ignored by git. An existing file is never overwritten, except by `tls
//! renew` and `tls rotate`.

use std::{
    fmt::Display,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    net::IpAddr,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_bulk::files::replace_file;
use quorate_client::tls::{Identity, Role, has_private_permissions};
use quorate_runtime::message;
use quorate_server::access::bearer_token::{Claims, IssuedToken, SigningKey};
use quorate_view::{
    health::key_replacement_advice,
    text_formats::{hex, rfc3339},
};
use quorate_wire::ErrorCode;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, PublicKeyData as _, SanType, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509Name};

use crate::{
    failure::Failure,
    terminal::output::{OutputFormat, print_line, print_to_stderr},
};

const CA_VALIDITY: Duration = Duration::from_hours(24 * 365 * 10);
const CERT_VALIDITY: Duration = Duration::from_hours(24 * 365 * 5);

/// The key that signs tokens. It never leaves the CA's directory.
pub(super) const TOKEN_SIGNING_KEY_FILE: &str = "token.key";
/// Lists the names of all nodes that have got a certificate, one per line. Release 0.5.0 kept no such list.
const NODE_NAMES_FILE: &str = "node-names";

/// The user to whom a certificate or a token is issued.
#[derive(Debug, clap::Args)]
pub(crate) struct CredentialUserArgs {
    /// The user's role, which limits the operations that are allowed.
    #[arg(long, value_parser = ["read", "write", "admin"])]
    pub(super) role: String,
    /// Name of the user; defaults to the name of the role.
    #[arg(long)]
    name: Option<String>,
    /// Reach no bucket until the user has a grant. A user with a grant is confined to it even without this.
    #[arg(long, requires = "name")]
    pub(super) scoped: bool,
}

impl CredentialUserArgs {
    pub(crate) fn admin_user(name: &str) -> Self {
        Self { role: "admin".to_owned(), name: Some(name.to_owned()), scoped: false }
    }

    pub(super) fn user_name(&self) -> &str {
        self.name.as_ref().unwrap_or(&self.role)
    }

    fn parse_role(&self) -> Result<message::Role, Failure> {
        match self.role.as_str() {
            "read" => Ok(message::Role::Read),
            "write" => Ok(message::Role::Write),
            "admin" if !self.scoped => Ok(message::Role::Admin),
            _ => Err(Failure::usage(
                "--scoped needs the role read or write, because an admin can change its own grants",
            )),
        }
    }
}

/// The files that were written, and the expiry of the certificate among them.
pub(crate) struct IssuedFiles {
    files: Vec<&'static str>,
    /// When the issued certificate expires, in Unix seconds.
    expires: u64,
}

impl IssuedFiles {
    pub(super) fn print(&self, out: &Path, format: OutputFormat) -> Result<(), Failure> {
        let Self { files, expires } = self;
        let expires = rfc3339(expires * 1_000);
        match format {
            OutputFormat::Json => {
                let json = json!({ "out": out, "files": files, "expires": expires });
                print_line(&json.to_string())
            }
            OutputFormat::Table => {
                let files = files.join(", ");
                let out = out.display();
                print_line(&format!("wrote {files} to {out}; expires {expires}"))
            }
        }
    }
}

/// A certificate authority, read from a directory that `tls ca` has created.
pub(super) struct CertificateAuthority {
    dir: PathBuf,
    cluster: u128,
    pub(super) name: String,
    issuer: Issuer<'static, KeyPair>,
    /// The CA certificate that matches the current signing key.
    pub(super) signer: TrustedCaCertificate,
    /// The other certificate in `ca.pem`, while the CA is being replaced.
    pub(super) other_anchor: Option<TrustedCaCertificate>,
    /// The expiry of the CA's certificate, in Unix seconds.
    expires: u64,
    pub(super) secret: String,
}

/// The certificate of a CA.
pub(super) struct TrustedCaCertificate {
    pub(super) pem: String,
    der: CertificateDer<'static>,
    /// The common name, by which other certificates name their issuer.
    pub(super) subject: String,
    public_key: Vec<u8>,
}

impl TrustedCaCertificate {
    /// Reads all certificates of a `ca.pem`.
    pub(super) fn read_ca_bundle(file: &Path) -> Result<Vec<Self>, Failure> {
        let bad = |why: &dyn Display| Failure::usage(format!("{}: {why}", file.display()));
        let text = fs::read_to_string(file).map_err(|error| bad(&error))?;
        let blocks = text.split_inclusive("-----END CERTIFICATE-----");
        let blocks = blocks.map(str::trim).filter(|pem| !pem.is_empty());
        let parse = |pem: &str| {
            let der =
                CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| bad(&error))?;
            let (_, parsed) = X509Certificate::from_der(&der).map_err(|error| bad(&error))?;
            Ok(Self {
                pem: format!("{pem}\n"),
                subject: common_name(parsed.subject()),
                public_key: parsed.public_key().raw.to_vec(),
                der: der.clone(),
            })
        };
        blocks.map(parse).collect()
    }

    pub(super) fn matches_key(&self, key: &KeyPair) -> bool {
        self.public_key == key.subject_public_key_info()
    }
}

fn common_name(name: &X509Name<'_>) -> String {
    let first = name.iter_common_name().next();
    let text = first.and_then(|name| name.as_str().ok());
    text.unwrap_or_default().to_owned()
}

/// The certificate in a directory that `tls node` or `tls client` wrote.
pub(super) struct IssuedCert {
    /// `node.pem` or `client.pem`.
    file: &'static str,
    pub(super) identity: Identity,
    /// The common name of the CA that signed the certificate.
    pub(super) issuer: String,
    pub(super) hosts: Vec<String>,
    /// The algorithm of the key, if it should be replaced.
    weak_algorithm: Option<&'static str>,
    key: KeyPair,
}

impl IssuedCert {
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        let mut files = ["node.pem", "client.pem"].into_iter();
        let Some(file) = files.find(|file| dir.join(file).exists()) else {
            let dir = dir.display();
            return Err(Failure::usage(format!(
                "{dir} contains neither node.pem nor client.pem: create a certificate with \
                 `quorate tls node` or `tls client`"
            )));
        };
        let path = dir.join(file);
        let bad = |why: &dyn Display| Failure::usage(format!("{}: {why}", path.display()));
        let der = CertificateDer::from_pem_file(&path).map_err(|error| bad(&error))?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|error| bad(&error))?;
        Ok(Self {
            file,
            identity: Identity::of(&der).map_err(|error| bad(&error))?,
            issuer: common_name(parsed.issuer()),
            hosts: subject_alt_names(&parsed),
            weak_algorithm: Identity::weak_key_algorithm(&der),
            key: read_private_key(&path.with_extension("key"))?,
        })
    }
}

pub(super) fn read_private_key(file: &Path) -> Result<KeyPair, Failure> {
    let bad = |why: &dyn Display| Failure::usage(format!("{}: {why}", file.display()));
    let text = fs::read_to_string(file).map_err(|error| bad(&error))?;
    KeyPair::from_pem(&text).map_err(|error| bad(&error))
}

/// Creates the private key of a CA, a node or a client.
pub(super) fn generate_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).map_err(internal_error)
}

/// Creates a new CA.
pub(crate) fn create_ca(
    out: &Path,
    name: &str,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let mut random = [0_u8; 48];
    fill_random(&mut random)?;
    let (id, secret) = random.split_at(16);
    let key = generate_key()?;
    let (certificate, expires) =
        create_self_signed_ca(&format!("Quorate cluster {name}"), &key, expires)?;
    let files = vec!["cluster.toml", "ca.pem", "ca.key", TOKEN_SIGNING_KEY_FILE, "cluster.key"];
    create_key_dir(out, &files)?;
    let toml = format!("id = \"{}\"\nname = {:?}\n", hex(id), name);
    write_new_file(&out.join("cluster.toml"), &toml, 0o644)?;
    write_new_file(&out.join("ca.pem"), &certificate, 0o644)?;
    write_new_file(&out.join("ca.key"), &key.serialize_pem(), 0o600)?;
    let signing = SigningKey::generate()?;
    write_new_file(&out.join(TOKEN_SIGNING_KEY_FILE), &signing.to_key_file_text(), 0o600)?;
    let shared = format!("{}\n{}\n", hex(secret), signing.public_key());
    write_new_file(&out.join("cluster.key"), &shared, 0o600)?;
    Ok(IssuedFiles { files, expires })
}

/// Creates a CA's certificate, and returns it with its expiry in Unix seconds.
pub(super) fn create_self_signed_ca(
    subject: &str,
    key: &KeyPair,
    expires: Option<Duration>,
) -> Result<(String, u64), Failure> {
    let expires = expiry_after(expires.unwrap_or(CA_VALIDITY))?;
    let mut params = CertificateParams::default();
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, subject);
    let certificate = params.self_signed(key).map_err(internal_error)?;
    Ok((certificate.pem(), expires))
}

/// Returns the Unix time, in seconds, at which `expires` will have passed.
fn expiry_after(expires: Duration) -> Result<u64, Failure> {
    // Limit the validity to 1,000 years, because certificates store the year with four digits.
    let most = Duration::from_hours(24 * 365 * 1_000);
    if expires > most {
        return Err(Failure::usage(
            "a certificate can be valid for a thousand years at most; use a shorter --expires",
        ));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_err(|_| Failure::usage("the system clock is set to before 1970"))?;
    Ok((now + expires).as_secs())
}

impl CertificateAuthority {
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        let read = |name: &str| {
            let path = dir.join(name);
            let text = fs::read_to_string(&path);
            text.map_err(|error| {
                let path = path.display();
                Failure::usage(format!("{path}: {error}; to create a CA, run `quorate tls ca`"))
            })
        };
        let bad = |what: &str| Failure::usage(format!("{}: {what}", dir.display()));
        let about: toml::Table =
            toml::from_str(&read("cluster.toml")?).map_err(|error| bad(&error.to_string()))?;
        let text = |field: &str| about.get(field).and_then(toml::Value::as_str);
        let cluster = text("id").and_then(|id| u128::from_str_radix(id, 16).ok());
        let cluster = cluster.ok_or_else(|| bad("cluster.toml has no cluster id"))?;
        let key = KeyPair::from_pem(&read("ca.key")?).map_err(|error| bad(&error.to_string()))?;
        let mut anchors = TrustedCaCertificate::read_ca_bundle(&dir.join("ca.pem"))?;
        let own = anchors.iter().position(|anchor| anchor.matches_key(&key));
        let own = anchors.remove(own.ok_or_else(|| bad("ca.pem has no certificate for ca.key"))?);
        let issuer = Issuer::from_ca_cert_pem(&own.pem, key);
        Ok(Self {
            dir: dir.to_owned(),
            cluster,
            name: text("name").unwrap_or_default().to_owned(),
            issuer: issuer.map_err(|error| bad(&error.to_string()))?,
            expires: Identity::expiry(&own.der).map_err(|error| bad(&error.to_string()))?,
            signer: own,
            other_anchor: anchors.pop(),
            secret: read("cluster.key")?,
        })
    }

    /// Returns the text of `ca.pem`: the certificates that nodes and clients trust.
    fn trusted_ca_pem(&self) -> String {
        let anchors = [&self.signer].into_iter().chain(&self.other_anchor);
        anchors.map(|anchor| anchor.pem.as_str()).collect()
    }

    /// Reads the certificate in `dir`, and checks that it belongs to this cluster.
    pub(super) fn read_issued_certificate(&self, dir: &Path) -> Result<IssuedCert, Failure> {
        let cert = IssuedCert::read(dir)?;
        if cert.identity.cluster != self.cluster {
            let path = dir.join(cert.file);
            let message = format!("{}: the certificate belongs to another cluster", path.display());
            return Err(Failure::usage(message));
        }
        Ok(cert)
    }

    /// Issues a certificate for a key, and returns it with its expiry in Unix seconds.
    fn issue_certificate(
        &self,
        identity: &Identity,
        hosts: &[String],
        key: &KeyPair,
        expires: Option<Duration>,
    ) -> Result<(String, u64), Failure> {
        let ends = rfc3339(self.expires * 1_000);
        let renew = format!("quorate tls renew --ca {}", self.dir.display());
        if self.expires <= expiry_after(Duration::ZERO)? {
            return Err(Failure::usage(format!(
                "the CA's certificate expired at {ends}, so nothing was written. Renew it \
                 first: {renew}"
            )));
        }
        let requested = expiry_after(expires.unwrap_or(CERT_VALIDITY))?;
        if requested > self.expires {
            print_to_stderr(&format!(
                "the certificate expires earlier than requested, because the CA's certificate \
                 expires at {ends}. For a longer validity, renew the CA first: {renew}"
            ));
        }
        let expires = requested.min(self.expires);
        let mut params = CertificateParams::new(hosts.to_vec()).map_err(usage_error)?;
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires);
        let uri = identity.to_uri().try_into().map_err(usage_error)?;
        params.subject_alt_names.push(SanType::URI(uri));
        params.distinguished_name.push(DnType::CommonName, identity.name.clone());
        // RFC 5280 requires this extension, and Python's TLS library rejects a certificate without it.
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let certificate = params.signed_by(key, &self.issuer).map_err(internal_error)?;
        Ok((certificate.pem(), expires))
    }
}

/// Creates a node's certificate.
pub(crate) fn issue_node_certificate(
    ca: &Path,
    hosts: &[String],
    out: &Path,
    name: &str,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let authority = CertificateAuthority::read(ca)?;
    let identity = validated_identity(authority.cluster, Role::Node, name)?;
    let key = generate_key()?;
    let (certificate, expires) = authority.issue_certificate(&identity, hosts, &key, expires)?;
    let files = vec!["ca.pem", "node.pem", "node.key", "cluster.key"];
    create_key_dir(out, &files)?;
    write_new_file(&out.join("ca.pem"), &authority.trusted_ca_pem(), 0o644)?;
    write_new_file(&out.join("node.pem"), &certificate, 0o644)?;
    write_new_file(&out.join("node.key"), &key.serialize_pem(), 0o600)?;
    write_new_file(&out.join("cluster.key"), &authority.secret, 0o600)?;
    let path = ca.join(NODE_NAMES_FILE);
    let names = OpenOptions::new().append(true).create(true).open(&path);
    // The CA's directory may be read-only, and the certificate is usable anyway.
    if let Err(error) = names.and_then(|mut file| file.write_all(format!("{name}\n").as_bytes())) {
        print_to_stderr(&format!("warning: cannot add {name} to {}: {error}", path.display()));
    }
    Ok(IssuedFiles { files, expires })
}

/// Returns the names for which the CA is known to have issued a node certificate.
pub(super) fn issued_node_names(ca: &Path) -> Vec<String> {
    let text = fs::read_to_string(ca.join(NODE_NAMES_FILE)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Creates a client's certificate.
pub(crate) fn issue_client_certificate(
    ca: &Path,
    user: &CredentialUserArgs,
    out: &Path,
    expires: Option<Duration>,
) -> Result<IssuedFiles, Failure> {
    let authority = CertificateAuthority::read(ca)?;
    let role = match user.parse_role()? {
        message::Role::Read => Role::Read,
        message::Role::Write => Role::Write,
        message::Role::Admin => Role::Admin,
    };
    let identity = Identity {
        scoped: user.scoped,
        ..validated_identity(authority.cluster, role, user.user_name())?
    };
    let key = generate_key()?;
    let (certificate, expires) = authority.issue_certificate(&identity, &[], &key, expires)?;
    let files = vec!["ca.pem", "client.pem", "client.key"];
    create_key_dir(out, &files)?;
    write_new_file(&out.join("ca.pem"), &authority.trusted_ca_pem(), 0o644)?;
    write_new_file(&out.join("client.pem"), &certificate, 0o644)?;
    write_new_file(&out.join("client.key"), &key.serialize_pem(), 0o600)?;
    Ok(IssuedFiles { files, expires })
}

/// Renews the certificates in these directories, or the CA's own certificate if none is given. A
/// certificate that gets another issuer also gets a new key, since the old one may be as weak or as exposed
/// as that of the old CA.
pub(super) fn renew_certificates(
    ca: &Path,
    dirs: &[PathBuf],
    expires: Option<Duration>,
    format: OutputFormat,
) -> Result<(), Failure> {
    let mut authority = CertificateAuthority::read(ca)?;
    if dirs.is_empty() {
        let (certificate, expires) =
            create_self_signed_ca(&authority.signer.subject, authority.issuer.key(), expires)?;
        authority.signer.pem = certificate;
        replace_file(&ca.join("ca.pem"), authority.trusted_ca_pem().as_bytes(), 0o644)?;
        print_to_stderr(
            "nodes and clients keep using the old CA certificate until you run `quorate tls \
             renew` on their directories",
        );
        let files = vec!["ca.pem"];
        return IssuedFiles { files, expires }.print(ca, format);
    }
    for dir in dirs {
        let cert = authority.read_issued_certificate(dir)?;
        let has_new_issuer = cert.issuer != authority.signer.subject;
        let key = if has_new_issuer { generate_key()? } else { cert.key };
        let (certificate, expires) =
            authority.issue_certificate(&cert.identity, &cert.hosts, &key, expires)?;
        let mut files = vec!["ca.pem", cert.file];
        // The key comes first: after an interruption, the old issuer makes the next run replace both files.
        if has_new_issuer {
            let file = if cert.file == "node.pem" { "node.key" } else { "client.key" };
            replace_private_file(&dir.join(file), &key.serialize_pem())?;
            files.push(file);
        }
        replace_file(&dir.join("ca.pem"), authority.trusted_ca_pem().as_bytes(), 0o644)?;
        replace_file(&dir.join(cert.file), certificate.as_bytes(), 0o644)?;
        let secret = dir.join("cluster.key");
        if fs::read_to_string(&secret).is_ok_and(|old| old != authority.secret) {
            replace_private_file(&secret, &authority.secret)?;
            files.push("cluster.key");
        }
        IssuedFiles { files, expires }.print(dir, format)?;
    }
    Ok(())
}

/// Replaces a private file. Root keeps its owner and mode, or the node could no longer read it.
fn replace_private_file(path: &Path, text: &str) -> Result<(), Failure> {
    let old = fs::metadata(path)?;
    replace_file(path, text.as_bytes(), 0o600)?;
    if fs::metadata(path)?.uid() == 0 && has_private_permissions(old.mode(), old.uid()) {
        chown(path, Some(old.uid()), Some(old.gid()))?;
        fs::set_permissions(path, old.permissions())?;
    }
    Ok(())
}

/// Names the keys of the CA and in `dirs` that should be replaced, unless a rotation is in progress.
pub(super) fn warn_about_weak_keys(ca: &Path, dirs: &[PathBuf]) -> Result<(), Failure> {
    let authority = CertificateAuthority::read(ca)?;
    if authority.other_anchor.is_some() {
        return Ok(());
    }
    let mut certificates =
        vec![("the CA".to_owned(), Identity::weak_key_algorithm(&authority.signer.der))];
    for dir in dirs {
        certificates.push((dir.display().to_string(), IssuedCert::read(dir)?.weak_algorithm));
    }
    // The key that signs tokens may be kept elsewhere.
    let token_key = SigningKey::read(&ca.join(TOKEN_SIGNING_KEY_FILE));
    let is_token_key_weak = token_key.is_ok_and(|key| key.public_key().is_weak());
    let ca = ca.display().to_string();
    if let Some(advice) = key_replacement_advice(&ca, &certificates, is_token_key_weak) {
        print_to_stderr(&format!("warning: {advice}"));
    }
    Ok(())
}

/// The host names and IP addresses in a certificate.
fn subject_alt_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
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

/// Creates a bearer token that expires at `expires` (Unix seconds), or never.
pub(crate) fn issue_token(
    ca: &Path,
    user: &CredentialUserArgs,
    expires: Option<u64>,
) -> Result<IssuedToken, Failure> {
    check_identity_name(user.user_name())?;
    let claims =
        Claims { name: user.user_name(), role: user.parse_role()?, scoped: user.scoped, expires };
    let key = SigningKey::read(&ca.join(TOKEN_SIGNING_KEY_FILE)).map_err(|error| {
        Failure::usage(format!(
            "{error}; to create tokens, --ca must be the directory that `quorate tls ca` wrote"
        ))
    })?;
    Ok(key.issue_token(&claims)?)
}

fn validated_identity(cluster: u128, role: Role, name: &str) -> Result<Identity, Failure> {
    check_identity_name(name)?;
    Ok(Identity { cluster, role, name: name.to_owned(), scoped: false })
}

pub(super) fn check_identity_name(name: &str) -> Result<(), Failure> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if name.is_empty() || name.len() > quorate_ring::NAME_BYTES_MAX || !name.bytes().all(good) {
        return Err(Failure::usage(format!(
            "a name must consist of 1 to {} letters, digits, '.', '_' or '-', but got {name:?}",
            quorate_ring::NAME_BYTES_MAX
        )));
    }
    Ok(())
}

/// Creates a git-ignored directory for private keys. In an existing directory, which may be a whole
/// repository, only keys and certificates are ignored. Fails if any of `files` already exists.
fn create_key_dir(dir: &Path, files: &[&str]) -> Result<(), Failure> {
    if let Some(file) = files.iter().find(|file| dir.join(file).exists()) {
        return Err(Failure::usage(format!(
            "{} already exists; nothing was written. Choose another directory, or extend an \
             existing certificate with `quorate tls renew`",
            dir.join(file).display()
        )));
    }
    let fresh = !dir.exists();
    fs::create_dir_all(dir).map_err(|error| {
        Failure::usage(format!("cannot create the directory {}: {error}", dir.display()))
    })?;
    write_gitignore(dir, if fresh { "*" } else { "/*.key\n/*.pem" })
}

/// Writes `rules` to a `.gitignore` in the directory, unless that file exists already.
pub(crate) fn write_gitignore(dir: &Path, rules: &str) -> Result<(), Failure> {
    match fs::File::create_new(dir.join(".gitignore")) {
        Ok(mut file) => Ok(writeln!(file, "{rules}")?),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Writes a new file, and fails if the file exists already.
pub(crate) fn write_new_file(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(path);
    let mut file = file.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(file.write_all(text.as_bytes())?)
}

pub(super) fn fill_random(bytes: &mut [u8]) -> Result<(), Failure> {
    use std::io::Read as _;
    Ok(fs::File::open("/dev/urandom")?.read_exact(bytes)?)
}

fn internal_error(error: rcgen::Error) -> Failure {
    Failure::new(ErrorCode::Internal, error.to_string())
}

fn usage_error(error: rcgen::Error) -> Failure {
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
        let mut own = None;
        let mut issuer = None;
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
    fn certificates_carry_ca_key_id_and_need_unexpired_ca() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        let dirs = [dir.path().join("n1")];
        create_ca(&ca, "test", None).unwrap();
        issue_node_certificate(&ca, &["localhost".to_owned()], &dirs[0], "n1", None).unwrap();
        let certificate = dirs[0].join("node.pem");
        let before = fs::read(&certificate).unwrap();

        renew_certificates(&ca, &[], Some(Duration::ZERO), OutputFormat::Json).unwrap();
        let [own, _] = key_ids(&ca.join("ca.pem"));
        let [_, issuer] = key_ids(&certificate);
        assert!(own.is_some() && own == issuer);
        let rejected = renew_certificates(&ca, &dirs, None, OutputFormat::Json).unwrap_err();
        assert!(rejected.message.contains("Renew it first"), "{rejected}");
        assert_eq!(fs::read(&certificate).unwrap(), before);

        renew_certificates(&ca, &[], None, OutputFormat::Json).unwrap();
        renew_certificates(&ca, &dirs, None, OutputFormat::Json).unwrap();
    }
}
