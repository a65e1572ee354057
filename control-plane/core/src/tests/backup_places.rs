//! Backups with several destinations: node selection, replication, retention and repository access.

use std::collections::BTreeSet;

use optimus_common::RunId;
use optimus_common::backup::{Unsaved, Usage};
use optimus_common::spec::{BackupPolicy, Continuous, Drill, KeepBackups, Schedule};

use super::*;
use crate::backups::{self, copies, holder, is_cut_off, log_of, new_base, reachable};

const DAY: Span = Span::secs(86_400);
const BUCKET: &str = "s3://acme/optimus";

fn host(n: u128) -> NodeId {
    NodeId(id(100 + n))
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Builds a cluster with three nodes and a workload whose volume is on `host-0`.
fn world(to: Option<&str>, copies_to: &[&str]) -> World {
    world_with(to, copies_to, |_| ())
}

fn world_with(to: Option<&str>, copies_to: &[&str], more: impl Fn(&mut BackupPolicy)) -> World {
    let mut world = World::new(3);
    let volume = VolumeKey { project: name("shop"), environment: name("dev"), name: name("data") };
    world.apply(Command::SetVolume { volume: Volume { key: volume, node: host(0) } });
    let mut spec = WorkloadSpec { copies: Some(1), ..spec() };
    spec.placement.volumes = vec![name("data")];
    let mut policy = BackupPolicy {
        keep: KeepBackups { last: 2, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0, within: None },
        to: to.map(str::to_owned),
        copies_to: copies_to.iter().map(|to| (*to).to_owned()).collect(),
        ..crate::tests::backups::policy()
    };
    more(&mut policy);
    spec.backup = Some(Box::new(policy));
    let deployed = world.deploy("db", spec);
    assert!(!matches!(deployed, Applied::Refused(_)), "{deployed:?}");
    world
}

impl World {
    fn row(&self) -> Arc<BackupRow> {
        self.state.backups.get(&key("db")).cloned().unwrap_or_default()
    }

    fn ask_backup(&mut self) {
        let run = RunId(self.next_id());
        let step = BackupStep::Ask { id: run, task: BackupTask::Backup, trigger: Trigger::Request };
        self.apply(Command::Backup { key: key("db"), step });
    }

    /// Runs backup scheduling until idle, with agents that complete every task except those matching `fails`. Returns
    /// the executed tasks and their nodes.
    fn settle_backups(&mut self, fails: impl Fn(&BackupTask) -> bool) -> Vec<(BackupTask, NodeId)> {
        let mut done = Vec::new();
        for _ in 0..100 {
            let mut ids = self.ids;
            let mut new_id = || {
                ids += 1;
                DeploymentId(id(1_000_000 + ids))
            };
            let decision = backups::decide(&self.state, self.now, &mut new_id);
            self.ids = ids;
            let idle = decision.steps.is_empty() && decision.work.is_empty();
            for (key, step) in decision.steps {
                self.apply(Command::Backup { key, step });
            }
            for (key, run) in decision.work {
                let node = run.node.unwrap();
                done.push((run.task.clone(), node));
                let outcome = if fails(&run.task) { Err("it is full".to_owned()) } else { Ok(self.outcome(&run.task, node)) };
                self.apply(Command::Backup { key, step: BackupStep::End { number: run.number, outcome, start: None } });
            }
            if idle {
                return done;
            }
        }
        panic!("there is always more to do");
    }

    fn outcome(&mut self, task: &BackupTask, node: NodeId) -> BackupOutcome {
        let mut snapshot = || self.next_id().simple().to_string();
        match task {
            BackupTask::Backup => {
                let snapshot = snapshot();
                let (_, policy) = backups::policy(&self.state, &key("db")).unwrap();
                let (policy, to) = (policy.clone(), policy.to.clone());
                let usage = Usage { stored_bytes: 7, ..Usage::default() };
                let point = RecoveryPoint {
                    snapshot,
                    at: self.now,
                    known_at: Timestamp(0),
                    node,
                    to: to.clone(),
                    volumes: vec![name("data")],
                    directories: vec![],
                    files: 1,
                    bytes: 1,
                    stored_bytes: 1,
                    frozen: None,
                    missed: 0,
                    continuous: policy.continuous.is_some(),
                    copy_of: None,
                };
                let repository = Some(RepositoryUse { node, to, usage, at: Timestamp(0) });
                BackupOutcome { point: Some(point), repository, ..BackupOutcome::default() }
            }
            BackupTask::Copy { to } => {
                let row = self.state.backups.get(&key("db")).cloned().unwrap();
                let copy = |of: String| {
                    let original = row.points.iter().find(|point| point.snapshot == of).unwrap();
                    let snapshot = format!("copy-{of}-in-{to}");
                    RecoveryPoint { snapshot, node, to: Some(to.clone()), copy_of: Some(of), ..RecoveryPoint::clone(original) }
                };
                BackupOutcome { copies: backups::to_copy(&row, to).into_iter().map(copy).collect(), ..BackupOutcome::default() }
            }
            _ => BackupOutcome::default(),
        }
    }
}

#[test]
fn each_place_has_a_copy_and_keeps_as_many_as_the_policy_says() {
    let mut world = world(None, &["node:host-1", BUCKET]);
    for _ in 0..5 {
        world.ask_backup();
        world.settle_backups(|_| false);
        world.now = world.now + DAY;
    }
    let done = world.settle_backups(|_| false);
    for to in ["node:host-1", BUCKET] {
        let there = world.row().points.iter().filter(|point| point.to.as_deref() == Some(to)).count();
        assert!((2..=3).contains(&there), "{there} in {to}: {:?}", world.row().runs);
        assert_eq!((copies(&world.row(), to).missing, copies(&world.row(), to).failed), (0, None));
    }
    assert!(world.row().originals().count() <= 3);
    assert!(world.row().points.last().unwrap().copy_of.is_none(), "the newest is an original");
    // Retention in a repository runs on the node that hosts it.
    for (task, node) in done {
        if let BackupTask::Forget { copies_in, .. } = task {
            assert_eq!(node, if copies_in.as_deref() == Some("node:host-1") { host(1) } else { host(0) });
        }
    }
    assert_eq!(view::repositories(&world.state).len(), 1);
}

#[test]
fn of_more_backups_than_there_is_room_for_the_oldest_are_removed_and_not_just_forgotten() {
    let mut world = world_with(None, &[], |policy| policy.keep.last = 10_000);
    world.ask_backup();
    world.settle_backups(|_| false);
    let mut row = BackupRow::clone(&world.row());
    let point = RecoveryPoint::clone(&row.points[0]);
    row.points = (0..4600).map(|n| Arc::new(RecoveryPoint { snapshot: format!("{n:064x}"), ..point.clone() })).collect();
    let oldest: Vec<String> = row.points[..100].iter().map(|point| point.snapshot.clone()).collect();
    world.state.backups.insert(key("db"), Arc::new(row));
    let done = world.settle_backups(|_| false);
    assert_eq!(done, [(BackupTask::Forget { snapshots: oldest, copies_in: None }, host(0))]);
    assert_eq!(world.row().points.len(), 4500);
}

#[test]
fn a_place_that_is_full_is_named_left_alone_for_a_while_and_catches_up() {
    let mut world = world(None, &[BUCKET]);
    let tried = |done: &[(BackupTask, NodeId)]| done.iter().filter(|(task, _)| matches!(task, BackupTask::Copy { .. })).count();
    for _ in 0..2 {
        world.ask_backup();
        let done = world.settle_backups(|task| matches!(task, BackupTask::Copy { .. }));
        assert!(tried(&done) <= 1, "{done:?}");
    }
    let lag = copies(&world.row(), BUCKET);
    assert_eq!((lag.newest, lag.missing, lag.failed.as_deref()), (None, 2, Some("it is full")));
    world.now = world.now + Span::secs(3600);
    assert_eq!(tried(&world.settle_backups(|_| false)), 1);
    assert_eq!((copies(&world.row(), BUCKET).missing, copies(&world.row(), BUCKET).failed), (0, None));
}

#[test]
fn a_backup_of_a_clock_that_was_ahead_does_not_keep_later_ones_from_their_copies() {
    let mut world = world(None, &[BUCKET]);
    let right = world.now;
    world.now = right + Span(3650 * DAY.0);
    world.ask_backup();
    world.settle_backups(|_| false);
    world.now = right;
    for _ in 0..3 {
        world.now = world.now + DAY;
        world.ask_backup();
        world.settle_backups(|_| false);
        let (row, newest) = (world.row(), world.row().originals().next_back().unwrap().snapshot.clone());
        assert!(row.points.iter().any(|point| point.copy_of.as_ref() == Some(&newest)), "{newest} has no copy");
        assert_eq!(copies(&row, BUCKET).missing, 0);
    }
}

#[test]
fn a_node_gets_to_a_repository_for_its_run_only_and_its_keeper_removes_from_it() {
    let mut world = world(Some("node:host-1"), &[]);
    world.ask_backup();
    let mut none = || DeploymentId(id(1));
    for (key, step) in backups::decide(&world.state, world.now, &mut none).steps {
        world.apply(Command::Backup { key, step });
    }
    for (key, step) in backups::decide(&world.state, world.now, &mut none).steps {
        world.apply(Command::Backup { key, step });
    }
    let run = world.row().live().next().unwrap().clone();
    assert_eq!((run.phase, run.node), (BackupPhase::Working, Some(host(0))));
    let may = |world: &World, run, asker, to| reachable(&world.state, &key("db"), run, asker, to);
    assert_eq!(may(&world, run.id, host(0), "node:host-1"), Ok(host(1)));
    assert!(may(&world, run.id, host(0), "node:host-2").is_err(), "another place");
    assert!(may(&world, run.id, host(2), "node:host-1").is_err(), "another node");
    assert!(may(&world, RunId(id(9)), host(0), "node:host-1").is_err(), "another run");
    let outcome = Ok(world.outcome(&BackupTask::Backup, host(0)));
    world.apply(Command::Backup { key: key("db"), step: BackupStep::End { number: run.number, outcome, start: None } });
    assert!(may(&world, run.id, host(0), "node:host-1").is_err(), "it is over");
    let point = world.row().points[0].clone();
    assert_eq!(holder(&world.state, &point), Ok(host(1)));
}

#[test]
fn a_log_follows_the_backups_it_continues_and_what_it_lacks_is_said_once() {
    let mut world = world_with(Some("node:host-1"), &[BUCKET], |policy| policy.continuous = Some(Continuous::Postgres));
    world.ask_backup();
    let log = |world: &World| log_of(&world.state, &key("db"), &world.row()).unwrap();
    assert_eq!((log(&world).node, log(&world).places.len()), (host(0), 0), "there is nothing that it continues");
    let began = world.now;
    world.settle_backups(|_| false);
    assert_eq!(log(&world).places, [("node:host-1".to_owned(), began), (BUCKET.to_owned(), began)]);
    let may = |world: &World, asker| reachable(&world.state, &key("db"), RunId(id(9)), asker, "node:host-1");
    assert_eq!(may(&world, host(0)), Ok(host(1)), "it needs no run for its log");
    assert!(may(&world, host(2)).is_err(), "another node");

    let said = |world: &World| world.state.events.values().filter(|event| event.words().contains("its database")).count();
    let mut tell = |unsaved| world.apply(Command::Backup { key: key("db"), step: BackupStep::Log { unsaved } });
    let unsaved = Unsaved { since: began, why: "the disk is full".into() };
    tell(Some(unsaved.clone()));
    tell(Some(Unsaved { why: "still".into(), ..unsaved }));
    assert_eq!(said(&world), 1);
    let concern = backups::concern(&world.state, &key("db")).unwrap().to_string();
    assert!(concern.contains("may be lost: the disk is full"), "{concern}");
    world.apply(Command::Backup { key: key("db"), step: BackupStep::Log { unsaved: None } });
    assert_eq!((said(&world), backups::concern(&world.state, &key("db"))), (2, None));
}

#[test]
fn a_log_with_a_gap_gets_a_backup_to_go_on_from() {
    let mut world = world_with(None, &[], |policy| policy.continuous = Some(Continuous::Sqlite));
    let step = |world: &World, begins| new_base(&key("db"), &world.row(), begins, world.now);
    assert_eq!(step(&world, world.now), None, "it begins with the first backup");
    world.ask_backup();
    world.settle_backups(|_| false);
    let (made, gap) = (world.row().points[0].at, world.now + Span::secs(60));
    assert_eq!(step(&world, made), None);
    assert_eq!(step(&world, gap), None, "one was made just now");
    world.now = world.now + Span::secs(600);
    let asked = step(&world, gap).unwrap();
    for _ in 0..2 {
        world.apply(Command::Backup { key: key("db"), step: asked.clone() }); // For example, by two leaders.
    }
    assert_eq!(step(&world, gap), None, "it is under way");
    world.settle_backups(|_| false);
    assert_eq!((world.row().points.len(), is_cut_off(&world.row(), gap)), (2, false));
}

#[test]
fn a_log_with_a_gap_waits_for_no_backup_that_a_clock_far_ahead_has_dated() {
    let mut world = world_with(None, &[], |policy| policy.continuous = Some(Continuous::Sqlite));
    let right = world.now;
    world.now = right + Span(3650 * DAY.0);
    world.ask_backup();
    world.now = right;
    world.settle_backups(|_| false);
    world.now = right + Span::secs(600);
    assert!(new_base(&key("db"), &world.row(), right + Span::secs(60), world.now).is_some());
}

#[test]
fn a_run_that_waits_for_a_lost_node_since_a_clock_was_far_ahead_ends() {
    let mut world = world(None, &[]);
    world.apply(Command::NodeDown { node: host(0) });
    let right = world.now + DAY;
    world.now = right + Span(3650 * DAY.0);
    world.ask_backup();
    world.now = right;
    world.settle_backups(|_| false);
    assert_eq!(world.row().run(1).unwrap().phase, BackupPhase::Failed);
}

fn let_go(world: &mut World, snapshots: Vec<String>) -> Applied {
    world.apply(Command::Backup { key: key("db"), step: BackupStep::LetGo { snapshots } })
}

fn removals(done: &[(BackupTask, NodeId)]) -> usize {
    done.iter().filter(|(task, _)| matches!(task, BackupTask::Forget { .. })).count()
}

#[test]
fn who_lets_a_backup_go_is_rid_of_its_copies_and_of_their_data_after_a_week() {
    let mut world = world(None, &[BUCKET]);
    for _ in 0..2 {
        world.ask_backup();
        world.settle_backups(|_| false);
        world.now = world.now + Span::secs(60);
    }
    let first = world.row().originals().next().unwrap().snapshot.clone();
    assert!(matches!(let_go(&mut world, vec![first.clone()]), Applied::Done { .. }));
    assert!(matches!(let_go(&mut world, vec![first]), Applied::Unchanged { .. }));
    assert_eq!((world.row().points.len(), copies(&world.row(), BUCKET).missing), (2, 0));
    assert_eq!(world.state.events.values().filter(|event| event.words().starts_with("its backup of ")).count(), 1);
    let done = world.settle_backups(|task| matches!(task, BackupTask::Forget { copies_in: Some(_), .. }));
    assert_eq!(removals(&done), 2, "in each place, and where it fails it is not tried again at once: {done:?}");
    world.now = world.now + DAY;
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
    world.now = world.now + Span(6 * DAY.0);
    assert_eq!(removals(&world.settle_backups(|_| false)), 0, "their data is held");
    world.now = world.now + Span(2 * DAY.0);
    assert_eq!(removals(&world.settle_backups(|_| false)), 2);
    assert_eq!((world.row().let_go.len(), world.row().points.len()), (0, 2));
}

#[test]
fn what_is_let_go_is_removed_at_once_and_its_data_in_its_part_of_the_day() {
    let mut world = world_with(None, &[], |policy| {
        policy.schedule = Some(Schedule::of("0 3 * * *"));
        policy.window = "22:00-06:00".parse().ok();
    });
    let noon = |day: u64| Timestamp(day * DAY.0 + DAY.0 / 2);
    world.now = noon(0);
    world.ask_backup();
    world.settle_backups(|_| false);
    let made = world.row().points[0].snapshot.clone();
    let_go(&mut world, vec![made]);
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
    world.now = noon(9);
    assert_eq!(removals(&world.settle_backups(|_| false)), 0, "nobody asks for it now");
    world.now = world.now + Span::secs(11 * 3600);
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
}

#[test]
fn who_removes_backups_by_hand_puts_off_nothing_that_the_policy_removes() {
    let mut world = world(None, &[]);
    let back_up = |world: &mut World| {
        world.ask_backup();
        removals(&world.settle_backups(|_| false))
    };
    assert_eq!((back_up(&mut world), back_up(&mut world)), (0, 0));
    let first = world.row().points[0].snapshot.clone();
    let_go(&mut world, vec![first]);
    assert_eq!((back_up(&mut world), back_up(&mut world)), (1, 1), "that one, and then the oldest of three");
}

#[test]
fn old_backups_on_a_node_that_is_down_hold_up_no_new_ones_and_go_when_it_is_back() {
    let mut world = world(Some("node:host-1"), &[]);
    world.apply(Command::NodeDown { node: host(1) });
    for _ in 0..3 {
        world.ask_backup();
        assert_eq!(removals(&world.settle_backups(|_| false)), 0);
    }
    assert_eq!((world.row().points.len(), world.row().live().count()), (3, 0));
    world.apply(Command::NodeUp { node: host(1), facts: facts("host-1") });
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
}

#[test]
fn a_removed_workload_leaves_nothing_once_its_backups_are_let_go_and_no_run_is_taken_for_one_of_before() {
    let mut world = world(None, &[]);
    let spec = WorkloadSpec::clone(&world.state.release(&key("db"), 1).unwrap().spec);
    let mut runs = BTreeSet::new();
    for is_node_lost in [false, true] {
        world.deploy("db", spec.clone());
        world.run(3);
        world.ask_backup();
        world.settle_backups(|_| false);
        world.apply(Command::RemoveWorkload { key: key("db") });
        world.run(5);
        assert!(world.state.workload(&key("db")).is_none() && world.row().points.len() == 1);
        if is_node_lost {
            world.apply(Command::RemoveNode { node: host(0) });
        }
        let all = world.row().points.iter().map(|point| point.snapshot.clone()).collect();
        let_go(&mut world, all);
        let removed = usize::from(!is_node_lost); // No node is left to run the removal.
        assert_eq!(removals(&world.settle_backups(|_| false)), removed);
        runs.insert(world.row().run(2).unwrap().id);
        world.now = world.now + Span(8 * DAY.0);
        assert_eq!(removals(&world.settle_backups(|_| false)), removed);
        assert!(!world.state.backups.contains_key(&key("db")));
    }
    assert_eq!(runs.len(), 2);
}

#[test]
fn what_is_lost_with_a_backup_besides_it_is_said() {
    let mut world = world_with(None, &[], |policy| (policy.continuous, policy.keep.last) = (Some(Continuous::Sqlite), 9));
    let mut made = Vec::new();
    for _ in 0..3 {
        world.ask_backup();
        world.settle_backups(|_| false);
        made.push(world.row().points.last().unwrap().snapshot.clone());
        world.now = world.now + Span::secs(60);
    }
    let lost = |world: &World, which: &[usize]| {
        let named = which.iter().map(|n| made[*n].clone()).collect();
        backups::lost_with(&world.state, &key("db"), &world.row(), &named).join("; ")
    };
    let (first, second) = (world.row().points[0].at, world.row().points[1].at);
    assert_eq!((lost(&world, &[1]), lost(&world, &[2])), (String::new(), String::new()), "the log goes on from the one before");
    assert!(lost(&world, &[0]).contains(&format!("between {first} and {second}")), "{}", lost(&world, &[0]));
    assert!(lost(&world, &[0, 1, 2]).contains("nothing to restore"), "{}", lost(&world, &[0, 1, 2]));
    let mut row = BackupRow::clone(&world.row());
    Arc::make_mut(&mut row.points[2]).continuous = false;
    world.state.backups.insert(key("db"), Arc::new(row));
    assert!(lost(&world, &[0, 1]).contains("continues no other"), "{}", lost(&world, &[0, 1]));
    // A queued restore protects its backup from deletion.
    let task = BackupTask::Restore { snapshot: made[1].clone(), paths: vec![], in_place: false, until: None, into: None, on: None };
    let run = RunId(world.next_id());
    world.apply(Command::Backup { key: key("db"), step: BackupStep::Ask { id: run, task, trigger: Trigger::Request } });
    let refused = let_go(&mut world, vec![made[1].clone()]);
    assert!(matches!(refused, Applied::Refused(Refusal::BackupUnderWay { run: 4, .. })), "{refused:?}");
    assert!(matches!(let_go(&mut world, vec![made[0].clone()]), Applied::Done { .. }));
}

#[test]
fn one_place_after_the_other_is_tried() {
    let mut world = world_with(None, &[BUCKET], |policy| policy.drill = Some(Drill { every: DAY, ..Drill::default() }));
    world.ask_backup();
    let mut tried = Vec::new();
    for _ in 0..4 {
        for (task, _) in world.settle_backups(|_| false) {
            if let BackupTask::Drill { snapshot } = task {
                tried.push(snapshot.starts_with("copy-"));
            }
        }
        world.now = world.now + DAY;
    }
    assert_eq!(tried, [false, true, false, true]);
}
