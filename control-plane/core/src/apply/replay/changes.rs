//! Derives the changes that were made before cluster version 9 from the retained releases and deployments.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::Timestamp;
use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::overrides::Cause;

use crate::state::{
    Change, ChangeKind, Deployment, DeploymentTrigger, EnvironmentKey, MemberOutcome, NewMember,
    Release, State,
};

/// A request of one workload.
struct Request {
    kind: ChangeKind,
    at: Timestamp,
    release: Arc<Release>,
    deployment: Option<Arc<Deployment>>,
}

impl State {
    pub(super) fn derive_changes(&mut self, environment: &EnvironmentKey) {
        // One command gave all its releases the same time. The position separates commands of the same millisecond.
        let mut commands = BTreeMap::<_, Vec<Request>>::new();
        let mut old_units = BTreeMap::new();
        let workloads = self.workloads_in(&environment.project, &environment.environment);
        for key in workloads.map(|row| row.key.clone()).collect::<Vec<_>>() {
            let mut positions = BTreeMap::<Timestamp, u32>::new();
            for request in self.old_requests(&key) {
                let position = positions.entry(request.at).or_default();
                *position += 1;
                let command = (request.at, *position, request.kind);
                commands.entry(command).or_default().push(request);
            }
            let records = self.verdicts.get_mut(&key).map(Arc::make_mut);
            for (number, record) in records.into_iter().flat_map(|row| &mut row.releases) {
                old_units.extend(
                    record
                        .unit
                        .take()
                        .map(|unit| ((key.clone(), *number), unit)),
                );
            }
        }
        // A deploy that completed an earlier one has the unit of that one.
        let mut units = BTreeMap::new();
        for ((at, _, kind), requests) in commands {
            let change = Change {
                kind,
                at,
                by: (requests.iter()).find_map(|it| it.deployment.as_ref()?.triggered_by.clone()),
                commit: (requests.iter()).find_map(|it| it.release.commit.clone()),
                run: None,
                secrets: BTreeMap::new(),
                members: Default::default(),
            };
            let number = self.add_change(environment.clone(), change);
            for request in requests {
                let Release {
                    key,
                    number: release,
                    ..
                } = &*request.release;
                if let Some(old) = old_units.get(&(key.clone(), *release)) {
                    self.set_unit(key, *release, *units.entry(*old).or_insert(number), false);
                }
                self.add_old_member(number, &request);
                self.pass_unit_to_restored(&request.release);
            }
        }
    }

    fn old_requests(&self, key: &optimus_common::WorkloadKey) -> Vec<Request> {
        let kind_of = |row: &Deployment| match row.trigger {
            DeploymentTrigger::Rollback => Some(ChangeKind::Rollback),
            DeploymentTrigger::Retry => Some(ChangeKind::Retry),
            DeploymentTrigger::Scale => Some(ChangeKind::Scale),
            _ => None,
        };
        let created = self.releases_of(key).filter_map(|release| {
            let mut deployments = self.deployments_of(key);
            let first = deployments.find(|row| row.release == release.number);
            Some(Request {
                kind: self.old_kind(release)?,
                at: release.created_at,
                release: release.clone(),
                deployment: first.filter(|row| kind_of(row).is_none()).cloned(),
            })
        });
        let repeated = self.deployments_of(key).filter_map(|row| {
            Some(Request {
                kind: kind_of(row)?,
                at: row.created_at,
                release: self.release(key, row.release)?.clone(),
                deployment: Some(row.clone()),
            })
        });
        (created.chain(repeated))
            .filter(|request| !is_pipeline_job(&request.release.spec))
            .collect()
    }

    /// Returns the kind of change that created a release, unless a rollback did.
    fn old_kind(&self, release: &Release) -> Option<ChangeKind> {
        let key = &release.key;
        let record = self.release_record(key, release.number);
        if record.is_some_and(|record| record.restored_from.is_some()) {
            return None;
        }
        let unit = self.unit_of(key, release.number);
        let repeated = (self.releases_of(key))
            .filter(|row| row.number < release.number && row.spec == release.spec)
            .filter(|row| unit.is_none() || self.unit_of(key, row.number) == unit)
            .last();
        Some(match repeated {
            Some(earlier) if earlier.secrets != release.secrets => ChangeKind::Rotate,
            Some(_) if release.force_restart => ChangeKind::Restart,
            _ if release.cause() == Cause::File => ChangeKind::Deploy,
            _ => ChangeKind::Edit,
        })
    }

    fn add_old_member(&mut self, number: u64, request: &Request) {
        let release = &*request.release;
        let key = &release.key;
        let deployment = request.deployment.as_deref();
        let records = self.verdicts_of(key);
        let has_run = |row: &Release| {
            let record = records.releases.get(&row.number);
            record.is_some_and(|record| record.ran_at.is_some())
        };
        let last_run = (self.releases_of(key))
            .filter(|row| row.number < release.number && has_run(row))
            .last()
            .map(|row| row.number);
        let was_left = (records.releases.get(&release.number)).is_some_and(|it| it.left.is_some());
        let was_continued = (self.releases_of(key))
            .any(|row| row.number > release.number && row.has_same_code(release) && has_run(row));
        let outcome = match deployment.map(|row| MemberOutcome::of(row.phase)) {
            Some(MemberOutcome::Done) | None if was_left => MemberOutcome::RolledBack,
            None if has_run(release) => MemberOutcome::Done,
            None if release.held => MemberOutcome::Cancelled,
            Some(MemberOutcome::Superseded) | None if was_continued => MemberOutcome::Continued,
            outcome => outcome.unwrap_or(MemberOutcome::Superseded),
        };
        let member = NewMember {
            release,
            before: deployment.and_then(|row| row.from_release).or(last_run),
            replaces: deployment.and_then(|row| row.replaces).or(last_run),
            deployment: deployment.map(|row| row.id),
            outcome,
        };
        self.add_member(number, member);
        if let Some(member) = self.member_mut(key, number) {
            member.reason = deployment.and_then(|row| row.reason.clone());
        }
    }

    /// Gives a release's unit to the releases that rollbacks have made from it.
    fn pass_unit_to_restored(&mut self, release: &Release) {
        let Some(row) = self.verdicts.get_mut(&release.key).map(Arc::make_mut) else {
            return;
        };
        for number in row.releases.keys().copied().collect::<Vec<_>>() {
            let origin = row.releases.get(&number).and_then(|it| it.restored_from);
            let origin = origin.and_then(|origin| row.releases.get(&origin)).cloned();
            if let Some((origin, record)) = origin.zip(row.releases.get_mut(&number)) {
                record.unit = record.unit.or(origin.unit);
                record.is_edited = origin.is_edited;
            }
        }
    }
}
