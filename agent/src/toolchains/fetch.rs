//! Downloads a missing toolchain into the cache, one at a time.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::spec::build::toolchains::Requirement;
use tokio::sync::OwnedMutexGuard;

use super::cache::{self, Entry};
use super::error::DownloadError;
use super::http::Client;
use super::mise::{self, Mise};
use super::releases::{self, Release};
use super::sources::{self, Method, Source};
use super::{Log, Toolchains, composer, is_visible_to_workloads, own_mise};
use crate::storage::artifacts::dir_size;

/// The time between two reports of a download's size.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A download that is running or waiting for its turn.
#[derive(Debug)]
pub(super) struct Progress {
    pub required: Requirement,
    /// The size of the files that have arrived or been unpacked.
    bytes: AtomicU64,
}

impl Progress {
    pub fn bytes(&self) -> Bytes {
        Bytes(self.bytes.load(Ordering::Relaxed))
    }
}

impl Toolchains {
    /// Fails with the reason why this node does not download toolchains.
    pub(super) fn check_downloads(&self) -> Result<(), DownloadError> {
        if !self.settings.is_fetch_enabled() {
            return Err(DownloadError::TurnedOff);
        }
        match (mise::find(&self.settings), &self.settings.mise) {
            (None, Some(path)) => Err(DownloadError::ConfiguredMiseMissing(path.clone())),
            (None, None) if own_mise::archive().is_none() => {
                Err(DownloadError::NoMiseForArchitecture)
            }
            _ => Ok(()),
        }
    }

    /// Downloads a tool. If an earlier download in the queue brings a version that `suffices`, that one is returned.
    pub(super) async fn fetch(
        &self,
        required: &Requirement,
        suffices: &(dyn Fn(&Entry) -> bool + Sync),
        log: Log<'_>,
    ) -> Result<Arc<Entry>, DownloadError> {
        let sources = sources::of(&required.tool, &self.settings);
        if sources.is_empty() {
            return Err(DownloadError::NoSource);
        }
        self.check_downloads()?;
        if !is_visible_to_workloads(&self.cache_dir) {
            return Err(DownloadError::CacheHidden(self.cache_dir.clone()));
        }
        let progress = Arc::new(Progress {
            required: required.clone(),
            bytes: AtomicU64::new(0),
        });
        {
            let mut downloading = self.downloading.lock();
            downloading.retain(|other| other.strong_count() > 0);
            downloading.push(Arc::downgrade(&progress));
        }
        let turn = match Arc::clone(&self.download_lock).try_lock_owned() {
            Ok(turn) => turn,
            Err(_) => {
                log(&format!("waiting for another download before {required}"));
                Arc::clone(&self.download_lock).lock_owned().await
            }
        };
        let mut cached = self.cache.entries_of(&required.tool).into_iter();
        if let Some(entry) =
            cached.find(|entry| required.accepts(&entry.version) && suffices(entry))
        {
            return Ok(entry);
        }
        drop(cached);
        let download = Download {
            toolchains: self,
            progress: &progress,
            turn: Arc::new(turn),
            log,
        };
        let entry = download.try_sources(&sources).await?;
        self.downloaded.notify_one();
        Ok(entry)
    }
}

/// The download of one tool, while it has its turn.
struct Download<'a> {
    toolchains: &'a Toolchains,
    progress: &'a Progress,
    turn: Arc<OwnedMutexGuard<()>>,
    log: Log<'a>,
}

impl Download<'_> {
    async fn try_sources(&self, sources: &[Source]) -> Result<Arc<Entry>, DownloadError> {
        let uses_mise = sources
            .iter()
            .any(|source| source.method != Method::Composer);
        let installed = mise::find(&self.toolchains.settings);
        // Holding the entry keeps mise from being evicted.
        let own = match uses_mise && installed.is_none() {
            true => Some(self.own_mise().await?),
            false => None,
        };
        let mise = installed.or_else(|| Some(own.as_ref()?.program.clone()));
        let mut errors = Vec::new();
        for source in sources {
            if let Some(error) = errors.last() {
                (self.log)(&format!("{error}; trying {}", source.name));
            }
            let result = match (&source.method, &mise) {
                (Method::Mise(backend), Some(mise)) => {
                    self.with_mise(mise, backend, &source.name).await
                }
                _ => self.composer(&source.name).await,
            };
            match result {
                Err(error) if error.is_remote() => errors.push(error),
                // Each source has releases that the other lacks.
                Err(error @ DownloadError::NoRelease { .. }) => errors.push(error),
                result => return result,
            }
        }
        Err(DownloadError::Several(errors))
    }

    async fn own_mise(&self) -> Result<Arc<Entry>, DownloadError> {
        if let Some(entry) = self.cached(own_mise::CACHE_NAME, own_mise::VERSION) {
            self.toolchains.cache.mark_used(&entry);
            return Ok(entry);
        }
        let archive = own_mise::archive().ok_or(DownloadError::NoMiseForArchitecture)?;
        let what = format!("mise {}", own_mise::VERSION);
        (self.log)(&format!("downloading {what}, which downloads runtimes"));
        let client = Client::new(&self.toolchains.settings)?;
        let dir = self
            .work_dir(own_mise::CACHE_NAME, own_mise::VERSION, Writer::Agent)
            .await?;
        let install = own_mise::install(&client, archive, &dir.path);
        let program = self.with_progress(&what, &dir.path, install).await?;
        self.add(dir, own_mise::CACHE_NAME, own_mise::VERSION, program, None)
            .await
    }

    async fn with_mise(
        &self,
        program: &Path,
        backend: &str,
        site: &str,
    ) -> Result<Arc<Entry>, DownloadError> {
        let tool = self.progress.required.tool.as_str();
        // Each source has its own home, because the previous one is deleted in the background.
        let home = format!("home.{}", backend.split(':').next().unwrap_or_default());
        let home = self
            .work_dir(own_mise::CACHE_NAME, &home, Writer::Mise)
            .await?;
        let mise = Mise {
            program,
            settings: &self.toolchains.settings,
            backend,
            site,
            home: &home.path,
        };
        let release = self.choose(mise.list().await?.lines(), site)?;
        if let Some(entry) = self.cached(tool, &release.version) {
            return Ok(entry);
        }
        let what = format!("{tool} {}", release.version);
        (self.log)(&format!("downloading {what} from {site}"));
        let dir = self.work_dir(tool, &release.version, Writer::Mise).await?;
        let install = mise.install(tool, &release.name, &dir.path);
        match self.with_progress(&what, &dir.path, install).await {
            Ok(program) => {
                self.add(dir, tool, &release.version, program, Some(site))
                    .await
            }
            Err(error) => {
                // The next source may need the same directory.
                dir.remove().await;
                Err(error)
            }
        }
    }

    async fn composer(&self, site: &str) -> Result<Arc<Entry>, DownloadError> {
        let tool = self.progress.required.tool.as_str();
        let client = Client::new(&self.toolchains.settings)?;
        let listed = composer::list(&client).await?;
        let Release { name, version } = self.choose(listed.iter().map(String::as_str), site)?;
        if let Some(entry) = self.cached(tool, &version) {
            return Ok(entry);
        }
        (self.log)(&format!("downloading {tool} {version} from {site}"));
        let dir = self.work_dir(tool, &version, Writer::Agent).await?;
        let program = composer::install(&client, &name, &dir.path).await?;
        self.add(dir, tool, &version, program, Some(site)).await
    }

    fn choose<'l>(
        &self,
        listed: impl Iterator<Item = &'l str>,
        site: &str,
    ) -> Result<Release, DownloadError> {
        releases::choose(listed, &self.progress.required)
            .ok_or_else(|| DownloadError::NoRelease { site: site.into() })
    }

    fn cached(&self, tool: &str, version: &str) -> Option<Arc<Entry>> {
        let mut entries = self.toolchains.cache.entries_of(tool).into_iter();
        entries.find(|entry| entry.version == version)
    }

    /// Runs `work`, and reports the size of `dir` meanwhile.
    async fn with_progress<T>(&self, what: &str, dir: &Path, work: impl Future<Output = T>) -> T {
        let before = self.progress.bytes().0;
        let report = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                let dir = dir.to_owned();
                let size = tokio::task::spawn_blocking(move || dir_size(&dir))
                    .await
                    .unwrap_or(0);
                if self
                    .progress
                    .bytes
                    .fetch_max(before + size, Ordering::Relaxed)
                    < before + size
                {
                    (self.log)(&format!(
                        "downloading {what}: {} so far",
                        Bytes(size).human()
                    ));
                }
            }
        };
        tokio::select! {
            result = Box::pin(work) => result,
            never = report => never,
        }
    }

    async fn work_dir(
        &self,
        tool: &str,
        version: &str,
        writer: Writer,
    ) -> Result<WorkDir, DownloadError> {
        let dir = WorkDir {
            path: self.toolchains.cache.dir_of(tool, version),
            turn: Some(Arc::clone(&self.turn)),
        };
        blocking(move || {
            cache::remove(&dir.path);
            let created = cache::create_public_dir(&dir.path).and_then(|()| match writer {
                Writer::Agent => Ok(()),
                Writer::Mise => mise::make_writable(&dir.path),
            });
            created.map_err(|error| DownloadError::write(&dir.path, error))?;
            Ok(dir)
        })
        .await
    }

    async fn add(
        &self,
        dir: WorkDir,
        tool: &str,
        version: &str,
        program: PathBuf,
        source: Option<&str>,
    ) -> Result<Arc<Entry>, DownloadError> {
        let cache = Arc::clone(&self.toolchains.cache);
        let (tool, version, source) = (
            tool.to_owned(),
            version.to_owned(),
            source.map(str::to_owned),
        );
        blocking(move || {
            let entry = cache.add(&tool, &version, program, source);
            entry.inspect(|_| dir.keep()).map_err(DownloadError::Cache)
        })
        .await
    }
}

/// The user that fills a directory.
enum Writer {
    Agent,
    Mise,
}

/// A directory of a download, which is deleted on drop. The next download waits until then.
struct WorkDir {
    path: PathBuf,
    turn: Option<Arc<OwnedMutexGuard<()>>>,
}

impl WorkDir {
    fn keep(mut self) {
        self.turn = None;
    }

    async fn remove(mut self) {
        if let Some(removal) = self.start_removal() {
            let _ = removal.await; // a failure has been logged
        }
    }

    fn start_removal(&mut self) -> Option<tokio::task::JoinHandle<()>> {
        let turn = self.turn.take()?;
        // Without a runtime the agent is stopping, and its next start deletes the directory.
        let runtime = tokio::runtime::Handle::try_current().ok()?;
        let path = self.path.clone();
        Some(runtime.spawn_blocking(move || {
            cache::remove(&path);
            drop(turn);
        }))
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        self.start_removal();
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DownloadError> + Send + 'static,
) -> Result<T, DownloadError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(DownloadError::Cache(error.to_string())))
}
