//! Finds out why the processes of a run were killed: for its own memory, for its node's, or at its stop deadline.

use optimus_common::Bytes;

use super::{Worker, run_blocking};
use crate::driver::RunEnd;

impl Worker {
    /// Records the causes of a run's end that its driver cannot know.
    pub(super) async fn explain_end(&mut self, ended: &mut RunEnd) {
        let now = self.ctx.runtime.env.clock.monotonic();
        let grace = self.spec.stop.grace;
        let is_overdue = (std::mem::take(&mut self.kill_at).get()).is_some_and(|at| now >= *at);
        if self.final_state.is_some() {
            return;
        }
        self.status.killed_after = (is_overdue && grace.0 > 0).then_some(grace);
        if self.status.killed_after.is_some() {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %grace, "killed the replica at the end of `stop.grace`");
        }
        if let Some(oom) = ended.exit().and_then(|exit| exit.oom) {
            self.explain_oom_kill(oom.limit, Some(oom.peak)).await;
            (ended.reason).set_oom_by_host(self.status.full_host.is_some());
        }
    }

    /// Records the users of the node's memory if it has run out, and forgets earlier ones otherwise.
    pub(super) async fn explain_oom_kill(&mut self, limit: Bytes, peak: Option<Bytes>) {
        let user = self.memory_user.clone();
        let memory = self.ctx.memory.clone();
        let key = self.alloc.key.clone();
        let inspect = move || {
            let is_full = user?.was_killed_by_host(limit, peak);
            is_full.then(|| Box::new(memory.describe_for(&key)))
        };
        self.status.full_host = run_blocking(inspect).await.flatten();
    }
}
