//! `optimus stack backup` and `optimus stack restore`: run the backups or restores of all workloads of an environment.

use std::time::Duration;

use optimus_api_types::v1::{
    BackupRunResponse, CreateBackupRequest, PlannedRestore, RecoveryPoint, RestorePreview,
    RestoreRequest, Stack, StackActionResponse, StartStackRequest, StopStackRequest, Workload,
    WorkloadBackups,
};
use optimus_common::backup::{RESTORE_WILL_FAIL, WalReplayEnd};
use optimus_common::spec::{Kind, MountSource, WorkloadSpec};
use optimus_common::text::counted;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use serde_json::json;

use super::backup::{
    check_replay, last_sound_time, parse_point_in_time, preview_restore, wait_for_result,
    wait_for_run, warn_of_incomplete_restore,
};
use super::stack::{StackArgs, Target, join};
use crate::client::target::path;
use crate::flags::{GlobalArgs, WaitArgs};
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
    /// Whether only its backups are left. `spec` is then that of the workload which now has its volumes.
    is_removed: bool,
    /// Whether it is a service that has exited successfully.
    is_completed: bool,
}

/// The restore of one workload's backup.
struct Restore<'m> {
    member: &'m Member,
    backup: RecoveryPoint,
    /// The preview of the WAL replay.
    reached: Option<WalReplayEnd>,
}

impl Restore<'_> {
    /// Returns whether the backup has a volume that its workload no longer mounts.
    fn has_moved_volume(&self) -> bool {
        !self.member.uses_dump()
            && self
                .backup
                .volumes
                .iter()
                .any(|volume| !self.member.mounts(volume))
    }

    fn request(&self, at: Option<Timestamp>) -> RestoreRequest {
        let at = at.filter(|_| self.backup.continuous);
        // The server replaces another workload's volume only if the request names it.
        let named = self
            .backup
            .volumes
            .iter()
            .filter(|_| self.has_moved_volume() || self.member.is_removed);
        RestoreRequest {
            paths: named.map(|volume| format!("/{volume}")).collect(),
            backup: (at.is_none() || self.backup.copy_of.is_some()).then(|| self.backup.id.clone()),
            at,
            ..RestoreRequest::default()
        }
    }
}

impl Member {
    fn mounts(&self, volume: &Name) -> bool {
        self.spec.placement.volumes.contains(volume)
    }

    /// Ranks the users of a volume. Only the workload that a backup belongs to was frozen for it, so a database is
    /// preferred to a writer, and a writer to a reader.
    fn rank(&self) -> (bool, bool) {
        let spec = &self.spec;
        let mounts = spec.mounted_volumes(&self.key.workload);
        let only_writes = mounts.iter().all(|mount| !mount.read_only);
        let is_database = spec.database.is_some() || spec.database_image().is_some();
        (only_writes, is_database)
    }

    /// Returns whether the backup is a dump, which a running replica must load.
    fn uses_dump(&self) -> bool {
        self.spec
            .backup
            .as_ref()
            .is_some_and(|policy| policy.dump.is_some())
    }

    /// Returns whether the backup has data that is in no volume.
    fn has_own_data(&self) -> bool {
        self.uses_dump()
            || self
                .spec
                .backup
                .as_ref()
                .is_some_and(|policy| !policy.directories.is_empty())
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
        let key = WorkloadKey {
            project: target.project.clone(),
            environment: target.environment.clone(),
            workload: workload.name.clone(),
        };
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
            is_removed: false,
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
        warn(
            terminal,
            &format!(
                "backups do not contain these host paths and engine volumes: {}",
                join(&local)
            ),
        );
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
        member.has_own_data()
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
            false => format!("restore them with `optimus stack restore {target}`"),
        };
        terminal.note(&format!("backed up {count} of {target}; {advice}"));
    }
    Ok(())
}

/// Returns the backups to restore, in order. Of several backups of one volume, the last is the most trustworthy.
/// A removed workload ranks just below the one that now has its volumes, even if its backup is newer.
fn select(mut restores: Vec<Restore<'_>>) -> Vec<Restore<'_>> {
    restores.sort_by_key(|restore| {
        let is_owner = !restore.member.is_removed && !restore.has_moved_volume();
        std::cmp::Reverse((restore.member.rank(), is_owner, restore.backup.at))
    });
    let mut covered: Vec<Name> = Vec::new();
    let mut selected = Vec::new();
    for restore in restores {
        let volumes = &restore.backup.volumes;
        if restore.member.has_own_data() || volumes.iter().any(|volume| !covered.contains(volume)) {
            covered.extend(volumes.iter().cloned());
            selected.push(restore);
        }
    }
    selected.reverse();
    selected
}

/// Returns the workloads whose backups a restore can use. These include a workload's earlier names.
async fn with_backups(target: &Target, members: &[Member]) -> Result<Vec<Member>, Failure> {
    let client = &target.session.client;
    let query = [
        ("project", target.project.to_string()),
        ("environment", target.environment.to_string()),
    ];
    let rows = client
        .list::<WorkloadBackups>("/v1/backups", &query, "cannot list the backups")
        .await?
        .items;
    let heir = |row: &WorkloadBackups| {
        let volumes = &row.newest.as_ref()?.volumes;
        let users = members.iter().filter(|member| {
            let mounted = &member.spec.placement.volumes;
            !member.has_own_data() && volumes.iter().any(|volume| mounted.contains(volume))
        });
        // A renamed service keeps only its named volumes.
        users.max_by_key(|member| {
            let inherited = volumes.iter().filter(|volume| member.mounts(volume));
            (inherited.count(), member.rank())
        })
    };
    let source = |row: &WorkloadBackups| {
        let own = members.iter().find(|member| member.key == row.key);
        Some(Member {
            key: row.key.clone(),
            spec: own.or_else(|| heir(row))?.spec.clone(),
            is_removed: own.is_none(),
            is_completed: false,
        })
    };
    Ok(rows
        .iter()
        .filter(|row| row.count > 0)
        .filter_map(source)
        .collect())
}

/// Previews the restore of those volumes in a workload's backup that any of `members` mounts. `None` if there are none.
async fn preview_member(
    target: &Target,
    member: &Member,
    members: &[Member],
    at: Option<Timestamp>,
) -> Result<Option<RestorePreview>, Failure> {
    let (session, key) = (&target.session, &member.key);
    let mut request = RestoreRequest {
        at,
        ..RestoreRequest::default()
    };
    let mut response = preview_restore(session, key, &request).await;
    let backup = match &response {
        Ok(planned) => Some(planned.backup.clone()),
        // The workload's backups are all newer.
        Err(failure) if failure.exit == Exit::NotFound && at.is_some() => return Ok(None),
        // The workload may mount none of the backup's volumes.
        Err(failure) if failure.exit == Exit::Conflict => {
            let beside = RestoreRequest {
                beside: true,
                ..request.clone()
            };
            let found = preview_restore(session, key, &beside).await;
            found.ok().map(|planned| planned.backup)
        }
        Err(_) => None,
    };
    let restore = backup.map(|backup| Restore {
        member,
        backup,
        reached: None,
    });
    let Some(mut restore) = restore.filter(Restore::has_moved_volume) else {
        return Ok(Some(response?));
    };
    let volumes = &mut restore.backup.volumes;
    volumes.retain(|volume| match member.is_removed {
        true => member.mounts(volume),
        false => members.iter().any(|other| other.mounts(volume)),
    });
    if volumes.is_empty() && restore.backup.directories.is_empty() {
        return Ok(None);
    }
    if restore.has_moved_volume() || member.is_removed {
        request.paths = restore.request(at).paths;
        response = preview_restore(session, key, &request).await;
    }
    Ok(Some(RestorePreview {
        backup: restore.backup,
        ..response?
    }))
}

/// Previews each restore, so that one which would fail is found before anything stops.
async fn preview<'m>(
    target: &Target,
    sources: &'m [Member],
    members: &[Member],
    at: Option<Timestamp>,
) -> Result<Vec<Restore<'m>>, Failure> {
    let client = &target.session.client;
    let mut restores = Vec::new();
    let mut warnings = Vec::new();
    let mut removals = Vec::new();
    for member in sources {
        let Some(planned) = Box::pin(preview_member(target, member, members, at)).await? else {
            continue;
        };
        if let Some(warning) = planned.warning.as_ref().filter(|_| at.is_none()) {
            let origin = warning.split("; ").next().unwrap_or(warning);
            removals.push(format!("{}: {origin}", member.key.workload));
        }
        let gap = (planned.reached.as_ref().zip(at))
            .filter(|(reached, at)| reached.gap_before(*at).is_some());
        let gap = gap.map(|(reached, _)| {
            let latest = reached.last.unwrap_or(planned.backup.at) + Span(1);
            format!("{RESTORE_WILL_FAIL}the WAL has a gap: {reached}; pass `--at {latest}` to restore everything before it")
        });
        for warning in planned.warning.into_iter().chain(gap).chain(planned.loses) {
            warnings.push((&member.key, warning));
        }
        restores.push(Restore {
            member,
            backup: planned.backup,
            reached: planned.reached,
        });
    }
    if !removals.is_empty() {
        return Err(Failure::new(Exit::Conflict, "cannot restore the stack, because a volume was deleted")
            .because(removals.join("; "))
            .hint("choose its data with `--at`: a time before the first deletion, or `--at 0s` for the newest backups"));
    }
    let restores = select(restores);
    let keys: Vec<&WorkloadKey> = restores.iter().map(|restore| &restore.member.key).collect();
    let mut causes = Vec::new();
    for (key, warning) in warnings.iter().filter(|(key, _)| keys.contains(key)) {
        match warning.strip_prefix(RESTORE_WILL_FAIL) {
            Some(cause) => causes.push(format!("{}: {cause}", key.workload)),
            None => warn(
                &target.session.terminal,
                &format!("{}: {warning}", key.workload),
            ),
        }
    }
    if !causes.is_empty() {
        let mut failure = Failure::new(
            Exit::Conflict,
            format!("cannot restore {target}, so nothing was changed"),
        );
        failure.causes = causes;
        if at.is_none()
            && let Some(sound) = last_sound_time(&target.session, &keys).await?
        {
            failure = failure.hint(format!(
                "`--at {sound}` restores the last backups before the incomplete restore"
            ));
        }
        return Err(failure);
    }
    // The server would refuse the others only because the stack still runs, or does not run yet.
    let can_check =
        |restore: &&Restore<'_>| !restore.member.is_removed && !restore.member.uses_dump();
    for restore in restores.iter().filter(can_check) {
        let key = &restore.member.key;
        let url = format!("{}:restore", path(key));
        let dry_run = [("dry_run", "true".to_owned())];
        let headline = format!("cannot restore {key}, so nothing was changed");
        client
            .post_query::<serde_json::Value>(&url, &dry_run, &restore.request(at), &headline)
            .await?;
    }
    Ok(restores)
}

async fn run_restore(
    target: &Target,
    restore: &Restore<'_>,
    at: Option<Timestamp>,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let key = &restore.member.key;
    let request = restore.request(at);
    let url = format!("{}:restore", path(key));
    let headline = format!("cannot restore {key}");
    let response = target
        .session
        .client
        .post::<BackupRunResponse>(&url, &request, &headline)
        .await?;
    let result = wait_for_result(&target.session, key, response.value, wait).await?;
    check_replay(key, restore.reached.as_ref(), result.as_deref())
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
    let started = target
        .session
        .client
        .post::<StackActionResponse>(&target.path("stack:start"), &request, &headline)
        .await?
        .value;
    let (_, outcome) = Box::pin(super::deploy::wait_for_deployments(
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
    let sources = with_backups(&target, &members).await?;
    let restores = preview(&target, &sources, &members, args.at).await?;
    if restores.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("{target} has no backup for that time"),
        )
        .hint("`optimus backup` lists the backups"));
    }
    for Restore { member, backup, .. } in &restores {
        let data = backup
            .volumes
            .iter()
            .map(ToString::to_string)
            .chain(backup.directories.iter().cloned());
        let data = if member.uses_dump() {
            "a dump".to_owned()
        } else {
            join(data)
        };
        terminal.note(&format!(
            "{}: {data}, as of {} ({})",
            member.key.workload,
            local_time(backup.at),
            ago(backup.at, now())
        ));
    }
    let mut continuous = (restores.iter().filter(|restore| restore.backup.continuous))
        .map(|restore| &restore.member.key.workload)
        .peekable();
    if args.at.is_none() && continuous.peek().is_some() {
        let message = format!(
            "the archived changes of {} since these backups will not be replayed; pass `--at 0s` for the latest state",
            join(continuous)
        );
        warn(&terminal, &message);
    }
    let is_left_out = |volume: &&Name| {
        members
            .iter()
            .any(|member| member.spec.placement.volumes.contains(volume))
            && !restores.iter().any(|Restore { member, backup, .. }| {
                backup.volumes.contains(volume)
                    || (member.uses_dump() && member.spec.placement.volumes.contains(volume))
            })
    };
    let left_out: Vec<&Name> = stack.volumes.iter().filter(is_left_out).collect();
    if !left_out.is_empty() {
        warn(
            &terminal,
            &format!(
                "these volumes have no backup for that time, and will keep their data: {}",
                join(&left_out)
            ),
        );
    }
    warn_of_local_data(&terminal, &stack, &members);
    let is_awaited = |name: &&Name| {
        let mut others = members.iter();
        others.any(|other| other.spec.update.after.contains(name))
    };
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
    let jobs = members
        .iter()
        .filter(|member| member.spec.kind == Kind::Job);
    let repeated: Vec<&Name> = jobs
        .map(|job| &job.key.workload)
        .filter(is_awaited)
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
        let item = |Restore { member, backup, .. }: &Restore<'_>| json!({ "workload": member.key.to_string(), "backup": backup });
        let items: Vec<_> = restores.iter().map(item).collect();
        terminal.json_document(&json!({ "items": items, "not_restored": left_out }))?;
    }
    Ok(())
}

/// Fails if a dump belongs to a service that will not be started, and so could not load it.
fn check_loaders_run(restores: &[Restore<'_>], resumed: &[&Name]) -> Result<(), Failure> {
    let mut members = restores.iter().map(|restore| restore.member);
    match members.find(|member| member.uses_dump() && !resumed.contains(&&member.key.workload)) {
        Some(Member { key, .. }) => Err(Failure::new(
            Exit::Conflict,
            format!("cannot restore {key}, so nothing was changed"),
        )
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
    restores: &[Restore<'_>],
    args: &RestoreArgs,
    limit: Duration,
) -> Result<(), Failure> {
    let wait = &args.target.wait;
    // A missing permission must end the command before it has stopped anything.
    let dry_run = [("dry_run", "true".to_owned())];
    let checks = restores
        .iter()
        .map(|restore| format!("{}:restore", path(&restore.member.key)));
    for url in checks.take(1).chain([target.path("stack:start")]) {
        let headline = format!("cannot restore {target}");
        if let Err(failure) = target
            .session
            .client
            .post_query::<serde_json::Value>(&url, &dry_run, &json!({}), &headline)
            .await
            && failure.exit == Exit::Denied
        {
            return Err(failure);
        }
    }
    let planned = restores
        .iter()
        .map(|Restore { member, backup, .. }| PlannedRestore {
            workload: member.key.workload.clone(),
            backup: backup.id.clone(),
            at: args.at,
        });
    let request = StopStackRequest {
        suspend: true,
        restores: planned.collect(),
    };
    let headline = format!("cannot restore {target}, so nothing was changed");
    let client = &target.session.client;
    let stopped = client
        .post::<StackActionResponse>(&target.path("stack:stop"), &request, &headline)
        .await?;
    let replaced = async {
        target.wait_until_ended(false, limit).await?;
        for restore in restores
            .iter()
            .filter(|restore| !restore.member.uses_dump())
        {
            run_restore(target, restore, args.at, wait).await?;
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
    let mut dumps: Vec<&Restore<'_>> = restores
        .iter()
        .filter(|restore| restore.member.uses_dump())
        .collect();
    let finished = async {
        start(target, &resumed, limit).await?;
        while let Some(restore) = dumps.first() {
            run_restore(target, restore, args.at, wait).await?;
            dumps.remove(0);
        }
        Ok(())
    };
    let result = until_interrupted(finished).await;
    if !dumps.is_empty() {
        let commands = dumps.iter().map(|Restore { member, backup, .. }| {
            let key = &member.key;
            format!("`optimus backup restore {key} --backup {:.8}`", backup.id)
        });
        let message = format!(
            "the restore of {target} is incomplete, because the dump of {} has not been loaded; a load that is running continues, and `optimus backup` shows it; otherwise start the services with `optimus stack start {target}`, and then run {}",
            join(dumps.iter().map(|restore| &restore.member.key.workload)),
            join(commands)
        );
        warn(&target.session.terminal, &message);
    }
    result
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn member(name: &str, is_removed: bool) -> Member {
        let spec = json!({
            "kind": "service", "driver": "process", "run": {"argv": ["app"]}, "copies": 1, "ports": [],
            "resources": {"cpu": 0.5, "memory_request": 67108864, "memory_limit": 134217728, "pids": 512},
            "health": {}, "restart": {"delay": "1s", "delay_max": "1m", "reset_after": "10m"}, "stop": {"signal": "TERM", "grace": "10s"},
            "update": {"strategy": "rolling", "parallel": 1, "deadline": "5m", "min_ready": "0s"}, "logs": {"size": 10485760},
        });
        Member {
            key: WorkloadKey {
                project: Name::new("shop").unwrap(),
                environment: Name::new("dev").unwrap(),
                workload: Name::new(name).unwrap(),
            },
            spec: serde_json::from_value(spec).unwrap(),
            is_removed,
            is_completed: false,
        }
    }

    fn backup_of<'m>(member: &'m Member, at: Timestamp, volumes: &[&str]) -> Restore<'m> {
        let backup = json!({
            "id": "abcdef", "at": at, "node": "00000000-0000-0000-0000-000000000001", "node_name": "host-1",
            "volumes": volumes, "files": 1, "bytes": 1, "stored_bytes": 1,
        });
        Restore {
            member,
            backup: serde_json::from_value(backup).unwrap(),
            reached: None,
        }
    }

    #[test]
    fn request_names_the_volumes_only_if_one_has_moved() {
        let mut owner = member("owner", false);
        owner.spec.placement.volumes = vec![Name::new("d").unwrap()];
        let paths = |volumes: &[&str]| {
            backup_of(&owner, Timestamp(1_000), volumes)
                .request(None)
                .paths
        };
        assert!(paths(&["d"]).is_empty());
        assert_eq!(paths(&["d", "e"]), ["/d", "/e"]);
    }

    #[test]
    fn newer_backup_of_a_removed_service_does_not_overwrite_that_of_the_owner() {
        let mut owner = member("owner", false);
        owner.spec.placement.volumes = ["d", "e"].map(|name| Name::new(name).unwrap()).into();
        let removed = member("removed", true);
        let order = |volumes: &[&str]| -> Vec<String> {
            let selected = select(vec![
                backup_of(&owner, Timestamp(1_000), &["d", "e"]),
                backup_of(&removed, Timestamp(2_000), volumes),
            ]);
            selected
                .iter()
                .map(|restore| restore.member.key.workload.to_string())
                .collect()
        };
        assert_eq!(order(&["d"]), ["owner"]);
        assert_eq!(order(&["d", "f"]), ["removed", "owner"]);
    }
}
