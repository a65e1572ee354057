//! The handle through which the API and the leader's tasks read this server's observations.

use std::path::Path;
use std::sync::Arc;

use optimus_analysis::Sample;
use optimus_common::disk::VolatileDisk;
use optimus_common::gauge::Gauge;
use optimus_common::{Span, Timestamp};
use optimus_core::observation::{Measured, Observation};
use optimus_host::disk::HostDisk;
use parking_lot::Mutex;

use super::history::History;
use super::usage::MAX_SAMPLE_AGE;

/// Maximum size of the history on disk. It is enough for 10,000 typical workloads and 1,000 nodes.
const DISK_BUDGET: u64 = 1 << 30;
/// Maximum size of the history if it has to be kept in memory.
const MEMORY_BUDGET: u64 = 32 << 20;
/// The history leaves this much of the disk free, so that it never makes the server refuse writes.
const FREE_SPACE_MIN: u64 = 256 << 20;

/// The latest observation of the cluster, and the history of its gauges. Clones share them.
#[derive(Clone)]
pub struct Telemetry(Arc<Inner>);

struct Inner {
    latest: Mutex<Option<Arc<Observation>>>,
    history: History,
}

/// Keeps the history in memory, for tests.
impl Default for Telemetry {
    fn default() -> Self {
        Telemetry::in_memory(DISK_BUDGET)
    }
}

impl Telemetry {
    /// Opens the history in `dir`. If that fails, a shorter history is kept in memory, because a server must start anyway.
    pub fn open(dir: &Path) -> Self {
        match HostDisk::open(dir) {
            Ok(disk) => {
                let dir = dir.to_owned();
                let free_space = move || {
                    rustix::fs::statvfs(&dir)
                        .map_or(u64::MAX, |fs| fs.f_bavail.saturating_mul(fs.f_frsize))
                };
                Telemetry::new(History::open(
                    Box::new(disk),
                    DISK_BUDGET,
                    Box::new(move || free_space() >= FREE_SPACE_MIN),
                ))
            }
            Err(error) => {
                tracing::warn!(%error, "failed to open the metric history; new metrics are kept only in memory");
                Telemetry::in_memory(MEMORY_BUDGET)
            }
        }
    }

    fn in_memory(budget: u64) -> Self {
        Telemetry::new(History::open(
            Box::new(VolatileDisk::default()),
            budget,
            Box::new(|| true),
        ))
    }

    fn new(history: History) -> Self {
        Telemetry(Arc::new(Inner {
            latest: Mutex::default(),
            history,
        }))
    }

    /// Returns the last recorded observation, unless its time differs from `now` by more than [`MAX_SAMPLE_AGE`].
    pub fn latest(&self, now: Timestamp) -> Option<Arc<Observation>> {
        let latest = self.0.latest.lock().clone();
        latest.filter(|observation| {
            Span(now.0.abs_diff(observation.at.0)).as_duration() <= MAX_SAMPLE_AGE
        })
    }

    /// Makes `observation` the latest and adds it to the history. Blocks on the disk once a minute.
    pub fn record(&self, observation: Observation) {
        let observation = Arc::new(observation);
        // The previous observation is large, so it is dropped outside the lock.
        let _previous = self.0.latest.lock().replace(observation.clone());
        self.0.history.record(&observation);
    }

    /// Writes the minute in progress to disk. Blocks.
    pub fn flush(&self) {
        self.0.history.flush();
    }

    /// Returns one series for each gauge, oldest first and without the steps that have no data. Blocks on the disk.
    ///
    /// `step` is rounded up to whole minutes, and steps start at its multiples. The series run from the step that contains
    /// `from` to the one that contains `to`, which may be in progress. Minutes are kept for 6 hours, five minutes for
    /// 2 days and hours for 30 days. Where only coarser data is left, it is repeated in each step.
    pub fn history(
        &self,
        subject: &Measured,
        gauges: &[Gauge],
        from: Timestamp,
        to: Timestamp,
        step: Span,
    ) -> Vec<Vec<Sample>> {
        self.0.history.query(subject, gauges, from, to, step)
    }
}
