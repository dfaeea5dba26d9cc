//! The files of a cluster, and a node that runs on a thread. Quorate's own tests use these directly, to start
//! nodes with wrong certificates and settings. Nothing here is stable.

use std::{
    fmt::Write as _,
    fs, io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
};

use quorate_client::{
    Certificates,
    tls::{Identity, Role},
};
use quorate_server::{
    ExitReason, ServeError, Sockets, StopHandle, access::bearer_token::SigningKey,
    config::NodeConfig, serve_embedded,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    PKCS_ECDSA_P384_SHA384, SanType,
};
use tempfile::TempDir;

/// The cluster id in all certificates. Each cluster has its own CA, so their nodes still reject each other.
pub const CLUSTER_ID: u128 = 0x00ab_cdef_0123_4567_89ab_cdef_0123_4567;
/// The stack of a node's thread: as large as that of a main thread, on which `quorate serve` runs.
const STACK_BYTES: usize = 8 << 20;

/// The addresses of a node.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// The address for QUIC.
    pub quic: SocketAddr,
    /// The address for HTTP.
    pub http: SocketAddr,
}

/// A temporary directory with the certificates and configurations of a cluster. Nodes are indexed from 0.
pub struct ClusterFiles {
    dir: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
    token_key: SigningKey,
}

impl ClusterFiles {
    /// Writes the files of one node for each entry of `nodes`.
    pub fn create(nodes: &[Addresses]) -> io::Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).map_err(io::Error::other)?;
        let files = Self {
            dir: tempfile::Builder::new().prefix("quorate-test-").tempdir()?,
            authority: CertifiedIssuer::self_signed(params, key).map_err(io::Error::other)?,
            token_key: SigningKey::generate()?,
        };
        let mut members = String::new();
        for (node, Addresses { quic, .. }) in nodes.iter().enumerate() {
            let name = node_name(node);
            let _ = writeln!(members, "[[members]]\nname = \"{name}\"\naddress = \"{quic}\"");
        }
        for (node, Addresses { quic, http }) in nodes.iter().enumerate() {
            fs::create_dir(files.node_dir(node))?;
            files.write_certificates(node, CLUSTER_ID)?;
            let text = format!(
                "name = \"{}\"\nlisten = \"{quic}\"\nhttp = \"{http}\"\n\
                 memory = \"512MiB\"\ndrain_grace = \"0s\"\nthreads = 3\n\
                 [tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n\
                 cluster_key = \"cluster.key\"\n\
                 [cluster]\nname = \"test\"\n{members}",
                node_name(node),
            );
            fs::write(files.config_path(node), text)?;
        }
        Ok(files)
    }

    /// Returns the temporary directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the directory with a node's configuration, certificates and data.
    pub fn node_dir(&self, node: usize) -> PathBuf {
        self.dir().join(node_name(node))
    }

    /// Returns the path of a node's configuration file.
    pub fn config_path(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("node.toml")
    }

    /// Returns the key that signs this cluster's tokens.
    pub const fn token_key(&self) -> &SigningKey {
        &self.token_key
    }

    /// Replaces the certificates of a node by new ones for `cluster`.
    pub fn write_certificates(&self, node: usize, cluster: u128) -> io::Result<()> {
        let dir = self.node_dir(node);
        let (certificate, key) = self.issue(cluster, Role::Node, &node_name(node))?;
        fs::write(dir.join("ca.pem"), self.authority.pem())?;
        fs::write(dir.join("node.pem"), certificate)?;
        write_secret(&dir.join("node.key"), &key)?;
        let public = self.token_key.public_key();
        write_secret(&dir.join("cluster.key"), &format!("{}\n{public}\n", "5a".repeat(32)))
    }

    /// Issues a certificate of this cluster.
    pub fn certificates(&self, role: Role, name: &str) -> io::Result<Certificates> {
        let (certificate, key) = self.issue(CLUSTER_ID, role, name)?;
        Ok(Certificates::from_pem(self.authority.pem(), certificate, key))
    }

    /// Returns a new certificate and its key, in PEM format.
    fn issue(&self, cluster: u128, role: Role, name: &str) -> io::Result<(String, String)> {
        let issue = || {
            let mut params = CertificateParams::default();
            let identity = Identity { scoped: false, cluster, role, name: name.to_owned() };
            params.subject_alt_names.push(SanType::URI(identity.to_uri().try_into()?));
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            let key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?;
            Ok((params.signed_by(&key, &self.authority)?.pem(), key.serialize_pem()))
        };
        issue().map_err(io::Error::other::<rcgen::Error>)
    }
}

pub(crate) fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
}

/// A node that runs on a thread of this process. Dropping it stops the node, and waits for its threads.
pub struct EmbeddedNode {
    stop: StopHandle,
    thread: Option<JoinHandle<Result<ExitReason, ServeError>>>,
}

impl EmbeddedNode {
    /// Starts a node. Without `sockets`, it binds the addresses in its configuration.
    pub fn start(config: NodeConfig, sockets: Option<Sockets>) -> io::Result<Self> {
        let stop = StopHandle::default();
        let stopped = stop.clone();
        let builder = thread::Builder::new().name(config.name.clone()).stack_size(STACK_BYTES);
        let thread = builder.spawn(move || {
            serve_embedded(&config, quorate_server_redis::start, sockets, &stopped)
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the node to exit by itself.
    ///
    /// # Panics
    ///
    /// If the node has panicked.
    pub fn wait_for_exit(mut self) -> Result<ExitReason, ServeError> {
        self.thread.take().and_then(|thread| thread.join().ok()).expect("the node did not panic")
    }

    /// Begins a graceful stop, as SIGTERM does.
    pub fn request_stop(&self) {
        self.stop.stop_gracefully();
    }

    /// Begins a stop that does not finish the requests in progress.
    pub(crate) fn request_immediate_stop(&self) {
        self.stop.stop_immediately();
    }

    /// Stops the node gracefully, and waits for it to exit.
    pub fn stop(self) -> Result<ExitReason, ServeError> {
        self.request_stop();
        self.wait_for_exit()
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        self.request_immediate_stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
