//! Scrapes the Prometheus endpoints of replicas, and keeps the latest result of each in memory.
//!
//! Each replica with a `metrics` endpoint has one task. The scrapes in progress and the stored results are bounded for
//! the node as a whole.

mod fetch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::exposition::Family;
use optimus_common::protocol::{Scrape, ScrapeError};
use optimus_common::{AllocId, Timestamp, WorkloadKey};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use self::fetch::Endpoint;
use crate::runtime::Runtime;

/// Maximum memory of all stored results. A scrape that does not fit fails.
const NODE_SIZE_MAX: usize = 64 << 20;
/// Maximum number of response bodies that are read at once.
const READERS_MAX: usize = 4;
/// The first scrape of a run is at a random time within this period, which spreads the scrapes after an agent restart.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(5);
/// Consecutive failures after which the replica's status reports the error. Each change of a status is a Raft write.
const FAILURES_TO_REPORT: u32 = 2;

/// A running replica that is scraped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub alloc: AllocId,
    pub key: WorkloadKey,
    /// The replica's slot.
    pub index: u32,
    /// When the run started, and so when its counters were zero.
    pub started_at: Timestamp,
    pub endpoint: Endpoint,
}

struct Entry {
    target: Arc<Target>,
    latest: Option<Arc<Scrape>>,
    size: usize,
    failures: u32,
    /// The error with which the current streak of failures of one kind began.
    streak_error: Option<ScrapeError>,
}

/// The latest scrapes of the node's replicas.
pub struct Scrapes {
    entries: Mutex<BTreeMap<AllocId, Entry>>,
    size_max: usize,
    readers: Semaphore,
}

impl Default for Scrapes {
    fn default() -> Self {
        Scrapes {
            entries: Mutex::default(),
            size_max: NODE_SIZE_MAX,
            readers: Semaphore::new(READERS_MAX),
        }
    }
}

impl Scrapes {
    /// Returns the latest scrape of each replica that has one. A failed scrape has an error and no families.
    pub fn latest(&self) -> Vec<(Arc<Target>, Arc<Scrape>)> {
        self.lock()
            .values()
            .filter_map(|entry| Some((Arc::clone(&entry.target), entry.latest.clone()?)))
            .collect()
    }

    pub fn latest_of(&self, alloc: AllocId) -> Option<Arc<Scrape>> {
        self.lock().get(&alloc)?.latest.clone()
    }

    /// Scrapes a replica until the returned handle is dropped.
    pub fn start(self: &Arc<Self>, target: Target, runtime: &Runtime) -> Scraper {
        let scraper = Scraper {
            scrapes: Arc::clone(self),
            target: self.register(target),
            cancel: runtime.detach.child_token(),
        };
        let scrapes = Arc::clone(self);
        let target = Arc::clone(&scraper.target);
        let cancel = scraper.cancel.clone();
        let clock = Arc::clone(&runtime.env.clock);
        let interval = target.endpoint.interval.as_duration();
        let mut delay = interval
            .min(FIRST_DELAY_MAX)
            .mul_f64(runtime.env.random_fraction());
        let repeat = async move {
            loop {
                clock.sleep(delay).await;
                let began = clock.monotonic();
                scrapes.scrape(&target, &*clock).await;
                delay = interval.saturating_sub(clock.monotonic().saturating_sub(began));
            }
        };
        runtime.spawn("scrape", async move {
            cancel.run_until_cancelled(repeat).await.unwrap_or_default()
        });
        scraper
    }

    fn register(&self, target: Target) -> Arc<Target> {
        let target = Arc::new(target);
        self.lock().insert(
            target.alloc,
            Entry {
                target: Arc::clone(&target),
                latest: None,
                size: 0,
                failures: 0,
                streak_error: None,
            },
        );
        target
    }

    async fn scrape(&self, target: &Arc<Target>, clock: &dyn Clock) {
        let at = clock.now();
        let began = clock.monotonic();
        let result = fetch::fetch(&target.endpoint, &self.readers).await;
        let took = clock.monotonic().saturating_sub(began).into();
        let mut entries = self.lock();
        let others: usize = entries
            .values()
            .filter(|entry| entry.target.alloc != target.alloc)
            .map(|entry| entry.size)
            .sum();
        // The handle may have been dropped or replaced meanwhile.
        let Some(entry) = entries
            .get_mut(&target.alloc)
            .filter(|entry| Arc::ptr_eq(&entry.target, target))
        else {
            return;
        };
        let size_of = |families: &[Family]| families.iter().map(Family::size).sum::<usize>();
        let (families, error) = match result {
            Ok(families) if others + size_of(&families) <= self.size_max => (families, None),
            Ok(_) => {
                let message = format!(
                    "the node's {} MiB for application metrics are in use; expose fewer series",
                    NODE_SIZE_MAX >> 20
                );
                (vec![], Some(ScrapeError::new("node_limit", message)))
            }
            Err(error) => (vec![], Some(error)),
        };
        entry.size = size_of(&families);
        entry.failures = if error.is_some() {
            entry.failures.saturating_add(1)
        } else {
            0
        };
        if entry.streak_error.as_ref().map(|error| &error.code)
            != error.as_ref().map(|error| &error.code)
        {
            entry.streak_error.clone_from(&error);
        }
        let series = families
            .iter()
            .map(|family| family.samples.len() as u32)
            .sum();
        entry.latest = Some(Arc::new(Scrape {
            alloc: target.alloc,
            at,
            took,
            series,
            error,
            families,
        }));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<AllocId, Entry>> {
        self.entries.lock()
    }
}

/// The task that scrapes one replica. Dropping the handle ends the task and discards its result.
pub struct Scraper {
    scrapes: Arc<Scrapes>,
    target: Arc<Target>,
    cancel: CancellationToken,
}

impl Scraper {
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Returns why the recent scrapes failed, if they did.
    pub fn error(&self) -> Option<String> {
        let entries = self.scrapes.lock();
        let entry = entries
            .get(&self.target.alloc)
            .filter(|entry| entry.failures >= FAILURES_TO_REPORT)?;
        Some(entry.streak_error.as_ref()?.message.clone())
    }

    /// Disregards the failures so far, which are normal while a replica starts.
    pub fn forget_failures(&self) {
        if let Some(entry) = self.scrapes.lock().get_mut(&self.target.alloc) {
            entry.failures = 0;
        }
    }
}

impl Drop for Scraper {
    fn drop(&mut self) {
        self.cancel.cancel();
        self.scrapes
            .lock()
            .retain(|_, entry| !Arc::ptr_eq(&entry.target, &self.target));
    }
}
