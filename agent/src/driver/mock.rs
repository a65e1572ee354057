//! A driver for tests and demos that starts no processes. Each run follows the script in its spec ([`super::script`]),
//! and tests can inject failures and exits. Runs live in memory and do not outlive the agent process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::env::Env;
use optimus_common::reason::{Exit, Reason};
use optimus_common::spec::Resources;
use optimus_common::time::{Span, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::script;
use super::{Driver, RecoveredRun, Run, RunEnd, RunError, StartError, StartRequest, Stats};
use crate::driver::command::{Command, CommandExit, Input};
use crate::metrics::group::CgroupStatFiles;
use crate::node::fingerprint::DriverFingerprint;

/// Commands executed inside runs, each with its argv and stdin.
pub type RecordedCommands = Arc<Mutex<Vec<(Vec<String>, Vec<u8>)>>>;

#[derive(Default)]
struct MockState {
    runs: BTreeMap<AllocId, Arc<MockRun>>,
    /// Errors for the next starts of any allocation, in order. Later starts succeed.
    failures: Vec<StartError>,
    starts: u32,
    /// Runs ignore the stop signal and end only when killed.
    ignores_stop: bool,
    /// The next start panics.
    panic_next: bool,
    /// Log of executed commands. `None` if runs do not support exec.
    exec_log: Option<RecordedCommands>,
}

/// The mock driver and its test controls. Clones share the runs, so a restarted agent can recover them.
#[derive(Clone)]
pub struct MockDriver {
    env: Env,
    state: Arc<Mutex<MockState>>,
}

impl MockDriver {
    pub fn new(env: Env) -> Self {
        MockDriver {
            env,
            state: Arc::default(),
        }
    }
    fn lock(&self) -> MutexGuard<'_, MockState> {
        self.state.lock()
    }
    /// Makes the next start fail with `error`.
    pub fn fail_next(&self, error: StartError) {
        self.lock().failures.push(error);
    }
    /// Makes the next start panic, to simulate a bug in the agent.
    pub fn panic_on_next_start(&self) {
        self.lock().panic_next = true;
    }
    pub fn set_ignores_stop(&self, ignores_stop: bool) {
        self.lock().ignores_stop = ignores_stop;
    }
    /// Enables exec in runs that start from now on. Commands are recorded and succeed.
    pub fn enable_exec(&self) -> RecordedCommands {
        self.lock().exec_log.get_or_insert_default().clone()
    }
    /// Returns the number of starts so far.
    pub fn starts(&self) -> u32 {
        self.lock().starts
    }
    /// Ends the run of an allocation with an exit code. Returns false if it has no live run.
    pub fn exit(&self, alloc: AllocId, code: i32) -> bool {
        self.lock()
            .runs
            .get(&alloc)
            .is_some_and(|run| run.end(Some(code), None))
    }
    /// Makes the run of an allocation drop log lines, as on a full disk.
    pub fn drop_log_lines(&self, alloc: AllocId, lines: u64) {
        if let Some(run) = self.lock().runs.get(&alloc) {
            run.dropped_lines.fetch_add(lines, Ordering::Relaxed);
        }
    }
    /// Returns the number of live runs.
    pub fn alive(&self) -> usize {
        self.lock()
            .runs
            .values()
            .filter(|r| r.ended.borrow().is_none())
            .count()
    }
}

struct MockRun {
    me: Weak<MockRun>,
    env: Env,
    attempt: u32,
    pid: u32,
    started_at: Timestamp,
    started: Duration,
    ignores_stop: bool,
    /// Time to exit after a stop request. `None` if the run ignores it.
    stop: Option<Duration>,
    exec_log: Option<RecordedCommands>,
    dropped_lines: AtomicU64,
    ended: watch::Sender<Option<RunEnd>>,
}

impl MockRun {
    /// Ends the run after a delay, unless it is dropped first.
    fn end_after(&self, after: Duration, code: Option<i32>, signal: Option<i32>) {
        let run = Weak::clone(&self.me);
        let sleep = self.env.clock.sleep(after);
        let task = async move {
            sleep.await;
            if let Some(run) = run.upgrade() {
                run.end(code, signal);
            }
        };
        self.env.spawn.spawn("mock run", Box::pin(task));
    }

    fn end(&self, code: Option<i32>, signal: Option<i32>) -> bool {
        let exit = Exit {
            code,
            signal,
            oom: None,
            at: self.env.clock.now(),
            ran_for: self.uptime().into(),
        };
        self.ended.send_if_modified(|ended| {
            ended.is_none()
                && ended
                    .replace(RunEnd {
                        reason: Reason::Exited { exit },
                    })
                    .is_none()
        })
    }
}

impl Driver for MockDriver {
    fn name(&self) -> &'static str {
        "mock"
    }
    fn fingerprint(&self) -> DriverFingerprint {
        DriverFingerprint {
            name: "mock",
            usable: true,
            unenforced: vec![],
        }
    }
    fn start(&self, request: StartRequest) -> BoxFuture<'static, Result<Arc<dyn Run>, StartError>> {
        let this = self.clone();
        Box::pin(async move {
            let script = script::Script::from_spec(&request.spec)
                .map_err(|e| StartError::step("read the script", e))?;
            if !script.start.is_zero() {
                this.env.clock.sleep(script.start).await;
            }
            if script.fail {
                return Err(StartError {
                    elsewhere: true,
                    ..StartError::step("play the script", "it says so")
                });
            }
            let lifetime = script.crash_after(request.attempt.saturating_sub(1));
            let mut state = this.lock();
            state.starts += 1;
            assert!(
                !std::mem::take(&mut state.panic_next),
                "a test wants a panic"
            );
            if !state.failures.is_empty() {
                return Err(state.failures.remove(0));
            }
            let run = Arc::new_cyclic(|me| MockRun {
                me: Weak::clone(me),
                attempt: request.attempt,
                pid: 1_000_000 + state.starts,
                started_at: this.env.clock.now(),
                started: this.env.clock.monotonic(),
                ignores_stop: state.ignores_stop,
                stop: script.stop,
                exec_log: state.exec_log.clone(),
                dropped_lines: AtomicU64::new(0),
                ended: watch::Sender::new(None),
                env: this.env.clone(),
            });
            let before = state.runs.insert(request.alloc.id, Arc::clone(&run));
            assert!(
                before.is_none_or(|b| b.ended.borrow().is_some()),
                "two live runs of {}",
                request.alloc.id
            );
            drop(state);
            if let Some(lifetime) = lifetime {
                run.end_after(lifetime, Some(script.code), None);
            }
            Ok(run as Arc<dyn Run>)
        })
    }
    fn recover(&self, alloc: AllocId) -> BoxFuture<'static, Option<RecoveredRun>> {
        let found = self
            .lock()
            .runs
            .get(&alloc)
            .map(|run| match run.ended.borrow().clone() {
                Some(ended) => RecoveredRun::Ended {
                    attempt: run.attempt,
                    newest: run.attempt,
                    ended,
                },
                None => RecoveredRun::Alive(Arc::clone(run) as Arc<dyn Run>),
            });
        Box::pin(async { found })
    }
    fn reap(&self, alloc: AllocId, attempt: u32) -> BoxFuture<'static, ()> {
        if let Some(run) = self
            .lock()
            .runs
            .get(&alloc)
            .filter(|r| r.attempt == attempt)
        {
            run.end(None, Some(libc::SIGKILL));
        }
        Box::pin(async {})
    }
    fn sweep(&self, _keep: BTreeSet<AllocId>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    fn resize(
        &self,
        _alloc: AllocId,
        _attempt: u32,
        _resources: Resources,
    ) -> BoxFuture<'static, Result<(), Reason>> {
        Box::pin(async { Ok(()) })
    }
    fn clean_up(&self, _alloc: AllocId, _attempt: u32) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

impl Run for MockRun {
    fn attempt(&self) -> u32 {
        self.attempt
    }
    fn pid(&self) -> u32 {
        self.pid
    }
    fn started_at(&self) -> Timestamp {
        self.started_at
    }
    fn uptime(&self) -> Duration {
        self.env.clock.monotonic().saturating_sub(self.started)
    }
    fn unenforced(&self) -> Vec<String> {
        vec![]
    }
    fn wait(&self) -> BoxFuture<'_, RunEnd> {
        let mut ended = self.ended.subscribe();
        Box::pin(async move {
            match ended.wait_for(Option::is_some).await.map(|e| e.clone()) {
                Ok(Some(ended)) => ended,
                _ => unreachable!(
                    "the sender is in the run that is borrowed, and the value was waited for"
                ),
            }
        })
    }
    fn stop(&self, signal: i32, grace: Span) -> BoxFuture<'_, Result<(), RunError>> {
        if self.ignores_stop {
            return Box::pin(async { Ok(()) });
        }
        let grace = grace.as_duration();
        match self.stop.filter(|stop| *stop < grace) {
            Some(Duration::ZERO) => {
                self.end(None, Some(signal));
            }
            Some(after) => self.end_after(after, None, Some(signal)),
            None => self.end_after(grace, None, Some(libc::SIGKILL)),
        }
        Box::pin(async { Ok(()) })
    }
    fn kill(&self) -> BoxFuture<'_, Result<(), RunError>> {
        self.end(None, Some(libc::SIGKILL));
        Box::pin(async { Ok(()) })
    }
    fn pids(&self) -> Vec<u32> {
        vec![self.pid]
    }
    fn stats(&self) -> Result<Stats, RunError> {
        Ok(Stats {
            processes: 1,
            ..Stats::default()
        })
    }
    fn group_files(&self) -> Option<CgroupStatFiles> {
        None
    }
    fn bind_address(&self) -> Option<IpAddr> {
        None
    }
    fn dropped_lines(&self) -> u64 {
        self.dropped_lines.load(Ordering::Relaxed)
    }
    fn extend_lease(&self, _until: Duration) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async { Ok(()) })
    }
    fn signal(&self, _signal: i32) -> BoxFuture<'_, Result<(), RunError>> {
        Box::pin(async { Ok(()) })
    }
    fn exec(&self, command: Command) -> BoxFuture<'_, Result<CommandExit, String>> {
        Box::pin(async move {
            let Some(commands) = &self.exec_log else {
                return Err("it is played, and has no inside".to_owned());
            };
            let Command {
                argv, mut input, ..
            } = command;
            let mut stdin = Vec::new();
            while let Some(Input::Bytes(bytes)) = input.recv().await {
                stdin.extend(bytes);
            }
            commands.lock().push((argv, stdin));
            Ok(CommandExit::Code(0))
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use optimus_test_support as testing;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn request(script: &str, attempt: u32) -> StartRequest {
        let mut spec = testing::spec(&["app"]);
        spec.env = BTreeMap::from([(script::VARIABLE.to_owned(), script.to_owned())]);
        let alloc = testing::desired(1, &spec);
        StartRequest {
            alloc: Arc::new(alloc),
            spec: Arc::new(spec),
            attempt,
            files: None,
            lease: None,
            cancel: CancellationToken::new(),
            network: Default::default(),
        }
    }

    #[tokio::test]
    async fn run_follows_its_script() {
        let mock = MockDriver::new(testing::test_env());
        let run = mock
            .start(request("crash=20ms code=3 crashes=1", 1))
            .await
            .unwrap();
        assert_eq!(run.wait().await.exit().unwrap().code, Some(3));
        let run = mock
            .start(request("crash=20ms code=3 crashes=1 stop=20ms", 2))
            .await
            .unwrap();
        run.stop(libc::SIGTERM, Span::secs(10)).await.unwrap();
        assert_eq!(
            run.wait().await.exit().unwrap().signal,
            Some(libc::SIGTERM),
            "the second attempt must not crash"
        );
        let run = mock.start(request("stop=never", 3)).await.unwrap();
        run.stop(libc::SIGTERM, Span(20)).await.unwrap();
        assert_eq!(
            run.wait().await.exit().unwrap().signal,
            Some(libc::SIGKILL),
            "the run must be killed after its grace period"
        );
        let Err(refused) = mock.start(request("fail", 4)).await else {
            panic!("the start must fail")
        };
        assert!(refused.elsewhere);
        let Err(refused) = mock.start(request("dance", 4)).await else {
            panic!("the start must fail")
        };
        assert!(
            refused
                .reason
                .to_string()
                .contains("invalid mock script directive `dance`"),
            "{}",
            refused.reason
        );
        assert_eq!(mock.alive(), 0);
    }
}
