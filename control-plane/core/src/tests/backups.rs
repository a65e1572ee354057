//! Backups over several days: restore drills, incremental checks, RPO and RTO targets, and point-in-time selection.

use std::collections::BTreeSet;

use optimus_common::spec::{BackupPolicy, Consistency, Drill, KeepBackups, Missed, Schedule};

use super::*;
use crate::backups;

const HOUR: Span = Span::secs(3600);

pub(super) fn policy() -> BackupPolicy {
    let keep = KeepBackups { last: 1000, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0, within: None };
    BackupPolicy { keep, ..BackupPolicy::default() }
}

/// A workload with a volume, and a model agent that completes or fails backup tasks.
struct Safe {
    world: World,
    fails: bool,
    restore_takes: Span,
    /// How far the node's clock is ahead.
    ahead: Span,
    done: Vec<(Timestamp, BackupTask)>,
}

impl Safe {
    fn new(policy: BackupPolicy) -> Self {
        let mut world = World::new(1);
        let volume = VolumeKey { project: key("db").project, environment: key("db").environment, name: Name::new("data").unwrap() };
        let node = *world.state.nodes.keys().next().unwrap();
        world.apply(Command::SetVolume { volume: Volume { key: volume, node } });
        let mut spec = WorkloadSpec { copies: Some(1), backup: Some(Box::new(policy)), ..spec() };
        spec.placement.volumes = vec![Name::new("data").unwrap()];
        world.deploy("db", spec);
        world.run(3);
        Safe { world, fails: false, restore_takes: Span::secs(60), ahead: Span(0), done: vec![] }
    }

    fn row(&self) -> &BackupRow {
        &self.world.state.backups[&key("db")]
    }

    fn ask(&mut self, task: BackupTask) {
        let id = optimus_common::RunId(self.world.next_id());
        self.world.apply(Command::Backup { key: key("db"), step: BackupStep::Ask { id, task, trigger: Trigger::Request } });
        self.work();
    }

    /// Runs all backup work that is due now.
    fn work(&mut self) {
        for _ in 0..20 {
            let now = self.world.now;
            let decision = backups::decide(&self.world.state, now, &mut || DeploymentId(id(9)));
            let idle = decision.steps.is_empty() && decision.work.is_empty();
            for (key, step) in decision.steps {
                self.world.apply(Command::Backup { key, step });
            }
            for (key, run) in decision.work {
                self.done.push((now, run.task.clone()));
                let start = run.stopped.then(|| DeploymentId(self.world.next_id()));
                let step = BackupStep::End { number: run.number, outcome: self.outcome(&run), start };
                self.world.apply(Command::Backup { key, step });
            }
            if idle {
                return;
            }
        }
        panic!("it never comes to rest");
    }

    fn outcome(&self, run: &BackupRun) -> Result<BackupOutcome, String> {
        if self.fails {
            return Err("the disk is full".into());
        }
        if let Some(why) = &run.undo {
            return Err(format!("it did not start: {why}"));
        }
        let (at, node) = (self.world.now + self.ahead, run.node.unwrap());
        let point = RecoveryPoint {
            snapshot: format!("{:064x}", run.number),
            at,
            known_at: at,
            node,
            to: None,
            volumes: vec![],
            directories: vec![],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            frozen: None,
            missed: 0,
            continuous: true,
            copy_of: None,
        };
        let proof = |snapshot: &String| Proof { snapshot: snapshot.clone(), of: at, at, took: self.restore_takes, checked: true };
        Ok(match &run.task {
            BackupTask::Backup => BackupOutcome { point: Some(point), ..BackupOutcome::default() },
            BackupTask::Drill { snapshot } => BackupOutcome { proof: Some(proof(snapshot)), ..BackupOutcome::default() },
            _ => BackupOutcome::default(),
        })
    }

    fn pass(&mut self, hours: u64) {
        for _ in 0..hours {
            self.world.now = self.world.now + HOUR;
            self.work();
        }
    }

    fn times(&self, of: impl Fn(&BackupTask) -> bool) -> usize {
        self.done.iter().filter(|(_, task)| of(task)).count()
    }

    fn concern(&self) -> Option<String> {
        backups::concern(&self.world.state, &key("db")).map(|reason| reason.to_string())
    }
}

#[test]
fn all_of_a_repository_is_read_again_in_four_weeks() {
    let mut safe = Safe::new(policy());
    safe.ask(BackupTask::Backup);
    safe.pass(23);
    assert_eq!(safe.done.len(), 1, "all of it has just been written");
    safe.pass(28 * 24);
    let parts: Vec<BackupTask> = safe.done.iter().map(|(_, task)| task.clone()).skip(1).collect();
    assert_eq!(parts, (0..28).map(|part| BackupTask::Check { part: Some((part, 28)), copies_in: None }).collect::<Vec<_>>());
    assert_eq!(safe.concern(), None);
    safe.fails = true;
    safe.pass(25);
    assert!(safe.concern().unwrap().contains("the last check of its backups failed: the disk is full"));
}

#[test]
fn backups_are_tried_as_often_as_asked_and_sooner_after_a_failure() {
    let drill = Drill { every: Span::secs(48 * 3600), ..Drill::default() };
    let mut safe = Safe::new(BackupPolicy { drill: Some(drill), rto: Some(Span::secs(600)), ..policy() });
    let is_drill = |task: &BackupTask| matches!(task, BackupTask::Drill { .. });
    safe.pass(10);
    assert_eq!(safe.done.len(), 0, "there is nothing to try");
    safe.ask(BackupTask::Backup);
    assert_eq!(safe.times(is_drill), 1, "the first is tried at once");
    safe.pass(49);
    assert_eq!(safe.times(is_drill), 2);
    assert_eq!((safe.row().proof.as_ref().unwrap().checked, safe.concern()), (true, None));
    safe.fails = true;
    safe.pass(48);
    assert!(safe.concern().unwrap().contains("failed"));
    (safe.fails, safe.restore_takes) = (false, Span::secs(1200));
    safe.pass(7);
    assert_eq!(safe.times(is_drill), 4);
    safe.pass(25); // Wait until the next check has succeeded.
    assert!(safe.concern().unwrap().contains("a restore takes 20m"), "{:?}", safe.concern());
}

#[test]
fn a_backup_that_is_too_old_is_said_once_and_so_is_the_next_one() {
    let mut safe = Safe::new(BackupPolicy { rpo: Some(Span::secs(25 * 3600)), ..policy() });
    let said = |safe: &Safe| safe.world.state.events.values().filter(|event| event.words().contains("newest backup is")).count();
    safe.pass(24);
    assert_eq!((said(&safe), safe.row().late), (0, false));
    safe.pass(5);
    assert_eq!((said(&safe), safe.row().late), (1, true));
    assert!(safe.concern().unwrap().contains("there is no backup"));
    safe.ask(BackupTask::Backup);
    assert_eq!((said(&safe), safe.row().late, safe.concern()), (2, false, None));
}

#[test]
fn nothing_begins_by_itself_outside_of_its_part_of_the_day() {
    let window = Some("22:00-06:00".parse().unwrap());
    let mut safe = Safe::new(BackupPolicy { schedule: Some(Schedule::of("0 * * * *")), window, ..policy() });
    let is_backup = |task: &BackupTask| *task == BackupTask::Backup;
    let hour = |at: Timestamp| at.0 / HOUR.0 % 24;
    safe.work();
    safe.pass(72);
    let hours: BTreeSet<u64> = safe.done.iter().map(|(at, _)| hour(*at)).collect();
    assert_eq!(hours, BTreeSet::from([0, 1, 2, 3, 4, 5, 22, 23]));
    assert_eq!(safe.times(is_backup), 24, "one an hour, and one for all of a day");
    assert!(safe.done.len() > 24, "checks, too");
    // A scheduled run that missed the window waits for the evening and does not block manual requests.
    safe.pass(12);
    let step = BackupStep::Ask { id: optimus_common::RunId(id(7)), task: BackupTask::Backup, trigger: Trigger::Schedule };
    safe.world.apply(Command::Backup { key: key("db"), step });
    safe.work();
    assert_eq!(safe.times(is_backup), 24 + 5, "from one to five");
    safe.ask(BackupTask::Check { part: None, copies_in: None });
    let (at, task) = safe.done.last().unwrap();
    assert_eq!((hour(*at), task), (12, &BackupTask::Check { part: None, copies_in: None }));
    safe.pass(9);
    assert_eq!(safe.row().live().count(), 1);
    safe.pass(1);
    assert_eq!((safe.row().live().count(), hour(safe.done.last().unwrap().0)), (0, 22));
}

#[test]
fn a_backup_begins_later_than_due_but_not_after_its_part_of_the_day() {
    let schedule = Schedule { jitter: Span(6 * HOUR.0), ..Schedule::of("30 23 * * *") };
    let window = Some("23:00-24:00".parse().unwrap());
    let mut safe = Safe::new(BackupPolicy { schedule: Some(schedule), window, ..policy() });
    safe.work();
    safe.world.now = Timestamp(23 * HOUR.0);
    for _ in 0..60 {
        safe.work();
        safe.world.now = safe.world.now + Span::secs(60);
    }
    safe.world.now = Timestamp(24 * HOUR.0 - 1);
    safe.work();
    assert_eq!(safe.done.len(), 1);
    assert!(safe.done[0].0 >= Timestamp(23 * HOUR.0) + Span::secs(1800));
}

#[test]
fn a_backup_that_could_not_begin_in_time_is_left_out_or_made_up_for() {
    for (missed, made) in [(Missed::Skip, 0), (Missed::RunOnce, 1)] {
        let schedule = Schedule { missed, ..Schedule::of("0 3 * * *") };
        let mut safe = Safe::new(BackupPolicy { schedule: Some(schedule), ..policy() });
        safe.work();
        safe.world.now = Timestamp(3 * HOUR.0) + Span::secs(600); // There was no leader until now.
        safe.work();
        assert_eq!(safe.done.len(), made);
        let events = safe.world.state.events.values();
        assert_eq!(events.filter(|event| event.words().contains("it could not begin in time")).count(), 1 - made);
        safe.world.now = Timestamp(27 * HOUR.0) + Span::secs(5);
        safe.work();
        assert_eq!(safe.times(|task| *task == BackupTask::Backup), made + 1);
    }
}

#[test]
fn a_workload_says_which_of_its_backups_was_proved() {
    let mut safe = Safe::new(policy());
    let says = |safe: &Safe, text: &str| {
        let state = &safe.world.state;
        let told = view::explain_workload(state, state.workload(&key("db")).unwrap(), safe.world.now).evidence;
        assert!(told.iter().any(|line| line.contains(text)), "{told:?}");
    };
    safe.ask(BackupTask::Backup);
    says(&safe, "none was restored on trial yet");
    let point = safe.row().points[0].clone();
    safe.ask(BackupTask::Drill { snapshot: point.snapshot.clone() });
    safe.world.now = safe.world.now + Span::secs(7200);
    says(&safe, &format!("that of {} was restored on trial 2h ago, in 1m", point.at));
}

/// The previous leader may have committed a step and failed before learning of it.
#[test]
fn what_two_leaders_decide_of_an_instant_is_one_backup() {
    let mut safe = Safe::new(BackupPolicy { schedule: Some(Schedule::of("0 * * * *")), ..policy() });
    safe.work();
    safe.world.now = safe.world.now + HOUR;
    for _ in 0..10 {
        let decision = backups::decide(&safe.world.state, safe.world.now, &mut || DeploymentId(id(9)));
        let ends = decision.work.iter().map(|(_, run)| BackupStep::End { number: run.number, outcome: safe.outcome(run), start: None });
        let steps: Vec<BackupStep> = decision.steps.iter().map(|(_, step)| step.clone()).chain(ends).collect();
        for step in steps.iter().chain(&steps) {
            safe.world.apply(Command::Backup { key: key("db"), step: step.clone() });
        }
    }
    assert_eq!((safe.row().newest, safe.row().points.len(), safe.row().live().count()), (1, 1, 0));
}

#[test]
fn a_leader_whose_clock_was_ten_years_ahead_holds_nothing_up() {
    let drill = Drill { every: Span::secs(48 * 3600), ..Drill::default() };
    let rpo = Some(Span::secs(2 * 3600));
    let mut safe = Safe::new(BackupPolicy { schedule: Some(Schedule::of("0 * * * *")), drill: Some(drill), rpo, ..policy() });
    safe.work();
    safe.pass(5);
    let right = safe.world.now;
    safe.world.now = right + Span(10 * 365 * 24 * HOUR.0);
    safe.pass(2);
    safe.world.now = right;
    safe.done.clear();
    safe.pass(48);
    let times = |of: fn(&BackupTask) -> bool| safe.times(of);
    assert_eq!(times(|task| *task == BackupTask::Backup), 48);
    assert_eq!(times(|task| matches!(task, BackupTask::Drill { .. })), 1);
    assert_eq!(times(|task| matches!(task, BackupTask::Check { .. })), 2);
    safe.fails = true;
    safe.pass(3);
    assert!(safe.row().late, "nor is the backup of those days taken for a new one");
}

#[test]
fn a_moment_belongs_to_the_history_that_was_the_present_then() {
    let mut safe = Safe::new(policy());
    let began = safe.world.now;
    for _ in 0..3 {
        safe.pass(10);
        safe.ask(BackupTask::Backup); // At 10, 20 and 30 hours.
    }
    let first = safe.row().points[0].snapshot.clone();
    let until = Some(began + Span::secs(15 * 3600));
    safe.pass(5);
    // Stop the workload first, because this model agent does not wait for the restore to stop the replicas.
    safe.world.apply(Command::StopWorkload { key: key("db") });
    safe.world.run(3);
    safe.ask(BackupTask::Restore { snapshot: first, paths: vec![], in_place: true, until, into: None, on: None });
    assert_eq!(safe.row().rewinds.len(), 1);
    let of = |hours: u64| safe.row().point_before(began + Span::secs(hours * 3600)).map(|point| (point.at.0 - began.0) / HOUR.0);
    assert_eq!(of(9), None);
    assert_eq!(of(25), Some(20), "before the restore all of it was the present");
    assert_eq!(of(40), Some(10), "after it, what came between is no past of the data");
}

#[test]
fn a_workload_that_does_not_start_on_what_was_restored_gets_back_what_it_had() {
    for starts in [true, false] {
        let mut safe = Safe::new(policy());
        safe.ask(BackupTask::Backup);
        if !starts {
            safe.world.behaviour.insert(2, Behaviour::Crashes); // Release 2 is created by the restart.
        }
        let snapshot = safe.row().points[0].snapshot.clone();
        safe.ask(BackupTask::Restore { snapshot, paths: vec![], in_place: true, until: None, into: None, on: None });
        let mut phases = vec![];
        for _ in 0..100 {
            safe.world.run(1);
            safe.work();
            phases.push(safe.row().run(2).unwrap().phase);
        }
        phases.dedup();
        let run = safe.row().run(2).unwrap().clone();
        let restores = safe.times(|task| matches!(task, BackupTask::Restore { .. }));
        if starts {
            assert_eq!((run.phase, restores, safe.row().rewinds.len()), (BackupPhase::Succeeded, 1, 1), "{phases:?}");
        } else {
            assert!(phases.contains(&BackupPhase::Starting), "{phases:?}");
            assert_eq!((run.phase, restores, safe.row().rewinds.len()), (BackupPhase::Failed, 2, 0), "it is put back: {phases:?}");
            assert!(run.said.contains("did not start: ") && run.said.contains("status 1"), "{}", run.said);
        }
        assert_eq!(safe.world.ready("db"), 1);
        assert_eq!(safe.world.copies("db")[0].release, if starts { 2 } else { 3 });
    }
}

#[test]
fn a_workload_that_is_ready_between_two_crashes_does_not_run_on_what_was_restored() {
    let mut safe = Safe::new(policy());
    safe.ask(BackupTask::Backup);
    safe.world.behaviour.insert(2, Behaviour::Crashes);
    let snapshot = safe.row().points[0].snapshot.clone();
    safe.ask(BackupTask::Restore { snapshot, paths: vec![], in_place: true, until: None, into: None, on: None });
    let failed = (0..10).any(|_| {
        safe.work();
        safe.world.run(1);
        safe.world.deployment("db").phase == DeploymentPhase::Failed
    });
    assert!(failed, "{:?}", safe.world.deployment("db"));
    let copy = safe.world.copies("db").remove(0);
    let crashed = copy.status.as_deref().unwrap().clone();
    safe.world.seq += 1;
    let again = AllocStatus { seq: safe.world.seq, phase: Phase::Running, ready: true, restarts: 5, ..crashed };
    safe.world.apply(Command::Report { node: copy.node, statuses: vec![again], gone: vec![] });
    assert_eq!(safe.world.ready("db"), 1);
    safe.work();
    assert!(safe.row().run(2).unwrap().undo.is_some(), "{:?}", safe.row().run(2));
}

#[test]
fn a_node_whose_clock_was_ahead_does_not_keep_the_newest_proof_for_ever() {
    let mut safe = Safe::new(policy());
    for ahead in [Span::secs(10 * 365 * 86_400), Span(0), Span(0)] {
        safe.ahead = ahead;
        safe.ask(BackupTask::Backup);
        let snapshot = safe.row().points.last().unwrap().snapshot.clone();
        safe.ask(BackupTask::Drill { snapshot: snapshot.clone() });
        assert_eq!(safe.row().proof.as_ref().unwrap().snapshot, snapshot);
        safe.world.now = safe.world.now + HOUR;
    }
}

#[test]
fn a_database_that_takes_its_time_with_what_was_restored_keeps_it() {
    let mut safe = Safe::new(policy());
    safe.ask(BackupTask::Backup);
    safe.world.behaviour.insert(2, Behaviour::NeverReady);
    let snapshot = safe.row().points[0].snapshot.clone();
    safe.ask(BackupTask::Restore { snapshot, paths: vec![], in_place: true, until: None, into: None, on: None });
    for _ in 0..100 {
        safe.world.run(1);
        safe.work();
    }
    assert_eq!(safe.world.deployment("db").phase, DeploymentPhase::Failed, "its deadline is for code");
    assert_eq!(safe.row().run(2).unwrap().phase, BackupPhase::Starting);
    safe.world.behaviour.insert(2, Behaviour::Ready);
    safe.world.run(1);
    safe.work();
    assert_eq!((safe.row().run(2).unwrap().phase, safe.row().rewinds.len()), (BackupPhase::Succeeded, 1));
}

#[test]
fn directories_are_backed_up_where_the_workload_runs_and_those_of_nobody_where_they_are() {
    let mut world = World::new(2);
    let policy = BackupPolicy { directories: vec!["/srv/site".into()], ..policy() };
    let spec_of = |copies| WorkloadSpec { copies: Some(copies), backup: Some(Box::new(policy.clone())), ..spec() };
    world.deploy("db", spec_of(1));
    world.run(3);
    let ask = |world: &mut World, task: BackupTask, name: &str| {
        let run = optimus_common::RunId(world.next_id());
        world.apply(Command::Backup { key: key(name), step: BackupStep::Ask { id: run, task, trigger: Trigger::Request } });
        let decision = backups::decide(&world.state, world.now, &mut || DeploymentId(id(9)));
        let is_turn = |(of, step): &(WorkloadKey, BackupStep)| *of == key(name) && !matches!(step, BackupStep::Arm { .. });
        decision.steps.into_iter().find(is_turn).unwrap().1
    };
    let node = world.copies("db")[0].node;
    assert_eq!(ask(&mut world, BackupTask::Backup, "db"), BackupStep::Enter { number: 1, phase: BackupPhase::Working, node });
    let other = *world.state.nodes.keys().find(|other| **other != node).unwrap();
    let save = BackupTask::Save { node: other, directories: vec!["/srv/old".into()] };
    assert_eq!(backups::saved_by(&world.state, &key("old"), &save), (vec![], vec!["/srv/old".to_owned()]));
    assert_eq!(ask(&mut world, save, "old"), BackupStep::Enter { number: 1, phase: BackupPhase::Working, node: other });
    // Replicas on several nodes each have different directories.
    let mut world = World::new(2);
    world.deploy("db", spec_of(2));
    world.run(3);
    let BackupStep::End { outcome: Err(why), .. } = ask(&mut world, BackupTask::Backup, "db") else { panic!("it has no node") };
    assert!(why.contains("several nodes"), "{why}");
}

#[test]
fn a_backup_that_is_called_off_ends_where_it_is_and_what_was_stopped_for_it_runs_again() {
    let mut safe = Safe::new(BackupPolicy { consistency: Consistency::Stopped, ..policy() });
    let cancel = |safe: &mut Safe, number| {
        let start = DeploymentId(safe.world.next_id());
        safe.world.apply(Command::Backup { key: key("db"), step: BackupStep::Cancel { number, start } });
    };
    let phase = |safe: &Safe, number| safe.row().run(number).unwrap().phase;
    safe.ask(BackupTask::Backup);
    assert_eq!(phase(&safe, 1), BackupPhase::Stopping);
    cancel(&mut safe, 1);
    safe.world.run(5);
    assert_eq!((phase(&safe, 1), safe.world.ready("db")), (BackupPhase::Cancelled, 1));
    // An agent that is working on the run gets the cancellation and reports when it has ended.
    safe.ask(BackupTask::Backup);
    safe.world.run(2);
    let decide = |safe: &Safe| backups::decide(&safe.world.state, safe.world.now, &mut || DeploymentId(id(9)));
    for (key, step) in decide(&safe).steps {
        safe.world.apply(Command::Backup { key, step });
    }
    assert!(!decide(&safe).work[0].1.called_off);
    cancel(&mut safe, 2);
    assert!(decide(&safe).work[0].1.called_off && phase(&safe, 2) == BackupPhase::Working);
    safe.fails = true;
    safe.work();
    safe.world.run(5);
    assert_eq!((phase(&safe, 2), safe.world.ready("db"), safe.concern()), (BackupPhase::Cancelled, 1, None));
    assert_eq!(safe.row().lost(), [1, 2].map(|number| safe.row().run(number).unwrap().id), "what they have left all the same goes");
    // The run may already have finished when it is cancelled.
    safe.fails = false;
    safe.ask(BackupTask::Backup);
    safe.world.run(2);
    safe.work();
    cancel(&mut safe, 3);
    assert_eq!((phase(&safe, 3), safe.row().points.len()), (BackupPhase::Succeeded, 1));
}

#[test]
fn a_backup_for_which_a_workload_had_to_rest_is_none_if_somebody_has_started_it() {
    let mut safe = Safe::new(BackupPolicy { consistency: Consistency::Stopped, ..policy() });
    safe.ask(BackupTask::Backup);
    safe.world.run(2);
    let decide = |safe: &Safe| backups::decide(&safe.world.state, safe.world.now, &mut || DeploymentId(id(9)));
    for (key, step) in decide(&safe).steps {
        safe.world.apply(Command::Backup { key, step });
    }
    let run = decide(&safe).work[0].1.clone();
    let before = safe.world.state.clone();
    let was_disturbed = |now: &State, run: &BackupRun| backups::was_disturbed(&before, now, &key("db"), run);
    assert!(!was_disturbed(&before, &run));
    // This holds whatever the new policy is, and also if the workload was already stopped.
    let at_rest = BackupRun { stopped: false, ..BackupRun::clone(&run) };
    for policy in [BackupPolicy { consistency: Consistency::Stopped, ..policy() }, policy()] {
        let mut spec = WorkloadSpec::clone(&safe.world.state.release(&key("db"), 1).unwrap().spec);
        spec.backup = Some(Box::new(policy));
        safe.world.deploy("db", spec);
        assert!(was_disturbed(&safe.world.state, &run) && was_disturbed(&safe.world.state, &at_rest));
    }
    // A backup of a running workload is not invalidated by a later policy.
    let frozen = safe.world.state.clone();
    let spec = WorkloadSpec::clone(&frozen.release(&key("db"), 1).unwrap().spec);
    safe.world.deploy("db", spec);
    assert!(!backups::was_disturbed(&frozen, &safe.world.state, &key("db"), &at_rest));
}

#[test]
fn a_workload_is_stopped_for_its_backup_if_it_says_so_and_started_again() {
    let mut safe = Safe::new(BackupPolicy { consistency: Consistency::Stopped, ..policy() });
    for fails in [false, true] {
        safe.fails = fails;
        safe.ask(BackupTask::Backup);
        assert_eq!(safe.row().live().next().unwrap().phase, BackupPhase::Stopping);
        safe.world.run(2);
        assert_eq!(safe.world.ready("db"), 0);
        safe.work();
        safe.world.run(3);
        assert_eq!((safe.row().live().count(), safe.world.ready("db")), (0, 1));
    }
    assert_eq!(safe.row().points.len(), 1);
}
