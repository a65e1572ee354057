//! Converts a backup run into a request for its agent, and the agent's response into the run's outcome.

use std::sync::Arc;

use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, CopiedSnapshot, CreatedSnapshot,
    DataSubset, DrillParams, DrillSummary, DumpCommands, FailureKind, WalReplayEnd,
};
use optimus_common::spec::backup::destination;
use optimus_common::spec::{CommandLine, Consistency};
use optimus_common::text::counted;
use optimus_common::{NodeId, Timestamp, WorkloadKey};
use optimus_core::backups;
use optimus_core::state::{
    BackupOutcome, BackupPhase, BackupResult, BackupRun, BackupTask, DrillRecord, RecoveryPoint,
    RepositoryUsageRecord, RunFailure, SecretScope, State, Trigger, scheduled_run_id,
};

use super::keys::{BackupKeys, RepositoryLocation, is_empty_repository};

/// Builds the agent request for a run. Repeating the request makes the agent report the run's progress.
pub fn request_for_run(
    state: &State,
    keys: &BackupKeys,
    key: &WorkloadKey,
    run: &BackupRun,
    node: NodeId,
) -> Result<BackupRequest, String> {
    let row = state.backups.get(key);
    let point = row.and_then(|row| backups::point_of(row, &run.task).cloned());
    if run.undo.is_some() {
        // The undo needs its own id, because the agent already knows the restore by the run's id.
        let born = row.map_or(0, |row| row.created_index);
        let id = scheduled_run_id(key, Timestamp(u64::MAX / 2 - born - run.number)); // far from any scheduled time
        let directories = point
            .map(|point| point.directories.clone())
            .unwrap_or_default();
        return keys.build_request(
            state,
            key,
            id,
            run.number,
            RepositoryLocation { node, to: None },
            BackupOperation::Undo {
                restore: run.id,
                directories,
            },
        );
    }
    let policy = backups::policy(state, key).map(|(_, policy)| policy.clone());
    let argv = |run: Option<&CommandLine>| run.map(|run| run.argv()).unwrap_or_default();
    let backup_policy = policy.as_ref();
    let dump = argv(backup_policy.and_then(|policy| policy.dump.as_ref()));
    // Replay the WAL even if no point in time was requested, so that the restored database starts its own timeline.
    let until = |wanted: Option<Timestamp>| {
        point
            .as_ref()
            .filter(|point| point.continuous)
            .map(|point| wanted.unwrap_or(point.at))
    };
    let wal_end = (row.zip(point.as_ref()))
        .map(|(row, point)| backups::planner::Backup::new(state, key, row, point))
        .map(|backup| backup.replay_until(run.created_at));
    let operation = match &run.task {
        BackupTask::Backup | BackupTask::BackupDirectories { .. } | BackupTask::Transfer { .. } => {
            let frozen = dump.is_empty()
                && backup_policy.is_none_or(|policy| policy.consistency == Consistency::Frozen);
            let (volumes, directories) = backups::backup_sources(state, key, &run.task);
            BackupOperation::Backup {
                volumes,
                directories,
                pre: argv(backup_policy.and_then(|policy| policy.pre.as_ref())),
                post: argv(backup_policy.and_then(|policy| policy.post.as_ref())),
                freeze: row
                    .filter(|_| frozen)
                    .map(|row| backups::freeze_limit(state, key, row, run)),
                continuous: backup_policy.is_some_and(|policy| policy.continuous.is_some()),
                dump,
                tolerate: backup_policy
                    .map(|policy| policy.tolerate.clone())
                    .unwrap_or_default(),
                exclude: backup_policy
                    .map(|policy| policy.exclude.clone())
                    .unwrap_or_default(),
                suspect: row
                    .is_some_and(|row| backups::has_partial_data(state, key, row, run.since)),
            }
        }
        task if task.is_adoption() => BackupOperation::Adopt {
            volumes: backups::volumes_of(state, key),
        },
        // A move restores only volumes, whatever else the backup or the current policy has.
        BackupTask::Restore {
            snapshot,
            paths,
            until: wanted,
            ..
        } if run.task.is_restore_for_move() => BackupOperation::Restore {
            snapshot: snapshot.clone(),
            paths: paths.clone(),
            volumes: vec![],
            directories: vec![],
            in_place: true,
            dry_run: false,
            until: until(*wanted),
            load: None,
            into: None,
        },
        BackupTask::Restore {
            snapshot,
            paths,
            in_place,
            until: wanted,
            into,
            on: _,
            before: _,
        } => {
            let load = argv(backup_policy.and_then(|policy| policy.load.as_ref()));
            if *in_place && !dump.is_empty() && load.is_empty() {
                return Err(
                    "the backup policy has a `dump` command but no `load` command; add `load`, or restore with `--to-new-volume`".into()
                );
            }
            BackupOperation::Restore {
                snapshot: snapshot.clone(),
                paths: paths.clone(),
                volumes: point
                    .as_ref()
                    .map(|point| {
                        if *in_place {
                            backups::drift::replaced_volumes(point, paths)
                        } else {
                            point.volumes.clone()
                        }
                    })
                    .unwrap_or_default(),
                directories: point
                    .as_ref()
                    .map(|point| point.directories.clone())
                    .unwrap_or_default(),
                in_place: *in_place,
                dry_run: false,
                until: until(*wanted).filter(|_| *in_place || paths.is_empty()),
                load: (*in_place && !dump.is_empty()).then_some(DumpCommands { dump, load }),
                into: into.clone(),
            }
        }
        BackupTask::Check { part, .. } => {
            let to = point
                .as_ref()
                .and_then(|point| point.to.as_deref())
                .map(destination::BackupDestination::parse);
            // Buckets have their own checksums and charge for reads.
            let reads_data = run.trigger == Trigger::Request
                || !matches!(to, Some(Ok(destination::BackupDestination::S3(_))));
            let points = row.into_iter().flat_map(|row| &row.points);
            BackupOperation::Check {
                expected: points
                    .filter(|other| {
                        point
                            .as_ref()
                            .is_some_and(|point| other.same_repository(point))
                    })
                    .map(|other| format!("{:.10}", other.snapshot))
                    .collect(),
                wal: point
                    .as_ref()
                    // Otherwise an automatic backup follows, which leads to the present.
                    .filter(|point| point.continuous && wal_end == Some(run.created_at))
                    .map(|point| (point.snapshot.clone(), run.created_at)),
                read_wal_since: row.zip(point.as_ref()).and_then(|(row, point)| {
                    backups::wal_to_read_since(row, point, part.filter(|_| reads_data))
                }),
                volumes: row
                    .and_then(|row| backups::wal_archive_config(state, key, row))
                    .filter(|archive| archive.node == node)
                    .map(|_| backups::volumes_of(state, key))
                    .unwrap_or_default(),
                subset: part
                    .filter(|_| reads_data)
                    .map(|(number, of)| DataSubset { number, total: of }),
            }
        }
        BackupTask::Forget { snapshots, .. } => {
            let remaining: Vec<_> = row
                .iter()
                .flat_map(|row| &row.points)
                .filter(|other| !snapshots.contains(&other.snapshot))
                .collect();
            // Backups under two spellings of a destination share one WAL archive.
            let is_respelled = |other: &RecoveryPoint, point: &RecoveryPoint| {
                other.repository().0 == point.repository().0
                    && point.to.as_deref().is_some_and(|to| other.is_in(to))
            };
            let oldest = |point: &Arc<RecoveryPoint>| {
                let in_repository = remaining
                    .iter()
                    .filter(|other| other.same_repository(point) || is_respelled(other, point))
                    .map(|other| other.at)
                    .min();
                // A node's local disk also holds data that has yet to be shipped elsewhere.
                let anywhere = remaining
                    .iter()
                    .map(|other| other.at)
                    .min()
                    .filter(|_| destination::BackupDestination::is_local(point.to.as_deref()));
                let oldest = in_repository.or(anywhere).unwrap_or(run.created_at);
                let base = row.and_then(|row| {
                    backups::oldest_wal_base(state, key, row, point, run.created_at)
                });
                base.map_or(oldest, |base| oldest.max(base.at))
            };
            let is_last = |point: &Arc<RecoveryPoint>| {
                is_empty_repository(
                    state,
                    &SecretScope::for_workload(key),
                    RepositoryLocation {
                        node: point.node,
                        to: point.to.as_ref(),
                    },
                )
            };
            BackupOperation::Forget {
                snapshots: snapshots.clone(),
                retain_for: backups::PRUNE_GRACE_PERIOD,
                oldest: point.as_ref().map(oldest),
                last: point.as_ref().is_some_and(is_last),
            }
        }
        BackupTask::Copy { to } => {
            let environment = SecretScope::for_workload(key);
            let access = keys.repository_access(state, &environment, node, Some(to))?;
            let snapshots = row
                .map(|row| backups::snapshots_to_copy(row, to))
                .unwrap_or_default();
            BackupOperation::Copy {
                snapshots,
                to: to.clone(),
                access,
                first: is_empty_repository(
                    state,
                    &environment,
                    RepositoryLocation { node, to: Some(to) },
                ),
            }
        }
        BackupTask::Drill { snapshot } => {
            let drill = backup_policy
                .and_then(|policy| policy.restore_test.clone())
                .unwrap_or_default();
            let check = argv(drill.check.as_ref());
            BackupOperation::Drill(DrillParams {
                snapshot: snapshot.clone(),
                until: until(wal_end),
                check,
                timeout: drill.within,
            })
        }
    };
    let to = match &run.task {
        BackupTask::Transfer { to, .. } => Some(to),
        _ => point.as_ref().map_or(
            backup_policy.and_then(|policy| policy.to.as_ref()),
            |point| point.to.as_ref(),
        ),
    };
    let request = keys.build_request(
        state,
        key,
        run.id,
        run.number,
        RepositoryLocation { node, to },
        operation,
    )?;
    let before = match run.task {
        BackupTask::Restore { before, .. } => before,
        _ => None,
    };
    let is_automatic = run.task == BackupTask::Backup && run.trigger == Trigger::Schedule;
    let newest = row.and_then(|row| row.newest_in(None));
    let stored = newest.filter(|point| point.to.is_none() && point.node == node);
    Ok(BackupRequest {
        before,
        spares_disk: (is_automatic && to.is_none()).then(|| stored.map_or(0, |point| point.bytes)),
        cancelled: run.cancelled,
        fetch_only: run.phase == BackupPhase::Fetching,
        new_database_volume: backups::new_database::volume_for_agent(run),
        replaced_database: run.replaced_database().map(|key| key.workload.clone()),
        must_reach: optimus_core::volume_moves::must_reach(state, key, run),
        ..request
    })
}

/// Formats a size for display, such as `12.3 MiB`.
fn format_size(bytes: u64) -> String {
    let mut size = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1000.0 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }
    if unit == "B" {
        format!("{bytes} B")
    } else {
        format!("{size:.1} {unit}")
    }
}

/// Converts an agent's event into the run's result, if it is the last one. `to` is the destination of the repository
/// that the run used.
pub fn result_of_event(
    state: &State,
    key: &WorkloadKey,
    run: &BackupRun,
    event: BackupEvent,
    node: NodeId,
    to: Option<String>,
) -> Option<BackupResult> {
    // The workload did not start on the restored data, so this request put the previous data back. The run fails either way.
    if let Some(why) = &run.undo {
        let undone = match event {
            BackupEvent::Done(BackupTaskOutput::Restored(done)) => done.location,
            BackupEvent::Failed(failure) => failure.message,
            _ => return None,
        };
        let message =
            format!("the workload failed to start with the restored data ({why}); {undone}");
        return Some(Err(message.into()));
    }
    let failure = match event {
        BackupEvent::Done(output) => return Some(Ok(outcome(state, key, run, output, node, to))),
        BackupEvent::Failed(failure) => failure,
        BackupEvent::Progress(_) | BackupEvent::Chunk(_) => return None,
    };
    let mut message = failure.message;
    if failure.kind == FailureKind::WrongKey {
        let to = match &run.task {
            BackupTask::Copy { to } => to.as_str(),
            _ => to.as_deref().unwrap_or("DIRECTORY"),
        };
        message += &format!(
            ": it has the backups of another cluster; run `{}`, or use another destination",
            backups::attach_command(to)
        );
    }
    let findings = failure.findings;
    Some(Err(RunFailure { message, findings }))
}

fn outcome(
    state: &State,
    key: &WorkloadKey,
    run: &BackupRun,
    output: BackupTaskOutput,
    node: NodeId,
    to: Option<String>,
) -> BackupOutcome {
    let with_message = |summary: String| BackupOutcome {
        message: summary,
        ..BackupOutcome::default()
    };
    let reached_note = |reached: &Option<WalReplayEnd>| {
        reached
            .as_ref()
            .map(|reached| format!("; {reached}"))
            .unwrap_or_default()
    };
    let repository = |to: Option<String>, usage| RepositoryUsageRecord {
        node,
        to,
        usage,
        at: Timestamp(0),
    }; // `at` is set on commit
    let row = state.backups.get(key);
    match output {
        BackupTaskOutput::Backup(created) => {
            let CreatedSnapshot {
                snapshot,
                at,
                files,
                bytes,
                added_bytes: _,
                stored_bytes,
                took: _,
                frozen,
                skipped_files,
                note,
                usage,
            } = created;
            let noun = if files == 1 { "file" } else { "files" };
            let summary = format!(
                "{files} {noun}, {}, {} new{note}",
                format_size(bytes),
                format_size(stored_bytes)
            );
            let (volumes, directories) = backups::backup_sources(state, key, &run.task);
            let point = RecoveryPoint {
                snapshot,
                at,
                reported_at: at, // set on commit
                node,
                to: to.clone(),
                volumes,
                directories,
                files,
                bytes,
                stored_bytes,
                frozen,
                skipped_files,
                continuous: backups::policy(state, key)
                    .is_some_and(|(_, policy)| policy.continuous.is_some()),
                copy_of: None,
            };
            BackupOutcome {
                point: Some(point),
                repository: usage.map(|usage| repository(to, usage)),
                ..with_message(summary)
            }
        }
        BackupTaskOutput::Copied { snapshots, usage } => {
            let BackupTask::Copy { to } = &run.task else {
                return BackupOutcome::default();
            };
            let copy = |CopiedSnapshot {
                            source_snapshot: of,
                            snapshot,
                        }: CopiedSnapshot| {
                let original = row?.points.iter().find(|point| point.snapshot == of)?; // if the original was removed meanwhile, the copy expires later
                Some(RecoveryPoint {
                    snapshot,
                    node,
                    to: Some(to.clone()),
                    copy_of: Some(of),
                    ..RecoveryPoint::clone(original)
                })
            };
            let copies: Vec<_> = snapshots.into_iter().filter_map(copy).collect();
            let shown = destination::BackupDestination::parse(to)
                .map_or_else(|_| to.clone(), |parsed| parsed.to_string());
            let summary = format!(
                "{} copied to {shown}, which now uses {}",
                copies.len(),
                format_size(usage.stored_bytes)
            );
            BackupOutcome {
                copies,
                repository: Some(repository(Some(to.clone()), usage)),
                ..with_message(summary)
            }
        }
        BackupTaskOutput::Restored(done) if run.task.is_adoption() => BackupOutcome {
            findings: done.findings,
            ..with_message(done.location)
        },
        BackupTaskOutput::Restored(done) => {
            let warning = done
                .replay_end
                .as_ref()
                .and_then(|reached| backups::outdated_agent_warning(state, key, node, reached));
            let summary = format!(
                "{}, {}: {}{}{}",
                counted(done.files, "file"),
                format_size(done.bytes),
                done.location,
                reached_note(&done.replay_end),
                warning.map(|text| format!("; {text}")).unwrap_or_default()
            );
            BackupOutcome {
                findings: done.findings,
                replay_end: done.replay_end,
                ..with_message(summary)
            }
        }
        BackupTaskOutput::Drilled(DrillSummary { restored, checked }) => {
            let point = row.and_then(|row| backups::point_of(row, &run.task));
            let drill_record = point.map(|point| {
                let snapshot = point.snapshot.clone();
                let of = point.at;
                let at = point.at; // `at` is set on commit
                DrillRecord {
                    snapshot,
                    backup_at: of,
                    at,
                    took: restored.took,
                    checked,
                }
            });
            let drift_note =
                if point.is_some_and(|point| backups::drift::has_drifted(state, key, point)) {
                    "; the workload's volumes or database version have changed since this backup"
                } else {
                    ""
                };
            let check_note = if checked { ", check passed" } else { "" };
            let summary = format!(
                "{}, {}, in {}{check_note}{}{drift_note}",
                counted(restored.files, "file"),
                format_size(restored.bytes),
                restored.took.human(),
                reached_note(&restored.replay_end)
            );
            BackupOutcome {
                drill: drill_record,
                ..with_message(summary)
            }
        }
        BackupTaskOutput::Checked { files, bytes } => with_message(format!(
            "{files} repository files ({}) verified",
            format_size(bytes)
        )),
        BackupTaskOutput::Forgotten {
            snapshots,
            freed_bytes,
            retained_bytes,
        } => with_message(format!(
            "{snapshots} removed, {} freed, {} to be freed after a week",
            format_size(freed_bytes),
            format_size(retained_bytes)
        )),
        BackupTaskOutput::Snapshots(_)
        | BackupTaskOutput::Entries { .. }
        | BackupTaskOutput::Usage(_)
        | BackupTaskOutput::Inspected(_)
        | BackupTaskOutput::Rehearsed(_)
        | BackupTaskOutput::Shipped { .. }
        | BackupTaskOutput::WalStatus { .. } => BackupOutcome::default(),
    }
}
