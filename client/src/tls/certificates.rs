//! Where a client's certificates come from: files, or memory.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The certificate of the cluster's CA, and a client's certificate and private key, all in PEM format.
/// `quorate tls client` issues them.
///
/// They are read and checked when a client is created, and by
/// [`Client::reload_certificates`](crate::Client::reload_certificates). `Debug` never prints the key.
///
/// ```no_run
/// # use std::env::var;
/// use quorate_client::{Certificates, Client, Profile};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let certificates = Certificates::from_pem(var("DB_CA")?, var("DB_CERT")?, var("DB_KEY")?);
/// let client = Client::connect(&Profile::new(["db-1:7400", "db-2:7400"], certificates)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates(pub(super) Arc<Source>);

#[derive(PartialEq, Eq)]
pub(super) enum Source {
    Files { ca: PathBuf, cert: PathBuf, key: PathBuf },
    Memory { ca: Vec<u8>, cert: Vec<u8>, key: Vec<u8> },
}

impl Certificates {
    /// Uses three files. Only its owner may have access to the key file.
    pub fn from_files(ca: impl AsRef<Path>, cert: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        let (ca, cert, key) = (ca.as_ref().into(), cert.as_ref().into(), key.as_ref().into());
        Self(Arc::new(Source::Files { ca, cert, key }))
    }

    /// Uses the contents of those files, for example from a secret manager or the environment.
    pub fn from_pem(ca: impl AsRef<[u8]>, cert: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        let (ca, cert, key) = (ca.as_ref().into(), cert.as_ref().into(), key.as_ref().into());
        Self(Arc::new(Source::Memory { ca, cert, key }))
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Source::Files { cert, .. } => write!(f, "Certificates({})", cert.display()),
            Source::Memory { .. } => f.write_str("Certificates(in memory)"),
        }
    }
}
