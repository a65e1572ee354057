//! Client access to a running allocation: exec, port forwarding and file copy. See [`optimus_common::attach`].
//!
//! [`command`] relays I/O for a command that the driver executes, [`port`] forwards a connection, and [`files`] copies
//! files with no more privileges than the workload has. Dropping the future cancels the operation.

pub mod command;
mod files;
mod namespaces;
mod port;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use optimus_common::attach::{AttachExit, AttachRequest, channel};
use optimus_common::protocol::StreamChunk;
use optimus_common::{AllocId, WorkloadKey};
use tokio::sync::mpsc;

use crate::driver::Run;

/// Maximum number of concurrent attach sessions per node. Further ones are rejected.
pub const ATTACHED_MAX: usize = 48;
/// Chunks buffered in each direction before the sender blocks.
pub const CHUNK_QUEUE_MAX: usize = 4;

type Runs = BTreeMap<AllocId, (WorkloadKey, Arc<dyn Run>)>;

/// Live runs of this agent by allocation, for attach sessions.
#[derive(Default)]
pub struct RunRegistry(Mutex<Runs>);

impl RunRegistry {
    fn lock(&self) -> MutexGuard<'_, Runs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub fn insert(&self, alloc: AllocId, key: &WorkloadKey, run: Arc<dyn Run>) {
        self.lock().insert(alloc, (key.clone(), run));
    }
    pub fn remove(&self, alloc: AllocId) {
        self.lock().remove(&alloc);
    }
    pub fn get(&self, alloc: AllocId) -> Option<Arc<dyn Run>> {
        self.lock().get(&alloc).map(|(_, run)| Arc::clone(run))
    }
    /// Returns the live runs of a workload.
    pub fn for_workload(&self, key: &WorkloadKey) -> Vec<Arc<dyn Run>> {
        self.lock().values().filter(|(of, _)| of == key).map(|(_, run)| Arc::clone(run)).collect()
    }
}

/// Input and output channels of an attach session.
pub struct AttachChannels {
    /// Closed when the client disconnects.
    pub from_client: mpsc::Receiver<StreamChunk>,
    pub to_client: mpsc::Sender<StreamChunk>,
}

/// Serves an attach request to completion.
pub async fn serve(run: Arc<dyn Run>, request: AttachRequest, channels: AttachChannels) -> AttachExit {
    let done = match request {
        AttachRequest::Exec { argv, terminal } => return command::serve(&*run, argv, terminal, channels).await,
        AttachRequest::Signal { signal } => run.signal(signal.number()).await.map_err(|e| crate::ledger::error_chain(&e)),
        AttachRequest::Forward { port } => port::forward(&run, port, channels).await,
        AttachRequest::Checks => Err("it is answered from outside".to_owned()),
        AttachRequest::Download { path } => files::download(&*run, path, channels).await,
        AttachRequest::Upload { path } => files::upload(&*run, path, channels).await,
    };
    match done {
        Ok(()) => AttachExit::Code(0),
        Err(why) => AttachExit::Error(why),
    }
}

fn output_chunk(bytes: Vec<u8>) -> StreamChunk {
    StreamChunk { channel: channel::OUTPUT, bytes }
}
