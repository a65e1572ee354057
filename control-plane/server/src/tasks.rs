//! Owns a server's background tasks.

use std::sync::Arc;

use optimus_common::env::Clock;
use optimus_control_plane::store::consensus::CoreMachine;
use optimus_host::spawn::restart_on_panic;
use optimus_raft::RaftNode;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The running tasks, in the order in which they were started.
pub(crate) struct Tasks {
    raft: RaftNode<CoreMachine>,
    clock: Arc<dyn Clock>,
    shutdown: CancellationToken,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
}

impl Tasks {
    pub fn new(raft: RaftNode<CoreMachine>, clock: Arc<dyn Clock>) -> Self {
        Tasks {
            raft,
            clock,
            shutdown: CancellationToken::new(),
            tasks: Vec::new(),
        }
    }

    /// Spawns a loop that is restarted if it panics. Each loop works from the current state, so a restart continues
    /// where it left off.
    pub fn spawn_supervised<S, F>(
        &mut self,
        name: &'static str,
        deps: S,
        run: impl Fn(S, CancellationToken) -> F + Send + 'static,
    ) where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let clock = self.clock.clone();
        let end = self.shutdown.child_token();
        let task_end = end.clone();
        let start = move || run(deps.clone(), task_end.clone());
        self.tasks.push((
            name,
            tokio::spawn(async move { restart_on_panic(name, &*clock, &end, start).await }),
        ));
    }

    /// Spawns a task that cannot be restarted because it owns a port. If it ends early, the server must stop so that
    /// its supervisor starts a new one.
    pub fn spawn_essential<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        run: impl FnOnce(CancellationToken) -> F,
    ) {
        let raft = self.raft.clone();
        let end = self.shutdown.child_token();
        let task = run(end.clone());
        self.tasks.push((
            name,
            tokio::spawn(async move { raft.run_essential(name, end, task).await }),
        ));
    }

    /// Cancels all tasks and waits for them in reverse order.
    pub async fn stop(&mut self) {
        self.shutdown.cancel();
        while let Some((name, task)) = self.tasks.pop() {
            if let Err(error) = task.await {
                tracing::error!(task = name, %error, "task failed");
            }
        }
    }
}
