//! The settings and actions of a run, and their generator.

use std::fmt;

use optimus_common::spec::ContinuousDatabase;

use crate::entropy::Rng;

pub const NODES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    /// A database has one volume, and a workload without WAL has two.
    pub wal: Option<ContinuousDatabase>,
    /// The primary destination is the last node instead of the workload's own. The secondary one is a bucket.
    pub is_remote: bool,
    pub has_failover: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    Primary,
    Bucket,
}

/// What a restore asks for. Numbers count back from the newest backup or step, and wrap around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Latest,
    Backup(usize),
    FirstVolumeOf(usize),
    Step(usize),
}

/// An action that is not possible when its turn comes does nothing. Other nodes are counted from the volumes' own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Write,
    Backup,
    Restore(Goal),
    /// The workload crashes on the restored data, so the restore is undone.
    RestoreAndCrash(Goal),
    /// Moves the volumes from their node or, if that is down, from a backup.
    Move(usize),
    Adopt(usize),
    /// Removes the workload and its volumes, and deploys it again.
    Recreate,
    /// Lets a day pass, so that retention and the daily checks run.
    NextDay,
    Check(Destination),
    /// A check that the agent cannot finish.
    BrokenCheck(Destination),
    Drill(Destination),
    CorruptBackup(usize),
    LoseWal(Destination),
    /// Stops or resumes the shipping of WAL.
    ToggleShipping(Destination),
    /// The node stops responding. Its replica still writes, unless it is exclusive.
    CutOff(usize),
    /// Cuts the volumes' node off after this many rounds of the next action.
    CutOffDuringNext(usize),
    /// The volumes' node is cut off, and they are moved to another one from a backup.
    LoseNode(usize),
    Reconnect,
}

#[derive(Debug, Clone)]
pub struct Script {
    pub setup: Setup,
    pub actions: Vec<Action>,
}

impl Script {
    pub fn generate(seed: u64, steps: usize) -> Script {
        let mut rng = Rng::new(seed, 0);
        let wal = match seed % 4 {
            0 => Some(ContinuousDatabase::Postgres),
            1 => Some(ContinuousDatabase::Sqlite),
            _ => None,
        };
        let setup = Setup {
            wal,
            is_remote: rng.chance(60.0),
            has_failover: rng.chance(25.0),
        };
        let actions = (0..steps).map(|_| random_action(&mut rng)).collect();
        Script { setup, actions }
    }

    /// Removes actions for as long as `fails` holds.
    pub fn shrink(mut self, fails: impl Fn(&Script) -> bool) -> Script {
        for length in [8, 4, 2, 1, 1] {
            let mut start = 0;
            while start + length <= self.actions.len() {
                let mut shorter = self.clone();
                shorter.actions.drain(start..start + length);
                match fails(&shorter) {
                    true => self = shorter,
                    false => start += length,
                }
            }
        }
        self
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {:?}", self.setup)?;
        (self.actions.iter()).try_for_each(|action| write!(f, "\n  {action:?}"))
    }
}

fn random_action(rng: &mut Rng) -> Action {
    let back = rng.range(0..5) as usize;
    let other = rng.range(1..NODES as u64) as usize;
    let destination = match rng.chance(50.0) {
        true => Destination::Primary,
        false => Destination::Bucket,
    };
    let goal = match rng.range(0..10) {
        0 => Goal::Latest,
        1..6 => Goal::Backup(back),
        6 => Goal::FirstVolumeOf(back),
        _ => Goal::Step(rng.range(0..12) as usize),
    };
    match rng.range(0..100) {
        0..16 => Action::Write,
        16..34 => Action::Backup,
        34..49 => Action::Restore(goal),
        49..52 => Action::RestoreAndCrash(goal),
        52..56 => Action::Move(other),
        56..58 => Action::Adopt(other),
        58..59 => Action::Recreate,
        59..65 => Action::NextDay,
        65..69 => Action::Check(destination),
        69..71 => Action::BrokenCheck(destination),
        71..73 => Action::Drill(destination),
        73..75 => Action::CorruptBackup(back),
        75..78 => Action::LoseWal(destination),
        78..80 => Action::ToggleShipping(destination),
        80..82 => Action::CutOff(back % NODES),
        82..84 => Action::CutOffDuringNext(rng.range(0..10) as usize),
        84..89 => Action::LoseNode(other),
        _ => Action::Reconnect,
    }
}
