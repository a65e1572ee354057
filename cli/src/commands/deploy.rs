//! `optimus deploy`: submits a project file and follows the resulting deployments.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_api_types::v1::{
    Allocation, DeployRequest, DeployResponse, Deployment, DeploymentPhase, Workload,
};
use optimus_common::WorkloadKey;
use optimus_common::spec::{ParsedProject, ProjectSpec};
use optimus_import::ImportedSecret;
use serde::Serialize;

use crate::client::deploy_failure::{self, FailedDeployment};
use crate::client::known_warnings::KnownWarnings;
use crate::client::short_id::IdArg;
use crate::client::upload::SourceDirs;
use crate::client::{
    Session, deploy_check, deploy_jobs, deploy_request, existing_stack, follow, imported_secrets,
    last_deploy, needs, process_names, site_warnings, target, upload,
};
use crate::commands::plan::PlanFile;
use crate::commands::{deploy_preview, deploy_rehearsal, prune, stack_update};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::project::{ComposeArgs, ProjectFile, remote_source};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;
use crate::ui::progress::summary::summary_lines;
use crate::ui::{change_report, endpoints};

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
    /// Also wait for an approval, a promotion or the end of a pause or freeze, and for jobs that run on a deploy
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
    /// Pull the tags of all images. If one has moved, the stack's data is backed up before it is deployed
    #[arg(long, conflicts_with_all = ["dry_run", "plan", "resume"])]
    pull: bool,
    /// Do not back up the data before a newer image is deployed
    #[arg(long)]
    no_backup: bool,
    /// Run the release command on a copy of the database and report the result, without deploying
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run", "plan", "resume", "prune", "pull", "accept_breaking"])]
    rehearse_only: bool,
    /// Deploy even if the rehearsal finds dropped data, or that the current release breaks on the new schema
    #[arg(long, conflicts_with_all = ["dry_run", "resume"])]
    accept_breaking: bool,
    /// Do not prompt for confirmation of --prune, lost files, a replaced volume or secret, an update without a backup, or a stack from another directory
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
    let mut session = session?;
    let step = match args.dry_run || args.rehearse_only {
        true => existing_stack::Step::Preview,
        false => existing_stack::Step::Deploy {
            // A saved plan has been reviewed.
            yes: args.yes || args.plan.is_some(),
            names_project: args.scope.project.is_some(),
        },
    };
    existing_stack::confirm(&session, &request, step).await?;
    Box::pin(imported_secrets::warn_of_hidden(&session, &request)).await;
    let has_unsaved = !args.rehearse_only
        && Box::pin(crate::client::unsaved_files::warn(&session, &request.spec)).await;
    if !args.dry_run {
        if has_unsaved {
            let warning = "If this deploy replaces the replicas, those files are deleted.";
            crate::ui::confirm::confirm_if_interactive(&session.terminal, args.yes, warning)?;
        }
        let waits = args.wait.limit().is_some();
        Box::pin(needs::check(&session, &request, sources.as_ref(), waits)).await?;
    }
    let mut secrets = BTreeMap::new();
    if let Some(sources) = sources {
        upload::upload_sources(&session, &mut request.spec, &sources).await?;
        if args.dry_run {
            imported_secrets::assume(&session, &mut request.spec, &sources.secrets).await;
            return deploy_preview::dry_run(&session, &request, args.prune).await;
        }
        secrets = sources.secrets;
    }
    if let Some(limit) = args.wait.limit().filter(|_| args.rehearse_only) {
        return Box::pin(deploy_rehearsal::run(&session, &request, limit)).await;
    }
    let to_prune = preflight(&session, &request, &secrets, args.prune).await?;
    prune::show_overrides(&session, &to_prune).await?;
    prune::confirm(&session.terminal, &to_prune, args.yes)?;
    let update = stack_update::Update {
        is_requested: args.pull,
        no_backup: args.no_backup,
        yes: args.yes,
        wait: &args.wait,
    };
    Box::pin(stack_update::before_deploy(
        &mut session,
        &request,
        &secrets,
        &update,
    ))
    .await?;
    imported_secrets::store(&session, &request.spec, &secrets, args.yes).await?;
    let options = Options {
        pulls: args.pull,
        accepts_breaking: args.accept_breaking,
    };
    deploy(&session, &request, args.wait.limit(), &to_prune, options).await?;
    // A warning may explain a failure, so it is repeated until a deploy has succeeded.
    if let Some(known) = (session.known_warnings.as_ref()).filter(|_| args.wait.limit().is_some()) {
        known.save();
    }
    Ok(())
}

/// Refuses a deploy before its `secrets` are stored, and returns the workloads that it would prune.
pub(super) async fn preflight(
    session: &Session,
    request: &DeployRequest,
    secrets: &BTreeMap<String, ImportedSecret>,
    prunes: bool,
) -> Result<Vec<WorkloadKey>, Failure> {
    if !prunes && secrets.values().all(|secret| secret.value.is_none()) {
        return Ok(Vec::new());
    }
    let preview = Box::pin(imported_secrets::check_deploy(
        session, request, secrets, None,
    ))
    .await?;
    Ok(if prunes { preview.dropped } else { Vec::new() })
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
    } = serde_json::from_slice(&text).map_err(|error| failed(error.to_string()))?;
    Ok(DeployRequest {
        spec: plan.spec,
        source,
        if_revision: None,
        if_plan: Some(plan.digest),
        unsaid: BTreeMap::new(),
        file,
        volume_sources,
        compose,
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
        preflight(session, &request, &sources.secrets, false).await?;
        imported_secrets::store(session, &request.spec, &sources.secrets, true).await?;
        deploy(session, &request, limit, &[], Options::default()).await?;
    }
    Ok(())
}

/// Reads and validates a project file, and returns the deploy request with the locations of its sources. The cluster is
/// queried only for its capabilities and service names, and only if that affects the result.
pub async fn build_request(
    path: &Path,
    scope: &ScopeArgs,
    cluster: Option<&Session>,
    terminal: &Terminal,
) -> Result<(DeployRequest, SourceDirs), Failure> {
    build_request_from_source(&ProjectFile::read(path)?, scope, cluster, terminal, |_| {}).await
}

pub async fn build_request_from_source(
    source: &ProjectFile,
    scope: &ScopeArgs,
    cluster: Option<&Session>,
    terminal: &Terminal,
    change: impl FnOnce(&mut ParsedProject),
) -> Result<(DeployRequest, SourceDirs), Failure> {
    let read =
        |source: &ProjectFile| source.parse(scope.environment.as_ref(), scope.project.as_ref());
    let completed = match cluster.filter(|_| source.volume_sources().is_some()) {
        Some(session) => {
            let spec = read(source)?.spec;
            let secrets = match source.has_unset_passwords() {
                true => imported_secrets::stored_names(session, &spec).await?,
                false => Default::default(),
            };
            let stack = existing_stack::read(session, &spec).await?;
            let storage = stack.map(|stack| stack.storage()).unwrap_or_default();
            Some(source.for_environment(secrets, storage)?)
        }
        None => None,
    };
    let source = completed.as_ref().unwrap_or(source);
    let parsed = read(source)?;
    let fallback = match cluster {
        Some(session)
            if source.uses_detected_dockerfile(&parsed) && !session.runs_containers().await? =>
        {
            source.without_containers()
        }
        _ => None,
    };
    // If the project cannot be built without containers, keep the image and let the cluster report what it lacks.
    let reparsed = fallback
        .as_ref()
        .and_then(|fallback| Some((fallback, read(fallback).ok()?)));
    let (source, mut parsed) = reparsed.unwrap_or((source, parsed));
    let is_adapted = source.detected.is_some() || optimus_detect::depends_on_deployed(&parsed);
    let renamed = match cluster.filter(|_| is_adapted) {
        Some(session) => {
            let deployed = Box::pin(process_names::deployed(session, &parsed.spec.project)).await?;
            let secrets = match (source.detected.as_ref()).is_none_or(|found| found.app.is_empty())
            {
                true => Default::default(),
                false => imported_secrets::stored_names(session, &parsed.spec).await?,
            };
            let file = source.for_deployed(&parsed.spec.environment, &deployed, &secrets)?;
            parsed = read(&file)?;
            Some(file)
        }
        None => None,
    };
    let source = renamed.as_ref().unwrap_or(source);
    change(&mut parsed);
    let scope = format!("{}/{}", parsed.spec.project, parsed.spec.environment);
    let is_new = |text: &str| cluster.is_none_or(|session| session.is_new_warning(&scope, text));
    if let Some(found) = &source.detected {
        let evidence = found
            .decisions
            .first()
            .filter(|decision| !found.title.ends_with(decision.because.as_str()))
            .map(|decision| format!(" from {}", decision.because))
            .unwrap_or_default();
        let title = &found.title;
        terminal.note(&format!(
            "no optimus.toml: detected {title}{evidence}; run `optimus init` to save these settings (add --explain for details)"
        ));
        for note in (found.notes.iter())
            .chain(&found.volume_notes())
            .chain(&found.app.notes())
        {
            let note = format!("note: {note}");
            if is_new(&note) {
                terminal.note(&note);
            }
        }
    }
    for warning in (parsed.warnings.iter()).filter(|warning| is_new(&warning.to_string())) {
        terminal.note(&format!(
            "{} {warning}",
            terminal.stderr_paint().busy("warning:")
        ));
    }
    Ok((
        DeployRequest {
            spec: parsed.spec,
            source: Some(source.text.clone()),
            if_revision: None,
            if_plan: None,
            unsaid: parsed.inherited,
            file: Some(source.identity()),
            volume_sources: source.volume_sources(),
            compose: source.compose_source(),
        },
        SourceDirs {
            base: source.base_dir.clone(),
            built: parsed.sources,
            secrets: source.secrets.clone(),
        },
    ))
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// The server pulls every tag first.
    pulls: bool,
    accepts_breaking: bool,
}

/// Deploys a request and follows it.
pub(super) async fn deploy(
    session: &Session,
    request: &DeployRequest,
    limit: Option<Duration>,
    to_prune: &[WorkloadKey],
    Options {
        pulls,
        accepts_breaking,
    }: Options,
) -> Result<(), Failure> {
    let ProjectSpec {
        project,
        environment,
        workloads,
    } = &request.spec;
    let headline = format!("cannot deploy {project} to {environment}");
    let mut query = Vec::from_iter(pulls.then(|| ("newest", "true".to_owned())));
    query.extend(accepts_breaking.then(|| ("rehearsal", "accept_breaking".to_owned())));
    let response = deploy_request::send(session, &query, request, &headline).await?;
    let mut unchanged = response
        .value
        .unchanged
        .iter()
        .filter_map(|key| workloads.get(&key.workload));
    if !pulls && unchanged.any(stack_update::is_unchecked) {
        session
            .terminal
            .note("the registry was not checked for newer images; add --pull to update them");
    }
    prune::note_rename(&session.terminal, request, &response.value);
    let follow = Box::pin(follow_and_report(
        session,
        response.value.clone(),
        limit,
        response.request_id.as_deref(),
    ));
    Box::pin(prune::stop_blockers_during(
        session,
        request,
        &response.value,
        to_prune,
        follow,
    ))
    .await?;
    prune::remove(session, &response.value, to_prune).await
}

/// Follows the deployments that a request started, then prints their endpoints. Without a `limit`, only prints what was
/// started.
pub async fn follow_and_report(
    session: &Session,
    response: DeployResponse,
    limit: Option<Duration>,
    request_id: Option<&str>,
) -> Result<(), Failure> {
    for (workload, report) in &response.reports {
        change_report::announce(&session.terminal, workload, report);
    }
    if response.reports.values().any(site_warnings::adds_gate) {
        site_warnings::down_nodes(session).await;
    }
    Box::pin(follow_with_document(
        session,
        response,
        limit,
        request_id,
        DeployResponse::clone,
    ))
    .await
}

/// Follows the deployments. With `--json`, prints the `document` of their last known states.
pub async fn follow_with_document<D: Serialize>(
    session: &Session,
    mut response: DeployResponse,
    limit: Option<Duration>,
    request_id: Option<&str>,
    document: impl FnOnce(&DeployResponse) -> D,
) -> Result<(), Failure> {
    let Some(limit) = limit else {
        return print_started(session, &response, &document(&response));
    };
    // An unchanged workload may still have an earlier deployment in progress.
    let mut deployments = response.deployments.clone();
    let mut unchanged = Vec::new();
    for key in &response.unchanged {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], "cannot follow the deployment")
            .await?
            .value;
        match workload
            .deployment
            .filter(|deployment| !deployment.phase.is_final())
        {
            Some(deployment) => {
                session.terminal.note(&format!(
                    "{key}: already up to date; following its deployment in progress"
                ));
                deployments.push(deployment);
            }
            None => unchanged.push(key.clone()),
        }
    }
    let (last_seen, outcome) = wait_for_deployments(
        session,
        deployments,
        &unchanged,
        response.index,
        limit,
        request_id,
    )
    .await;
    for deployment in &mut response.deployments {
        if let Some(end) = last_seen.iter().find(|end| end.id == deployment.id) {
            *deployment = end.clone();
        }
    }
    if session.terminal.json {
        session.terminal.json_document(&document(&response))?;
    }
    outcome?;
    if !session.terminal.json {
        let mut keys: Vec<WorkloadKey> = response
            .deployments
            .iter()
            .map(|d| d.key.clone())
            .chain(response.unchanged)
            .collect();
        keys.sort();
        print_endpoints(session, &keys).await?;
    }
    Ok(())
}

/// Prints the deployments that were started, for `--no-wait`.
fn print_started(
    session: &Session,
    response: &DeployResponse,
    document: &impl Serialize,
) -> Result<(), Failure> {
    for key in &response.unchanged {
        session.terminal.note(&format!("{key}: already up to date"));
    }
    if session.terminal.json {
        session.terminal.json_document(document)?;
        return Ok(());
    }
    for deployment in &response.deployments {
        session
            .terminal
            .line(&format!("{} {}", deployment.key, deployment.id))?;
    }
    session.print_resume_hint(&response.deployments);
    Ok(())
}

/// Waits for the deployments to end, prints every error and then a summary of all workloads, and returns the last known
/// states. The returned failure only carries the exit code.
pub(super) async fn wait_for_deployments(
    session: &Session,
    deployments: Vec<Deployment>,
    unchanged: &[WorkloadKey],
    index: u64,
    limit: Duration,
    request_id: Option<&str>,
) -> (Vec<Deployment>, Result<(), Failure>) {
    let terminal = &session.terminal;
    let deadline = tokio::time::Instant::now() + limit;
    let (mut states, followed) = follow::follow(session, deployments, index, Some(limit)).await;
    follow::print_rehearsals(session, &states);
    let deadline = deploy_jobs::watch_deadline(session, deadline);
    let mut failures = Vec::new();
    let mut unhealthy = Vec::new();
    let mut failed: Vec<FailedDeployment> = Vec::new();
    // Fetching the logs of failed replicas would delay the exit after Ctrl-C.
    if !followed
        .as_ref()
        .is_err_and(|failure| failure.exit == Exit::Interrupted)
    {
        deploy_check::refresh_waiting(session, &mut states).await;
        for progress in states
            .values_mut()
            .filter(|progress| progress.deployment.is_settled())
        {
            let mut checked = deploy_check::check_workload(session, progress).await;
            if checked.is_ok() {
                failed.extend(FailedDeployment::examine(&session.client, progress).await);
            }
            if checked.is_ok() && progress.deployment.phase == DeploymentPhase::Succeeded {
                let key = &progress.deployment.key;
                checked = deploy_check::check_job(session, key, true, deadline).await;
            }
            if let Err(failure) = checked {
                if progress.deployment.phase == DeploymentPhase::Succeeded
                    && failure.exit == Exit::DeploymentFailed
                {
                    unhealthy.push(progress.deployment.key.clone());
                }
                failures.push(failure);
            }
        }
        let deployed: Vec<_> = states
            .values()
            .map(|progress| progress.deployment.clone())
            .collect();
        for key in unchanged.iter().filter(|_| followed.is_ok()) {
            let mut checked = deploy_check::check_unchanged(session, key, &deployed).await;
            if checked.is_ok() {
                checked = deploy_check::check_job(session, key, false, deadline).await;
            }
            if let Err(failure) = checked {
                if failure.exit == Exit::DeploymentFailed {
                    unhealthy.push(key.clone());
                }
                failures.push(failure);
            }
        }
    }
    let told = failed.len();
    failures.extend(deploy_failure::report(failed, &unhealthy, request_id));
    failures.extend(followed.err());
    for failure in &failures {
        failure.print(terminal);
    }
    let last_seen: Vec<Deployment> = states
        .into_values()
        .map(|progress| progress.deployment)
        .collect();
    // If every workload has failed, the errors have said all that the summary would.
    if told < last_seen.len() + unchanged.len() {
        if !failures.is_empty() {
            terminal.note("");
        }
        for line in summary_lines(&last_seen, unchanged, &unhealthy, terminal.stderr_paint()) {
            terminal.note_paragraph(&line);
        }
    }
    let mut outcome = Ok(());
    for deployment in last_seen
        .iter()
        .filter(|deployment| deployment.is_settled() && deployment.phase.is_forward())
    {
        session.print_next_step(deployment);
        outcome = session.unfinished();
    }
    // Neither a job that is still running nor a deployment that was cancelled with its unit may hide a failure.
    let worst = failures.iter().max_by_key(|failure| {
        let is_running_job = failure.exit == Exit::TimedOut && session.waits_for_jobs();
        (!is_running_job, failure.exit != Exit::Conflict)
    });
    (
        last_seen,
        worst.map_or(outcome, |failure| Err(Failure::quiet(failure.exit))),
    )
}

/// Prints the URLs or endpoints of the workloads. Private ports go to standard error, because this machine cannot
/// connect to them.
async fn print_endpoints(session: &Session, keys: &[WorkloadKey]) -> Result<(), Failure> {
    for key in keys {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], "cannot read the endpoints")
            .await?
            .value;
        for endpoint in endpoints::public(&workload) {
            session.terminal.line(&format!("{key} {endpoint}"))?;
        }
        let private = endpoints::private(&workload);
        if private.is_empty() {
            continue;
        }
        let path = format!("{}/allocations", target::path(key));
        let replicas = session
            .client
            .list::<Allocation>(&path, &[], "cannot read the endpoints")
            .await?;
        let privacy = endpoints::privacy(&replicas.items);
        for endpoint in private {
            session
                .terminal
                .note(&format!("{key} {endpoint} ({privacy})"));
        }
    }
    Ok(())
}

async fn resume(session: &Session, ids: &[IdArg], limit: Option<Duration>) -> Result<(), Failure> {
    let mut deployments = Vec::new();
    let mut index = 0;
    for id in ids {
        let id = id.resolve(&session.client, "deployments").await?;
        let response = session
            .client
            .get::<Deployment>(
                &format!("/v1/deployments/{id}"),
                &[],
                &format!("cannot follow deployment {id}"),
            )
            .await?;
        index = response.index.unwrap_or(index).max(index);
        deployments.push(response.value);
    }
    let keys: Vec<WorkloadKey> = deployments
        .iter()
        .map(|deployment| deployment.key.clone())
        .collect();
    let limit = limit.unwrap_or(crate::flags::WAIT_DEFAULT);
    let (last_seen, outcome) =
        wait_for_deployments(session, deployments, &[], index, limit, None).await;
    if session.terminal.json {
        session.terminal.json_document(&DeployResponse {
            deployments: last_seen,
            index,
            ..DeployResponse::default()
        })?;
    }
    outcome?;
    if !session.terminal.json {
        print_endpoints(session, &keys).await?;
    }
    Ok(())
}
