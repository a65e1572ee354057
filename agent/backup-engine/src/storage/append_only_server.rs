//! Append-only server for a repository that this node hosts for other nodes.
//!
//! A compromised node can read and add to the repositories that its workloads use, but cannot alter existing data:
//! files are written once, under the SHA-256 of their content, and only locks can be removed. Old backups are pruned by
//! a worker on this node when the control plane requests it.

use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use optimus_common::{codec, wal};

use super::local::LocalStorage;
use super::wire::{self, ErrorCode, StorageRequest, StorageResponse};
use super::{Kind, Storage};
use crate::crypt::id_of;

const LOCK_MAX: usize = 4 << 10;

/// Serves one authorized client until the stream ends.
///
/// # Errors
/// Fails if the stream breaks or carries an invalid message.
pub fn serve(directory: &Path, mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let storage = LocalStorage::with_trash(directory);
    while let Some(request) = wire::read_header::<StorageRequest>(&mut from)? {
        let content = match &request {
            StorageRequest::Write { length, .. } => wire::read_content(&mut from, *length)?,
            StorageRequest::WriteWal { file, .. } => wire::read_content(&mut from, file.size)?,
            _ => Bytes::new(),
        };
        match handle_request(&storage, directory, request, content) {
            Ok(content) => wire::send(
                &mut to,
                &StorageResponse::Done {
                    length: content.len() as u64,
                },
                &[content],
            )?,
            Err(error) => wire::send(
                &mut to,
                &StorageResponse::Failed {
                    code: ErrorCode::from_error(&error),
                    message: error.to_string(),
                },
                &[],
            )?,
        }
    }
    Ok(())
}

fn refuse<T>(reason: &str) -> io::Result<T> {
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        reason.to_owned(),
    ))
}

fn handle_request(
    storage: &LocalStorage,
    directory: &Path,
    request: StorageRequest,
    content: Bytes,
) -> io::Result<Bytes> {
    match request {
        StorageRequest::Create => storage.create()?,
        StorageRequest::List { kind } => {
            let found = storage.list(kind)?;
            return Ok(found
                .iter()
                .flat_map(|(id, size)| wire::entry(id, *size))
                .collect());
        }
        StorageRequest::Read {
            kind,
            id,
            range: None,
        } => return storage.read(kind, &id),
        StorageRequest::Read {
            kind,
            id,
            range: Some((offset, length)),
        } => {
            if length > wire::CONTENT_MAX {
                return refuse("the read request is too large");
            }
            return storage.read_part(kind, &id, offset, length as usize);
        }
        StorageRequest::Write { kind, id, .. } => {
            if kind != Kind::Config && id_of(&content) != id {
                return refuse(
                    "the content does not match its hash: it was corrupted in transit or is not repository data",
                );
            }
            match kind {
                Kind::Lock if content.len() > LOCK_MAX => {
                    return refuse("the lock file is too large");
                }
                Kind::Lock => {} // always allowed, because pruning needs a lock
                _ => check_free_space(directory, content.len() as u64)?,
            }
            match storage.write(kind, &id, vec![content.clone()]) {
                // A client that lost the response retries.
                Err(error)
                    if error.kind() == io::ErrorKind::AlreadyExists
                        && storage.read(kind, &id)? == content => {}
                written => written?,
            }
        }
        StorageRequest::Remove {
            kind: Kind::Lock,
            id,
        } => storage.remove(Kind::Lock, &id)?,
        StorageRequest::Remove { .. } => {
            return refuse(
                "the repository is append-only: only the node that hosts it can delete data",
            );
        }
        StorageRequest::ListWal { name }
        | StorageRequest::ReadWal { name, .. }
        | StorageRequest::WriteWal { name, .. }
            if !wal::is_valid_name(&name) =>
        {
            return refuse("invalid WAL archive name");
        }
        StorageRequest::ReadWal { file, .. } | StorageRequest::WriteWal { file, .. }
            if !wal::is_valid_path(&file.path) =>
        {
            return refuse("invalid WAL file path");
        }
        StorageRequest::ListWal { name } => {
            return Ok(codec::to_msgpack(&storage.list_wal(&name)?).into());
        }
        StorageRequest::ReadWal { name, file } => return storage.read_wal(&name, &file),
        StorageRequest::WriteWal { name, file } => {
            check_free_space(directory, content.len() as u64)?;
            storage.write_wal(&name, &file, content)?;
        }
    }
    Ok(Bytes::new())
}

fn check_free_space(directory: &Path, needed: u64) -> io::Result<()> {
    if optimus_host::backup_room::backup_room(directory)? < needed {
        let message = "the disk is full, apart from the space that backups leave free";
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}
