//! Prefetches images and artifacts, inspects images, and gives the artifact cache its server connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, Shared};
use optimus_common::protocol::ImageInspection;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::TRIAL_LABEL;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::database_trial;
use crate::alloc::context::AllocContext;
use crate::link::handler::{ConnectionListener, PrefetchHandler};
use crate::manager::Manager;
use crate::network::ServerLink;
use crate::storage::artifacts::Artifacts;

/// How long a request waits for a pull before it reports that the pull continues.
const INSPECTION_WAIT: Duration = Duration::from_secs(8);
/// An inspection that no request has waited for in this time is dropped by the next request.
const INSPECTION_IDLE_MAX: Duration = Duration::from_secs(60);
/// A deploy that waits for one pull repeats all its requests within this time. Their results are kept for that, because
/// `pull = "always"` would otherwise start over in every round.
const ROUND_MAX: Duration = Duration::from_secs(15);
/// Maximum number of inspections in progress. Further requests must be repeated.
const INSPECTIONS_MAX: usize = 1024;

pub struct PrefetchRequests {
    manager: Arc<Manager>,
    ctx: Arc<AllocContext>,
    /// The inspections in progress and their recent results, by image, pull policy and login.
    inspections: Mutex<BTreeMap<String, Inspection>>,
    /// When a request was last told that its pull continues.
    deferred_at: Mutex<Option<Instant>>,
}

struct Inspection {
    result: Shared<BoxFuture<'static, ImageInspection>>,
    requested_at: Instant,
}

impl PrefetchRequests {
    pub fn new(manager: Arc<Manager>, ctx: Arc<AllocContext>) -> Self {
        PrefetchRequests {
            manager,
            ctx,
            inspections: Mutex::default(),
            deferred_at: Mutex::default(),
        }
    }

    /// Starts an inspection that continues between requests.
    fn start(&self, spec: WorkloadSpec) -> BoxFuture<'static, ImageInspection> {
        let driver = self.manager.driver_for(&spec);
        let inspect = driver.map(|driver| driver.inspect_image(Arc::new(spec)));
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            match inspect?.await {
                Ok(declared) => Some(ImageInspection::Found(declared)),
                Err(error) => Some(ImageInspection::Unavailable(error.reason.to_string())),
            }
        }));
        let failed = || ImageInspection::Unavailable("the node cannot inspect images".to_owned());
        Box::pin(async move { task.await.ok().flatten().unwrap_or_else(failed) })
    }
}

impl PrefetchHandler for PrefetchRequests {
    fn inspect_image(&self, spec: WorkloadSpec) -> BoxFuture<'_, ImageInspection> {
        Box::pin(async move {
            let image = spec
                .container()
                .map(|found| (&found.image, found.pull, &found.auth, &found.resolved));
            let logins: Vec<_> = spec
                .secret_values
                .values()
                .map(|value| value.reveal())
                .collect();
            let key = format!("{image:?} {logins:?}");
            let result = {
                let now = Instant::now();
                let mut all = self.inspections.lock();
                all.retain(|_, other| {
                    let is_delivered = other.result.peek().is_some();
                    now - other.requested_at
                        < if is_delivered {
                            ROUND_MAX
                        } else {
                            INSPECTION_IDLE_MAX
                        }
                });
                if all.len() >= INSPECTIONS_MAX && !all.contains_key(&key) {
                    return ImageInspection::Pulling;
                }
                let inspection = all.entry(key.clone()).or_insert_with(|| Inspection {
                    result: self.start(spec).shared(),
                    requested_at: now,
                });
                inspection.requested_at = now;
                inspection.result.clone()
            };
            let Ok(inspection) = tokio::time::timeout(INSPECTION_WAIT, result).await else {
                *self.deferred_at.lock() = Some(Instant::now());
                return ImageInspection::Pulling;
            };
            if self
                .deferred_at
                .lock()
                .is_none_or(|at| at.elapsed() > ROUND_MAX)
            {
                self.inspections.lock().remove(&key);
            }
            inspection
        })
    }

    fn prefetch(&self, spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(driver) = self.manager.driver_for(&spec) else {
                return Ok(());
            };
            let spec = Arc::new(spec);
            let fetched = driver.fetch(Arc::clone(&spec)).await;
            fetched.map_err(|error| error.reason.to_string())?;
            if !spec.labels.contains_key(TRIAL_LABEL) {
                return Ok(());
            }
            // The trial must be removed even if the request is abandoned.
            let ctx = Arc::clone(&self.ctx);
            let driver = Arc::clone(driver);
            let trial =
                tokio::spawn(async move { database_trial::run(&ctx, &*driver, &spec).await });
            (trial.await.unwrap_or(Ok(()))).map_err(|refusal| refusal.to_string())
        })
    }
}

impl ConnectionListener for Artifacts {
    fn set_connection(&self, link: Option<ServerLink>) {
        self.set_link(link);
    }
}
