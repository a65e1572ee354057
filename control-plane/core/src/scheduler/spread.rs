//! Spreads a workload's replicas over the values of node attributes.
//!
//! Nodes with the same values form a bucket and share one spread score. That score depends on the replica counts of all
//! values, and on which values can still take a replica.

use std::collections::BTreeMap;

use optimus_common::spec::Spread;

use super::constraint::attribute_value;
use super::score::MAX_TERM;
use crate::state::Node;

/// A node's values for the spread attributes, in spec order.
pub(crate) type SpreadValues = Vec<Option<String>>;

pub(crate) fn values_of(node: &Node, spreads: &[Spread]) -> SpreadValues {
    spreads
        .iter()
        .map(|s| attribute_value(node, &s.attribute).map(|v| v.into_owned()))
        .collect()
}

/// Replica counts per attribute value, for each spread.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpreadCounts(Vec<BTreeMap<String, u64>>);

impl SpreadCounts {
    pub fn new(spreads: &[Spread]) -> Self {
        SpreadCounts(vec![BTreeMap::new(); spreads.len()])
    }

    pub fn add(&mut self, values: &SpreadValues) {
        for (counts, value) in self.0.iter_mut().zip(values) {
            if let Some(value) = value {
                *counts.entry(value.clone()).or_default() += 1;
            }
        }
    }
}

/// Fixed-point scale for replica counts, so that fractions are not lost.
const SCALE: u64 = 1000;
/// Load of a value that should get no replicas.
const NEVER: u64 = u64::MAX;

/// Returns the spread score of each `live` bucket, that is, each bucket with a feasible node.
///
/// For each spread, a value's load is its replica count divided by its share. The least loaded value scores 1000,
/// others less, and a node without the attribute 0. Several spreads have equal weight.
pub(crate) fn spread_scores(
    spreads: &[Spread],
    counts: &SpreadCounts,
    live: &[&SpreadValues],
) -> Vec<u32> {
    if spreads.is_empty() {
        return vec![MAX_TERM; live.len()];
    }
    let mut sums = vec![0u32; live.len()];
    for (n, (spread, counts)) in spreads.iter().zip(&counts.0).enumerate() {
        let targeted_share: u64 = spread
            .targets
            .iter()
            .map(|(_, share)| u64::from(*share))
            .sum();
        let target = |value: &str| {
            spread
                .targets
                .iter()
                .find(|(known, _)| known == value)
                .map(|(_, share)| u64::from(*share))
        };
        // Values without an explicit target split the remaining share.
        let mut others: Vec<&str> = live
            .iter()
            .filter_map(|v| v[n].as_deref())
            .filter(|v| target(v).is_none())
            .collect();
        others.sort_unstable();
        others.dedup();
        let load = |value: &str| {
            let count = counts.get(value).copied().unwrap_or(0);
            match target(value) {
                Some(share) => count * SCALE * 100 / share,
                None if targeted_share >= 100 => NEVER,
                None => count * SCALE * 100 * others.len() as u64 / (100 - targeted_share),
            }
        };
        let loads: Vec<Option<u64>> = live
            .iter()
            .map(|values| values[n].as_deref().map(load).filter(|l| *l != NEVER))
            .collect();
        let min_load = loads.iter().flatten().min().copied().unwrap_or(0);
        for (sum, load) in sums.iter_mut().zip(loads) {
            *sum += load.map_or(0, |load| {
                (u64::from(MAX_TERM) * (SCALE + min_load) / (SCALE + load)) as u32
            });
        }
    }
    sums.into_iter()
        .map(|sum| sum / spreads.len() as u32)
        .collect()
}
