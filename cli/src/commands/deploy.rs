//! `optimus deploy`: submits a project file and follows the resulting deployments.

use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_api_types::v1::{DeployRequest, DeployResponse, HazardName, HazardNames};
use optimus_common::WorkloadKey;
use optimus_common::spec::{ProjectSpec, PullPolicy, WorkloadSpec};

use crate::client::change::Change;
use crate::client::deploy_wait::{follow_and_report, resume};
use crate::client::imported_secrets::{self, ImportedSecrets};
use crate::client::known_warnings::KnownWarnings;
use crate::client::project_request::{build_request, build_request_from_source};
use crate::client::short_id::IdArg;
use crate::client::{Session, existing_stack, first_deploy, last_deploy, needs, upload};
use crate::commands::plan::PlanFile;
use crate::commands::{deploy_preview, deploy_rehearsal, deploy_retry, prune};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::project::{ComposeArgs, checkout, remote_source};
use crate::ui::change_report;
use crate::ui::confirm::{self, confirm_if_interactive};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub(super) const PATH: &str = "/v1/deploy";

pub const EXAMPLES: &str = "Examples:
  optimus deploy                     deploy this directory and wait
  optimus deploy shop --env prod     deploy another directory to prod
  optimus deploy compose.yaml        deploy the services of a Compose file
  optimus deploy --compose           deploy this directory's Compose files
  optimus deploy -f a.yaml -f b.yaml --env-file .env.prod
  optimus deploy --pull              also update images whose tags have moved
  optimus deploy --dry-run           show what would change
  optimus deploy --rehearse-only     try the release command on a copy of the data
  optimus deploy --prune             also remove workloads that left the file
  optimus deploy --accept lost-files go ahead with a deploy that is held
  optimus deploy --resume 7f0e4a11   follow a deployment in progress
  optimus deploy --git https://git.example/shop.git --ref v1.2
  optimus deploy --image nginx:1.27 --name web --port 80";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Project directory, project file, Compose file or template
    #[arg(value_name = "DIR|FILE", default_value = ".")]
    path: PathBuf,
    #[command(flatten)]
    from: remote_source::RemoteSourceArgs,
    #[command(flatten)]
    compose: ComposeArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
    /// Also wait for an approval, a promotion or the end of a pause or freeze
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run"])]
    until_live: bool,
    /// Show what would change without deploying
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    dry_run: bool,
    /// Apply exactly the plan saved by `optimus plan --out FILE`, or fail
    #[arg(long, value_name = "FILE", conflicts_with_all = ["path", "dry_run", "resume", "project", "environment"])]
    plan: Option<PathBuf>,
    /// Fail if a workload in the file has changed since this revision
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["plan", "resume"])]
    if_revision: Option<u64>,
    /// Follow deployments that are in progress, by ID, instead of deploying
    #[arg(long, value_name = "DEPLOYMENT", value_delimiter = ',', conflicts_with_all = ["path", "dry_run", "no_wait", "project", "environment"])]
    resume: Vec<IdArg>,
    /// After a successful deploy, remove the workloads that were dropped from the project file; volumes are kept
    #[arg(long, conflicts_with_all = ["no_wait", "resume", "image"])]
    prune: bool,
    /// Pull the tags of all images, and deploy those that have moved
    #[arg(long, conflicts_with_all = ["dry_run", "plan", "resume"])]
    pull: bool,
    /// Do not back up the data before another image starts on it; the same as `--accept no-backup`
    #[arg(long)]
    no_backup: bool,
    /// Run the release command on a copy of the database and report the result, without deploying
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run", "plan", "resume", "prune", "pull", "accept_breaking"])]
    rehearse_only: bool,
    /// Deploy even if the rehearsal finds dropped data, or that the current release breaks on the new schema
    #[arg(long, conflicts_with_all = ["dry_run", "resume"])]
    accept_breaking: bool,
    /// Do not prompt for confirmations or missing variables. This accepts no hazard
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    // Report errors in the project file before errors in the session.
    let session = Session::open(global, &args.scope, terminal).map(|session| Session {
        until_live: args.until_live,
        known_warnings: (!args.dry_run).then(|| KnownWarnings::load(session.client.url())),
        ..session
    });
    if !args.resume.is_empty() {
        return resume(&session?, &args.resume, args.wait.limit()).await;
    }
    let cluster = session.as_ref().ok();
    let in_project = || {
        args.scope
            .project
            .clone()
            .or_else(|| cluster?.defaults.project.clone())
    };
    let origin = args
        .from
        .open(&args.path, &args.compose, in_project, &terminal)?;
    let (mut request, sources) = match &args.plan {
        Some(path) => (read_plan(path)?, None),
        None => {
            let (request, sources) = match &origin {
                Some(origin) => {
                    build_request_from_source(
                        &origin.source,
                        &args.scope,
                        cluster,
                        &terminal,
                        |parsed| origin.add_commit_label(parsed),
                    )
                    .await?
                }
                None => {
                    let source = Box::pin(last_deploy::read_project(
                        cluster,
                        &args.path,
                        &args.compose,
                    ))
                    .await?;
                    if let Some(warning) = &source.development_warning {
                        change_report::warn(&terminal, warning);
                        let question = "This will deploy the development services.";
                        confirm_if_interactive(&terminal, args.yes || args.dry_run, question)?;
                    }
                    build_request_from_source(&source, &args.scope, cluster, &terminal, |_| {})
                        .await?
                }
            };
            (
                DeployRequest {
                    if_revision: args.if_revision,
                    ..request
                },
                Some(sources),
            )
        }
    };
    if args.from.image().is_some() {
        // Each image is its own source, so no other deploy drops its workload.
        request.file = request
            .spec
            .workloads
            .keys()
            .next()
            .map(|name| format!("--image {name}"));
    }
    if let Some(sources) = sources.as_ref().filter(|_| args.from.image().is_none()) {
        checkout::describe(&sources.base, &mut request).await;
    }
    let mut session = session?;
    (session.accepted).extend(args.no_backup.then_some(HazardName::NoBackup));
    if args.accept_breaking {
        session.accepted.extend(HazardName::OF_REHEARSALS);
    }
    let is_preview = args.dry_run || args.rehearse_only;
    let step = match is_preview {
        true => existing_stack::Step::Preview,
        false => existing_stack::Step::Deploy {
            // A saved plan has been reviewed.
            yes: args.yes || args.plan.is_some(),
            names_project: args.scope.project.is_some(),
        },
    };
    existing_stack::confirm(&session, &request, step).await?;
    Box::pin(imported_secrets::warn_of_hidden(&session, &request)).await;
    if !args.dry_run {
        let waits = args.wait.limit().is_some();
        Box::pin(needs::check(&session, &request, sources.as_ref(), waits)).await?;
    }
    let asks = confirm::is_interactive(&terminal) && !args.yes && !is_preview;
    let mut secrets = ImportedSecrets::new();
    if let Some(sources) = sources {
        if asks {
            Box::pin(first_deploy::ask(&session, &request, &sources)).await?;
        }
        upload::upload_sources(&session, &mut request.spec, &sources).await?;
        secrets = sources.secrets;
    }
    if args.dry_run {
        imported_secrets::preview(&session, &mut request, &secrets).await;
        return deploy_preview::dry_run(&session, &request, args.prune).await;
    }
    if let Some(limit) = args.wait.limit().filter(|_| args.rehearse_only) {
        return Box::pin(deploy_rehearsal::run(&session, &request, limit)).await;
    }
    let mut options = Options {
        pulls: args.pull,
        offers_next_step: asks,
        ..Options::default()
    };
    if args.prune {
        imported_secrets::attach(&mut request, &secrets);
        options.to_prune = deploy_preview::request(&session, &request).await?.dropped;
        prune::show_overrides(&session, &options.to_prune).await?;
        prune::confirm(&session.terminal, &options.to_prune, args.yes)?;
    }
    deploy(&session, request, &secrets, args.wait.limit(), options).await?;
    // A warning may explain a failure, so it is repeated until a deploy has succeeded.
    if let Some(known) = (session.known_warnings.as_ref()).filter(|_| args.wait.limit().is_some()) {
        known.save();
    }
    Ok(())
}

/// Reads a file written by `optimus plan --out`.
fn read_plan(path: &Path) -> Result<DeployRequest, Failure> {
    let failed = |cause: String| {
        Failure::new(
            Exit::Usage,
            format!("cannot read the plan {}", path.display()),
        )
        .because(cause)
    };
    let text = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    let PlanFile {
        plan,
        source,
        file,
        volume_sources,
        compose,
        commit,
        history,
    } = serde_json::from_slice(&text).map_err(|error| failed(error.to_string()))?;
    Ok(DeployRequest {
        source,
        if_plan: Some(plan.digest),
        file,
        volume_sources,
        compose,
        commit,
        history,
        ..DeployRequest::new(plan.spec)
    })
}

/// Deploys `paths` in order and waits for each, as `optimus deploy PATH` would.
///
/// # Errors
/// Returns the first failure. The remaining paths are not deployed.
pub async fn deploy_paths(
    session: &Session,
    paths: &[PathBuf],
    limit: Option<Duration>,
) -> Result<(), Failure> {
    for path in paths {
        let (mut request, sources) = build_request(
            path,
            &ScopeArgs::default(),
            Some(session),
            &session.terminal,
        )
        .await?;
        let waits = limit.is_some();
        Box::pin(needs::check(session, &request, Some(&sources), waits)).await?;
        upload::upload_sources(session, &mut request.spec, &sources).await?;
        checkout::describe(&sources.base, &mut request).await;
        deploy(
            session,
            request,
            &sources.secrets,
            limit,
            Options::default(),
        )
        .await?;
    }
    Ok(())
}

/// What a deploy does beyond its request.
#[derive(Debug, Clone, Default)]
pub(super) struct Options {
    /// The server pulls every tag first.
    pub pulls: bool,
    pub accept: HazardNames,
    pub to_prune: Vec<WorkloadKey>,
    /// After a failure, the user is asked whether to take its next step and deploy again.
    pub offers_next_step: bool,
}

/// Deploys a request with its `secrets`, and follows it. It is repeated if the user accepts the hazard for which a gate
/// has ended it, or takes the next step of its failure.
pub(super) async fn deploy(
    session: &Session,
    mut request: DeployRequest,
    secrets: &ImportedSecrets,
    limit: Option<Duration>,
    mut options: Options,
) -> Result<(), Failure> {
    imported_secrets::attach(&mut request, secrets);
    // A repetition would print a second document, and no longer meets the request's conditions.
    let may_repeat =
        !session.terminal.json && request.if_plan.is_none() && request.if_revision.is_none();
    loop {
        match Box::pin(send_and_follow(session, &request, secrets, limit, &options)).await {
            Err(held) if may_repeat && confirm::accepts(&session.terminal, &held)? => {
                options.accept.extend(held.hazards)
            }
            Err(failure) if may_repeat && options.offers_next_step => {
                let Some(timeout) = limit else {
                    return Err(failure);
                };
                if !Box::pin(deploy_retry::offer(session, &request, &failure, timeout)).await? {
                    return Err(failure);
                }
            }
            outcome => return outcome,
        }
    }
}

async fn send_and_follow(
    session: &Session,
    request: &DeployRequest,
    secrets: &ImportedSecrets,
    limit: Option<Duration>,
    Options {
        pulls,
        accept,
        to_prune,
        offers_next_step: _,
    }: &Options,
) -> Result<(), Failure> {
    let ProjectSpec {
        project,
        environment,
        workloads,
    } = &request.spec;
    let headline = format!("cannot deploy {project} to {environment}");
    let query = Vec::from_iter(pulls.then(|| ("newest", "true".to_owned())));
    let change = Change {
        accept: accept.clone(),
        ..Change::post(PATH, &headline).query(&query)
    };
    let sent = change.send::<DeployResponse>(session, request).await?;
    let (response, request_id) = (&sent.value, sent.request_id.as_deref());
    imported_secrets::report(&session.terminal, response, secrets);
    let mut unchanged = (response.unchanged.iter()).filter_map(|key| workloads.get(&key.workload));
    if !pulls && unchanged.any(is_tag_unchecked) {
        (session.terminal)
            .note("the registry was not checked for newer images; add --pull to update them");
    }
    prune::note_rename(&session.terminal, request, response);
    let follow = Box::pin(follow_and_report(
        session,
        response.clone(),
        limit,
        request_id,
    ));
    Box::pin(prune::stop_blockers_during(
        session, request, response, to_prune, follow,
    ))
    .await?;
    prune::remove(session, response, to_prune).await
}

/// Returns whether a deploy without `--pull` leaves the workload's tag unchecked.
fn is_tag_unchecked(spec: &WorkloadSpec) -> bool {
    spec.image_tag().is_some()
        && (spec.container())
            .is_some_and(|found| found.pull == PullPolicy::Missing && !found.options.pull_on_deploy)
}
