//! Downloads a missing toolchain into the cache, one at a time.

use std::path::PathBuf;
use std::sync::Arc;

use optimus_common::spec::build::toolchains::{MISE_INSTALL_URL, Requirement};
use tokio::sync::OwnedMutexGuard;

use super::cache::{self, Entry};
use super::mise::{self, Mise};
use super::{ToolchainError, Toolchains, is_visible_to_workloads, probe};

impl Toolchains {
    /// Returns the mise program, or the reason why this node does not download toolchains.
    pub(super) fn mise(&self) -> Result<PathBuf, String> {
        if !self.settings.is_fetch_enabled() {
            return Err("it is not installed, and downloads are turned off on this node (`toolchains.fetch`)".into());
        }
        let missing = || {
            format!(
                "it is not installed; install it, or install mise for all users to download it ({MISE_INSTALL_URL})"
            )
        };
        mise::find(&self.settings).ok_or_else(missing)
    }

    pub(super) async fn fetch(
        &self,
        required: &Requirement,
        log: &(dyn Fn(&str) + Sync),
    ) -> Result<Arc<Entry>, ToolchainError> {
        let tool = required.tool.as_str();
        let (Some(backend), Some(program)) = (self.settings.backend(tool), probe::program_of(tool))
        else {
            return Err(ToolchainError::Node(
                "no matching version is installed, and this tool cannot be downloaded".into(),
            ));
        };
        let mise = self.mise().map_err(ToolchainError::Node)?;
        if !is_visible_to_workloads(&self.cache_dir) {
            let why = format!(
                "workloads cannot access {}; change `toolchains.cache_dir` in node.toml",
                self.cache_dir.display()
            );
            return Err(ToolchainError::Node(why));
        }
        log(&format!("downloading {required} with mise"));
        let pending = Arc::new(required.clone());
        {
            let mut downloading = self.downloading.lock();
            downloading.retain(|other| other.strong_count() > 0);
            downloading.push(Arc::downgrade(&pending));
        }
        let turn = Arc::new(Arc::clone(&self.download_lock).lock_owned().await);
        if let Some(entry) = self
            .cache
            .entries_of(tool)
            .into_iter()
            .find(|entry| required.accepts(&entry.version))
        {
            return Ok(entry);
        }
        let home = WorkDir::create(self.cache.dir_of("mise", "home"), &turn).await?;
        let mise = Mise {
            program: &mise,
            settings: &self.settings,
            backend: &backend,
            home: &home.path,
        };
        let version = mise.choose_version(required).await?;
        let data = WorkDir::create(self.cache.dir_of(tool, &version), &turn).await?;
        let program = mise
            .install(&version, program, &data.path)
            .await
            .map_err(ToolchainError::Node)?;
        let cache = Arc::clone(&self.cache);
        let tool = tool.to_owned();
        let entry =
            blocking(move || cache.add(&tool, &version, program).inspect(|_| data.keep())).await?;
        self.downloaded.notify_one();
        Ok(entry)
    }
}

/// A directory of a download, which is deleted on drop. The next download waits until then.
struct WorkDir {
    path: PathBuf,
    turn: Option<Arc<OwnedMutexGuard<()>>>,
}

impl WorkDir {
    async fn create(
        path: PathBuf,
        turn: &Arc<OwnedMutexGuard<()>>,
    ) -> Result<WorkDir, ToolchainError> {
        let dir = WorkDir {
            path,
            turn: Some(Arc::clone(turn)),
        };
        blocking(move || match mise::create_work_dir(&dir.path) {
            Ok(()) => Ok(dir),
            Err(error) => Err(format!("failed to create {}: {error}", dir.path.display())),
        })
        .await
    }

    fn keep(mut self) {
        self.turn = None;
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // Without a runtime the agent is stopping, and its next start deletes the directory.
        if let (Some(turn), Ok(runtime)) = (self.turn.take(), tokio::runtime::Handle::try_current())
        {
            let path = self.path.clone();
            runtime.spawn_blocking(move || {
                cache::remove(&path);
                drop(turn);
            });
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, ToolchainError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(error.to_string()))
        .map_err(ToolchainError::Node)
}
