//! Mutual TLS: loads certificates, and decides which peers are accepted.
//!
//! Every connection needs certificates of the same cluster on both sides. Clients and nodes share
//! the CA, and differ by the role in their certificate. The role must fit the protocol:
//! `quorate/1` for clients, `quorate-peer/1` between nodes. The node decides what each role may do.
//!
//! Only TLS 1.3 is allowed. Early data could be replayed, and resumption would skip the check of
//! the certificate, so both are off. The crypto provider is always explicit, never the process
//! default.

mod certificates;
mod identity;
mod verify;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use quinn::crypto::rustls::{
    HandshakeData, NoInitialCipherSuite, QuicClientConfig, QuicServerConfig,
};
use rustls::{
    RootCertStore,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    server::NoServerSessionStorage,
    version::TLS13,
};

pub use certificates::Certificates;
use certificates::Source;
pub use identity::{Identity, IdentityError, Role};

pub use crate::transport::settings::SERVER_NAME;
use crate::transport::{crypto_provider, settings};

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpn {
    /// Requests of clients.
    Client,
    /// Messages between nodes.
    Peer,
}

impl Alpn {
    /// The protocol's name in the TLS handshake (ALPN).
    #[must_use]
    pub const fn name(self) -> &'static [u8] {
        match self {
            Self::Client => b"quorate/1",
            Self::Peer => b"quorate-peer/1",
        }
    }

    /// Whether a dialling peer with this role may use the protocol.
    const fn permits_role(self, role: Role) -> bool {
        match self {
            Self::Client => !matches!(role, Role::Node),
            Self::Peer => matches!(role, Role::Node),
        }
    }
}

/// A problem with certificates, keys or a peer.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error from reading the file.
        source: std::io::Error,
    },
    /// A file does not contain the expected PEM data.
    #[error("{} does not hold {expected} in PEM: {source}", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What the file should contain: a certificate or a private key.
        expected: &'static str,
        /// The error from parsing the file.
        source: pem::Error,
    },
    /// An argument of [`Certificates::from_pem`] does not contain the expected PEM data.
    #[error("the argument `{argument}` of Certificates::from_pem is not {expected} in PEM format")]
    PemInMemory {
        /// The argument: `ca`, `cert` or `key`.
        argument: &'static str,
        /// What the argument should contain: a certificate or a private key.
        expected: &'static str,
    },
    /// Reloaded certificates belong to another cluster than those with which the client was created.
    #[error("the new certificate belongs to another cluster: create a new client for that cluster")]
    OtherCluster,
    /// A private key is readable by other users.
    #[error(
        "{} is accessible to other users (mode {mode:03o}): run chmod 600 on it",
        path.display()
    )]
    KeyIsOpen {
        /// The file.
        path: PathBuf,
        /// The Unix permission bits of the key file.
        mode: u32,
    },
    /// A certificate without a valid identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Certificate and key do not match, or one of them is unusable.
    #[error("the certificates cannot be used: {0}")]
    Rustls(#[from] rustls::Error),
    /// The certificate of the CA cannot be used.
    #[error("the certificate authority cannot be used: {0}")]
    Ca(#[from] rustls::server::VerifierBuilderError),
    /// The crypto provider lacks the cipher suite that QUIC starts with.
    #[error("the crypto provider does not support QUIC: {0}")]
    Provider(#[from] NoInitialCipherSuite),
    /// The peer's role does not permit the protocol.
    #[error("a certificate with role {role} may not use the protocol {}", protocol_display_name(*alpn))]
    RoleDoesNotFit {
        /// The role in the peer's certificate.
        role: Role,
        /// The protocol that the peer asked for.
        alpn: Alpn,
    },
    /// The handshake ended without a protocol or a certificate.
    #[error("the connection has no certificate or no protocol")]
    Nobody,
}

fn protocol_display_name(alpn: Alpn) -> &'static str {
    match alpn {
        Alpn::Client => "quorate/1",
        Alpn::Peer => "quorate-peer/1",
    }
}

/// When certificates expire, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// The expiry of this process's own certificate.
    pub own: u64,
    /// The expiry of the CA's certificate; the latest expiry if there are several certificates.
    pub ca: u64,
}

/// A certificate with its key, and the CA whose certificates are accepted.
#[derive(Debug)]
pub struct Credentials {
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    identity: Identity,
    expiry: CertificateExpiry,
    trusted_issuers: Vec<String>,
    weak_ca_algorithm: Option<&'static str>,
    provider: Arc<CryptoProvider>,
}

impl Certificates {
    /// Reads and parses the certificates.
    pub(crate) fn read(&self) -> Result<Credentials, TlsError> {
        // The parser's own error is left out, because it may quote a line of the key.
        let invalid = |argument, expected| move |_| TlsError::PemInMemory { argument, expected };
        match &*self.0 {
            Source::Files { ca, cert, key } => Credentials::load(ca, cert, key),
            Source::Memory { ca, cert, key } => Credentials::new(
                parse_certificates(ca).map_err(invalid("ca", "a certificate"))?,
                parse_certificates(cert).map_err(invalid("cert", "a certificate"))?,
                PrivateKeyDer::from_pem_slice(key).map_err(invalid("key", "a private key"))?,
            ),
        }
    }
}

impl Credentials {
    /// Loads the CA, the certificate (with intermediates, if any) and the private key, all
    /// PEM.
    ///
    /// # Errors
    ///
    /// If a file is missing or malformed, if other users can read the key, or if the certificate
    /// has no valid identity.
    pub fn load(ca: &Path, certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let cas = read_certificates(ca)?;
        let chain = read_certificates(certificate)?;
        Self::new(cas, chain, read_private_key(key)?)
    }

    /// Uses a CA, certificate and key that are already in memory.
    pub fn new(
        cas: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        let own = chain.first().ok_or(TlsError::Nobody)?;
        let identity = Identity::of(own)?;
        let mut expiry = CertificateExpiry { own: Identity::expiry(own)?, ca: 0 };
        let weak_ca_algorithm = cas.iter().find_map(Identity::weak_key_algorithm);
        let mut trusted_issuers = Vec::new();
        for ca in cas {
            // A CA certificate is self-signed, so its issuer is the CA's own name.
            trusted_issuers.push(Identity::issuer(&ca)?);
            expiry.ca = expiry.ca.max(Identity::expiry(&ca)?);
            roots.add(ca)?;
        }
        trusted_issuers.sort_unstable();
        Ok(Self {
            roots: Arc::new(roots),
            chain,
            key,
            identity,
            expiry,
            trusted_issuers,
            weak_ca_algorithm,
            provider: Arc::new(crypto_provider()),
        })
    }

    /// This process's own certificate, followed by any intermediates.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The identity in this process's own certificate.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// When this process's certificate and the CA's certificate expire.
    #[must_use]
    pub const fn expiry(&self) -> CertificateExpiry {
        self.expiry
    }

    /// The name of the CA at the end of this process's chain of certificates.
    #[must_use]
    pub fn issuer(&self) -> Option<String> {
        Identity::issuer(self.chain.last()?).ok()
    }

    /// The names of the CAs that this process trusts, sorted.
    #[must_use]
    pub fn trusted_issuers(&self) -> &[String] {
        &self.trusted_issuers
    }

    /// The algorithm of a trusted CA's key that is weaker than a P-384 key, if there is one.
    #[must_use]
    pub const fn weak_ca_algorithm(&self) -> Option<&'static str> {
        self.weak_ca_algorithm
    }

    /// The configuration for dialling nodes. With `expected_name`, only that node is accepted.
    pub fn client_config(
        &self,
        alpn: Alpn,
        expected_name: Option<&str>,
    ) -> Result<quinn::ClientConfig, TlsError> {
        let verifier = verify::ServerVerifier::new(
            self.roots.clone(),
            self.provider.clone(),
            self.identity.cluster,
            expected_name,
        );
        let mut tls = rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())?;
        tls.alpn_protocols = vec![alpn.name().to_vec()];
        tls.resumption = Resumption::disabled();
        let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        config.transport_config(Arc::new(match alpn {
            Alpn::Client => settings::client(),
            Alpn::Peer => settings::peer(),
        }));
        Ok(config)
    }

    /// The configuration for accepting clients and nodes on one port. After each handshake, call
    /// [`peer_identity`], and close the connection if it returns an error.
    pub fn server_config(&self) -> Result<quinn::ServerConfig, TlsError> {
        let verifier = verify::ClientVerifier::new(
            self.roots.clone(),
            self.provider.clone(),
            self.identity.cluster,
        )?;
        let mut tls = rustls::ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_single_cert(self.chain.clone(), self.key.clone_key())?;
        tls.alpn_protocols = vec![Alpn::Client.name().to_vec(), Alpn::Peer.name().to_vec()];
        tls.max_early_data_size = 0;
        tls.session_storage = Arc::new(NoServerSessionStorage {});
        tls.send_tls13_tickets = 0;
        let crypto = Arc::new(QuicServerConfig::try_from(tls)?);
        let mut config = quinn::ServerConfig::with_crypto(crypto);
        config.transport_config(Arc::new(settings::server()));
        config.migration(false);
        Ok(config)
    }
}

/// The TLS configuration of a server whose clients have no certificates and authenticate in another
/// way. The server's certificate may be from any CA.
pub fn config_without_client_auth(
    certificate: &Path,
    key: &Path,
) -> Result<rustls::ServerConfig, TlsError> {
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(read_certificates(certificate)?, read_private_key(key)?)?;
    Ok(tls)
}

/// Returns the peer's identity and the connection's protocol, or an error if the peer's role does not
/// permit that protocol.
pub fn peer_identity(connection: &quinn::Connection) -> Result<(Identity, Alpn), TlsError> {
    let protocol = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok())
        .and_then(|data| data.protocol)
        .ok_or(TlsError::Nobody)?;
    let alpn = [Alpn::Client, Alpn::Peer]
        .into_iter()
        .find(|alpn| alpn.name() == protocol)
        .ok_or(TlsError::Nobody)?;
    let chain = connection
        .peer_identity()
        .and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok())
        .ok_or(TlsError::Nobody)?;
    let identity = Identity::of(chain.first().ok_or(TlsError::Nobody)?)?;
    let role = identity.role;
    let fits = match connection.side() {
        quinn::Side::Client => role == Role::Node,
        quinn::Side::Server => alpn.permits_role(role),
    };
    if fits { Ok((identity, alpn)) } else { Err(TlsError::RoleDoesNotFit { role, alpn }) }
}

fn read_pem_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    check_key_permissions(path)?;
    PrivateKeyDer::from_pem_slice(&read_pem_file(path)?).map_err(|source| TlsError::Pem {
        path: path.to_owned(),
        expected: "a private key",
        source,
    })
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    parse_certificates(&read_pem_file(path)?).map_err(|source| TlsError::Pem {
        path: path.to_owned(),
        expected: "a certificate",
        source,
    })
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?;
    if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) }
}

/// Whether a file with this mode and owner is private enough for a secret: only the owner may have access. A
/// read-only file owned by root may also be group-readable, because Kubernetes mounts Secrets that way for
/// non-root processes, and only root can have chosen the group.
#[must_use]
pub const fn has_private_permissions(mode: u32, owner: u32) -> bool {
    let permissions = mode & 0o777;
    permissions.trailing_zeros() >= 6 || (permissions == 0o440 && owner == 0)
}

#[cfg(unix)]
fn check_key_permissions(path: &Path) -> Result<(), TlsError> {
    use std::os::unix::fs::MetadataExt as _;

    let metadata =
        fs::metadata(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    let mode = metadata.mode() & 0o777;
    if !has_private_permissions(mode, metadata.uid()) {
        return Err(TlsError::KeyIsOpen { path: path.to_owned(), mode });
    }
    Ok(())
}

#[cfg(not(unix))]
fn check_key_permissions(_path: &Path) -> Result<(), TlsError> {
    Ok(())
}
