//! Converts a backup run into a request for its agent, and the agent's response into the run's outcome.

use std::sync::Arc;

use optimus_common::backup::place;
use optimus_common::backup::{Answer, Copied, Drill, Drilled, Errand, Load, Made, Order, Part, Reached};
use optimus_common::spec::{Consistency, Run};
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::backups;
use optimus_core::state::{
    BackupOutcome, BackupRun, BackupTask, Proof, RecoveryPoint, RepositoryUse, State, Trigger, VaultKey, scheduled_run_id,
};

use super::keys::{Keys, Place, is_new};

/// Longest time that a workload is frozen for a backup.
const FREEZE_MAX: Span = Span::secs(10);

/// Builds the agent request for a run. Repeating the request makes the agent report the run's progress.
pub fn order_of(state: &State, keys: &Keys, key: &WorkloadKey, run: &BackupRun, node: NodeId) -> Result<Order, String> {
    let row = state.backups.get(key);
    let point = row.and_then(|row| backups::point_of(row, &run.task).cloned());
    if run.undo.is_some() {
        // The undo needs its own id, because the agent already knows the restore by the run's id.
        let born = row.map_or(0, |row| row.born);
        let id = scheduled_run_id(key, Timestamp(u64::MAX / 2 - born - run.number)); // far from any scheduled time
        let directories = point.map(|point| point.directories.clone()).unwrap_or_default();
        return keys.order(state, key, id, run.number, Place { node, to: None }, Errand::Undo { restore: run.id, directories });
    }
    let policy = backups::policy(state, key).map(|(_, policy)| policy.clone());
    let argv = |run: Option<&Run>| run.map(|run| run.argv()).unwrap_or_default();
    let said = policy.as_ref();
    let dump = argv(said.and_then(|policy| policy.dump.as_ref()));
    // Replay the WAL even if no point in time was requested, so that the restored database starts its own timeline.
    let until = |wanted: Option<Timestamp>| point.as_ref().filter(|point| point.continuous).map(|point| wanted.unwrap_or(point.at));
    let errand = match &run.task {
        BackupTask::Backup | BackupTask::Save { .. } => {
            let frozen = dump.is_empty() && said.is_none_or(|policy| policy.consistency == Consistency::Frozen);
            let (volumes, directories) = backups::saved_by(state, key, &run.task);
            Errand::Backup {
                volumes,
                directories,
                pre: argv(said.and_then(|policy| policy.pre.as_ref())),
                post: argv(said.and_then(|policy| policy.post.as_ref())),
                freeze: frozen.then_some(FREEZE_MAX),
                continuous: said.is_some_and(|policy| policy.continuous.is_some()),
                dump,
                tolerate: said.map(|policy| policy.tolerate.clone()).unwrap_or_default(),
                exclude: said.map(|policy| policy.exclude.clone()).unwrap_or_default(),
            }
        }
        BackupTask::Restore { snapshot, paths, in_place, until: wanted, into, on: _ } => {
            let load = argv(said.and_then(|policy| policy.load.as_ref()));
            if *in_place && !dump.is_empty() && load.is_empty() {
                return Err("its policy says how it is dumped, not how that is taken back: add `load`, or restore beside it".into());
            }
            Errand::Restore {
                snapshot: snapshot.clone(),
                paths: paths.clone(),
                volumes: point.as_ref().map(|point| point.volumes.clone()).unwrap_or_default(),
                directories: point.as_ref().map(|point| point.directories.clone()).unwrap_or_default(),
                in_place: *in_place,
                dry_run: false,
                until: until(*wanted).filter(|_| paths.is_empty()),
                load: (*in_place && !dump.is_empty()).then_some(Load { dump, load }),
                into: into.clone(),
            }
        }
        BackupTask::Check { part, .. } => {
            let to = point.as_ref().and_then(|point| point.to.as_deref()).map(place::Place::read);
            // Buckets have their own checksums and charge for reads.
            let reads = run.trigger == Trigger::Request || !matches!(to, Some(Ok(place::Place::S3(_))));
            Errand::Check { part: part.filter(|_| reads).map(|(number, of)| Part { number, of }) }
        }
        BackupTask::Forget { snapshots, .. } => {
            let stay: Vec<_> = row.iter().flat_map(|row| &row.points).filter(|other| !snapshots.contains(&other.snapshot)).collect();
            let oldest = |point: &Arc<RecoveryPoint>| {
                let there = stay.iter().filter(|other| other.is_with(point)).map(|other| other.at).min();
                // A node's local disk also holds data that has yet to be shipped elsewhere.
                let anywhere = stay.iter().map(|other| other.at).min().filter(|_| place::Place::is_local(point.to.as_deref()));
                there.or(anywhere).unwrap_or(run.created_at)
            };
            let is_last = |point: &Arc<RecoveryPoint>| is_new(state, &VaultKey::of(key), Place { node: point.node, to: point.to.as_ref() });
            Errand::Forget {
                snapshots: snapshots.clone(),
                hold: backups::HOLD,
                oldest: point.as_ref().map(oldest),
                last: point.as_ref().is_some_and(is_last),
            }
        }
        BackupTask::Copy { to } => {
            let environment = VaultKey::of(key);
            let way = keys.way(state, &environment, node, Some(to))?;
            let snapshots = row.map(|row| backups::to_copy(row, to)).unwrap_or_default();
            Errand::Copy { snapshots, to: to.clone(), way, first: is_new(state, &environment, Place { node, to: Some(to) }) }
        }
        BackupTask::Drill { snapshot } => {
            let drill = said.and_then(|policy| policy.drill.clone()).unwrap_or_default();
            let check = argv(drill.check.as_ref());
            // Replay all available WAL, so that the drill verifies it too.
            Errand::Drill(Drill { snapshot: snapshot.clone(), until: until(Some(run.created_at)), check, within: drill.within })
        }
    };
    let to = point.as_ref().map_or(said.and_then(|policy| policy.to.as_ref()), |point| point.to.as_ref());
    let order = keys.order(state, key, run.id, run.number, Place { node, to }, errand)?;
    Ok(Order { called_off: run.called_off, ..order })
}

/// Formats a size for display, such as `12.3 MiB`.
fn size(bytes: u64) -> String {
    let (mut size, mut unit) = (bytes as f64, "B");
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1000.0 {
            break;
        }
        (size, unit) = (size / 1024.0, next);
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

/// Converts an agent's response into the run's outcome. `to` is the destination of the repository that the run used.
pub(super) fn outcome(
    state: &State,
    key: &WorkloadKey,
    run: &BackupRun,
    answer: Answer,
    node: NodeId,
    to: Option<String>,
) -> BackupOutcome {
    let told = |said: String| BackupOutcome { said, ..BackupOutcome::default() };
    let goes_on = |reached: &Option<Reached>| reached.as_ref().map(|reached| format!("; {reached}")).unwrap_or_default();
    let repository = |to: Option<String>, usage| RepositoryUse { node, to, usage, at: Timestamp(0) }; // `at` is set on commit
    let row = state.backups.get(key);
    match answer {
        Answer::Backup(made) => {
            let Made { snapshot, at, files, bytes, added_bytes: _, stored_bytes, took: _, frozen, missed, note, usage } = made;
            let said = format!("{files} files, {}, of which {} are new{note}", size(bytes), size(stored_bytes));
            let (volumes, directories) = backups::saved_by(state, key, &run.task);
            let point = RecoveryPoint {
                snapshot,
                at,
                known_at: at, // set on commit
                node,
                to: to.clone(),
                volumes,
                directories,
                files,
                bytes,
                stored_bytes,
                frozen,
                missed,
                continuous: backups::policy(state, key).is_some_and(|(_, policy)| policy.continuous.is_some()),
                copy_of: None,
            };
            BackupOutcome { point: Some(point), repository: usage.map(|usage| repository(to, usage)), ..told(said) }
        }
        Answer::Copied { snapshots, usage } => {
            let BackupTask::Copy { to } = &run.task else { return BackupOutcome::default() };
            let copy = |Copied { of, snapshot }: Copied| {
                let original = row?.points.iter().find(|point| point.snapshot == of)?; // if the original was removed meanwhile, the copy expires later
                Some(RecoveryPoint { snapshot, node, to: Some(to.clone()), copy_of: Some(of), ..RecoveryPoint::clone(original) })
            };
            let copies: Vec<_> = snapshots.into_iter().filter_map(copy).collect();
            let shown = place::Place::read(to).map_or_else(|_| to.clone(), |place| place.to_string());
            let said = format!("{} to {shown}, which takes {} now", copies.len(), size(usage.stored_bytes));
            BackupOutcome { copies, repository: Some(repository(Some(to.clone()), usage)), ..told(said) }
        }
        Answer::Restored(done) => told(format!("{} files, {}: {}{}", done.files, size(done.bytes), done.place, goes_on(&done.reached))),
        Answer::Drilled(Drilled { restored, checked }) => {
            let point = row.and_then(|row| backups::point_of(row, &run.task));
            let proof = point.map(|point| {
                let (snapshot, of, at) = (point.snapshot.clone(), point.at, point.at); // `at` is set on commit
                Proof { snapshot, of, at, took: restored.took, checked }
            });
            let looked = if checked { ", and its check is content" } else { "" };
            let said =
                format!("{} files, {}, in {}{looked}{}", restored.files, size(restored.bytes), restored.took, goes_on(&restored.reached));
            BackupOutcome { proof, ..told(said) }
        }
        Answer::Checked { files, bytes } => told(format!("{files} files of the repository, {}, are as they were written", size(bytes))),
        Answer::Forgotten { snapshots, freed_bytes, held_bytes } => {
            told(format!("{snapshots} removed, {} freed, {} to be freed after a week", size(freed_bytes), size(held_bytes)))
        }
        Answer::Snapshots(_) | Answer::Entries { .. } | Answer::Usage(_) | Answer::Shipped { .. } | Answer::Logged { .. } => {
            BackupOutcome::default()
        }
    }
}
