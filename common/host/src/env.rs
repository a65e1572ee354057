//! The production [`Env`].

use std::sync::Arc;

use optimus_common::env::Env;

use crate::clock::HostClock;
use crate::entropy::HostEntropy;
use crate::spawn::Tasks;

/// Constructs an [`Env`] backed by this host.
pub struct HostEnv;

impl HostEnv {
    /// Creates an environment for callers that do not join their tasks at exit, such as tests and short commands.
    #[allow(clippy::new_ret_no_self)] // `HostEnv` has no state of its own
    pub fn new() -> Env {
        Self::with_tasks().0
    }

    /// Creates an environment and a tracker for the tasks it spawns, so that they can be joined at shutdown.
    pub fn with_tasks() -> (Env, Tasks) {
        let tasks = Tasks::new();
        (
            Env {
                clock: Arc::new(HostClock),
                entropy: Arc::new(HostEntropy),
                spawn: Arc::new(tasks.clone()),
            },
            tasks,
        )
    }
}
