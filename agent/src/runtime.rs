//! Handles that every part of the agent needs: the clock, the task spawner and the shutdown signals.
//!
//! This module knows no feature, so that features cannot depend on each other through it.

use optimus_common::env::Env;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The agent's shared handles. Clones refer to the same tasks and signals.
#[derive(Clone)]
pub struct Runtime {
    pub env: Env,
    /// Cancelled when the agent shuts down and leaves its runs alive.
    pub detach: CancellationToken,
    /// Cancelled when the agent shuts down and stops its runs. They restart with the next agent.
    pub leave: CancellationToken,
    /// All tasks started with [`Runtime::spawn`].
    pub tasks: TaskTracker,
}

impl Runtime {
    pub fn new(env: Env) -> Self {
        Runtime {
            env,
            detach: CancellationToken::new(),
            leave: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Spawns a task that the agent waits for at shutdown.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.env
            .spawn
            .spawn(name, Box::pin(self.tasks.track_future(task)));
    }
}
