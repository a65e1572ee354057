//! Build caches: directories that outlive a build, so that the next one need not download and compile everything again.
//!
//! A cache is a series of generations, `KEY/NUMBER`, whose files never change. A build sees the newest through an overlay,
//! or gets a copy, and adds a generation afterwards. A build that fails or is killed therefore damages no cache. Losing a
//! cache costs only time.
//!
//! The server chooses the scope of a build's caches, and may name a seed from which missing ones are copied. A build
//! never touches the seed itself.
//!
//! Caches are directories and not mounts, because `npm ci` deletes `node_modules` and fails on a mount point.

use std::fs::{self, File, FileTimes};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use optimus_common::Name;
use optimus_common::artifact::Digest;
use optimus_common::spec::build::Cache;
use optimus_host::bundle::{LayerCache, compute_digest};
use optimus_host::overlay::{self, Mounted};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::data_dir::make_dir;
use crate::storage::artifacts::Owner;

/// Size limit of all caches together.
const BYTES_MAX: u64 = 20 << 30;
/// A cache that is unused for this long is evicted.
const CACHE_TTL: Duration = Duration::from_secs(14 * 24 * 3600);
/// Prefix of the directories with an image engine's data: Dockerfile layers and base images.
const LAYERS: &str = "layers-";
/// Size above which copying an engine's data would take longer than most builds.
const LAYERS_SEED_MAX: u64 = 4 << 30;
/// Minimum time between checks of the size and age limits, because a check measures every file.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// One version of a cache.
#[derive(Debug, Clone)]
pub struct Generation(PathBuf);

impl Generation {
    /// Returns the directory that has the cache at the path that it has in a build.
    fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Returns the place for the artifact layer that is packed from this generation.
    pub fn layer_cache(&self) -> LayerCache {
        LayerCache {
            dir: self.0.join("layer"),
            content_id: self.0.display().to_string(),
        }
    }
}

/// A cache's storage directory, and its path within the build's source or home directory.
#[derive(Debug, Clone)]
pub struct Place {
    pub storage: PathBuf,
    pub path: String,
}

pub struct Caches {
    dir: PathBuf,
    /// Serializes copying, so that each cache comes entirely from one build. Builds of one workload may overlap,
    /// including a cancelled one that is still copying.
    copying: Mutex<()>,
    /// Held by the one engine that is running.
    images: Arc<tokio::sync::Mutex<()>>,
    swept_at: Mutex<Option<Instant>>,
}

impl Caches {
    pub fn open(dir: &Path) -> io::Result<Caches> {
        optimus_host::files::create_private_dir(dir)?;
        Ok(Caches {
            dir: dir.to_owned(),
            copying: Mutex::default(),
            images: Arc::default(),
            swept_at: Mutex::default(),
        })
    }

    /// Returns the storage path of a service's cache in a scope. `path` is its [`Place::path`], `source` is the
    /// directory where the steps run, and `tools` lists the toolchain versions.
    pub fn path_for(
        &self,
        (project, service, scope): (&Name, &Name, &str),
        cache: &Cache,
        path: &str,
        source: &Path,
        tools: &str,
    ) -> io::Result<PathBuf> {
        let mut key_material = format!(
            "{project}\0{service}\0{scope}\0{}\0{:?}\0{path}\0",
            cache.name, cache.at
        )
        .into_bytes();
        if !cache.key.is_empty() {
            key_material.extend_from_slice(tools.as_bytes());
        }
        for file in &cache.key {
            // Ignore symlinks, which could point outside the source.
            let is_file = fs::symlink_metadata(source.join(file)).is_ok_and(|meta| meta.is_file());
            let content = if is_file {
                compute_digest(File::open(source.join(file))?)?
                    .0
                    .to_string()
            } else {
                "none".into()
            };
            key_material.extend_from_slice(format!("{file}\0{content}\0").as_bytes());
        }
        Ok(self
            .dir
            .join(compute_digest(&key_material[..])?.0.to_string()))
    }

    /// Puts the caches that exist at their places in `root`, and returns the generation of each.
    pub fn restore(
        &self,
        root: &Path,
        places: &[&Place],
        owner: Owner,
    ) -> io::Result<Vec<Option<Generation>>> {
        let _guard = self.copying.lock();
        let mut restored = Vec::new();
        let mut mounted = Vec::new();
        let mut copied = Vec::new();
        for place in places {
            let newest = generations(&place.storage).pop().map(|(_, newest)| newest);
            restored.push(newest.clone());
            let Some(generation) = newest else { continue };
            File::open(&place.storage)?.set_modified(SystemTime::now())?; // mark as recently used
            clear_place(root, place, owner)?;
            // An overlay would mix a cache with the copy of it that an outer cache holds.
            let is_outer = |other: &&Place| {
                other.path != place.path && Path::new(&place.path).starts_with(&other.path)
            };
            let is_owned = fs::metadata(generation.files())?.uid() == owner.0;
            match is_owned && !places.iter().any(is_outer) {
                true => mounted.push((*place, generation.files())),
                false => copied.push((*place, generation.files())),
            }
        }
        let lower: Vec<&PathBuf> = mounted.iter().map(|(_, files)| files).collect();
        if lower.is_empty() || overlay::mount(root, &lower).is_ok() {
            mounted.clear();
        }
        for (place, files) in mounted.into_iter().chain(copied) {
            clear_place(root, place, owner)?;
            copy(
                &files.join(&place.path),
                &root.join(&place.path),
                Some(owner),
                None,
            )?;
        }
        Ok(restored)
    }

    /// Adds a generation with the directory that a build left at its place in `root`, if there is one.
    pub fn save(&self, root: &Path, place: &Place, owner: Owner) -> io::Result<Option<Generation>> {
        let from = root.join(&place.path);
        if path_contains_symlink(root, &from) || !from.is_dir() {
            return Ok(None);
        }
        let _guard = self.copying.lock();
        add_generation(&from, place, owner, Some(owner.0)).map(Some)
    }

    /// Copies the cache that is stored in `seed`, if there is one, to a place that has none.
    pub fn seed(&self, seed: &Path, place: &Place, owner: Owner) -> io::Result<()> {
        let _guard = self.copying.lock();
        if generations(&place.storage).is_empty()
            && let Some((_, newest)) = generations(seed).pop()
        {
            add_generation(&newest.files().join(&place.path), place, owner, None)?;
        }
        Ok(())
    }

    /// Waits for exclusive use of all layers, which lasts while the guard is held.
    pub async fn lock_layers(&self) -> OwnedMutexGuard<()> {
        self.images.clone().lock_owned().await
    }

    /// Returns the storage path of a project's layers in a scope.
    pub fn layers_path(&self, project: &Name, scope: &str) -> io::Result<PathBuf> {
        let (digest, _) = compute_digest(format!("{project}\0{scope}").as_bytes())?;
        Ok(self.dir.join(format!("{LAYERS}{digest}")))
    }

    /// Returns the directory of a project's layers in a scope. A new one starts as a copy of the scope `seed`. The
    /// caller must hold the guard of [`Caches::lock_layers`].
    pub fn layers(&self, project: &Name, scope: &str, seed: Option<&str>) -> io::Result<PathBuf> {
        let dir = self.layers_path(project, scope)?;
        if let Some(seed) = seed
            && !dir.exists()
            && let Err(error) = copy_layers(&self.layers_path(project, seed)?, &dir)
        {
            tracing::warn!(%project, %error, "failed to copy the layer cache");
        }
        make_dir(&dir)?;
        File::open(&dir)?.set_modified(SystemTime::now())?; // mark as recently used
        Ok(dir)
    }

    /// Moves a directory into or out of the caches.
    pub fn transfer(&self, from: &Path, to: &Path) {
        let _guard = self.copying.lock();
        let moved =
            fs::rename(from, to).and_then(|()| File::open(to)?.set_modified(SystemTime::now()));
        if let Err(error) = moved
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(from = %from.display(), %error, "failed to move a build cache");
        }
    }

    /// Deletes the generations that were replaced and that no build uses, and from time to time evicts caches.
    pub fn clean(&self) -> io::Result<()> {
        let guard = self.copying.lock();
        let mounted = Mounted::read()?;
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .parse::<Digest>()
                .is_err()
            {
                continue;
            }
            for (_, old) in generations(&entry.path()).iter().rev().skip(1) {
                if !mounted.uses(&old.0) {
                    optimus_host::tree::remove(&old.0)?;
                }
            }
        }
        drop(guard);
        let mut swept_at = self.swept_at.lock();
        if swept_at.is_some_and(|at| at.elapsed() < SWEEP_INTERVAL) {
            return Ok(());
        }
        *swept_at = Some(Instant::now());
        self.sweep(BYTES_MAX)
    }

    /// Evicts caches, least recently used first, until the rest are within `bytes_max` and the age limit.
    pub fn sweep(&self, bytes_max: u64) -> io::Result<()> {
        let _guard = self.copying.lock();
        let mounted = Mounted::read()?;
        let images = self.images.try_lock();
        let mut entries = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            entries.push((entry.metadata()?.modified()?, entry.path()));
        }
        entries.sort_unstable();
        let mut total_bytes = 0;
        for (used_at, path) in entries.into_iter().rev() {
            total_bytes += crate::storage::artifacts::dir_size(&path);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_used = images.is_err() && name.starts_with(LAYERS) || mounted.uses(&path);
            if !is_used
                && (total_bytes > bytes_max
                    || SystemTime::now()
                        .duration_since(used_at)
                        .unwrap_or_default()
                        >= CACHE_TTL)
            {
                // A deletion that is interrupted must not leave part of a generation.
                let trash = path.with_extension("old");
                fs::rename(&path, &trash)?;
                optimus_host::tree::remove(trash)?;
            }
        }
        Ok(())
    }
}

/// Adds a copy of `from` as the newest generation. For `only_uid`, see [`copy`].
fn add_generation(
    from: &Path,
    place: &Place,
    owner: Owner,
    only_uid: Option<u32>,
) -> io::Result<Generation> {
    let fresh = Generation(place.storage.join("new"));
    optimus_host::tree::remove_if_exists(&fresh.0)?;
    fs::create_dir_all(&fresh.0)?;
    clear_place(&fresh.files(), place, owner)?;
    copy(
        from,
        &fresh.files().join(&place.path),
        Some(owner),
        only_uid,
    )?;
    // The time keeps a number from being used again after an eviction.
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos();
    let next = generations(&place.storage)
        .pop()
        .map_or(0, |(last, _)| last + 1);
    let saved = place.storage.join(now.max(next).to_string());
    fs::rename(&fresh.0, &saved)?;
    Ok(Generation(saved))
}

/// Copies an engine's data, if it exists and is small enough. `to` appears only once the copy is complete.
fn copy_layers(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() || crate::storage::artifacts::dir_size(from) > LAYERS_SEED_MAX {
        return Ok(());
    }
    let partial = to.with_extension("new");
    optimus_host::tree::remove_if_exists(&partial)?;
    // Layers record deletions as devices and extended attributes. Naming `xattr` makes their loss an error.
    let copied = Command::new("cp")
        .args(["--archive", "--preserve=xattr", "--reflink=auto", "--"])
        .args([from, partial.as_path()])
        .output()?;
    if !copied.status.success() {
        optimus_host::tree::remove_if_exists(&partial)?;
        let errors = String::from_utf8_lossy(&copied.stderr);
        return Err(io::Error::other(
            errors.lines().next().unwrap_or("cp failed"),
        ));
    }
    fs::rename(partial, to)
}

/// Returns the generations of a cache by their numbers, oldest first.
fn generations(storage: &Path) -> Vec<(u128, Generation)> {
    let entries = fs::read_dir(storage).into_iter().flatten().flatten();
    let mut found: Vec<(u128, Generation)> = entries
        .filter_map(|entry| {
            Some((
                entry.file_name().to_str()?.parse().ok()?,
                Generation(entry.path()),
            ))
        })
        .collect();
    found.sort_unstable_by_key(|(number, _)| *number);
    found
}

/// Creates the parents of a place in `root`, and deletes what is there.
fn clear_place(root: &Path, place: &Place, owner: Owner) -> io::Result<()> {
    let target = root.join(&place.path);
    if path_contains_symlink(root, &target) {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    make_dirs(target.parent().unwrap_or(root), owner)?;
    optimus_host::tree::remove_if_exists(target)
}

/// Whether the path from `build_dir` to `at` contains a symlink, by which the source could redirect the copy.
pub fn path_contains_symlink(build_dir: &Path, at: &Path) -> bool {
    let below = at.ancestors().take_while(|dir| *dir != build_dir);
    below
        .into_iter()
        .any(|dir| fs::symlink_metadata(dir).is_ok_and(|meta| meta.is_symlink()))
}

fn make_dirs(dir: &Path, owner: Owner) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent()
        .map_or(Ok(()), |parent_dir| make_dirs(parent_dir, owner))?;
    fs::create_dir(dir)?;
    lchown(dir, Some(owner.0), Some(owner.1))
}

/// Copies a tree and preserves mtimes, which some tools use to detect stale files. With `only_uid`, skips files of
/// other users, which a build could only have hard-linked.
fn copy(from: &Path, to: &Path, owner: Option<Owner>, only_uid: Option<u32>) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o755).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        let target = to.join(entry.file_name());
        if only_uid.is_some_and(|user| meta.uid() != user) {
            continue;
        }
        let kind = meta.file_type();
        if kind.is_dir() {
            copy(&entry.path(), &target, owner, only_uid)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(entry.path())?, &target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), &target)?;
            let times = FileTimes::new().set_modified(meta.modified()?);
            // Open read-only, because the copy may not be writable.
            File::open(&target)?.set_times(times)?;
        } else {
            continue;
        }
        if let Some((user, group)) = owner {
            lchown(&target, Some(user), Some(group))?;
        }
    }
    if let Some((user, group)) = owner {
        lchown(to, Some(user), Some(group))?;
    }
    File::open(to)?.set_modified(fs::metadata(from)?.modified()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::build::CacheLocation;
    use optimus_host::tree::Temporary;

    use super::*;

    /// Restores one cache into a new directory. Dropping the result unmounts it.
    fn restored(caches: &Caches, root: PathBuf, place: &Place, owner: Owner) -> Option<Temporary> {
        fs::create_dir(&root).unwrap();
        optimus_host::tree::remove_if_exists(root.with_extension("work")).unwrap();
        let root = Temporary(root);
        let found = caches.restore(root.path(), &[place], owner).unwrap();
        found[0].as_ref().map(|_| root)
    }

    #[test]
    fn cache_is_keyed_by_its_files_and_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let caches = Caches::open(&dir.path().join("caches")).unwrap();
        let source = dir.path().join("source");
        fs::create_dir_all(source.join("node_modules/a")).unwrap();
        fs::write(source.join("lock"), "1").unwrap();
        fs::write(source.join("node_modules/a/index.js"), "a").unwrap();
        let (shop, web) = (Name::new("shop").unwrap(), Name::new("web").unwrap());
        let web = (&shop, &web, "trusted");
        let cache = Cache {
            name: "modules".into(),
            at: CacheLocation::Source("node_modules".into()),
            key: vec!["lock".into(), "gone".into()],
        };
        let cache_dir = || {
            caches
                .path_for(web, &cache, "node_modules", &source, "node 20.1")
                .unwrap()
        };
        let meta = fs::metadata(&source).unwrap();
        let owner = (meta.uid(), meta.gid());

        let first = cache_dir();
        let place = Place {
            storage: first.clone(),
            path: "node_modules".into(),
        };
        let restore = |name: &str| restored(&caches, dir.path().join(name), &place, owner);
        let index = |root: &Temporary| root.path().join("node_modules/a/index.js");
        assert!(restore("one").is_none());
        caches.save(&source, &place, owner).unwrap();
        let (writer, reader) = (restore("two").unwrap(), restore("three").unwrap());
        fs::write(index(&writer), "changed").unwrap();
        caches.save(writer.path(), &place, owner).unwrap();
        caches.clean().unwrap();
        assert_eq!(fs::read_to_string(index(&reader)).unwrap(), "a");
        assert_eq!(
            fs::read_to_string(index(&restore("four").unwrap())).unwrap(),
            "changed"
        );
        drop((writer, reader));
        caches.clean().unwrap();
        assert_eq!(generations(&first).len(), 1);

        fs::write(source.join("lock"), "2").unwrap();
        assert_ne!(
            cache_dir(),
            first,
            "a changed lock file must select a different cache"
        );
        fs::write(source.join("lock"), "1").unwrap();
        assert_eq!(cache_dir(), first);
        assert_ne!(
            caches
                .path_for(web, &cache, "node_modules", &source, "node 22.0")
                .unwrap(),
            first
        );
        caches.sweep(BYTES_MAX).unwrap();
        assert!(first.is_dir());
    }

    #[test]
    fn seed_fills_only_a_missing_cache_and_never_changes() {
        let dir = tempfile::tempdir().unwrap();
        let caches = Caches::open(&dir.path().join("caches")).unwrap();
        let meta = fs::metadata(dir.path()).unwrap();
        let owner = (meta.uid(), meta.gid());
        let [trusted, preview] = ["trusted", "preview"].map(|scope| Place {
            storage: dir.path().join("caches").join(scope),
            path: "cache".into(),
        });
        let source = dir.path().join("source");
        fs::create_dir_all(source.join("cache")).unwrap();
        let save = |place: &Place, text: &str| {
            fs::write(source.join("cache/file"), text).unwrap();
            caches.save(&source, place, owner).unwrap();
        };
        let read = |place: &Place| {
            caches.seed(&trusted.storage, place, owner).unwrap();
            let root = restored(&caches, dir.path().join("out"), place, owner)?;
            Some(fs::read_to_string(root.path().join("cache/file")).unwrap())
        };
        assert_eq!(read(&preview), None);
        save(&trusted, "reviewed");
        assert_eq!(read(&preview).unwrap(), "reviewed");
        save(&preview, "proposed");
        assert_eq!(read(&preview).unwrap(), "proposed");
        assert_eq!(read(&trusted).unwrap(), "reviewed");
    }

    #[test]
    fn layers_start_as_a_copy_of_their_seed() {
        let dir = tempfile::tempdir().unwrap();
        let caches = Caches::open(&dir.path().join("caches")).unwrap();
        let file = |project: &str, scope: &str, seed: Option<&str>| {
            let project = Name::new(project).unwrap();
            caches.layers(&project, scope, seed).unwrap().join("layer")
        };
        let preview = || file("shop", "preview", Some("trusted"));
        let trusted = file("shop", "trusted", None);
        fs::write(&trusted, "reviewed").unwrap();
        assert_eq!(fs::read_to_string(preview()).unwrap(), "reviewed");
        fs::write(preview(), "proposed").unwrap();
        assert_eq!(fs::read_to_string(preview()).unwrap(), "proposed");
        assert_eq!(fs::read_to_string(trusted).unwrap(), "reviewed");
        assert!(!file("shop", "fork", None).exists());
        assert!(!file("blog", "preview", Some("trusted")).exists());
    }

    #[tokio::test]
    async fn images_stay_while_an_engine_uses_them() {
        let dir = tempfile::tempdir().unwrap();
        let caches = Caches::open(&dir.path().join("caches")).unwrap();
        let images_guard = caches.lock_layers().await;
        let shop = Name::new("shop").unwrap();
        let images = caches.layers(&shop, "trusted", None).unwrap();
        let long_ago = SystemTime::now() - CACHE_TTL;
        File::open(&images).unwrap().set_modified(long_ago).unwrap();
        caches.sweep(BYTES_MAX).unwrap();
        assert!(images.is_dir());
        drop(images_guard);
        caches.sweep(BYTES_MAX).unwrap();
        assert!(!images.exists());
    }

    #[test]
    fn concurrent_builds_do_not_mix_a_cache() {
        const FILES: usize = 30;
        let dir = tempfile::tempdir().unwrap();
        let caches = Caches::open(&dir.path().join("caches")).unwrap();
        let place = &Place {
            storage: dir.path().join("caches/place"),
            path: "cache".into(),
        };
        let meta = fs::metadata(dir.path()).unwrap();
        let owner = (meta.uid(), meta.gid());
        let builds = ["one", "two"].map(|name| dir.path().join(name));
        for build in &builds {
            fs::create_dir_all(build.join("cache")).unwrap();
            (0..FILES).for_each(|n| {
                fs::write(
                    build.join(format!("cache/{n}")),
                    build.display().to_string(),
                )
                .unwrap()
            });
        }
        let caches = &caches;
        caches.save(&builds[0], place, owner).unwrap();
        std::thread::scope(|scope| {
            for build in &builds {
                scope.spawn(move || {
                    (0..20).for_each(|_| drop(caches.save(build, place, owner).unwrap()))
                });
            }
            for _ in 0..20 {
                let root = restored(caches, dir.path().join("out"), place, owner).unwrap();
                let found: Vec<String> = fs::read_dir(root.path().join("cache"))
                    .unwrap()
                    .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
                    .collect();
                assert!(
                    found.len() == FILES && found.iter().all(|text| *text == found[0]),
                    "{found:?}"
                );
            }
        });
    }

    #[test]
    fn symlink_in_a_cache_path_is_detected() {
        let build_dir = tempfile::tempdir().unwrap();
        let source = build_dir.path().join("source");
        fs::create_dir_all(source.join("web/node_modules")).unwrap();
        symlink("/etc", source.join("away")).unwrap();
        let behind = |at: &str| path_contains_symlink(build_dir.path(), &source.join(at));
        assert_eq!(
            ["web/node_modules", "web/not/there/yet"].map(behind),
            [false; 2]
        );
        assert_eq!(["away", "away/node_modules"].map(behind), [true; 2]);
    }
}
