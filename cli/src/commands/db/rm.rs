//! `optimus db rm`: deletes a database together with its data.

use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    ActionResponse, RemoveBackupsRequest, RemoveResponse, Secret, Workload,
};
use optimus_common::WorkloadKey;
use optimus_common::spec::database::password_secret;

use super::DatabaseArgs;
use crate::client::{Session, target};
use crate::commands::backup;
use crate::commands::volume::volume_path;
use crate::flags::GlobalArgs;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Deadline for the database's replica to stop.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);
/// Deadline for a backup that was running to end after its database.
const BACKUP_END_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Also remove all of its backups
    #[arg(long)]
    backups: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (session, database) = args.database.open(global, terminal, "rm").await?;
    let key = &database.key;
    let mut warning = match args.backups {
        true => format!("This will permanently delete {key}, its data and all of its backups."),
        false => format!("This will permanently delete {key} and its data. Its backups are kept."),
    };
    for client in &database.clients {
        warning += &format!(" {client} uses it, and will fail.");
    }
    confirm_required(&terminal, args.yes, &warning)?;
    delete_with_data(&session, key).await?;
    terminal.note(&format!("deleted {key} and its data"));
    let mut quiet = session;
    quiet.terminal.json = false;
    if args.backups {
        let request = RemoveBackupsRequest {
            all: true,
            anyway: true,
            ..RemoveBackupsRequest::default()
        };
        let started = Instant::now();
        let removed = loop {
            match found(backup::remove(&quiet, key, request.clone(), true).await) {
                Err(failure)
                    if failure.exit == Exit::Conflict && started.elapsed() < BACKUP_END_TIMEOUT =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                removed => break removed,
            }
        };
        removed.map_err(|failure| failure.hint(format!("optimus backup rm {key} --all")))?;
        report_kept_password(&quiet, key).await;
    }
    if terminal.json {
        terminal.json_document(&database)?;
    }
    Ok(())
}

/// The server deletes a password only with its environment, because the releases of clients may need it.
async fn report_kept_password(session: &Session, key: &WorkloadKey) {
    let (project, environment) = (&key.project, &key.environment);
    let name = password_secret(&key.workload);
    let path = format!("/v1/projects/{project}/envs/{environment}/secrets/{name}");
    let (client, headline) = (&session.client, "cannot read the password");
    if client.get::<Secret>(&path, &[], headline).await.is_ok() {
        session.terminal.note(&format!(
            "kept its password, which a new database of this name would get\n  hint: delete it with `optimus secret rm {project}/{environment}/{name}`"
        ));
    }
}

/// Removes a database, waits until it has stopped, and deletes its volume. Either may be gone already.
pub async fn delete_with_data(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    let client = &session.client;
    let headline = format!("cannot remove {key}");
    let volume = format!("{key}-data");
    // A missing permission must end the command before it has removed anything.
    let dry_run = ["files", "dry_run"].map(|name| (name, "true".to_owned()));
    let checked = client
        .delete_query::<RemoveResponse>(&volume_path(&volume)?, &dry_run, &headline)
        .await;
    if let Err(failure) = checked
        && failure.exit == Exit::Denied
    {
        return Err(failure);
    }
    let path = target::path(key);
    found(client.delete::<ActionResponse>(&path, &headline).await)?;
    let started = Instant::now();
    while started.elapsed() < REMOVAL_TIMEOUT
        && client.get::<Workload>(&path, &[], &headline).await.is_ok()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let query = [("files", "true".to_owned())];
    let path = volume_path(&volume)?;
    let headline = format!("{key} was removed, but not its data");
    let removed = found(
        client
            .delete_query::<RemoveResponse>(&path, &query, &headline)
            .await,
    );
    removed
        .map(drop)
        .map_err(|failure| failure.hint(format!("optimus volume rm {volume} --files")))
}

fn found<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if failure.exit == Exit::NotFound => Ok(None),
        result => result.map(Some),
    }
}
