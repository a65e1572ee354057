//! The node's images: pulls that all allocations of an image share, and garbage collection when the disk fills.
//!
//! Pulled images are recorded in a ledger (`images.json`). Only images in the ledger are deleted, and only if they are
//! unchanged. An image that something else pulled, tagged or uses is kept. The image of a release gets a further tag,
//! so that it survives when its own tag moves; that tag is in the ledger too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::ImageInspect;
use bollard::query_parameters::InspectImageOptions;
use bollard::query_parameters::{
    ListContainersOptionsBuilder, RemoveImageOptions, TagImageOptionsBuilder,
};
use optimus_common::env::Env;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{Container, PullPolicy};
use optimus_common::time::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::engine::{CALL_TIMEOUT, Engine, EngineError, shorten};
use super::login::{self, NodeLogins};
use super::pull::Pulls;
use super::record;
use crate::driver::StartError;
use crate::node::container_config::RegistryAuth;

const LEDGER_FILE: &str = "images.json";
/// Repository for the images of releases, each tagged with its ID.
const KEPT_REPOSITORY: &str = "optimus-kept";
/// Maximum number of ledger entries. The least recently used entry is evicted, and its image is then never deleted.
const IMAGES_MAX: usize = 2000;
/// Minimum interval between updates of an image's last-used time.
const USE_UPDATE_INTERVAL_MS: u64 = 60_000;

/// Thresholds for image garbage collection.
#[derive(Debug, Clone, Copy)]
pub struct ImageGcWatermarks {
    /// Usage of the engine's disk, in percent, at which deletion starts.
    pub high: u8,
    /// Usage, in percent, below which deletion stops.
    pub low: u8,
    /// Images used within this period are kept, because an allocation may be about to start from them.
    pub unused_for: Duration,
}

impl Default for ImageGcWatermarks {
    fn default() -> Self {
        ImageGcWatermarks {
            high: 85,
            low: 75,
            unused_for: Duration::from_secs(600),
        }
    }
}

/// An image that the agent pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PulledImage {
    reference: String,
    id: String,
    fetched_at: Timestamp,
    used_at: Timestamp,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Ledger {
    images: Vec<PulledImage>,
}

/// The images in this node's engine that the agent manages.
pub struct Images {
    pub(super) engine: Arc<Engine>,
    /// Holds the ledger.
    dir: PathBuf,
    pub(super) logins: NodeLogins,
    env: Env,
    ledger: Mutex<Ledger>,
    pub(super) pulls: Pulls,
    /// Per-image locks that serialize pulls. Waiting allocations then find the image present.
    pull_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Images {
    /// Reads the ledger. If it is unreadable, no image counts as managed. Blocking.
    pub fn open(
        engine: Arc<Engine>,
        data_dir: &Path,
        registries: BTreeMap<String, RegistryAuth>,
        env: Env,
    ) -> Self {
        let ledger = match record::read(data_dir, LEDGER_FILE) {
            Ok(ledger) => ledger.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(%error, "failed to read the list of pulled images; they will not be garbage collected");
                Ledger::default()
            }
        };
        Images {
            engine,
            dir: data_dir.to_owned(),
            logins: NodeLogins {
                dir: data_dir.join("registry-auth"),
                registries,
            },
            pulls: Pulls::new(env.clone()),
            env,
            ledger: Mutex::new(ledger),
            pull_locks: Mutex::default(),
        }
    }

    /// Ensures that the engine has the image, according to the pull policy.
    pub async fn ensure(&self, container: &Container) -> Result<(), StartError> {
        self.ensure_with_login(container, None).await
    }

    /// Like [`Images::ensure`]. `secret` holds `USER:PASSWORD` for the image's registry, and overrides the node's logins.
    pub async fn ensure_with_login(
        &self,
        container: &Container,
        secret: Option<&SecretValue>,
    ) -> Result<(), StartError> {
        let image = &container.image;
        let lock = {
            let mut all = self.pull_locks.lock();
            all.retain(|_, lock| Arc::strong_count(lock) > 1); // drop locks that no one holds or waits for
            Arc::clone(all.entry(image.clone()).or_default())
        };
        let _pull_guard = lock.lock().await;
        let before = self
            .id_of(image)
            .await
            .map_err(|e| StartError::step(&format!("look up image {image}"), e))?;
        match (container.pull, &before) {
            (PullPolicy::Missing | PullPolicy::Never, Some(id)) => {
                self.record_use(|used| used == id);
                Ok(())
            }
            (PullPolicy::Never, None) => {
                let why = "the image is not on the node, and `container.pull` is \"never\"";
                Err(StartError::step(&format!("find image {image}"), why))
            }
            (PullPolicy::Always, _) | (PullPolicy::Missing, None) => {
                let step = format!("pull image {image}");
                let auth = container.auth.as_deref();
                let credentials = login::credentials_for(&self.logins, image, auth, secret)
                    .await
                    .map_err(|why| StartError::step(&step, why))?;
                Box::pin(self.pulls.run(&self.engine, container, credentials))
                    .await
                    .map_err(|why| StartError::step(&step, why))?;
                let id = self
                    .id_of(image)
                    .await
                    .map_err(|e| StartError::step(&step, e))?;
                let id = id.ok_or_else(|| {
                    StartError::step(&step, "the image is missing after the pull")
                })?;
                self.record_pulled(image, before.as_deref(), id);
                Ok(())
            }
        }
    }

    pub(super) async fn has(&self, image: &str) -> Result<bool, EngineError> {
        Ok(self.id_of(image).await?.is_some())
    }

    pub(super) async fn id_of(&self, image: &str) -> Result<Option<String>, EngineError> {
        Ok(self.try_inspect(image).await?.and_then(|found| found.id))
    }

    /// Returns `None` if the node does not have the image.
    pub(super) async fn try_inspect(
        &self,
        image: &str,
    ) -> Result<Option<ImageInspect>, EngineError> {
        match self.inspect(image).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Inspects an image. Its `config` is not reliable without `root_fs`; see [`super::image_config`].
    pub(super) async fn inspect(&self, image: &str) -> Result<ImageInspect, EngineError> {
        let image = image.to_owned();
        self.engine
            .call(CALL_TIMEOUT, |docker| async move {
                match docker
                    .inspect_image(&image, None::<InspectImageOptions>)
                    .await
                {
                    Err(Error::JsonDataError { contents, .. }) => parse_without_layers(&contents),
                    response => response,
                }
            })
            .await
    }

    /// Tags the image of a release, so that neither a moved tag nor `docker image prune` removes it.
    pub(super) async fn keep(&self, image: &ImageInspect) {
        let Some(id) = image.id.clone() else { return };
        let name = kept_name(&id);
        let is_listed = self
            .ledger
            .lock()
            .images
            .iter()
            .any(|i| i.reference == name);
        let mut tags = image.repo_tags.iter().flatten();
        if is_listed && tags.any(|tag| tag.ends_with(&name)) {
            return self.record_use(|used| used == id);
        }
        let options = TagImageOptionsBuilder::default()
            .repo(KEPT_REPOSITORY)
            .tag(hex(&id))
            .build();
        let source = id.clone();
        let tagged = self.engine.call(CALL_TIMEOUT, |docker| async move {
            docker.tag_image(&source, Some(options)).await
        });
        match tagged.await {
            Ok(()) => self.record_pulled(&name, None, id),
            Err(error) => {
                tracing::warn!(image = id, %error, "failed to tag the image of a release")
            }
        }
    }

    /// Updates the time of last use of the images whose ID `is_used` accepts.
    fn record_use(&self, is_used: impl Fn(&str) -> bool) {
        let now = self.env.clock.now();
        let mut ledger = self.ledger.lock();
        let mut has_changed = false;
        for image in &mut ledger.images {
            if is_used(&image.id) && now.0.saturating_sub(image.used_at.0) >= USE_UPDATE_INTERVAL_MS
            {
                image.used_at = now;
                has_changed = true;
            }
        }
        if has_changed {
            self.save(&ledger);
        }
    }

    /// Returns the IDs, without their algorithm, of the images that any container uses.
    async fn in_use(&self) -> Result<BTreeSet<String>, EngineError> {
        let options = ListContainersOptionsBuilder::default().all(true).build();
        let containers = self.engine.call(CALL_TIMEOUT, |docker| async move {
            docker.list_containers(Some(options)).await
        });
        let ids = containers.await?.into_iter().filter_map(|c| c.image_id);
        Ok(ids.map(|id| hex(&id).to_owned()).collect())
    }

    /// Records an image built on this or another node, so that it is deleted after it has been unused for long.
    pub(super) async fn record_built(&self, image: &str) -> Result<(), EngineError> {
        if let Some(id) = self.id_of(image).await? {
            self.record_pulled(image, None, id);
        }
        Ok(())
    }

    /// Records a pulled image, unless the engine already had an unmanaged image under this name.
    fn record_pulled(&self, reference: &str, before: Option<&str>, id: String) {
        let now = self.env.clock.now();
        let mut ledger = self.ledger.lock();
        let is_ours = |known: &str| {
            ledger
                .images
                .iter()
                .any(|i| i.reference == reference && i.id == known)
        };
        if before.is_some_and(|before| !is_ours(before)) {
            return;
        }
        ledger
            .images
            .retain(|i| i.reference != reference || i.id != id);
        ledger.images.push(PulledImage {
            reference: reference.to_owned(),
            id,
            fetched_at: now,
            used_at: now,
        });
        if ledger.images.len() > IMAGES_MAX {
            ledger.images.sort_by_key(|i| i.used_at);
            ledger.images.remove(0);
        }
        self.save(&ledger);
    }

    /// Writes the ledger, which is small, under the lock so that the newest state is written last. A failure only means
    /// that an image is never deleted.
    fn save(&self, ledger: &Ledger) {
        if let Err(error) = record::write(&self.dir, LEDGER_FILE, ledger) {
            tracing::warn!(%error, "failed to write the list of pulled images");
        }
    }

    /// If the engine's disk usage is above the high watermark, deletes managed images, least recently used first, until
    /// it is below the low watermark. Returns the number deleted.
    pub async fn collect(&self, watermarks: ImageGcWatermarks) -> usize {
        let Ok(up) = self.engine.connection() else {
            return 0;
        };
        // The image of the previous release is then among the most recently used, however long that release ran.
        let in_use = match self.in_use().await {
            Ok(ids) => ids,
            Err(error) => {
                tracing::warn!(%error, "failed to list the images in use; none is deleted");
                return 0;
            }
        };
        self.record_use(|id| in_use.contains(hex(id)));
        let root = up.facts.image_dir.clone();
        if used_percent(&root).is_none_or(|used| used < watermarks.high) {
            return 0;
        }
        let mut images = self.ledger.lock().images.clone();
        images.retain(|i| !in_use.contains(hex(&i.id)));
        images.sort_by_key(|i| i.used_at);
        let now = self.env.clock.now();
        let mut deleted_count = 0;
        for image in images {
            if used_percent(&root).is_none_or(|used| used < watermarks.low) {
                break;
            }
            if u128::from(now.0.saturating_sub(image.used_at.0)) < watermarks.unused_for.as_millis()
            {
                continue;
            }
            match self.delete(&image).await {
                Ok(deleted) => {
                    deleted_count += usize::from(deleted);
                    let mut ledger = self.ledger.lock();
                    ledger.images.retain(|i| *i != image);
                    self.save(&ledger);
                }
                Err(EngineError::Refused { status: 409, .. }) => {} // a container uses it
                Err(error) => {
                    tracing::warn!(image = image.reference, %error, "failed to delete an image");
                    if error.is_unavailable() {
                        break;
                    }
                }
            }
        }
        deleted_count
    }

    /// Deletes an image. Returns false if the agent no longer manages it, or if another tag keeps it.
    async fn delete(&self, image: &PulledImage) -> Result<bool, EngineError> {
        let mut is_deleted = self.remove(kept_name(&image.id)).await?;
        if self.id_of(&image.reference).await?.as_deref() == Some(&image.id) {
            is_deleted |= self.remove(image.reference.clone()).await?;
        } else if let Some(found) = self.try_inspect(&image.id).await?
            && found.repo_tags.as_ref().is_none_or(Vec::is_empty)
        {
            // The name refers to another image, and this one has no tags.
            is_deleted |= self.remove(image.id.clone()).await?;
        }
        if is_deleted {
            tracing::info!(
                image = image.reference,
                id = shorten(&image.id),
                "deleted an image to free disk space"
            );
        }
        Ok(is_deleted)
    }

    /// Removes one name of an image. Returns whether the image went with it.
    async fn remove(&self, name: String) -> Result<bool, EngineError> {
        let removed = self.engine.call(4 * CALL_TIMEOUT, |docker| async move {
            docker
                .remove_image(&name, None::<RemoveImageOptions>, None)
                .await
        });
        match removed.await {
            Ok(steps) => Ok(steps.iter().any(|step| step.deleted.is_some())),
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn hex(id: &str) -> &str {
    id.trim_start_matches("sha256:")
}

fn kept_name(id: &str) -> String {
    format!("{KEPT_REPOSITORY}:{}", hex(id))
}

/// Parses the inspection of an image whose `RootFS` is empty.
fn parse_without_layers(json: &str) -> Result<ImageInspect, Error> {
    let mut fields: serde_json::Map<String, serde_json::Value> = serde_json::from_str(json)?;
    fields.remove("RootFS");
    super::engine::parse_repaired(&fields.into())
}

fn used_percent(dir: &Path) -> Option<u8> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    let used = stat.f_blocks.checked_sub(stat.f_bavail)?;
    u8::try_from(used.saturating_mul(100) / stat.f_blocks.max(1)).ok()
}
