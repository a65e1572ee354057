//! Client access to a running allocation: exec, port forwarding and file copy. See [`optimus_common::attach`].
//!
//! [`command`] relays I/O for a command that the driver executes, [`port`] forwards a connection, and [`files`] copies
//! files with no more privileges than the workload has. Dropping the future cancels the operation.

pub mod command;
mod files;
mod inside;
mod port;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use optimus_common::attach::{Ask, End, channel};
use optimus_common::protocol::Piece;
use optimus_common::{AllocId, WorkloadKey};
use tokio::sync::mpsc;

use crate::driver::Run;

/// Maximum number of concurrent attach sessions per node. Further ones are rejected.
pub const ATTACHED_MAX: usize = 48;
/// Chunks buffered in each direction before the sender blocks.
pub const PIECES_WAITING: usize = 4;

type Runs = BTreeMap<AllocId, (WorkloadKey, Arc<dyn Run>)>;

/// Live runs of this agent by allocation, for attach sessions.
#[derive(Default)]
pub struct Live(Mutex<Runs>);

impl Live {
    fn held(&self) -> MutexGuard<'_, Runs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub fn put(&self, alloc: AllocId, key: &WorkloadKey, run: Arc<dyn Run>) {
        self.held().insert(alloc, (key.clone(), run));
    }
    pub fn remove(&self, alloc: AllocId) {
        self.held().remove(&alloc);
    }
    pub fn get(&self, alloc: AllocId) -> Option<Arc<dyn Run>> {
        self.held().get(&alloc).map(|(_, run)| Arc::clone(run))
    }
    /// Returns the live runs of a workload.
    pub fn of(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.held().values().filter(|(of, _)| of == key).map(|(_, run)| Arc::clone(run)).collect()
    }
}

/// Input and output channels of an attach session.
pub struct Pieces {
    /// Closed when the client disconnects.
    pub from_client: mpsc::Receiver<Piece>,
    pub to_client: mpsc::Sender<Piece>,
}

/// Serves an attach request to completion.
pub async fn serve(run: Arc<dyn Run>, ask: Ask, pieces: Pieces) -> End {
    let done = match ask {
        Ask::Exec { argv, terminal } => return command::serve(&*run, argv, terminal, pieces).await,
        Ask::Signal { signal } => run.signal(signal.number()).await.map_err(|e| crate::ledger::chain(&e)),
        Ask::Forward { port } => port::forward(&run, port, pieces).await,
        Ask::Checks => Err("it is answered from outside".to_owned()),
        Ask::Download { path } => files::download(&*run, path, pieces).await,
        Ask::Upload { path } => files::upload(&*run, path, pieces).await,
    };
    match done {
        Ok(()) => End::Code(0),
        Err(why) => End::Error(why),
    }
}

fn output(bytes: Vec<u8>) -> Piece {
    Piece { channel: channel::OUTPUT, bytes }
}
