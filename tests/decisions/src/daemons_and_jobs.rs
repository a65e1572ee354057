//! Daemons and job runs.

use proptest::prelude::*;

use super::fleet::*;
use super::*;

#[test]
fn daemon_runs_once_on_every_node_including_new_ones() {
    let mut fleet = Fleet::new(10);
    fleet.deploy("logger", daemon());
    fleet.advance(3);
    assert!((0..10).all(|n| fleet.running("logger", n) == 1));
    let shown = view::deployment(
        &fleet.state,
        fleet.state.deployments_of(&key("logger")).last().unwrap(),
    );
    assert_eq!(
        (shown.phase, shown.ready, shown.desired),
        (DeploymentPhase::Succeeded, 10, 10)
    );
    let before = fleet.state.allocs.len();
    fleet.join(10);
    fleet.advance(1);
    assert_eq!(
        (
            fleet.state.allocs.len() - before,
            fleet.running("logger", 10)
        ),
        (1, 1)
    ); // Exactly one placement, on the new node.
    fleet.apply(Command::RemoveNode { node: node(3) });
    fleet.advance(1);
    assert_eq!(fleet.ready("logger"), 10);
    fleet.join(11);
    fleet.advance(1);
    let index = |fleet: &Fleet, n| fleet.state.allocs_on(node(n)).next().unwrap().index;
    assert_eq!(index(&fleet, 11), 3); // The lowest free slot.
    let five = index(&fleet, 5);
    fleet.deploy("logger", with_version(daemon(), 2));
    fleet.advance(60);
    assert_eq!(index(&fleet, 5), five); // A node keeps its slot.
    assert_eq!(
        fleet
            .state
            .deployments_of(&key("logger"))
            .last()
            .unwrap()
            .phase,
        DeploymentPhase::Succeeded
    );
    fleet.assert_replays();
}

#[test]
fn daemon_update_percent_rounds_up() {
    let mut fleet = Fleet::new(10);
    for n in 7..10 {
        let mut facts = facts(&format!("host-{n}"));
        facts.drivers.clear();
        fleet.apply(Command::NodeUp {
            node: node(n),
            facts,
        });
    }
    fleet.deploy("logger", daemon());
    fleet.advance(10);
    assert_eq!(fleet.ready("logger"), 7);
    let mut next = with_version(daemon(), 2);
    next.update.percent = Some(20);
    fleet.set_script(
        "logger",
        Script {
            ready_after: Some(Span::secs(5)),
            ..Script::default()
        },
    );
    fleet.deploy("logger", next);
    let mut min_ready = 7;
    for _ in 0..60 {
        fleet.advance(1);
        min_ready = min_ready.min(fleet.ready("logger"));
        assert!(
            (0..10).all(|n| fleet.running("logger", n) <= 1),
            "a node must not run two replicas of a daemon"
        );
    }
    assert_eq!((min_ready, fleet.ready("logger")), (5, 7)); // 20% of 7, rounded up, is 2.
}

#[test]
fn unready_daemon_rolls_back() {
    let mut fleet = Fleet::new(3);
    fleet.deploy("logger", daemon());
    fleet.advance(2);
    fleet.set_script(
        "logger",
        Script {
            ready_after: None,
            ..Script::default()
        },
    );
    fleet.deploy("logger", with_version(daemon(), 2));
    fleet.advance(61);
    assert_eq!(fleet.state.workload(&key("logger")).unwrap().release, 1);
    fleet.set_script("logger", Script::default());
    fleet.advance(5);
    assert_eq!(
        fleet
            .state
            .deployments_of(&key("logger"))
            .last()
            .unwrap()
            .phase,
        DeploymentPhase::RolledBack
    );
    assert!(
        fleet
            .state
            .allocs_of(&key("logger"))
            .filter(|a| a.run)
            .all(|a| a.release == 1)
    );
}

#[test]
fn full_node_does_not_block_daemon_deployment() {
    let mut fleet = Fleet::new(3);
    let full = Resources {
        cpu: Millicores(4000),
        ..spec().resources
    };
    fleet.deploy(
        "big",
        WorkloadSpec {
            replicas: Some(1),
            resources: full,
            ..spec()
        },
    );
    fleet.advance(1);
    fleet.deploy("logger", daemon());
    fleet.advance(3);
    assert_eq!(fleet.ready("logger"), 2);
    assert_eq!(
        fleet
            .state
            .deployments_of(&key("logger"))
            .last()
            .unwrap()
            .phase,
        DeploymentPhase::Succeeded
    );
    let missing = reconciler::unplaced_slots(
        &fleet.state,
        fleet.state.workload(&key("logger")).unwrap(),
        fleet.now,
        9,
    );
    assert!(
        matches!(missing.as_slice(), [(_, Reason::DaemonNodeMismatch { .. })]),
        "{missing:?}"
    );
}

#[test]
fn completed_job_reruns_only_for_new_release_or_request() {
    let mut fleet = Fleet::new(2);
    let ten = WorkloadSpec {
        replicas: Some(10),
        resources: Resources {
            cpu: Millicores(100),
            ..spec().resources
        },
        ..job()
    };
    fleet.deploy("batch", ten.clone());
    fleet.advance(15);
    assert_eq!(fleet.phases("batch"), [RunPhase::Succeeded]);
    let shown = view::deployment(
        &fleet.state,
        fleet.state.deployments_of(&key("batch")).last().unwrap(),
    );
    assert_eq!(
        (shown.phase, shown.ready, shown.desired),
        (DeploymentPhase::Succeeded, 0, 0),
        "a job's deployment must not count the replicas of its runs"
    );
    let placed = |fleet: &Fleet| fleet.runs("batch").iter().map(|r| r.attempts).sum::<u32>();
    assert_eq!(placed(&fleet), 10);
    assert!(
        matches!(fleet.deploy("batch", ten.clone()), ApplyResult::Deployed { deployments, .. } if deployments.is_empty())
    );
    fleet.drain(0, None);
    fleet.advance(15);
    assert_eq!(placed(&fleet), 10);
    assert!(
        fleet.state.nodes[&node(0)]
            .drain
            .as_ref()
            .unwrap()
            .done_at
            .is_some()
    );
    fleet.change(0, NodeChange::Uncordon);
    fleet.deploy("batch", with_version(ten, 2));
    fleet.advance(15);
    assert_eq!((placed(&fleet), fleet.runs("batch").len()), (20, 2)); // All ten replicas run again.
    fleet.run_job("batch");
    fleet.advance(15);
    assert_eq!(fleet.runs("batch").len(), 3);
    fleet.assert_replays();
}

#[test]
fn run_retries_with_backoff_then_fails() {
    let mut fleet = Fleet::new(2);
    fleet.set_script(
        "flaky",
        Script {
            takes: Span::secs(1),
            exits: vec![3, 3, 0],
            ..Script::default()
        },
    );
    let mut spec = job();
    spec.runs.as_mut().unwrap().retries = 2;
    fleet.deploy("flaky", spec.clone());
    fleet.advance(20);
    let run = fleet.runs("flaky").pop().unwrap();
    assert_eq!(
        (run.phase, run.failures, run.attempts, run.exit),
        (RunPhase::Succeeded, 2, 3, Some(0))
    );
    fleet.set_script(
        "broken",
        Script {
            takes: Span::secs(1),
            exits: vec![7],
            ..Script::default()
        },
    );
    let began = fleet.now;
    fleet.deploy("broken", spec);
    fleet.advance(20);
    let run = fleet.runs("broken").pop().unwrap();
    assert_eq!(
        (run.phase, run.failures, run.attempts, run.exit),
        (RunPhase::Failed, 3, 3, Some(7))
    );
    assert_eq!(
        run.ended_at.unwrap().since(began),
        Span::secs(1 + 1 + 1 + 2 + 1)
    ); // Three attempts, with delays of 1 s and 2 s.
    assert!(matches!(run.reason, Some(Reason::Exited { .. })));
    fleet.advance(60);
    assert_eq!(fleet.runs("broken").len(), 1); // A failed run is not started again.
}

#[test]
fn runs_queue_up_to_limit_then_are_rejected() {
    let mut fleet = Fleet::new(2);
    let mut spec = job();
    *spec.runs.as_mut().unwrap() = RunPolicy {
        active: 1,
        waiting: 2,
        on: RunOn::Request,
        ..RunPolicy::default_for(None)
    };
    fleet.deploy("encode", spec);
    fleet.advance(1);
    for _ in 0..3 {
        assert!(matches!(fleet.run_job("encode"), ApplyResult::Done { .. }));
        fleet.advance(1);
    }
    assert!(matches!(
        fleet.run_job("encode"),
        ApplyResult::Refused(CommandError::RunQueueFull { waiting: 2, .. })
    ));
    assert_eq!(
        fleet.phases("encode"),
        [RunPhase::Active, RunPhase::Waiting, RunPhase::Waiting]
    );
    fleet.apply(Command::CancelRun {
        key: key("encode"),
        number: 1,
    });
    fleet.advance(40);
    assert_eq!(
        fleet.phases("encode"),
        [
            RunPhase::Cancelled,
            RunPhase::Succeeded,
            RunPhase::Succeeded
        ]
    );
}

/// Regression test for simulator seeds 1190, 1285 and 1837, where the resources were never released.
#[test]
fn replica_ending_during_cancel_releases_resources() {
    let mut fleet = Fleet::new(1);
    fleet.deploy("encode", job());
    while fleet.state.allocs_of(&key("encode")).next().is_none() {
        assert!(fleet.reconcile());
    }
    let replica = fleet
        .state
        .allocs_of(&key("encode"))
        .next()
        .unwrap()
        .clone();
    let exit = Exit {
        code: Some(0),
        signal: None,
        oom: None,
        at: fleet.now,
        ran_for: Span(5),
    };
    let status = AllocStatus {
        seq: 1,
        phase: Phase::Stopped,
        reason: Some(Reason::Exited { exit }),
        ..AllocStatus::unknown(replica.id)
    };
    fleet.apply(Command::Report {
        node: replica.node,
        statuses: vec![status],
        gone: vec![],
    });
    fleet.apply(Command::CancelRun {
        key: key("encode"),
        number: 1,
    });
    fleet.settle();
    assert_eq!(fleet.phases("encode"), [RunPhase::Cancelled]);
    assert!(fleet.state.allocs_of(&key("encode")).all(|a| a.has_ended()));
}

#[test]
fn run_input_is_validated_and_delivered() {
    let mut fleet = Fleet::new(1);
    let mut spec = job();
    *spec.runs.as_mut().unwrap() = RunPolicy {
        on: RunOn::Request,
        params: vec!["CUSTOMER".into()],
        payload: PayloadRule::Required,
        ..RunPolicy::default_for(None)
    };
    fleet.deploy("import", spec);
    fleet.advance(1);
    let request = |params: &[(&str, &str)], payload: Option<usize>| {
        let params = params
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        let payload = payload.map(|n| Arc::new(vec![b'x'; n]));
        Command::StartRun(JobRunRequest {
            key: key("import"),
            id: optimus_common::RunId(id(77)),
            params,
            payload,
        })
    };
    let refused =
        |result: ApplyResult| matches!(result, ApplyResult::Refused(CommandError::RunInput(_)));
    assert!(refused(fleet.apply(request(&[], Some(1)))));
    assert!(refused(
        fleet.apply(request(&[("CUSTOMER", "7"), ("X", "1")], Some(1)))
    ));
    assert!(refused(fleet.apply(request(&[("CUSTOMER", "7")], None))));
    assert!(refused(fleet.apply(request(
        &[("CUSTOMER", "7")],
        Some(optimus_common::spec::job::PAYLOAD_MAX + 1)
    ))));
    assert!(matches!(
        fleet.apply(request(&[("CUSTOMER", "7")], Some(3))),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        fleet.apply(request(&[("CUSTOMER", "7")], Some(3))),
        ApplyResult::Unchanged { .. }
    )); // Duplicate proposal.
    fleet.advance(1);
    let allocs = reconciler::desired_allocs(&fleet.state, node(0));
    let desired = reconciler::encode_desired(&fleet.state, allocs, &|_, _| None).unwrap();
    let spec: WorkloadSpec = desired[0].spec.decode().unwrap();
    let input = spec.runs.unwrap().input.unwrap();
    assert_eq!(
        (
            input.number,
            input.params["CUSTOMER"].as_str(),
            input.payload.as_deref()
        ),
        (1, "7", Some(&b"xxx"[..]))
    );
    fleet.advance(15);
    assert!(fleet.runs("import")[0].payload.is_none()); // The payload is dropped when the run ends.
}

#[test]
fn job_replica_on_lost_node_is_replaced_without_duplicates() {
    let mut fleet = Fleet::new(2);
    fleet.set_script(
        "long",
        Script {
            takes: Span::secs(100),
            ..Script::default()
        },
    );
    fleet.deploy("long", job());
    fleet.advance(2);
    let on = if fleet.running("long", 0) == 1 { 0 } else { 1 };
    fleet.apply(Command::NodeDown { node: node(on) });
    fleet.advance(2);
    assert_eq!(fleet.running("long", 1 - on), 1);
    let facts = facts(&format!("host-{on}"));
    fleet.apply(Command::NodeUp {
        node: node(on),
        facts,
    });
    fleet.advance(2);
    assert_eq!(
        (fleet.running("long", on), fleet.running("long", 1 - on)),
        (1, 0)
    ); // The older replica continues.
    fleet.advance(110);
    assert_eq!(fleet.phases("long"), [RunPhase::Succeeded]);
}

#[test]
fn unschedulable_run_times_out_with_reason() {
    let mut fleet = Fleet::new(1);
    let mut spec = job();
    spec.resources.cpu = Millicores(64_000);
    spec.runs.as_mut().unwrap().start_within = Span::secs(30);
    fleet.deploy("huge", spec);
    fleet.advance(29);
    assert_eq!(fleet.phases("huge"), [RunPhase::Active]);
    fleet.advance(3);
    let run = fleet.runs("huge").pop().unwrap();
    assert!(
        run.phase == RunPhase::Failed && matches!(run.reason, Some(Reason::NoNodeFits { .. })),
        "{run:?}"
    );
}

#[test]
fn listed_runs_keep_the_allocations_that_locate_their_logs() {
    let mut fleet = Fleet::new(1);
    let mut spec = cron("* * * * *");
    spec.runs.as_mut().unwrap().keep = 30;
    fleet.deploy("batch", spec);
    fleet.advance_by(40 * 60, 10);
    let runs = fleet.runs("batch");
    let slots: Vec<u32> = fleet
        .state
        .allocs_of(&key("batch"))
        .map(|alloc| alloc.index)
        .collect();
    assert!(
        runs.len() >= 30 && slots.len() <= runs.len(),
        "{} runs, slots {slots:?}",
        runs.len()
    );
    assert!(
        runs.iter()
            .filter(|run| run.phase == RunPhase::Succeeded)
            .all(|run| slots.contains(&run.first_index)),
        "{slots:?}"
    );
}

#[test]
fn removed_job_leaves_no_state() {
    let mut fleet = Fleet::new(1);
    fleet.deploy("batch", cron("* * * * *"));
    fleet.advance_by(200, 10);
    assert!(fleet.runs("batch").len() >= 3);
    fleet.apply(Command::RemoveWorkload { key: key("batch") });
    fleet.advance(3);
    let State {
        jobs,
        runs,
        workloads,
        allocs,
        ..
    } = &fleet.state;
    assert!(jobs.is_empty() && runs.is_empty() && workloads.is_empty() && allocs.is_empty());
    fleet.assert_replays();
}

/// Applies a node operation: 0 drains, 1 cordons, 2 uncordons, 3 takes the node down, 4 brings it up.
fn operate_node(fleet: &mut Fleet, n: usize, operation: u8) {
    match operation {
        0 => fleet.drain(n, None),
        1 => drop(fleet.change(n, NodeChange::Cordon)),
        2 => drop(fleet.change(n, NodeChange::Uncordon)),
        3 => drop(fleet.apply(Command::NodeDown { node: node(n) })),
        _ => drop(fleet.apply(Command::NodeUp {
            node: node(n),
            facts: facts(&format!("host-{n}")),
        })),
    }
}

/// Advances the clock by `seconds`. With 0, runs a single pass and leaves work half done.
fn advance_or_reconcile(fleet: &mut Fleet, seconds: u64) {
    if seconds == 0 {
        fleet.reconcile();
    } else {
        fleet.advance(seconds);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, ..ProptestConfig::default() })]

    /// For any node and user actions, no node ever has two replicas, and an update stops at most `parallel` serving
    /// replicas. In the end each node has one ready replica.
    #[test]
    fn property_daemon_has_one_replica_per_node(
        parallel in 1u32..4, takes in 0u64..4, acts in prop::collection::vec((0u8..9, 0usize..4, 0u64..6), 1..20),
    ) {
        let release = |n| WorkloadSpec { update: UpdatePolicy { parallel, ..spec().update }, ..with_version(daemon(), n) };
        let mut fleet = Fleet::new(4);
        fleet.set_script("logger", Script { ready_after: Some(Span::secs(takes)), ..Script::default() });
        fleet.deploy("logger", release(1));
        fleet.advance(takes + 2);
        for (version, (act, n, seconds)) in (2..).zip(acts) {
            match act {
                0..=2 => drop(fleet.deploy("logger", release(version))),
                3 => {
                    let deployment = DeploymentId(id(99));
                    fleet.apply(Command::ControlDeployment { key: key("logger"), action: DeploymentAction::Abort, reason: None, deployment });
                }
                how => operate_node(&mut fleet, n, how - 4),
            }
            advance_or_reconcile(&mut fleet, seconds);
        }
        for n in 0..4 {
            operate_node(&mut fleet, n, 2);
            operate_node(&mut fleet, n, 4);
        }
        fleet.advance(60);
        prop_assert!((0..4).all(|n| fleet.running("logger", n) == 1) && fleet.ready("logger") == 4);
        prop_assert!(fleet.state.deployments.values().all(|d| d.phase.is_final()) && !fleet.reconcile());

        let own = |state: &State, n| -> Vec<Arc<Alloc>> {
            state.allocs_on(node(n)).filter(|a| a.key == key("logger") && !a.has_ended()).cloned().collect()
        };
        fleet.replay(|before, after| {
            let open = |n: &usize| after.nodes.get(&node(*n)).is_some_and(|row| row.up && !row.cordoned);
            let serves = |state: &State, n| own(state, n).iter().any(|a| a.run && a.is_ready());
            let stopped = |n: &usize| own(before, *n).iter().any(|a| a.run && a.is_ready() && !after.allocs[&a.id].run);
            assert!((0..4).all(|n| own(after, n).len() <= 1), "a node must not run two replicas of a daemon");
            let without = (0..4).filter(open).filter(|n| !serves(after, *n)).count();
            assert!(without <= parallel as usize || !(0..4).filter(open).any(|n| stopped(&n)), "{without} nodes have no serving replica");
        });
        fleet.assert_replays();
    }

    /// For any node and user actions, the limit on active runs holds, and a slot gets no second replica while its first
    /// may be running or has succeeded. In the end every run has finished for a valid reason.
    #[test]
    fn property_a_run_does_its_work_once(
        copies in 1u32..4, active in 1u32..3, retries in 0u32..3, exits in prop::collection::vec(0i32..2, 1..8),
        acts in prop::collection::vec((0u8..10, 0usize..3, 0u64..6), 1..20),
    ) {
        let release = |n| {
            let runs = Some(RunPolicy { active, retries, ..RunPolicy::default_for(None) });
            WorkloadSpec { replicas: Some(copies), runs, ..with_version(job(), n) }
        };
        let mut fleet = Fleet::new(3);
        fleet.set_script("batch", Script { takes: Span::secs(3), exits, ..Script::default() });
        fleet.deploy("batch", release(1));
        for (version, (act, n, seconds)) in (2..).zip(acts) {
            match act {
                0..=2 => drop(fleet.run_job("batch")),
                3 => drop(fleet.apply(Command::CancelRun { key: key("batch"), number: n as u64 + 1 })),
                4 => drop(fleet.deploy("batch", release(version))),
                how => operate_node(&mut fleet, n, how - 5),
            }
            advance_or_reconcile(&mut fleet, seconds);
        }
        for n in 0..3 {
            operate_node(&mut fleet, n, 2);
            operate_node(&mut fleet, n, 4);
        }
        fleet.advance(400);
        for run in fleet.runs("batch") {
            let is_valid = match run.phase {
                RunPhase::Succeeded => run.done.len() == copies as usize && run.failures <= retries,
                RunPhase::Failed => run.failures == retries + 1,
                RunPhase::Cancelled => true,
                RunPhase::Waiting | RunPhase::Active => false,
            };
            prop_assert!(is_valid, "{run:?}");
        }
        prop_assert!(!fleet.reconcile() && fleet.state.allocs.values().all(|a| a.has_ended()));

        fleet.replay(|before, after| {
            let runs = after.live_runs(&key("batch")).filter(|r| r.phase == RunPhase::Active).count();
            assert!(runs <= active as usize, "{runs} runs are active");
            for new in after.allocs.values().filter(|a| !before.allocs.contains_key(&a.id)) {
                let is_running = |a: &Arc<Alloc>| !a.has_ended() && before.nodes[&a.node].up;
                assert!(!before.allocs_in_slot(&new.key, new.index).any(is_running), "{} was placed while its slot was still running", new.name());
                let run = before.run_of_slot(&new.key, new.index).unwrap();
                assert!(run.phase == RunPhase::Active && !run.done.contains(&new.index), "{} was placed in a finished slot or an inactive run", new.name());
            }
        });
        fleet.assert_replays();
    }
}
