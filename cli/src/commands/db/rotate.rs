//! `optimus db rotate-password`: starts a rotation, and follows it until every client has the new password.

use std::time::{Duration, Instant};

use optimus_api_types::v1::{ActionResponse, Database, Workload};
use optimus_common::WorkloadKey;

use super::{DatabaseArgs, fetch, path};
use crate::client::{deploy_check, follow, target};
use crate::flags::{GlobalArgs, WaitArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (session, Database { key, .. }) = args
        .database
        .open(global, terminal, "rotate-password")
        .await?;
    let headline = format!("cannot rotate the password of {key}");
    let path = format!("{}:rotate-password", path(&key));
    let response = session
        .client
        .post::<ActionResponse>(&path, &serde_json::json!({}), &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    }
    terminal.note(&match response.changed {
        true => format!("{key}: changing the password"),
        false => format!("{key}: a rotation is already in progress"),
    });
    let Some(limit) = args.wait.limit() else {
        return Ok(());
    };
    let started = Instant::now();
    let database = loop {
        let database = fetch(&session, &key)
            .await
            .map_err(|failure| failure.hint("the rotation continues automatically"))?;
        if database.rotating_since.is_none() {
            break database;
        }
        if started.elapsed() >= limit {
            return Err(Failure::new(
                Exit::TimedOut,
                format!("{key} has not confirmed its new password yet"),
            )
            .hint(format!(
                "the rotation continues automatically; see `optimus explain {key}`"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let mut restarts = Vec::new();
    for workload in database.clients {
        let path = target::path(&WorkloadKey {
            workload,
            ..key.clone()
        });
        let client = session
            .client
            .get::<Workload>(&path, &[], "cannot follow the restart of a client")
            .await?
            .value;
        restarts.extend(
            client
                .deployment
                .filter(|_| client.revision > response.index),
        );
    }
    let remaining = limit.saturating_sub(started.elapsed());
    for mut progress in follow::until_finished(&session, restarts, response.index, Some(remaining))
        .await?
        .into_values()
    {
        deploy_check::check_deployment(&session, &mut progress, None).await?;
    }
    terminal.note(&format!(
        "{key}: the password was changed. Copies from `optimus db url` no longer work."
    ));
    Ok(())
}
