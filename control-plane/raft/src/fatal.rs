//! The fatal signal, which means that this server must stop.
//!
//! After a failed sync, a damaged record or an undecodable command, the process cannot trust its view of the disk or
//! the state, and continuing would fork history. Whichever component notices raises the signal. Every later operation
//! fails, and the process exits so that the service manager starts a new one.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::watch;

/// A cheaply cloned handle to the signal. Only the first reason is kept.
#[derive(Clone, Debug)]
pub(crate) struct FatalSignal(Arc<watch::Sender<Option<String>>>);

impl FatalSignal {
    pub(crate) fn new() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }

    /// Raises the signal. The first reason is logged as an error, because it needs an operator.
    pub(crate) fn raise(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.0.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            tracing::error!(%reason, "fatal error; this server must stop");
            *current = Some(reason);
            true
        });
    }

    pub(crate) fn get(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// Runs a task that cannot be restarted, and raises the signal if it panics.
    pub(crate) async fn guard(self, name: &'static str, task: impl Future<Output = ()>) {
        if AssertUnwindSafe(Box::pin(task))
            .catch_unwind()
            .await
            .is_err()
        {
            self.raise(format!("the {name} task panicked"));
        }
    }

    /// Resolves with the reason once raised; never resolves otherwise.
    pub(crate) async fn wait(&self) -> String {
        let mut receiver = self.0.subscribe();
        let raised = receiver
            .wait_for(Option::is_some)
            .await
            .map(|reason| reason.clone())
            .ok()
            .flatten();
        match raised {
            Some(reason) => reason,
            // The sender lives in `self`, so the channel cannot close while we wait.
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_in_a_guarded_task_raises_the_signal() {
        let fatal = FatalSignal::new();
        fatal.clone().guard("batcher", async {}).await;
        assert_eq!(fatal.get(), None);
        fatal
            .clone()
            .guard("batcher", async { panic!("on purpose") })
            .await;
        assert_eq!(fatal.get().as_deref(), Some("the batcher task panicked"));
    }
}
