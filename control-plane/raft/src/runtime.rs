//! The async runtime for openraft: Tokio, with two hooks for the simulator.
//!
//! Outside a [`scope`] this is plain Tokio. Inside one, every task spawned through this module is reported to the
//! scope's [`Hooks`] and inherits them, so that a simulator can abort, pause and observe exactly one node's tasks.
//! openraft's only random numbers (election timeouts) also come from the hooks, so that a seed reproduces a run.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};
use rand_core_06::RngCore;
use tokio::task::AbortHandle;

use crate::types::LogId;

/// An instant on the runtime's clock.
pub(crate) type Now = <Runtime as AsyncRuntime>::Instant;

/// The simulator's hooks for one node.
pub trait Hooks: Debug + Send + Sync + 'static {
    /// The next random number.
    fn random(&self) -> u64;
    /// A task was started in this scope.
    fn spawned(&self, task: AbortHandle);
    /// Called before each poll of each task in this scope. A paused node returns `Pending` and wakes the task later.
    fn may_run(&self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
    /// Duration of the next disk operation in [`IoMode::Inline`](crate::IoMode::Inline).
    fn disk_delay(&self) -> Duration {
        Duration::ZERO
    }
    /// Reports an operation that the store has completed or is about to perform.
    fn on_store_event(&self, _event: StoreEvent) {}
}

/// A log entry without its commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntrySummary {
    /// The entry's log index.
    pub index: u64,
    /// Term and id of the leader that created the entry.
    pub leader: (u64, u64),
    /// The voter sets, if the entry changes the membership. There are two during joint consensus.
    pub voters: Option<Vec<BTreeSet<u64>>>,
}

impl From<LogId> for EntrySummary {
    fn from(id: LogId) -> Self {
        Self {
            index: id.index,
            leader: (id.leader_id.term, id.leader_id.node_id),
            voters: None,
        }
    }
}

/// A store operation, reported to [`Hooks::on_store_event`] once it is durable or just before it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// The log was opened with these contents.
    Opened {
        /// Term, server and whether a quorum granted it.
        vote: Option<(u64, u64, bool)>,
        /// Last entry purged.
        purged: Option<EntrySummary>,
        /// The entries after the purged one.
        entries: Vec<EntrySummary>,
        /// The last entry known to be committed.
        committed: Option<EntrySummary>,
        /// Last entry of the newest snapshot.
        snapshot: Option<EntrySummary>,
    },
    /// A vote was saved: term, server and whether a quorum granted it.
    Vote(u64, u64, bool),
    /// Entries were appended.
    Appended(Vec<EntrySummary>),
    /// All entries from this index on are about to be removed.
    Truncating(u64),
    /// All entries up to this one are about to be purged.
    Purging(EntrySummary),
    /// openraft knows that everything up to here is committed, and is about to apply it.
    Committed(EntrySummary),
    /// A snapshot was saved or installed.
    Snapshot {
        /// The snapshot's last entry, with its membership.
        last: EntrySummary,
        /// Whether the leader sent it.
        installed: bool,
    },
}

tokio::task_local! {
    static HOOKS: Arc<dyn Hooks>;
}

/// Starts a task in the scope of `hooks`.
pub fn spawn_in<F>(hooks: Arc<dyn Hooks>, future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    HOOKS.sync_scope(hooks, || Runtime::spawn(future))
}

/// Runs `future`, and every task it starts through this module, under `hooks`.
pub async fn scope<F: Future>(hooks: Arc<dyn Hooks>, future: F) -> F::Output {
    HOOKS.scope(hooks, future).await
}

/// Whether hooks are installed. If not, data that only they need can be skipped.
pub(crate) fn has_hooks() -> bool {
    HOOKS.try_with(|_| ()).is_ok()
}

/// Reports an event to the scope's hooks. Outside a scope, the closure is not called.
pub(crate) fn emit_store_event(event: impl FnOnce() -> StoreEvent) {
    if let Ok(hooks) = HOOKS.try_with(Arc::clone) {
        hooks.on_store_event(event());
    }
}

/// Sleeps for the disk delay that the scope's hooks specify.
pub(crate) async fn disk_delay() {
    let delay = HOOKS
        .try_with(|hooks| hooks.disk_delay())
        .unwrap_or_default();
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

/// Yields to the tasks that are ready now and those that they wake. Unlike Tokio's `yield_now`, it waits neither for
/// tasks that arrive meanwhile nor for the I/O driver.
pub(crate) async fn yield_once() {
    let mut waited = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A task that its hooks can pause.
struct Gated<F> {
    hooks: Arc<dyn Hooks>,
    task: Pin<Box<F>>,
}

impl<F: Future> Future for Gated<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        match self.hooks.may_run(cx) {
            Poll::Ready(()) => self.task.as_mut().poll(cx),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// openraft's [`AsyncRuntime`], backed by Tokio.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Runtime;

/// Random numbers from the scope's hooks, or from the operating system outside a scope.
pub struct Random(Source);

enum Source {
    Hooks(Arc<dyn Hooks>),
    System(<TokioRuntime as AsyncRuntime>::ThreadLocalRng),
}

impl RngCore for Random {
    fn next_u32(&mut self) -> u32 {
        self.next_u64() as u32
    }

    fn next_u64(&mut self) -> u64 {
        match &mut self.0 {
            Source::Hooks(hooks) => hooks.random(),
            Source::System(rng) => rng.next_u64(),
        }
    }

    fn fill_bytes(&mut self, dest: &mut [u8]) {
        rand_core_06::impls::fill_bytes_via_next(self, dest);
    }

    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), rand_core_06::Error> {
        self.fill_bytes(dest);
        Ok(())
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = Random;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = tokio::sync::oneshot::Receiver<T>;
    type OneshotReceiverError = tokio::sync::oneshot::error::RecvError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match HOOKS.try_with(Arc::clone) {
            Ok(hooks) => {
                let task = Gated {
                    hooks: hooks.clone(),
                    task: Box::pin(HOOKS.scope(hooks.clone(), future)),
                };
                let task = tokio::spawn(task);
                hooks.spawned(task.abort_handle());
                task
            }
            Err(_) => tokio::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        match HOOKS.try_with(Arc::clone) {
            Ok(hooks) => Random(Source::Hooks(hooks)),
            Err(_) => Random(Source::System(TokioRuntime::thread_rng())),
        }
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        TokioRuntime::oneshot()
    }
}
