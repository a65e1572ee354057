//! `optimus db upgrade`: starts a change of a database's version, and follows it. The cluster carries it out, so an
//! interrupted command only has to be run again.

use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    ActionResponse, Database, DatabaseUpgrade, DatabaseUpgradePhase, UpgradeDatabaseRequest,
    Workload,
};
use optimus_common::reason::code;
use optimus_common::{Span, WorkloadKey};

use super::{DatabaseArgs, fetch, path, rehearsal};
use crate::client::{Session, deploy_check, follow, target};
use crate::flags::{GlobalArgs, WaitArgs};
use crate::ui::confirm::{confirm_required, is_interactive};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The default wait for a major version, which covers the cluster's own deadlines.
const WAIT_DEFAULT: Duration = Duration::from_secs(3 * 24 * 3600);
/// How long the server may be unreachable before the wait ends.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    database: DatabaseArgs,
    /// The new major version of PostgreSQL [default: the newest minor release of the current version]
    #[arg(long, value_name = "VERSION", group = "change")]
    to: Option<String>,
    /// The image of the new major version, unless the database runs the default image
    #[arg(long, requires = "to")]
    image: Option<String>,
    /// Do not try the upgrade on a restored backup first
    #[arg(long, requires = "to")]
    no_rehearsal: bool,
    /// Only check and rehearse
    #[arg(long, requires = "to")]
    dry_run: bool,
    /// Cancel an upgrade in progress, or return to the old data and lose all later writes
    #[arg(long, group = "change")]
    revert: bool,
    /// Delete the data of the other major version, after which a revert is not possible
    #[arg(long, group = "change")]
    remove_old_data: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// One run of the command.
pub(super) struct Upgrader<'a> {
    pub session: &'a Session,
    pub wait: &'a WaitArgs,
    pub headline: String,
}

pub(super) fn in_progress(database: &Database) -> Option<&DatabaseUpgrade> {
    use DatabaseUpgradePhase::{Failed, Succeeded};
    let upgrade = database.upgrade.as_ref();
    upgrade.filter(|upgrade| !matches!(upgrade.phase, Succeeded | Failed))
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (session, database) = args.database.open(global, terminal, "upgrade").await?;
    let key = &database.key;
    let verb = if args.revert { "revert" } else { "upgrade" };
    let upgrader = Upgrader {
        session: &session,
        wait: &args.wait,
        headline: format!("cannot {verb} {key}"),
    };
    let is_same_change = |running: &DatabaseUpgrade| {
        !args.remove_old_data && !args.dry_run && args.to.iter().all(|to| *to == running.to)
    };
    match (in_progress(&database), &args.to) {
        _ if args.revert => upgrader.revert(&database, args.yes).await?,
        (Some(running), _) if is_same_change(running) => {
            terminal.note(&format!("{key}: following the change to {}", running.to));
            upgrader.finish(key).await?;
        }
        _ if args.remove_old_data => upgrader.remove_old_data(&database, args.yes).await?,
        (None, Some(to)) if *to == database.version && args.image.is_none() => {
            if args.wait.limit().is_some() {
                upgrader.follow_deployment(key).await?;
            }
            terminal.note(&format!("{key} already runs version {to}"));
        }
        (_, Some(to)) => upgrader.upgrade(&database, to, args).await?,
        (_, None) => upgrader.update(&database, args.yes).await?,
    }
    if terminal.json {
        terminal.json_document(&fetch(&session, key).await?)?;
    }
    Ok(())
}

impl Upgrader<'_> {
    async fn upgrade(&self, database: &Database, to: &str, args: &Args) -> Result<(), Failure> {
        let terminal = &self.session.terminal;
        let key = &database.key;
        let mut request = UpgradeDatabaseRequest {
            to: Some(to.to_owned()),
            image: args.image.clone(),
            rehearse: !args.no_rehearsal,
            ..UpgradeDatabaseRequest::default()
        };
        self.post(key, &request, true).await?;
        terminal.note(&format!("{key}: the checks have passed"));
        request.rehearse = false;
        let warning = |pause: &str| {
            format!(
                "This will move {key} from PostgreSQL {} to {to}. It will refuse all connections {pause}. \
                 Materialized views will be recomputed.",
                database.version
            )
        };
        let mut pause = "until its data has been copied".to_owned();
        // Without a terminal, refuse before the rehearsal. On a terminal, the prompt comes after it.
        if !is_interactive(terminal) {
            confirm_required(terminal, args.yes || args.dry_run, &warning(&pause))?;
        }
        if !args.no_rehearsal {
            let took = Span::secs(rehearsal::run(self, database, &request).await?.as_secs() + 1);
            pause = format!("for about {took}");
            terminal.note(&format!(
                "{key}: the rehearsal has succeeded; expect a pause of about {took}"
            ));
        }
        if args.dry_run {
            return Ok(());
        }
        confirm_required(terminal, args.yes, &warning(&pause))?;
        self.post(key, &request, false).await?;
        self.finish(key).await
    }

    async fn revert(&self, database: &Database, yes: bool) -> Result<(), Failure> {
        let key = &database.key;
        let request = UpgradeDatabaseRequest {
            revert: true,
            ..UpgradeDatabaseRequest::default()
        };
        self.post(key, &request, true).await?;
        // An upgrade in progress may end before the request arrives, so the warning applies to it too.
        let warning = format!(
            "This will return {key} to its data from before the upgrade. All writes since then will be lost."
        );
        confirm_required(&self.session.terminal, yes, &warning)?;
        self.post(key, &request, false).await?;
        let upgrade = fetch(self.session, key).await?.upgrade;
        let version = |text: &str| text.parse::<u32>().ok();
        if upgrade.is_some_and(|upgrade| version(&upgrade.to) < version(&upgrade.from)) {
            return self.finish(key).await;
        }
        if self.wait.limit().is_some() {
            self.follow_deployment(key).await?;
        }
        let note = format!("{key}: the upgrade was cancelled, and the data is unchanged");
        self.session.terminal.note(&note);
        Ok(())
    }

    async fn remove_old_data(&self, database: &Database, yes: bool) -> Result<(), Failure> {
        let terminal = &self.session.terminal;
        let key = &database.key;
        let request = UpgradeDatabaseRequest {
            remove_old_data: true,
            ..UpgradeDatabaseRequest::default()
        };
        let warning = format!(
            "This will delete the data of the other major version in the volume of {key}. A revert will no longer be possible."
        );
        confirm_required(terminal, yes, &warning)?;
        self.post(key, &request, false).await?;
        terminal.note(&format!("{key} has only the data of its current version"));
        Ok(())
    }

    /// Applies the newest minor release.
    async fn update(&self, database: &Database, yes: bool) -> Result<(), Failure> {
        let terminal = &self.session.terminal;
        let key = &database.key;
        let how = match database.replication {
            Some(_) => "restart its standby and switch over",
            None => "restart it",
        };
        let warning = format!("This will update {key} to the newest minor release, and {how}.");
        confirm_required(terminal, yes, &warning)?;
        let request = UpgradeDatabaseRequest::default();
        self.post(key, &request, false).await?;
        if self.wait.limit().is_none() {
            return Ok(());
        }
        self.follow_deployment(key).await?;
        let running = fetch(self.session, key).await?.running_version;
        let shown = running.as_ref().unwrap_or(&database.version);
        terminal.note(&match &database.running_version {
            Some(before) if running.is_some() && before != shown => {
                format!("{key} was updated from {before} to {shown}")
            }
            _ => format!(
                "{key} runs {} {shown}, the newest release that its image's tag or its node has",
                database.engine
            ),
        });
        Ok(())
    }

    /// Sends a request, and repeats it while an image is being pulled.
    pub async fn post(
        &self,
        key: &WorkloadKey,
        request: &UpgradeDatabaseRequest,
        dry_run: bool,
    ) -> Result<ActionResponse, Failure> {
        let path = format!("{}:upgrade", path(key));
        let query = [("dry_run", dry_run.to_string())];
        let client = &self.session.client;
        let started = Instant::now();
        loop {
            match client
                .post_query(&path, &query, request, &self.headline)
                .await
            {
                Err(failure)
                    if failure.code.as_deref() == Some(code::IMAGE_PENDING.code)
                        && Some(started.elapsed()) < self.wait.limit() =>
                {
                    self.session.terminal.note(&failure.causes.join("; "));
                }
                result => return Ok(result?.value),
            }
        }
    }

    /// Follows a change of the major version to its end, and prints the next steps.
    async fn finish(&self, key: &WorkloadKey) -> Result<(), Failure> {
        if self.wait.no_wait {
            return Ok(());
        }
        let upgrade = self.follow(key).await?;
        let deployed = self.follow_deployment(key).await;
        let DatabaseUpgrade { from, to, .. } = &upgrade;
        if upgrade.phase == DatabaseUpgradePhase::Failed {
            let state = match deployed {
                Ok(()) => format!("{key} runs PostgreSQL {from} again, and its data is unchanged"),
                Err(_) => format!(
                    "the data is unchanged, but {key} is not ready; see `optimus diagnose {key}`"
                ),
            };
            return Err(self.failure(&upgrade).hint(state));
        }
        deployed?;
        let is_revert = to.parse::<u32>().ok() < from.parse().ok();
        let views = if is_revert {
            ""
        } else {
            ", with its materialized views recomputed"
        };
        self.session.terminal.note(&format!(
            "{key} runs PostgreSQL {to}{views}. Set `version = {to}` in the project file, and its `image` if it has one.\n\
             The data of version {from} stays in the volume until you run `optimus db upgrade {key} --remove-old-data`."
        ));
        Ok(())
    }

    pub fn failure(&self, upgrade: &DatabaseUpgrade) -> Failure {
        let cause = upgrade.error.as_deref().unwrap_or("a step failed");
        Failure::new(Exit::Failed, &self.headline).because(escape_control(cause))
    }

    /// Prints the phases of a change, also across a restart of the server, and returns its result.
    pub async fn follow(&self, key: &WorkloadKey) -> Result<DatabaseUpgrade, Failure> {
        let continues = format!("the change continues; follow it with `optimus db upgrade {key}`");
        let started = Instant::now();
        let mut reached_at = started;
        let mut shown = None;
        while started.elapsed() < self.limit() {
            match fetch(self.session, key).await.map(|found| found.upgrade) {
                Ok(Some(upgrade)) => {
                    reached_at = Instant::now();
                    let Some(step) = describe(&upgrade) else {
                        return Ok(upgrade);
                    };
                    if shown.replace(upgrade.phase) != Some(upgrade.phase) {
                        self.session.terminal.note(&format!("{key}: {step}"));
                    }
                }
                Ok(None) => {
                    let failure = Failure::new(Exit::Failed, &self.headline);
                    return Err(failure.because("the database was replaced"));
                }
                Err(failure) if failure.exit != Exit::Unreachable => return Err(failure),
                Err(_) if reached_at.elapsed() < UNREACHABLE_MAX => {}
                Err(failure) => return Err(failure.hint(continues)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let summary = format!("{key} has not changed its version yet");
        Err(Failure::new(Exit::TimedOut, summary).hint(continues))
    }

    /// Waits for the database's newest deployment, which includes building a standby.
    pub async fn follow_deployment(&self, key: &WorkloadKey) -> Result<(), Failure> {
        let (session, path) = (self.session, target::path(key));
        let response = session.client.get(&path, &[], &self.headline).await?;
        let workload: Workload = response.value;
        let deployments = Vec::from_iter(workload.deployment);
        let limit = Some(self.limit());
        let ended = follow::until_finished(session, deployments, workload.revision, limit).await?;
        for mut progress in ended.into_values() {
            deploy_check::check_deployment(session, &mut progress, None).await?;
        }
        Ok(())
    }

    pub fn limit(&self) -> Duration {
        self.wait.timeout.map_or(WAIT_DEFAULT, Span::as_duration)
    }
}

/// Returns `None` once the change has ended.
fn describe(DatabaseUpgrade { phase, to, .. }: &DatabaseUpgrade) -> Option<String> {
    Some(match phase {
        DatabaseUpgradePhase::Waiting => "waiting for its backup operations to end".to_owned(),
        DatabaseUpgradePhase::Dumping => "dumping all databases and roles".to_owned(),
        DatabaseUpgradePhase::Loading => format!("loading them into version {to}, and comparing"),
        DatabaseUpgradePhase::Reverting => format!("returning to the data of version {to}"),
        DatabaseUpgradePhase::Succeeded | DatabaseUpgradePhase::Failed => return None,
    })
}
