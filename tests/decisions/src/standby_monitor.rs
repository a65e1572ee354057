//! A stall of replication that begins at any point of the standby's polling cycle.

use std::time::Duration;

use optimus_common::{NodeId, Timestamp};
use optimus_core::standby::{Conditions, Isolated, Monitor, Report, Role};
use optimus_core::state::{Instance, Pair, PairPhase, Transition};
use uuid::Uuid;

/// Returns the first transition and its time. The standby last replies at 0, and is asked to probe from `stall_ms` on.
/// Each probe fails after `probe_ms`. The other nodes report the primary from 10 s on.
fn first_transition(stall_ms: u64, probe_ms: u64) -> (Transition, u64) {
    let time = Duration::from_millis;
    let mut pair = Pair::new(0, NodeId(Uuid::from_u128(1)), 1, Timestamp(0));
    pair.phase = PairPhase::InSync;
    pair.standby = Some(Instance {
        slot: 1,
        node: NodeId(Uuid::from_u128(2)),
        copy: 2,
    });
    let primary = Report {
        version: pair.version,
        copy: pair.primary.copy,
        position: Some(1),
        is_done: true,
        ..Report::default()
    };
    let standby = |reaches_primary| Report {
        version: pair.version,
        copy: 2,
        reaches_primary,
        ..Report::default()
    };
    let mut monitor = Monitor::new(&pair, time(0));
    monitor.observe(&pair, Role::Standby, standby(None), time(0), time(0));
    let mut asked_ms = stall_ms;
    for ms in (stall_ms..30_000).step_by(100) {
        let now = time(ms);
        monitor.observe(&pair, Role::Primary, primary.clone(), now, now);
        if ms - asked_ms >= probe_ms {
            let report = standby(Some(false));
            monitor.observe(&pair, Role::Standby, report, time(asked_ms), now);
            asked_ms = ms;
        }
        let conditions = Conditions {
            isolated: Some(match ms {
                ..10_000 => Isolated::Neither,
                _ => Isolated::Primary,
            }),
            ..Conditions::default()
        };
        if let Some(transition) = monitor.decide(&pair, conditions, now) {
            return (transition, ms);
        }
    }
    panic!("no transition");
}

#[test]
fn isolated_primary_is_replaced_despite_a_slow_first_probe() {
    for stall_ms in (0..=1000).step_by(100) {
        for probe_ms in [100, 2100, 2900] {
            let (transition, ms) = first_transition(stall_ms, probe_ms);
            assert!(
                matches!(transition, Transition::Promote { .. }),
                "stall at {stall_ms}, probe of {probe_ms}: {transition:?} at {ms}"
            );
        }
    }
}

#[test]
fn lost_standby_is_detached_once_its_probe_is_overdue() {
    for stall_ms in (0..=2000).step_by(100) {
        let (transition, ms) = first_transition(stall_ms, u64::MAX);
        assert!(matches!(transition, Transition::Detach), "{transition:?}");
        assert!(ms <= 4000, "stall at {stall_ms}: detached at {ms}");
    }
}
