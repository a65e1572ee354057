//! The autoscaler decides the replica count of each service that has a range.
//!
//! ```text
//!   observation -> demand -> Scaler -> schedules, idleness -> capacity and quota -> AutoscaleChange
//!   a proxy's report that a service is in use -> `on_use` -> AutoscaleChange
//! ```
//! The [`Autoscaler`] remembers recent observations outside the replicated state. A new leader starts without them, and
//! therefore removes no replica until it has watched the service for `down_after`.

mod capacity;
mod demand;
mod warm_up;

use std::collections::{BTreeMap, BTreeSet};

use optimus_analysis::scaling::{Input, Scaler};
use optimus_common::gauge::Gauge;
use optimus_common::model::autoscaling::{ScaleCause, ScaleHold, ScaleLoad};
use optimus_common::protocol::PROTOCOL_ATTRIBUTE;
use optimus_common::spec::Autoscale;
use optimus_common::{Span, Timestamp, WorkloadKey};

use self::capacity::Capacity;
use self::demand::Demand;
use self::warm_up::{WarmUps, kept_replicas};
use crate::crash_loops::crash_loop;
use crate::observation::{OBSERVATION_INTERVAL, Observation};
use crate::state::{AutoscaleChange, AutoscaleStep, State, Workload, is_node_reachable};

/// Maximum number of changes from one pass. The others are decided again in the next.
const CHANGES_MAX: usize = 500;
/// The number of consecutive passes after which a hold is stored or cleared, so that noisy load causes no writes.
const HOLD_PASSES: u32 = 3;
/// After a longer gap between two passes, a service is watched from the start again.
const GAP_MAX: Span = Span(4 * OBSERVATION_INTERVAL.0);

/// The leader's memory of the autoscaled services.
#[derive(Debug, Default)]
pub struct Autoscaler {
    services: BTreeMap<WorkloadKey, Watch>,
}

/// The memory of one revision of a service.
#[derive(Debug, Default)]
struct Watch {
    revision: u64,
    /// The time of the previous pass.
    seen_at: Option<Timestamp>,
    scaler: Scaler,
    warm_ups: WarmUps,
    /// The time since which all metrics have been present.
    complete_since: Option<Timestamp>,
    /// The time since which the ingress is known to have had no request.
    quiet_since: Option<Timestamp>,
    /// The hold of the previous pass, and the number of consecutive passes that had it.
    hold: (Option<ScaleHold>, u32),
}

/// The inputs of one pass.
struct Pass<'a> {
    state: &'a State,
    observation: &'a Observation,
    now: Timestamp,
    /// Whether every proxy reports the requests that it holds, which scaling to zero depends on.
    can_wake: bool,
}

/// The outcome for one service, before capacity and quotas are considered.
enum Goal {
    Scale(u32, ScaleCause, Option<ScaleLoad>),
    Keep(Option<ScaleHold>),
}

impl Autoscaler {
    /// Returns the changes to commit. Call it once for each observation, with an empty one if metrics are unavailable.
    pub fn decide(
        &mut self,
        state: &State,
        observation: &Observation,
        now: Timestamp,
    ) -> Vec<AutoscaleChange> {
        let mut previous = std::mem::take(&mut self.services);
        if state.is_in_recovery_hold() {
            return Vec::new();
        }
        let can_wake = state.nodes.values().all(|node| {
            node.facts.proxy.is_none() || node.facts.attributes.contains_key(PROTOCOL_ATTRIBUTE)
        });
        let pass = Pass {
            state,
            observation,
            now,
            can_wake,
        };
        let mut capacity = Capacity::new(state, now);
        let mut changes = Vec::new();
        for workload in state
            .workloads
            .values()
            .filter(|row| row.autoscaling.is_some() && !row.stopped && !state.is_rolling_out(row))
        {
            let Some(policy) = state.autoscale_policy(workload) else {
                continue;
            };
            let is_current = |watch: &Watch| {
                watch.revision == workload.revision
                    && watch
                        .seen_at
                        .is_some_and(|at| at <= now && now.since(at) <= GAP_MAX)
            };
            let new = || Watch {
                revision: workload.revision,
                ..Watch::default()
            };
            let mut watch = previous
                .remove(&workload.key)
                .filter(is_current)
                .unwrap_or_else(new);
            let step = match watch.goal(&pass, workload, policy) {
                Goal::Scale(wanted, cause, load) if wanted > workload.replicas => {
                    match capacity.grow(workload, wanted) {
                        Ok(to) => AutoscaleStep::Scale { to, cause, load },
                        Err((hold, blocked_by)) => AutoscaleStep::Hold {
                            hold: Some(hold),
                            blocked_by,
                        },
                    }
                }
                Goal::Scale(to, cause, load) => AutoscaleStep::Scale { to, cause, load },
                Goal::Keep(hold) => AutoscaleStep::Hold {
                    hold,
                    blocked_by: None,
                },
            };
            if watch.is_due(workload, &step) {
                changes.push(AutoscaleChange::new(workload, step));
            }
            watch.seen_at = Some(now);
            self.services.insert(workload.key.clone(), watch);
        }
        changes.sort_by_key(|change| !matches!(change.step, AutoscaleStep::Scale { .. }));
        changes.truncate(CHANGES_MAX);
        changes
    }
}

impl Watch {
    fn goal(&mut self, pass: &Pass<'_>, workload: &Workload, policy: &Autoscale) -> Goal {
        let current = workload.replicas;
        let minimum = policy.min_at(pass.now);
        if current == 0 {
            *self = Watch {
                revision: self.revision,
                hold: self.hold,
                ..Watch::default()
            };
            return if minimum > 0 {
                Goal::Scale(minimum, ScaleCause::Schedule, None)
            } else {
                Goal::Keep(None)
            };
        }
        // Without its replica, a service that cannot start would look healthy until the next request fails.
        let is_idle = self.is_idle(pass, workload, policy)
            && minimum == 0
            && has_working_replica(pass.state, workload, pass.now);
        if is_idle && pass.can_wake {
            return Goal::Scale(0, ScaleCause::Idle, None);
        }
        let serving = self.warm_ups.update(pass.state, workload, pass.now);
        let demand = demand::measure(pass.state, workload, policy, pass.observation, serving);
        let by_load = self.count_for_load(&demand, current, policy, pass.now);
        let wanted = by_load.max(minimum);
        if wanted > current && wanted > by_load {
            return Goal::Scale(wanted, ScaleCause::Schedule, None);
        }
        if wanted < current && !are_slots_ready(pass.state, workload, wanted) {
            return Goal::Keep(Some(ScaleHold::Starting));
        }
        if wanted != current {
            return Goal::Scale(
                wanted,
                ScaleCause::Load,
                demand.highest.map(|(_, load)| load),
            );
        }
        let needed = demand.highest.map(|(replicas, _)| replicas.ceil() as u32);
        Goal::Keep(match needed {
            Some(needed) if needed > current && current == policy.max => Some(ScaleHold::Maximum),
            _ if demand.incomplete.is_some() => demand.incomplete,
            Some(needed) if needed.max(minimum).max(1) < current => Some(ScaleHold::Stabilizing),
            _ => is_idle.then_some(ScaleHold::OutdatedAgent),
        })
    }

    /// Returns the replica count that the load calls for, at least 1.
    fn count_for_load(
        &mut self,
        demand: &Demand,
        current: u32,
        policy: &Autoscale,
        now: Timestamp,
    ) -> u32 {
        let is_complete = demand.incomplete.is_none();
        self.complete_since = is_complete.then(|| self.complete_since.unwrap_or(now));
        // Partial metrics give a lower bound, which can only prove that there are too few replicas.
        let replicas = demand
            .highest
            .map(|(replicas, _)| replicas)
            .filter(|replicas| is_complete || *replicas > f64::from(current));
        let input = Input {
            current,
            demand: replicas,
            min: policy.min.max(1),
            max: policy.max,
            down_after: policy.down_after.0,
        };
        let count = self.scaler.decide(now.0, &input);
        let may_grow = replicas.is_some() && self.seen_at.is_some();
        let may_shrink = self
            .complete_since
            .is_some_and(|since| now.since(since) >= policy.down_after);
        if (count > current && may_grow) || (count < current && may_shrink) {
            count
        } else {
            current
        }
    }

    /// Returns whether the service has had neither a request nor a connection for `idle_after`.
    fn is_idle(&mut self, pass: &Pass<'_>, workload: &Workload, policy: &Autoscale) -> bool {
        let rate = pass
            .observation
            .workloads
            .get(&workload.key)
            .and_then(|gauges| gauges.get(Gauge::RequestRate));
        let is_quiet = rate.is_some_and(|rate| rate <= 0.0)
            && demand::has_all_requests(pass.state, pass.observation);
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(pass.now));
        self.quiet_since
            .is_some_and(|since| pass.now.since(since) >= policy.idle_after)
            && workload
                .autoscaling
                .as_ref()
                .is_some_and(|row| row.is_unused(policy, pass.now))
    }

    /// Returns whether a step must be committed: a new count always, and a hold once it is new and has lasted.
    fn is_due(&mut self, workload: &Workload, step: &AutoscaleStep) -> bool {
        let AutoscaleStep::Hold { hold, .. } = step else {
            self.hold = (None, 0);
            return true;
        };
        self.hold = (
            *hold,
            if self.hold.0 == *hold {
                self.hold.1.saturating_add(1)
            } else {
                1
            },
        );
        self.hold.1 >= HOLD_PASSES
            && workload
                .autoscaling
                .as_ref()
                .is_some_and(|row| row.hold != *hold)
    }
}

fn has_working_replica(state: &State, workload: &Workload, now: Timestamp) -> bool {
    kept_replicas(state, workload).any(|alloc| {
        alloc.is_ready()
            && is_node_reachable(state, alloc)
            && crash_loop(state, alloc, now).is_none()
    })
}

/// Returns whether the first `count` slots have ready replicas. Scaling down keeps those, whatever their health.
fn are_slots_ready(state: &State, workload: &Workload, count: u32) -> bool {
    let kept = kept_replicas(state, workload)
        .filter(|alloc| alloc.index < count && alloc.is_ready() && is_node_reachable(state, alloc));
    kept.map(|alloc| alloc.index)
        .collect::<BTreeSet<u32>>()
        .len()
        == count as usize
}

/// Returns the change to commit, if any, when a proxy has a request or connection for a service. It wakes an idle
/// service, and otherwise keeps the service from becoming idle. Any server may propose it.
pub fn on_use(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<AutoscaleChange> {
    let workload = state
        .workload(key)
        .filter(|workload| !workload.stopped && !state.is_in_recovery_hold())?;
    let row = workload.autoscaling.as_deref()?;
    let policy = state
        .autoscale_policy(workload)
        .filter(|policy| policy.min == 0)?;
    let step = match workload.replicas {
        0 => AutoscaleStep::Scale {
            to: 1,
            cause: ScaleCause::Request,
            load: None,
        },
        _ => row
            .is_use_record_due(policy, now)
            .then_some(AutoscaleStep::Used)?,
    };
    Some(AutoscaleChange::new(workload, step))
}
