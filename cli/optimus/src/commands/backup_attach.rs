//! `optimus backup attach`: makes the backups that another cluster left in a destination restorable.

use std::collections::BTreeMap;

use optimus_api_types::v1::{
    AttachBackupsRequest, AttachBackupsResponse, AttachedWorkload, DestinationAccess,
    RecoveryKeyRequest, ScanDestinationRequest, ScanDestinationResponse,
};
use optimus_backup_engine::recovery;
use optimus_cli::client::Session;
use optimus_cli::commands::backup::setup::credentials_from_env;
use optimus_cli::commands::backup::{AttachArgs, format_size};
use optimus_cli::ui::change_report::warn;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::output::Terminal;
use optimus_common::backup::FoundRepository;
use optimus_common::spec::backup::destination::BackupDestination;

use super::recovery_key::read_key;

pub async fn run(session: &Session, args: &AttachArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let parsed = BackupDestination::parse(&args.destination).map_err(Failure::usage)?;
    let headline = format!("cannot attach {parsed}");
    let destination = DestinationAccess {
        to: args.destination.clone(),
        node: args.node.clone(),
        credentials: match &parsed {
            BackupDestination::S3(bucket) => credentials_from_env(bucket)?,
            _ => None,
        },
    };
    let repositories = scan(session, args, &destination, &headline).await?;
    let key = read_key(&terminal)?;
    // Deriving is slow by design, and most repositories share their salts.
    let mut derived = BTreeMap::new();
    for salt in repositories.iter().flat_map(|found| &found.recovery_salts) {
        derived
            .entry(salt)
            .or_insert_with(|| recovery::derive(&key, salt).ok());
    }
    let mut attached = AttachBackupsResponse::default();
    let mut failure = Failure::new(Exit::Failed, &headline);
    let mut failed = 0;
    for found in &repositories {
        let keys = found.recovery_salts.iter().filter_map(|salt| {
            Some(RecoveryKeyRequest {
                salt: salt.clone(),
                derived: derived.get(salt)?.clone()?,
            })
        });
        let request = AttachBackupsRequest {
            destination: destination.clone(),
            keys: keys.collect(),
            read_only: args.read_only,
            resume: None,
        };
        match attach(session, found, request, &headline).await {
            Ok(response) => {
                attached.workloads.extend(response.workloads);
                attached.omitted += response.omitted;
                attached.warnings.extend(response.warnings);
            }
            Err(error) => {
                let cause = error.causes.join(": ");
                failure =
                    failure.because(format!("{}/{}: {cause}", found.project, found.environment));
                failure.hint = error.hint.or(failure.hint);
                failed += 1;
            }
        }
    }
    if failed < repositories.len() {
        print(&terminal, &attached, args.read_only)?;
        failure.summary = format!("some repositories in {parsed} were not attached");
    }
    if failed == 0 { Ok(()) } else { Err(failure) }
}

async fn scan(
    session: &Session,
    args: &AttachArgs,
    destination: &DestinationAccess,
    headline: &str,
) -> Result<Vec<FoundRepository>, Failure> {
    let mut request = ScanDestinationRequest {
        destination: destination.clone(),
        project: args.project.clone(),
        resume: None,
    };
    let mut found = loop {
        let path = "/v1/backups/destinations:scan";
        let sent = session
            .client
            .post::<ScanDestinationResponse>(path, &request, headline);
        let response = sent
            .await
            .map_err(|error| explain_credentials(error, destination))?;
        request.resume = response.value.pending;
        if request.resume.is_none() {
            break response.value.repositories;
        }
        session.terminal.note("still waiting for the destination");
    };
    found.retain(|found| {
        args.environment
            .as_ref()
            .is_none_or(|name| *name == found.environment)
    });
    if found.is_empty() {
        return Err(Failure::new(Exit::NotFound, headline)
            .because("no matching repository was found")
            .hint("use the value of `backup.to`, without the project and the environment"));
    }
    Ok(found)
}

/// Replaces the agent's advice on missing credentials, which is about secrets, with the way to pass them to this command.
fn explain_credentials(mut error: Failure, destination: &DestinationAccess) -> Failure {
    let is_missing = error
        .causes
        .iter()
        .any(|cause| cause.starts_with("no credentials"));
    if let (true, Ok(BackupDestination::S3(bucket))) =
        (is_missing, BackupDestination::parse(&destination.to))
    {
        let [id, secret, _] = bucket.secret_names();
        error.causes = vec![format!("no credentials for bucket {}", bucket.name)];
        error.hint = Some(format!(
            "export {id} and {secret}, or pass --project to use the node's instance role"
        ));
    }
    error
}

async fn attach(
    session: &Session,
    found: &FoundRepository,
    mut request: AttachBackupsRequest,
    headline: &str,
) -> Result<AttachBackupsResponse, Failure> {
    let (project, environment) = (&found.project, &found.environment);
    if request.keys.is_empty() {
        return Err(Failure::new(Exit::Failed, headline)
            .because("the repository has no recovery key")
            .hint(
                "only the cluster that created it can open it: restore that cluster from an export",
            ));
    }
    let path = format!("/v1/projects/{project}/envs/{environment}:attach-backups");
    loop {
        let sent = session
            .client
            .post::<AttachBackupsResponse>(&path, &request, headline);
        let response = sent.await?.value;
        request.resume = response.pending;
        if request.resume.is_none() {
            return Ok(response);
        }
        session
            .terminal
            .note(&format!("still reading {project}/{environment}"));
    }
}

fn print(
    terminal: &Terminal,
    attached: &AttachBackupsResponse,
    read_only: bool,
) -> Result<(), Failure> {
    for warning in &attached.warnings {
        warn(terminal, warning);
    }
    if attached.omitted > 0 {
        let omitted = attached.omitted;
        warn(
            terminal,
            &format!(
                "the {omitted} oldest backups were not attached, because there are too many; restic can restore them"
            ),
        );
    }
    if terminal.json {
        return Ok(terminal.json_document(attached)?);
    }
    let row = |workload: &AttachedWorkload| {
        vec![
            workload.key.to_string(),
            workload.backups.to_string(),
            local_time(workload.oldest),
            local_time(workload.newest),
            format_size(workload.bytes),
            workload.wal_until.map_or_else(|| "-".into(), local_time),
        ]
    };
    let header = [
        "WORKLOAD",
        "BACKUPS",
        "OLDEST",
        "LATEST",
        "SIZE",
        "WAL UNTIL",
    ];
    terminal.table(&header, attached.workloads.iter().map(row).collect())?;
    let awaiting = || {
        attached
            .workloads
            .iter()
            .filter(|workload| workload.awaits_restore)
    };
    if read_only {
        terminal.note("This cluster will not write to the destination, and will not back up the workloads that use it.");
    } else if awaiting().next().is_some() {
        terminal.note("Each workload starts to write to the destination once it is restored. If the other cluster still runs, attach again with --read-only.");
    }
    if awaiting().next().is_some() {
        terminal.note("Deploy the project, then restore its data:");
    }
    for workload in awaiting() {
        let at = workload.wal_until.map_or("", |_| " --at 0s");
        terminal.note(&format!("  optimus backup restore {}{at}", workload.key));
    }
    Ok(())
}
