//! Client access to a running allocation: exec, port forwarding and file copy. See [`optimus_common::attach`].
//!
//! [`command`] relays I/O for a command that the driver executes, [`port`] forwards a connection, and [`files`] copies
//! files with no more privileges than the workload has. Dropping the future cancels the operation.

mod command;
mod files;
mod memory;
mod namespaces;
pub mod one_off;
mod port;

use std::sync::Arc;

use optimus_common::attach::{AttachExit, AttachRequest, Terminal, channel};
use optimus_common::protocol::StreamChunk;
use tokio::sync::mpsc;

pub use self::files::{download_kept, list_kept};
use self::memory::{OomKill, OomWatch};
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
            let advice = match argv.starts_with(&optimus_common::spec::database::command(&[])) {
                true => "raise `memory` of the database",
                false => {
                    "use `optimus run WORKLOAD -- COMMAND` to give the command a replica of its own"
                }
            };
            return run_command(&*run, argv, terminal, channels, None, |kill| {
                let what = match kill {
                    OomKill::Replica { limit } => format!("the replica was killed because it and the command together exceeded its memory limit of {limit}"),
                    OomKill::Command => "a process was killed because the replica and the command together exceeded the replica's memory limit".to_owned(),
                };
                format!("{what}; {advice}")
            }).await;
        }
        AttachRequest::OneOff {
            argv,
            terminal,
            memory_limit,
        } => {
            let explain = |_| {
                let raised = optimus_common::Bytes(memory_limit.0.saturating_mul(2));
                format!(
                    "out of memory: the command exceeded its limit of {memory_limit} and a process was killed; raise the limit with `--memory {raised}`"
                )
            };
            // On cgroup v2 the kernel kills the whole replica, so the command's own status can be lost.
            let killed = Some(AttachExit::Signal(libc::SIGKILL));
            return run_command(&*run, argv, terminal, channels, killed, explain).await;
        }
        AttachRequest::Signal { signal } => run
            .signal(signal.number())
            .await
            .map_err(|e| crate::ledger::error_chain(&e)),
        AttachRequest::Forward { port } => port::forward(&run, port, channels).await,
        AttachRequest::Checks
        | AttachRequest::ListKept { .. }
        | AttachRequest::DownloadKept { .. } => {
            Err("the request is not served by a running replica".to_owned())
        }
        AttachRequest::Download { path } => files::download(&*run, path, channels).await,
        AttachRequest::UnsavedFiles {
            dir,
            data_since,
            skipped,
        } => files::list_unsaved(run, dir, data_since, skipped, channels).await,
        AttachRequest::WrittenData(search) => {
            files::send_json(move || run.written_data(&search), channels).await
        }
        AttachRequest::Upload { path } => files::upload(&*run, path, channels).await,
    };
    match done {
        Ok(()) => AttachExit::Code(0),
        Err(why) => AttachExit::Error(why),
    }
}

/// Runs a command. If the kernel kills a process for lack of memory meanwhile, `explain` gives the user's message.
/// `killed` then stands in for an unknown exit status. Without it, the message is returned as an error.
async fn run_command(
    run: &dyn Run,
    argv: Vec<String>,
    terminal: Option<Terminal>,
    channels: AttachChannels,
    killed: Option<AttachExit>,
    explain: impl FnOnce(OomKill) -> String,
) -> AttachExit {
    let to_client = channels.to_client.clone();
    let watch = OomWatch::start(run);
    let exit = command::serve(run, argv, terminal, channels).await;
    let Some(watch) = watch else { return exit };
    let Some(message) = watch.finish(run, &exit).await.map(explain) else {
        return exit;
    };
    let exit = match (exit, killed) {
        (AttachExit::Error(_), None) => return AttachExit::Error(message),
        (AttachExit::Error(_), Some(killed)) => killed,
        (exit, _) => exit,
    };
    let notice = StreamChunk {
        channel: channel::NOTICE,
        bytes: message.into_bytes(),
    };
    let _ = to_client.send(notice).await; // the client may be gone
    exit
}

fn output_chunk(bytes: Vec<u8>) -> StreamChunk {
    StreamChunk {
        channel: channel::OUTPUT,
        bytes,
    }
}
