//! Stopped backups, and the facts that the checks of stored changes need.

use optimus_common::{DeploymentId, RunId};
use optimus_core::backups;
use optimus_core::state::{
    BackupOutcome, BackupStep, BackupTask, Command, Feature, Proposal, State, Trigger,
};
use optimus_insight::view;
use uuid::Uuid;

use super::commands::{program, rollback_action};
use super::{Bug, FastDriver, key, next_id};
use crate::action::{Action, Rollback};
use crate::driver::{Outcome, RollbackFacts};
use crate::model::App;

/// The schedule is never due during a journey.
pub(super) const STORE_WITH_BACKUPS: &str = "[service.store]\nsecrets = [\"TOKEN\"]\n\
    backup = { schedule = \"0 3 29 2 *\", consistency = \"stopped\" }\n";
/// A backup that has not ended after this many seconds counts as pending.
const BACKUP_SECONDS_MAX: u64 = 200;

impl FastDriver {
    /// Requests a backup, and plays the leader's task and the node until the workload has started again.
    pub(super) fn back_up(&mut self) -> Outcome {
        let store = key(App::Store);
        if self.state.workload(&store).is_none() {
            return Outcome::Refused;
        }
        let mut steps = vec![BackupStep::Request {
            id: RunId(self.next_id()),
            task: BackupTask::Backup,
            trigger: Trigger::Request,
        }];
        for _ in 0..BACKUP_SECONDS_MAX {
            for step in steps {
                let key = store.clone();
                self.apply(Command::Backup { key, step });
            }
            self.advance(1);
            let has_ended = self.state.backups[&store].live().next().is_none();
            if has_ended
                && self
                    .state
                    .deployments_of(&store)
                    .all(|row| row.phase.is_final())
            {
                return Outcome::Done;
            }
            let ids = &mut self.ids;
            let decision =
                backups::decide(&self.state, self.now, &mut || DeploymentId(next_id(ids)));
            let ends = decision.work.into_iter().map(|(_, run)| BackupStep::End {
                number: run.number,
                outcome: Ok(BackupOutcome::default()),
                start: run.stopped.then(|| DeploymentId(next_id(ids))),
            });
            let decided = decision.steps.into_iter().map(|(_, step)| step);
            // Only the requested backup runs, because the journey has no repository to check or to prune.
            let decided = decided.filter(|step| !matches!(step, BackupStep::Request { .. }));
            steps = decided.chain(ends).collect();
        }
        Outcome::Pending
    }

    /// Reads the API's response to the rollback of a deploy.
    pub(super) fn finish_change(&mut self, action: &Action, before: &State) {
        self.left_alone.clear();
        if let Action::RollBack(app, Rollback::Deploy) = action
            && !self.bugs.contains(&Bug::RollbackSkipsMembers)
        {
            let others = view::other_rollbacks(before, &self.state, &key(*app), false);
            let is_named = |app: &App| {
                (others.iter()).any(|it| it.key == key(*app) && it.left_alone.is_some())
            };
            self.left_alone
                .extend(App::ALL.into_iter().filter(is_named));
        }
        if self.bugs.contains(&Bug::OldChangesDropped) && self.state.changes.len() > 20 {
            self.state.changes = self.state.changes.without_min().1;
        }
    }

    pub(super) fn dry_runs(&self) -> RollbackFacts {
        let extents = [
            Rollback::Release(None),
            Rollback::Code(None),
            Rollback::Deploy,
        ];
        let requests = [App::Api, App::Web, App::Store].into_iter();
        let requests = requests.flat_map(|app| extents.map(|extent| (app, extent)));
        let dry_runs = requests.map(|(app, extent)| {
            let mut state = self.state.clone();
            let command = Command::ControlDeployment {
                key: key(app),
                action: rollback_action(extent),
                reason: None,
                deployment: DeploymentId(Uuid::from_u128(1 << 100)),
            };
            let proposal = Proposal {
                at: self.now,
                request: None,
                command,
            };
            state.apply(state.index + 1, proposal);
            let target = |app| {
                let row = state.workload(&key(app))?;
                Some(program(&state, state.release(&row.key, row.release)?))
            };
            (app, extent, App::ALL.map(target))
        });
        let lacks_history = |app: &App| {
            let (state, key) = (&self.state, key(*app));
            state.cluster_version() >= Feature::Changes.level()
                && state.releases_of(&key).any(|release| {
                    let unit = state.unit_of(&key, release.number);
                    unit.and_then(|unit| state.change(&key, unit).and(state.member(&key, unit)))
                        .is_none()
                })
        };
        RollbackFacts {
            dry_runs: dry_runs.collect(),
            left_alone: self.left_alone.clone(),
            without_history: App::ALL.into_iter().filter(lacks_history).collect(),
        }
    }
}
