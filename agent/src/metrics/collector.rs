//! The collector thread: samples the host and every watched allocation each second, and maintains the history.
//!
//! Reading `/proc` and cgroup files takes microseconds and never waits for a disk, but the history does, so a dedicated
//! thread isolates that latency. It is controlled by messages and answers queries between samples.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::usage::Point;
use optimus_common::{AllocId, ResourceStats};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::group::{CgroupSampler, CgroupStatFiles};
use super::history::{History, HistoryConfig, Query, QueryError, Subject};
use super::host::HostSampler;
use super::rates::{self, Reading};

/// Default sampling interval.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples between saves of the history.
const SAVE_EVERY: u64 = 60;
/// Number of samples between counts of open files, which cost one system call per process.
const FDS_EVERY: u64 = 10;
/// Capacity of the command queue. When it is full, callers are told that the collector is behind.
const COMMAND_QUEUE_MAX: usize = 1024;

/// Result of a history query: for each requested metric, one point per step.
pub type QueryResult = Result<Vec<Vec<Option<Point>>>, QueryError>;

enum CollectorCommand {
    Watch(AllocId, Box<CgroupStatFiles>),
    Forget(AllocId),
    Query(Query, oneshot::Sender<QueryResult>),
    Stop,
}

/// The collector has stopped or is overloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("metrics are unavailable: the collector is overloaded or has stopped")]
pub struct Unavailable;

/// The newest reading of each subject.
type Latest = BTreeMap<Subject, Reading>;

/// Handle to the collector thread. Dropping it stops the thread after the current sample.
pub struct Collector {
    commands: SyncSender<CollectorCommand>,
    latest: Arc<Mutex<Latest>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Collector {
    /// Starts sampling. The file system of the history directory's parent is reported as the host's disk.
    pub fn start(
        config: HistoryConfig,
        every: Duration,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Collector> {
        let (command_tx, inbox) = mpsc::sync_channel(COMMAND_QUEUE_MAX);
        let latest = Arc::new(Mutex::new(Latest::new()));
        let host = HostSampler::open(config.dir.parent().unwrap_or(&config.dir));
        let history = History::open(config, clock.now())?;
        let state = State {
            interval: every,
            clock,
            host,
            history,
            allocs: BTreeMap::new(),
            previous: None,
            latest: Arc::clone(&latest),
            buffer: Vec::new(),
            samples: 0,
        };
        let thread = thread::Builder::new()
            .name("metrics".into())
            .spawn(move || state.run(&inbox))?;
        Ok(Collector {
            commands: command_tx,
            latest,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Starts sampling an allocation, from the cgroup of its newest run.
    pub fn watch(&self, alloc: AllocId, files: CgroupStatFiles) {
        self.send_command(CollectorCommand::Watch(alloc, Box::new(files)));
    }

    /// Stops sampling an allocation. One whose cgroup has disappeared is dropped automatically.
    pub fn forget(&self, alloc: AllocId) {
        self.send_command(CollectorCommand::Forget(alloc));
    }

    /// Newest readings of all subjects.
    pub fn latest(&self) -> Vec<(Subject, Reading)> {
        self.latest
            .lock()
            .iter()
            .map(|(subject, reading)| (*subject, *reading))
            .collect()
    }

    pub async fn query(&self, query: Query) -> Result<QueryResult, Unavailable> {
        let (reply_tx, reply_rx) = oneshot::channel();
        if !self.send_command(CollectorCommand::Query(query, reply_tx)) {
            return Err(Unavailable);
        }
        reply_rx.await.map_err(|_| Unavailable)
    }

    fn send_command(&self, command: CollectorCommand) -> bool {
        match self.commands.try_send(command) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => {
                tracing::warn!("the metrics collector is overloaded; dropping a command");
                false
            }
            Err(TrySendError::Disconnected(_)) => false,
        }
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let _ = self.commands.send(CollectorCommand::Stop); // the thread may already have exited
        let thread = self.thread.get_mut().take();
        if thread.is_some_and(|t| t.join().is_err()) {
            tracing::error!("the metrics collector panicked");
        }
    }
}

struct State {
    interval: Duration,
    clock: Arc<dyn Clock>,
    host: HostSampler,
    history: History,
    allocs: BTreeMap<AllocId, SampledAlloc>,
    /// The host's previous reading.
    previous: Option<Reading>,
    latest: Arc<Mutex<Latest>>,
    buffer: Vec<u8>,
    samples: u64,
}

struct SampledAlloc {
    sampler: CgroupSampler,
    previous: Option<Reading>,
}

impl State {
    fn run(mut self, inbox: &Receiver<CollectorCommand>) {
        let mut due = self.clock.monotonic();
        loop {
            let now = self.clock.monotonic();
            match inbox.recv_timeout(due.saturating_sub(now)) {
                Ok(CollectorCommand::Watch(alloc, files)) => {
                    self.allocs.insert(
                        alloc,
                        SampledAlloc {
                            sampler: CgroupSampler::open(&files),
                            previous: None,
                        },
                    );
                }
                Ok(CollectorCommand::Forget(alloc)) => self.forget(alloc),
                Ok(CollectorCommand::Query(query, reply_tx)) => {
                    let _ = reply_tx.send(self.history.query(&query)); // the requester may be gone
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.sample();
                    // Do not catch up on missed samples, for example after a suspend.
                    due = (due + self.interval).max(self.clock.monotonic());
                }
                Ok(CollectorCommand::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        self.history.save(self.clock.now());
    }

    fn sample(&mut self) {
        let at = self.clock.now();
        let mono = self.clock.monotonic();
        let count_files = self.samples.is_multiple_of(FDS_EVERY);
        let reading = Reading {
            at,
            mono,
            stats: self.host.read(&mut self.buffer),
        };
        self.history
            .append(Subject::Host, rates::row(self.previous.as_ref(), &reading));
        self.previous = Some(reading);
        let mut newest = vec![(Subject::Host, reading)];
        let mut gone = Vec::new();
        for (id, sampled) in &mut self.allocs {
            let read = match sampled.sampler.read(&mut self.buffer) {
                Ok(read) => read,
                Err(_) => {
                    gone.push(*id); // its cgroup has been removed
                    continue;
                }
            };
            let fds = if count_files || sampled.previous.is_none() {
                sampled.sampler.fds(&mut self.buffer)
            } else {
                sampled.previous.and_then(|b| b.stats.fds)
            };
            let reading = Reading {
                at,
                mono,
                stats: ResourceStats { fds, ..read },
            };
            self.history.append(
                Subject::Alloc(*id),
                rates::row(sampled.previous.as_ref(), &reading),
            );
            sampled.previous = Some(reading);
            newest.push((Subject::Alloc(*id), reading));
        }
        self.latest.lock().extend(newest);
        for id in gone {
            self.forget(id);
        }
        self.samples += 1;
        if self.samples.is_multiple_of(SAVE_EVERY) {
            self.history.save(at);
        }
    }

    fn forget(&mut self, alloc: AllocId) {
        self.allocs.remove(&alloc);
        self.latest.lock().remove(&Subject::Alloc(alloc));
        self.history.close(Subject::Alloc(alloc));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write as _;

    use optimus_common::{Bytes, Span};
    use optimus_test_support::wait_for;

    use super::super::Metric;
    use super::*;

    #[tokio::test]
    async fn allocation_is_sampled_until_its_cgroup_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let cpu = dir.path().join("cpuacct.usage");
        std::fs::write(&cpu, "1000000\n").unwrap();
        let config = HistoryConfig {
            dir: dir.path().join("metrics"),
            keep: Span::secs(3600),
            bytes_max: Bytes::mib(16),
        };
        let clock = optimus_test_support::test_env().clock;
        let interval = Duration::from_millis(60);
        let from = clock.now();
        let collector = Collector::start(config, interval, clock).unwrap();
        let alloc = AllocId(uuid::Uuid::from_u128(9));
        collector.watch(
            alloc,
            CgroupStatFiles {
                cpuacct: Some(cpu.clone()),
                ..CgroupStatFiles::default()
            },
        );
        let has = |subject| {
            move |c: &Collector| {
                c.latest()
                    .into_iter()
                    .find(|(s, _)| *s == subject)
                    .map(|(_, r)| r)
            }
        };
        let first = wait_for("a reading", || has(Subject::Alloc(alloc))(&collector));
        assert_eq!(first.stats.cpu_usec, Some(1000));
        // Overwrite in place: a briefly empty file would look like a removed cgroup.
        std::fs::OpenOptions::new()
            .write(true)
            .open(&cpu)
            .unwrap()
            .write_all(b"2000000\n")
            .unwrap();
        // A sample that closely follows a late one has no rate, so wait for several intervals.
        wait_for("the next", || {
            has(Subject::Alloc(alloc))(&collector)
                .filter(|r| r.stats.cpu_usec == Some(2000) && r.mono >= first.mono + 5 * interval)
        });
        assert!(has(Subject::Host)(&collector).is_some());
        std::fs::write(&cpu, "no number").unwrap();
        wait_for("its end", || {
            has(Subject::Alloc(alloc))(&collector)
                .is_none()
                .then_some(())
        });
        let query = Query {
            subject: Subject::Alloc(alloc),
            metrics: vec![Metric::Cpu],
            from,
            to: from + Span::secs(600),
            step: Span::secs(60),
        };
        let series = collector.query(query).await.unwrap().unwrap();
        assert!(
            series[0].iter().any(Option::is_some),
            "the history of a removed allocation must remain queryable"
        );
    }
}
