//! Runs the leader's decisions and the model's agents in rounds of one second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::backup::{BackupEvent, UnarchivedChanges, WalBacklog};
use optimus_common::gate::SiteClaims;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{BackupPolicy, ContinuousDatabase, RetentionPolicy};
use optimus_common::{DeploymentId, Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_control_plane::identity::SecretBox;
use optimus_control_plane::identity::root_key::RootKeyError;
use optimus_control_plane::leader::backups::{BackupKeys, request_for_run, result_of_event};
use optimus_core::backups;
use optimus_core::state::{
    ApplyResult, BackupPhase, BackupRow, BackupRun, BackupStep, Command, SecretKey, SecretScope,
    SecretVersion, State, VolumeKey, WrappedDataKey,
};
use optimus_scenarios::{Behaviour, World};

use super::invariants::{Promise, Violation};
use super::script::{NODES, Setup};
use super::storage::{Repository, Storage, Volumes, repository};

pub const BUCKET: &str = "s3://backups/shop";
pub const RPO: Span = Span::secs(900);
/// Work that takes more rounds continues during the next action.
const ROUNDS_MAX: usize = 60;

pub struct Cluster {
    pub world: World,
    pub storage: Storage,
    pub key: WorkloadKey,
    pub setup: Setup,
    /// The times between two actions at which no operation was under way.
    pub quiet_times: Vec<Timestamp>,
    pub crashes_on_restore: bool,
    pub cut_off_in: Option<usize>,
    /// The destinations that receive no WAL.
    pub stalled: BTreeSet<Repository>,
    /// The snapshots that a restore or a drill has failed on.
    pub failed_reads: BTreeSet<String>,
    pub removed_at: Option<Timestamp>,
    pub has_adopted: bool,
    /// What the current move has announced for each volume.
    pub promises: BTreeMap<Name, Promise>,
    pub violation: Option<Violation>,
    pub reached: BTreeSet<&'static str>,
    previous_report: Option<Timestamp>,
    keys: BackupKeys,
}

/// Stores the repository password as it is.
struct Plaintext;

impl SecretBox for Plaintext {
    fn seal(
        &self,
        _: &State,
        _: &SecretKey,
        value: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError> {
        Ok((value.reveal().into(), data_key()))
    }
    fn open(
        &self,
        _: &State,
        _: &SecretKey,
        version: &SecretVersion,
    ) -> Result<SecretValue, RootKeyError> {
        let text = String::from_utf8_lossy(&version.sealed).into_owned();
        Ok(SecretValue::new(text).expect("it was a secret value before"))
    }
    fn keyed_digest(&self, body: &[u8]) -> Vec<u8> {
        body.to_vec()
    }
    fn sign_site_token(&self, claims: &SiteClaims) -> String {
        claims.encode(|_| vec![])
    }
}

fn data_key() -> WrappedDataKey {
    WrappedDataKey {
        id: vec![1],
        key_sealed: vec![1],
        root_key: vec![],
    }
}

fn policy(setup: Setup) -> BackupPolicy {
    BackupPolicy {
        to: setup.is_remote.then(|| format!("node:host-{NODES}")),
        secondary_destinations: vec![BUCKET.to_owned()],
        continuous: setup.wal,
        failover_after: setup.has_failover.then_some(Span::secs(60)),
        rpo: setup.has_failover.then_some(RPO),
        keep: RetentionPolicy {
            last: 2,
            hourly: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            within: None,
        },
        ..BackupPolicy::default()
    }
}

impl Cluster {
    pub fn new(setup: Setup) -> Cluster {
        let name = |text: &str| Name::new(text).expect("the name is valid");
        let names = match setup.wal {
            Some(_) => vec![name("data")],
            None => vec![name("data"), name("uploads")],
        };
        let given =
            format!("nodes host {NODES} attr=agent.exact_restores:1\nworkload db min-ready=0s");
        let mut played = optimus_scenarios::play(&given, false);
        assert!(played.failure.is_none(), "the nodes did not join");
        let spec = played
            .world
            .specs
            .get_mut("db")
            .expect("it was just written");
        spec.placement.volumes.clone_from(&names);
        spec.placement.exclusive = setup.has_failover;
        spec.backup = Some(Box::new(policy(setup)));
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("db"),
        };
        played.world.apply(Command::SetBackupKey {
            environment: Some(SecretScope::for_workload(&key)),
            sealed: b"password".to_vec(),
            data_key: data_key(),
            replace: false,
        });
        let mut cluster = Cluster {
            world: played.world,
            storage: Storage::new(setup.wal, names),
            key,
            setup,
            quiet_times: vec![],
            crashes_on_restore: false,
            cut_off_in: None,
            stalled: BTreeSet::new(),
            failed_reads: BTreeSet::new(),
            removed_at: None,
            has_adopted: false,
            promises: BTreeMap::new(),
            violation: None,
            reached: BTreeSet::new(),
            previous_report: None,
            keys: BackupKeys(Arc::new(Plaintext)),
        };
        cluster.deploy(cluster.world.nodes["host-1"]);
        cluster.settle();
        cluster
    }

    pub fn row(&self) -> Arc<BackupRow> {
        (self.world.state.backups.get(&self.key).cloned()).unwrap_or_default()
    }

    pub fn volume(&self, name: &Name) -> VolumeKey {
        VolumeKey {
            project: self.key.project.clone(),
            environment: self.key.environment.clone(),
            name: name.clone(),
        }
    }

    pub fn first_volume(&self) -> VolumeKey {
        self.volume(&self.storage.names[0])
    }

    /// Returns the node that has the volumes.
    pub fn node(&self) -> NodeId {
        self.world.state.volumes[&self.first_volume()].node
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.world.state.nodes[&node].up
    }

    /// Returns the workload's data.
    pub fn head(&self) -> Volumes {
        (self.storage.disks.get(&self.node()).cloned()).unwrap_or_default()
    }

    pub fn record_head(&mut self) {
        let head = self.head();
        if self
            .storage
            .timeline
            .last()
            .is_none_or(|(_, last)| *last != head)
        {
            self.storage.timeline.push((self.world.now, head));
        }
    }

    pub fn apply(&mut self, command: Command) -> ApplyResult {
        self.observe(&command);
        self.world.apply(command)
    }

    pub fn step(&mut self, step: BackupStep) {
        let key = self.key.clone();
        self.apply(Command::Backup { key, step });
    }

    /// Runs rounds until nothing more happens, or only a node that is down could continue.
    pub fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.world.now = self.world.now + Span::secs(1);
            if self.cut_off_in == Some(0) {
                self.apply(Command::NodeDown { node: self.node() });
            }
            self.cut_off_in = self.cut_off_in.and_then(|rounds| rounds.checked_sub(1));
            let index = self.world.state.index;
            self.round();
            if self.world.state.index != index {
                continue;
            }
            let is_starting = self
                .row()
                .live()
                .any(|run| run.phase == BackupPhase::Starting);
            if !is_starting || !self.is_up(self.node()) {
                break;
            }
            self.world.now = self.world.now + Span::secs(10);
        }
        self.cut_off_in = None;
    }

    fn round(&mut self) {
        let node = self.node();
        let outcome = self.world.reconcile();
        for command in outcome.commands {
            self.apply(command);
        }
        if !outcome.plan.is_empty() {
            self.apply(Command::Plan(outcome.plan));
        }
        if self.node() != node {
            self.storage.swaps.push(self.world.now);
            self.previous_report = None;
            self.check_move(node);
        }
        self.world.report();
        let (state, now) = (self.world.state.clone(), self.world.now);
        let decision = backups::decide(&state, now, &mut || DeploymentId(self.world.next_id()));
        for (key, step) in decision.steps {
            self.apply(Command::Backup { key, step });
        }
        // The previous data counts from the request to undo a restore, even if the node is down.
        let is_undo =
            |run: &Arc<BackupRun>| run.undo.is_some() && run.phase == BackupPhase::Working;
        if self.row().live().any(is_undo) {
            (self.storage.disks).insert(self.node(), self.storage.previous.clone());
        }
        for (key, run) in decision.work {
            if let Some(node) = run.node.filter(|node| self.is_up(*node)) {
                self.drive(key, &run, node);
            }
        }
        self.record_head();
        self.ship_wal();
    }

    /// Sends a run to its agent, and commits the result.
    fn drive(&mut self, key: WorkloadKey, run: &BackupRun, node: NodeId) {
        let state = self.world.state.clone();
        self.storage.is_moving = state.locking_move(&self.first_volume()).is_some();
        let outcome = match request_for_run(&state, &self.keys, &key, run, node) {
            Ok(request) => {
                let event = (self.storage.execute(node, &request, self.world.now))
                    .map_or_else(BackupEvent::Failed, BackupEvent::Done);
                result_of_event(&state, &key, run, event, node, request.to)
                    .expect("the event is final")
            }
            Err(why) => Err(why.into()),
        };
        let step = match run.phase {
            BackupPhase::Fetching if outcome.is_ok() => {
                backups::step_after_fetch(&state, &key, run.number)
            }
            _ => Some(BackupStep::End {
                number: run.number,
                outcome,
                start: run.stopped.then(|| DeploymentId(self.world.next_id())),
            }),
        };
        if let Some(step) = step {
            self.apply(Command::Backup { key, step });
        }
        if run.undo.is_some() {
            self.reached.insert("undone restore");
        }
        let is_starting = self
            .row()
            .live()
            .any(|run| run.phase == BackupPhase::Starting);
        if is_starting && std::mem::take(&mut self.crashes_on_restore) {
            let release = self
                .world
                .state
                .workload(&self.key)
                .map_or(0, |row| row.release);
            let crashing = (self.key.workload.to_string(), release);
            (self.world.agents.by_release).insert(crashing, Behaviour::Exits(1));
        }
    }

    /// Does the work of the leader's WAL task, with a report in every round.
    fn ship_wal(&mut self) {
        let (state, now, row, key) = (
            self.world.state.clone(),
            self.world.now,
            self.row(),
            &self.key,
        );
        let Some(config) = backups::wal_archive_config(&state, key, &row) else {
            return;
        };
        let targets = backups::wal_targets(&state, key, &row);
        if !self.is_up(config.node) {
            let step = backups::wal_status_of_silent_node(
                &state,
                key,
                &targets,
                self.previous_report,
                now,
            );
            return step.into_iter().for_each(|step| self.step(step));
        }
        let mut backlog = WalBacklog::default();
        let behind = |since| UnarchivedChanges {
            since,
            why: "it is behind".into(),
        };
        let own = self.storage.archives.get(&repository(config.node, None));
        let own = own.cloned().unwrap_or_default();
        for (to, _) in config.destinations {
            let host = backups::repository_host(&state, Some(&to)).and_then(Result::ok);
            let location = repository(config.node, Some(&to));
            let is_reachable =
                host.is_none_or(|host| self.is_up(host)) && !self.stalled.contains(&location);
            let archive = self.storage.archives.entry(location).or_default();
            if is_reachable {
                archive.extend(&own);
            } else if let Some(oldest) = own.difference(archive).next() {
                backlog.unshipped.insert(to, behind(oldest.at));
            }
        }
        let chain_start = (self.storage.swaps.last().copied())
            .filter(|_| self.setup.wal == Some(ContinuousDatabase::Sqlite));
        backlog.unarchived = chain_start
            .filter(|at| backups::has_wal_gap(&row, *at))
            .map(behind);
        backlog.chain_start = chain_start;
        let backup = backups::backup_after_gap(key, &row, None, &backlog, now);
        let status = backups::update_wal_status(&row, &targets, &backlog, self.previous_report);
        self.previous_report = Some(now);
        backup
            .into_iter()
            .chain(status)
            .for_each(|step| self.step(step));
    }
}
