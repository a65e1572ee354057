//! Copies files to and from an allocation as tar archives, using the workload's root directory and privileges.

use std::io;
use std::path::{Path, PathBuf};

use optimus_common::attach::{PIECE_MAX, channel};
use optimus_common::protocol::Piece;
use optimus_host::tree::{Root, Sink, Source};
use tokio::sync::mpsc;

use super::{Pieces, inside, output};
use crate::driver::Run;

/// Opens the root directory of the process and resolves `path` in it. A relative path starts at the working directory.
/// This uses the agent's privileges, because a process can hide both from its own user.
fn place(pid: u32, path: &str) -> io::Result<(Root, PathBuf)> {
    let root = Root::open(Path::new(&format!("/proc/{pid}/root")))?;
    let path = Path::new(path);
    if path.is_absolute() {
        return Ok((root, path.to_owned()));
    }
    Ok((root, std::fs::read_link(format!("/proc/{pid}/cwd"))?.join(path)))
}

pub(super) async fn download(run: &dyn Run, path: String, pieces: Pieces) -> Result<(), String> {
    let (pid, Pieces { mut from_client, to_client }) = (run.pid(), pieces);
    let (root, inner) = place(pid, &path).map_err(|e| e.to_string())?;
    let pack = inside::with_rights(pid, move || {
        let give = |bytes| to_client.blocking_send(output(bytes)).is_ok();
        root.pack(&inner, io::BufWriter::with_capacity(PIECE_MAX, Sink { piece_max: PIECE_MAX, give }))
    });
    tokio::select! {
        packed = pack => packed.map_err(|error| format!("{path}: {error}")),
        () = gone(&mut from_client) => Err("nobody waits for it any more".to_owned()),
    }
}

pub(super) async fn upload(run: &dyn Run, path: String, pieces: Pieces) -> Result<(), String> {
    let (pid, Pieces { mut from_client, to_client: _still_there }) = (run.pid(), pieces);
    let (root, inner) = place(pid, &path).map_err(|e| e.to_string())?;
    let unpack = inside::with_rights(pid, move || {
        let take = || loop {
            let piece = from_client.blocking_recv()?;
            if piece.channel == channel::INPUT {
                return Some(piece.bytes);
            }
        };
        root.unpack(&inner, Source::new(take))
    });
    match unpack.await {
        Ok(0) => Err(format!("{path}: the archive is empty")),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{path}: {error}")),
    }
}

async fn gone(from_client: &mut mpsc::Receiver<Piece>) {
    while from_client.recv().await.is_some() {}
}
