//! `optimus backup include` and `optimus backup exempt`, and the same choice during `optimus backup setup`.

use optimus_api_types::v1::{
    HostPathRequest, HostPathResponse, UpdateSettingsRequest, UpdateSettingsResponse,
    WorkloadBackups,
};
use optimus_common::WorkloadKey;
use optimus_common::model::backups::HostPathChoice;

use crate::client::change::Change;
use crate::client::{Client, Session, target};
use crate::commands::setup_questions::{SKIP, ask};
use crate::flags::ScopeArgs;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::Terminal;

const DIRECTORIES: &str = "backup.directories";

#[derive(Debug, clap::Args)]
pub struct HostPathArgs {
    /// `web`, `env/web` or `project/env/web`
    pub workload: String,
    /// The path on the host, as `optimus backup` names it
    pub path: String,
    #[command(flatten)]
    pub scope: ScopeArgs,
}

/// Records the choice, and adds the path to `backup.directories` or removes it.
pub(super) async fn choose(
    session: &Session,
    key: &WorkloadKey,
    path: &str,
    choice: HostPathChoice,
) -> Result<HostPathResponse, Failure> {
    let workload = target::path(key);
    let headline = format!("cannot change the backups of {key}");
    let request = HostPathRequest {
        path: path.to_owned(),
        choice,
    };
    let endpoint = format!("{workload}:choose-host-path");
    let mut response = (session.client)
        .post::<HostPathResponse>(&endpoint, &request, &headline)
        .await?
        .value;
    let is_included = choice == HostPathChoice::Include;
    if response.listed != is_included {
        let mut edit = UpdateSettingsRequest::default();
        let list = if is_included {
            &mut edit.add
        } else {
            &mut edit.remove
        };
        list.insert(DIRECTORIES.to_owned(), vec![response.path.clone()]);
        Change::post(&format!("{workload}/settings"), &headline)
            .send::<UpdateSettingsResponse>(session, &edit)
            .await?;
        response.listed = is_included;
    }
    let path = escape_control(&response.path);
    session.terminal.note(&match choice {
        HostPathChoice::Include => format!("the next backup of {key} will contain {path}"),
        HostPathChoice::Exempt => format!("{path} of {key} is exempt from backups"),
    });
    Ok(response)
}

/// Returns the workloads that have unprotected host paths.
pub(super) async fn unprotected(client: &Client) -> Result<Vec<WorkloadBackups>, Failure> {
    let page = client.list::<WorkloadBackups>("/v1/backups", &[], "cannot list backups");
    let mut workloads = page.await?.items;
    workloads.retain(|backups| !backups.unprotected_paths.is_empty());
    Ok(workloads)
}

/// Asks what to do with each unprotected host path.
pub(super) async fn offer(session: &Session) -> Result<(), Failure> {
    for WorkloadBackups {
        key,
        unprotected_paths,
        ..
    } in unprotected(&session.client).await?
    {
        for path in unprotected_paths {
            let shown = escape_control(&path);
            session.terminal.note(&format!(
                "{key} writes to {shown}, which no backup contains."
            ));
            let (question, default) = match path.starts_with('/') {
                true => (
                    format!("include (a directory), exempt or {SKIP}"),
                    "include",
                ),
                false => (format!("exempt or {SKIP}"), SKIP),
            };
            if let Some(choice) = ask(&session.terminal, &question, default, parse_choice)? {
                choose(session, &key, &path, choice).await?;
            }
        }
    }
    Ok(())
}

/// Names each unprotected path, with the commands that settle it.
pub(super) fn report(terminal: &Terminal, workloads: &[WorkloadBackups]) {
    for WorkloadBackups {
        key,
        unprotected_paths,
        ..
    } in workloads
    {
        for path in unprotected_paths.iter().map(|path| escape_control(path)) {
            let (kind, remedy) = match path.starts_with('/') {
                true => (
                    "host path",
                    format!("run `optimus backup include {key} {path}`"),
                ),
                false => ("engine volume", "keep the data in a volume".to_owned()),
            };
            terminal.note(&format!(
                "{key}: no backup contains {kind} {path}\n  next: {remedy}, or `optimus backup exempt {key} {path}`"
            ));
        }
    }
}

fn parse_choice(text: &str) -> Result<HostPathChoice, String> {
    match text.to_lowercase().as_str() {
        "include" => Ok(HostPathChoice::Include),
        "exempt" => Ok(HostPathChoice::Exempt),
        _ => Err(format!("enter include, exempt or {SKIP}")),
    }
}
