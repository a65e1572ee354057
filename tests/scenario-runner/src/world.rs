//! The simulated cluster of a scenario: the state and its log, a clock, the leader and the modelled agents.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use optimus_common::lease::FENCED_AFTER;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{
    AllocId, ClusterId, DeploymentId, Name, NodeId, Span, Timestamp, WorkloadKey,
};
use optimus_core::autoscaler::Autoscaler;
use optimus_core::deployments::LeaderObservations;
use optimus_core::observation::OBSERVATION_INTERVAL;
use optimus_core::reconciler::{ReconcileOutcome, WorkloadTracker};
use optimus_core::state::{
    Alloc, ApplyResult, BackupOutcome, BackupRun, BackupStep, BackupTask, Command, LEVEL, Node,
    Plan, Proposal, RecoveryPoint, ServerFacts, State,
};
use optimus_core::{backups, reconciler, scheduler};
use uuid::Uuid;

use super::agents::Agents;
use super::load::{self, Load};
use super::pairs;
use super::trace::{self, START_TIME};

/// Maximum rounds of leader and agent activity in one `settle`. A scenario that needs more does not converge.
const ROUNDS_MAX: usize = 200;

/// An invariant that is checked after every command, from the line that declares it onward.
#[derive(Debug, Clone)]
pub enum Rule {
    /// An upper bound on the desired replicas on nodes that are up.
    NeverMore { max: usize, of: String },
    /// A lower bound on the ready, desired replicas on nodes that are up.
    NeverFewer { min: usize, of: String },
}

pub struct World {
    pub state: State,
    pub now: Timestamp,
    /// Node ids by scenario name. Removed nodes stay in this map.
    pub nodes: BTreeMap<String, NodeId>,
    pub specs: BTreeMap<String, WorkloadSpec>,
    pub agents: Agents,
    pub loads: BTreeMap<WorkloadKey, Load>,
    /// The result of the latest user command.
    pub answer: Option<ApplyResult>,
    /// The number of non-empty plans that the leader has made.
    pub decisions: usize,
    /// The wake-up time requested by the leader's last reconcile pass.
    pub wake_at: Option<Timestamp>,
    /// Plans that were made but not yet applied, by scenario name.
    pub plans: BTreeMap<String, Plan>,
    /// Whether the cluster has no leader.
    pub leaderless: bool,
    pub rules: Vec<Rule>,
    /// The state at the start of the latest `when`. `placed` and `stopped` count replicas by workload since then.
    pub marked: State,
    pub placed: BTreeMap<String, usize>,
    pub stopped: BTreeMap<String, usize>,
    /// The commands applied by the current line. Empty unless tracing is on.
    pub trace: Vec<String>,
    tracing: bool,
    workloads: WorkloadTracker,
    autoscaler: Autoscaler,
    rule_violation: Option<String>,
    ids: u128,
    log: Vec<(u64, Proposal)>,
}

impl World {
    /// Creates a cluster at the latest version, with no nodes.
    pub(super) fn new(tracing: bool) -> Self {
        let mut world = World {
            state: State::default(),
            now: START_TIME,
            nodes: BTreeMap::new(),
            specs: BTreeMap::new(),
            agents: Agents::default(),
            loads: BTreeMap::new(),
            answer: None,
            decisions: 0,
            wake_at: None,
            plans: BTreeMap::new(),
            leaderless: false,
            rules: vec![],
            marked: State::default(),
            placed: BTreeMap::new(),
            stopped: BTreeMap::new(),
            trace: vec![],
            tracing,
            workloads: WorkloadTracker::default(),
            autoscaler: Autoscaler::default(),
            rule_violation: None,
            ids: 0,
            log: vec![],
        };
        let id = ClusterId(Uuid::from_u128(9));
        world.apply(Command::CreateCluster {
            id,
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        });
        let owned = |text: &str| text.to_owned();
        let server = ServerFacts {
            name: owned("server-1"),
            address: owned("10.0.0.9:7601"),
            api: owned("10.0.0.9:7600"),
            version: owned("1"),
            level: LEVEL,
        };
        world.apply(Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![],
        });
        world.apply(Command::RaiseVersion { to: LEVEL });
        world.trace.clear();
        world
    }

    // ---- actions ----

    pub fn propose(&mut self, proposal: Proposal) -> ApplyResult {
        let index = self.state.index + 1;
        let before = self.state.clone();
        self.log.push((index, proposal.clone()));
        let summary = self.tracing.then(|| trace::command(&proposal.command));
        let planned = if let Command::Plan(plan) = &proposal.command {
            Some(plan.clone())
        } else {
            None
        };
        let applied = self.state.apply(index, proposal);
        if let Some(plan) = planned {
            self.count(&before, &plan);
        }
        if let Some(summary) = summary {
            let changes = trace::changes(&before, &self.state);
            self.trace
                .push(format!("{} {summary}", trace::clock(self.now)));
            self.trace
                .extend(changes.into_iter().map(|c| format!("  {c}")));
        }
        self.check_rules();
        applied
    }

    pub fn apply(&mut self, command: Command) -> ApplyResult {
        self.propose(Proposal {
            at: self.now,
            request: None,
            command,
        })
    }

    /// Applies a user command and keeps its result for later checks.
    pub fn submit(&mut self, command: Command) {
        self.answer = Some(self.apply(command));
    }

    /// Returns the next id. Ids are sequential so that scenarios are deterministic.
    pub fn next_id(&mut self) -> Uuid {
        self.ids += 1;
        Uuid::from_u128(1_000_000 + self.ids)
    }

    /// Runs a reconcile pass and returns the leader's proposal without applying it.
    pub fn reconcile(&mut self) -> ReconcileOutcome {
        let mut ids = self.ids;
        // The simulation has a single clock, so the state's timestamps match what the leader would measure.
        let is_fenced =
            |node: &Node| !node.up && self.now.since(node.changed_at).as_duration() >= FENCED_AFTER;
        let fenced = self
            .state
            .nodes
            .values()
            .filter(|node| is_fenced(node))
            .map(|node| node.id)
            .collect();
        let down = self.state.nodes.values().filter(|node| !node.up);
        let observations = LeaderObservations {
            fenced,
            down_for: down
                .map(|node| (node.id, self.now.since(node.changed_at)))
                .collect(),
            ..LeaderObservations::default()
        };
        let state = Arc::new(self.state.clone());
        let outcome = reconciler::reconcile_incremental(
            &mut self.workloads,
            &state,
            &observations,
            self.now,
            &mut || {
                ids += 1;
                AllocId(Uuid::from_u128(1_000_000 + ids))
            },
        );
        self.ids = ids;
        self.wake_at = outcome.wake_at;
        outcome
    }

    /// Applies the commands that the leader proposes besides its plan. Returns whether any took effect.
    fn apply_leader_commands(&mut self, commands: Vec<Command>) -> anyhow::Result<bool> {
        let mut acted = false;
        for command in commands {
            let answer = self.apply(command.clone());
            ensure!(
                !matches!(answer, ApplyResult::Refused(_)),
                "the leader's own command was refused: {command:?} {answer:?}"
            );
            acted |= matches!(answer, ApplyResult::Done { .. });
            let mut reapplied = self.state.clone();
            let index = reapplied.index;
            reapplied.apply(
                index,
                Proposal {
                    at: self.now,
                    request: None,
                    command: command.clone(),
                },
            );
            ensure!(
                reapplied.digest() == self.state.digest(),
                "applied twice it is not what it is applied once: {command:?}"
            );
        }
        Ok(acted)
    }

    /// Runs a reconcile pass and applies the result. Returns whether anything changed.
    pub fn decide(&mut self) -> anyhow::Result<bool> {
        if self.leaderless {
            return Ok(false);
        }
        let ReconcileOutcome {
            plan,
            commands,
            wake_at,
            fetch: _,
        } = self.reconcile();
        self.wake_at = wake_at;
        let acted = self.apply_leader_commands(commands)?;
        if plan.is_empty() {
            return Ok(acted);
        }
        self.decisions += 1;
        let answer = self.apply(Command::Plan(plan.clone()));
        ensure!(
            acted || !matches!(answer, ApplyResult::Unchanged { .. }),
            "a plan had no effect: {plan:?}"
        );
        let lost = plan
            .place
            .iter()
            .find(|p| !self.state.allocs.contains_key(&p.alloc));
        ensure!(lost.is_none(), "planned but refused when applied: {lost:?}");
        // Applying the plan again, as after a lost response, must change nothing.
        let before = self.state.digest();
        let mut reapplied = self.state.clone();
        let index = reapplied.index;
        reapplied.apply(
            index,
            Proposal {
                at: self.now,
                request: None,
                command: Command::Plan(plan.clone()),
            },
        );
        ensure!(
            reapplied.digest() == before,
            "a plan applied twice is not the plan applied once: {plan:?}"
        );
        Ok(true)
    }

    /// Runs one pass of backup scheduling, and completes the due work on nodes that are up. Returns whether there was
    /// anything to do.
    fn back_up(&mut self) -> bool {
        if self.leaderless {
            return false;
        }
        let mut ids = self.ids;
        let decision = backups::decide(&self.state, self.now, &mut || {
            ids += 1;
            DeploymentId(Uuid::from_u128(1_000_000 + ids))
        });
        self.ids = ids;
        let mut steps = decision.steps;
        for (key, run) in decision.work {
            if let Some(node) = run
                .node
                .filter(|node| self.state.nodes.get(node).is_some_and(|node| node.up))
            {
                let outcome = Ok(self.backup_outcome(&key, &run, node));
                steps.push((
                    key,
                    BackupStep::End {
                        number: run.number,
                        outcome,
                        start: None,
                    },
                ));
            }
        }
        let any = !steps.is_empty();
        for (key, step) in steps {
            self.apply(Command::Backup { key, step });
        }
        any
    }

    fn backup_outcome(
        &self,
        key: &optimus_common::WorkloadKey,
        run: &BackupRun,
        node: NodeId,
    ) -> BackupOutcome {
        let to = match &run.task {
            BackupTask::Transfer { to, .. } => Some(to.clone()),
            _ => backups::policy(&self.state, key).and_then(|(_, policy)| policy.to.clone()),
        };
        let point = RecoveryPoint {
            snapshot: format!("{:064x}", run.number),
            at: self.now,
            reported_at: self.now,
            node,
            to,
            volumes: backups::backup_sources(&self.state, key, &run.task).0,
            directories: vec![],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            frozen: None,
            skipped_files: 0,
            continuous: false,
            copy_of: None,
        };
        BackupOutcome {
            point: matches!(run.task, BackupTask::Backup | BackupTask::Transfer { .. })
                .then_some(point),
            ..BackupOutcome::default()
        }
    }

    /// Makes the agent of every node that is up report its status changes. Returns whether any did.
    pub fn report(&mut self) -> bool {
        let mut any = false;
        let nodes: Vec<NodeId> = self
            .state
            .nodes
            .values()
            .filter(|n| n.up)
            .map(|n| n.id)
            .collect();
        for node in nodes {
            let desired: Vec<Arc<Alloc>> = reconciler::desired_allocs(&self.state, node)
                .cloned()
                .collect();
            let is_job = |alloc: &Alloc| {
                alloc.is_release_step()
                    || self
                        .state
                        .release(&alloc.key, alloc.release)
                        .is_some_and(|r| r.spec.kind == Kind::Job)
            };
            let statuses: Vec<_> = desired
                .iter()
                .filter_map(|alloc| self.agents.next_status(alloc, is_job(alloc), self.now))
                .collect();
            if !statuses.is_empty() {
                any = true;
                self.apply(Command::Report {
                    node,
                    statuses,
                    gone: vec![],
                });
            }
        }
        any
    }

    /// Alternates between the leader and the agents until neither has anything to do at the current time.
    pub fn settle(&mut self) -> anyhow::Result<()> {
        for _ in 0..ROUNDS_MAX {
            let decided = self.decide()?;
            self.check_capacity()?;
            let backed_up = self.back_up();
            let advanced =
                !self.leaderless && self.apply_leader_commands(pairs::transitions(&self.state))?;
            if !(self.report() | decided | backed_up | advanced) {
                return Ok(());
            }
        }
        bail!("it does not settle within {ROUNDS_MAX} rounds")
    }

    /// Advances the clock one second at a time, settling after each.
    pub fn advance(&mut self, span: Span) -> anyhow::Result<()> {
        for _ in 0..span.0 / 1000 {
            self.now = self.now + Span::secs(1);
            self.autoscale()?;
            self.settle()?;
        }
        Ok(())
    }

    /// Runs the autoscaler, if an observation is due in this second.
    fn autoscale(&mut self) -> anyhow::Result<()> {
        if !self.leaderless && self.now.0 % OBSERVATION_INTERVAL.0 < 1000 {
            let changes = self.autoscaler.decide(
                &self.state,
                &load::observe(&self.state, &self.loads, self.now),
                self.now,
            );
            self.apply_leader_commands(changes.into_iter().map(Command::Autoscale).collect())?;
        }
        Ok(())
    }

    /// Simulates a leader change. The new leader has only what a snapshot preserves.
    pub fn change_leader(&mut self) -> anyhow::Result<()> {
        self.state = State::from_bytes(&self.state.to_bytes())
            .context("the state does not survive a snapshot")?;
        self.wake_at = None;
        self.autoscaler = Autoscaler::default();
        Ok(())
    }

    pub(super) fn mark(&mut self) {
        self.marked = self.state.clone();
        self.placed.clear();
        self.stopped.clear();
    }

    fn count(&mut self, before: &State, plan: &Plan) {
        for placement in plan
            .place
            .iter()
            .filter(|p| self.state.allocs.contains_key(&p.alloc))
        {
            *self
                .placed
                .entry(placement.key.workload.to_string())
                .or_default() += 1;
        }
        let stop_ids: BTreeSet<AllocId> = plan.stop.iter().map(|(id, _)| *id).collect();
        for alloc in stop_ids
            .iter()
            .filter_map(|id| before.allocs.get(id))
            .filter(|a| a.run)
        {
            *self
                .stopped
                .entry(alloc.key.workload.to_string())
                .or_default() += 1;
        }
    }

    // ---- queries ----

    pub fn node(&self, name: &str) -> anyhow::Result<NodeId> {
        self.nodes
            .get(name)
            .copied()
            .with_context(|| format!("no node {name}"))
    }

    pub fn node_name(&self, id: NodeId) -> &str {
        self.nodes
            .iter()
            .find(|(_, n)| **n == id)
            .map_or("?", |(name, _)| name.as_str())
    }

    /// The workload's allocations that should run.
    pub fn running(&self, name: &str) -> anyhow::Result<Vec<Arc<Alloc>>> {
        Ok(self
            .state
            .allocs_of(&key(name)?)
            .filter(|a| a.run && !a.is_release_step())
            .cloned()
            .collect())
    }

    /// The allocations of a slot such as `web-0`, newest last.
    pub fn slot_allocs(&self, slot: &str) -> anyhow::Result<Vec<Arc<Alloc>>> {
        let (key, index) = parse_slot(slot)?;
        let mut copies: Vec<_> = self.state.allocs_in_slot(&key, index).cloned().collect();
        copies.sort_by_key(|a| (a.created_at, a.id));
        Ok(copies)
    }

    /// The slot's allocation that should run, or the newest if there are two.
    pub fn desired_alloc(&self, slot: &str) -> anyhow::Result<Arc<Alloc>> {
        self.slot_allocs(slot)?
            .into_iter()
            .rfind(|a| a.run)
            .with_context(|| format!("slot {slot} has no copy that should run"))
    }

    /// The allocations that should run on nodes that are up.
    fn reachable_allocs(&self, name: &str) -> Vec<Arc<Alloc>> {
        let Ok(key) = key(name) else { return vec![] };
        let is_reachable = |a: &&Arc<Alloc>| {
            a.run && !a.is_release_step() && self.state.nodes.get(&a.node).is_some_and(|n| n.up)
        };
        self.state
            .allocs_of(&key)
            .filter(is_reachable)
            .cloned()
            .collect()
    }

    // ---- invariants ----

    fn check_rules(&mut self) {
        if self.rule_violation.is_some() {
            return;
        }
        let broken = self.rules.iter().find_map(|rule| match rule {
            Rule::NeverMore { max: most, of } => {
                let count = self.reachable_allocs(of).len();
                (count > *most)
                    .then(|| format!("{of} has {count} copies, never more than {most} are allowed"))
            }
            Rule::NeverFewer { min: least, of } => {
                let count = self
                    .reachable_allocs(of)
                    .iter()
                    .filter(|a| a.is_ready())
                    .count();
                (count < *least).then(|| {
                    format!("{of} has {count} ready copies, never fewer than {least} are allowed")
                })
            }
        });
        self.rule_violation =
            broken.map(|message| format!("at {}: {message}", trace::clock(self.now)));
    }

    pub(super) fn check_invariants(&self) -> anyhow::Result<()> {
        if let Some(broken) = &self.rule_violation {
            bail!("{broken}");
        }
        self.check_capacity()
    }

    fn check_capacity(&self) -> anyhow::Result<()> {
        for (id, node) in &self.state.nodes {
            let allocated = scheduler::allocated_resources(&self.state, *id);
            let name = &node.facts.name;
            ensure!(
                allocated.cpu <= u64::from(node.facts.cpu.0),
                "{name} holds more cpu than it has"
            );
            ensure!(
                allocated.memory <= node.facts.memory.0,
                "{name} holds more memory than it has"
            );
            let ports = reconciler::desired_allocs(&self.state, *id)
                .filter(|a| a.holds_resources())
                .map(|a| a.ports.len())
                .sum::<usize>();
            ensure!(
                ports == allocated.ports.len(),
                "a port of {name} is given twice"
            );
        }
        Ok(())
    }

    pub(super) fn check_replay(&self) -> anyhow::Result<()> {
        let mut plain = State::default();
        let mut by_snapshots = State::default();
        let stride: NonZeroUsize = std::env::var("SCENARIO_SNAPSHOT_STRIDE")
            .map_or(Ok(NonZeroUsize::MIN), |text| text.parse())
            .context("SCENARIO_SNAPSHOT_STRIDE is not a positive number")?;
        for commands in self.log.chunks(stride.get()) {
            for (index, proposal) in commands {
                plain.apply(*index, proposal.clone());
                by_snapshots.apply(*index, proposal.clone());
            }
            by_snapshots = State::from_bytes(&by_snapshots.to_bytes())?;
        }
        ensure!(
            plain.digest() == self.state.digest(),
            "a replay gives another state"
        );
        ensure!(
            by_snapshots == self.state,
            "snapshots and the rest of the log give another state"
        );
        Ok(())
    }
}

/// Builds a workload key. All workloads of a scenario share one project and environment.
pub fn key(name: &str) -> anyhow::Result<WorkloadKey> {
    Ok(WorkloadKey {
        project: Name::new("shop")?,
        environment: Name::new("prod")?,
        workload: Name::new(name)?,
    })
}

/// Parses a slot name such as `web-0`.
pub fn parse_slot(slot: &str) -> anyhow::Result<(WorkloadKey, u32)> {
    let (name, index) = slot.rsplit_once('-').context("a slot is written web-0")?;
    Ok((
        key(name)?,
        index.parse().context("a slot is written web-0")?,
    ))
}
