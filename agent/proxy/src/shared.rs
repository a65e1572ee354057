//! The state that all connections share.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};

use arc_swap::{ArcSwap, ArcSwapOption};
use optimus_common::gate::Visitors;
use optimus_common::{NodeId, WorkloadKey};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connectivity::Connectivity;
use crate::file_server::FileServer;
use crate::table::Table;
use crate::workloads::{Handshakes, Runs};

/// Maximum number of requests and connections that wait for a ready replica. Others are refused.
const HELD_MAX: usize = 10_000;

pub struct Shared {
    pub table: ArcSwap<Table>,
    pub table_changed: Notify,
    /// The table's visitors. A replaced proxy gets no more tables, and copies these from its successor.
    pub visitors: ArcSwapOption<Visitors>,
    /// `None` until the proxy is configured.
    pub identity: ArcSwapOption<Identity>,
    pub addresses: ArcSwap<HashMap<Ipv4Addr, WorkloadKey>>,
    pub runs: Runs,
    pub files: FileServer,
    /// The workloads in the host's network that are connecting to a service, or the reasons to deny them.
    pub callers: Arc<Handshakes<std::io::Result<WorkloadKey>>>,
    pub connectivity: Connectivity,
    /// Whether the outbound relay connects to cloud metadata addresses.
    pub allow_metadata: AtomicBool,
    /// The nodes whose tunnel port cannot be reached.
    pub unreachable_nodes: ArcSwap<Vec<NodeId>>,
    /// The port that HTTPS is served on, or 0.
    pub https_port: AtomicU16,
    /// Whether an ingress port is open.
    pub is_ingress_open: AtomicBool,
    /// The number of access log lines that wait to be collected.
    pub logged: AtomicUsize,
    pub held: Semaphore,
    /// Tracks the accepted connections.
    pub connections: TaskTracker,
    /// Cancelled when a new proxy has taken over.
    pub replaced: CancellationToken,
}

/// This node's credentials for tunnels.
pub struct Identity {
    pub node: NodeId,
    pub connector: tokio_rustls::TlsConnector,
    pub acceptor: tokio_rustls::TlsAcceptor,
}

impl Shared {
    pub fn new(files: FileServer) -> Arc<Self> {
        Arc::new(Shared {
            table: ArcSwap::default(),
            table_changed: Notify::new(),
            visitors: ArcSwapOption::empty(),
            identity: ArcSwapOption::empty(),
            addresses: ArcSwap::default(),
            runs: Runs::default(),
            files,
            callers: Arc::default(),
            connectivity: Connectivity::default(),
            allow_metadata: AtomicBool::new(false),
            unreachable_nodes: ArcSwap::default(),
            https_port: AtomicU16::new(0),
            is_ingress_open: AtomicBool::new(false),
            logged: AtomicUsize::new(0),
            held: Semaphore::new(HELD_MAX),
            connections: TaskTracker::new(),
            replaced: CancellationToken::new(),
        })
    }

    pub fn is_local(&self, node: NodeId) -> bool {
        self.identity
            .load()
            .as_ref()
            .is_some_and(|identity| identity.node == node)
    }
}
