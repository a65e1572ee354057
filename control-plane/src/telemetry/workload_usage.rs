//! Each workload's resource usage over the last half hour, so that listing workloads needs no agent request per row.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::usage::WorkloadUsage;
use optimus_common::{Span, WorkloadKey};
use optimus_core::state::State;

use super::usage::{NodeUsage, UsageTotal};

pub(crate) const STEP: Span = Span::secs(60);

const POINTS: usize = 30;

/// The usage series of every workload that has samples.
#[derive(Debug, Clone, Default)]
pub struct WorkloadUsageHistory(BTreeMap<WorkloadKey, Arc<WorkloadUsage>>);

impl WorkloadUsageHistory {
    pub fn get(&self, key: &WorkloadKey) -> Option<Arc<WorkloadUsage>> {
        self.0.get(key).cloned()
    }

    /// Appends one step. Workloads with no sample in the whole window are dropped.
    pub(crate) fn record(&mut self, mut used: BTreeMap<WorkloadKey, UsageTotal>) {
        self.0.retain(|key, series| {
            let series = Arc::make_mut(series);
            push(series, used.remove(key));
            series.memory.iter().any(Option::is_some)
        });
        for (key, total) in used {
            let mut series = WorkloadUsage {
                step: STEP,
                cpu: vec![None; POINTS],
                memory: vec![None; POINTS],
            };
            push(&mut series, Some(total));
            self.0.insert(key, Arc::new(series));
        }
    }
}

fn push(series: &mut WorkloadUsage, total: Option<UsageTotal>) {
    for (values, value) in [
        (&mut series.cpu, total.map(|total| total.cpu)),
        (&mut series.memory, total.map(|total| total.memory)),
    ] {
        values.remove(0);
        values.push(value);
    }
}

/// Sums the usage of the nodes' replicas by workload.
pub(crate) fn sum_replicas<'a>(
    state: &State,
    usages: impl Iterator<Item = &'a NodeUsage>,
) -> BTreeMap<WorkloadKey, UsageTotal> {
    sum_by_workload(
        usages
            .flat_map(|usage| &usage.allocs)
            .filter_map(|(id, sample)| {
                // A replica that has just started has no previous sample from which to compute CPU usage.
                let total = UsageTotal {
                    cpu: sample.cpu?.0.into(),
                    memory: sample.stats.memory_working().unwrap_or(0),
                };
                let alloc = state.allocs.get(id).filter(|alloc| !alloc.is_one_off())?;
                Some((alloc.key.clone(), total))
            }),
    )
}

fn sum_by_workload(
    usages: impl Iterator<Item = (WorkloadKey, UsageTotal)>,
) -> BTreeMap<WorkloadKey, UsageTotal> {
    let mut all: BTreeMap<WorkloadKey, UsageTotal> = BTreeMap::new();
    for (key, usage) in usages {
        let sum = all.entry(key).or_default();
        *sum = [*sum, usage].into_iter().sum();
    }
    all
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Name;

    use super::*;

    #[test]
    fn series_is_kept_until_its_last_sample_ages_out() {
        let name = |text: &str| Name::new(text).unwrap();
        let key = |workload: &str| WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name(workload),
        };
        let total = |cpu| UsageTotal {
            cpu,
            memory: cpu * 2,
        };
        let mut history = WorkloadUsageHistory::default();
        // Two replicas of `web`, on nodes of different servers.
        history.record(sum_by_workload(
            [
                (key("web"), total(100)),
                (key("db"), total(5)),
                (key("web"), total(50)),
            ]
            .into_iter(),
        ));
        history.record(BTreeMap::from([(key("db"), total(6))]));
        history.record(BTreeMap::from([
            (key("db"), total(7)),
            (key("web"), total(30)),
        ]));
        let web = history.get(&key("web")).unwrap();
        assert_eq!((web.cpu.len(), web.memory.len()), (POINTS, POINTS));
        assert_eq!(web.cpu[POINTS - 4..], [None, Some(150), None, Some(30)]);
        assert_eq!(web.memory[POINTS - 1], Some(60));
        for _ in 0..POINTS - 1 {
            history.record(BTreeMap::from([(key("db"), total(8))]));
        }
        assert!(history.get(&key("web")).is_some());
        history.record(BTreeMap::from([(key("db"), total(8))]));
        assert_eq!(history.0.keys().collect::<Vec<_>>(), [&key("db")]);
    }
}
