//! Reads the history of a run's commit, by which admission tells whether the run would replace newer code.

use optimus_common::Name;
use optimus_common::commit::{HISTORY_DIGITS, HISTORY_MAX};
use optimus_control_plane::git::{Git, Remote};

use super::context::Stage;

/// The live commit is nearly always among the last few, which are fetched first.
const RECENT: usize = 20;

/// Returns enough of the history to judge the live commits of `environment`. It is empty if there are none, or if the host
/// does not deliver it.
pub(super) async fn of_run(stage: &Stage, git: &Git, environment: &Name) -> Vec<String> {
    let state = &stage.state;
    let Some(head) = stage.run.commit.as_ref().map(|commit| &commit.sha) else {
        return vec![];
    };
    let mut live: Vec<&String> = (state.workloads_in(&stage.run.project, environment))
        .filter_map(|row| Some(&state.guarded_commit(&row.key)?.sha))
        .collect();
    live.retain(|sha| *sha != head);
    let remote = Remote::open(&*stage.deps.secrets, state, &stage.repository).ok();
    let Some(remote) = remote.filter(|_| !live.is_empty()) else {
        return vec![];
    };
    let mut history = Vec::new();
    for depth in [RECENT, HISTORY_MAX] {
        history = Box::pin(git.ancestors(&remote, head, depth))
            .await
            .unwrap_or_default();
        if history.len() < depth || live.iter().all(|sha| history.contains(sha)) {
            break;
        }
    }
    history.truncate(HISTORY_MAX);
    history
        .iter_mut()
        .for_each(|sha| sha.truncate(HISTORY_DIGITS));
    history
}
