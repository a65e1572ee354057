//! Append-only server for a repository that this node hosts for other nodes.
//!
//! A compromised node can read and add to the repositories that its workloads use, but cannot alter existing data:
//! files are written once, under the SHA-256 of their content, and only locks can be removed. Old backups are pruned by
//! a worker on this node when the control plane requests it.

use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use optimus_common::{codec, wal};

use super::local::Local;
use super::wire::{self, Answer, Ask, Why};
use super::{Kind, Storage};
use crate::crypt::id_of;

/// Disk space that clients may not use, or 2% of a small disk. Pruning needs it, because it writes before it removes.
const RESERVED_MAX: u64 = 1 << 30;
const LOCK_MAX: usize = 4 << 10;

/// Serves one authorized client until the stream ends.
///
/// # Errors
/// Fails if the stream breaks or carries an invalid message.
pub fn serve(directory: &Path, mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let storage = Local::keeping(directory);
    while let Some(ask) = wire::head::<Ask>(&mut from)? {
        let content = match &ask {
            Ask::Write { length, .. } => wire::content(&mut from, *length)?,
            Ask::WriteLog { file, .. } => wire::content(&mut from, file.size)?,
            _ => Bytes::new(),
        };
        match answer(&storage, directory, ask, content) {
            Ok(content) => wire::send(&mut to, &Answer::Done { length: content.len() as u64 }, &[content])?,
            Err(error) => wire::send(&mut to, &Answer::Failed { why: Why::of(&error), message: error.to_string() }, &[])?,
        }
    }
    Ok(())
}

fn refuse<T>(why: &str) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why.to_owned()))
}

fn answer(storage: &Local, directory: &Path, ask: Ask, content: Bytes) -> io::Result<Bytes> {
    match ask {
        Ask::Create => storage.create()?,
        Ask::List { kind } => {
            let found = storage.list(kind)?;
            return Ok(found.iter().flat_map(|(id, size)| wire::entry(id, *size)).collect());
        }
        Ask::Read { kind, id, part: None } => return storage.read(kind, &id),
        Ask::Read { kind, id, part: Some((offset, length)) } => {
            if length > wire::CONTENT_MAX {
                return refuse("so much is not read at once");
            }
            return storage.read_part(kind, &id, offset, length as usize);
        }
        Ask::Write { kind, id, .. } => {
            if kind != Kind::Config && id_of(&content) != id {
                return refuse("the content is not what its name says: it was changed on its way, or is no part of a repository");
            }
            match kind {
                Kind::Lock if content.len() > LOCK_MAX => return refuse("that is no lock"),
                Kind::Lock => {} // always allowed, because pruning needs a lock
                _ => has_room(directory, content.len() as u64)?,
            }
            match storage.write(kind, &id, vec![content.clone()]) {
                // A client that lost the response retries.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && storage.read(kind, &id)? == content => {}
                written => written?,
            }
        }
        Ask::Remove { kind: Kind::Lock, id } => storage.remove(Kind::Lock, &id)?,
        Ask::Remove { .. } => return refuse("only the node that keeps a repository removes something from it"),
        Ask::Log { name } | Ask::ReadLog { name, .. } | Ask::WriteLog { name, .. } if !wal::is_name(&name) => {
            return refuse("that is no log");
        }
        Ask::ReadLog { file, .. } | Ask::WriteLog { file, .. } if !wal::is_path(&file.path) => return refuse("that is no file of a log"),
        Ask::Log { name } => return Ok(codec::to_msgpack(&storage.log(&name)?).into()),
        Ask::ReadLog { name, file } => return storage.read_log(&name, &file),
        Ask::WriteLog { name, file } => {
            has_room(directory, content.len() as u64)?;
            storage.write_log(&name, &file, content)?;
        }
    }
    Ok(Bytes::new())
}

fn has_room(directory: &Path, more: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    let (free, all) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
    let reserved = RESERVED_MAX.min(all / 50);
    if free < more + reserved {
        let message = format!("its disk is full: {} MiB are free, {} MiB are kept to remove old backups with", free >> 20, reserved >> 20);
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}
