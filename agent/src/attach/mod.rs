//! Client access to a running allocation: exec, port forwarding and file copy. See [`optimus_common::attach`].
//!
//! [`command`] relays I/O for a command that the driver executes, [`port`] forwards a connection, and [`files`] copies
//! files with no more privileges than the workload has. Dropping the future cancels the operation.

mod command;
mod files;
mod namespaces;
mod port;

use std::sync::Arc;

use optimus_common::attach::{AttachExit, AttachRequest, channel};
use optimus_common::protocol::StreamChunk;
use tokio::sync::mpsc;

use crate::driver::Run;

/// Maximum number of concurrent attach sessions per node. Further ones are rejected.
pub const ATTACHED_MAX: usize = 48;
/// Chunks buffered in each direction before the sender blocks.
pub const CHUNK_QUEUE_MAX: usize = 4;

/// Input and output channels of an attach session.
pub struct AttachChannels {
    /// Closed when the client disconnects.
    pub from_client: mpsc::Receiver<StreamChunk>,
    pub to_client: mpsc::Sender<StreamChunk>,
}

/// Serves an attach request to completion.
pub async fn serve(
    run: Arc<dyn Run>,
    request: AttachRequest,
    channels: AttachChannels,
) -> AttachExit {
    let done = match request {
        AttachRequest::Exec { argv, terminal } => {
            return command::serve(&*run, argv, terminal, channels).await;
        }
        AttachRequest::Signal { signal } => run
            .signal(signal.number())
            .await
            .map_err(|e| crate::ledger::error_chain(&e)),
        AttachRequest::Forward { port } => port::forward(&run, port, channels).await,
        AttachRequest::Checks => {
            Err("health check results are not served through an attach session".to_owned())
        }
        AttachRequest::Download { path } => files::download(&*run, path, channels).await,
        AttachRequest::Upload { path } => files::upload(&*run, path, channels).await,
    };
    match done {
        Ok(()) => AttachExit::Code(0),
        Err(why) => AttachExit::Error(why),
    }
}

fn output_chunk(bytes: Vec<u8>) -> StreamChunk {
    StreamChunk {
        channel: channel::OUTPUT,
        bytes,
    }
}
