//! Decides what an action on a stack, which is all workloads of an environment, does to each workload.

use std::collections::BTreeSet;

use optimus_common::spec::{Kind, RunOn};
use optimus_common::{DeploymentId, Name, WorkloadKey};

use crate::state::{Command, EnvironmentKey, Feature, RunPhase, State, Workload};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StackAction {
    Stop,
    /// Stops the running workloads for a restore.
    Suspend,
    Start,
    Restart,
    Remove,
}

/// Returns the commands that carry out an action. They belong in one [`Command::Batch`], so that each deployment waits
/// for those of its dependencies.
pub fn commands(
    state: &State,
    stack: &EnvironmentKey,
    action: StackAction,
    mut new_id: impl FnMut() -> DeploymentId,
) -> Vec<Command> {
    let workloads = || {
        state
            .workloads_in(&stack.project, &stack.environment)
            .filter(|row| !row.removing)
    };
    let prerequisites: BTreeSet<&Name> = workloads()
        .filter_map(|row| state.release(&row.key, row.release))
        .flat_map(|release| &release.spec.update.after)
        .collect();
    let command = |row: &Workload| {
        let key = row.key.clone();
        let release = state.release(&key, row.release)?;
        let is_job = release.spec.kind == Kind::Job;
        // A job that others wait for runs again, which also keeps the order of the workloads before and after it.
        let is_standalone_job = is_job && !prerequisites.contains(&key.workload);
        let has_finished = || {
            release.spec.job_runs().on == RunOn::Deploy
                && state
                    .runs_of(&row.key)
                    .any(|run| run.release == row.release && run.phase == RunPhase::Succeeded)
        };
        let will_start = row.held.is_some() || row.is_suspended();
        Some(match action {
            StackAction::Remove => Command::RemoveWorkload { key },
            StackAction::Suspend if !row.is_meant_to_run() => return None,
            StackAction::Suspend if !stays_stopped(state, &key) => Command::SuspendWorkload { key },
            StackAction::Stop if row.stopped && !will_start => return None,
            StackAction::Stop | StackAction::Suspend => Command::StopWorkload { key },
            // Its first deployment waits for a build or an approval, and will start it.
            _ if release.held && row.held.is_some() => return None,
            StackAction::Start if !row.stopped => return None,
            _ if is_standalone_job && !row.stopped => return None,
            // Unlike a restart, this creates no release, so the job does not run again.
            _ if is_standalone_job && has_finished() => Command::Scale {
                key,
                replicas: row.replicas,
                deployment: new_id(),
            },
            _ => Command::Restart {
                key,
                deployment: new_id(),
            },
        })
    };
    workloads().map(|row| &**row).filter_map(command).collect()
}

/// Returns whether a restore or a move of its volume leaves a service stopped. One that has exited successfully, such as
/// a Compose service that seeds the volume, would repeat its work on the data.
pub(crate) fn stays_stopped(state: &State, key: &WorkloadKey) -> bool {
    let mut replicas = state.allocs_of(key).filter(|alloc| alloc.run).peekable();
    state.had(Feature::StackBackups)
        && replicas.peek().is_some()
        && replicas.all(|alloc| alloc.is_completed())
}
