//! One node of a test cluster, which can be stopped and started again on the same ports.

use std::{
    io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_client::transport;
use quorate_server::{ServeError, Sockets, config::NodeConfig};
use quorate_store::OpenError;
use tokio::{task::spawn_blocking, time::sleep};

use crate::embedded::{Addresses, EmbeddedNode};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's sockets. They stay open while the node is stopped, so that nobody else can take its ports.
pub(crate) struct Ports {
    quic: UdpSocket,
    http: TcpListener,
    pub(crate) addresses: Addresses,
}

impl Ports {
    /// Binds two ports that the system chooses.
    pub(crate) fn bind() -> io::Result<Self> {
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        let (quic, http) = (transport::bind(any)?, TcpListener::bind(any)?);
        quic.set_nonblocking(true)?;
        http.set_nonblocking(true)?;
        let addresses = Addresses { quic: quic.local_addr()?, http: http.local_addr()? };
        Ok(Self { quic, http, addresses })
    }

    fn lend(&self) -> io::Result<Sockets> {
        // A stopped machine does not keep the packets that were sent to it.
        while self.quic.recv(&mut [0]).is_ok() {}
        Ok(Sockets { quic: self.quic.try_clone()?, http: self.http.try_clone()?, redis: None })
    }
}

pub(crate) struct Node {
    config: NodeConfig,
    pub(crate) ports: Ports,
    process: Mutex<Option<EmbeddedNode>>,
}

impl Node {
    pub(crate) fn new(config: NodeConfig, ports: Ports) -> Self {
        Self { config, ports, process: Mutex::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.config.name
    }

    pub(crate) fn is_started(&self) -> bool {
        self.lock_process().is_some()
    }

    pub(crate) fn start(&self) -> io::Result<()> {
        let mut process = self.lock_process();
        if process.is_none() {
            *process = Some(EmbeddedNode::start(self.config.clone(), Some(self.ports.lend()?))?);
        }
        Ok(())
    }

    pub(crate) fn request_stop(&self) {
        if let Some(process) = &*self.lock_process() {
            process.request_immediate_stop();
        }
    }

    /// Stops the node, without blocking the caller's runtime.
    pub(crate) async fn stop(&self) {
        self.request_stop();
        while self.is_started() && self.take_if_exited().is_none() {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Fails if the node has exited although nobody stopped it.
    pub(crate) fn check_running(&self) -> Result<(), String> {
        match self.take_if_exited().map(EmbeddedNode::wait_for_exit) {
            None => Ok(()),
            // On a busy machine, the store of the previous run may still be closing. A process that another
            // test has just forked holds the lock for a moment too.
            Some(Err(ServeError::Open(OpenError::Locked { .. }))) => {
                self.start().map_err(|error| error.to_string())
            }
            Some(Ok(_)) => Err(format!("{} has exited", self.name())),
            Some(Err(error)) => Err(format!("{} has exited: {error}", self.name())),
        }
    }

    /// Asks the node's readiness check, as a load balancer does.
    pub(crate) async fn is_ready(&self) -> bool {
        let request = ureq::get(format!("http://{}/health/ready", self.ports.addresses.http));
        let request =
            request.config().proxy(None).timeout_global(Some(HEALTH_CHECK_TIMEOUT)).build();
        spawn_blocking(|| request.call().is_ok()).await.unwrap_or(false)
    }

    fn take_if_exited(&self) -> Option<EmbeddedNode> {
        self.lock_process().take_if(|process| process.has_exited())
    }

    fn lock_process(&self) -> MutexGuard<'_, Option<EmbeddedNode>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
