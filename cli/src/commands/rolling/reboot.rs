//! `optimus nodes reboot`: drains, reboots and restores hosts one at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use optimus_api_types::v1::{
    BackupPhase, BackupRun, BackupRunResponse, CreateBackupRequest, Database, DrainPreview,
    DrainRequest, IngressView, Node, RebalanceRequest, RebalanceResponse, Volume, WorkloadBackups,
};
use optimus_common::backup::Finding;
use optimus_common::{NodeId, Span};

use super::hosts::{self, Host};
use super::journal::{Journal, Record, Stage};
use super::remote::{self, BOOT_ID_FILE};
use super::visitors::{self, Handover};
use super::{Entry, Operation, Options, Poll, Progress, READ_ERROR, Run, get, list};
use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{now, pluralize};

/// A node counts as up for 5 s after its last contact, so its status right after a fast boot may be stale.
const STATUS_DELAY: Duration = Duration::from_secs(6);
/// The planned maintenance lasts for this many step timeouts, within the limits below.
const AWAY_STEPS: u64 = 4;
const AWAY_MIN: Span = Span::secs(30 * 60);
const AWAY_MAX: Span = Span::secs(7 * 24 * 3600);
/// Reboots only if the file `$0` still holds the boot ID `$1`, so a repeated request cannot reboot a host twice.
/// The shutdown can make `systemctl` itself fail, so its exit code alone is no refusal.
const REBOOT_ONCE: &str = r#"[ "$(cat "$0")" != "$1" ] || systemctl reboot || [ $? -gt 128 ] || [ "$(systemctl is-system-running)" = stopping ] || echo refused"#;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  optimus nodes reboot --all --dry-run  # Show the order and what will pause\n  optimus nodes reboot --all --ssh-user ana\n  optimus nodes reboot host-1 --ssh host-1=root@203.0.113.7"
)]
pub struct Args {
    /// Name or ID of a node, or `server-ID` for a server without an agent
    #[arg(value_name = "HOST", required_unless_present = "all")]
    hosts: Vec<String>,
    /// Reboot every host of the cluster
    #[arg(long, conflicts_with = "hosts")]
    all: bool,
    /// Time for load balancers to notice that an ingress node is drained
    #[arg(long, value_name = "TIME", default_value = "30s")]
    ingress_wait: Span,
    #[command(flatten)]
    options: Options,
}

pub async fn run(session: &Session, args: &Args) -> Result<(), Failure> {
    let run = Run::open(session, &args.options).await?;
    let named = args.hosts.iter().map(|name| hosts::find(&run.hosts, name));
    let named = named.collect::<Result<BTreeSet<usize>, Failure>>()?;
    let selected: Vec<Host> = (0..run.hosts.len())
        .filter(|index| args.all || named.contains(index))
        .map(|index| run.hosts[index].clone())
        .collect();
    let reboot = Reboot {
        journal: Journal::open(run.view.cluster, &selected)?,
        ingress_wait: args.ingress_wait,
        rebooted: 0,
    };
    Box::pin(run.roll(reboot, selected)).await
}

#[derive(Debug, PartialEq)]
enum Step {
    /// Drain the host and request its reboot. Both can be repeated.
    ShutDown,
    AwaitBoot,
}

/// Decides where to continue with a host, given its current boot ID if it is reachable.
fn next_step(record: &Record, boot_id: Option<&str>) -> Step {
    match boot_id {
        Some(id) if id != record.boot_id => Step::AwaitBoot,
        None if record.stage == Stage::Requested => Step::AwaitBoot,
        _ => Step::ShutDown,
    }
}

struct Reboot {
    journal: Journal,
    ingress_wait: Span,
    /// The number of hosts that this run has finished.
    rebooted: usize,
}

impl Operation for Reboot {
    const VERB: &'static str = "reboot";

    async fn plan(&self, run: &Run<'_>, host: Host) -> Result<Entry, Failure> {
        let progress = match self.journal.get(run, &host).await? {
            Some(record) if record.stage == Stage::Done => Progress::Done,
            Some(_) => Progress::Started,
            None => Progress::Pending,
        };
        let mut pauses = Vec::new();
        let mut warnings = Vec::new();
        if let Some(id) = host.node.filter(|_| progress != Progress::Done) {
            let path = format!("/v1/nodes/{id}:preview-drain");
            let query = [("reboot", true.to_string())];
            let client = &run.session.client;
            let preview: DrainPreview = client.get(&path, &query, READ_ERROR).await?.value;
            for replica in preview.replicas {
                match replica.outcome.as_str() {
                    "pauses" | "stays" => pauses.push(replica.replica),
                    "switches_over" => {
                        warnings.push(format!(
                            "{} is a primary; its switchover will close all connections",
                            replica.replica
                        ));
                        pauses.push(replica.replica);
                    }
                    "waits" => warnings.push(format!("{} has nowhere to move", replica.replica)),
                    _ => {}
                }
            }
            let ingress: IngressView = get(run.session, "/v1/ingress").await?;
            let warning = Handover::of(&ingress, id).and_then(|handover| handover.warning());
            warnings.extend(warning.map(str::to_owned));
        }
        if host.server.is_some() && run.view.servers.len() < 3 && progress != Progress::Done {
            warnings.push("the cluster will have no quorum while this host is off, which also stops exclusive workloads".to_owned());
        }
        Ok(Entry {
            host,
            progress,
            pauses,
            warnings,
        })
    }

    async fn prepare(&mut self, _: &Run<'_>) -> Result<(), Failure> {
        Ok(())
    }

    async fn apply(&mut self, run: &Run<'_>, host: &Host) -> Result<(), Failure> {
        let mut record = match self.journal.get(run, host).await? {
            // A run on another machine has finished the host since the plan was made.
            Some(record) if record.stage == Stage::Done => return Ok(()),
            Some(record) => record,
            None => self.begin(run, host).await?,
        };
        if next_step(&record, remote::boot_id(host).as_deref()) == Step::ShutDown
            && let Err(failure) = Box::pin(self.shut_down(run, host, &mut record)).await
        {
            // A host that may be going down must keep its planned maintenance.
            if record.stage == Stage::Draining {
                match end_drain(run, host).await {
                    Ok(()) => self.journal.set(run, host, None).await?,
                    Err(_) => run.note(host, "warning: the node may still be drained"),
                }
            }
            return Err(failure);
        }
        let still_drained = |failure: Failure| {
            failure.hint(
                "the node stays drained; when the host is back and healthy, run this command again",
            )
        };
        run.note(host, "waiting for the boot");
        run.wait_over_ssh("the host to boot", async || {
            Ok(match remote::boot_id(host) {
                Some(id) if id != record.boot_id => Poll::Ready(()),
                Some(_) => Poll::Waiting("it has not shut down".to_owned()),
                None => Poll::Waiting("it does not answer over SSH".to_owned()),
            })
        })
        .await
        .map_err(still_drained)?;
        run.note(host, "booted; waiting for its replicas");
        // The only server starts with the statuses from before the reboot, so the delay counts from its first response.
        run.wait("the API", async || {
            let _: Vec<Node> = list(run.session, "/v1/nodes").await?;
            Ok(Poll::Ready(()))
        })
        .await
        .map_err(still_drained)?;
        tokio::time::sleep(STATUS_DELAY).await;
        // A replica that is slow to start would raise an alert if the maintenance ended first.
        run.wait_until_healthy().await.map_err(still_drained)?;
        // Another machine at this destination would also have a different boot ID.
        run.connect(host)?;
        end_drain(run, host).await?;
        self.journal
            .advance(run, host, &mut record, Stage::Done)
            .await?;
        self.rebooted += 1;
        run.note(host, "rebooted");
        Ok(())
    }

    async fn finish(&mut self, run: &Run<'_>, plan: &[Entry]) -> Result<(), Failure> {
        let terminal = run.session.terminal;
        let request = RebalanceRequest { dry_run: false };
        let response: RebalanceResponse =
            run.post("a rebalance", "/v1/rebalance", &request).await?;
        if !response.moves.is_empty() {
            let count = pluralize(response.moves.len() as u64, "replica", "replicas");
            terminal.note(&format!("moving {count} to restore the spread"));
        }
        if response.moves.len() >= response.settings.moves as usize {
            terminal.note(&format!(
                "the rebalancing budget is used up\n  hint: run `optimus rebalance` again in {}",
                response.settings.every
            ));
        }
        for entry in plan {
            self.journal.set(run, &entry.host, None).await?;
        }
        let count = pluralize(plan.len() as u64, "host", "hosts");
        terminal.note(&match plan.len() - self.rebooted {
            0 => format!("rebooted {count}"),
            earlier => format!("rebooted {count} ({earlier} in an earlier run)"),
        });
        Ok(())
    }
}

impl Reboot {
    /// Records the boot ID, and that the coming drain belongs to this command.
    async fn begin(&mut self, run: &Run<'_>, host: &Host) -> Result<Record, Failure> {
        run.wait_until_healthy().await?;
        if let Some(node) = host.node {
            wait_for_dns(run, node).await?;
        }
        let boot_id = remote::boot_id(host)
            .ok_or_else(|| Failure::new(Exit::Unreachable, "cannot read the boot ID over SSH"))?;
        if std::fs::read_to_string(BOOT_ID_FILE).is_ok_and(|own| own.trim() == boot_id) {
            return Err(Failure::usage("this command runs on that host")
                .hint("run it on another machine, or use `optimus nodes drain --reboot`"));
        }
        // The wait may have been long, so the check for a foreign drain is repeated.
        if let Some(record) = self.journal.get(run, host).await? {
            return Ok(record);
        }
        refuse_second_reboot(run, host).await?;
        let record = Record {
            boot_id,
            stage: Stage::Draining,
            since: now(),
            selection: self.journal.selection,
        };
        self.journal.set(run, host, Some(&record)).await?;
        Ok(record)
    }

    async fn shut_down(
        &mut self,
        run: &Run<'_>,
        host: &Host,
        record: &mut Record,
    ) -> Result<(), Failure> {
        run.wait_until_healthy().await?;
        run.move_leader(host).await?;
        if let Some(node) = host.node {
            run.note(host, "draining");
            drain(run, node).await?;
            self.leave_ingress(run, host, node).await?;
            back_up(run, host).await?;
            // The drain may have taken long, and has changed where replicas and primaries run.
            run.wait_until_healthy().await?;
            run.move_leader(host).await?;
        }
        let connection = run.connect(host)?;
        refuse_second_reboot(run, host).await?;
        if let Some(node) = host.node {
            confirm_drain(run, node).await?;
        }
        let previous = record.stage;
        self.journal
            .advance(run, host, record, Stage::Requested)
            .await?;
        run.note(host, "rebooting");
        let result = connection.run_last(&["sh", "-c", REBOOT_ONCE, BOOT_ID_FILE, &record.boot_id]);
        // The shutdown may close the connection first. The boot ID will show whether it happened.
        if result.is_ok_and(|printed| printed.lines().last() == Some("refused")) {
            self.journal.advance(run, host, record, previous).await?;
            return Err(Failure::new(Exit::Failed, "`systemctl reboot` failed"));
        }
        Ok(())
    }

    /// Waits until visitors no longer come to a drained node, if another node can serve them.
    async fn leave_ingress(&self, run: &Run<'_>, host: &Host, node: NodeId) -> Result<(), Failure> {
        let ingress: IngressView = get(run.session, "/v1/ingress").await?;
        let Some(handover) = Handover::of(&ingress, node) else {
            return Ok(());
        };
        run.wait("the node to leave DNS", async || {
            let current: IngressView = get(run.session, "/v1/ingress").await?;
            let Some(name) = handover.stale_name(&current) else {
                return Ok(Poll::Ready(()));
            };
            let failure = visitors::update_failure(&current);
            Ok(Poll::Waiting(
                failure.unwrap_or_else(|| format!("{name} still points to it")),
            ))
        })
        .await?;
        if let Some(delay) = handover.delay(self.ingress_wait) {
            run.note(host, &format!("waiting {delay} for visitors to leave"));
            tokio::time::sleep(delay.as_duration()).await;
        }
        Ok(())
    }
}

/// Waits until the managed DNS records can spare a node.
async fn wait_for_dns(run: &Run<'_>, node: NodeId) -> Result<(), Failure> {
    run.wait("DNS", async || {
        let ingress: IngressView = get(run.session, "/v1/ingress").await?;
        let nodes: Vec<Node> = list(run.session, "/v1/nodes").await?;
        let drained: Vec<NodeId> = nodes
            .iter()
            .filter(|n| n.drain.is_some())
            .map(|n| n.id)
            .collect();
        let obstacle =
            Handover::of(&ingress, node).and_then(|handover| handover.obstacle(&drained));
        Ok(obstacle.map_or(Poll::Ready(()), Poll::Waiting))
    })
    .await
}

/// Fails unless a node is still drained for its reboot. A user may have uncordoned it during the waits.
async fn confirm_drain(run: &Run<'_>, id: NodeId) -> Result<(), Failure> {
    let node: Node = get(run.session, &format!("/v1/nodes/{id}")).await?;
    match node.drain {
        Some(drain) if drain.reboot && drain.done_at.is_some() => Ok(()),
        _ => Err(Failure::new(Exit::Failed, "the drain was cancelled")),
    }
}

/// Fails if another node is drained for a reboot. It may be up now, but a user or another run can stop it at any time.
async fn refuse_second_reboot(run: &Run<'_>, host: &Host) -> Result<(), Failure> {
    let nodes: Vec<Node> = list(run.session, "/v1/nodes").await?;
    let mut others = nodes.iter().filter(|node| Some(node.id) != host.node);
    match others.find(|node| node.drain.as_ref().is_some_and(|drain| drain.reboot)) {
        Some(Node { name, .. }) => {
            let headline = format!("node {name} is drained for a reboot too");
            let hint = format!("finish that reboot first, or run `optimus nodes uncordon {name}`");
            Err(Failure::new(Exit::Conflict, headline).hint(hint))
        }
        None => Ok(()),
    }
}

async fn drain(run: &Run<'_>, id: NodeId) -> Result<(), Failure> {
    let away = Span(run.options.timeout.0.saturating_mul(AWAY_STEPS));
    let request = DrainRequest {
        reboot: true,
        away: Some(away.clamp(AWAY_MIN, AWAY_MAX)),
        ..DrainRequest::default()
    };
    let path = format!("/v1/nodes/{id}");
    let _: Node = run
        .post("the drain to start", &format!("{path}:drain"), &request)
        .await?;
    let is_drained = run.wait("the drain", async || {
        let node: Node = get(run.session, &path).await?;
        let Some(drain) = node.drain else {
            return Ok(Poll::Ready(false));
        };
        Ok(match (drain.done_at, drain.left.first()) {
            (Some(_), _) => Poll::Ready(true),
            (None, Some(left)) => Poll::Waiting(format!("{}: {}", left.replica, left.reason)),
            (None, None) => Poll::Waiting("replicas are stopping".to_owned()),
        })
    });
    if !is_drained.await? {
        return Err(Failure::new(Exit::Failed, "the drain was cancelled"));
    }
    Ok(())
}

/// Ends this command's drain, and keeps a cordon that was there before.
async fn end_drain(run: &Run<'_>, host: &Host) -> Result<(), Failure> {
    let Some(id) = host.node else { return Ok(()) };
    let node: Node = get(run.session, &format!("/v1/nodes/{id}")).await?;
    // A user may have replaced the drain with one of their own.
    if !node.drain.is_some_and(|drain| drain.reboot) {
        return Ok(());
    }
    let path = format!("/v1/nodes/{id}:cancel-drain");
    let body = serde_json::json!({});
    let _: Node = run.post("the end of the drain", &path, &body).await?;
    Ok(())
}

/// Backs up the workloads that have a volume on the host and a backup policy, unless a standby has their data.
async fn back_up(run: &Run<'_>, host: &Host) -> Result<(), Failure> {
    let volumes: Vec<Volume> = list(run.session, "/v1/volumes").await?;
    let databases: Vec<Database> = list(run.session, "/v1/databases").await?;
    let workloads: Vec<WorkloadBackups> = list(run.session, "/v1/backups").await?;
    for key in workloads
        .iter()
        .filter_map(|w| w.policy.as_ref().map(|_| &w.key))
    {
        let is_here = |volume: &Volume| {
            Some(volume.node) == host.node
                && !volume.holders.is_empty()
                && volume.workloads.contains(key)
        };
        let has_standby = |db: &Database| db.key == *key && db.replication.is_some();
        if !volumes.iter().any(is_here) || databases.iter().any(has_standby) {
            continue;
        }
        run.note(host, &format!("backing up {key}"));
        let what = format!("the backup of {key}");
        let path = target::path(key);
        let request = CreateBackupRequest::default();
        let started: BackupRunResponse =
            run.post(&what, &format!("{path}:backup"), &request).await?;
        let path = format!("{path}/backup-runs/{}", started.run.number);
        let ended = run.wait(&what, async || {
            let backup: BackupRun = get(run.session, &path).await?;
            Ok(match backup.phase.is_final() {
                true => Poll::Ready(backup),
                false => Poll::Waiting("it is in progress".to_owned()),
            })
        });
        let backup = ended.await?;
        if backup.phase != BackupPhase::Succeeded || backup.has_found(Finding::MayNotRestore) {
            let failure = Failure::new(Exit::Failed, format!("{what} failed"));
            return Err(failure.because(backup.message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_with_a_new_boot_id_is_never_shut_down_again() {
        for (stage, boot_id, step) in [
            (Stage::Draining, Some("old"), Step::ShutDown),
            (Stage::Requested, Some("old"), Step::ShutDown),
            (Stage::Draining, None, Step::ShutDown),
            (Stage::Requested, None, Step::AwaitBoot),
            (Stage::Draining, Some("new"), Step::AwaitBoot),
            (Stage::Requested, Some("new"), Step::AwaitBoot),
        ] {
            let record = Record {
                boot_id: "old".to_owned(),
                stage,
                since: now(),
                selection: 1,
            };
            assert_eq!(next_step(&record, boot_id), step, "{record:?} {boot_id:?}");
        }
    }
}
