//! The leader task that writes the signed head of the audit log to the server log. Once shipped elsewhere, that log is
//! evidence against tampering.

use std::sync::Arc;
use std::time::Duration;

use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;

use crate::auth::{Auth, signing};
use crate::request::state::ApiDeps;

/// Logs the head whenever the audit log has new entries.
pub(super) struct AuditHeadTask {
    auth: Arc<Auth>,
    /// The number of the newest entry that was logged, or that existed at startup.
    last_logged: u64,
}

impl AuditHeadTask {
    pub fn new(deps: &ApiDeps) -> Self {
        AuditHeadTask {
            auth: deps.auth.clone(),
            last_logged: deps.store.state().audit.newest,
        }
    }
}

impl LeaderTask for AuditHeadTask {
    const NAME: &'static str = "audit head";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(60);
    const INITIAL_DELAY: Duration = Self::PERIOD;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        if store.state().audit.newest != self.last_logged {
            match signing::audit_head(self.auth.tokens(), store).await {
                Ok((number, signed)) => {
                    tracing::info!(target: "optimus::audit", number, signed, "the audit log's newest row");
                    self.last_logged = number;
                }
                Err(error) => tracing::debug!(%error, "failed to sign the audit log head"),
            }
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {}
}
