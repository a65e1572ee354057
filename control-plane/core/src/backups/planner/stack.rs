//! Selects the backups that restore all data of an environment.
//!
//! Several workloads can back up one volume, and a renamed or removed workload leaves backups of volumes that another now has.

use std::cmp::Reverse;

use optimus_api_types::v1::{RestoreRequest, StackRestorePlan, StackRestoreStep};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Name, Timestamp, WorkloadKey};

use super::{Backup, Refusal, Removals, Warning, plan_restore};
use crate::state::{BackupRow, EnvironmentKey, RecoveryPoint, State};

#[derive(Clone, Copy)]
struct Member<'a> {
    key: &'a WorkloadKey,
    spec: &'a WorkloadSpec,
}

impl Member<'_> {
    fn mounts(&self, volume: &Name) -> bool {
        self.spec.placement.volumes.contains(volume)
    }

    /// Ranks the users of a volume. Only the workload that a backup belongs to was frozen for it, so a database is
    /// preferred to a writer, and a writer to a reader.
    fn rank(&self) -> (bool, bool) {
        let mounts = self.spec.mounted_volumes(&self.key.workload);
        let only_writes = mounts.iter().all(|mount| !mount.read_only);
        let is_database = self.spec.database.is_some() || self.spec.database_image().is_some();
        (only_writes, is_database)
    }

    fn uses_dump(&self) -> bool {
        (self.spec.backup.as_ref()).is_some_and(|policy| policy.dump.is_some())
    }

    /// Returns whether its backups have data that is in no volume.
    fn has_own_data(&self) -> bool {
        self.uses_dump()
            || (self.spec.backup.as_ref()).is_some_and(|policy| !policy.directories.is_empty())
    }
}

/// Returns the member that has the volumes of a removed workload. A renamed service keeps only its named volumes.
fn heir<'a>(members: &[Member<'a>], row: &BackupRow) -> Option<Member<'a>> {
    let volumes = &row.points.last()?.volumes;
    let inherited = |member: &Member<'_>| volumes.iter().filter(|name| member.mounts(name)).count();
    (members.iter().copied())
        .filter(|member| !member.has_own_data() && inherited(member) > 0)
        .max_by_key(|member| (inherited(member), member.rank()))
}

/// Returns the step that restores those volumes of `point` that the stack still has. `None` if there are none.
fn step(
    members: &[Member<'_>],
    key: &WorkloadKey,
    user: Member<'_>,
    point: &RecoveryPoint,
) -> Option<StackRestoreStep> {
    let is_removed = user.key != key;
    let has_foreign =
        |volumes: &[Name]| !user.uses_dump() && !volumes.iter().all(|volume| user.mounts(volume));
    let mut volumes = point.volumes.clone();
    if has_foreign(&volumes) {
        volumes.retain(|volume| {
            user.mounts(volume) || (!is_removed && members.iter().any(|other| other.mounts(volume)))
        });
        if volumes.is_empty() && point.directories.is_empty() {
            return None;
        }
    }
    // A restore replaces another workload's volume only if the request names it.
    let named = volumes
        .iter()
        .filter(|_| is_removed || has_foreign(&volumes));
    Some(StackRestoreStep {
        workload: key.workload.clone(),
        paths: named.map(|volume| format!("/{volume}")).collect(),
        volumes,
        removed: is_removed,
        dump: user.uses_dump(),
    })
}

/// Returns the time of the last backup before the one from which a restore was incomplete.
fn before_incomplete_restore(rows: &[&BackupRow]) -> Option<Timestamp> {
    let trailing = rows
        .iter()
        .flat_map(|row| (row.points.iter().rev()).take_while(|point| row.is_suspect(point)));
    let first_suspect = trailing.map(|point| point.at).min()?;
    let sound =
        (rows.iter()).flat_map(|row| row.points.iter().filter(|point| !row.is_suspect(point)));
    sound
        .map(|point| point.at)
        .filter(|at| *at < first_suspect)
        .max()
}

/// Plans the restore of an environment to its newest backups, or to the time `at`.
pub fn plan_stack_restore(
    state: &State,
    stack: &EnvironmentKey,
    at: Option<Timestamp>,
    now: Timestamp,
) -> Result<StackRestorePlan, Refusal> {
    let members: Vec<Member<'_>> = (state.workloads_in(&stack.project, &stack.environment))
        .filter(|row| !row.removing)
        .filter_map(|row| {
            let (key, spec) = (&row.key, state.target_spec_of(&row.key)?);
            Some(Member { key, spec })
        })
        .collect();
    // The preview of each step finds the obstacles to a restore in place.
    let request = RestoreRequest {
        at,
        beside: true,
        ..RestoreRequest::default()
    };
    let (mut candidates, mut removals) = (vec![], vec![]);
    let rows = state.backups_in(&stack.project, &stack.environment);
    for (key, row) in rows.filter(|(_, row)| !row.points.is_empty()) {
        let own = members.iter().copied().find(|member| member.key == key);
        let Some(user) = own.or_else(|| heir(&members, row)) else {
            continue;
        };
        let plan = match plan_restore(state, key, &request, now) {
            Err(Refusal::NoBackupBefore { .. }) => continue,
            plan => plan?,
        };
        let (point, is_ancestor) = (plan.point, !plan.warnings.contains(&Warning::Abandoned));
        let Some(step) = step(&members, key, user, point) else {
            continue;
        };
        let removal = Removals::new(Backup::new(state, key, row, point), now).warning();
        if let Some(removal) = removal.filter(|_| at.is_none()) {
            // The rest of the sentence names options of `backup restore`.
            let origin = removal.split("; ").next().unwrap_or_default();
            removals.push(format!("{}: {origin}", key.workload));
        }
        // A removed workload ranks just below the one that now has its volumes, even if its backup is newer.
        let is_owner = !step.removed && step.paths.is_empty();
        let rank = (is_ancestor, user.rank(), is_owner, point.at);
        candidates.push((rank, user, plan.row, step));
    }
    if !removals.is_empty() {
        return Err(Refusal::RemovedVolumes(removals));
    }
    candidates.sort_by_key(|(rank, ..)| Reverse(*rank));
    let (mut steps, mut rows) = (Vec::<StackRestoreStep>::new(), vec![]);
    for (_, user, row, step) in candidates {
        let is_covered = |volume| steps.iter().any(|other| other.volumes.contains(volume));
        if user.has_own_data() || !step.volumes.iter().all(is_covered) {
            steps.insert(0, step);
            rows.push(row);
        }
    }
    Ok(StackRestorePlan {
        steps,
        before_incomplete_restore: before_incomplete_restore(&rows),
    })
}
