//! Scores one workload's release against all nodes.
//!
//! Static constraints are evaluated once per node class and scores once per node. After that, a placement updates only
//! the node it used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{NodeId, Timestamp, WorkloadKey};

use super::colocation::Colocation;
use super::score::{FAILURE_PENALTY, Score, ScoreInputs, spread_bonus};
use super::spread::{self, SpreadCounts, SpreadValues};
use super::view::NodeEntry;
use super::volume_seeds::VolumeSeed;
use super::{conditions, constraint, fit, ingress_ports};
use crate::state::{Alloc, PlacementStrategy, Release, State, can_update_in_place};

/// Results that all nodes of a class share for this release.
#[derive(Debug, Clone)]
struct ClassResult {
    eligible: Result<(), InfeasibleReason>,
    affinity: i32,
    bucket: u32,
}

/// A score and a node index. On equal scores, the lower index ranks higher.
type Ranked = (u64, Reverse<u32>);

/// Cached feasibility and scores of all nodes for one spec.
pub(super) struct PlacementBatch {
    pub key: WorkloadKey,
    pub spec: WorkloadSpec,
    pub colocation: Colocation,
    seed: Option<VolumeSeed>,
    layout: PlacementStrategy,
    /// Indexed by class, or by node if the spec uses attributes that differ within a class.
    class_results: Vec<Option<ClassResult>>,
    by_node: bool,
    /// Per node, the workload's replicas that will stay alongside the next one. See [`StayingReplicas`].
    staying: Vec<u32>,
    /// Per node, the workload's allocations that hold resources.
    held: Vec<u32>,
    /// Per node, the replicas of anti-affinity workloads. Empty if the spec names none.
    anti_affine: Vec<u32>,
    buckets: Vec<SpreadValues>,
    counts: SpreadCounts,
    /// Per node, the score without the spread term, plus one. Zero if the node cannot take a replica.
    scores: Vec<u64>,
    bucket_of: Vec<u32>,
    /// Per bucket, the number of nodes that can take a replica.
    open: Vec<u32>,
    /// Per bucket, a max-heap of nodes whose scores may be stale. Built at the second placement.
    heaps: Option<Vec<BinaryHeap<Ranked>>>,
    placed: u32,
}

impl PlacementBatch {
    /// `planned` lists the nodes that received placements since the state was read.
    pub fn new(
        state: &State,
        now: Timestamp,
        rows: &[NodeEntry<'_>],
        classes: usize,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        planned: &BTreeMap<WorkloadKey, Vec<usize>>,
    ) -> PlacementBatch {
        let by_node = constraint::uses_unique_attributes(spec);
        let pool = spec.placement.pool.as_ref();
        let mut batch = PlacementBatch {
            key: key.clone(),
            spec: spec.clone(),
            colocation: Colocation::of(state, key, spec),
            seed: VolumeSeed::of(state, key, spec),
            layout: pool
                .and_then(|p| state.pools.get(p))
                .or_else(|| default_pool(state, spec))
                .map_or(PlacementStrategy::default(), |p| p.strategy),
            class_results: vec![None; if by_node { rows.len() } else { classes }],
            by_node,
            staying: vec![0; rows.len()],
            held: vec![0; rows.len()],
            anti_affine: vec![],
            buckets: vec![],
            counts: SpreadCounts::new(&spec.placement.spread),
            scores: vec![0; rows.len()],
            bucket_of: vec![0; rows.len()],
            open: vec![],
            heaps: None,
            placed: 0,
        };
        let node_index = |node: NodeId| rows.binary_search_by_key(&node, |row| row.id).ok();
        let mut staying = StayingReplicas::new(state, key, spec);
        for alloc in state.allocs_of(key) {
            let Some(node_index) = node_index(alloc.node) else {
                continue;
            };
            batch.held[node_index] += u32::from(alloc.holds_resources());
            if rows[node_index].node.up && staying.contains(alloc) {
                batch.count(rows, node_index);
            }
        }
        for &node_index in planned.get(key).into_iter().flatten() {
            batch.held[node_index] += 1;
            batch.count(rows, node_index);
        }
        if !spec.placement.anti_affinity.is_empty() {
            batch.anti_affine = vec![0; rows.len()];
            for name in spec
                .placement
                .anti_affinity
                .iter()
                .filter(|name| **name != key.workload)
            {
                let other = WorkloadKey {
                    workload: name.clone(),
                    ..key.clone()
                };
                for alloc in state.allocs_of(&other).filter(|a| a.holds_resources()) {
                    if let Some(node_index) = node_index(alloc.node) {
                        batch.anti_affine[node_index] += 1;
                    }
                }
                for &node_index in planned.get(&other).into_iter().flatten() {
                    batch.anti_affine[node_index] += 1;
                }
            }
        }
        let mut bucket_by_values: BTreeMap<SpreadValues, u32> = BTreeMap::new();
        for (node_index, row) in rows.iter().enumerate() {
            let slot = if by_node { node_index } else { row.class };
            if batch.class_results[slot].is_none() {
                let values = spread::values_of(row.node, &spec.placement.spread);
                let bucket = *bucket_by_values.entry(values).or_insert_with_key(|values| {
                    batch.buckets.push(values.clone());
                    (batch.buckets.len() - 1) as u32
                });
                let weight = constraint::affinity_weight(row.node, &spec.placement.affinity)
                    + constraint::toolchain_weight(row.node, spec);
                batch.class_results[slot] = Some(ClassResult {
                    eligible: constraint::check_constraints(row.node, spec),
                    affinity: weight,
                    bucket,
                });
            }
            batch.bucket_of[node_index] =
                batch.class_results[slot].as_ref().map_or(0, |g| g.bucket);
        }
        batch.open = vec![0; batch.buckets.len()];
        for (node_index, row) in rows.iter().enumerate() {
            batch.rescore(state, now, row, node_index);
        }
        batch
    }

    /// Counts a replica that stays on the node.
    fn count(&mut self, rows: &[NodeEntry<'_>], index: usize) {
        self.staying[index] += 1;
        if !self.spec.placement.spread.is_empty() {
            self.counts.add(&spread::values_of(
                rows[index].node,
                &self.spec.placement.spread,
            ));
        }
    }

    fn class_result(&self, row: &NodeEntry<'_>, index: usize) -> Option<&ClassResult> {
        self.class_results[if self.by_node { index } else { row.class }].as_ref()
    }

    /// Returns whether the node's class satisfies the static constraints.
    pub fn is_eligible(&self, row: &NodeEntry<'_>, index: usize) -> bool {
        self.class_result(row, index)
            .is_some_and(|g| g.eligible.is_ok())
    }

    /// Checks whether a node can take one more replica. Matches [`fit::fits`], except that it ignores quotas and
    /// volumes claimed since the state was read.
    pub fn check(
        &self,
        state: &State,
        now: Timestamp,
        row: &NodeEntry<'_>,
        index: usize,
    ) -> Result<(), InfeasibleReason> {
        fit::check_schedulable(row.node)?;
        if let Some(ClassResult {
            eligible: Err(refusal),
            ..
        }) = self.class_result(row, index)
        {
            return Err(refusal.clone());
        }
        self.check_dynamic(state, now, row, index)
    }

    fn check_dynamic(
        &self,
        state: &State,
        now: Timestamp,
        row: &NodeEntry<'_>,
        index: usize,
    ) -> Result<(), InfeasibleReason> {
        conditions::check_conditions(state, row.node, &self.spec)?;
        if !self.spec.placement.volumes.is_empty() {
            fit::check_volumes(state, row.id, &self.key, &self.spec, None)?;
        }
        if let Some(seed) = &self.seed {
            seed.check_node(state, row.id)?;
        }
        self.colocation.check(state, row.node)?;
        ingress_ports::check(state, row.node, &self.key, &self.spec)?;
        if self.spec.placement.distinct_hosts && self.held[index] > 0 {
            return Err(InfeasibleReason::DistinctHosts);
        }
        fit::check_resources(row.node, &row.allocated, &self.spec, None, now)?;
        match &row.after_preemption {
            Some(after) => fit::check_resources(row.node, after, &self.spec, None, now),
            None => Ok(()),
        }
    }

    fn score_inputs(&self, row: &NodeEntry<'_>, index: usize) -> ScoreInputs {
        ScoreInputs {
            affinity: self.class_result(row, index).map_or(0, |g| g.affinity),
            same: self.staying[index],
            anti_affine: self.anti_affine.get(index).copied().unwrap_or(0),
            layout: self.layout,
        }
    }

    /// Recomputes a node's score after a change on that node.
    pub fn rescore(&mut self, state: &State, now: Timestamp, row: &NodeEntry<'_>, index: usize) {
        let fits = self.is_eligible(row, index)
            && fit::check_schedulable(row.node).is_ok()
            && self.check_dynamic(state, now, row, index).is_ok();
        let score = match fits {
            true => {
                1 + Score::compute(
                    row.node,
                    &row.allocated,
                    &self.spec,
                    &self.score_inputs(row, index),
                    0,
                    false,
                )
                .without_spread()
            }
            false => 0,
        };
        let old_score = std::mem::replace(&mut self.scores[index], score);
        let bucket = self.bucket_of[index] as usize;
        match (old_score > 0, score > 0) {
            (false, true) => self.open[bucket] += 1,
            (true, false) => self.open[bucket] -= 1,
            _ => {}
        }
        if let Some(heaps) = &mut self.heaps
            && score > 0
            && score != old_score
        {
            heaps[bucket].push((score, Reverse(index as u32)));
        }
    }

    /// Records a placement on a node.
    pub fn record_placement(
        &mut self,
        state: &State,
        now: Timestamp,
        row: &NodeEntry<'_>,
        index: usize,
    ) {
        self.placed += 1;
        self.staying[index] += 1;
        self.held[index] += 1;
        let values = &self.buckets[self.bucket_of[index] as usize];
        self.counts.add(values);
        self.rescore(state, now, row, index);
    }

    /// Returns whether any node can take one more replica.
    pub fn has_feasible_node(&self) -> bool {
        self.open.iter().any(|nodes| *nodes > 0)
    }

    /// Returns whether a node that is not in `excluded` can take one more replica.
    pub fn has_feasible_node_outside(&self, rows: &[NodeEntry<'_>], excluded: &[NodeId]) -> bool {
        self.scores
            .iter()
            .zip(rows)
            .any(|(score, row)| *score > 0 && !excluded.contains(&row.id))
    }

    /// Returns the buckets that have a feasible node, with the spread score of each.
    fn live_buckets(&self) -> (Vec<usize>, Vec<u32>) {
        let live: Vec<usize> = (0..self.buckets.len())
            .filter(|&b| self.open[b] > 0)
            .collect();
        let values: Vec<&SpreadValues> = live.iter().map(|&b| &self.buckets[b]).collect();
        let bucket_scores =
            spread::spread_scores(&self.spec.placement.spread, &self.counts, &values);
        (live, bucket_scores)
    }

    /// Returns the best node for one more replica. Ties go to the lowest ID.
    pub fn best(&mut self, rows: &[NodeEntry<'_>], avoid: &[NodeId]) -> Option<usize> {
        let (live, bucket_score) = self.live_buckets();
        if self.placed > 0 && avoid.is_empty() {
            return self.best_of_heaps(&live, &bucket_score);
        }
        let mut bonus = vec![0; self.buckets.len()];
        for (&bucket, bucket_score) in live.iter().zip(bucket_score) {
            bonus[bucket] = spread_bonus(bucket_score);
        }
        let mut best: Option<(u64, usize)> = None;
        for (index, &score) in self
            .scores
            .iter()
            .enumerate()
            .filter(|(_, score)| **score > 0)
        {
            let penalty = if avoid.contains(&rows[index].id) {
                FAILURE_PENALTY
            } else {
                0
            };
            let total = score + bonus[self.bucket_of[index] as usize] - penalty;
            if best.is_none_or(|(best_total, _)| total > best_total) {
                best = Some((total, index));
            }
        }
        best.map(|(_, index)| index)
    }

    fn best_of_heaps(&mut self, live: &[usize], spread_score: &[u32]) -> Option<usize> {
        let PlacementBatch {
            heaps,
            scores,
            bucket_of,
            buckets,
            ..
        } = self;
        let heaps = heaps.get_or_insert_with(|| {
            let mut nodes: Vec<Vec<Ranked>> = vec![vec![]; buckets.len()];
            for (index, &score) in scores.iter().enumerate().filter(|(_, score)| **score > 0) {
                nodes[bucket_of[index] as usize].push((score, Reverse(index as u32)));
            }
            nodes.into_iter().map(BinaryHeap::from).collect()
        });
        let mut best: Option<Ranked> = None;
        for (&bucket, &spread_score) in live.iter().zip(spread_score) {
            let heap = &mut heaps[bucket];
            // Discard stale entries when they reach the top.
            while heap
                .peek()
                .is_some_and(|(score, Reverse(index))| scores[*index as usize] != *score)
            {
                heap.pop();
            }
            if let Some(&(score, index)) = heap.peek() {
                best = best.max(Some((score + spread_bonus(spread_score), index)));
            }
        }
        best.map(|(_, Reverse(index))| index as usize)
    }

    /// Returns a node's full score, or why it is infeasible. Used for explanations and to verify the fast path.
    pub fn explain(
        &self,
        state: &State,
        now: Timestamp,
        row: &NodeEntry<'_>,
        index: usize,
        avoid: &[NodeId],
    ) -> Result<Score, InfeasibleReason> {
        self.check(state, now, row, index)?;
        let (live, spread_score) = self.live_buckets();
        let spread_score = live
            .iter()
            .position(|&b| b == self.bucket_of[index] as usize)
            .map_or(0, |n| spread_score[n]);
        Ok(Score::compute(
            row.node,
            &row.allocated,
            &self.spec,
            &self.score_inputs(row, index),
            spread_score,
            avoid.contains(&row.id),
        ))
    }
}

/// Determines which of a workload's replicas will stay.
///
/// Replicas that are migrating, or that the requested release replaces, do not show where the replicas will end up.
/// Counting them would leave a rollout less evenly spread than it began.
struct StayingReplicas<'s> {
    state: &'s State,
    /// The requested release, if it is the workload's target.
    target: Option<&'s Release>,
    /// Caches, per release, whether its replicas are updated in place to the target.
    updates_in_place: BTreeMap<u64, bool>,
}

impl<'s> StayingReplicas<'s> {
    fn new(state: &'s State, key: &WorkloadKey, spec: &WorkloadSpec) -> Self {
        let target = state
            .workload(key)
            .and_then(|w| state.release(key, w.release))
            .filter(|release| *release.spec == *spec);
        StayingReplicas {
            state,
            target: target.map(|release| &**release),
            updates_in_place: BTreeMap::new(),
        }
    }

    fn contains(&mut self, alloc: &Alloc) -> bool {
        if !alloc.run || alloc.is_leaving() {
            return false;
        }
        let Some(to) = self.target.filter(|to| to.number != alloc.release) else {
            return true;
        };
        let state = self.state;
        let is_in_place = || {
            state
                .release(&alloc.key, alloc.release)
                .is_some_and(|current| can_update_in_place(state, current, to))
        };
        *self
            .updates_in_place
            .entry(alloc.release)
            .or_insert_with(is_in_place)
    }
}

/// Returns the default pool's row for a spec that names no pool.
fn default_pool<'s>(
    state: &'s State,
    spec: &WorkloadSpec,
) -> Option<&'s std::sync::Arc<crate::state::Pool>> {
    if spec.placement.pool.is_some() || state.pools.is_empty() {
        return None;
    }
    state
        .pools
        .iter()
        .find(|(name, _)| name.as_str() == crate::state::DEFAULT_POOL)
        .map(|(_, pool)| pool)
}
