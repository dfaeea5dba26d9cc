//! The test cluster: starts nodes, hands out clients, and injects faults.

use std::{
    fmt, fs, io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use quorate_client::{
    Bucket, Client, ClientBuilder, ErrorCode, Outcome, Profile, Retry,
    admin::BucketSettings,
    raw::{self, Loss, LostWrites},
    tls::Role,
};
use quorate_server::{
    read_config,
    simulated_network::partition::{FILE_CACHE_TTL, PartitionSides},
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Semaphore,
    time::sleep,
};

use crate::{
    embedded::ClusterFiles,
    error::{Failure, StartError},
    node::{Node, Ports},
    settle::{self, ExpectedView},
};

/// Nodes detect failures quickly only in a loopback cluster of up to this size.
const NODES_MAX: usize = 16;
/// Fewer partitions than in production make an unoptimised node start faster.
const PARTITIONS: u32 = 32;
/// Longer than the client's default, so that a busy machine does not fail a test.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A status request waits for unreachable nodes during a part of this time.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster of real nodes in this process, named `n1`, `n2` and so on. See the [crate's example](crate).
///
/// Dropping it stops the nodes, closes its clients, and deletes the data. So keep it in a variable until the
/// test ends: `TestCluster::start(1).await?.client()` returns a closed client.
///
/// # Panics
///
/// Methods panic if they are given the name of no node, if a node fails, or if the nodes have not reacted to
/// a fault after three minutes.
pub struct TestCluster {
    // Fields are dropped in this order: clients end before nodes, and nodes before their files.
    client: Client,
    runtime: ClientRuntime,
    nodes: Vec<Node>,
    files: ClusterFiles,
    profile: Profile,
    lost_writes: Arc<LostWrites>,
    /// The groups of nodes that can reach each other.
    sides: Mutex<Vec<Vec<SocketAddr>>>,
}

#[expect(clippy::missing_panics_doc, reason = "the type lists the panics")]
impl TestCluster {
    /// Starts a cluster of 1 to 16 nodes, and waits until it serves requests. It has the bucket `default`.
    ///
    /// # Errors
    ///
    /// If the number of nodes is out of range, or the system denies a directory, a socket or a thread.
    pub async fn start(nodes: usize) -> Result<Self, StartError> {
        let cluster = Self::create(nodes).map_err(StartError)?;
        cluster.start_nodes().await.map_err(StartError)?;
        Ok(cluster)
    }

    /// As [`start`](Self::start), for a test without async code. Panics within async code.
    pub fn start_blocking(nodes: usize) -> Result<Self, StartError> {
        let cluster = Self::create(nodes).map_err(StartError)?;
        cluster.wait(cluster.start_nodes()).map_err(StartError)?;
        Ok(cluster)
    }

    /// Blocks until an async method of this cluster has ended, as in `cluster.wait(cluster.heal())`. Panics
    /// within async code.
    pub fn wait<F: IntoFuture>(&self, operation: F) -> F::Output {
        self.runtime.handle.block_on(operation.into_future())
    }

    fn create(count: usize) -> Result<Self, Failure> {
        if !(1..=NODES_MAX).contains(&count) {
            return Err(format!("it can have 1 to {NODES_MAX} nodes, not {count}").into());
        }
        let ports = (0..count).map(|_| Ports::bind()).collect::<io::Result<Vec<_>>>()?;
        let addresses: Vec<_> = ports.iter().map(|ports| ports.addresses).collect();
        let files = ClusterFiles::create(&addresses)?;
        let mut nodes = Vec::new();
        for (index, ports) in ports.into_iter().enumerate() {
            let mut config = read_config(&files.config_path(index))?;
            config.threads = Some(1);
            // RocksDB, if another crate enables it, has threads that never end.
            config.engine = Some("fjall".to_owned().try_into()?);
            config.cluster.partitions = PARTITIONS;
            config.dev_cut_file = Some(cut_file(&files));
            nodes.push(Node::new(config, ports));
        }
        let all: Vec<_> = addresses.iter().map(|addresses| addresses.quic).collect();
        let certificates = files.certificates(Role::Admin, "test")?;
        let profile = Profile::new(all.iter().map(ToString::to_string), certificates);
        let (runtime, lost_writes) = (ClientRuntime::start()?, Arc::default());
        let client = client_builder(&profile, &runtime, &lost_writes).connect_lazy()?;
        let sides = Mutex::new(vec![all]);
        Ok(Self { client, runtime, nodes, files, profile, lost_writes, sides })
    }

    async fn start_nodes(&self) -> Result<(), Failure> {
        // A starting node is far busier than a running one. If all tests start theirs at once, handshakes
        // time out and are repeated, which only adds load.
        static STARTING: Semaphore = Semaphore::const_new(2);
        let _turn = STARTING.acquire().await?;
        self.nodes.iter().try_for_each(Node::start)?;
        Ok(self.settle().await?)
    }

    /// Returns a client with the role `admin` that uses all nodes, on both sides of a [cut](Self::cut). Its
    /// timeout is 30 seconds. All calls return clones of one client.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns a new client that talks only to these nodes, such as those on one side of a [cut](Self::cut).
    #[track_caller]
    pub fn client_via(&self, nodes: &[&str]) -> Client {
        self.builder_via(nodes).connect_lazy().expect("a client can be created")
    }

    /// Returns the settings of [`client`](Self::client), to change them or to connect a blocking client.
    pub fn builder(&self) -> ClientBuilder {
        client_builder(&self.profile, &self.runtime, &self.lost_writes)
    }

    /// Returns the settings of [`client_via`](Self::client_via).
    #[track_caller]
    pub fn builder_via(&self, nodes: &[&str]) -> ClientBuilder {
        let mut profile = self.profile();
        profile.nodes = self.addresses(nodes).iter().map(ToString::to_string).collect();
        client_builder(&profile, &self.runtime, &self.lost_writes).discover(false)
    }

    /// Returns the addresses and certificates, for an application that creates its own client. Such a client
    /// is not closed with the cluster, and [loses no writes](Self::lose_next_response).
    pub fn profile(&self) -> Profile {
        self.profile.clone()
    }

    /// Creates a bucket, and returns its handle from [`client`](Self::client).
    ///
    /// # Errors
    ///
    /// As [`Admin::create_bucket`](quorate_client::admin::Admin::create_bucket).
    pub async fn create_bucket(
        &self,
        name: &str,
        settings: BucketSettings,
    ) -> quorate_client::Result<Bucket> {
        // On a busy machine, a node can seem dead for a moment. That must not fail the setup of a test.
        let deadline = Instant::now() + CLIENT_TIMEOUT;
        let mut may_exist = false;
        while let Err(error) = self.client.admin().create_bucket(name, settings.clone()).await {
            if may_exist && error.code() == ErrorCode::Conflict {
                break;
            }
            if error.retry() == Retry::Never || deadline < Instant::now() {
                return Err(error);
            }
            may_exist |= error.outcome() == Outcome::Unknown;
            sleep(RETRY_PAUSE).await;
        }
        Ok(self.client.bucket(name))
    }

    /// Cuts the network between these nodes and all others, and waits the few seconds until each side has
    /// declared the other down. Clients still reach every node. Cuts add up until [`heal`](Self::heal).
    ///
    /// A side serves only the requests whose quorums it can reach. So a single node needs `r` and `w` of 1,
    /// and serves no strong keys.
    pub async fn cut(&self, nodes: &[&str]) {
        let named = self.addresses(nodes);
        assert!(
            self.nodes.iter().any(|node| !named.contains(&node.ports.addresses.quic)),
            "{nodes:?} are all the nodes: name only those on one side of the cut"
        );
        let halves = |side: &Vec<SocketAddr>| {
            <[Vec<_>; 2]>::from(side.iter().partition(|node| named.contains(node)))
        };
        let sides =
            self.lock_sides().iter().flat_map(halves).filter(|side| !side.is_empty()).collect();
        self.set_sides(sides).await;
    }

    /// Ends all cuts, and waits until the nodes see each other. If no node is stopped, it also waits until
    /// every earlier write is on all its replicas, so that any read shows the writes of both sides.
    pub async fn heal(&self) {
        let all = self.lock_sides().concat();
        self.set_sides(vec![all]).await;
    }

    /// Stops a node without finishing its requests, and waits the few seconds until the others have declared
    /// it down. The node keeps its data. Like a machine that is off, it ignores all packets.
    pub async fn stop(&self, node: &str) {
        self.node(node).stop().await;
        self.settle_or_panic().await;
    }

    /// Starts a node again with its data, after stopping it if it is running. Waits as [`heal`](Self::heal)
    /// does.
    pub async fn restart(&self, node: &str) {
        let node = self.node(node);
        node.stop().await;
        node.start().expect("the node's thread can be started");
        self.settle_or_panic().await;
    }

    /// Makes the next write to this bucket fail with an
    /// [unknown outcome](quorate_client::Outcome::Unknown), **after** the cluster has handled it.
    ///
    /// This applies to one put, delete, increment or other write of one key, by any client of this
    /// cluster. Reads are not affected, and neither is a repetition of the write. Each call loses one more
    /// write. The loss happens in the client, after its own retries, so the error arrives without a timeout.
    pub fn lose_next_response(&self, bucket: &str) {
        self.lost_writes.push(bucket, Loss::Response);
    }

    /// As [`lose_next_response`](Self::lose_next_response), with the same error, but no node receives the
    /// write.
    pub fn lose_next_request(&self, bucket: &str) {
        self.lost_writes.push(bucket, Loss::Request);
    }

    #[track_caller]
    fn node(&self, name: &str) -> &Node {
        let Some(node) = self.nodes.iter().find(|node| node.name() == name) else {
            panic!("there is no node {name:?}: the nodes are n1 to n{}", self.nodes.len());
        };
        node
    }

    #[track_caller]
    fn addresses(&self, names: &[&str]) -> Vec<SocketAddr> {
        assert!(!names.is_empty(), "name at least one node, such as \"n1\"");
        names.iter().map(|name| self.node(name).ports.addresses.quic).collect()
    }

    fn lock_sides(&self) -> MutexGuard<'_, Vec<Vec<SocketAddr>>> {
        self.sides.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn set_sides(&self, sides: Vec<Vec<SocketAddr>>) {
        // Replace the file atomically: a node would take an empty file for a whole network.
        let new = self.files.dir().join("cut.new");
        fs::write(&new, PartitionSides(sides.clone()).to_string())
            .and_then(|()| fs::rename(&new, cut_file(&self.files)))
            .expect("the temporary directory is writable");
        *self.lock_sides() = sides;
        sleep(FILE_CACHE_TTL).await;
        self.settle_or_panic().await;
    }

    async fn settle_or_panic(&self) {
        if let Err(why) = self.settle().await {
            panic!("the test cluster has failed: {why}");
        }
    }

    /// Waits until every running node knows which nodes it can reach, and, if the cluster is whole, until the
    /// replicas agree.
    async fn settle(&self) -> Result<(), String> {
        let sides = self.lock_sides().clone();
        let mut views = Vec::new();
        for side in &sides {
            let is_member =
                |node: &&Node| node.is_started() && side.contains(&node.ports.addresses.quic);
            let members: Vec<_> = self.nodes.iter().filter(is_member).collect();
            for node in &members {
                let observer = self.builder().pin(node.ports.addresses.quic.to_string());
                let observer = observer.timeout(OBSERVER_TIMEOUT).connect_lazy();
                views.push(ExpectedView {
                    node,
                    observer: observer.map_err(|error| error.to_string())?,
                    reachable: members.iter().map(|node| node.name()).collect(),
                });
            }
        }
        settle::wait_for_views(&views).await?;
        match views.first() {
            Some(view) if view.reachable.len() == self.nodes.len() => {
                settle::wait_for_replicas(&view.observer).await
            }
            _ => Ok(()),
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Let the nodes stop at the same time. Dropping each then waits for it.
        self.nodes.iter().for_each(Node::request_stop);
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TestCluster({} nodes in {})", self.nodes.len(), self.files.dir().display())
    }
}

fn cut_file(files: &ClusterFiles) -> PathBuf {
    files.dir().join("cut")
}

fn client_builder(
    profile: &Profile,
    runtime: &ClientRuntime,
    lost_writes: &Arc<LostWrites>,
) -> ClientBuilder {
    let builder = Client::builder(profile).runtime(runtime.handle.clone()).timeout(CLIENT_TIMEOUT);
    raw::with_lost_writes(builder, lost_writes.clone())
}

/// The runtime of all the cluster's clients. With a thread of its own, a client could outlive the test.
struct ClientRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl ClientRuntime {
    fn start() -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("quorate-test").enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        // Tokio panics if async code waits for a runtime's threads.
        let runtime = self.runtime.take();
        let _ = thread::spawn(move || drop(runtime)).join();
    }
}
