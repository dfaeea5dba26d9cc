//! Mock nodes, which implement the wire protocol and let the test decide each response.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quinn::{Connection, ConnectionError, Endpoint};
use quorate_client::{
    Client, Profile, tls,
    tls::{Identity, Role},
    transport,
    transport::EndpointKeys,
};
use quorate_ring::{Member, PartitionCount, Phase, Ring};
use quorate_wire::{
    Condition, ErrorBody, ErrorCode, Frame, FrameReader, GetReply, Hello, HelloReply, Request,
    Response, RingReply, Version, WriteReply, decode_body, frame, frame::kind,
};
use tokio::runtime::Runtime;

use super::{CLUSTER_ID, CertificateAuthority, key_usages};

/// How a node reacts to a request.
pub enum Reaction {
    Respond(Response),
    /// Respond after this delay.
    RespondAfter(Duration, Response),
    /// Never respond.
    Ignore,
    /// Close the connection.
    HangUp,
    /// Send invalid bytes.
    SendInvalidBytes,
}

/// Decides how a mock node reacts. Its arguments are the node's index and the request.
pub type Handler = Arc<dyn Fn(usize, &Request) -> Reaction + Send + Sync>;

/// A mock node. It has its own runtime, so that it can be killed.
pub struct MockNode {
    runtime: Option<Runtime>,
    pub address: SocketAddr,
    keys: EndpointKeys,
    pub connections: Arc<AtomicUsize>,
    /// The number of connections that their client has closed.
    pub closed_connections: Arc<AtomicUsize>,
    /// The number of requests that clients have cancelled.
    pub cancelled: Arc<AtomicUsize>,
    /// The cluster's time that the node reports with the ring; zero if it does not know the time.
    pub time_ms: Arc<AtomicU64>,
    senders: ConnectionSenders,
}

/// A channel to each client connection, for responses and pushed ring updates.
type ConnectionSenders = Arc<Mutex<Vec<tokio::sync::mpsc::Sender<Bytes>>>>;

/// A cluster of mock nodes, and a directory with a profile.
pub struct MockCluster {
    pub nodes: Vec<MockNode>,
    pub profile: Profile,
    ca: CertificateAuthority,
    handler: Handler,
    ring: Arc<OnceLock<Ring>>,
    _dir: tempfile::TempDir,
}

impl MockCluster {
    pub fn start(count: usize, handler: Handler) -> Self {
        let ca = CertificateAuthority::new();
        let ring = Arc::new(OnceLock::new());
        let nodes: Vec<MockNode> = (0..count)
            .map(|number| {
                let mut node = MockNode {
                    runtime: None,
                    address: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
                    keys: EndpointKeys::random().unwrap(),
                    connections: Arc::default(),
                    closed_connections: Arc::default(),
                    cancelled: Arc::default(),
                    time_ms: Arc::default(),
                    senders: Arc::default(),
                };
                node.run(number, &ca, handler.clone(), ring.clone());
                node
            })
            .collect();
        let member = |(number, node): (usize, &MockNode)| {
            let name = format!("n{}", number + 1);
            Member::new(&name, &node.address.to_string(), "z", 1).unwrap()
        };
        let members = nodes.iter().enumerate().map(member).collect();
        let partitions = PartitionCount::new(64).unwrap();
        ring.set(Ring::initial(members, partitions, 7, 5).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let profile = write_profile(dir.path(), &ca, &nodes);
        Self { nodes, profile, ca, handler, ring, _dir: dir }
    }

    pub async fn client(&self, timeout: Duration) -> Client {
        Client::builder(&self.profile).timeout(timeout).connect().await.unwrap()
    }

    /// Number of cancelled requests on all nodes.
    pub fn cancelled(&self) -> usize {
        let all = self.nodes.iter();
        all.map(|node| node.cancelled.load(Ordering::SeqCst)).sum()
    }

    /// Pushes a ring update to all clients of a node.
    pub fn push_ring(&self, number: usize, ring: &Ring) {
        let response = Response::Ring(RingReply {
            ring: ring.to_bytes().into(),
            state: Phase::Stable,
            time_ms: 0,
        });
        for sender in self.nodes[number].senders.lock().unwrap().iter() {
            // Ignore a send error: the client may have disconnected.
            drop(sender.try_send(encode(&response, 0)));
        }
    }

    /// Stops a node like `kill -9`, without closing its connections.
    pub fn kill(&mut self, number: usize) {
        let runtime = self.nodes[number].runtime.take().unwrap();
        // Shut the node's runtime down on a separate thread, because blocking is not allowed in async code.
        std::thread::scope(|scope| {
            scope.spawn(|| runtime.shutdown_timeout(Duration::from_secs(5)));
        });
    }

    /// Starts a node again with the same address and keys.
    pub fn restart(&mut self, number: usize) {
        let handler = self.handler.clone();
        let ring = self.ring.clone();
        self.nodes[number].run(number, &self.ca, handler, ring);
    }
}

impl Drop for MockCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(runtime) = node.runtime.take() {
                runtime.shutdown_background();
            }
        }
    }
}

fn write_profile(dir: &std::path::Path, ca: &CertificateAuthority, nodes: &[MockNode]) -> Profile {
    use std::os::unix::fs::PermissionsExt;

    let identity = Identity {
        scoped: false,
        cluster: CLUSTER_ID,
        role: Role::Admin,
        name: "tester".to_owned(),
    };
    let (certificate, key) = ca.issue(&[identity.to_uri()], key_usages(Role::Admin), |_| {});
    let addresses = nodes.iter().map(|node| node.address.to_string());
    let [ca_file, cert, key_file] =
        ["ca.pem", "client.pem", "client.key"].map(|name| dir.join(name));
    let profile = Profile::new(
        addresses,
        quorate_client::Certificates::from_files(&ca_file, &cert, &key_file),
    );
    std::fs::write(&ca_file, ca.pem()).unwrap();
    std::fs::write(&cert, certificate.pem()).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(&key_file, private).unwrap();
    profile
}

impl MockNode {
    fn run(
        &mut self,
        number: usize,
        ca: &CertificateAuthority,
        handler: Handler,
        ring: Arc<OnceLock<Ring>>,
    ) {
        let credentials = ca.credentials(CLUSTER_ID, Role::Node, &format!("n{}", number + 1));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let endpoint = {
            let _inside = runtime.enter();
            Endpoint::new(
                self.keys.endpoint_config(),
                Some(credentials.server_config().unwrap()),
                transport::bind(self.address).unwrap(),
                Arc::new(quinn::TokioRuntime),
            )
            .unwrap()
        };
        self.address = endpoint.local_addr().unwrap();
        let connections = self.connections.clone();
        let closed_connections = self.closed_connections.clone();
        let cancelled = self.cancelled.clone();
        let senders = self.senders.clone();
        let time_ms = self.time_ms.clone();
        runtime.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let Ok(connection) = incoming.await else {
                    continue;
                };
                connections.fetch_add(1, Ordering::SeqCst);
                let state = ConnectionContext {
                    number,
                    handler: handler.clone(),
                    ring: ring.clone(),
                    cancelled: cancelled.clone(),
                    time_ms: time_ms.clone(),
                    senders: senders.clone(),
                };
                tokio::spawn(count_client_close(connection.clone(), closed_connections.clone()));
                tokio::spawn(serve(connection, state));
            }
        });
        self.runtime = Some(runtime);
    }
}

async fn count_client_close(connection: Connection, closed_connections: Arc<AtomicUsize>) {
    let code = transport::close::SHUTDOWN.into();
    if let ConnectionError::ApplicationClosed(close) = connection.closed().await
        && close.error_code == code
    {
        closed_connections.fetch_add(1, Ordering::SeqCst);
    }
}

/// The state that a mock node needs to serve one connection.
struct ConnectionContext {
    number: usize,
    handler: Handler,
    ring: Arc<OnceLock<Ring>>,
    cancelled: Arc<AtomicUsize>,
    time_ms: Arc<AtomicU64>,
    senders: ConnectionSenders,
}

async fn serve(connection: Connection, state: ConnectionContext) -> Option<()> {
    let number = state.number;
    tls::peer_identity(&connection).unwrap();
    let (mut send, mut receive) = connection.accept_bi().await.ok()?;
    let (queue, mut queued) = tokio::sync::mpsc::channel::<Bytes>(10_000);
    tokio::spawn(async move {
        while let Some(bytes) = queued.recv().await {
            send.write_chunk(bytes).await.ok()?;
        }
        Some(())
    });
    state.senders.lock().unwrap().push(queue.clone());
    let mut reader = FrameReader::new();
    loop {
        while let Some(frame) = reader.next_frame().unwrap() {
            let id = frame.id;
            match react(&frame, &state) {
                Reaction::Respond(response) => queue.send(encode(&response, id)).await.ok()?,
                Reaction::RespondAfter(pause, response) => {
                    let queue = queue.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(pause).await;
                        queue.send(encode(&response, id)).await.ok()
                    });
                }
                Reaction::Ignore => {
                    if frame.kind == kind::HELLO {
                        let reply = HelloReply::new(
                            quorate_wire::hello::PROTOCOL_MAX,
                            CLUSTER_ID,
                            format!("n{}", number + 1),
                            1,
                        );
                        let mut out = BytesMut::new();
                        frame::append(&mut out, kind::HELLO_REPLY, 0, &reply).unwrap();
                        queue.send(out.freeze()).await.ok()?;
                    }
                }
                Reaction::HangUp => {
                    connection.close(1_u32.into(), b"");
                    return None;
                }
                Reaction::SendInvalidBytes => {
                    queue.send(Bytes::from_static(&[9; 64])).await.ok()?;
                }
            }
        }
        let chunk = receive.read_chunk(usize::MAX, true).await.ok()??;
        reader.push_bytes(chunk.bytes);
    }
}

fn react(frame: &Frame, state: &ConnectionContext) -> Reaction {
    if frame.kind == kind::CANCEL {
        state.cancelled.fetch_add(1, Ordering::SeqCst);
        return Reaction::Ignore;
    }
    if frame.kind == kind::HELLO {
        let hello: Hello = decode_body(&frame.body).unwrap();
        hello.negotiate_protocol(CLUSTER_ID).unwrap();
        return Reaction::Ignore;
    }
    match Request::decode(frame.kind, &frame.body).unwrap() {
        Request::Ring => Reaction::Respond(Response::Ring(RingReply {
            ring: state.ring.get().unwrap().to_bytes().into(),
            state: Phase::Stable,
            time_ms: state.time_ms.load(Ordering::SeqCst),
        })),
        request => (state.handler)(state.number, &request),
    }
}

fn encode(response: &Response, id: u64) -> Bytes {
    let mut out = BytesMut::new();
    response.append_to(&mut out, id).unwrap();
    out.freeze()
}

/// The data of the mock nodes: one value per key, shared by all. A write counter serves as the context.
#[derive(Clone, Default)]
pub struct MockStore(Arc<Mutex<BTreeMap<Bytes, (u64, Bytes)>>>);

impl MockStore {
    pub fn respond(&self, request: &Request) -> Response {
        let mut values = self.0.lock().unwrap();
        match request {
            Request::Get(get) => Response::Got(match values.get(&get.key) {
                Some((count, value)) => GetReply {
                    siblings: vec![version(value)],
                    context: Some(context(*count)),
                    contacted: 1,
                    responded: 1,
                    ..GetReply::default()
                },
                None => GetReply::default(),
            }),
            Request::Put(put) => {
                let count = values.get(&put.key).map_or(0, |(count, _)| *count);
                let stale = put.context.as_ref().is_some_and(|c| *c != context(count));
                let needs_absence = put.condition == Condition::IfAbsent
                    || put.condition == Condition::IfUnchanged && put.context.is_none();
                let taken = needs_absence && count > 0;
                if stale || taken {
                    return error(ErrorCode::Conflict);
                }
                let value = put.value.clone().unwrap();
                values.insert(put.key.clone(), (count + 1, value));
                Response::Written(WriteReply {
                    context: context(count + 1),
                    ..WriteReply::default()
                })
            }
            _ => error(ErrorCode::InvalidArgument),
        }
    }
}

fn context(count: u64) -> Bytes {
    Bytes::copy_from_slice(&count.to_be_bytes())
}

fn version(value: &Bytes) -> Version {
    Version { value: Some(value.clone()), ..Version::default() }
}

pub fn error(code: ErrorCode) -> Response {
    Response::Error(ErrorBody::new(code, format!("the test says {}", code.as_str())))
}
