//! Gives each build no more memory than the node can spare, so that no build gets a workload killed.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::protocol::{BuildFailure, BuildJob};
use optimus_common::reason::{BuildCause, MemoryShortage};

use super::Builds;
use super::execute::{BuildLogWriter, ExecuteError, blocking};

/// With less than this, a build waits for the workloads to free some.
const GRANT_MIN: Bytes = Bytes::mib(128);
/// A build that cannot get [`GRANT_MIN`] fails after this time. It waits for other builds as long as they run.
const FULL_NODE_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The memory of one build. Other builds cannot have it until this is dropped.
pub(super) struct Grant {
    builds: Arc<Builds>,
    pub limit: Bytes,
    /// What the node could spare when the build began.
    spare: Bytes,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Start(Bytes),
    WaitForBuilds,
    WaitForWorkloads,
}

/// `granted` is the memory of the running builds. A build that would get less because of them is better off waiting.
fn decide(wanted: Bytes, spare: Bytes, granted: Bytes) -> Decision {
    if spare.0.saturating_sub(granted.0) >= wanted.0 {
        Decision::Start(wanted)
    } else if granted.0 > 0 {
        Decision::WaitForBuilds
    } else if spare >= GRANT_MIN {
        Decision::Start(spare)
    } else {
        Decision::WaitForWorkloads
    }
}

impl Grant {
    /// Waits until the node can spare memory for the build, and says in its log what it waits for.
    pub async fn acquire(
        builds: &Arc<Builds>,
        job: &BuildJob,
        log: &BuildLogWriter,
    ) -> Result<Grant, ExecuteError> {
        let wanted = job.plan.memory;
        let mut last = None;
        let mut full_for = Duration::ZERO;
        loop {
            let memory = Arc::clone(&builds.config.memory);
            let spare = blocking(move || Ok(memory.spare())).await?;
            let decision = {
                let mut granted = builds.granted.lock();
                let decision = decide(wanted, spare, *granted);
                if let Decision::Start(limit) = decision {
                    granted.0 += limit.0;
                }
                decision
            };
            let message = match decision {
                Decision::Start(limit) => {
                    if limit < wanted {
                        log.log_message(
                            0,
                            &format!(
                                "the node can spare {} of memory for this build",
                                limit.human()
                            ),
                        );
                    }
                    return Ok(Grant {
                        builds: Arc::clone(builds),
                        limit,
                        spare,
                    });
                }
                Decision::WaitForBuilds => {
                    "waiting for another build to end: the node cannot spare memory for both"
                }
                Decision::WaitForWorkloads => {
                    full_for += POLL_INTERVAL;
                    "waiting for memory: the node's workloads use nearly all of it"
                }
            };
            if full_for > FULL_NODE_WAIT {
                let shortage = Some(shortage(builds, job, spare).await?);
                return Err(ExecuteError::Failed(BuildFailure {
                    why: "the build did not start".into(),
                    last_lines: vec![],
                    cause: Some(Box::new(BuildCause::OutOfMemory {
                        limit: wanted,
                        shortage,
                    })),
                }));
            }
            if last.replace(message) != Some(message) {
                log.log_message(0, message);
            }
            log.env.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds the node's side to the cause of a build that ran out of memory, so that its advice fits the node.
    pub async fn explain(&self, job: &BuildJob, failure: &mut BuildFailure) {
        let Some(BuildCause::OutOfMemory {
            limit,
            shortage: found,
        }) = failure.cause.as_deref_mut()
        else {
            return;
        };
        // A build that was killed below its limit has lost its memory to a workload.
        let spare = if *limit < self.limit {
            *limit
        } else {
            self.spare
        };
        if spare.0 < limit.0.saturating_mul(2) {
            *found = shortage(&self.builds, job, spare).await.ok();
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.builds.granted.lock().0 -= self.limit.0;
    }
}

async fn shortage(
    builds: &Builds,
    job: &BuildJob,
    spare: Bytes,
) -> Result<MemoryShortage, ExecuteError> {
    let memory = Arc::clone(&builds.config.memory);
    let key = job.key.clone();
    let host = blocking(move || Ok(memory.describe_for(&key))).await?;
    Ok(MemoryShortage { spare, host })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_gets_what_is_spare_or_waits() {
        let decide = |wanted, spare, granted| {
            decide(Bytes::mib(wanted), Bytes::mib(spare), Bytes::mib(granted))
        };
        assert_eq!(decide(2048, 5000, 2048), Decision::Start(Bytes::mib(2048)));
        assert_eq!(decide(2048, 900, 0), Decision::Start(Bytes::mib(900)));
        assert_eq!(decide(64, 100, 0), Decision::Start(Bytes::mib(64)));
        assert_eq!(decide(2048, 3000, 2048), Decision::WaitForBuilds);
        assert_eq!(decide(2048, 100, 0), Decision::WaitForWorkloads);
    }
}
