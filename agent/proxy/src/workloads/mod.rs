//! The replicas that run on this node: connecting to them, and recognizing their connections.

mod caller;
mod handshake;

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use caller::SocketOwner;
pub use handshake::{Handshakes, Interceptor, Scope};
use optimus_common::{AllocId, Name};
use optimus_host::net::namespace::NetworkNamespace;
use parking_lot::RwLock;
use tokio::net::{TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::control::{Run, RunNetwork};

/// The source address of connections into a private network. It is not 127.0.0.1, because servers such as PostgreSQL
/// and Redis admit that address without a password.
const SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

const UNLISTED_PREFIX: &str = "unlisted-";

/// A registered run.
pub struct LocalRun {
    pub run: Run,
    /// `None` in the host's network.
    pub namespace: Option<NetworkNamespace>,
    /// Closes the run's sockets in its namespace.
    pub detached: CancellationToken,
    /// Holds one token for each connection that a drain waits for.
    pub connections: TaskTracker,
    /// Cancelled when the run is about to stop.
    pub draining: CancellationToken,
    /// The outbound connections that were opened for the run and await its handshake.
    pub outbound: Arc<Handshakes<TcpStream>>,
    /// Limits the warning about refused metadata connections to one for each run.
    pub metadata_warning: std::sync::Once,
}

impl LocalRun {
    pub async fn connect(&self, port: &Name) -> io::Result<TcpStream> {
        let is_private = self.run.network == RunNetwork::Private;
        let listed = self.run.ports.iter().find(|known| known.name == *port);
        let listed =
            listed.map(|port| loopback(port.host.filter(|_| !is_private).unwrap_or(port.inner)));
        let unlisted = || {
            Some(SocketAddr::from((
                self.run.all_ports?,
                unlisted_number(port)?,
            )))
        };
        let Some(address) = listed
            .or_else(unlisted)
            .filter(|_| !self.draining.is_cancelled())
        else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        match &self.namespace {
            Some(namespace) if is_private => {
                let socket = namespace.run(TcpSocket::new_v4)?;
                socket.bind((SOURCE_ADDRESS, 0).into())?;
                socket.connect(address).await
            }
            _ => TcpStream::connect(address).await,
        }
    }

    pub fn has_exited(&self) -> bool {
        !std::path::Path::new(&format!("/proc/{}", self.run.pid)).exists()
    }
}

/// Returns the name under which a port that the workload does not list is requested, also through tunnels.
pub fn unlisted_name(number: u16) -> Option<Name> {
    Name::new(format!("{UNLISTED_PREFIX}{number}")).ok()
}

fn unlisted_number(name: &Name) -> Option<u16> {
    name.as_str().strip_prefix(UNLISTED_PREFIX)?.parse().ok()
}

pub fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// All registered runs.
#[derive(Default)]
pub struct Runs(RwLock<HashMap<AllocId, Arc<LocalRun>>>);

impl Runs {
    pub fn get(&self, alloc: AllocId) -> Option<Arc<LocalRun>> {
        self.0.read().get(&alloc).cloned()
    }

    pub fn matching(&self, filter: impl Fn(&LocalRun) -> bool) -> Vec<Arc<LocalRun>> {
        self.0
            .read()
            .values()
            .filter(|local| filter(local))
            .cloned()
            .collect()
    }

    pub fn insert(&self, local: Arc<LocalRun>) {
        self.0.write().insert(local.run.alloc, local);
    }

    pub fn remove(&self, alloc: AllocId) {
        if let Some(local) = self.0.write().remove(&alloc) {
            local.detached.cancel();
        }
    }
}
