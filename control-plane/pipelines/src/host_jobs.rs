//! Schedules background requests to git hosts: one job at a time for each connection, with backoff after failures. A
//! slow host therefore delays neither the leader task nor, up to a limit, the other connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::Name;
use optimus_common::backoff::Backoff;
use optimus_core::state::{Repository, State};
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

/// Maximum number of concurrent jobs of one task.
const JOBS_MAX: usize = 16;
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(5 * 60);

/// The result of a job.
pub(crate) struct JobEnd {
    id: Id,
    succeeded: bool,
}

/// The schedule of one connection. Connecting again starts a new one.
struct Slot {
    revision: u64,
    /// The minimum pause between two jobs.
    interval: Duration,
    /// The earliest start of the next job, on the monotonic clock.
    due: Duration,
    failures: u32,
    running: Option<AbortHandle>,
}

#[derive(Default)]
pub(super) struct HostJobs {
    slots: BTreeMap<Name, Slot>,
    pub running: JoinSet<JobEnd>,
}

impl HostJobs {
    /// Starts a job for each connection that is due, longest waiting first, and returns the time until the next one is.
    ///
    /// `interval` returns the pause between a connection's jobs, or `None` if it has no work. `job` returns false if
    /// the host failed.
    pub fn start_due<F: Future<Output = bool> + Send + 'static>(
        &mut self,
        state: &State,
        now: Duration,
        interval: impl Fn(&Repository) -> Option<Duration>,
        job: impl Fn(Arc<Repository>) -> F,
    ) -> Option<Duration> {
        let repositories = &state.pipelines.repositories;
        let is_replaced = |project: &Name, slot: &mut Slot| {
            repositories
                .get(project)
                .is_none_or(|row| row.revision != slot.revision)
        };
        self.slots
            .extract_if(.., is_replaced)
            .filter_map(|(_, slot)| slot.running)
            .for_each(|handle| handle.abort());
        let mut waiting = Vec::new();
        for repository in repositories.values() {
            let Some(interval) = interval(repository) else {
                continue;
            };
            let new = Slot {
                revision: repository.revision,
                interval,
                due: now,
                failures: 0,
                running: None,
            };
            let slot = self.slots.entry(repository.project.clone()).or_insert(new);
            if slot.running.is_none() {
                waiting.push((slot.due, repository));
            }
        }
        waiting.sort_by_key(|(due, _)| *due);
        for (due, repository) in waiting
            .into_iter()
            .take(JOBS_MAX.saturating_sub(self.running.len()))
        {
            if due > now {
                return Some(due - now);
            }
            let job = job(repository.clone());
            let handle = self.running.spawn(async move {
                JobEnd {
                    id: tokio::task::id(),
                    succeeded: job.await,
                }
            });
            self.slots
                .entry(repository.project.clone())
                .and_modify(|slot| slot.running = Some(handle));
        }
        None
    }

    /// Schedules the next job of the connection whose job has ended. A panic counts as a failure.
    pub fn finish(&mut self, ended: Result<JobEnd, JoinError>, now: Duration) {
        let JobEnd { id, succeeded } = ended.unwrap_or_else(|error| JobEnd {
            id: error.id(),
            succeeded: false,
        });
        let Some(slot) = self.slots.values_mut().find(|slot| {
            slot.running
                .as_ref()
                .is_some_and(|handle| handle.id() == id)
        }) else {
            return;
        };
        slot.running = None;
        slot.failures = if succeeded {
            0
        } else {
            slot.failures.saturating_add(1)
        };
        slot.due = now.saturating_add(pause(slot.interval, slot.failures));
    }

    pub fn reset(&mut self) {
        self.running.abort_all();
        self.slots.clear();
    }
}

/// Returns the pause before the next job. It doubles with each consecutive failure after the first.
fn pause(interval: Duration, failures: u32) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else {
        return interval;
    };
    let backoff = Backoff::new(interval.max(BACKOFF_MIN), BACKOFF_MAX);
    backoff.delay(doublings).max(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_limit_and_never_shortens_the_interval() {
        let pauses = |seconds| {
            [0, 1, 2, 3, u32::MAX]
                .map(|failures| pause(Duration::from_secs(seconds), failures).as_secs())
        };
        assert_eq!(pauses(0), [0, 1, 2, 4, 300]);
        assert_eq!(pauses(60), [60, 60, 120, 240, 300]);
        assert_eq!(pauses(3600), [3600; 5]);
    }
}
