//! Explores the failover protocol of [`optimus_core::standby`].
//!
//! The real `Pair` and `Monitor` run against models of PostgreSQL, the instances' script and the leader's loop. Raft is
//! a single register. Time advances in ticks and all randomness comes from the seed, so seeds can share a process.
//!
//! Forced promotions and disk rollbacks that keep a copy's identity are not modelled, because both may lose commits.

mod checks;
mod faults;
mod leader;
mod postgres;
mod rules;
mod script;
mod world;

use std::collections::BTreeSet;

pub use checks::Violation;
pub use rules::{RULES, Rule};

use faults::{Nemesis, Profile};
use world::{SECOND, Tick, World};

const FAULTS_END: Tick = 150 * SECOND;
/// Time to get in sync after the last fault has ended.
const RECOVERY_TIME: Tick = 120 * SECOND;

pub struct Outcome {
    pub violation: Option<Violation>,
    /// The faults and the noteworthy situations that occurred.
    pub reached: BTreeSet<&'static str>,
    pub commits: u64,
    pub trace: Vec<String>,
}

/// Runs one seed, optionally without one of the safety rules.
pub fn run(seed: u64, removed: Option<Rule>) -> Outcome {
    let mut world = World::new(seed, removed);
    let violation = explore(&mut world, Nemesis::new(seed)).err();
    world.log(format!("final state: {:?}", world.cluster.pair));
    Outcome {
        violation,
        reached: world.reached,
        commits: world.commits,
        trace: world.trace,
    }
}

fn explore(world: &mut World, mut nemesis: Nemesis) -> Result<(), Violation> {
    world.reach(match nemesis.profile {
        Profile::ControlPlane => "only the control plane fails",
        Profile::ReplicationLink => "only the replication link fails",
        Profile::UselessPrimary => "the primary is useless",
        Profile::Mixed => "mixed faults",
    });
    while world.now < FAULTS_END.max(nemesis.healed_at) {
        if world.now < FAULTS_END {
            nemesis.step(world);
        }
        step(world, &nemesis)?;
    }
    world.late_percent = 0.0;
    for _ in 0..RECOVERY_TIME {
        step(world, &nemesis)?;
        if world.has_converged() {
            world.reach("converged");
            return Ok(());
        }
    }
    world.check_refusal()
}

fn step(world: &mut World, nemesis: &Nemesis) -> Result<(), Violation> {
    world.step()?;
    world.check_safety()?;
    world.check_primary(nemesis.expected)?;
    world.check_stability(nemesis.profile)
}
