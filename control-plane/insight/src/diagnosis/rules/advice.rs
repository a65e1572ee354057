//! Replaces the standard fix for a logged error where the workload's spec or history shows that it would mislead.

use optimus_common::WorkloadKey;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::diagnosis::Finding;
use optimus_common::spec::Kind;
use optimus_common::spec::database::Engine;
use optimus_core::state::RunPhase;

use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::logs::{LastError, LogError};
use crate::diagnosis::variable::variable_in;

pub(super) fn adapt(
    case: &Case<'_>,
    replica: &Replica<'_>,
    error: &LastError,
    finding: &mut Finding,
) {
    let spec = replica.spec;
    let is_declared = |name: &str| {
        spec.env.contains_key(name) || spec.secrets.iter().any(|secret| secret == name)
    };
    let is_local = ["localhost", "127.0.0.1", "[::1]"]
        .iter()
        .any(|host| error.message.contains(host));
    let is_automatic = !spec.ports.is_empty() && spec.ports.iter().all(|port| port.fixed.is_none());
    match error.kind {
        Some(LogError::MissingSchema) => adapt_to_migrations(case, replica, finding),
        Some(LogError::MissingVariable) if variable_in(&error.message).is_some_and(is_declared) => {
            finding.summary = "the program misses a variable that the workload sets".to_owned();
            finding.fix = "check that its value is not empty, and that no wrapper, such as `sudo` or `env -i`, removes it".to_owned();
        }
        Some(LogError::AddressInUse) if is_automatic => {
            finding.fix = "listen on $PORT, and only once; give any other listener, such as one for metrics or a debugger, a port of its own".to_owned();
        }
        Some(LogError::CannotConnect) if is_local => {
            finding.fix = format!(
                "the address in the error is local, which is often a library's default; {}",
                connection_fix(case, &error.message)
            );
        }
        _ => {}
    }
}

/// Suggests a database if the error names the standard port of one.
fn connection_fix(case: &Case<'_>, message: &str) -> String {
    let mut numbers = message.split(|c: char| !c.is_ascii_digit());
    let standard = numbers.find_map(|number| match number {
        "5432" => Some((Engine::Postgres, "db")),
        "3306" => Some((Engine::Mariadb, "db")),
        "6379" => Some((Engine::Valkey, "cache")),
        _ => None,
    });
    let Some((engine, name)) = standard else {
        return "set the service's address in `env`, or check that it is running".to_owned();
    };
    let key = &case.workload.key;
    let connect = |name: &str| {
        format!(
            "connect it with `optimus set {key} {}='{{{{ databases.{name}.url }}}}'`",
            engine.url_variable()
        )
    };
    let existing = case
        .state
        .workloads_in(&key.project, &key.environment)
        .find(|row| {
            let release = case.state.release(&row.key, row.release);
            let database = release.and_then(|release| release.spec.database.as_ref());
            database.is_some_and(|database| database.engine.facts().port == engine.facts().port)
        });
    match existing {
        Some(row) => format!(
            "to use database {}, {}",
            row.key.workload,
            connect(row.key.workload.as_str())
        ),
        None => format!(
            "create a database with `optimus db create {name} --engine {} --version {} -p {} -e {}`, and {}",
            engine.facts().name,
            engine.facts().example_version.trim_matches('"'),
            key.project,
            key.environment,
            connect(name)
        ),
    }
}

/// Returns whether the release command of a release has succeeded.
pub(super) fn has_migrated(case: &Case<'_>, release: u64) -> bool {
    let key = &case.workload.key;
    case.state.deployments_of(key).any(|row| {
        case.state.are_equivalent(key, row.release, release)
            && row.release_step.is_some()
            && (row.prepared || row.phase == DeploymentPhase::Succeeded)
    })
}

/// Advises running the migrations only if none has run.
fn adapt_to_migrations(case: &Case<'_>, replica: &Replica<'_>, finding: &mut Finding) {
    let state = case.state;
    let key = &case.workload.key;
    let number = replica.alloc.release;
    // A release that was rolled back may have changed the schema.
    let later = state
        .deployments_of(key)
        .map(|row| row.release)
        .rfind(|later| {
            *later > number
                && !state.are_equivalent(key, *later, number)
                && has_migrated(case, *later)
        });
    let has_run = |name: &&optimus_common::Name| {
        let job = WorkloadKey {
            workload: (*name).clone(),
            ..key.clone()
        };
        let last = state.runs_of(&job).next_back();
        last.is_some_and(|run| run.phase == RunPhase::Succeeded)
    };
    let is_awaited_job = replica.spec.kind == Kind::Job
        && state
            .workloads_in(&key.project, &key.environment)
            .any(|other| {
                let release = state.release(&other.key, other.release);
                release.is_some_and(|release| release.spec.update.after.contains(&key.workload))
            });
    let mismatch = "add the migration that the code needs, or check that both use the same database; a SQLite file must be on a volume";
    let (context, fix) = if replica.alloc.is_release_step() || is_awaited_job {
        (
            "the migration itself needs it".to_owned(),
            "correct the migration or the order of the migrations, and check that it connects to the right database",
        )
    } else if let Some(later) = later {
        (
            format!(
                "the release command of release {later} has run, and a rollback does not undo it"
            ),
            "deploy a release that matches the migrated schema, or revert the migration",
        )
    } else if has_migrated(case, number) {
        ("the release command has already run".to_owned(), mismatch)
    } else if let Some(job) = replica.spec.update.after.iter().find(has_run) {
        (format!("job {job} has already run"), mismatch)
    } else {
        return;
    };
    finding.subcause = Some("schema_mismatch".to_owned());
    finding.summary = format!("{}; {context}", finding.summary);
    finding.fix = fix.to_owned();
}
