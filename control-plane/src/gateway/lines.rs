//! Each workload's resource usage over the last half hour, so that listing workloads needs no agent request per row.
//!
//! Every minute, each server sums the replica usage that its own nodes report and queries the other servers for theirs.
//! Like [`cluster_usage`](super::cluster_usage), the history is kept only in memory and is lost on restart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use optimus_common::api::usage::WorkloadUsage;
use optimus_common::usage::USAGE_EVERY;
use optimus_common::{Span, WorkloadKey};

use super::totals::Total;
use super::{Shared, relay};

const STEP: Span = Span::secs(60);
const POINTS: usize = 30;

/// The usage series of every workload that has samples.
#[derive(Debug, Clone, Default)]
pub struct Lines(BTreeMap<WorkloadKey, Arc<WorkloadUsage>>);

impl Lines {
    pub fn of(&self, key: &WorkloadKey) -> Option<Arc<WorkloadUsage>> {
        self.0.get(key).cloned()
    }

    /// Appends one step. Workloads with no sample in the whole window are dropped.
    fn take(&mut self, mut used: BTreeMap<WorkloadKey, Total>) {
        self.0.retain(|key, line| {
            let line = Arc::make_mut(line);
            push(line, used.remove(key));
            line.memory.iter().any(Option::is_some)
        });
        for (key, total) in used {
            let mut line = WorkloadUsage { step: STEP, cpu: vec![None; POINTS], memory: vec![None; POINTS] };
            push(&mut line, Some(total));
            self.0.insert(key, Arc::new(line));
        }
    }
}

fn push(line: &mut WorkloadUsage, total: Option<Total>) {
    for (values, value) in [(&mut line.cpu, total.map(|total| total.cpu)), (&mut line.memory, total.map(|total| total.memory))] {
        values.remove(0);
        values.push(value);
    }
}

/// This server's shared [`WorkloadUsageHistory`].
#[derive(Default)]
pub(super) struct Kept(Mutex<Arc<Lines>>);

impl Kept {
    pub fn all(&self) -> Arc<Lines> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Sums the usage of the replicas on this server's nodes by workload.
pub(super) fn here(shared: &Shared) -> BTreeMap<WorkloadKey, Total> {
    let copies = shared.usages.copies(shared.store.env.clock.monotonic());
    let state = shared.store.state();
    add(copies.into_iter().filter_map(|(id, total)| Some((state.allocs.get(&id)?.key.clone(), total))))
}

fn add(parts: impl Iterator<Item = (WorkloadKey, Total)>) -> BTreeMap<WorkloadKey, Total> {
    let mut all: BTreeMap<WorkloadKey, Total> = BTreeMap::new();
    for (key, part) in parts {
        let sum = all.entry(key).or_default();
        *sum = [*sum, part].into_iter().sum();
    }
    all
}

/// Records a sample at each step until the gateway stops.
pub(super) async fn run(shared: Arc<Shared>) {
    loop {
        let elsewhere = relay::workloads(&shared, &shared.endpoint).await;
        let used = add(elsewhere.into_iter().chain([here(&shared)]).flatten());
        // Agents need a moment after startup. Sample again soon, so that users do not wait a whole step for data.
        let pause = if used.is_empty() { USAGE_EVERY } else { STEP };
        Arc::make_mut(&mut shared.lines.0.lock().unwrap_or_else(PoisonError::into_inner)).take(used);
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = shared.store.env.clock.sleep(pause.as_duration()) => {}
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Name;

    use super::*;

    #[test]
    fn each_workload_has_a_line_that_ends_now_until_nothing_of_it_is_left() {
        let name = |text: &str| Name::new(text).unwrap();
        let key = |workload: &str| WorkloadKey { project: name("shop"), environment: name("prod"), workload: name(workload) };
        let total = |cpu| Total { cpu, memory: cpu * 2 };
        let mut lines = Lines::default();
        // Two replicas of `web`, on nodes of different servers.
        lines.take(add([(key("web"), total(100)), (key("db"), total(5)), (key("web"), total(50))].into_iter()));
        lines.take(BTreeMap::from([(key("db"), total(6))]));
        lines.take(BTreeMap::from([(key("db"), total(7)), (key("web"), total(30))]));
        let web = lines.of(&key("web")).unwrap();
        assert_eq!((web.cpu.len(), web.memory.len()), (POINTS, POINTS));
        assert_eq!(web.cpu[POINTS - 4..], [None, Some(150), None, Some(30)]);
        assert_eq!(web.memory[POINTS - 1], Some(60));
        for _ in 0..POINTS - 1 {
            lines.take(BTreeMap::from([(key("db"), total(8))]));
        }
        assert!(lines.of(&key("web")).is_some());
        lines.take(BTreeMap::from([(key("db"), total(8))]));
        assert_eq!(lines.0.keys().collect::<Vec<_>>(), [&key("db")]);
    }
}
