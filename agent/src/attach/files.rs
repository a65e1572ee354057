//! Copies files to and from an allocation as tar archives, using the workload's root directory and privileges.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::attach::{STREAM_CHUNK_MAX, channel};
use optimus_common::protocol::StreamChunk;
use optimus_host::safe_tar::{CallbackReader, CallbackWriter, ConfinedDir};
use tokio::sync::mpsc;

use super::{AttachChannels, namespaces, output_chunk};
use crate::driver::Run;
use crate::storage::kept_files::KeptStore;

/// Opens the root directory of the process and resolves `path` in it. A relative path starts at the working directory.
/// This uses the agent's privileges, because a process can hide both from its own user.
fn resolve_path(pid: u32, path: &str) -> io::Result<(ConfinedDir, PathBuf)> {
    let root = ConfinedDir::open(Path::new(&format!("/proc/{pid}/root")))?;
    let path = Path::new(path);
    if path.is_absolute() {
        return Ok((root, path.to_owned()));
    }
    Ok((
        root,
        std::fs::read_link(format!("/proc/{pid}/cwd"))?.join(path),
    ))
}

pub(super) async fn download(
    run: &dyn Run,
    path: String,
    channels: AttachChannels,
) -> Result<(), String> {
    let pid = run.pid();
    let AttachChannels {
        mut from_client,
        to_client,
    } = channels;
    let (root, inner) = resolve_path(pid, &path).map_err(|e| e.to_string())?;
    let pack = namespaces::with_credentials(pid, move || send_archive(&root, &inner, &to_client));
    tokio::select! {
        packed = pack => packed.map_err(|error| format!("{path}: {error}")),
        () = wait_for_disconnect(&mut from_client) => Err("the client disconnected".to_owned()),
    }
}

/// Sends a file or directory of a workload's kept files. Packing stops when the client disconnects.
pub async fn download_kept(
    store: KeptStore,
    key: WorkloadKey,
    id: String,
    path: String,
    channels: AttachChannels,
) -> Result<(), String> {
    let pack = tokio::task::spawn_blocking(move || {
        let opened = store.open(&key, &id, &path);
        let sent =
            opened.and_then(|(root, inner)| send_archive(&root, &inner, &channels.to_client));
        sent.map_err(|error| format!("{path}: {error}"))
    });
    pack.await.map_err(|error| error.to_string())?
}

/// Blocking.
fn send_archive(
    root: &ConfinedDir,
    path: &Path,
    to_client: &mpsc::Sender<StreamChunk>,
) -> io::Result<()> {
    let writer = CallbackWriter {
        chunk_max: STREAM_CHUNK_MAX,
        send: |bytes| to_client.blocking_send(output_chunk(bytes)).is_ok(),
    };
    root.pack(path, io::BufWriter::with_capacity(STREAM_CHUNK_MAX, writer))
}

pub(super) async fn upload(
    run: &dyn Run,
    path: String,
    channels: AttachChannels,
) -> Result<(), String> {
    let pid = run.pid();
    let AttachChannels {
        mut from_client,
        to_client: _keep_open,
    } = channels;
    let (root, inner) = resolve_path(pid, &path).map_err(|e| e.to_string())?;
    let unpack = namespaces::with_credentials(pid, move || {
        let next_chunk = || loop {
            let chunk = from_client.blocking_recv()?;
            if chunk.channel == channel::INPUT {
                return Some(chunk.bytes);
            }
        };
        root.unpack(&inner, CallbackReader::new(next_chunk))
    });
    match unpack.await {
        Ok(0) => Err(format!("{path}: the archive is empty")),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{path}: {error}")),
    }
}

/// Sends the list of the files that the run has written below `dir`, as JSON.
pub(super) async fn list_unsaved(
    run: Arc<dyn Run>,
    dir: String,
    data_since: Option<optimus_common::Timestamp>,
    skipped: Vec<String>,
    channels: AttachChannels,
) -> Result<(), String> {
    send_json(
        move || run.unsaved_files(&dir, data_since, &skipped),
        channels,
    )
    .await
}

/// Sends the list of a workload's kept files, as JSON.
pub async fn list_kept(
    store: KeptStore,
    key: WorkloadKey,
    channels: AttachChannels,
) -> Result<(), String> {
    send_json(move || store.list(&key), channels).await
}

/// Sends the result of a blocking function.
pub(super) async fn send_json<T: serde::Serialize + Send + 'static>(
    find: impl FnOnce() -> T + Send + 'static,
    channels: AttachChannels,
) -> Result<(), String> {
    let found = tokio::task::spawn_blocking(find).await;
    let found = found.map_err(|error| error.to_string())?;
    let json = serde_json::to_vec(&found).map_err(|error| error.to_string())?;
    for chunk in json.chunks(STREAM_CHUNK_MAX) {
        let sent = channels.to_client.send(output_chunk(chunk.to_vec())).await;
        sent.map_err(|_| "the client disconnected".to_owned())?;
    }
    Ok(())
}

async fn wait_for_disconnect(from_client: &mut mpsc::Receiver<StreamChunk>) {
    while from_client.recv().await.is_some() {}
}
