//! Names the commands that were running when a database's transactions committed.

use optimus_api_types::v1::{DatabaseActivity, DatabaseActivityKind as Kind, DatabaseTransaction};
use optimus_common::backup::Transaction;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::databases;
use optimus_core::state::{Alloc, AuditEntry, AuditResult, Deployment, State};

/// The end of a user's command is not recorded, so the last one is named for this long.
const SESSION_ASSUMED: Span = Span::secs(15 * 60);
/// Maximum number of activities per transaction.
const ACTIVITIES_MAX: usize = 3;

/// An activity, and the time of its end.
type Period = (DatabaseActivity, Timestamp);

pub fn database_transactions(
    state: &State,
    key: &WorkloadKey,
    found: Vec<Transaction>,
) -> Vec<DatabaseTransaction> {
    let commands: Vec<Period> = databases::clients(state, key)
        .flat_map(|client| commands_of(state, client))
        .collect();
    let sessions = sessions_of(state, key);
    let convert = |Transaction {
                       id,
                       rows,
                       tables,
                       more_tables,
                   }| {
        let is_running = |(activity, end): &&Period| (activity.started_at..=*end).contains(&id.at);
        let running = Vec::from_iter(commands.iter().filter(is_running).take(ACTIVITIES_MAX));
        // A session may have ended, so it is named only if it began after the commands that were certainly running.
        let session = sessions.iter().rfind(is_running).filter(|(session, _)| {
            running
                .iter()
                .all(|(other, _)| other.started_at < session.started_at)
        });
        let during = running
            .into_iter()
            .chain(session)
            .map(|(activity, _)| activity.clone())
            .collect();
        DatabaseTransaction {
            id,
            at: id.at,
            rows,
            tables,
            more_tables,
            during,
        }
    };
    found.into_iter().map(convert).collect()
}

fn commands_of(state: &State, key: &WorkloadKey) -> Vec<Period> {
    let name = &key.workload;
    let period = |kind, number, summary, (started_at, end)| {
        (
            DatabaseActivity {
                kind,
                workload: name.clone(),
                number,
                started_at,
                summary,
            },
            end,
        )
    };
    let migrations = state.deployments_of(key).filter_map(|row| {
        let alloc = state.allocs.get(&row.release_step?);
        let times = alloc
            .map(|alloc| lifetime(alloc))
            .or_else(|| preparation(row))?;
        let summary = format!("release command of {name}, release {}", row.release);
        Some(period(
            Kind::ReleaseCommand,
            Some(row.release),
            summary,
            times,
        ))
    });
    let jobs = state.runs_of(key).filter_map(|run| {
        let times = (run.started_at?, run.ended_at.unwrap_or(Timestamp::MAX));
        Some(period(
            Kind::Job,
            Some(run.number),
            format!("job {name}, run {}", run.number),
            times,
        ))
    });
    migrations.chain(jobs).collect()
}

fn lifetime(alloc: &Alloc) -> (Timestamp, Timestamp) {
    let exit = alloc
        .status
        .as_ref()
        .and_then(|status| status.last_exit.as_ref());
    let unknown_end = if alloc.has_ended() {
        alloc.created_at
    } else {
        Timestamp::MAX
    };
    (alloc.created_at, exit.map_or(unknown_end, |exit| exit.at))
}

/// Returns the phase in which a deployment ran its release command.
fn preparation(row: &Deployment) -> Option<(Timestamp, Timestamp)> {
    let mut phases = row
        .phase_history
        .iter()
        .skip_while(|entry| entry.phase != DeploymentPhase::Preparing);
    let start = phases.next()?.at;
    Some((start, phases.next().map(|entry| entry.at).or(row.ended_at)?))
}

/// Returns the commands that users have run in the database's replica or in its clients, oldest first.
fn sessions_of(state: &State, key: &WorkloadKey) -> Vec<Period> {
    let environment = format!(
        "/projects/{}/envs/{}/workloads/",
        key.project, key.environment
    );
    let users = Vec::from_iter(databases::clients(state, key).chain([key]));
    let period = |entry: &AuditEntry| {
        let name = entry
            .actor
            .object
            .split_once(&environment)?
            .1
            .split(['/', ':'])
            .next()?;
        let workload = &users
            .iter()
            .find(|user| user.workload.as_str() == name)?
            .workload;
        let (kind, what) = match entry.actor.operation.as_str() {
            _ if matches!(entry.result, AuditResult::Denied(_)) => return None,
            "exec" if *workload == key.workload => (Kind::Shell, "db shell".to_owned()),
            "exec" | "run_action" | "run_one_off" => {
                (Kind::OneOff, format!("command in {workload}"))
            }
            _ => return None,
        };
        let summary = format!("perhaps a {what} by {}", entry.actor.principal);
        let activity = DatabaseActivity {
            kind,
            workload: workload.clone(),
            number: None,
            started_at: entry.at,
            summary,
        };
        Some((activity, entry.at + SESSION_ASSUMED))
    };
    state
        .audit
        .rows
        .values()
        .filter_map(|row| period(&row.entry))
        .collect()
}
