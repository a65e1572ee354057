//! The leader tasks behind pipelines. They change workloads only through [`PipelineApi`], as the identity
//! `pipeline:<project>`, so roles, quotas, protected environments and the audit log apply to them as to any user.
//!
//! The tasks read the replicated state directly, and propose only the changes to their own runs, previews, cursors and
//! template sources.

mod api;
mod commenter;
mod deps;
mod host_jobs;
mod poller;
mod previews;
mod reporter;
mod runner;
mod stages;
mod template_sources;

use optimus_control_plane::leader::LeaderLoop;
use optimus_control_plane::leader::driver::LeaderTask;

pub use api::{Call, CallError, Caller, PipelineApi};
pub use deps::PipelineDeps;

/// Returns the loop of every pipeline task.
pub fn loops(deps: &PipelineDeps) -> Vec<LeaderLoop> {
    vec![
        leader_loop(deps, runner::RunTask::new),
        leader_loop(deps, previews::PreviewTask::new),
        leader_loop(deps, poller::PollTask::new),
        leader_loop(deps, reporter::ReportTask::new),
        leader_loop(deps, commenter::CommentTask::new),
        leader_loop(deps, template_sources::TemplateSourceTask::new),
    ]
}

fn leader_loop<T: LeaderTask>(deps: &PipelineDeps, create: fn(PipelineDeps) -> T) -> LeaderLoop {
    let deps = deps.clone();
    LeaderLoop::from_fn(deps.store.clone(), move || create(deps.clone()))
}

#[cfg(test)]
#[path = "../../../tests/support/doubles/memory_store.rs"]
mod memory_store;
