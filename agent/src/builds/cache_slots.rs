//! The caches of one running build: restores them, saves them, and tells which of their files the steps have changed.
//! All functions block.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use optimus_common::protocol::BuildJob;
use optimus_common::spec::build::{Cache, CacheLocation};
use optimus_host::bundle::{Dependencies, Snapshot};
use parking_lot::Mutex;

use super::caches::{Caches, Generation, Place, path_contains_symlink};
use super::execute::ExecuteError;
use super::join_optional;
use super::sandbox::BuildSandbox;
use crate::storage::artifacts::Owner;

/// Where package managers install. An installation that cannot be cached, for example because it runs the project's
/// scripts, usually still gives the same files each time.
const INSTALLED_DIRS: [&str; 3] = ["node_modules", "vendor", ".venv"];

/// One of the plan's caches.
pub(super) struct CacheSlot {
    pub cache: Cache,
    /// The build's source or home directory.
    root: PathBuf,
    place: Place,
    pub was_restored: bool,
    /// The files as they were restored or installed, and the generation that holds them.
    recorded: Mutex<Option<(Snapshot, Option<Generation>)>>,
}

pub(super) fn restore(
    caches: &Caches,
    job: &BuildJob,
    sandbox: &BuildSandbox,
) -> Result<Vec<CacheSlot>, ExecuteError> {
    let source = join_optional(&sandbox.app, job.dir.as_deref());
    // Installed dependencies are complete only with the downloads that were stored among them.
    let downloads = crate::toolchains::downloads::dirs(&job.plan).map(|(_, dir)| dir);
    let tools = sandbox.tools.cache_key() + &downloads.join("\n");
    let access = job.cache_access();
    let mut slots = Vec::new();
    for cache in &job.plan.caches {
        let (root, path) = match &cache.at {
            CacheLocation::Home(path) => (&sandbox.home, PathBuf::from(path)),
            CacheLocation::Source(path) => (
                &sandbox.app,
                Path::new(job.dir.as_deref().unwrap_or_default()).join(path),
            ),
        };
        let refuse =
            |why: &str| ExecuteError::failed(format!("the path of cache {} {why}", cache.name));
        let path = normalize(&path).ok_or_else(|| refuse("is outside the build"))?;
        if path_contains_symlink(&sandbox.dir, &root.join(&path)) {
            return Err(refuse("goes through a symlink"));
        }
        let storage_in = |scope: &str| {
            let owner = (&job.key.project, &access.service, scope);
            caches.path_for(owner, cache, &path, &source, &tools)
        };
        let storage = storage_in(&access.scope)?;
        let seed = access.seed.as_deref().map(storage_in).transpose()?;
        let place = Place { storage, path };
        if let Some(seed) = seed
            && let Err(error) = caches.seed(&seed, &place, sandbox.owner)
        {
            tracing::warn!(cache = cache.name, %error, "failed to copy a build cache");
        }
        slots.push(CacheSlot {
            cache: cache.clone(),
            root: root.clone(),
            place,
            was_restored: false,
            recorded: Mutex::default(),
        });
    }
    for root in [&sandbox.app, &sandbox.home] {
        let within: Vec<&mut CacheSlot> =
            slots.iter_mut().filter(|slot| slot.root == *root).collect();
        let places: Vec<&Place> = within.iter().map(|slot| &slot.place).collect();
        let restored = caches.restore(root, &places, sandbox.owner)?;
        for (slot, generation) in within.into_iter().zip(restored) {
            slot.was_restored = generation.is_some();
            if slot.was_restored {
                slot.recorded = Mutex::new(Some((slot.snapshot()?, generation)));
            }
        }
    }
    Ok(slots)
}

/// Returns a relative path without `.` and `..`, unless it is empty or leaves its directory.
fn normalize(path: &Path) -> Option<String> {
    let mut parts = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => parts.push(name.to_str()?),
            Component::ParentDir => drop(parts.pop()?),
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    (!parts.is_empty()).then(|| parts.join("/"))
}

impl CacheSlot {
    /// Returns the cache's directory in the build, as the agent sees it.
    pub fn dir(&self) -> PathBuf {
        self.root.join(&self.place.path)
    }

    /// Returns the path, from the steps' directory, of a cache that a step fills with dependencies of the output.
    pub fn dependency_dir(&self) -> Option<&str> {
        match &self.cache.at {
            CacheLocation::Source(path) if !self.cache.key.is_empty() => Some(path),
            _ => None,
        }
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Snapshot::take(&self.root, &self.place.path)
    }

    /// Whether no file has changed since the cache was restored or saved.
    pub fn is_unchanged(&self) -> bool {
        let recorded = self.recorded.lock();
        (recorded.as_ref())
            .is_some_and(|(before, _)| self.snapshot().is_ok_and(|now| now == *before))
    }

    pub fn save(&self, caches: &Caches, owner: Owner) -> io::Result<()> {
        // The snapshot comes first, so that a file that changes during the copy counts as changed.
        let snapshot = self.dependency_dir().map(|_| self.snapshot()).transpose()?;
        let generation = caches.save(&self.root, &self.place, owner)?;
        *self.recorded.lock() = snapshot.map(|snapshot| (snapshot, generation));
        Ok(())
    }
}

/// Returns the files of the output that become layers of their own. `dir` is the steps' directory within `app`.
pub(super) fn dependencies(
    slots: &[Arc<CacheSlot>],
    app: &Path,
    dir: Option<&str>,
) -> io::Result<Vec<Dependencies>> {
    let mut found = Vec::new();
    let mut cached = Vec::new();
    for slot in slots.iter().filter(|slot| slot.dependency_dir().is_some()) {
        if let Some((snapshot, generation)) = slot.recorded.lock().take() {
            let cache = generation.as_ref().map(Generation::layer_cache);
            found.push(Dependencies { snapshot, cache });
            cached.push(Path::new(&slot.place.path));
        }
    }
    let paths = INSTALLED_DIRS
        .iter()
        .filter_map(|name| normalize(&Path::new(dir.unwrap_or_default()).join(name)));
    for path in paths {
        if !cached.iter().any(|cached| cached.starts_with(&path))
            && !path_contains_symlink(app, &app.join(&path))
        {
            let snapshot = Snapshot::take(app, &path)?.without(&format!("{path}/.cache"));
            found.push(Dependencies {
                snapshot,
                cache: None,
            });
        }
    }
    Ok(found)
}
