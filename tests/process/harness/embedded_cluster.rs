//! Nodes that run as threads of the test process, and a client that sends raw frames.
//!
//! They cover cases that the command line and the client library cannot: invalid frames, wrong certificates,
//! and a node's exact exit error. Nodes are indexed from 0 here.

use std::{
    fmt::Write as _,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
};

use bytes::BytesMut;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TokioRuntime};
use quorate_client::{
    tls::{Alpn, Credentials, Identity, Role, SERVER_NAME},
    transport::{self, EndpointKeys},
};
use quorate_ring::Ring;
use quorate_server::{
    ExitReason, ServeError, StopHandle, access::bearer_token::SigningKey, config::NodeConfig,
    read_config, serve_embedded, view::text_formats::hex,
};
use quorate_wire::{
    Frame, FrameReader, Hello, HelloReply, Request, Response, RingReply, decode_body,
    frame::{self, kind},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SanType,
};
use tempfile::TempDir;

use crate::{
    ports::Ports,
    wait::{wait_for_forks, wait_until_async},
};

/// The cluster id in all certificates.
pub const CLUSTER_ID: u128 = 0x00ab_cdef_0123_4567_89ab_cdef_0123_4567;

/// Directories, certificates and configurations of a cluster.
pub struct EmbeddedCluster {
    dir: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
    nodes: usize,
    ports: Ports,
}

impl EmbeddedCluster {
    /// Writes certificates and configuration files for `nodes` nodes, without starting them.
    pub fn new(nodes: usize) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let cluster = Self {
            dir: tempfile::tempdir().unwrap(),
            authority: CertifiedIssuer::self_signed(params, key).unwrap(),
            nodes,
            ports: Ports::reserve(),
        };
        for node in 0..nodes {
            cluster.write_node(node);
        }
        cluster
    }

    /// Returns the QUIC address of a node. Indexes up to 9 are valid, even in a smaller cluster.
    pub fn address(&self, node: usize) -> SocketAddr {
        self.ports.quic(u16::try_from(node + 1).unwrap())
    }

    /// Returns the HTTP address of a node.
    pub fn http(&self, node: usize) -> SocketAddr {
        self.ports.http(u16::try_from(node + 1).unwrap())
    }

    /// Returns the directory with a node's configuration, certificates and data.
    pub fn node_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(node_name(node))
    }

    /// Returns the path of a node's configuration file.
    pub fn config_path(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("node.toml")
    }

    /// Reads a node's configuration file.
    pub fn config(&self, node: usize) -> NodeConfig {
        read_config(&self.config_path(node)).unwrap()
    }

    /// Starts a node.
    pub fn start(&self, node: usize) -> EmbeddedNode {
        EmbeddedNode::start(self.config(node))
    }

    /// Replaces the certificates of a node by new ones for `cluster`.
    pub fn write_certificates(&self, node: usize, cluster: u128) {
        let dir = self.node_dir(node);
        let name = node_name(node);
        let (certificate, key) = self.issue(cluster, Role::Node, &name);
        fs::write(dir.join("ca.pem"), self.authority.pem()).unwrap();
        fs::write(dir.join("node.pem"), certificate.pem()).unwrap();
        write_secret(&dir.join("node.key"), &key.serialize_pem());
        let public = hex(&self.token_key().public_key());
        write_secret(&dir.join("cluster.key"), &format!("{}\n{public}\n", "5a".repeat(32)));
    }

    /// Returns the key that signs this cluster's tokens.
    pub fn token_key(&self) -> SigningKey {
        let file = self.node_dir(0).with_file_name("token.key");
        write_secret(&file, &"7b".repeat(32));
        SigningKey::read(&file).unwrap()
    }

    fn write_node(&self, node: usize) {
        fs::create_dir(self.node_dir(node)).unwrap();
        self.write_certificates(node, CLUSTER_ID);
        let mut members = String::new();
        for node in 0..self.nodes {
            let address = self.address(node);
            let name = node_name(node);
            writeln!(members, "[[members]]\nname = \"{name}\"\naddress = \"{address}\"").unwrap();
        }
        let text = format!(
            "name = \"{}\"\nlisten = \"{}\"\nhttp = \"{}\"\n\
             memory = \"512MiB\"\ndrain_grace = \"0s\"\nthreads = 3\n\
             [tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n\
             cluster_key = \"cluster.key\"\n\
             [cluster]\nname = \"test\"\n{members}",
            node_name(node),
            self.address(node),
            self.http(node),
        );
        fs::write(self.config_path(node), text).unwrap();
    }

    fn issue(&self, cluster: u128, role: Role, name: &str) -> (rcgen::Certificate, KeyPair) {
        let mut params = CertificateParams::default();
        let identity = Identity { scoped: false, cluster, role, name: name.to_owned() };
        let uri = identity.to_uri().as_str().try_into().unwrap();
        params.subject_alt_names.push(SanType::URI(uri));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.authority).unwrap(), key)
    }

    /// Issues a certificate of this cluster.
    pub fn credentials(&self, role: Role, name: &str) -> Credentials {
        let (certificate, key) = self.issue(CLUSTER_ID, role, name);
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let authority = self.authority.der().clone();
        Credentials::new(vec![authority], vec![certificate.der().clone()], key).unwrap()
    }

    /// Connects a client with this role to a node.
    pub async fn client(&self, node: usize, role: Role) -> FrameClient {
        let credentials = self.credentials(role, "tester");
        FrameClient::connect(self.address(node), &credentials).await
    }
}

fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn write_secret(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// A node that runs on a thread of this process.
pub struct EmbeddedNode {
    stop: StopHandle,
    thread: Option<JoinHandle<Result<ExitReason, ServeError>>>,
}

impl EmbeddedNode {
    /// Starts a node with this configuration.
    pub fn start(config: NodeConfig) -> Self {
        // An earlier node of this test may have had the same ports and data directory.
        wait_for_forks();
        let stop = StopHandle::default();
        let stopped = stop.clone();
        let thread = thread::spawn(move || serve_embedded(&config, &stopped));
        Self { stop, thread: Some(thread) }
    }

    /// Waits for the node to exit by itself.
    pub fn wait_for_exit(mut self) -> Result<ExitReason, ServeError> {
        self.thread.take().unwrap().join().unwrap()
    }

    /// Begins a graceful stop, as SIGTERM does.
    pub fn request_stop(&self) {
        self.stop.stop_gracefully();
    }

    /// Stops the node gracefully, and waits for it to exit.
    pub fn stop(self) -> Result<ExitReason, ServeError> {
        self.request_stop();
        self.wait_for_exit()
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        self.stop.stop_immediately();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A client that sends raw frames to a node, on one QUIC stream.
pub struct FrameClient {
    _endpoint: Endpoint,
    /// The QUIC connection.
    pub connection: Connection,
    send: SendStream,
    recv: RecvStream,
    reader: FrameReader,
    last_request_id: u64,
}

impl FrameClient {
    /// Connects, retrying until the node responds.
    pub async fn connect(address: SocketAddr, credentials: &Credentials) -> Self {
        let connect = async || Self::try_connect(address, credentials, Alpn::Client).await;
        wait_until_async("the node accepts a client", connect).await
    }

    /// Makes one connection attempt, including the `Hello` handshake.
    pub async fn try_connect(
        address: SocketAddr,
        credentials: &Credentials,
        alpn: Alpn,
    ) -> Result<Self, String> {
        let socket = transport::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let keys = EndpointKeys::random().unwrap();
        let config = keys.endpoint_config();
        let endpoint = Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).unwrap();
        let config = credentials.client_config(alpn, None).unwrap();
        let connecting = endpoint.connect_with(config, address, SERVER_NAME).unwrap();
        let connection = connecting.await.map_err(|error| error.to_string())?;
        let (send, recv) = connection.open_bi().await.map_err(|e| e.to_string())?;
        let mut client = Self {
            _endpoint: endpoint,
            connection,
            send,
            recv,
            reader: FrameReader::new(),
            last_request_id: 0,
        };
        let mut out = BytesMut::new();
        let hello = Hello::new(credentials.identity().cluster, "tester", 0);
        frame::append(&mut out, kind::HELLO, 0, &hello).unwrap();
        client.write(&out).await?;
        let reply = client.read().await?;
        if reply.kind != kind::HELLO_REPLY {
            return Err(format!("{:?}", Response::decode(reply.kind, &reply.body)));
        }
        let reply: HelloReply = decode_body(&reply.body).unwrap();
        // An embedded cluster starts at epoch 1. Recording the ids of the data directories adds one epoch,
        // and so does the bucket that the first Redis write creates.
        if credentials.identity().cluster == CLUSTER_ID {
            assert!((1..=3).contains(&reply.ring_epoch));
        }
        Ok(client)
    }

    /// Sends these bytes unchanged.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.send.write_all(bytes).await.map_err(|e| e.to_string())
    }

    /// Reads the next response, skipping the ring updates that a node may push at any time.
    pub async fn read(&mut self) -> Result<Frame, String> {
        loop {
            let frame = self.next_frame().await?;
            if (frame.id, frame.kind) != (0, kind::RING_REPLY) {
                return Ok(frame);
            }
        }
    }

    /// Waits until the node pushes a ring that satisfies `is_expected`. Panics on any other kind of frame.
    pub async fn wait_for_ring(&mut self, is_expected: impl Fn(&Ring) -> bool) {
        loop {
            let frame = self.next_frame().await.unwrap();
            assert_eq!((frame.id, frame.kind), (0, kind::RING_REPLY));
            let reply: RingReply = decode_body(&frame.body).unwrap();
            if is_expected(&Ring::from_bytes(&reply.ring).unwrap()) {
                return;
            }
        }
    }

    async fn next_frame(&mut self) -> Result<Frame, String> {
        loop {
            if let Some(frame) = self.reader.next_frame().unwrap() {
                return Ok(frame);
            }
            let chunk = self.recv.read_chunk(1 << 20, true).await;
            match chunk.map_err(|error| error.to_string())? {
                Some(chunk) => self.reader.push_bytes(chunk.bytes),
                None => return Err("the node ended the stream".to_owned()),
            }
        }
    }

    /// Sends a request, and reads its response. `Err` means that the connection has ended.
    pub async fn try_call(&mut self, request: &Request) -> Result<Response, String> {
        self.last_request_id += 1;
        let mut out = BytesMut::new();
        request.append_to(&mut out, self.last_request_id).unwrap();
        self.write(&out).await?;
        let frame = self.read().await?;
        assert_eq!(frame.id, self.last_request_id);
        Ok(Response::decode(frame.kind, &frame.body).unwrap())
    }

    /// Sends a request, and reads its response. Panics if the connection ends.
    pub async fn call(&mut self, request: &Request) -> Response {
        self.try_call(request).await.unwrap()
    }
}
