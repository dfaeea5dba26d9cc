//! The client's configuration file: addresses of nodes, and certificates.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::tls::{Certificates, Credentials, TlsError};

/// The profile that `quorate dev` writes.
const DEV_PROFILE: &str = "quorate-dev/client.toml";

/// Addresses of some nodes, and the client's certificates.
///
/// ```toml
/// nodes = ["127.0.0.1:7400", "127.0.0.1:7401"]
/// ca = "ca.pem"
/// cert = "client.pem"
/// key = "client.key"
/// site = "eu"  # only if the cluster has several sites
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "ProfileFile")]
#[non_exhaustive]
pub struct Profile {
    /// The host:port of some nodes; the client learns the others from the ring.
    pub nodes: Vec<String>,
    /// The certificate of the cluster's CA, and the client's certificate and key.
    pub certificates: Certificates,
    /// The only site whose nodes the client uses. Defaults to the site of `nodes`, which must then all be in
    /// the same site.
    pub site: Option<String>,
}

/// The keys of `client.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProfileFile {
    nodes: Vec<String>,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
    #[serde(default)]
    site: Option<String>,
}

impl From<ProfileFile> for Profile {
    fn from(file: ProfileFile) -> Self {
        let certificates = Certificates::from_files(file.ca, file.cert, file.key);
        Self { nodes: file.nodes, certificates, site: file.site }
    }
}

/// Why no profile could be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProfileError {
    /// The file cannot be read.
    #[error("cannot read the profile {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error from reading the file.
        source: io::Error,
    },
    /// The file is not a profile.
    #[error("{} is not a client profile: {source}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The error from parsing the file as TOML.
        source: Box<toml::de::Error>,
    },
    /// The profile contains no nodes.
    #[error("{} lists no nodes", path.display())]
    NoNodes {
        /// The file.
        path: PathBuf,
    },
    /// There is no profile in any of the usual places.
    #[error(
        "no client profile: set QUORATE_PROFILE to its path, or put it at one of {}",
        tried.join(", ")
    )]
    NotFound {
        /// The paths that were tried.
        tried: Vec<String>,
    },
    /// The user has a profile, and a dev cluster is running in the current directory.
    #[error(
        "there are two client profiles, {DEV_PROFILE} of the running dev cluster and {}: set \
         QUORATE_PROFILE to one of them, or run `quorate dev stop`",
        own.display()
    )]
    Ambiguous {
        /// The user's own profile.
        own: PathBuf,
    },
}

impl Profile {
    /// Makes a profile without a file, from the `HOST:PORT` of some nodes and the client's certificates.
    pub fn new(
        nodes: impl IntoIterator<Item = impl Into<String>>,
        certificates: Certificates,
    ) -> Self {
        Self { nodes: nodes.into_iter().map(Into::into).collect(), certificates, site: None }
    }

    /// Reads a profile. Paths in it are relative to its directory.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, is not a valid profile, or lists no nodes.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ProfileError> {
        let path = path.as_ref();
        let text = fs::read_to_string(path)
            .map_err(|source| ProfileError::Read { path: path.to_owned(), source })?;
        let mut profile: ProfileFile = toml::from_str(&text).map_err(|source| {
            ProfileError::Malformed { path: path.to_owned(), source: Box::new(source) }
        })?;
        if profile.nodes.is_empty() {
            return Err(ProfileError::NoNodes { path: path.to_owned() });
        }
        let base = path.parent().unwrap_or_else(|| Path::new(""));
        for file in [&mut profile.ca, &mut profile.cert, &mut profile.key] {
            *file = base.join(&*file);
        }
        Ok(profile.into())
    }

    /// Loads the first profile found at `$QUORATE_PROFILE`, `quorate/client.toml` in the user's
    /// configuration directory, or `./quorate-dev/client.toml`.
    ///
    /// # Errors
    ///
    /// If there is no such file, and as [`load`](Self::load). Also if both of the last two exist while that
    /// dev cluster is running, because either could be meant.
    pub fn find() -> Result<Self, ProfileError> {
        if let Some(path) = env::var_os("QUORATE_PROFILE").filter(|path| !path.is_empty()) {
            return Self::load(path);
        }
        let paths = search_paths();
        match paths.iter().find(|path| path.exists()) {
            Some(own) if own != Path::new(DEV_PROFILE) && is_dev_cluster_running() => {
                Err(ProfileError::Ambiguous { own: own.clone() })
            }
            Some(path) => Self::load(path),
            None => Err(ProfileError::NotFound {
                tried: paths.iter().map(|p| p.display().to_string()).collect(),
            }),
        }
    }

    /// Reads the certificates that the profile refers to.
    #[doc(hidden)]
    pub fn credentials(&self) -> Result<Credentials, TlsError> {
        self.certificates.read()
    }
}

fn search_paths() -> Vec<PathBuf> {
    let config = env::var_os("XDG_CONFIG_HOME")
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
        .or_else(|| env::home_dir().map(|home| home.join(".config")));
    let own = config.map(|config| config.join("quorate/client.toml"));
    own.into_iter().chain([DEV_PROFILE.into()]).collect()
}

fn is_dev_cluster_running() -> bool {
    let entries = fs::read_dir("quorate-dev").into_iter().flatten().flatten();
    let pids = entries.filter_map(|node| fs::read_to_string(node.path().join("node.pid")).ok());
    let mut commands =
        pids.filter_map(|pid| fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).ok());
    commands.any(|command| command.contains("\0serve\0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Profile, ProfileError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        fs::write(&path, text).unwrap();
        Profile::load(&path)
    }

    #[test]
    fn certificate_paths_are_relative_to_profile_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name| dir.path().join(name);
        let text = "nodes=['h:1']\nca='c/ca.pem'\ncert='client.pem'\nkey='/keys/client.key'";
        fs::write(file("client.toml"), text).unwrap();
        assert_eq!(
            Profile::load(file("client.toml")).unwrap().certificates,
            Certificates::from_files(file("c/ca.pem"), file("client.pem"), "/keys/client.key")
        );
    }

    #[test]
    fn profile_rejects_unknown_fields_and_missing_nodes() {
        let rest = "ca='a'\ncert='b'\nkey='c'";
        let unknown = load(&format!("nodes=['h:1']\nnode='x'\n{rest}"));
        assert!(unknown.unwrap_err().to_string().contains("unknown field"));
        assert!(matches!(load(rest), Err(ProfileError::Malformed { .. })));
        let none = load(&format!("nodes=[]\n{rest}"));
        assert!(matches!(none, Err(ProfileError::NoNodes { .. })));
    }
}
