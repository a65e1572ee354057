//! Image pulls, shared by all allocations that need the image, and garbage collection when the disk fills.
//!
//! Pulled images are recorded in a ledger (`images.json`). Only images in the ledger are deleted, and only if they are
//! unchanged. An image that something else pulled, tagged or uses is kept.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ImageInspect;
use bollard::query_parameters::{CreateImageOptionsBuilder, RemoveImageOptions};
use futures_util::StreamExt;
use optimus_common::env::Env;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{Container, PullPolicy};
use optimus_common::time::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::engine::{CALL_TIMEOUT, Engine, EngineError, shorten};
use super::login::{self, NodeLogins};
use super::record;
use crate::driver::StartError;
use crate::node::container_config::RegistryAuth;

const LEDGER_FILE: &str = "images.json";
/// Maximum number of concurrent pulls.
const PULLS_MAX: usize = 3;
/// Maximum number of ledger entries. The least recently used entry is evicted, and its image is then never deleted.
const IMAGES_MAX: usize = 2000;
/// Interval between progress logs for a long pull.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);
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
    engine: Arc<Engine>,
    /// Holds the ledger.
    dir: PathBuf,
    pub(super) logins: NodeLogins,
    env: Env,
    ledger: Mutex<Ledger>,
    pulls: Semaphore,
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
            env,
            ledger: Mutex::new(ledger),
            pulls: Semaphore::new(PULLS_MAX),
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
                self.record_use(image, id);
                Ok(())
            }
            (PullPolicy::Never, None) => {
                let why = "the image is not on the node, and `container.pull` is \"never\"";
                Err(StartError::step(&format!("find image {image}"), why))
            }
            (PullPolicy::Always, _) | (PullPolicy::Missing, None) => {
                let step = format!("pull image {image}");
                Box::pin(self.pull(container, secret))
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
        match self.inspect(image).await {
            Ok(found) => Ok(found.id),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn inspect(&self, image: &str) -> Result<ImageInspect, EngineError> {
        let image = image.to_owned();
        self.engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.inspect_image(&image).await
            })
            .await
    }

    async fn pull(
        &self,
        container: &Container,
        secret: Option<&SecretValue>,
    ) -> Result<(), String> {
        let Container {
            image,
            auth,
            pull_timeout,
            ..
        } = container;
        let credentials =
            login::credentials_for(&self.logins, image, auth.as_deref(), secret).await?;
        let (repository, tag) = login::repository_and_tag(image);
        let options = CreateImageOptionsBuilder::default()
            .from_image(repository)
            .tag(tag)
            .build();
        let up = self.engine.connection().map_err(|e| e.to_string())?;
        let timeout = pull_timeout.as_duration();
        let progress = Mutex::new(String::from("no data received yet"));
        let work = async {
            let _permit = self.pulls.acquire().await;
            tracing::info!(image, "pulling image");
            let mut steps =
                std::pin::pin!(up.docker.create_image(Some(options), None, credentials));
            let mut layers: BTreeMap<String, (i64, i64)> = BTreeMap::new();
            let mut logged_at = self.env.clock.monotonic();
            while let Some(step) = steps.next().await {
                let step = step.map_err(|error| self.engine.classify_error(error).to_string())?;
                if let (Some(id), Some(detail)) = (step.id, step.progress_detail)
                    && let (Some(current), Some(total)) = (detail.current, detail.total)
                    && step.status.as_deref() == Some("Downloading")
                    && layers.len() < 1000
                {
                    layers.insert(id, (current, total));
                }
                let (downloaded, total_size) = layers
                    .values()
                    .fold((0, 0), |sum, layer| (sum.0 + layer.0, sum.1 + layer.1));
                let now = format!(
                    "{} of {} MB in {} layers",
                    downloaded >> 20,
                    total_size >> 20,
                    layers.len()
                );
                if self.env.clock.monotonic().saturating_sub(logged_at) >= PROGRESS_LOG_INTERVAL {
                    logged_at = self.env.clock.monotonic();
                    tracing::info!(image, progress = now, "still pulling image");
                }
                *progress.lock() = now;
            }
            Ok(())
        };
        // Dropping the request makes the engine cancel the pull.
        match self.engine.with_timeout(timeout, work).await {
            Some(done) => done,
            None => {
                let last_progress = progress.lock().clone();
                Err(format!(
                    "timed out after {pull_timeout} (`container.pull_timeout`); {last_progress}"
                ))
            }
        }
    }

    fn record_use(&self, reference: &str, id: &str) {
        let now = self.env.clock.now();
        let mut ledger = self.ledger.lock();
        let found = ledger
            .images
            .iter_mut()
            .find(|i| i.reference == reference && i.id == id);
        let Some(image) =
            found.filter(|i| now.0.saturating_sub(i.used_at.0) >= USE_UPDATE_INTERVAL_MS)
        else {
            return;
        };
        image.used_at = now;
        self.save(&ledger);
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
        let root = up.facts.image_dir.clone();
        if used_percent(&root).is_none_or(|used| used < watermarks.high) {
            return 0;
        }
        let mut images = self.ledger.lock().images.clone();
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

    /// Deletes an image. Returns false if the agent no longer manages it.
    async fn delete(&self, image: &PulledImage) -> Result<bool, EngineError> {
        let by_name = self.id_of(&image.reference).await?;
        let name = if by_name.as_deref() == Some(&image.id) {
            image.reference.clone()
        } else {
            // The name now refers to another image. Delete this one only if it has no tags.
            let id = image.id.clone();
            match self
                .engine
                .call(CALL_TIMEOUT, |docker| async move {
                    docker.inspect_image(&id).await
                })
                .await
            {
                Ok(found) if found.repo_tags.as_ref().is_none_or(Vec::is_empty) => image.id.clone(),
                Ok(_) => return Ok(false),
                Err(error) if error.is_not_found() => return Ok(false),
                Err(error) => return Err(error),
            }
        };
        let deleted = self.engine.call(4 * CALL_TIMEOUT, |docker| async move {
            docker
                .remove_image(&name, None::<RemoveImageOptions>, None)
                .await
        });
        match deleted.await {
            Ok(_) => {
                tracing::info!(
                    image = image.reference,
                    id = shorten(&image.id),
                    "deleted an image to free disk space"
                );
                Ok(true)
            }
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn used_percent(dir: &Path) -> Option<u8> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    let used = stat.f_blocks.checked_sub(stat.f_bavail)?;
    u8::try_from(used.saturating_mul(100) / stat.f_blocks.max(1)).ok()
}
