//! Reads the files of a node besides its data: configuration, certificate and keys.

mod packaged_data_dir;

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_client::{
    tls::{Credentials, Role, config_without_client_auth, has_private_permissions},
    transport::EndpointKeys,
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::TlsAcceptor;

use super::{FrontendTlsFiles, NodeConfig, ParseError, error::ServeError};

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The file is not a valid configuration.
    #[error("{}: {source}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// The error, with its line.
        source: ParseError,
    },
}

/// Reads a configuration file. Does not validate it, because command-line flags may still change it.
pub fn read_config(path: &Path) -> Result<NodeConfig, ConfigFileError> {
    let text = fs::read_to_string(path)
        .map_err(|source| ConfigFileError::Read { path: path.to_owned(), source })?;
    let dir = path.parent().unwrap_or_else(|| Path::new(""));
    let parsed = NodeConfig::parse(&text, dir)
        .map_err(|source| ConfigFileError::Parse { path: path.to_owned(), source });
    let file = Some(path.to_owned());
    parsed.map(|config| NodeConfig {
        file,
        data_dir: packaged_data_dir::resolve(&config.data_dir),
        ..config
    })
}

/// Reads the certificate and key, and checks that they belong to this node.
pub(crate) fn read_credentials(config: &NodeConfig) -> Result<Credentials, ServeError> {
    let credentials = Credentials::load(&config.tls.ca, &config.tls.cert, &config.tls.key)?;
    let identity = credentials.identity();
    if identity.role != Role::Node || identity.name != config.name {
        return Err(ServeError::WrongCertificate {
            path: config.tls.cert.clone(),
            role: identity.role,
            found: identity.name.clone(),
            name: config.name.clone(),
        });
    }
    Ok(credentials)
}

/// The server certificates of the HTTPS and Redis ports, whose clients need no certificate.
pub struct FrontendTls {
    /// The acceptor of the Redis port.
    pub redis: TlsAcceptor,
    pub(crate) http: TlsAcceptor,
    pub(crate) redis_certificate: FrontendCertificate,
    pub(crate) http_certificate: FrontendCertificate,
}

/// The server certificate of one front end.
pub(crate) struct FrontendCertificate {
    pub(crate) der: CertificateDer<'static>,
    /// The setting that names the certificate; `None` if it is the node's own.
    pub(crate) setting: Option<&'static str>,
}

impl FrontendTls {
    pub(crate) fn read(config: &NodeConfig) -> Result<Self, ServeError> {
        let (redis, redis_certificate) =
            read_tls_acceptor(config, "redis_tls", config.redis_tls.as_ref())?;
        let (http, http_certificate) =
            read_tls_acceptor(config, "http_tls", config.http_tls.as_ref())?;
        Ok(Self { redis, http, redis_certificate, http_certificate })
    }
}

/// Reads the certificate configured by `setting`, or the node's own certificate if `other` is `None`.
fn read_tls_acceptor(
    config: &NodeConfig,
    setting: &'static str,
    other: Option<&FrontendTlsFiles>,
) -> Result<(TlsAcceptor, FrontendCertificate), ServeError> {
    let (cert, key) =
        other.map_or((&config.tls.cert, &config.tls.key), |other| (&other.cert, &other.key));
    let tls = config_without_client_auth(cert, key).map_err(|error| {
        ServeError::io(cert, io::Error::other(format!("for {setting}: {error}")))
    })?;
    let der = CertificateDer::from_pem_file(cert)
        .map_err(|error| ServeError::io(cert, io::Error::other(error)))?;
    let setting = other.map(|_| setting);
    Ok((Arc::new(tls).into(), FrontendCertificate { der, setting }))
}

/// Reads a file that only its owner may access. `complaint` is the error if `parse` fails.
pub(crate) fn parse_private_file<T>(
    path: &Path,
    parse: impl FnOnce(&str) -> Option<T>,
    complaint: &str,
) -> Result<T, ServeError> {
    let io = |source| ServeError::io(path, source);
    check_file_is_private(path)?;
    let text = fs::read_to_string(path).map_err(io)?;
    parse(&text).ok_or_else(|| io(io::Error::new(io::ErrorKind::InvalidData, complaint)))
}

fn check_file_is_private(path: &Path) -> Result<(), ServeError> {
    let metadata = fs::metadata(path).map_err(|source| ServeError::io(path, source))?;
    let mode = metadata.permissions().mode() & 0o777;
    if has_private_permissions(mode, metadata.uid()) {
        Ok(())
    } else {
        Err(ServeError::InsecureKeyFile { path: path.to_owned(), mode })
    }
}

/// Returns the keys of the QUIC endpoint. They stay the same across restarts, so that peers and clients
/// accept the stateless resets of a restarted node, and notice the restart immediately.
pub(crate) fn read_quic_endpoint_keys(path: &Path) -> Result<EndpointKeys, ServeError> {
    let io = |source| ServeError::io(path, source);
    match fs::read(path) {
        Ok(bytes) => {
            // Kubernetes makes all files of a volume group-accessible when it mounts the volume.
            if fs::metadata(path).map_err(io)?.mode() & 0o777 == 0o660 {
                fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(io)?;
            }
            check_file_is_private(path)?;
            let bytes = bytes.try_into().map_err(|_| {
                let text = "it has the wrong length; remove it to get new keys";
                io(io::Error::new(io::ErrorKind::InvalidData, text))
            })?;
            Ok(EndpointKeys::from_bytes(bytes))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let keys = EndpointKeys::random().map_err(io)?;
            write_durably(path, keys.as_bytes(), 0o600).map_err(io)?;
            Ok(keys)
        }
        Err(error) => Err(io(error)),
    }
}

/// Replaces a file atomically and durably: after a power cut, it has either its old or its new content.
pub(crate) fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or_else(|| Path::new("."));
    let mut temp_file =
        tempfile::Builder::new().permissions(fs::Permissions::from_mode(mode)).tempfile_in(dir)?;
    temp_file.write_all(bytes)?;
    // Sync the content before the rename, and the directory after it.
    temp_file.as_file().sync_all()?;
    temp_file.persist(path)?;
    File::open(dir)?.sync_all()
}
