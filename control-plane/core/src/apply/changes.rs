//! Records the change that a command makes, and keeps the outcomes of its members up to date.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::model::pipelines::is_pipeline_job;

use super::*;
use crate::deployments::rollback::release_before;

impl Applier<'_> {
    /// Adds a deployment to the command's change of that `kind`. Without a kind, it continues the change that has held it.
    pub(super) fn record_change(&mut self, row: &Deployment, kind: Option<ChangeKind>) {
        let key = &row.key;
        let release = self.state.release(key, row.release).cloned();
        let is_recorded = self.state.had(Feature::Changes);
        let Some(release) = release.filter(|it| is_recorded && !is_pipeline_job(&it.spec)) else {
            return;
        };
        let before = row.from_release.or(row.replaces);
        let outcome = MemberOutcome::of(row.phase);
        if let Some(kind) = kind {
            let number = self.open_change(row, &release, kind);
            let member = NewMember {
                release: &release,
                before,
                replaces: row.replaces,
                deployment: Some(row.id),
                outcome,
            };
            self.state.add_member(number, member);
        } else if let Some((number, _)) = self.state.change_of(row)
            && let Some(member) = self.state.member_mut(key, number)
        {
            member.before = before;
            member.outcome = outcome;
        }
    }

    /// Returns the number of the change that a deployment joins, and creates that change for its first member.
    fn open_change(&mut self, row: &Deployment, release: &Release, kind: ChangeKind) -> u64 {
        let key = &row.key;
        let environment = EnvironmentKey::for_workload(key);
        let mut secrets = BTreeMap::new();
        if kind == ChangeKind::Rotate
            && let Some(replaced) = row
                .replaces
                .and_then(|number| self.state.release(key, number))
        {
            secrets.clone_from(&release.secrets);
            secrets.retain(|name, version| replaced.secrets.get(name) != Some(version));
        }
        let last = self.state.changes_in(&environment).next_back();
        let rotation = last.filter(|(_, last)| !secrets.is_empty() && last.secrets == secrets);
        let open = self.changes.get(&(environment.clone(), kind)).copied();
        let joined = (open.or(rotation.map(|(number, _)| number)))
            .filter(|number| self.state.member(key, *number).is_none());
        joined.unwrap_or_else(|| {
            let change = Change {
                kind,
                at: self.at,
                by: row.triggered_by.clone(),
                commit: release.commit.clone(),
                run: self.deploying_run(key).map(|run| run.number),
                secrets,
                members: Default::default(),
            };
            let number = self.state.add_change(environment.clone(), change);
            self.changes.insert((environment, kind), number);
            number
        })
    }

    /// Gives a promotion the commit of its source.
    pub(super) fn record_promoted_commit(&mut self, key: &WorkloadKey, release: u64) -> Option<()> {
        let commit = self.state.release(key, release)?.commit.clone()?;
        let environment = EnvironmentKey::for_workload(key);
        let number = *self
            .changes
            .get(&(environment.clone(), ChangeKind::Deploy))?;
        Arc::make_mut(self.state.changes.get_mut(&(environment, number))?).commit = Some(commit);
        Some(())
    }

    /// Lets a deploy rejoin an earlier one, if it gives all `changed` workloads the code that they had left with a
    /// rollback, and that an `unchanged` workload still runs.
    pub(super) fn rejoin_deploy(&mut self, changed: &[WorkloadKey], unchanged: &[WorkloadKey]) {
        let state = &*self.state;
        let left_unit = |key: &WorkloadKey| {
            let row = state.workload(key)?;
            let new = state.release(key, row.newest)?;
            let same = (state.releases_of(key))
                .filter(|old| old.number < new.number && old.has_same_code(new))
                .last()?;
            let stable = state.unit_of(key, row.stable?);
            (state.unit_of(key, same.number)).filter(|unit| Some(*unit) > stable)
        };
        let unit = (unchanged.iter())
            .filter_map(|key| state.unit_of(key, state.workload(key)?.release))
            .find(|unit| changed.iter().all(|key| left_unit(key) == Some(*unit)));
        let Some(unit) = unit else { return };
        for key in changed {
            let number = self
                .state
                .changes_of(key)
                .next_back()
                .map(|(number, _)| number);
            if let Some(member) = number.and_then(|number| self.state.member_mut(key, number)) {
                member.unit = unit;
                let release = member.after;
                self.state.set_unit(key, release, unit, false);
            }
        }
    }

    /// Stores the outcome of a deployment that has ended or is rolling back.
    pub(super) fn record_outcome(&mut self, row: &Deployment) {
        let (state, key) = (&*self.state, &row.key);
        let outcome = MemberOutcome::of(row.phase);
        let is_done = outcome == MemberOutcome::Done;
        let own = state.change_of(row);
        // A restart or a scale can finish a rollout, and the watch period reverses whichever deployment came last.
        let is_rollout =
            (row.from_release).is_some_and(|from| !state.are_equivalent(key, from, row.release));
        let origin = (state.revisions_of(key))
            .rfind(|(_, member)| state.are_equivalent(key, member.after, row.release))
            .filter(|_| own.is_none_or(|(_, own)| own.kind.is_routine()))
            .filter(|(_, origin)| {
                is_rollout
                    || (is_done
                        && matches!(
                            origin.outcome,
                            MemberOutcome::Superseded | MemberOutcome::Failed
                        ))
            });
        let own = own.filter(|(_, own)| origin.is_none() || own.outcome != MemberOutcome::Done);
        let decided: Vec<u64> = own
            .into_iter()
            .chain(origin)
            .map(|(number, _)| number)
            .collect();
        for number in decided {
            let Some(member) = self.state.member_mut(key, number) else {
                continue;
            };
            member.deployment = Some(row.id);
            if (member.outcome, outcome) == (MemberOutcome::RollingBack, MemberOutcome::Superseded)
            {
                member.outcome = MemberOutcome::RolledBack;
            } else {
                member.outcome = outcome;
                member.reason = row.reason.clone().filter(|_| !is_done);
            }
        }
        let unit = self.state.unit_of(key, row.release).filter(|_| is_done);
        self.set_outcomes(key, MemberOutcome::Continued, |_, member| {
            member.outcome == MemberOutcome::Superseded && Some(member.unit) == unit
        });
    }

    /// Marks the changes that a rollback from one release to another has undone.
    pub(super) fn record_undone(&mut self, key: &WorkloadKey, from: u64, to: u64) {
        self.set_outcomes(key, MemberOutcome::RolledBack, |state, member| {
            let unit = Some(member.unit);
            let is_passed = state.unit_of(key, to) < unit && unit <= state.unit_of(key, from);
            let is_left = is_passed || state.are_equivalent(key, member.after, from);
            member.outcome.has_succeeded() && is_left && !state.is_in_effect(key, member, to)
        });
    }

    fn set_outcomes(
        &mut self,
        key: &WorkloadKey,
        outcome: MemberOutcome,
        is_selected: impl Fn(&State, &Member) -> bool,
    ) {
        let selected = (self.state.revisions_of(key)).filter(|(_, it)| is_selected(self.state, it));
        for number in selected.map(|(number, _)| number).collect::<Vec<_>>() {
            if let Some(member) = self.state.member_mut(key, number) {
                member.outcome = outcome;
            }
        }
    }

    /// Returns the releases that the last changes of code, settings or secrets need, however many restarts followed.
    pub(super) fn releases_of_changes(&self, key: &WorkloadKey, current: u64) -> Vec<u64> {
        (self.state.revisions_of(key).rev().take(RELEASES_KEPT - 1))
            .flat_map(|(_, member)| member.before.into_iter().chain([member.after]))
            .chain(release_before(self.state, key, current))
            .collect()
    }

    /// Drops a workload's old changes. A change stays as long as a release that it created, or whose code it deployed.
    pub(super) fn trim_changes(&mut self, key: &WorkloadKey) {
        let state = &*self.state;
        let units = (state.releases_of(key)).filter_map(|row| state.unit_of(key, row.number));
        let mut kept: BTreeSet<u64> = units.collect();
        let mut counts = [0, 0];
        for (number, member) in state.changes_of(key).rev() {
            let count = &mut counts[usize::from(member.kind.is_routine())];
            *count += 1;
            let is_repeat = matches!(
                member.kind,
                ChangeKind::Scale | ChangeKind::Rollback | ChangeKind::Retry
            );
            if *count <= DEPLOYMENTS_KEPT
                || (!is_repeat && state.release(key, member.after).is_some())
            {
                kept.insert(number);
            }
        }
        self.state
            .remove_members(key, |number| !kept.contains(&number));
    }
}
