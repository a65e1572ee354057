//! Writes a commit's files with its submodules and Git LFS files, all within the limits of one source.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use optimus_insight::notifications::text::one_line;
use tokio::time::Instant;

use super::checkout::ENTRIES_MAX;
use super::lfs::{self, LfsServer, Pointer};
use super::{Checkout, Git, GitError, Remote, RemoteUrl, submodules};
use crate::artifacts::sources::UPLOADED_MAX;

/// Maximum nesting and total number of submodules.
const DEPTH_MAX: usize = 4;
const SUBMODULES_MAX: usize = 50;
/// Time for all submodules and LFS files together, and for one of them.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(4 * 60);
const ITEM_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Maximum number of concurrent LFS downloads.
const DOWNLOADS_MAX: usize = 8;
const PATH_MAX: usize = 150;
const SUBMODULE: &str = "submodule";
const LFS_FILE: &str = "Git LFS file";

struct TreeWriter<'w> {
    git: &'w Git,
    root: &'w Path,
    /// The connected repository, with the credentials that URLs from the commit may use.
    connection: Remote,
    deadline: Instant,
    entries: usize,
    bytes: u64,
    submodules: usize,
}

/// Writes the files of `checkout` to the canonical path `root`. Fails at the first submodule or LFS file that cannot be
/// fetched, so that incomplete source is never deployed.
pub(super) async fn write(
    git: &Git,
    checkout: &Checkout,
    root: &Path,
    is_trusted: bool,
) -> Result<(), GitError> {
    let remote = checkout.remote.clone();
    let mut writer = TreeWriter {
        git,
        root,
        connection: if is_trusted {
            remote
        } else {
            Remote::new(remote.url, remote.host)
        },
        deadline: Instant::now() + TOTAL_TIMEOUT,
        entries: 0,
        bytes: 0,
        submodules: 0,
    };
    let mut pending = Box::pin(writer.write_checkout(checkout, root, 1)).await?;
    while let Some(submodule) = pending.pop() {
        let checkout = Box::pin(writer.fetch_submodule(&submodule))
            .await
            .map_err(|error| writer.not_fetched(SUBMODULE, &submodule.dir, &error))?;
        let nested = writer.write_checkout(&checkout, &submodule.dir, submodule.depth + 1);
        pending.extend(Box::pin(nested).await?);
    }
    Ok(())
}

struct Submodule {
    dir: PathBuf,
    url: RemoteUrl,
    commit: String,
    depth: usize,
}

impl TreeWriter<'_> {
    /// Writes one repository's files, and returns its submodules, which are at `depth`.
    async fn write_checkout(
        &mut self,
        checkout: &Checkout,
        dir: &Path,
        depth: usize,
    ) -> Result<Vec<Submodule>, GitError> {
        let summary = &checkout.summary;
        self.reserve(summary.entries, summary.bytes)?;
        let ignored = checkout.write_files(dir).await?;
        let candidates: Vec<PathBuf> = summary
            .small_files
            .iter()
            .filter(|path| !ignored.contains(*path))
            .map(|path| dir.join(path))
            .collect();
        let pointers = tokio::task::spawn_blocking(move || {
            candidates
                .into_iter()
                .filter(|path| is_canonical(path))
                .filter_map(Pointer::read)
                .collect::<Vec<_>>()
        });
        let pointers = pointers.await.map_err(std::io::Error::other)?;
        Box::pin(self.replace_pointers(checkout, pointers)).await?;

        let mut found = Vec::new();
        if summary.submodules.is_empty() {
            return Ok(found);
        }
        let settings = checkout.read_config(".gitmodules").await;
        for (path, commit) in summary
            .submodules
            .iter()
            .filter(|(path, _)| !ignored.contains(path))
        {
            let dir = dir.join(path);
            let url = submodules::url_of(checkout, &settings, path)
                .map_err(|error| self.not_fetched(SUBMODULE, &dir, &error))?;
            found.extend(url.map(|url| Submodule {
                dir,
                url,
                commit: commit.clone(),
                depth,
            }));
        }
        Ok(found)
    }

    async fn fetch_submodule(&mut self, submodule: &Submodule) -> Result<Checkout, GitError> {
        let Submodule {
            dir,
            url,
            commit,
            depth,
        } = submodule;
        self.submodules += 1;
        if *depth > DEPTH_MAX || self.submodules > SUBMODULES_MAX {
            return Err(GitError::Invalid(format!(
                "the limit is {SUBMODULES_MAX} submodules, nested {DEPTH_MAX} deep"
            )));
        }
        if !is_canonical(dir) {
            return Err(GitError::Invalid("its path is not a directory".into()));
        }
        let fetch = Box::pin(submodules::fetch(
            self.git,
            &self.connection,
            url.clone(),
            commit,
        ));
        before(self.deadline, fetch).await
    }

    async fn replace_pointers(
        &mut self,
        checkout: &Checkout,
        pointers: Vec<Pointer>,
    ) -> Result<(), GitError> {
        for pointer in &pointers {
            self.reserve(0, pointer.size)
                .map_err(|error| self.not_fetched(LFS_FILE, &pointer.path, &error))?;
        }
        let deadline = self.deadline;
        for batch in pointers.chunks(lfs::BATCH_MAX) {
            let locate = Box::pin(async {
                let server = LfsServer::discover(self.git, checkout, &self.connection).await?;
                server.locate(self.git, batch).await
            });
            let located = before(deadline, locate).await;
            let mut downloads = Vec::new();
            for pointer in batch {
                let link = located
                    .as_ref()
                    .map_err(GitError::clone)
                    .and_then(|links| links.of(pointer));
                downloads.push(before(
                    deadline,
                    lfs::download(self.git.clone(), link, pointer.clone()),
                ));
            }
            let results: Vec<_> = stream::iter(downloads)
                .buffered(DOWNLOADS_MAX)
                .collect()
                .await;
            for (pointer, result) in batch.iter().zip(results) {
                result.map_err(|error| self.not_fetched(LFS_FILE, &pointer.path, &error))?;
            }
        }
        Ok(())
    }

    fn reserve(&mut self, entries: usize, bytes: u64) -> Result<(), GitError> {
        if self.entries + entries > ENTRIES_MAX || self.bytes.saturating_add(bytes) > UPLOADED_MAX.0
        {
            return Err(GitError::Invalid(format!(
                "the source would exceed {} or {ENTRIES_MAX} files; list unused files in .optimusignore",
                UPLOADED_MAX.human()
            )));
        }
        self.entries += entries;
        self.bytes += bytes;
        Ok(())
    }

    /// Names the path in an error, which stays transient if it was.
    fn not_fetched(&self, kind: &str, path: &Path, error: &GitError) -> GitError {
        let path = path.strip_prefix(self.root).unwrap_or(path);
        let path = one_line(&path.to_string_lossy(), PATH_MAX);
        let message = format!(
            "{kind} {path} was not fetched: {error}; if the application does not need it, list it in .optimusignore"
        );
        match error.is_transient() {
            true => GitError::Unavailable(message),
            false => GitError::Invalid(message),
        }
    }
}

/// Whether a path exists and passes through no symlink. A malformed tree can have a symlink and another entry of one name.
fn is_canonical(path: &Path) -> bool {
    path.canonicalize().is_ok_and(|real| real == path)
}

/// Limits the time of one fetch. A timeout is not retried, because that would exceed the deadline of the stage.
async fn before<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, GitError>>,
) -> Result<T, GitError> {
    tokio::time::timeout_at(deadline.min(Instant::now() + ITEM_TIMEOUT), work)
        .await
        .unwrap_or_else(|_| Err(GitError::Invalid("the download timed out".into())))
}
