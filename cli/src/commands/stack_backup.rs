//! `optimus stack backup` and `optimus stack restore`: run the backups or restores of all workloads of an environment.

use std::fmt::Display;
use std::time::Duration;

use optimus_api_types::v1::{
    BackupRunResponse, CreateBackupRequest, PlannedRestore, RecoveryPoint, RestoreRequest, Stack,
    StackActionResponse, StackRestorePlan, StackRestoreStep, StartStackRequest, StopStackRequest,
    Workload,
};
use optimus_common::backup::WalReplayEnd;
use optimus_common::spec::{Kind, MountSource, WorkloadSpec};
use optimus_common::text::counted;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use serde::Serialize;
use serde_json::json;

use super::backup::{
    check_replay, parse_point_in_time, preview_restore, start_and_wait, wait_for_run,
    warn_of_incomplete_restore,
};
use super::stack::{StackArgs, Target, check_reachable, join};
use crate::client::change::Change;
use crate::client::target::path;
use crate::flags::GlobalArgs;
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{Terminal, now};

#[derive(Debug, clap::Args)]
#[command(mut_arg("no_wait", |arg| arg.hide(true)))]
pub struct RestoreArgs {
    #[command(flatten)]
    target: StackArgs,
    /// Point in time to restore, from the newest backups before it: `2h` (ago), `2026-05-04 12:30`, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    at: Option<Timestamp>,
    /// Show what would be restored without restoring it
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// A workload of the stack.
struct Member {
    key: WorkloadKey,
    spec: WorkloadSpec,
    /// Whether it is a service that has exited successfully.
    is_completed: bool,
}

/// The restore of one workload's backup.
struct Restore {
    key: WorkloadKey,
    step: StackRestoreStep,
    backup: RecoveryPoint,
    /// The preview of the WAL replay.
    reached: Option<WalReplayEnd>,
}

impl Restore {
    fn request(&self, at: Option<Timestamp>) -> RestoreRequest {
        let at = at.filter(|_| self.backup.continuous);
        RestoreRequest {
            paths: self.step.paths.clone(),
            backup: (at.is_none() || self.backup.original_id.is_some())
                .then(|| self.backup.id.clone()),
            at,
            ..RestoreRequest::default()
        }
    }
}

/// Resolves the stack. Its session prints no JSON, because the command prints one document for all workloads.
async fn open(
    args: &StackArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(Target, Stack, Vec<Member>), Failure> {
    let mut target = Target::resolve(args, global, terminal).await?;
    target.session.terminal.json = false;
    let stack = target.get().await?;
    let mut members = Vec::new();
    for workload in stack.workloads.iter().filter(|workload| !workload.removing) {
        let key = target.key(&workload.name);
        let headline = format!("cannot read {key}");
        let found = target
            .session
            .client
            .get::<Workload>(&path(&key), &[], &headline)
            .await?;
        let spec = WorkloadSpec::clone(&found.value.spec);
        members.push(Member {
            key,
            spec,
            is_completed: found.value.completed,
        });
    }
    Ok((target, stack, members))
}

/// Names the data that no backup of a workload contains.
fn warn_of_local_data(terminal: &Terminal, stack: &Stack, members: &[Member]) {
    let mut local = stack.engine_volumes.clone();
    for Member { spec, .. } in members {
        let mounts = spec.container().into_iter().flat_map(|found| &found.mounts);
        for mount in mounts.filter(|mount| !mount.read_only) {
            if let MountSource::Path(path) = &mount.source
                && !optimus_common::spec::is_engine_socket(path)
                && spec
                    .backup
                    .as_ref()
                    .is_none_or(|policy| !policy.directories.contains(path))
                && !local.contains(path)
            {
                local.push(path.clone());
            }
        }
    }
    if !local.is_empty() {
        let text = "backups do not contain these host paths and engine volumes";
        warn(terminal, &format!("{text}: {}", join(&local)));
    }
}

pub(super) async fn back_up(
    args: &StackArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let (target, stack, members) = open(args, global, terminal).await?;
    warn_of_local_data(&terminal, &stack, &members);
    let is_of_service = |volume: &Name| {
        let mut services = members
            .iter()
            .filter(|member| member.spec.kind != Kind::Job);
        services.any(|member| member.spec.placement.volumes.contains(volume))
    };
    let has_data = |member: &&Member| {
        let mut volumes = member.spec.placement.volumes.iter();
        (member.spec.backup.as_ref())
            .is_some_and(|policy| policy.dump.is_some() || !policy.directories.is_empty())
            || volumes.any(|volume| member.spec.kind != Kind::Job || !is_of_service(volume))
    };
    // All are requested first, so that they are close in time and continue after Ctrl-C.
    let mut requested = Vec::new();
    for Member { key, .. } in members.iter().filter(has_data) {
        let url = format!("{}:backup", path(key));
        let headline = format!("cannot back up {key}");
        let request = CreateBackupRequest::default();
        let response = target
            .session
            .client
            .post::<BackupRunResponse>(&url, &request, &headline)
            .await;
        requested.push((key, response.map(|response| response.value)));
    }
    if requested.is_empty() {
        return Err(Failure::new(
            Exit::Conflict,
            format!("{target} has no volumes to back up"),
        ));
    }
    let mut items = Vec::new();
    let mut failed = Vec::new();
    let mut exit = Exit::Failed;
    let mut awaits_restore = false;
    for (key, response) in requested {
        awaits_restore |= warn_of_incomplete_restore(&target.session, key).await;
        let outcome = match response {
            Ok(response) => wait_for_run(&target.session, key, response, &args.wait).await,
            Err(failure) => Err(failure),
        };
        items.push(json!({ "workload": key.to_string(), "failed": outcome.is_err() }));
        match outcome {
            Ok(()) => {}
            Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
            Err(failure) => {
                failure.print(&terminal);
                exit = failure.exit;
                failed.push(&key.workload);
            }
        }
    }
    if terminal.json {
        terminal.json_document(&json!({ "items": items }))?;
    }
    if !failed.is_empty() {
        return Err(
            Failure::new(exit, format!("the backup of {target} is incomplete"))
                .because(format!("without a usable backup: {}", join(failed))),
        );
    }
    if args.wait.limit().is_some() {
        let count = counted(items.len(), "workload");
        let advice = match awaits_restore {
            true => "these backups have the data of an incomplete restore".to_owned(),
            false => format!("restore them with `optimus stack restore {target} --at TIME`"),
        };
        terminal.note(&format!("backed up {count} of {target}; {advice}"));
    }
    Ok(())
}

/// Previews each step of the server's plan, so that one which would fail is found before anything stops.
async fn preview(target: &Target, at: Option<Timestamp>) -> Result<Vec<Restore>, Failure> {
    let client = &target.session.client;
    let headline = refusal(target);
    let query = Vec::from_iter(at.map(|at| ("at", at.to_string())));
    let url = target.path("stack/restore-plan");
    let plan = client
        .get::<StackRestorePlan>(&url, &query, &headline)
        .await?
        .value;
    let (mut restores, mut causes) = (Vec::new(), Vec::new());
    for step in plan.steps {
        let key = target.key(&step.workload);
        let request = RestoreRequest {
            at,
            paths: step.paths.clone(),
            ..RestoreRequest::default()
        };
        let planned = preview_restore(&target.session, &key, &request).await?;
        let (obstacles, warnings) = planned.obstacles_and_warnings();
        let name = &step.workload;
        causes.extend(obstacles.iter().map(|cause| format!("{name}: {cause}")));
        for warning in warnings {
            warn(&target.session.terminal, &format!("{name}: {warning}"));
        }
        if let Some((reached, at)) = planned.reached.as_ref().zip(at)
            && reached.gap_before(at).is_some()
        {
            let latest = reached.last.unwrap_or(planned.backup.at) + Span(1);
            causes.push(format!(
                "{name}: the WAL has a gap: {reached}; pass `--at {latest}` to restore everything before it"
            ));
        }
        let backup = RecoveryPoint {
            volumes: step.volumes.clone(),
            ..planned.backup
        };
        restores.push(Restore {
            key,
            step,
            backup,
            reached: planned.reached,
        });
    }
    if !causes.is_empty() {
        let mut failure = Failure::new(Exit::Conflict, headline);
        failure.causes = causes;
        let has_wal = restores.iter().any(|restore| restore.backup.continuous);
        failure.hint = match plan.before_incomplete_restore {
            _ if at.is_some() => None,
            Some(sound) => Some(format!(
                "`--at {sound}` restores the last backups before the incomplete restore"
            )),
            None => has_wal.then(|| {
                "pass the time to return to with `--at`, or `--at 0s` for the latest state".into()
            }),
        };
        return Err(failure);
    }
    // The server would refuse the others only because the stack still runs, or does not run yet.
    for restore in (restores.iter()).filter(|found| !found.step.removed && !found.step.dump) {
        let url = format!("{}:restore", path(&restore.key));
        dry_run(target, &url, &restore.request(at), &refusal(&restore.key)).await?;
    }
    Ok(restores)
}

fn refusal(subject: impl Display) -> String {
    format!("cannot restore {subject}, so nothing was changed")
}

async fn dry_run(
    target: &Target,
    url: &str,
    body: &(impl Serialize + Sync),
    headline: &str,
) -> Result<(), Failure> {
    let (client, query) = (&target.session.client, [("dry_run", "true".to_owned())]);
    let response = client.post_query::<serde_json::Value>(url, &query, body, headline);
    response.await.map(drop)
}

async fn run_restore(
    target: &Target,
    restore: &Restore,
    args: &RestoreArgs,
) -> Result<(), Failure> {
    let (key, request) = (&restore.key, restore.request(args.at));
    let result = start_and_wait(&target.session, key, &request, &args.target.wait).await?;
    check_replay(key, restore.reached.as_ref(), result.as_ref())
}

/// Starts the workloads that ran before the restore. Their endpoints are left out, because standard output may be JSON.
async fn start(target: &Target, workloads: &[&Name], limit: Duration) -> Result<(), Failure> {
    let request = StartStackRequest {
        workloads: workloads.iter().copied().cloned().collect(),
    };
    if request.workloads.is_empty() {
        return Ok(());
    }
    let headline = format!("restored {target}, but cannot start it");
    let started = Change::post(&target.path("stack:start"), &headline)
        .send::<StackActionResponse>(&target.session, &request)
        .await?
        .value;
    let (_, outcome) = Box::pin(crate::client::deploy_wait::wait_for_deployments(
        &target.session,
        started.deployments,
        &[],
        started.index,
        limit,
        None,
    ))
    .await;
    outcome
}

pub(super) async fn restore(
    args: &RestoreArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let wait = &args.target.wait;
    let limit = wait.limit().ok_or_else(|| {
        Failure::usage("--no-wait cannot be used, because this command runs several steps")
    })?;
    let (mut target, stack, members) = open(&args.target, global, terminal).await?;
    target.session.is_restoring = true;
    if members.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("{target} has no workloads to restore"),
        )
        .hint("deploy it first, and then restore with `--at` and a time before its removal"));
    }
    // Otherwise the stack would stop, and then wait in vain for those replicas to end.
    check_reachable(&stack.workloads).map_err(|failure| failure.context(refusal(&target)))?;
    let restores = preview(&target, args.at).await?;
    if restores.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("{target} has no backup for that time"),
        )
        .hint("`optimus backup` lists the backups"));
    }
    for Restore { step, backup, .. } in &restores {
        let volumes = backup.volumes.iter().map(ToString::to_string);
        let data = match step.dump {
            true => "a dump".to_owned(),
            false => join(volumes.chain(backup.directories.iter().cloned())),
        };
        let (name, time, age) = (&step.workload, local_time(backup.at), ago(backup.at, now()));
        terminal.note(&format!("{name}: {data}, as of {time} ({age})"));
    }
    let is_left_out = |volume: &&Name| {
        let users =
            || (members.iter()).filter(|member| member.spec.placement.volumes.contains(volume));
        users().next().is_some()
            && !(restores.iter()).any(|Restore { key, step, .. }| {
                step.volumes.contains(volume) || (step.dump && users().any(|user| user.key == *key))
            })
    };
    let left_out: Vec<&Name> = stack.volumes.iter().filter(is_left_out).collect();
    if !left_out.is_empty() {
        let text = "these volumes have no backup for that time, and will keep their data";
        warn(&terminal, &format!("{text}: {}", join(&left_out)));
    }
    warn_of_local_data(&terminal, &stack, &members);
    // An exited service would repeat its work on the restored data.
    let (exited, resumed): (Vec<&Name>, Vec<&Name>) = stack
        .workloads
        .iter()
        .filter(|workload| (!workload.stopped || workload.suspended) && !workload.removing)
        .map(|workload| &workload.name)
        .partition(|name| {
            let is_exited = |member: &Member| member.is_completed && member.key.workload == **name;
            members.iter().any(is_exited)
        });
    check_loaders_run(&restores, &resumed)?;
    if !exited.is_empty() {
        terminal.note(&format!(
            "these services have exited, and will stay stopped: {}",
            join(&exited)
        ));
    }
    let repeated: Vec<&Name> = (members
        .iter()
        .filter(|member| member.spec.kind == Kind::Job))
    .map(|job| &job.key.workload)
    .filter(|name| (members.iter()).any(|other| other.spec.update.after.contains(name)))
    .collect();
    if !repeated.is_empty() {
        terminal.note(&format!(
            "these jobs will run on the restored data, because services wait for them: {}",
            join(&repeated)
        ));
    }
    if !args.dry_run {
        let warning = format!(
            "This will stop {target} and replace its data with these backups. The current data is kept for a day, and then until the next restore."
        );
        confirm_required(&terminal, args.yes, &warning)?;
        apply(&target, &resumed, &restores, args, limit).await?;
        terminal.note(&format!("restored {target}"));
        if resumed.is_empty() {
            terminal.note(&format!(
                "it stays stopped; start it with `optimus stack start {target}`"
            ));
        }
    }
    if terminal.json {
        let item = |Restore { key, backup, .. }: &Restore| json!({ "workload": key.to_string(), "backup": backup });
        let items: Vec<_> = restores.iter().map(item).collect();
        terminal.json_document(&json!({ "items": items, "not_restored": left_out }))?;
    }
    Ok(())
}

/// Fails if a dump belongs to a service that will not be started, and so could not load it.
fn check_loaders_run(restores: &[Restore], resumed: &[&Name]) -> Result<(), Failure> {
    match restores
        .iter()
        .find(|Restore { step, .. }| step.dump && !resumed.contains(&&step.workload))
    {
        Some(Restore { key, .. }) => Err(Failure::new(Exit::Conflict, refusal(key))
            .because("it is stopped, and only a running service can load a dump")
            .hint(format!(
                "start it with `optimus restart {key}`, and run this command again"
            ))),
        None => Ok(()),
    }
}

/// Turns Ctrl-C into a failure, so that the command can say which steps it leaves undone.
async fn until_interrupted(
    steps: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::quiet(Exit::Interrupted)),
        result = steps => result,
    }
}

/// Replaces the data while nothing runs, so that no service sees a mix of old and new data.
async fn apply(
    target: &Target,
    resumed: &[&Name],
    restores: &[Restore],
    args: &RestoreArgs,
    limit: Duration,
) -> Result<(), Failure> {
    // A missing permission must end the command before it has stopped anything.
    let first = (restores.first()).map(|restore| format!("{}:restore", path(&restore.key)));
    for url in first.into_iter().chain([target.path("stack:start")]) {
        if let Err(failure) = dry_run(target, &url, &json!({}), &refusal(target)).await
            && failure.exit == Exit::Denied
        {
            return Err(failure);
        }
    }
    let planned = restores
        .iter()
        .map(|Restore { key, backup, .. }| PlannedRestore {
            workload: key.workload.clone(),
            backup: backup.id.clone(),
            at: args.at,
        });
    let request = StopStackRequest {
        suspend: true,
        restores: planned.collect(),
    };
    let headline = refusal(target);
    let client = &target.session.client;
    let stopped = client
        .post::<StackActionResponse>(&target.path("stack:stop"), &request, &headline)
        .await?;
    let replaced = async {
        target.wait_until_ended(false, limit).await?;
        for restore in restores.iter().filter(|restore| !restore.step.dump) {
            run_restore(target, restore, args).await?;
        }
        Ok::<(), Failure>(())
    };
    if let Err(failure) = until_interrupted(replaced).await {
        let next = format!(
            "the restore of {target} is incomplete, so its workloads are not started; run this command again, or `optimus stack start {target}`"
        );
        warn(&target.session.terminal, &next);
        return Err(failure);
    }
    let current = target.get().await?.workloads;
    let is_suspended = |name: &Name| {
        current
            .iter()
            .any(|workload| workload.name == *name && workload.suspended)
    };
    let (taken_over, resumed): (Vec<&Name>, Vec<&Name>) = resumed
        .iter()
        .partition(|name| stopped.value.suspended.contains(name) && !is_suspended(name));
    if !taken_over.is_empty() {
        let message = format!(
            "another command has stopped or started these workloads, so they are left as they are: {}",
            join(&taken_over)
        );
        warn(&target.session.terminal, &message);
    }
    let mut dumps: Vec<&Restore> = restores
        .iter()
        .filter(|restore| restore.step.dump)
        .collect();
    let finished = async {
        start(target, &resumed, limit).await?;
        while let Some(restore) = dumps.first() {
            run_restore(target, restore, args).await?;
            dumps.remove(0);
        }
        Ok(())
    };
    let result = until_interrupted(finished).await;
    if !dumps.is_empty() {
        let commands = dumps.iter().map(|Restore { key, backup, .. }| {
            format!("`optimus backup restore {key} --backup {:.8}`", backup.id)
        });
        let message = format!(
            "the restore of {target} is incomplete, because the dump of {} has not been loaded; a load that is running continues, and `optimus backup` shows it; otherwise start the services with `optimus stack start {target}`, and then run {}",
            join(dumps.iter().map(|restore| &restore.key.workload)),
            join(commands)
        );
        warn(&target.session.terminal, &message);
    }
    result
}
