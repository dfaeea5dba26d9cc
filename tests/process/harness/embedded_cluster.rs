//! Nodes that run as threads of the test process, and a client that sends raw frames.
//!
//! They cover cases that the command line and `quorate_test::TestCluster` cannot: invalid frames, wrong
//! certificates, and a node's exact exit error. Nodes are indexed from 0 here.

use std::{net::SocketAddr, ops::Deref, sync::Arc};

use bytes::BytesMut;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TokioRuntime};
use quorate_client::{
    Profile,
    tls::{Alpn, Credentials, Role, SERVER_NAME},
    transport::{self, EndpointKeys},
};
use quorate_ring::Ring;
use quorate_server::{config::NodeConfig, read_config};
use quorate_test::embedded::{Addresses, ClusterFiles};
pub use quorate_test::embedded::{CLUSTER_ID, EmbeddedNode};
use quorate_wire::{
    Frame, FrameReader, Hello, HelloReply, Request, Response, RingReply, decode_body,
    frame::{self, kind},
};

use crate::{
    ports::Ports,
    wait::{wait_for_forks, wait_until_async},
};

/// The files of a cluster whose nodes bind their own ports, so that they can also run as processes.
pub struct EmbeddedCluster {
    files: ClusterFiles,
    ports: Ports,
}

impl EmbeddedCluster {
    /// Writes certificates and configuration files for `nodes` nodes, without starting them.
    pub fn new(nodes: u16) -> Self {
        let ports = Ports::reserve();
        let addresses = |number| Addresses { quic: ports.quic(number), http: ports.http(number) };
        let files = ClusterFiles::create(&(1..=nodes).map(addresses).collect::<Vec<_>>()).unwrap();
        Self { files, ports }
    }

    /// Returns the QUIC address of a node. Indexes up to 9 are valid, even in a smaller cluster.
    pub fn address(&self, node: usize) -> SocketAddr {
        self.ports.quic(u16::try_from(node + 1).unwrap())
    }

    /// Returns the HTTP address of a node.
    pub fn http(&self, node: usize) -> SocketAddr {
        self.ports.http(u16::try_from(node + 1).unwrap())
    }

    /// Reads a node's configuration file.
    pub fn config(&self, node: usize) -> NodeConfig {
        read_config(&self.config_path(node)).unwrap()
    }

    /// Starts a node.
    pub fn start(&self, node: usize) -> EmbeddedNode {
        start_node(self.config(node))
    }

    /// Issues a certificate of this cluster.
    pub fn credentials(&self, role: Role, name: &str) -> Credentials {
        let certificates = self.certificates(role, name).unwrap();
        Profile::new([self.address(0).to_string()], certificates).credentials().unwrap()
    }

    /// Connects a client with this role to a node.
    pub async fn client(&self, node: usize, role: Role) -> FrameClient {
        let credentials = self.credentials(role, "tester");
        FrameClient::connect(self.address(node), &credentials).await
    }
}

impl Deref for EmbeddedCluster {
    type Target = ClusterFiles;

    fn deref(&self) -> &ClusterFiles {
        &self.files
    }
}

/// Starts a node with this configuration on a thread of this process.
pub fn start_node(config: NodeConfig) -> EmbeddedNode {
    // An earlier node of this test may have had the same ports and data directory.
    wait_for_forks();
    EmbeddedNode::start(config, None).unwrap()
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
        Self::try_connect_with_hello(address, credentials, alpn, |_| ()).await
    }

    /// Like [`try_connect`](Self::try_connect), but lets `edit` change the `Hello`.
    pub async fn try_connect_with_hello(
        address: SocketAddr,
        credentials: &Credentials,
        alpn: Alpn,
        edit: impl FnOnce(&mut Hello),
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
        let mut hello = Hello::new(credentials.identity().cluster, "tester", 0);
        edit(&mut hello);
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
