//! Scores one workload's release against all nodes.
//!
//! Static constraints are evaluated once per node class and scores once per node. After that, a placement updates only
//! the node it used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use optimus_common::reason::Refusal;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{NodeId, Timestamp, WorkloadKey};

use super::constraint;
use super::fit;
use super::score::{Score, Standing, TROUBLE, weight_of_even};
use super::spread::{self, Counts, Values};
use super::view::Row;
use crate::deployments::may_adopt;
use crate::state::{Alloc, Layout, Release, State};

/// Results that all nodes of a class share for this release.
#[derive(Debug, Clone)]
struct Grade {
    suits: Result<(), Refusal>,
    liking: i32,
    bucket: u32,
}

/// A score and a node index. On equal scores, the lower index ranks higher.
type Ranked = (u64, Reverse<u32>);

/// Cached feasibility and scores of all nodes for one spec.
pub(super) struct Batch {
    pub key: WorkloadKey,
    pub spec: WorkloadSpec,
    layout: Layout,
    /// Indexed by class, or by node if the spec uses attributes that differ within a class.
    grades: Vec<Option<Grade>>,
    by_node: bool,
    /// Per node, the workload's replicas that will stay alongside the next one. See [`StayingReplicas`].
    same: Vec<u32>,
    /// Per node, the workload's allocations that hold resources.
    held: Vec<u32>,
    /// Per node, the replicas of anti-affinity workloads. Empty if the spec names none.
    unwanted: Vec<u32>,
    buckets: Vec<Values>,
    counts: Counts,
    /// Per node, the score without the spread term, plus one. Zero if the node cannot take a replica.
    scores: Vec<u64>,
    bucket_of: Vec<u32>,
    /// Per bucket, the number of nodes that can take a replica.
    open: Vec<u32>,
    /// Per bucket, a max-heap of nodes whose scores may be stale. Built at the second placement.
    heaps: Option<Vec<BinaryHeap<Ranked>>>,
    placed: u32,
}

impl Batch {
    /// `planned` lists the nodes that received placements since the state was read.
    pub fn new(
        state: &State,
        now: Timestamp,
        rows: &[Row<'_>],
        classes: usize,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        planned: &BTreeMap<WorkloadKey, Vec<usize>>,
    ) -> Batch {
        let by_node = constraint::looks_at_names(spec);
        let pool = spec.placement.pool.as_ref();
        let mut batch = Batch {
            key: key.clone(),
            spec: spec.clone(),
            layout: pool.and_then(|p| state.pools.get(p)).or_else(|| default_pool(state, spec)).map_or(Layout::default(), |p| p.layout),
            grades: vec![None; if by_node { rows.len() } else { classes }],
            by_node,
            same: vec![0; rows.len()],
            held: vec![0; rows.len()],
            unwanted: vec![],
            buckets: vec![],
            counts: Counts::new(&spec.placement.spread),
            scores: vec![0; rows.len()],
            bucket_of: vec![0; rows.len()],
            open: vec![],
            heaps: None,
            placed: 0,
        };
        let at = |node: NodeId| rows.binary_search_by_key(&node, |row| row.id).ok();
        let mut staying = Staying::beside(state, key, spec);
        for alloc in state.allocs_of(key) {
            let Some(at) = at(alloc.node) else { continue };
            batch.held[at] += u32::from(alloc.holds_room());
            if rows[at].node.up && staying.has(alloc) {
                batch.count(rows, at);
            }
        }
        for &at in planned.get(key).into_iter().flatten() {
            batch.held[at] += 1;
            batch.count(rows, at);
        }
        if !spec.placement.anti_affinity.is_empty() {
            batch.unwanted = vec![0; rows.len()];
            for name in spec.placement.anti_affinity.iter().filter(|name| **name != key.workload) {
                let other = WorkloadKey { workload: name.clone(), ..key.clone() };
                for alloc in state.allocs_of(&other).filter(|a| a.holds_room()) {
                    if let Some(at) = at(alloc.node) {
                        batch.unwanted[at] += 1;
                    }
                }
                for &at in planned.get(&other).into_iter().flatten() {
                    batch.unwanted[at] += 1;
                }
            }
        }
        let mut known: BTreeMap<Values, u32> = BTreeMap::new();
        for (at, row) in rows.iter().enumerate() {
            let slot = if by_node { at } else { row.class };
            if batch.grades[slot].is_none() {
                let values = spread::values_of(row.node, &spec.placement.spread);
                let bucket = *known.entry(values).or_insert_with_key(|values| {
                    batch.buckets.push(values.clone());
                    (batch.buckets.len() - 1) as u32
                });
                let liking = constraint::liking(row.node, &spec.placement.affinity);
                batch.grades[slot] = Some(Grade { suits: constraint::suits(row.node, spec), liking, bucket });
            }
            batch.bucket_of[at] = batch.grades[slot].as_ref().map_or(0, |g| g.bucket);
        }
        batch.open = vec![0; batch.buckets.len()];
        for (at, row) in rows.iter().enumerate() {
            batch.rescore(state, now, row, at);
        }
        batch
    }

    /// Counts a replica that stays on the node.
    fn count(&mut self, rows: &[Row<'_>], at: usize) {
        self.same[at] += 1;
        if !self.spec.placement.spread.is_empty() {
            self.counts.add(&spread::values_of(rows[at].node, &self.spec.placement.spread));
        }
    }

    fn grade(&self, row: &Row<'_>, at: usize) -> Option<&Grade> {
        self.grades[if self.by_node { at } else { row.class }].as_ref()
    }

    /// Returns whether the node's class satisfies the static constraints.
    pub fn suits(&self, row: &Row<'_>, at: usize) -> bool {
        self.grade(row, at).is_some_and(|g| g.suits.is_ok())
    }

    /// Checks whether a node can take one more replica. Matches [`fit::fits`], except that it ignores quotas and
    /// volumes claimed since the state was read.
    pub fn judge(&self, state: &State, now: Timestamp, row: &Row<'_>, at: usize) -> Result<(), Refusal> {
        fit::is_open(row.node)?;
        if let Some(Grade { suits: Err(refusal), .. }) = self.grade(row, at) {
            return Err(refusal.clone());
        }
        self.judge_rest(state, now, row, at)
    }

    fn judge_rest(&self, state: &State, now: Timestamp, row: &Row<'_>, at: usize) -> Result<(), Refusal> {
        if !self.spec.placement.volumes.is_empty() {
            fit::volumes(state, row.id, &self.key, &self.spec, None)?;
        }
        if self.spec.placement.distinct_hosts && self.held[at] > 0 {
            return Err(Refusal::DistinctHosts);
        }
        fit::has_room(row.node, &row.taken, &self.spec, None, now)?;
        match &row.promised {
            Some(promised) => fit::has_room(row.node, promised, &self.spec, None, now),
            None => Ok(()),
        }
    }

    fn standing(&self, row: &Row<'_>, at: usize) -> Standing {
        Standing {
            liking: self.grade(row, at).map_or(0, |g| g.liking),
            same: self.same[at],
            unwanted: self.unwanted.get(at).copied().unwrap_or(0),
            layout: self.layout,
        }
    }

    /// Recomputes a node's score after a change on that node.
    pub fn rescore(&mut self, state: &State, now: Timestamp, row: &Row<'_>, at: usize) {
        let fits = self.suits(row, at) && fit::is_open(row.node).is_ok() && self.judge_rest(state, now, row, at).is_ok();
        let score = match fits {
            true => 1 + Score::of(row.node, &row.taken, &self.spec, &self.standing(row, at), 0, false).without_even(),
            false => 0,
        };
        let before = std::mem::replace(&mut self.scores[at], score);
        let bucket = self.bucket_of[at] as usize;
        match (before > 0, score > 0) {
            (false, true) => self.open[bucket] += 1,
            (true, false) => self.open[bucket] -= 1,
            _ => {}
        }
        if let Some(heaps) = &mut self.heaps
            && score > 0
            && score != before
        {
            heaps[bucket].push((score, Reverse(at as u32)));
        }
    }

    /// Records a placement on a node.
    pub fn took(&mut self, state: &State, now: Timestamp, row: &Row<'_>, at: usize) {
        self.placed += 1;
        self.same[at] += 1;
        self.held[at] += 1;
        let values = &self.buckets[self.bucket_of[at] as usize];
        self.counts.add(values);
        self.rescore(state, now, row, at);
    }

    /// Returns whether any node can take one more replica.
    pub fn has_room(&self) -> bool {
        self.open.iter().any(|nodes| *nodes > 0)
    }

    /// Returns the buckets that have a feasible node, with the spread score of each.
    fn live(&self) -> (Vec<usize>, Vec<u32>) {
        let live: Vec<usize> = (0..self.buckets.len()).filter(|&b| self.open[b] > 0).collect();
        let values: Vec<&Values> = live.iter().map(|&b| &self.buckets[b]).collect();
        let even = spread::evenness(&self.spec.placement.spread, &self.counts, &values);
        (live, even)
    }

    /// Returns the best node for one more replica. Ties go to the lowest ID.
    pub fn best(&mut self, rows: &[Row<'_>], troubled: &[NodeId]) -> Option<usize> {
        let (live, even) = self.live();
        if self.placed > 0 && troubled.is_empty() {
            return self.best_of_heaps(&live, &even);
        }
        let mut bonus = vec![0; self.buckets.len()];
        for (&bucket, even) in live.iter().zip(even) {
            bonus[bucket] = weight_of_even(even);
        }
        let mut best: Option<(u64, usize)> = None;
        for (at, &score) in self.scores.iter().enumerate().filter(|(_, score)| **score > 0) {
            let lost = if troubled.contains(&rows[at].id) { TROUBLE } else { 0 };
            let total = score + bonus[self.bucket_of[at] as usize] - lost;
            if best.is_none_or(|(most, _)| total > most) {
                best = Some((total, at));
            }
        }
        best.map(|(_, at)| at)
    }

    fn best_of_heaps(&mut self, live: &[usize], even: &[u32]) -> Option<usize> {
        let Batch { heaps, scores, bucket_of, buckets, .. } = self;
        let heaps = heaps.get_or_insert_with(|| {
            let mut nodes: Vec<Vec<Ranked>> = vec![vec![]; buckets.len()];
            for (at, &score) in scores.iter().enumerate().filter(|(_, score)| **score > 0) {
                nodes[bucket_of[at] as usize].push((score, Reverse(at as u32)));
            }
            nodes.into_iter().map(BinaryHeap::from).collect()
        });
        let mut best: Option<Ranked> = None;
        for (&bucket, &even) in live.iter().zip(even) {
            let heap = &mut heaps[bucket];
            // Discard stale entries when they reach the top.
            while heap.peek().is_some_and(|(score, Reverse(at))| scores[*at as usize] != *score) {
                heap.pop();
            }
            if let Some(&(score, at)) = heap.peek() {
                best = best.max(Some((score + weight_of_even(even), at)));
            }
        }
        best.map(|(_, Reverse(at))| at as usize)
    }

    /// Returns a node's full score, or why it is infeasible. Used for explanations and to verify the fast path.
    pub fn explain(&self, state: &State, now: Timestamp, row: &Row<'_>, at: usize, troubled: &[NodeId]) -> Result<Score, Refusal> {
        self.judge(state, now, row, at)?;
        let (live, even) = self.live();
        let even = live.iter().position(|&b| b == self.bucket_of[at] as usize).map_or(0, |n| even[n]);
        Ok(Score::of(row.node, &row.taken, &self.spec, &self.standing(row, at), even, troubled.contains(&row.id)))
    }
}

/// Determines which of a workload's replicas will stay.
///
/// Replicas that are migrating, or that the requested release replaces, do not show where the replicas will end up.
/// Counting them would leave a rollout less evenly spread than it began.
struct Staying<'s> {
    state: &'s State,
    /// The requested release, if it is the workload's target.
    target: Option<&'s Release>,
    /// Caches, per release, whether its replicas are updated in place to the target.
    known: BTreeMap<u64, bool>,
}

impl<'s> Staying<'s> {
    fn beside(state: &'s State, key: &WorkloadKey, spec: &WorkloadSpec) -> Self {
        let target = state.workload(key).and_then(|w| state.release(key, w.release)).filter(|release| *release.spec == *spec);
        Staying { state, target: target.map(|release| &**release), known: BTreeMap::new() }
    }

    fn has(&mut self, alloc: &Alloc) -> bool {
        if !alloc.run || alloc.is_leaving() {
            return false;
        }
        let Some(to) = self.target.filter(|to| to.number != alloc.release) else { return true };
        let state = self.state;
        let goes_on = || state.release(&alloc.key, alloc.release).is_some_and(|of| may_adopt(state, of, to));
        *self.known.entry(alloc.release).or_insert_with(goes_on)
    }
}

/// Returns the default pool's row for a spec that names no pool.
fn default_pool<'s>(state: &'s State, spec: &WorkloadSpec) -> Option<&'s std::sync::Arc<crate::state::Pool>> {
    if spec.placement.pool.is_some() || state.pools.is_empty() {
        return None;
    }
    state.pools.iter().find(|(name, _)| name.as_str() == crate::state::DEFAULT_POOL).map(|(_, pool)| pool)
}
