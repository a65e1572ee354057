//! `optimus promote`: promotes the canaries of a deployment, or promotes releases from one environment to another.

use optimus_api_types::environments::{PromoteRequest, PromoteResponse};
use optimus_api_types::v1::DeployResponse;
use optimus_common::Name;

use crate::client::Session;
use crate::client::change::Change;
use crate::commands::{plan, rollout};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus promote web                            roll out the canary to all replicas
  optimus promote web --from staging --to prod   deploy staging's release to prod
  optimus promote web --reason \"metrics look good\"
  optimus promote --from staging --to prod --dry-run";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`; with --from, plain names, or none for all workloads in that environment
    #[arg(value_name = "WORKLOAD", required_unless_present = "from")]
    workloads: Vec<String>,
    /// Environment to take the releases from
    #[arg(long, value_name = "ENV", requires = "to")]
    from: Option<Name>,
    /// Environment to deploy them to, with its own overlay and secrets
    #[arg(long, value_name = "ENV", requires = "from")]
    to: Option<Name>,
    /// Release to promote [default: the last one deployed successfully]
    #[arg(long, value_name = "RELEASE", requires = "from")]
    release: Option<u64>,
    /// Promote even a release that was rejected or is failing, or that replaces the target's Compose settings
    #[arg(long, requires = "from")]
    force: bool,
    /// Show what would change without deploying
    #[arg(long, requires = "from", conflicts_with_all = ["no_wait", "timeout"])]
    dry_run: bool,
    /// Reason to record with the promotion
    #[arg(long, value_name = "TEXT", conflicts_with = "from")]
    reason: Option<String>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let Args {
        workloads,
        from,
        to,
        release,
        force,
        dry_run,
        reason,
        scope,
        wait,
    } = args;
    let Some((from, to)) = from.as_ref().zip(to.as_ref()) else {
        let [workload] = workloads.as_slice() else {
            return Err(
                Failure::new(Exit::Usage, "only one deployment can be promoted at a time")
                    .hint("to promote releases to another environment, use --from and --to"),
            );
        };
        let args = rollout::Args::new(
            workload.clone(),
            reason.clone(),
            scope.clone(),
            wait.clone(),
        );
        return rollout::run(rollout::RolloutAction::Promote, &args, global, terminal).await;
    };
    let session = Session::open(global, scope, terminal)?;
    let Some(project) = session.project_scope().project else {
        return Err(Failure::new(Exit::Usage, "no project specified")
            .because("there is no project file in this directory, and the context has no default project")
            .hint("pass --project"));
    };
    let name = |text: &String| {
        Name::new(text.as_str()).map_err(|error| {
            Failure::new(
                Exit::Usage,
                format!("`{}` is not a valid workload name", escape_control(text)),
            )
            .because(error.to_string())
        })
    };
    let workloads = workloads.iter().map(name).collect::<Result<Vec<_>, _>>()?;
    let request = PromoteRequest {
        from: from.clone(),
        workloads,
        release: *release,
        releases: Default::default(),
        if_plan: None,
        force: *force,
        history: vec![],
    };
    let path = format!("/v1/projects/{project}/envs/{to}:promote");
    let headline = format!("cannot promote from {from} to {to}");
    let query = if *dry_run {
        vec![("dry_run", "true".to_owned())]
    } else {
        vec![]
    };
    let response = Change::post(&path, &headline)
        .query(&query)
        .send::<PromoteResponse>(&session, &request)
        .await?;
    for warning in &response.value.warnings {
        terminal.note(&format!(
            "{} {}",
            terminal.stderr_paint().busy("warning:"),
            escape_control(warning)
        ));
    }
    if *dry_run {
        return print_dry_run(&terminal, &response.value);
    }
    let PromoteResponse {
        releases,
        deployments,
        reports,
        unchanged,
        index,
        ..
    } = response.value;
    for (name, origin) in &releases {
        if let Some(key) = unchanged.iter().find(|key| key.workload == *name) {
            terminal.note(&format!(
                "{key}: already runs release {} from {}",
                origin.release, origin.environment
            ));
        }
    }
    let started = DeployResponse {
        deployments,
        unchanged,
        reports,
        index,
        ..DeployResponse::default()
    };
    crate::client::deploy_wait::follow_and_report(
        &session,
        started,
        wait.limit(),
        response.request_id.as_deref(),
    )
    .await
}

fn print_dry_run(terminal: &Terminal, response: &PromoteResponse) -> Result<(), Failure> {
    if terminal.json {
        terminal.json_document(response)?;
        return Ok(());
    }
    for (name, origin) in &response.releases {
        terminal.line(&format!(
            "{name}: release {} from {}",
            origin.release, origin.environment
        ))?;
    }
    if let Some(planned) = &response.plan {
        plan::print_workloads(planned, terminal)?;
    }
    terminal.note("dry run: nothing was promoted");
    Ok(())
}
