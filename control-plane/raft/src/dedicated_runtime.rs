//! A Tokio runtime with a single worker thread, for latency-sensitive tasks that wake each other.
//!
//! A write passes through a dozen Raft and QUIC tasks in sequence. On a multi-worker runtime, each wake-up unparks a
//! worker that finds nothing to do, which costs more than the write itself on a host with few cores. A long computation
//! on a shared worker would also delay heartbeats. A server therefore runs Raft and QUIC here, and everything else (the
//! API and the leader's loops) on the main runtime. Blocking work goes to `spawn_blocking` as usual.
//!
//! These ways to lower the latency of a single write were rejected:
//!
//! - Busy polling on the consensus thread between closely spaced writes. It cost up to 47% more CPU per write and gained at
//!   most 13% through the API.
//! - Flushing a single write on the consensus thread. The gain is small, and a slow disk would stall QUIC unless a second
//!   thread stood by to take over the tasks.
//! - Thrifty replication, which batches the entries for a follower that the commit does not need. The gain is small, that
//!   follower lags, and a stall of the other follower then delays commits.
//! - Other allocators, `SCHED_BATCH` or a single runtime worker. Each gained at most 4%, against 2% noise. Flushing with
//!   io_uring and giving each server its own core have not been measured.

use std::future::Future;

use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

/// A single-worker runtime. Dropping it cancels its tasks, so join them first for a graceful shutdown.
#[derive(Debug)]
pub struct DedicatedRuntime(Option<Runtime>);

impl DedicatedRuntime {
    /// Starts the worker thread with the given `name`.
    ///
    /// # Errors
    /// Fails if the thread or the epoll instance cannot be created.
    pub fn new(name: &str) -> std::io::Result<Self> {
        Ok(Self(Some(
            Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name(name)
                .enable_all()
                .build()?,
        )))
    }

    /// Returns a handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        self.0
            .as_ref()
            .expect("the runtime is only taken on drop")
            .handle()
    }

    /// Enters the runtime. Sockets, timers and tasks created while the guard is alive belong to it.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.handle().enter()
    }

    /// Runs `task` on this runtime and waits for its result. Dropping the future aborts the task.
    ///
    /// # Panics
    /// Panics if `task` panics.
    pub async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        run_on(self.handle(), task).await
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        // This is dropped inside another runtime, where blocking on the worker thread is not allowed.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs `task` on `runtime` and waits for its result. Dropping the future aborts the task.
///
/// # Panics
/// Panics if `task` panics or the runtime has shut down.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    task: impl Future<Output = T> + Send + 'static,
) -> T {
    match tokio_util::task::AbortOnDropHandle::new(runtime.spawn(task)).await {
        Ok(output) => output,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(error) => panic!("the runtime has shut down: {error}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_run_on_their_own_thread_and_end_with_it() {
        let runtime = DedicatedRuntime::new("dedicated-test").expect("a runtime");
        let name = runtime
            .run(async { std::thread::current().name().map(str::to_owned) })
            .await;
        assert_eq!(name.as_deref(), Some("dedicated-test"));
        let inner = runtime
            .run(async {
                tokio::spawn(async { std::thread::current().id() })
                    .await
                    .expect("a task")
            })
            .await;
        assert_ne!(inner, std::thread::current().id());
        let (kept, ended) = tokio::sync::oneshot::channel::<()>();
        runtime.handle().spawn(async move {
            let _kept = kept;
            std::future::pending::<()>().await
        });
        drop(runtime);
        let ended = tokio::time::timeout(std::time::Duration::from_secs(10), ended).await;
        assert!(ended.expect("it is cancelled").is_err());
    }
}
