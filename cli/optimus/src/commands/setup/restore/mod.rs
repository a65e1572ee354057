//! `optimus setup --restore`: brings a cluster back from its bucket.
//!
//! [`server_data`] writes the server's data directory, the ordinary setup starts the units, and [`volumes`] restores
//! the data. Only then does the cluster take the bucket over and start its workloads. A repeated run skips what is done.

mod server_data;
mod volumes;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    ActionResponse, BucketCoverage, BucketPhase, Domain, IngressView, Workload, WorkloadPhase,
};
use optimus_cli::client::Client;
use optimus_cli::commands::backup::setup::{BUCKET_PATH, overview};
use optimus_cli::ui::change_report::warn;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::Terminal;
use optimus_cli::ui::wait::WaitNotice;
use optimus_common::spec::Kind;
use serde::Serialize;
use serde_json::json;

pub use self::server_data::write_server_data;
use super::summary::Summary;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The output of `--json`.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    setup: &'a Summary,
    test: bool,
    /// The volumes that have no data.
    not_restored: Vec<String>,
    /// The services that have no ready replica.
    not_ready: Vec<String>,
    /// The names that must resolve to this host.
    dns_names: BTreeSet<String>,
}

/// Restores the volumes on a cluster whose server and node run, and starts the workloads unless it is a test.
pub async fn finish(
    client: &Client,
    summary: &Summary,
    timeout: Duration,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let phase = overview(client).await?.bucket.map(|bucket| bucket.phase);
    let node = summary.node_id.as_deref().unwrap_or_default();
    if matches!(phase, Some(BucketPhase::Restoring | BucketPhase::Testing)) {
        // The bucket's phase keeps the workloads from starting. The hold would also stop the restores.
        client
            .post::<ActionResponse>(
                "/v1/cluster:resume",
                &json!({}),
                "cannot resume the cluster",
            )
            .await?;
        volumes::restore(client, node, terminal).await?;
    }
    let mut lost = overview(client).await?.volumes;
    lost.retain(|volume| volume.lost && volume.coverage != BucketCoverage::Unused);
    let mut report = Report {
        setup: summary,
        test: phase == Some(BucketPhase::Testing),
        not_restored: lost.iter().map(|volume| volume.address()).collect(),
        not_ready: Vec::new(),
        dns_names: BTreeSet::new(),
    };
    // Services that wait for a lost volume would use up the whole timeout.
    let timeout = if lost.is_empty() {
        timeout
    } else {
        Duration::ZERO
    };
    if lost.is_empty() && phase != Some(BucketPhase::Active) {
        wait_for_databases(client, timeout, terminal).await?;
    }
    if !report.test {
        let path = format!("{BUCKET_PATH}:take-over");
        let taken = client
            .post::<ActionResponse>(&path, &json!({}), "cannot take over the bucket")
            .await;
        taken.map_err(|failure| match failure.hint {
            Some(_) => failure,
            None => failure.hint("run this command again; if the credentials cannot write, first replace them with `optimus backup setup`"),
        })?;
        let is_service = |row: &Workload| row.spec.kind == Kind::Service;
        report.not_ready = wait_until_ready(client, timeout, is_service).await?.waiting;
        report.dns_names = dns_names(client).await?;
    }
    report.print(terminal)?;
    report.result()
}

/// Waits until the managed databases have replayed their WAL, and accept connections.
async fn wait_for_databases(
    client: &Client,
    timeout: Duration,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let Readiness { ready, waiting } =
        wait_until_ready(client, timeout, |row| row.spec.database.is_some()).await?;
    for name in ready {
        terminal.note(&format!("database {name} is ready"));
    }
    let Some(first) = waiting.first() else {
        return Ok(());
    };
    Err(Failure::new(Exit::TimedOut, "some databases are not ready, so no application has started and the bucket is unchanged")
        .because(format!("{} may still be replaying WAL; see `optimus logs {first}`", waiting.join(", ")))
        .hint(format!("run this command again to keep waiting; to continue without a database, first run `optimus stop {first}`")))
}

/// The names of the workloads that have a ready replica, and of those that lack one.
struct Readiness {
    ready: Vec<String>,
    waiting: Vec<String>,
}

/// Waits at most `timeout` for the selected workloads that should have a replica.
async fn wait_until_ready(
    client: &Client,
    timeout: Duration,
    is_selected: fn(&Workload) -> bool,
) -> Result<Readiness, Failure> {
    let started = Instant::now();
    let mut notice = WaitNotice::start();
    loop {
        let mut rows = client
            .list::<Workload>("/v1/workloads", &[], "cannot list the workloads")
            .await?
            .items;
        rows.retain(|row| {
            is_selected(row) && row.replicas_desired > 0 && row.phase != WorkloadPhase::Stopped
        });
        let names = |is_ready: bool| {
            let matching = rows
                .iter()
                .filter(|row| (row.replicas_ready > 0) == is_ready);
            Vec::from_iter(matching.map(|row| row.key.to_string()))
        };
        let (ready, waiting) = (names(true), names(false));
        if waiting.is_empty() || started.elapsed() >= timeout {
            return Ok(Readiness { ready, waiting });
        }
        notice.report(&format!("waiting for {} to start", waiting.join(", ")));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn dns_names(client: &Client) -> Result<BTreeSet<String>, Failure> {
    let ingress = client
        .get::<IngressView>("/v1/ingress", &[], "cannot read the base domain")
        .await?
        .value;
    let domains = client
        .list::<Domain>("/v1/domains", &[], "cannot list the domains")
        .await?
        .items;
    let suffix = ingress.base_domain.map(|base| format!(".{base}"));
    let hosts = domains
        .into_iter()
        .map(|domain| domain.host)
        .chain(ingress.api_domain);
    let own = hosts.filter(|host| suffix.as_ref().is_none_or(|suffix| !host.ends_with(suffix)));
    let names = own.chain(suffix.iter().map(|suffix| format!("*{suffix}")));
    Ok(names.filter(|name| !name.ends_with(".localhost")).collect())
}

impl Report<'_> {
    fn print(&self, terminal: &Terminal) -> Result<(), Failure> {
        if terminal.json {
            return Ok(terminal.json_document(self)?);
        }
        if self.test {
            if self.not_restored.is_empty() {
                terminal.line("\nThe test restore has succeeded, and the bucket is unchanged.")?;
            }
            return Ok(terminal.line("Delete the restored secrets and data from this host with `optimus teardown --purge`.")?);
        }
        terminal.line(&format!(
            "\nThis host now runs cluster {}, and owns its bucket.",
            self.setup.cluster
        ))?;
        if let Some(url) = self.setup.login_url() {
            terminal.line(&format!("Users log in with their old passwords at {url}."))?;
        }
        let ip = self.setup.public_ip().map(Into::into).or(self.setup.ip());
        let address = ip.map_or_else(|| "this host".to_owned(), |ip| ip.to_string());
        if !self.dns_names.is_empty() {
            terminal.line(&format!("Point these DNS records to {address}:"))?;
        }
        for name in &self.dns_names {
            terminal.line(&format!("  {name}"))?;
            if name.ends_with(".sslip.io") {
                warn(
                    terminal,
                    "this name contains the old address; replace it with `optimus domains set --base-domain DOMAIN`",
                );
            }
        }
        Ok(())
    }

    fn result(&self) -> Result<(), Failure> {
        if !self.not_restored.is_empty() {
            return Err(Failure::new(Exit::Failed, "some volumes were not restored, so their workloads cannot start")
                .because(format!("no backup of the files of {} is reachable", self.not_restored.join(", ")))
                .hint("start one empty with `optimus volume move VOLUME --to NODE --adopt --allow-empty`; then `optimus backup restore` can load a dump"));
        }
        if !self.not_ready.is_empty() {
            return Err(Failure::new(
                Exit::TimedOut,
                "the data is restored, but some services are not ready",
            )
            .because(self.not_ready.join(", "))
            .hint("`optimus status` shows the causes"));
        }
        Ok(())
    }
}
