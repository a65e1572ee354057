//! `optimus stack update`, and the backup that comes before every update of a stack's images.

use std::collections::BTreeMap;

use optimus_api_types::v1::{
    BackupRunResponse, CreateBackupRequest, DeployRequest, DeployResponse, Stack,
};
use optimus_common::spec::{PullPolicy, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use optimus_import::ImportedSecret;
use serde_json::json;

use super::backup::wait_for_run;
use super::deploy::follow_and_report;
use super::stack::{StackArgs, Target, join};
use crate::client::imported_secrets::{self, Pull};
use crate::client::{Session, deploy_request, existing_stack, target};
use crate::flags::{GlobalArgs, WaitArgs};
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, now};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: StackArgs,
    /// Do not prompt if some data has no backup policy
    #[arg(long, short)]
    yes: bool,
    /// Do not back up the data first
    #[arg(long)]
    no_backup: bool,
}

/// The user's choices for an update.
pub(super) struct Update<'a> {
    /// Whether the user asked for it. Otherwise a deploy has only found that a tag has moved.
    pub is_requested: bool,
    pub yes: bool,
    pub no_backup: bool,
    pub wait: &'a WaitArgs,
}

/// Returns whether a deploy without `--pull` leaves the workload's tag unchecked.
pub(super) fn is_unchecked(spec: &WorkloadSpec) -> bool {
    spec.image_tag().is_some()
        && spec
            .container()
            .is_some_and(|found| found.pull == PullPolicy::Missing && !found.options.pull_on_deploy)
}

pub(super) async fn run(
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let mut target = Target::resolve(&args.target, global, terminal).await?;
    let preview = request(&target, &[("dry_run", "true".to_owned())]).await?;
    if preview.updated_images.is_empty() {
        terminal.note(&format!("{target}: no tag has a newer image"));
        if terminal.json {
            terminal.json_document(&preview)?;
        }
        return Ok(());
    }
    let stack = target.get().await?;
    let update = Update {
        is_requested: true,
        yes: args.yes,
        no_backup: args.no_backup,
        wait: &args.target.wait,
    };
    protect(&mut target.session, &stack, &preview, &update).await?;
    let response = request(&target, &[]).await?;
    follow_and_report(&target.session, response, args.target.wait.limit(), None).await
}

async fn request(target: &Target, query: &[(&str, String)]) -> Result<DeployResponse, Failure> {
    let (path, body, headline) = (
        target.path("stack:update"),
        json!({}),
        format!("cannot update {target}"),
    );
    let post = || {
        target
            .session
            .client
            .post_query(&path, query, &body, &headline)
    };
    Ok(deploy_request::while_pulling(&target.session, post)
        .await?
        .value)
}

/// Backs up the stack if the deploy will update an image. That includes a tag which an earlier, abandoned update pulled.
pub(super) async fn before_deploy(
    session: &mut Session,
    request: &DeployRequest,
    secrets: &BTreeMap<String, ImportedSecret>,
    update: &Update<'_>,
) -> Result<(), Failure> {
    if !request
        .spec
        .workloads
        .values()
        .any(|spec| spec.image_tag().is_some())
    {
        return Ok(());
    }
    let stack = existing_stack::read(session, &request.spec).await?;
    let Some(stack) =
        stack.filter(|stack| !stack.with_backups.is_empty() || !stack.without_backups.is_empty())
    else {
        return Ok(());
    };
    let pull = if update.is_requested {
        Pull::Newest
    } else {
        Pull::Needed
    };
    let preview = Box::pin(imported_secrets::check_deploy(
        session,
        request,
        secrets,
        Some(pull),
    ))
    .await?;
    if preview.updated_images.is_empty() {
        return Ok(());
    }
    if update.is_requested && !update.no_backup {
        require_deployed_policies(&stack, request)?;
    }
    protect(session, &stack, &preview, update).await
}

/// Refuses a deploy that adds a backup policy, because its first backup would come after the new image has started.
fn require_deployed_policies(stack: &Stack, request: &DeployRequest) -> Result<(), Failure> {
    let name = format!("{}/{}", stack.project, stack.environment);
    let gains_policy = |workload: &&Name| {
        let spec = request.spec.workloads.get(*workload);
        spec.is_some_and(|spec| spec.backup.is_some())
    };
    match stack.without_backups.iter().find(gains_policy) {
        None => Ok(()),
        Some(workload) => Err(Failure::new(Exit::Failed, format!(
            "{name} was not updated, because the backup policy of {workload} is not deployed yet"
        ))
        .hint(format!(
            "run `optimus set {name}/{workload} backup.schedule='0 3 * * *'` and repeat this command, or pass --no-backup"
        ))),
    }
}

/// Asks about the data that has no backup policy, and backs up the rest.
async fn protect(
    session: &mut Session,
    stack: &Stack,
    preview: &DeployResponse,
    update: &Update<'_>,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let name = format!("{}/{}", stack.project, stack.environment);
    terminal.note(&format!("newer images: {}", join(&preview.updated_images)));
    if update.no_backup {
        return Ok(());
    }
    if !stack.without_backups.is_empty() {
        let unprotected = join(&stack.without_backups);
        warn(
            &terminal,
            &format!(
                "the data of {unprotected} has no backup policy, so it is not backed up before this update"
            ),
        );
        confirm_if_interactive(
            &terminal,
            update.yes,
            "A newer image may change the data so that the old one cannot read it.",
        )?;
    }
    if stack.with_backups.is_empty() {
        return Ok(());
    }
    // Standard output is for the document of the deploy.
    session.terminal.json = false;
    let result = back_up(session, stack, update.wait).await;
    session.terminal.json = terminal.json;
    match result {
        // A plain deploy has never needed the permission to back up.
        Err(failure) if failure.exit == Exit::Denied && !update.is_requested => warn(&terminal, "the data is not backed up first, because that needs the `backup` permission"),
        Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
        Err(failure) => {
            let mut failure = failure.context(format!("{name} was not updated, because its backup did not succeed"));
            failure.hint.get_or_insert_with(|| "repair the backup, or pass --no-backup to update without one".to_owned());
            return Err(failure);
        }
        Ok(()) => terminal.note(&format!(
            "backed up {name}; to undo the update, run `optimus rollback WORKLOAD` for each newer image, and then `optimus stack restore {name} --at {}`",
            now()
        )),
    }
    Ok(())
}

async fn back_up(session: &Session, stack: &Stack, wait: &WaitArgs) -> Result<(), Failure> {
    // All are requested first, so that they are close in time.
    let mut requested = Vec::new();
    for workload in &stack.with_backups {
        let key = WorkloadKey {
            project: stack.project.clone(),
            environment: stack.environment.clone(),
            workload: workload.clone(),
        };
        let (url, headline) = (
            format!("{}:backup", target::path(&key)),
            format!("cannot back up {key}"),
        );
        let response = session
            .client
            .post::<BackupRunResponse>(&url, &CreateBackupRequest::default(), &headline)
            .await?;
        requested.push((key, response.value));
    }
    let wait = WaitArgs {
        no_wait: false,
        ..wait.clone()
    };
    for (key, response) in requested {
        wait_for_run(session, &key, response, &wait).await?;
    }
    Ok(())
}
