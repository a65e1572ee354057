//! I9: no plan reduces the serving replicas of a service below its required minimum. The rule is that of
//! `tests/decisions/src/rollouts.rs`, where a plan is applied to the state it was computed from. Here the state can change
//! in between.

use std::collections::{BTreeMap, BTreeSet};

use imbl::ordmap::DiffItem;
use optimus_common::spec::Kind;
use optimus_common::{AllocId, Reason, Timestamp, WorkloadKey};
use optimus_core::state::{Alloc, Command, Plan, State, Workload};

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct HealthyMinimum {
    /// Position at which the newest plan was applied.
    newest: (u64, usize),
    /// Number of serving replicas that plans removed from services that set `max_unavailable`.
    removed: u64,
}

/// Returns the serving allocations of a workload, with their slot index.
fn serving(state: &State, workload: &Workload) -> BTreeMap<AllocId, u32> {
    let is_reachable = |a: &Alloc| state.nodes.get(&a.node).is_some_and(|n| n.up);
    let serves = |a: &&Alloc| {
        a.run
            && a.index < workload.replicas
            && a.is_ready()
            && a.draining_since.is_none()
            && is_reachable(a)
    };
    state
        .allocs_of(&workload.key)
        .map(|a| &**a)
        .filter(serves)
        .map(|a| (a.id, a.index))
        .collect()
}

/// Describes the violation, if applying `plan` to `before` at time `at` leaves too few replicas serving.
fn check_minimum(
    before: &State,
    after: &State,
    workload: &Workload,
    plan: &Plan,
    at: Timestamp,
) -> Option<String> {
    let release = before
        .release(&workload.key, workload.release)
        .filter(|r| r.spec.kind == Kind::Service)?;
    let serving_before = serving(before, workload);
    let serving_after = serving(after, workload);
    // By setting a drain deadline, the operator gave up the replicas that it stops. Routers are notified first.
    let is_past_deadline = |id: &&AllocId| {
        let node = before
            .allocs
            .get(*id)
            .and_then(|a| before.nodes.get(&a.node));
        node.and_then(|n| n.drain.as_ref()?.deadline)
            .is_some_and(|deadline| deadline <= at)
    };
    let stopped = plan
        .stop
        .iter()
        .filter(|(_, why)| matches!(why, Reason::Drained { .. }))
        .map(|(id, _)| id);
    let given_up = stopped
        .chain(plan.drain.iter().filter(is_past_deadline))
        .filter_map(|id| serving_before.get(id));
    let count_after = serving_after
        .values()
        .chain(given_up)
        .collect::<BTreeSet<_>>()
        .len() as u32;
    let count_before = serving_before.values().collect::<BTreeSet<_>>().len() as u32;
    let replicas = workload.replicas;
    let update = &release.spec.update;
    let minimum = match update.max_unavailable {
        Some(limit) => replicas.saturating_sub(limit.resolve_floor(replicas)),
        // Without `max_unavailable`, one replica may stop even below the minimum; otherwise the rollout would never
        // end.
        None => replicas
            .saturating_sub(update.parallel)
            .min(count_before.saturating_sub(1)),
    };
    (count_after < count_before.min(minimum)).then(|| {
        format!(
            "{count_after} of {replicas} copies of {} serve, {minimum} must; {count_before} did",
            workload.key
        )
    })
}

impl Invariant for HealthyMinimum {
    fn name(&self) -> &'static str {
        "healthy minimum (I9)"
    }

    fn times_exercised(&self) -> Option<u64> {
        Some(self.removed)
    }

    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String> {
        let Event::Applied {
            index,
            n,
            proposal,
            before,
            after,
            ..
        } = *event
        else {
            return Ok(());
        };
        let Command::Plan(plan) = &proposal.command else {
            return Ok(());
        };
        if plan.is_empty() {
            return Ok(()); // only probes whether the log accepts entries, possibly while a real plan is in flight
        }
        if (index, n) <= self.newest {
            return Ok(()); // already checked when another server applied it
        }
        let last = std::mem::replace(&mut self.newest, (index, n));
        let changed = before
            .allocs
            .diff(&after.allocs)
            .map(|change| match change {
                DiffItem::Add(_, row)
                | DiffItem::Remove(_, row)
                | DiffItem::Update { new: (_, row), .. } => &row.key,
            });
        let changed: BTreeSet<&WorkloadKey> = changed.collect();
        // All other workloads have the same serving replicas as before.
        let may_differ =
            |w: &Workload| changed.contains(&w.key) || !before.nodes.ptr_eq(&after.nodes);
        for workload in before
            .workloads
            .values()
            .filter(|w| !w.stopped && may_differ(w))
        {
            let release = before.release(&workload.key, workload.release);
            if release.is_some_and(|r| r.spec.update.max_unavailable.is_some()) {
                let still_serving = serving(after, workload);
                self.removed += serving(before, workload)
                    .keys()
                    .filter(|id| !still_serving.contains_key(*id))
                    .count() as u64;
            }
            let Some(violation) = check_minimum(before, after, workload, plan, proposal.at) else {
                continue;
            };
            // A replica that failed while the plan was in flight, or a release that arrived meanwhile, is not the
            // plan's fault. The plan passes if it was correct for any state since the previous plan, which the leader
            // could have seen.
            let since = model.canon.range(last.0..).flat_map(|(at, c)| {
                c.states
                    .iter()
                    .enumerate()
                    .map(move |(n, state)| ((*at, n), state))
            });
            let was_right =
                since
                    .filter(|(position, _)| *position >= last)
                    .any(|(_, seen_state)| {
                        let mut outcome = seen_state.clone();
                        outcome.apply(index, proposal.clone());
                        seen_state.workload(&workload.key).is_none_or(|w| {
                            w.stopped
                                || check_minimum(seen_state, &outcome, w, plan, proposal.at)
                                    .is_none()
                        })
                    });
            if !was_right {
                return Err(format!("after the plan at {index} {violation}"));
            }
        }
        Ok(())
    }
}
