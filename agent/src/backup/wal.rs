//! Receives the WAL files that databases push (`optimus wal push`) and stores them beside their backups.
//!
//! The peer's credentials identify the replica that a file belongs to. Files arrive already encrypted. A stored file
//! never changes, and pushing it again requires identical content.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::WorkloadKey;
use optimus_common::backup::{BackupRequest, NOT_MOUNTED};
use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::ContinuousDatabase;
use optimus_common::wal::{
    ENCRYPTED_SUFFIX, FILE_MAX, LINE_MAX, RECIPIENT, WAL_CHUNK_MAX, WalOffer, WalResponse,
    is_valid_name,
};
use optimus_host::spawn::restart_on_panic;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::repositories::{LocationError, require_mounted};
use super::{Backups, standby};
use crate::data_dir::WAL_SOCKET;
use crate::runtime::Runtime;

/// Maximum number of concurrent pushes. Others wait.
const CONCURRENT_MAX: usize = 16;
/// Read and write timeout. A replica may be frozen for a backup in the middle of a push.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum overhead of compression and encryption.
const SEAL_MAX: u64 = 1 << 20;

/// Directory in the agent's backup directory. For each workload whose archive has started in a policy's directory, it
/// has a file with that path.
const STARTED_DIR: &str = ".logs";

/// Finds the allocation that a process belongs to.
pub type OwnerOf = Arc<dyn Fn(u32) -> Option<Arc<DesiredAlloc>> + Send + Sync>;

/// Accepts pushes until the agent stops. That includes the last pushes of databases that stop together with the agent.
pub fn listen(data_dir: &Path, backups: &Arc<Backups>, owner_of: OwnerOf, runtime: &Runtime) {
    let path = data_dir.join(WAL_SOCKET);
    let bound = match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        // Any user may connect. The peer's credentials identify the caller.
        _ => UnixListener::bind(&path).and_then(|socket| {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).map(|()| socket)
        }),
    };
    let socket = match bound {
        Ok(socket) => socket,
        Err(error) => {
            return tracing::error!(path = %path.display(), %error, "failed to listen on the WAL socket; databases cannot push WAL files");
        }
    };
    let backups = Arc::clone(backups);
    let permits = Arc::new(Semaphore::new(CONCURRENT_MAX));
    let task_runtime = runtime.clone();
    let shutdown = (runtime.detach.clone(), backups.wal_complete.clone());
    runtime.spawn("wal", async move {
        let accept_loop = || async {
            loop {
                let accepted = tokio::select! {
                    () = shutdown.0.cancelled() => return,
                    () = shutdown.1.cancelled() => return,
                    accepted = async { (Arc::clone(&permits).acquire_owned().await, socket.accept().await) } => accepted,
                };
                let (Ok(permit), Ok((stream, _))) = accepted else {
                    task_runtime.env.clock.sleep(Duration::from_millis(100)).await; // for example, out of file descriptors
                    continue;
                };
                let backups = Arc::clone(&backups);
                let owner_of = Arc::clone(&owner_of);
                let shutdown = shutdown.clone();
                task_runtime.spawn("wal file", async move {
                    let _permit = permit;
                    tokio::select! {
                        () = shutdown.0.cancelled() => {}
                        () = shutdown.1.cancelled() => {}
                        result = backups.handle_push(stream, &owner_of) => if let Err(error) = result {
                            tracing::info!(%error, "a WAL push did not complete");
                        }
                    }
                });
            }
        };
        restart_on_panic("wal", &*task_runtime.env.clock, &shutdown.0, accept_loop).await;
    });
}

/// Where a pushed file is stored, and the key to encrypt it for.
struct PushTarget {
    dir: PathBuf,
    recipient: String,
}

impl Backups {
    /// Returns a workload's WAL archive directory: beside its backups if they are in a local directory, otherwise in
    /// the agent's own.
    pub(super) fn wal_dir(
        &self,
        key: &WorkloadKey,
        to: Option<&str>,
    ) -> Result<PathBuf, LocationError> {
        let base_dir = to
            .filter(|to| to.starts_with('/'))
            .map_or_else(|| Ok(self.local_backups_dir.clone()), require_mounted)?;
        Ok(base_dir
            .join(key.project.as_str())
            .join(key.environment.as_str())
            .join("wal")
            .join(key.workload.as_str()))
    }

    /// Like `wal_dir`, for writers. Fails if an archive that had started is gone, which means that a disk is not
    /// mounted. That must not be mistaken for a workload without backups, whose WAL is discarded.
    pub(super) fn writable_wal_dir(
        &self,
        key: &WorkloadKey,
        to: Option<&str>,
    ) -> Result<PathBuf, String> {
        let log = self.wal_dir(key, to).map_err(|error| error.to_string())?;
        let has_started = to.is_some_and(|to| {
            fs::read_to_string(self.started_marker(key)).is_ok_and(|recorded| recorded == to)
        });
        if has_started && !log.join(RECIPIENT).exists() {
            return Err(format!(
                "the WAL archive is no longer in {}; check that its disk is mounted",
                log.display()
            ));
        }
        Ok(log)
    }

    /// Explains why a database cannot be restored in place, if its archive has vanished. The restore would miss the
    /// newest changes, and start an archive in the empty mount point. Creating the directory confirms that it was erased.
    pub(super) fn missing_archive(&self, key: &WorkloadKey, to: Option<&str>) -> Option<String> {
        let reason = self.writable_wal_dir(key, to).err()?;
        match self.wal_dir(key, to) {
            Ok(dir) if dir.exists() => None,
            Ok(dir) => Some(format!(
                "the WAL archive {} {NOT_MOUNTED}, or create that directory if the disk was erased",
                dir.display()
            )),
            Err(_) => Some(reason),
        }
    }

    /// Returns whether the directory of the request's primary destination has a repository.
    pub(super) fn has_repository_dir(&self, request: &BackupRequest) -> bool {
        let archive = self.wal_dir(&request.workload, request.wal_destination.as_deref());
        archive.is_ok_and(|dir| {
            dir.ancestors()
                .nth(2)
                .is_some_and(|repository| repository.join("config").exists())
        })
    }

    fn started_marker(&self, key: &WorkloadKey) -> PathBuf {
        self.local_backups_dir
            .join(STARTED_DIR)
            .join(key.project.as_str())
            .join(key.environment.as_str())
            .join(key.workload.as_str())
    }

    /// Records that an archive has started, if it is in a policy's directory.
    pub(super) fn mark_wal_started(&self, key: &WorkloadKey, to: Option<&str>) -> io::Result<()> {
        let Some(to) = to.filter(|to| to.starts_with('/')) else {
            return Ok(());
        };
        let marker = self.started_marker(key);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(marker.parent().unwrap_or(&self.local_backups_dir))?;
        fs::write(marker, to)
    }

    async fn handle_push(&self, stream: UnixStream, owner_of: &OwnerOf) -> io::Result<()> {
        let pid = stream
            .peer_cred()?
            .pid()
            .and_then(|pid| u32::try_from(pid).ok());
        let (read, mut write) = stream.into_split();
        let mut read = BufReader::with_capacity(64 << 10, read);
        let mut line = String::new();
        with_timeout((&mut read).take(LINE_MAX as u64).read_line(&mut line)).await?;
        let offer: WalOffer = serde_json::from_str(&line)?;
        let owner_of = Arc::clone(owner_of);
        let checked_offer = offer.clone();
        let owner = tokio::task::spawn_blocking(move || pid.and_then(|pid| owner_of(pid)))
            .await
            .map_err(io::Error::other)?;
        let reply = match self.push_target(owner.as_deref(), &checked_offer) {
            Err(reply) => reply,
            Ok(target) => {
                send_reply(
                    &mut write,
                    &WalResponse::Send {
                        recipient: target.recipient.clone(),
                    },
                )
                .await?;
                match receive_file(&mut read, &target.dir, &offer).await {
                    Ok(reply) => reply,
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        return Err(error);
                    }
                    Err(error) => WalResponse::Refused {
                        why: format!(
                            "failed to archive {} in {}: {error}",
                            offer.name,
                            target.dir.display()
                        ),
                    },
                }
            }
        };
        if let WalResponse::Refused { why } = &reply {
            tracing::warn!(
                workload = owner.map(|owner| owner.key.to_string()),
                why,
                "rejected a WAL file"
            );
        }
        send_reply(&mut write, &reply).await
    }

    fn push_target(
        &self,
        owner: Option<&DesiredAlloc>,
        offer: &WalOffer,
    ) -> Result<PushTarget, WalResponse> {
        let refused = |why: String| WalResponse::Refused { why };
        let owner =
            owner.ok_or_else(|| refused("only workload replicas can push WAL files".into()))?;
        let spec = owner.spec().map_err(|error| refused(error.to_string()))?;
        let paired_volume = spec
            .placement
            .volumes
            .first()
            .filter(|_| spec.has_standby())
            .map(|name| self.volumes(&owner.key, None).join(name.as_str()));
        let policy = spec
            .backup
            .filter(|policy| policy.continuous == Some(ContinuousDatabase::Postgres));
        let policy = policy.ok_or_else(|| {
            refused(
                "continuous backup is not enabled for this workload; set backup = { continuous = \"postgres\" } in its project file".into(),
            )
        })?;
        if !is_valid_name(&offer.name) || offer.bytes > FILE_MAX {
            return Err(refused(format!(
                "{:?} ({} bytes) is not a valid WAL file",
                offer.name, offer.bytes
            )));
        }
        // A `.partial` segment belongs to an abandoned timeline and is never read.
        if offer.name.ends_with(".partial") {
            return Err(WalResponse::Unneeded);
        }
        let log = self
            .writable_wal_dir(&owner.key, policy.to.as_deref())
            .map_err(refused)?;
        let dir = log.join(offer.system.to_string());
        match fs::read_to_string(log.join(RECIPIENT)) {
            Ok(recipient) => match check_existing(&dir, offer) {
                Some(reply) => Err(reply),
                None => Ok(PushTarget {
                    dir,
                    recipient: recipient.trim().to_owned(),
                }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if paired_volume.is_some_and(|volume| standby::should_hold_wal(&volume)) {
                    return Err(refused("the new primary's node has no key for the archive yet; PostgreSQL keeps the file until then".into()));
                }
                Err(WalResponse::Unneeded)
            }
            Err(error) => Err(refused(format!("{}: {error}", dir.display()))),
        }
    }
}

/// Returns the reply for a file that is already stored, or `None` if it is new.
fn check_existing(dir: &Path, offer: &WalOffer) -> Option<WalResponse> {
    if !dir
        .join(format!("{}{ENCRYPTED_SUFFIX}", offer.name))
        .exists()
    {
        return None;
    }
    let checksum =
        fs::read_to_string(dir.join(format!("{}.sha256", offer.name))).unwrap_or_default();
    if checksum.split_whitespace().next() == Some(offer.sha256.as_str()) {
        return Some(WalResponse::AlreadyArchived);
    }
    let why = format!(
        "{} is already archived with different content: two database servers are writing to the same timeline",
        offer.name
    );
    Some(WalResponse::Refused { why })
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(IO_TIMEOUT, work)
        .await
        .unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "timed out waiting for data",
            ))
        })
}

async fn send_reply(
    write: &mut tokio::net::unix::OwnedWriteHalf,
    reply: &WalResponse,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    with_timeout(write.write_all(&line)).await
}

/// Receives a file. It gets its final name once it is complete and synced.
async fn receive_file(
    read: &mut (impl tokio::io::AsyncRead + Unpin),
    dir: &Path,
    offer: &WalOffer,
) -> io::Result<WalResponse> {
    // Gives concurrent writes distinct temporary names. A previous agent's leftovers are overwritten.
    static WRITES: AtomicU64 = AtomicU64::new(0);
    // The archive itself is not created, because its disk may have just been unmounted.
    if let Err(error) = fs::DirBuilder::new().mode(0o700).create(dir)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    let temp_file = TempFile(dir.join(format!(
        ".{}.{}",
        offer.name,
        WRITES.fetch_add(1, Ordering::Relaxed)
    )));
    let mut file = tokio::fs::File::create(&temp_file.0).await?;
    let mut chunk = Vec::new();
    let mut total = 0;
    loop {
        let length = with_timeout(read.read_u32_le()).await? as usize;
        total += length as u64;
        if length > WAL_CHUNK_MAX || total > offer.bytes + SEAL_MAX {
            return Err(io::Error::other("received more data than announced"));
        }
        if length == 0 {
            break;
        }
        chunk.resize(length, 0);
        with_timeout(read.read_exact(&mut chunk)).await?;
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    file.sync_all().await?;
    let dir = dir.to_owned();
    let offer = offer.clone();
    tokio::task::spawn_blocking(move || commit_file(&temp_file.0, &dir, &offer))
        .await
        .map_err(io::Error::other)?
}

fn commit_file(temp_file: &Path, dir: &Path, offer: &WalOffer) -> io::Result<WalResponse> {
    let WalOffer {
        system: _,
        name,
        sha256,
        bytes: _,
    } = offer;
    if let Some(reply) = check_existing(dir, offer) {
        return Ok(reply); // another push was quicker
    }
    // Write the checksum first, so that every stored file can be compared.
    let checksum = dir.join(format!("{name}.sha256"));
    let temp_checksum = dir.join(format!(".{name}.sha256"));
    fs::write(&temp_checksum, format!("{sha256}  {name}\n"))?;
    File::open(&temp_checksum)?.sync_all()?;
    fs::rename(&temp_checksum, checksum)?;
    let sealed = dir.join(format!("{name}{ENCRYPTED_SUFFIX}"));
    // Use a hard link, which never replaces an existing file. Fall back to a rename where links are unsupported.
    match fs::hard_link(temp_file, &sealed) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
            ) =>
        {
            fs::rename(temp_file, sealed)?
        }
        linked => linked?,
    }
    File::open(dir)?.sync_all()?;
    Ok(WalResponse::Stored)
}

/// A temporary file, removed on drop.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0); // the final name, if any, is a separate link
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{BackupPolicy, WorkloadSpec};
    use optimus_test_support::{desired, spec};

    use super::*;

    fn offer(sha256: &str) -> WalOffer {
        WalOffer {
            system: 7,
            name: "000000010000000000000001".into(),
            bytes: 5,
            sha256: sha256.into(),
        }
    }

    async fn push(dir: &Path, offer: &WalOffer, chunks: &[&[u8]]) -> io::Result<WalResponse> {
        let mut stream = Vec::new();
        for chunk in chunks {
            stream.extend((chunk.len() as u32).to_le_bytes());
            stream.extend(*chunk);
        }
        receive_file(&mut stream.as_slice(), dir, offer).await
    }

    #[tokio::test]
    async fn file_is_stored_atomically_and_never_changed() {
        let dir = tempfile::tempdir().unwrap();
        let sealed = dir.path().join("000000010000000000000001.zst.age");
        let truncated = push(dir.path(), &offer("aa"), &[b"he"]).await;
        assert!(
            truncated.is_err() && fs::read_dir(dir.path()).unwrap().count() == 0,
            "a truncated push must not leave any file"
        );
        assert_eq!(
            push(dir.path(), &offer("aa"), &[b"he", b"llo", b""])
                .await
                .unwrap(),
            WalResponse::Stored
        );
        assert_eq!(
            push(dir.path(), &offer("aa"), &[b"again", b""])
                .await
                .unwrap(),
            WalResponse::AlreadyArchived
        );
        assert!(matches!(
            push(dir.path(), &offer("bb"), &[b"other", b""])
                .await
                .unwrap(),
            WalResponse::Refused { .. }
        ));
        assert_eq!(fs::read(&sealed).unwrap(), b"hello");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        let max_chunk = vec![0; WAL_CHUNK_MAX];
        assert!(
            push(
                dir.path(),
                &WalOffer {
                    name: "2".into(),
                    ..offer("aa")
                },
                &[&max_chunk, &max_chunk, b""]
            )
            .await
            .is_err()
        );
    }

    #[test]
    fn unmounted_archive_is_not_treated_as_unneeded() {
        let dir = tempfile::tempdir().unwrap();
        let disk = tempfile::tempdir().unwrap();
        let backups = Backups::new(
            dir.path(),
            &dir.path().join("volumes"),
            "\0",
            Default::default(),
        );
        let to = disk.path().display().to_string();
        let policy = BackupPolicy {
            continuous: Some(ContinuousDatabase::Postgres),
            to: Some(to.clone()),
            ..BackupPolicy::default()
        };
        let replica = desired(
            1,
            &WorkloadSpec {
                backup: Some(Box::new(policy)),
                ..spec(&["postgres"])
            },
        );
        let refused = || backups.push_target(Some(&replica), &offer("aa")).err();
        assert_eq!(
            refused(),
            Some(WalResponse::Unneeded),
            "WAL is not needed before the first backup"
        );
        backups.mark_wal_started(&replica.key, Some(&to)).unwrap();
        assert!(
            matches!(refused(), Some(WalResponse::Refused { why }) if why.contains("check that its disk is mounted"))
        );
        assert!(
            backups.writable_wal_dir(&replica.key, None).is_ok(),
            "a destination without a started archive must be writable"
        );
        let log = backups.wal_dir(&replica.key, Some(&to)).unwrap();
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join(RECIPIENT), "age1").unwrap();
        assert_eq!(refused(), None);
    }
}
