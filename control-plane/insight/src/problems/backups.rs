//! Detects backups that fail or are late, and data that its backups do not fully protect.

use std::sync::Arc;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_api_types::v1::ProtectionState;
use optimus_common::backup::UnarchivedChanges;
use optimus_common::model::backups::BackupTask as TaskKind;
use optimus_common::spec::BackupPolicy;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};
use optimus_core::backups::{self, corruption, destination_of, open_failure};
use optimus_core::state::{BackupPhase, BackupRow, BackupRun, BackupTask, State};

use super::codes;

/// A backup that has been queued for longer is overdue.
const BACKUP_WAIT_MAX: Span = Span::secs(3600);
/// A destination whose WAL is further behind is shown as a problem. The alert waits for the RPO.
const WAL_LAG_MAX: Span = Span::secs(60);
/// A restore that broke off becomes a notice after this time, because a repair by hand cannot be detected.
const INCOMPLETE_RESTORE_RECENT: Span = Span::secs(24 * 3600);

pub(super) fn problems(state: &State, key: &WorkloadKey, now: Timestamp) -> Vec<Problem> {
    let Some(row) = state.backups.get(key) else {
        return vec![];
    };
    let Some((release, policy)) = backups::policy(state, key) else {
        return Vec::from_iter(corrupt(state, key, row));
    };
    if let Some(pause) = backups::pause(state, key) {
        return vec![warning(
            codes::BACKUP_OVERDUE,
            pause.to_string(),
            pause.next_step(key),
        )];
    }
    let mut found = vec![];
    found.extend(
        archiving_off(row)
            .or_else(|| corrupt(state, key, row))
            .or_else(|| overdue(state, key, policy, row, now)),
    );
    if let Some(run) = open_failure(state, key, row, TaskKind::Drill) {
        found.push(warning(
            codes::RESTORE_TEST_FAILED,
            format!("the last restore test failed: {}", run.message),
            retry(
                &format!("test-restore{}", destination_flag(destination_of(row, run))),
                key,
            ),
        ));
    }
    if found.is_empty() {
        found.extend(degraded(state, key, policy, row, now));
    }
    if found.is_empty() && !backups::awaits_volumes(state, key) {
        found.extend(pending(key, policy, row));
    }
    found.extend(unread_repository(state, key));
    found.extend(unconfirmed_repository(state, key));
    // A volume that Optimus has added may stay empty for good.
    found.extend(empty(key, row).filter(|_| release.spec.backup.is_some()));
    found.extend(unprotected(state, key, now));
    found
}

fn warning(code: &str, summary: String, next_step: String) -> Problem {
    Problem::new(code, ProblemSeverity::Warning, summary, next_step)
}

fn retry(command: &str, key: &WorkloadKey) -> String {
    format!("fix the cause, then run `optimus backup {command} {key}`")
}

fn destination_flag(secondary: Option<&str>) -> String {
    let flag = |to| format!(" --destination {}", BackupDestination::short(to));
    secondary.map(flag).unwrap_or_default()
}

pub(super) fn incomplete_restore(
    state: &State,
    key: &WorkloadKey,
    now: Timestamp,
) -> Option<Problem> {
    let row = state.backups.get(key)?;
    let mut problem = partial_load(key, row)
        .or_else(|| skipped_by_stack(state, key, row, now))
        .or_else(|| found_by_rescan(key, row, now))?;
    problem.next_step +=
        &format!("; to keep the current data instead, run `optimus backup run {key} --force`");
    if now.since(problem.since?) >= INCOMPLETE_RESTORE_RECENT {
        problem.severity = ProblemSeverity::Notice;
    }
    Some(problem)
}

fn skipped_by_stack(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Problem> {
    let is_restoring = row.live().any(|run| backups::replaces_data(&run.task));
    let plan = state.planned_restore(key, now).filter(|_| !is_restoring)?;
    let summary = match plan.is_mixed {
        true => "a stack restore has replaced the data of other workloads, but not of this one",
        false => "a stack restore has stopped it, but has not replaced its data",
    };
    let needs_start = backups::uses_dump_command(state, key) && state.workload(key)?.stopped;
    let start = match needs_start {
        true => format!("run `optimus restart {key}`, and "),
        false => String::new(),
    };
    let next_step = format!(
        "if that restore has ended, {start}continue it with `{}`, and finally run `optimus stack start {}/{}`",
        backups::alternatives::planned_command(state, key, plan),
        key.project,
        key.environment
    );
    let mut problem = warning(codes::RESTORE_INCOMPLETE, summary.to_owned(), next_step);
    problem.since = Some(plan.planned_at);
    Some(problem)
}

fn partial_load(key: &WorkloadKey, row: &BackupRow) -> Option<Problem> {
    let run = backups::incomplete_load(row, |_| true)?;
    let backup = backups::point_of(row, &run.task)
        .map_or("ID".to_owned(), |point| format!("{:.8}", point.snapshot));
    let mut problem = warning(
        codes::RESTORE_INCOMPLETE,
        "the last restore stopped while it loaded a dump, so the data and later backups may be incomplete".to_owned(),
        format!("fix the cause, then run `optimus backup restore {key} --backup {backup}`"),
    );
    problem.since = run.ended_at;
    problem.evidence.push(run.message.clone());
    Some(problem)
}

fn found_by_rescan(key: &WorkloadKey, row: &BackupRow, now: Timestamp) -> Option<Problem> {
    let since = backups::found_incomplete_restore(row, now)?;
    let backup = backups::last_sound_backup(row)
        .map_or("ID".to_owned(), |point| format!("{:.8}", point.snapshot));
    let mut problem = warning(
        codes::RESTORE_INCOMPLETE,
        "a restore was incomplete before the cluster's state was restored, so the data and later backups may be incomplete".to_owned(),
        format!("restore the last sound backup with `optimus backup restore {key} --backup {backup}`"),
    );
    problem.since = Some(since);
    Some(problem)
}

fn unread_repository(state: &State, key: &WorkloadKey) -> Option<Problem> {
    let unread = backups::rescan::unread(state, key).into_iter().next()?;
    let next_step = "the backups are listed automatically once the destination can be read; \
        if its password changed after the restored point, run `optimus backup attach`";
    Some(warning(
        codes::BACKUP_DEGRADED,
        unread.describe(),
        next_step.to_owned(),
    ))
}

fn unconfirmed_repository(state: &State, key: &WorkloadKey) -> Option<Problem> {
    let repository = backups::rescan::unconfirmed(state, key).pop()?;
    Some(warning(
        codes::BACKUP_DEGRADED,
        repository.describe(),
        format!(
            "mount the disk with the backups on that node; if it was erased, run `optimus backup run {key}`"
        ),
    ))
}

fn archiving_off(row: &BackupRow) -> Option<Problem> {
    let mut lags = row.wal.iter().filter_map(|status| status.lag.as_ref());
    let lag = lags.find(|lag| lag.why.starts_with(UnarchivedChanges::ARCHIVING_OFF))?;
    let next_step = "set `archive_mode = on` and `archive_command = 'optimus wal push %p'`, then restart the database; \
        for a container, see the point-in-time recovery guide";
    Some(warning(
        codes::BACKUP_OVERDUE,
        format!("point-in-time recovery does not work: {}", lag.why),
        next_step.to_owned(),
    ))
}

fn corrupt(state: &State, key: &WorkloadKey, row: &BackupRow) -> Option<Problem> {
    let point = corruption::in_use(state, key, row)?;
    let destination = destination_flag(point.copy_destination());
    // A check reads the repository of the newest backup.
    let is_checked = row
        .newest_in(point.copy_destination())
        .is_some_and(|newest| newest.same_repository(point));
    let backup = match is_checked {
        true => String::new(),
        false => format!("`optimus backup run {key}` and "),
    };
    let setting = match point.copy_of {
        Some(_) => "backup.secondary_destinations",
        None => "backup.to",
    };
    let mut problem = warning(
        codes::BACKUP_OVERDUE,
        corruption::SUMMARY.to_owned(),
        format!(
            "deploy with a new destination in `{setting}`; if you have repaired the repository, run {backup}`optimus backup check {key} --read-data{destination}`"
        ),
    );
    let only_copies = |to| {
        format!(
            "only the secondary destination {} is known to be affected",
            BackupDestination::short(to)
        )
    };
    problem
        .evidence
        .extend(point.copy_destination().map(only_copies));
    Some(problem)
}

fn overdue(
    state: &State,
    key: &WorkloadKey,
    policy: &BackupPolicy,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Problem> {
    let newest = || {
        (row.newest_in(None).or(row.points.last())).map_or("there is no backup".into(), |point| {
            format!("the latest backup is from {}", point.at)
        })
    };
    let is_stuck = |run: &Arc<BackupRun>| {
        run.task == BackupTask::Backup
            && run.phase == BackupPhase::Waiting
            && now.since(run.created_at) > BACKUP_WAIT_MAX
    };
    let failure = open_failure(state, key, row, TaskKind::Backup)
        .map(|run| format!("the last backup failed: {}", run.message));
    // The RPO of a continuous backup applies to its WAL. Without an RPO, every automatic backup must succeed.
    let must_succeed =
        policy.continuous.is_some() || (policy.schedule.is_some() && policy.rpo.is_none());
    let summary = match (&row.unarchived, policy.rpo) {
        (Some(UnarchivedChanges { since, why }), _) => {
            format!("database changes since {since} are not archived: {why}")
        }
        (None, Some(rpo)) if row.overdue => backups::describe_missed_rpo(state, key, rpo),
        _ if !must_succeed => return None,
        _ if row.runs.iter().any(is_stuck) => format!("{}; the next one cannot start", newest()),
        _ => format!("{}; {}", newest(), failure.as_ref()?),
    };
    let evidence = failure
        .into_iter()
        .filter(|failure| !summary.contains(failure.as_str()))
        .collect();
    Some(Problem {
        evidence,
        ..warning(codes::BACKUP_OVERDUE, summary, retry("run", key))
    })
}

/// Reports a fault that has not made the backups overdue, such as a failed copy or a lagging destination.
fn degraded(
    state: &State,
    key: &WorkloadKey,
    policy: &BackupPolicy,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Problem> {
    let failed_copy = || {
        let error = policy
            .secondary_destinations
            .iter()
            .find_map(|to| backups::replication_status(row, to).failed)?;
        Some(format!(
            "backups are not reaching a secondary destination: {error}"
        ))
    };
    let summary = match backups::backup_problem(state, key) {
        Some(Reason::Backups { what }) => what,
        _ => failed_copy().or_else(|| wal_lag(state, key, row, now))?,
    };
    let failed_check = open_failure(state, key, row, TaskKind::Check);
    let is_slow = row
        .last_successful_drill
        .as_ref()
        .zip(policy.rto)
        .is_some_and(|(drill, rto)| drill.took > rto);
    let next_step = match failed_check {
        Some(run) => retry(
            &format!("check{}", destination_flag(destination_of(row, run))),
            key,
        ),
        None if is_slow => retry("test-restore", key),
        None => retry("run", key),
    };
    Some(warning(codes::BACKUP_DEGRADED, summary, next_step))
}

fn wal_lag(state: &State, key: &WorkloadKey, row: &BackupRow, now: Timestamp) -> Option<String> {
    // A node that is down is a problem of its own.
    let node = backups::wal_archive_config(state, key, row)?.node;
    state.nodes.get(&node).filter(|node| node.up)?;
    backups::wal_targets(state, key, row)
        .into_iter()
        .find_map(|target| {
            let lag = row
                .wal
                .iter()
                .find(|status| status.to == target.to)?
                .lag
                .as_ref()?;
            let since = lag.complete_until.max(target.base_backup?);
            (now.since(since) > WAL_LAG_MAX).then(|| {
                format!(
                    "database changes since {since} may not be archived: {}",
                    lag.why
                )
            })
        })
}

fn pending(key: &WorkloadKey, policy: &BackupPolicy, row: &BackupRow) -> Option<Problem> {
    let summary = if policy.continuous.is_some()
        && !row.current_points().any(|point| point.continuous)
    {
        "there is no recovery point: point-in-time recovery is not possible until the first backup has finished"
    } else if row.points.is_empty() {
        "there is no backup yet, so there is no recovery point"
    } else {
        return None;
    };
    Some(Problem::new(
        codes::BACKUP_PENDING,
        ProblemSeverity::Notice,
        summary.to_owned(),
        format!("optimus backup run {key}"),
    ))
}

fn empty(key: &WorkloadKey, row: &BackupRow) -> Option<Problem> {
    (row.newest_in(None)?.bytes == 0).then(|| Problem::new(codes::BACKUP_EMPTY, ProblemSeverity::Notice,
        "the latest backup contains no data".to_owned(),
        format!("check that the application writes to its volume, then run `optimus backup run {key}`")))
}

/// Reports backups that the loss of the host would make useless. The other causes of that have their own problems.
fn unprotected(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<Problem> {
    let assessed = backups::planner::protection(state, key, now);
    let verdict = assessed.protection.state;
    let (code, summary) = match verdict {
        ProtectionState::LocalOnly => (
            codes::BACKUP_LOCAL_ONLY,
            "not protected: the backups are only on the node that has the data, and would be lost with it",
        ),
        ProtectionState::NoRecoveryKey => (
            codes::NO_RECOVERY_KEY,
            "not protected: without a recovery key, the backups cannot be decrypted after the loss of this host",
        ),
        _ => return None,
    };
    let next_step = verdict.next_step()?.to_owned();
    let mut notice = Problem::new(code, ProblemSeverity::Notice, summary.to_owned(), next_step);
    let directory = assessed.point?.to.as_ref().filter(|to| to.starts_with('/'));
    let exception = |path| format!("this does not apply if {path} is a network mount");
    notice.evidence.extend(directory.map(exception));
    Some(notice)
}

/// Reports the host paths and engine volumes that no backup contains.
pub(super) fn unprotected_host_paths(state: &State, key: &WorkloadKey) -> Option<Problem> {
    let sources = backups::host_paths::unprotected(state, key);
    let first = backups::host_paths::name_of(sources.first()?);
    let names: Vec<String> = sources.iter().map(ToString::to_string).collect();
    let exempt = format!("optimus backup exempt {key} {first}");
    let next_step = match first.starts_with('/') {
        true => format!(
            "run `optimus backup include {key} {first}`, or `{exempt}` if it needs no backup"
        ),
        false => format!("keep the data in a volume, or run `{exempt}` if it needs no backup"),
    };
    let summary = format!("not protected: no backup contains {}", names.join(", "));
    Some(Problem::new(
        codes::HOST_PATH_UNPROTECTED,
        ProblemSeverity::Notice,
        summary,
        next_step,
    ))
}

/// Reports backups that only the cluster can decrypt.
pub(super) fn no_recovery_key(state: &State) -> Option<Problem> {
    let is_needed =
        state.recovery_key.is_none() && state.backups.values().any(|row| !row.points.is_empty());
    is_needed.then(|| {
        Problem::new(
            codes::NO_RECOVERY_KEY,
            ProblemSeverity::Notice,
            "there is no recovery key, so the backups cannot be read if the cluster is lost"
                .to_owned(),
            "optimus backup keys create".to_owned(),
        )
    })
}
