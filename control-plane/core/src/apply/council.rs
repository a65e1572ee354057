//! Applies the Council's changes. The safeguards of automatic actions are enforced here, whatever the leader proposed.

use optimus_common::DeploymentId;
use optimus_common::model::council::{
    AppliedAction, CouncilAction, CouncilSnapshot, CouncilSubject, Deliberation, HealingPolicy,
    HealingPolicyRequest, RecommendationStatus, ReplicaLimits,
};

use super::deployments::DeploymentParams;
use super::*;
use crate::healing::{self, RATE_WINDOW};

fn refused(error: CouncilError) -> ApplyResult {
    ApplyResult::Refused(CommandError::Council(error))
}

impl Applier<'_> {
    pub(super) fn change_council(&mut self, change: CouncilChange) -> ApplyResult {
        match change {
            CouncilChange::Record { found, withdrawn } => {
                self.record_deliberations(found, &withdrawn)
            }
            CouncilChange::Apply {
                key,
                revision,
                by,
                deployment,
            } => self.apply_recommendation(&key, revision, by, deployment),
            CouncilChange::Snooze { key, until } => {
                self.set_aside(&key, RecommendationStatus::Open, Some(until), None)
            }
            CouncilChange::Dismiss { key, reason } => {
                self.set_aside(&key, RecommendationStatus::Dismissed, None, reason)
            }
            CouncilChange::Conclude {
                key,
                outcome,
                detail,
                deployment,
            } => self.conclude_action(&key, outcome, detail, deployment),
            CouncilChange::SetPolicy {
                environment,
                change,
            } => self.set_healing_policy(environment, change),
            CouncilChange::SetPaused(paused)
                if paused == self.state.council.paused_since.is_some() =>
            {
                self.unchanged()
            }
            CouncilChange::SetPaused(paused) => {
                self.council().paused_since = paused.then_some(self.at);
                self.event(
                    EventKind::Council,
                    "cluster",
                    if paused {
                        "automatic actions paused"
                    } else {
                        "automatic actions resumed"
                    },
                    None,
                );
                self.done()
            }
        }
    }

    fn council(&mut self) -> &mut Council {
        Arc::make_mut(&mut self.state.council)
    }

    /// Sets the status of a recommendation, and returns its row for further changes.
    fn set_recommendation_status(
        &mut self,
        key: &RecommendationKey,
        status: RecommendationStatus,
    ) -> Option<&mut RecommendationRow> {
        let at = self.at;
        let row = Arc::make_mut(self.council().recommendations.get_mut(key)?);
        row.status = status;
        row.changed_at = at;
        Some(row)
    }

    fn record_deliberations(
        &mut self,
        found: Vec<(Arc<CouncilSnapshot>, Deliberation)>,
        withdrawn: &[RecommendationKey],
    ) -> ApplyResult {
        for key in withdrawn {
            if self
                .state
                .council
                .recommendations
                .get(key)
                .is_some_and(|row| row.is_pending())
            {
                self.set_recommendation_status(key, RecommendationStatus::Withdrawn);
            }
        }
        let at = self.at;
        let revision = self.index;
        let mut live = self.state.council.count_live();
        for (snapshot, deliberation) in found {
            if !self.is_current_snapshot(&snapshot) {
                continue;
            }
            let council = self.council();
            let (key, row) = match council.live(&snapshot.subject, deliberation.topic) {
                Some((_, row)) if !row.is_pending() || row.snapshot.index > snapshot.index => {
                    continue;
                }
                Some((key, row)) => (
                    key.clone(),
                    RecommendationRow {
                        snapshot,
                        deliberation,
                        revision,
                        ..RecommendationRow::clone(row)
                    },
                ),
                None if !has_room_for(deliberation.topic, live) => continue,
                None => {
                    live += 1;
                    council.newest += 1;
                    let key = (snapshot.subject.clone(), council.newest);
                    let row = RecommendationRow {
                        snapshot,
                        deliberation,
                        revision,
                        status: RecommendationStatus::Open,
                        created_at: at,
                        changed_at: at,
                        snoozed_until: None,
                        dismiss_reason: None,
                        applied: None,
                    };
                    (key, row)
                }
            };
            council.recommendations.insert(key, Arc::new(row));
        }
        self.trim_recommendations();
        self.done()
    }

    /// Returns whether the snapshot's subject still exists, and still has the same release.
    fn is_current_snapshot(&self, snapshot: &CouncilSnapshot) -> bool {
        match &snapshot.subject {
            CouncilSubject::Workload(key) => self
                .state
                .workload(key)
                .zip(snapshot.workload.as_ref())
                .is_some_and(|(row, facts)| row.release == facts.release),
            CouncilSubject::Node(node) => self.state.nodes.contains_key(node),
            CouncilSubject::Cluster => true,
        }
    }

    /// Drops the oldest closed recommendations. Withdrawn ones go first, because the others record an action.
    fn trim_recommendations(&mut self) {
        let rows = &mut self.council().recommendations;
        let closed = rows.iter().filter(|(_, row)| !row.is_live());
        let mut closed: Vec<_> = closed
            .map(|(key, row)| (row.applied.is_some(), row.changed_at, key.clone()))
            .collect();
        closed.sort();
        for (_, _, key) in closed.iter().rev().skip(CLOSED_RECOMMENDATIONS_KEPT) {
            rows.remove(key);
        }
    }

    fn set_aside(
        &mut self,
        key: &RecommendationKey,
        status: RecommendationStatus,
        until: Option<Timestamp>,
        reason: Option<String>,
    ) -> ApplyResult {
        if !self
            .state
            .council
            .recommendations
            .get(key)
            .is_some_and(|row| row.is_pending())
        {
            return refused(CouncilError::NotOpen);
        }
        if let Some(row) = self.set_recommendation_status(key, status) {
            row.snoozed_until = until;
            row.dismiss_reason = reason;
        }
        self.done()
    }

    fn apply_recommendation(
        &mut self,
        key: &RecommendationKey,
        revision: u64,
        by: Applicant,
        deployment: DeploymentId,
    ) -> ApplyResult {
        let Some(row) = self.state.council.recommendations.get(key).cloned() else {
            return refused(CouncilError::NotOpen);
        };
        let (workload, action) = match healing::check(self.state, &row, &by, self.at) {
            Ok(_) if row.revision != revision => return refused(CouncilError::Revised),
            Ok((workload, action)) => (workload.clone(), action),
            Err(error) => return refused(error),
        };
        let author = match by {
            Applicant::Council => COUNCIL_NAME.to_owned(),
            Applicant::User { .. } => self.actor.clone().unwrap_or_default(),
        };
        let result = match action {
            CouncilAction::Resize {
                to:
                    ReplicaLimits {
                        cpu,
                        cpu_request,
                        memory_request,
                        memory_limit,
                    },
                ..
            } => {
                let limits = NewLimits {
                    cpu: Some(cpu),
                    cpu_request,
                    memory_request: Some(memory_request),
                    memory_limit: Some(memory_limit),
                };
                self.resize(
                    workload.clone(),
                    limits,
                    None,
                    deployment,
                    Some(author.clone()),
                )
            }
            CouncilAction::RollBack { to, .. } => {
                self.roll_back_for_council(&workload, to, deployment)
            }
        };
        if !matches!(result, ApplyResult::Done { .. }) {
            return result;
        }
        let (automatic, override_reason) = match by {
            Applicant::Council => (true, None),
            Applicant::User { override_reason } => {
                (false, override_reason.filter(|_| row.is_vetoed()))
            }
        };
        self.remember_action(&workload, action, automatic);
        let overriding = override_reason
            .as_ref()
            .map(|reason| format!("; veto overridden: {reason}"))
            .unwrap_or_default();
        let message = format!(
            "recommendation {} applied by {author}: {action}{overriding}",
            key.1
        );
        self.event(
            EventKind::Council,
            &workload.to_string(),
            EventDetail::Text(message),
            None,
        );
        let release = self.state.workload(&workload).map_or(0, |row| row.release);
        let watch = self
            .state
            .council
            .policy(&EnvironmentKey::for_workload(&workload))
            .watch;
        let applied = AppliedAction {
            at: self.at,
            by: author,
            automatic,
            override_reason,
            deployment,
            release,
            watch,
            outcome: None,
        };
        if let Some(row) = self.set_recommendation_status(key, RecommendationStatus::Watching) {
            row.applied = Some(applied);
            row.snoozed_until = None;
        }
        result
    }

    /// Updates the inputs of the rate limits and of the ceiling on growth.
    fn remember_action(&mut self, workload: &WorkloadKey, action: CouncilAction, automatic: bool) {
        let at = self.at;
        let council = self.council();
        council
            .recent
            .retain(|(then, _)| at.since(*then) < RATE_WINDOW);
        council
            .recent
            .extend(automatic.then(|| (at, workload.clone())));
        if let CouncilAction::Resize { from, to } = action {
            let record = council.healing.entry(workload.clone()).or_default();
            record.resized = automatic.then_some((healing::chosen_limits(record, from), to));
            if to.cpu > from.cpu || to.memory_limit > from.memory_limit {
                record.raised_at = Some(at);
            }
        }
    }

    fn conclude_action(
        &mut self,
        key: &RecommendationKey,
        outcome: Outcome,
        detail: String,
        deployment: DeploymentId,
    ) -> ApplyResult {
        let row = self
            .state
            .council
            .recommendations
            .get(key)
            .filter(|row| row.status == RecommendationStatus::Watching)
            .cloned();
        let Some((row, workload)) = row.zip(key.0.workload()) else {
            return self.unchanged();
        };
        let status = match outcome {
            Outcome::Succeeded => RecommendationStatus::Succeeded,
            Outcome::Inconclusive => RecommendationStatus::Inconclusive,
            Outcome::Failed => {
                if row
                    .applied
                    .as_ref()
                    .is_some_and(|applied| applied.automatic)
                    && self.state.council.paused_since.is_none()
                {
                    self.undo_action(workload, &row, deployment);
                }
                let is_reverted = self.state.workload(workload).map(|current| current.release)
                    != row.applied.as_ref().map(|a| a.release);
                if is_reverted {
                    RecommendationStatus::Undone
                } else {
                    RecommendationStatus::Failed
                }
            }
        };
        if let Some(kind) = row
            .deliberation
            .topic
            .action()
            .filter(|_| outcome != Outcome::Inconclusive)
        {
            let council = self.council();
            healing::adjust_weights(
                &mut council.weights,
                &row.deliberation.votes,
                outcome == Outcome::Succeeded,
            );
            let record = council.healing.entry(workload.clone()).or_default();
            record.failed.remove(&kind);
            record
                .failed
                .extend((outcome == Outcome::Failed).then_some(kind));
            if let (RecommendationStatus::Undone, Some(CouncilAction::Resize { from, .. })) =
                (status, row.deliberation.action)
            {
                record.resized = record.resized.map(|(chosen, _)| (chosen, from));
            }
        }
        let message = format!("recommendation {} {status}: {detail}", key.1);
        self.event(
            EventKind::Council,
            &workload.to_string(),
            EventDetail::Text(message),
            None,
        );
        if let Some(applied) = self
            .set_recommendation_status(key, status)
            .and_then(|row| row.applied.as_mut())
        {
            applied.outcome = Some(detail);
        }
        self.trim_recommendations();
        self.done()
    }

    /// Restores the release from before an action, unless the workload has changed since.
    fn undo_action(&mut self, key: &WorkloadKey, row: &RecommendationRow, id: DeploymentId) {
        let is_unchanged = |workload: &Workload| {
            !workload.stopped
                && row
                    .applied
                    .as_ref()
                    .is_some_and(|a| a.release == workload.release)
        };
        let Some(mut workload) = self.workload_for_update(key).ok().filter(is_unchanged) else {
            return;
        };
        let Some(previous) = row
            .release()
            .and_then(|number| self.state.release(key, number))
            .cloned()
        else {
            return;
        };
        let Some(CouncilAction::Resize { from, to }) = row.deliberation.action else {
            self.roll_back_for_council(key, previous.number, id);
            return;
        };
        // A memory limit cannot be lowered below the current usage in place, so those replicas restart.
        let number = workload.newest + 1;
        let force_restart = from.memory_limit < to.memory_limit;
        let release = Release {
            number,
            created_at: self.at,
            force_restart,
            ..Release::clone(&previous)
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        // Without a release to return to, a failure of this deployment cannot bring the undone change back.
        let params = DeploymentParams {
            id,
            release: number,
            from: None,
            from_copies: workload.replicas,
            trigger: DeploymentTrigger::Rollback,
            change: Some(ChangeKind::Rollback),
        };
        self.start_deployment(&mut workload, params);
        self.put_workload(workload);
    }

    fn set_healing_policy(
        &mut self,
        environment: EnvironmentKey,
        change: HealingPolicyRequest,
    ) -> ApplyResult {
        if !self.state.environments.contains_key(&environment) {
            return ApplyResult::Refused(CommandError::NoSuchEnvironment(environment));
        }
        let current = self.state.council.policy(&environment);
        let mut policy = HealingPolicy {
            watch: change.watch.unwrap_or(current.watch),
            ..current.clone()
        };
        policy.modes.extend(change.modes);
        if policy == current {
            return self.unchanged();
        }
        self.forget_healing_policy(&environment);
        if policy != HealingPolicy::default() {
            self.council().policies.insert(environment, policy);
        }
        self.done()
    }

    pub(super) fn forget_healing_policy(&mut self, environment: &EnvironmentKey) {
        self.council().policies.remove(environment);
    }

    /// Drops everything about a removed workload or node.
    pub(super) fn forget_recommendations(&mut self, subject: &CouncilSubject) {
        let council = self.council();
        let keys: Vec<RecommendationKey> = council
            .rows_of(subject)
            .map(|(key, _)| key.clone())
            .collect();
        for key in keys {
            council.recommendations.remove(&key);
        }
        if let Some(workload) = subject.workload() {
            council.healing.remove(workload);
        }
    }
}
