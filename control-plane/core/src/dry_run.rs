//! Dry run of a deploy. Runs the real reconciler on a copy of the state, with simulated agents that comply immediately.
//! Nothing is persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::protocol::{AllocStatus, Phase, RELEASE_SLOT};
use optimus_common::reason::Exit;
use optimus_common::spec::Kind;
use optimus_common::{AllocId, NodeId, Reason, Span, Timestamp, WorkloadKey};
use uuid::Uuid;

use crate::deployments::{gates, preflight};
use crate::reconciler::reconcile_some;
use crate::standby::next_pair_step;
use crate::state::{
    ApplyResult, Command, CommandError, DeployItem, DeploymentStep, Proposal, State,
};

/// Maximum number of simulated reconcile passes. A plan that needs more is marked as truncated.
pub const MAX_SIMULATED_PASSES: usize = 400;

/// The planned changes to one workload.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkloadDryRun {
    pub key: WorkloadKey,
    pub action: PlannedAction,
    /// The release that would run.
    pub release: u64,
    /// Replica changes, in the order in which they would happen.
    pub moves: Vec<PlannedChange>,
    /// The precondition that the deployment would wait for before changing anything.
    pub waits: Option<Reason>,
    /// Slots that could not be placed, with the reasons.
    pub unplaced: Vec<(u32, Reason)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlannedAction {
    Create,
    Update,
    /// Replicas are updated without a restart.
    InPlace,
    Unchanged,
}

/// A replica that would be added, stopped or updated.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedChange {
    pub slot: u32,
    pub release: u64,
    pub node: NodeId,
    pub kind: PlannedChangeKind,
}

#[derive(Debug, Clone, PartialEq)]
pub enum PlannedChangeKind {
    Place,
    Stop(Reason),
    Adopt,
    /// The release command runs before all other changes.
    ReleaseCommand,
}

/// The result of a dry run.
#[derive(Debug, Clone, PartialEq)]
pub struct DeployPlan {
    /// Index of the state that the plan was computed from.
    pub index: u64,
    pub workloads: Vec<WorkloadDryRun>,
    /// The simulation stopped before the end, so the plan is incomplete.
    pub truncated: bool,
}

/// Simulates a deploy and returns its plan.
///
/// # Errors
/// Returns the error that the real deploy would be rejected with.
pub fn plan_deploy(
    state: &State,
    items: Vec<DeployItem>,
    now: Timestamp,
) -> Result<DeployPlan, CommandError> {
    let keys: Vec<WorkloadKey> = items.iter().map(|i| i.key.clone()).collect();
    plan_command(state, keys, Command::Deploy { items }, now)
}

/// Simulates a command that deploys the workloads `keys`.
///
/// # Errors
/// Returns the error that the command would be rejected with.
pub fn plan_command(
    state: &State,
    keys: Vec<WorkloadKey>,
    command: Command,
    now: Timestamp,
) -> Result<DeployPlan, CommandError> {
    let index = state.index;
    let mut simulation = Simulation {
        state: state.clone(),
        now,
        ids: 0,
        changes: BTreeMap::new(),
    };
    // No router acknowledges a simulated change, so the rollout would stall at the first replica that it drains.
    simulation.state.routers.clear();
    simulation.state.assume_generated_secrets(&command, now);
    let unchanged: BTreeSet<WorkloadKey> = match simulation.apply(command) {
        ApplyResult::Refused(refusal) => return Err(refusal),
        ApplyResult::Deployed { unchanged, .. } => unchanged.into_iter().collect(),
        _ => BTreeSet::new(),
    };
    let held = simulation.admit_held(&keys);
    let mut waits: BTreeMap<WorkloadKey, Reason> = keys
        .iter()
        .filter_map(|key| Some((key.clone(), simulation.unmet_precondition(key, &keys)?)))
        .collect();
    waits.extend(held);
    let is_truncated = !simulation.run_to_completion(&keys);
    let workloads = keys
        .iter()
        .map(|key| simulation.planned(key, state, &unchanged, waits.get(key).cloned()))
        .collect();
    Ok(DeployPlan {
        index,
        workloads,
        truncated: is_truncated,
    })
}

struct Simulation {
    state: State,
    now: Timestamp,
    ids: u128,
    changes: BTreeMap<WorkloadKey, Vec<PlannedChange>>,
}

impl Simulation {
    fn apply(&mut self, command: Command) -> ApplyResult {
        let index = self.state.index + 1;
        self.state.apply(
            index,
            Proposal {
                at: self.now,
                request: None,
                command,
            },
        )
    }

    /// Admits held deployments so that the simulation can continue. Returns what each would have waited for.
    fn admit_held(&mut self, keys: &[WorkloadKey]) -> Vec<(WorkloadKey, Reason)> {
        let mut waits = Vec::new();
        for key in keys {
            let Some(held) = self
                .state
                .workload(key)
                .and_then(|row| self.state.held_deployment(row))
            else {
                continue;
            };
            let id = held.id;
            let step = gates::evaluate(&self.state, held, self.now).0;
            if let Some(DeploymentStep::Hold { reason, .. }) = step {
                waits.push((key.clone(), reason));
            }
            let key = held.key.clone();
            let release = held.release;
            if let Some(reason) = self
                .state
                .awaited_build(held)
                .and_then(|build| self.state.build_reason(build))
            {
                waits.push((key.clone(), reason));
                self.state.pretend_built(&key, release);
            }
            if let Some(row) = self.state.deployments.get_mut(&id) {
                let row = Arc::make_mut(row);
                row.rehearsal = None;
                row.backup = None;
            }
            let deployments = vec![DeploymentStep::Admit { id }];
            self.apply(Command::Plan(crate::state::Plan {
                deployments,
                ..Default::default()
            }));
        }
        waits
    }

    /// Returns the workload's unmet precondition, ignoring dependencies that are part of this deploy.
    fn unmet_precondition(&self, key: &WorkloadKey, deployed: &[WorkloadKey]) -> Option<Reason> {
        let workload = self.state.workload(key)?;
        let release = self.state.release(key, workload.release)?;
        preflight(&self.state, workload, release, self.now).filter(|reason| match reason {
            Reason::WaitsFor { workload } => !deployed
                .iter()
                .any(|other| other.workload.as_str() == workload),
            _ => true,
        })
    }

    /// Runs the simulation. Returns `false` if it has not finished after [`MAX_SIMULATED_PASSES`].
    fn run_to_completion(&mut self, keys: &[WorkloadKey]) -> bool {
        for _ in 0..MAX_SIMULATED_PASSES {
            let mut ids = self.ids;
            let outcome = reconcile_some(&self.state, keys, self.now, &mut || {
                ids += 1;
                // Ports are chosen from the low bits of the ID. The plan does not show them.
                AllocId(Uuid::from_u128(u128::MAX - (1 << 64) + ids))
            });
            self.ids = ids;
            self.record_changes(&outcome.plan);
            let mut decided = false;
            for command in outcome
                .commands
                .into_iter()
                .chain((!outcome.plan.is_empty()).then_some(Command::Plan(outcome.plan)))
            {
                decided |= !matches!(self.apply(command), ApplyResult::Unchanged { .. });
            }
            if self.simulate_agents(keys) || decided || self.simulate_pairs(keys) {
                continue;
            }
            // Skip over bake and hold times. The simulation ends at a deadline and never promotes manually.
            let open = |key: &WorkloadKey| {
                let id = self.state.workload(key)?.deployment?;
                self.state
                    .deployments
                    .get(&id)
                    .filter(|d| !d.phase.is_final())
                    .cloned()
            };
            let waits = keys.iter().filter_map(open).any(|d| {
                use optimus_common::model::deployments::DeploymentPhase::{Baking, Shifting};
                matches!(d.phase, Baking | Shifting)
            });
            match outcome.wake_at.filter(|at| {
                *at > self.now
                    && (waits
                        || at.since(self.now) <= Span::secs(600) && self.awaits_min_ready(keys))
            }) {
                Some(at) => self.now = at,
                None => return true,
            }
        }
        false
    }

    /// Returns whether a replica is ready and only waits for `min_ready` to pass.
    fn awaits_min_ready(&self, keys: &[WorkloadKey]) -> bool {
        keys.iter().any(|key| {
            let Some(workload) = self.state.workload(key) else {
                return false;
            };
            let min_ready = self
                .state
                .release(key, workload.release)
                .map_or(Span(0), |r| r.spec.update.min_ready);
            let fresh = |since: Timestamp| self.now < since + min_ready;
            self.state.allocs_of(key).any(|a| {
                a.run
                    && a.status
                        .as_ref()
                        .and_then(|s| s.ready_since)
                        .is_some_and(fresh)
            })
        })
    }

    fn record_changes(&mut self, plan: &crate::state::Plan) {
        let find_alloc = |id: &AllocId| self.state.allocs.get(id).cloned();
        let mut found: Vec<(WorkloadKey, PlannedChange)> = Vec::new();
        // A replica can be stopped both for its slot and for a new volume.
        let mut seen = std::collections::BTreeSet::new();
        for (id, reason) in plan.stop.iter().filter(|(id, _)| seen.insert(*id)) {
            if let Some(a) = find_alloc(id).filter(|a| !a.is_release_step()) {
                found.push((
                    a.key.clone(),
                    PlannedChange {
                        slot: a.index,
                        release: a.release,
                        node: a.node,
                        kind: PlannedChangeKind::Stop(reason.clone()),
                    },
                ));
            }
        }
        for (id, release) in &plan.adopt {
            if let Some(a) = find_alloc(id) {
                found.push((
                    a.key.clone(),
                    PlannedChange {
                        slot: a.index,
                        release: *release,
                        node: a.node,
                        kind: PlannedChangeKind::Adopt,
                    },
                ));
            }
        }
        for p in &plan.place {
            let change_kind = if p.index == RELEASE_SLOT {
                PlannedChangeKind::ReleaseCommand
            } else {
                PlannedChangeKind::Place
            };
            found.push((
                p.key.clone(),
                PlannedChange {
                    slot: p.index,
                    release: p.release,
                    node: p.node,
                    kind: change_kind,
                },
            ));
        }
        for (key, change) in found {
            self.changes.entry(key).or_default().push(change);
        }
    }

    /// Simulates agent reports: replicas start or stop immediately, and jobs and release commands succeed.
    fn simulate_agents(&mut self, keys: &[WorkloadKey]) -> bool {
        let mut reports: BTreeMap<NodeId, Vec<AllocStatus>> = BTreeMap::new();
        for alloc in keys
            .iter()
            .flat_map(|key| self.state.allocs_of(key))
            .filter(|a| !a.has_ended())
        {
            let new = alloc.status.is_none();
            if !self.state.nodes.get(&alloc.node).is_some_and(|n| n.up) || (alloc.run && !new) {
                continue; // Running replicas keep their status.
            }
            let old = alloc
                .status
                .as_ref()
                .map_or_else(|| AllocStatus::unknown(alloc.id), |s| AllocStatus::clone(s));
            let phase = if alloc.run {
                Phase::Running
            } else {
                Phase::Stopped
            };
            let is_job = || {
                self.state
                    .release(&alloc.key, alloc.release)
                    .is_some_and(|r| r.spec.kind == Kind::Job)
            };
            if alloc.is_release_step() || is_job() {
                let exit = Exit {
                    code: Some(0),
                    signal: None,
                    oom: None,
                    at: self.now,
                    ran_for: Span(0),
                };
                let done = AllocStatus {
                    seq: old.seq + 1,
                    phase: Phase::Stopped,
                    reason: Some(Reason::Exited { exit }),
                    ..old
                };
                reports.entry(alloc.node).or_default().push(done);
                continue;
            }
            let ready_since = alloc.run.then_some(self.now);
            let status = AllocStatus {
                seq: old.seq + 1,
                phase,
                ready: alloc.run,
                ready_since,
                ..old
            };
            reports.entry(alloc.node).or_default().push(status);
        }
        let any = !reports.is_empty();
        for (node, statuses) in reports {
            self.apply(Command::Report {
                node,
                statuses,
                gone: vec![],
            });
        }
        any
    }

    /// Advances the databases with a standby by one step. Returns whether any has changed.
    fn simulate_pairs(&mut self, keys: &[WorkloadKey]) -> bool {
        let mut has_changed = false;
        for key in keys {
            if let Some(command) = next_pair_step(&self.state, key) {
                has_changed |= matches!(self.apply(command), ApplyResult::Done { .. });
            }
        }
        has_changed
    }

    fn planned(
        &mut self,
        key: &WorkloadKey,
        before: &State,
        unchanged: &BTreeSet<WorkloadKey>,
        waits: Option<Reason>,
    ) -> WorkloadDryRun {
        let moves = self.changes.remove(key).unwrap_or_default();
        let row: Option<Arc<_>> = self.state.workload(key).cloned();
        let action = if before.workload(key).is_none() {
            PlannedAction::Create
        } else if unchanged.contains(key) {
            PlannedAction::Unchanged
        } else if !moves.is_empty()
            && moves
                .iter()
                .all(|m| matches!(m.kind, PlannedChangeKind::Adopt))
        {
            PlannedAction::InPlace
        } else {
            PlannedAction::Update
        };
        let unplaced = row
            .as_ref()
            .map(|w| crate::reconciler::unplaced_slots(&self.state, w, self.now, 10))
            .unwrap_or_default();
        WorkloadDryRun {
            key: key.clone(),
            action,
            release: row.map_or(0, |w| w.newest),
            moves,
            waits,
            unplaced,
        }
    }
}
