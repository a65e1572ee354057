//! The work that only the leader does.
//!
//! Each task implements [`LeaderTask`], and the [`driver`] runs it on every server. To add a task, write its file and
//! list it in [`loops`].

mod acme;
mod alerts;
mod autoscale;
pub mod backups;
pub mod builds;
pub mod ca_rotation;
mod council;
mod database_checkups;
mod database_passwords;
mod database_upgrades;
pub mod delivery;
mod dns_provider;
mod dns_records;
pub mod driver;
mod exports;
mod first_visits;
mod http_client;
mod image_checks;
pub mod membership;
pub mod notifications;
mod prefetch;
pub mod reconcile;
mod rehearsals;
mod standby;
pub mod webhooks;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_raft::RaftNode;
use tokio_util::sync::CancellationToken;

use self::driver::LeaderTask;
use crate::agent_calls::AgentCalls;
use crate::breakers::Breakers;
use crate::identity::Identity;
use crate::recovery::schedule::Schedule;
use crate::store::Store;
use crate::store::consensus::CoreMachine;
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::Metrics;

/// The services that leader tasks use.
#[derive(Clone)]
pub struct LeaderDeps {
    pub store: Store,
    pub raft: RaftNode<CoreMachine>,
    pub agents: Arc<dyn AgentCalls>,
    pub identity: Arc<Identity>,
    pub backup_keys: backups::BackupKeys,
    pub webhooks: webhooks::WebhookSender,
    pub breakers: Arc<Breakers>,
    pub telemetry: Telemetry,
    pub metrics: Arc<Metrics>,
    /// Scheduled exports, if this server is configured to write them.
    pub exports: Option<Schedule>,
}

/// A registered task, ready to run under the driver.
#[derive(Clone)]
pub struct LeaderLoop {
    pub name: &'static str,
    start: Arc<StartLoop>,
}

type StartLoop = dyn Fn(CancellationToken) -> BoxFuture<'static, ()> + Send + Sync;

/// Returns the loop of every leader task in this crate.
pub fn loops(deps: &LeaderDeps) -> Vec<LeaderLoop> {
    let mut loops = vec![
        LeaderLoop::new(deps, |d| {
            reconcile::ReconcileTask::new(d.store.clone(), Some(d.agents.clone()))
                .with_telemetry(d.telemetry.clone())
        }),
        LeaderLoop::new(deps, |d| {
            builds::BuildTask::new(d.agents.clone(), d.identity.clone())
        }),
        LeaderLoop::new(deps, |d| {
            backups::BackupRunTask::new(d.agents.clone(), d.backup_keys.clone())
        }),
        LeaderLoop::new(deps, |d| {
            backups::wal::WalTask::new(d.agents.clone(), d.backup_keys.clone())
        }),
        LeaderLoop::new(deps, |d| {
            backups::rescan::RescanTask::new(d.agents.clone(), d.backup_keys.clone())
        }),
        LeaderLoop::new(deps, |d| {
            backups::recovery_key::RecoveryKeyTask::new(d.agents.clone(), d.backup_keys.clone())
        }),
        LeaderLoop::new(deps, |d| {
            webhooks::WebhookTask::new(d.webhooks.clone(), d.breakers.clone())
        }),
        LeaderLoop::new(deps, |d| {
            notifications::NotificationTask::new(d.webhooks.clone())
        }),
        LeaderLoop::new(deps, |d| {
            council::CouncilTask::new(d.agents.clone(), d.telemetry.clone())
        }),
        LeaderLoop::new(deps, |d| {
            database_passwords::PasswordTask::new(d.agents.clone(), d.identity.clone())
        }),
        LeaderLoop::new(deps, |d| {
            database_checkups::CheckupTask::new(d.agents.clone())
        }),
        LeaderLoop::new(deps, |d| image_checks::ImageCheckTask {
            agents: d.agents.clone(),
            secrets: d.identity.clone(),
        }),
        LeaderLoop::new(deps, |d| {
            rehearsals::RehearsalTask::new(d.agents.clone(), d.backup_keys.clone())
        }),
        LeaderLoop::new(deps, |d| first_visits::FirstVisitTask {
            agents: d.agents.clone(),
        }),
        LeaderLoop::new(deps, |_| database_upgrades::UpgradeTask),
        LeaderLoop::new(deps, |d| {
            standby::StandbyTask::new(d.agents.clone(), d.metrics.standby_lag())
        }),
        LeaderLoop::new(deps, |d| acme::AcmeTask::new(d.identity.clone())),
        LeaderLoop::new(deps, |d| {
            dns_records::DnsRecordTask::new(d.identity.clone())
        }),
        LeaderLoop::new(deps, |d| autoscale::AutoscaleTask::new(d.telemetry.clone())),
        LeaderLoop::new(deps, |d| alerts::AlertTask::new(d.telemetry.clone())),
        LeaderLoop::new(deps, |_| ca_rotation::CaRotationTask::default()),
        LeaderLoop::new(deps, |d| membership::MembershipTask::new(d.raft.clone())),
    ];
    loops.extend(
        deps.exports
            .clone()
            .map(|schedule| LeaderLoop::new(deps, move |_| exports::ExportTask(schedule.clone()))),
    );
    loops
}

impl LeaderLoop {
    fn new<T: LeaderTask>(
        deps: &LeaderDeps,
        create: impl Fn(&LeaderDeps) -> T + Send + Sync + 'static,
    ) -> Self {
        let deps = deps.clone();
        Self::from_fn(deps.store.clone(), move || create(&deps))
    }

    /// Creates the loop of a task. `create` is called at each start of the loop.
    pub fn from_fn<T: LeaderTask>(
        store: Store,
        create: impl Fn() -> T + Send + Sync + 'static,
    ) -> Self {
        LeaderLoop {
            name: T::NAME,
            start: Arc::new(move |shutdown| {
                Box::pin(driver::run(store.clone(), create(), shutdown))
            }),
        }
    }

    /// Runs a new instance of the task until `shutdown`. Call it again to restart the task after a panic.
    pub fn run(&self, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        (self.start)(shutdown)
    }
}
