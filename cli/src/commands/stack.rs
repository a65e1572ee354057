//! `optimus stack`: stops, starts, restarts, backs up, restores or removes all workloads of an environment.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use optimus_api_types::environments::Environment;
use optimus_api_types::v1::{
    DeployResponse, RemoveResponse, Stack, StackActionResponse, StackWorkload,
};
use optimus_common::text::counted;
use optimus_common::{Name, WorkloadKey};
use serde_json::json;

use super::{stack_backup, stack_update};
use crate::client::Session;
use crate::client::change::Change;
use crate::client::follow::UNREACHABLE_MAX;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::project::{ProjectFile, Scope};
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;
use crate::ui::wait::WaitNotice;

pub const EXAMPLES: &str = "Examples:
  optimus stack stop               stop the stack of this directory
  optimus stack start shop/prod    start it again, in dependency order
  optimus stack update shop/prod   deploy its newer images
  optimus stack backup shop/prod   back up all of its data
  optimus stack restore --at 2h    restore all of its data
  optimus stack rm shop/dev        remove it; keep volumes and secrets";

pub const REMOVE_EXAMPLES: &str = "Examples:
  optimus down                     remove the workloads of this directory
  optimus down shop/dev --volumes  also delete the data in its volumes
  optimus stack rm shop/dev --volumes --secrets --yes";

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: StackCommand,
}

#[derive(Debug, clap::Subcommand)]
enum StackCommand {
    /// Stop all workloads of an environment
    #[command(after_help = "Examples:\n  optimus stack stop\n  optimus stack stop shop/dev")]
    Stop(StackArgs),
    /// Start the stopped workloads in dependency order
    #[command(after_help = "Examples:\n  optimus stack start\n  optimus stack start shop/dev")]
    Start(StackArgs),
    /// Restart all workloads in dependency order
    #[command(after_help = "Examples:\n  optimus stack restart\n  optimus stack restart shop/dev")]
    Restart(StackArgs),
    /// Pull the tags of an environment's images, back up its data, and deploy the newer images
    #[command(after_help = "Examples:\n  optimus stack update\n  optimus stack update shop/prod")]
    Update(stack_update::Args),
    /// Back up the data of all workloads of an environment
    #[command(after_help = "Examples:\n  optimus stack backup\n  optimus stack backup shop/prod")]
    Backup(StackArgs),
    /// Stop an environment, restore the data of all its workloads, and start it again
    #[command(
        after_help = "Examples:\n  optimus stack restore --dry-run\n  optimus stack restore shop/prod --at 2h"
    )]
    Restore(stack_backup::RestoreArgs),
    /// Remove all workloads of an environment
    #[command(after_help = REMOVE_EXAMPLES, alias = "down")]
    Rm(RemoveArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct StackArgs {
    /// `project` or `project/env` [default: the project in this directory]
    stack: Option<String>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    target: StackArgs,
    /// Also delete the volumes and their data; backups are kept
    #[arg(long, short, conflicts_with = "no_wait")]
    volumes: bool,
    /// Also delete the secrets, including generated passwords
    #[arg(long, requires = "volumes")]
    secrets: bool,
    /// Also disconnect the project's repository, so that no push deploys the stack again
    #[arg(long)]
    disconnect: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// An environment of a project, and the session to reach it.
pub(super) struct Target {
    pub session: Session,
    pub project: Name,
    pub environment: Name,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    match &args.what {
        StackCommand::Stop(args) => {
            stop(&Target::resolve(args, global, terminal).await?, &args.wait).await
        }
        StackCommand::Start(args) => {
            start(
                &Target::resolve(args, global, terminal).await?,
                "start",
                &args.wait,
            )
            .await
        }
        StackCommand::Restart(args) => {
            start(
                &Target::resolve(args, global, terminal).await?,
                "restart",
                &args.wait,
            )
            .await
        }
        StackCommand::Update(args) => Box::pin(stack_update::run(args, global, terminal)).await,
        StackCommand::Backup(args) => Box::pin(stack_backup::back_up(args, global, terminal)).await,
        StackCommand::Restore(args) => {
            Box::pin(stack_backup::restore(args, global, terminal)).await
        }
        StackCommand::Rm(args) => remove(args, global, terminal).await,
    }
}

/// Returns the scope that the argument and the flags name together.
fn named_scope(args: &StackArgs) -> Result<Scope, Failure> {
    let Some(text) = &args.stack else {
        return Ok(args.scope.scope());
    };
    let invalid = |_| {
        Failure::usage(format!("`{}` is not a stack", escape_control(text)))
            .hint("use PROJECT or PROJECT/ENV, such as `shop/prod`")
    };
    let (project, environment) = text
        .split_once('/')
        .map_or((text.as_str(), None), |(project, environment)| {
            (project, Some(environment))
        });
    let scope = Scope {
        project: Some(Name::new(project).map_err(invalid)?),
        environment: environment.map(Name::new).transpose().map_err(invalid)?,
    };
    scope
        .intersect(&args.scope.scope())
        .ok_or_else(|| Failure::usage(format!("{text} contradicts --project or --env")))
}

/// Returns the scope that `optimus deploy` would use in this directory.
fn directory_scope() -> Result<Scope, Failure> {
    let spec = ProjectFile::read(Path::new("."))?
        .parse_declared(None, None)?
        .spec;
    Ok(Scope {
        project: Some(spec.project),
        environment: Some(spec.environment),
    })
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.project, self.environment)
    }
}

impl Target {
    pub fn key(&self, workload: &Name) -> WorkloadKey {
        WorkloadKey {
            project: self.project.clone(),
            environment: self.environment.clone(),
            workload: workload.clone(),
        }
    }

    pub async fn resolve(
        args: &StackArgs,
        global: &GlobalArgs,
        terminal: Terminal,
    ) -> Result<Self, Failure> {
        let named = named_scope(args)?;
        let session = Session::open(global, &args.scope, terminal)?;
        let no_stack = || {
            Failure::usage("no stack was specified, and this directory has no valid project")
                .hint("specify PROJECT/ENV; `optimus env ls` lists them")
        };
        let with_cause = |cause: Failure| Failure {
            causes: std::iter::once(cause.summary).chain(cause.causes).collect(),
            detail: cause.detail,
            ..no_stack()
        };
        let scope = match named.project {
            Some(_) => named,
            // The context's default project must not stand in for a project file that cannot be read.
            None => named.or(&directory_scope().map_err(with_cause)?),
        };
        let project = scope.project.ok_or_else(no_stack)?;
        let environment = match scope.environment {
            Some(environment) => environment,
            None => only_environment(&session, &project).await?,
        };
        Ok(Target {
            session,
            project,
            environment,
        })
    }

    pub fn path(&self, rest: &str) -> String {
        format!(
            "/v1/projects/{}/envs/{}/{rest}",
            self.project, self.environment
        )
    }

    pub async fn get(&self) -> Result<Stack, Failure> {
        let response = self
            .session
            .client
            .get(
                &self.path("stack"),
                &[],
                &format!("cannot read stack {self}"),
            )
            .await?;
        Ok(response.value)
    }

    pub async fn post(&self, action: &str) -> Result<StackActionResponse, Failure> {
        let path = self.path(&format!("stack:{action}"));
        let headline = format!("cannot {action} {self}");
        let response = Change::post(&path, &headline)
            .send(&self.session, &json!({}))
            .await?;
        Ok(response.value)
    }

    /// Deletes an object of the environment. One that no longer exists counts as deleted.
    async fn delete(
        &self,
        path: &str,
        query: &[(&str, String)],
        what: &str,
    ) -> Result<(), Failure> {
        let headline = format!("cannot delete {what} of {self}");
        match self
            .session
            .client
            .delete_query::<RemoveResponse>(&self.path(path), query, &headline)
            .await
        {
            Err(failure) if failure.exit != Exit::NotFound => Err(failure),
            _ => Ok(()),
        }
    }

    /// Waits until no replica runs and, for a removal, until no workload is left.
    pub async fn wait_until_ended(&self, is_removal: bool, limit: Duration) -> Result<(), Failure> {
        let started = tokio::time::Instant::now();
        let mut notice = WaitNotice::start();
        let mut reached_at = started;
        loop {
            let workloads = match self.get().await {
                Err(failure) if failure.exit == Exit::NotFound => return Ok(()),
                Err(failure)
                    if failure.exit == Exit::Unreachable
                        && reached_at.elapsed() < UNREACHABLE_MAX.min(limit) =>
                {
                    notice.report("the server is unreachable; reconnecting");
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                stack => stack?.workloads,
            };
            reached_at = tokio::time::Instant::now();
            if let Some(other) = workloads
                .iter()
                .find(|workload| !workload.stopped || (is_removal && !workload.removing))
            {
                return Err(Failure::new(
                    Exit::Conflict,
                    format!(
                        "{self}/{} was deployed or started in the meantime",
                        other.name
                    ),
                ));
            }
            let pending: Vec<_> = workloads
                .iter()
                .filter(|workload| is_removal || workload.running > 0)
                .collect();
            if pending.is_empty() {
                return Ok(());
            }
            let remaining = join(pending.iter().map(|workload| &workload.name));
            if pending
                .iter()
                .all(|workload| !workload.down_nodes.is_empty())
            {
                return check_reachable(&workloads);
            }
            if started.elapsed() >= limit {
                return Err(Failure::new(
                    Exit::TimedOut,
                    format!(
                        "timed out after {}s; the workloads continue to stop",
                        limit.as_secs()
                    ),
                )
                .because(format!("still stopping: {remaining}"))
                .hint("run this command again to finish"));
            }
            notice.report(&format!("waiting for {remaining} to stop"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if a node that is down may run a replica of the workloads.
pub(super) fn check_reachable(workloads: &[StackWorkload]) -> Result<(), Failure> {
    let lost = || {
        workloads
            .iter()
            .filter(|workload| !workload.down_nodes.is_empty())
    };
    let nodes: BTreeSet<&String> = lost().flat_map(|workload| &workload.down_nodes).collect();
    if nodes.is_empty() {
        return Ok(());
    }
    let names = join(lost().map(|workload| &workload.name));
    Err(super::stop::may_still_run(names, nodes))
}

async fn only_environment(session: &Session, project: &Name) -> Result<Name, Failure> {
    let query = [("project", project.to_string())];
    let environments = session
        .client
        .list::<Environment>("/v1/envs", &query, "cannot list the environments")
        .await?
        .items;
    match environments.as_slice() {
        [one] => Ok(one.name.clone()),
        [] => Err(
            Failure::new(Exit::NotFound, format!("project {project} not found"))
                .hint("`optimus env ls` lists the stacks"),
        ),
        several => Err(
            Failure::usage(format!("project {project} has several environments")).hint(format!(
                "specify one of: {}",
                join(
                    several
                        .iter()
                        .map(|environment| format!("{project}/{}", environment.name))
                )
            )),
        ),
    }
}

pub(super) fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

async fn stop(target: &Target, wait: &WaitArgs) -> Result<(), Failure> {
    let terminal = target.session.terminal;
    let (path, headline) = (target.path("stack:stop"), format!("cannot stop {target}"));
    let stopped = Change::post(&path, &headline)
        .send(&target.session, &json!({}))
        .await?;
    let response: StackActionResponse = stopped.value;
    for warning in &response.warnings {
        warn(&terminal, &escape_control(warning));
    }
    if terminal.json {
        terminal.json_document(&response)?;
    }
    let Some(limit) = wait.limit() else {
        terminal.note(&format!("stopping {target}"));
        return Ok(());
    };
    target.wait_until_ended(false, limit).await?;
    terminal.note(&format!(
        "stopped {target}; start it with `optimus stack start {target}`"
    ));
    Ok(())
}

async fn start(target: &Target, action: &str, wait: &WaitArgs) -> Result<(), Failure> {
    let workloads = target.get().await?.workloads;
    let response = target.post(action).await?;
    // Workloads that were running already are checked too, so that success means that the whole stack works.
    let unchanged = workloads
        .into_iter()
        .filter(|workload| !workload.removing)
        .map(|workload| WorkloadKey {
            project: target.project.clone(),
            environment: target.environment.clone(),
            workload: workload.name,
        })
        .filter(|key| {
            response
                .deployments
                .iter()
                .all(|deployment| deployment.key != *key)
        })
        .collect();
    let started = DeployResponse {
        deployments: response.deployments.clone(),
        unchanged,
        index: response.index,
        ..DeployResponse::default()
    };
    let document = |last: &DeployResponse| StackActionResponse {
        deployments: last.deployments.clone(),
        ..response.clone()
    };
    Box::pin(crate::client::deploy_wait::follow_with_document(
        &target.session,
        started,
        wait.limit(),
        None,
        document,
    ))
    .await
}

fn removal_warning(stack: &Stack, args: &RemoveArgs) -> String {
    let mut text = format!(
        "This will remove {} of {}/{}",
        counted(stack.workloads.len(), "workload"),
        stack.project,
        stack.environment
    );
    if !stack.workloads.is_empty() {
        text += &format!(
            " ({}), with all releases. Their log history is kept only if the environment remains",
            join(stack.workloads.iter().map(|workload| &workload.name))
        );
    }
    text.push('.');
    if args.volumes && !stack.volumes.is_empty() {
        text += &format!(
            " It will permanently delete the data in these volumes: {}.",
            join(&stack.volumes)
        );
    }
    if !stack.engine_volumes.is_empty() {
        text += &format!(
            " These volumes of the container engine will stay on their nodes, but a later deploy may start with empty ones: {}.",
            join(&stack.engine_volumes)
        );
    }
    if args.secrets && !stack.secrets.is_empty() {
        text += &format!(
            " It will delete these secrets, which data from a backup may need: {}.",
            join(&stack.secrets)
        );
    }
    if stack.deployed_by_push && args.disconnect {
        text += " It will disconnect the project's repository, and remove its runs and previews.";
    } else if stack.deployed_by_push {
        text += " The next push to the project's repository will deploy it again, unless you pass --disconnect.";
    }
    text + match (args.volumes, args.secrets) {
        (false, _) => " Volumes, secrets and backups are kept.",
        (true, false) => " Secrets and backups are kept.",
        (true, true) => " Backups are kept.",
    }
}

pub async fn remove(
    args: &RemoveArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let target = Target::resolve(&args.target, global, terminal).await?;
    let stack = target.get().await?;
    confirm_required(&terminal, args.yes, &removal_warning(&stack, args))?;
    let flag = |name: &'static str| (name, "true".to_owned());
    let volumes = stack.volumes.iter().filter(|_| args.volumes).map(|name| {
        (
            format!("volumes/{name}"),
            vec![flag("files")],
            format!("volume {name}"),
        )
    });
    let secrets = stack
        .secrets
        .iter()
        .filter(|_| args.secrets)
        .map(|name| (format!("secrets/{name}"), vec![], format!("secret {name}")));
    // A missing permission must stop the command before it has removed anything.
    for (path, _, what) in volumes.clone().take(1).chain(secrets.clone().take(1)) {
        if let Err(failure) = target.delete(&path, &[flag("dry_run")], &what).await
            && failure.exit == Exit::Denied
        {
            return Err(failure);
        }
    }
    let project = &target.project;
    if stack.deployed_by_push && args.disconnect {
        target
            .session
            .client
            .delete::<RemoveResponse>(
                &format!("/v1/projects/{project}/repository"),
                "cannot disconnect the repository",
            )
            .await?;
        terminal.note(&format!("disconnected the repository of project {project}"));
    } else if stack.deployed_by_push {
        warn(
            &terminal,
            &format!(
                "the next push will deploy {target} again; to prevent that, run `optimus repo disconnect -p {project}`"
            ),
        );
    }
    let headline = format!("cannot remove {target}");
    let response = target
        .session
        .client
        .delete::<StackActionResponse>(&target.path("stack"), &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    }
    let Some(limit) = args.target.wait.limit() else {
        terminal.note(&format!("removing {target}"));
        return Ok(());
    };
    target.wait_until_ended(true, limit).await?;
    // A removal does not wait for a node that is down, so its workloads are gone although they may still run.
    let mut outcome = check_reachable(&stack.workloads);
    for (path, query, what) in volumes {
        match target.delete(&path, &query, &what).await {
            Ok(()) => terminal.note(&format!("deleted {what}")),
            Err(failure) => {
                if let Err(earlier) = std::mem::replace(&mut outcome, Err(failure)) {
                    earlier.print(&terminal);
                }
            }
        }
    }
    // A volume that is left may need its password.
    outcome?;
    for (path, query, what) in secrets {
        target.delete(&path, &query, &what).await?;
        terminal.note(&format!("deleted {what}"));
    }
    terminal.note(&format!("removed {target}"));
    if !stack.engine_volumes.is_empty() {
        terminal.note(&format!(
            "kept the container engine's volumes\n  hint: to delete them, run `docker volume rm {}` on their nodes",
            stack.engine_volumes.join(" ")
        ));
    }
    let left = match target.get().await {
        Err(failure) if failure.exit == Exit::NotFound => return Ok(()),
        left => left?,
    };
    if !left.volumes.is_empty() || !left.secrets.is_empty() {
        terminal.note(&format!(
            "kept {} and {} for the next deploy\n  hint: delete them with `optimus stack rm {target} --volumes --secrets`",
            counted(left.volumes.len(), "volume"),
            counted(left.secrets.len(), "secret")
        ));
    }
    Ok(())
}
