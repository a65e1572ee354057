//! Injects faults. Many follow a transition closely, because the protocol's races are there.

use optimus_core::standby::{Action, Instruction};
use optimus_core::state::{PairPhase, PairRequest};

use super::Rule;
use super::world::{CONTROL, HOSTS, Message, SECOND, Tick, World, host_of};
use crate::entropy::Rng;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Only the control plane fails, which must not affect the database.
    ControlPlane,
    /// Only the link between the instances fails, which must not change the primary.
    ReplicationLink,
    /// The primary answers its agent but is useless, which must change the primary. A slow disk must not.
    UselessPrimary,
    Mixed,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerLoss,
    Crash,
    NewAllocation,
    PauseHost,
    PauseServer,
    PauseCheckpointer,
    PauseReplay,
    FullDisk,
    HangDisk,
    SlowDisk,
    CutTcp,
    StaleRoute,
    Isolate,
    CutOneWay,
    CutReplication,
    CutAgent,
    CutControlPlane,
    LateMessages,
    DeposeLeader,
    LoseQuorum,
    Switchover,
    MoveStandby,
    WipeVolume,
    ReplaceData,
    RestoreCluster,
}

pub struct Nemesis {
    pub profile: Profile,
    /// The end of the last fault.
    pub healed_at: Tick,
    /// A time, a host, and whether that host must have the primary then.
    pub expected: Option<(Tick, usize, bool)>,
    rng: Rng,
    faults: Vec<Fault>,
    percent_per_tick: f64,
}

impl Nemesis {
    /// Each seed uses a subset of the faults, so that rare combinations repeat within a run.
    pub fn new(seed: u64) -> Self {
        use Fault::*;
        let mut rng = Rng::new(seed, 1);
        let (profile, faults) = match rng.range(0..20) {
            0 => (
                Profile::ControlPlane,
                vec![CutControlPlane, DeposeLeader, LoseQuorum],
            ),
            1 => (Profile::ReplicationLink, vec![CutReplication]),
            2 => (Profile::UselessPrimary, vec![HangDisk, SlowDisk, CutTcp]),
            _ => {
                let common = [
                    PowerLoss,
                    Crash,
                    NewAllocation,
                    PauseHost,
                    PauseServer,
                    PauseCheckpointer,
                    PauseReplay,
                    FullDisk,
                    HangDisk,
                    CutTcp,
                    StaleRoute,
                    Isolate,
                    CutOneWay,
                    CutReplication,
                    CutAgent,
                    LateMessages,
                    DeposeLeader,
                    Switchover,
                    MoveStandby,
                ];
                let rare = [
                    CutControlPlane,
                    LoseQuorum,
                    WipeVolume,
                    ReplaceData,
                    RestoreCluster,
                ];
                let mut faults = vec![];
                for (group, percent) in [(&common[..], 45.0), (&rare[..], 15.0)] {
                    for fault in group {
                        if rng.chance(percent) {
                            faults.push(*fault);
                        }
                    }
                }
                (Profile::Mixed, faults)
            }
        };
        Nemesis {
            profile,
            healed_at: 0,
            expected: None,
            percent_per_tick: rng.range(1..5) as f64,
            rng,
            faults,
        }
    }

    pub fn step(&mut self, world: &mut World) {
        let pair = &world.cluster.pair;
        let is_calm = world.now > self.healed_at + 10 * SECOND && pair.phase == PairPhase::InSync;
        let percent = match self.profile {
            Profile::ControlPlane | Profile::UselessPrimary if !is_calm => 0.0,
            _ if world.now < world.changed_at + SECOND / 2 => 4.0 * self.percent_per_tick,
            _ => self.percent_per_tick,
        };
        if !self.rng.chance(percent) {
            return;
        }
        let Some(&fault) = self.rng.pick(&self.faults) else {
            return;
        };
        let mut host = self.rng.range(0..HOSTS as u64) as usize;
        let seconds = match (self.profile, self.rng.range(0..30)) {
            (Profile::ControlPlane, _) | (_, 0) => 90,
            (_, 1..10) => 25,
            _ => 6,
        };
        let mut end = world.now + self.rng.range(1..seconds * SECOND);
        if self.profile == Profile::UselessPrimary {
            let is_slow = matches!(fault, Fault::SlowDisk);
            host = host_of(pair.primary.node);
            end = world.now + if is_slow { 10 * SECOND } else { 25 * SECOND };
            self.expected = Some((end, host, is_slow));
        }
        self.healed_at = self.healed_at.max(end);
        world.log(format!(
            "fault: {fault:?}, host {host}, until {}",
            end / SECOND
        ));
        self.inject(world, fault, host, end);
    }

    fn inject(&mut self, world: &mut World, fault: Fault, index: usize, end: Tick) {
        let is_durable = world.follows(Rule::DurableRole);
        let is_new = may_adopt(world);
        let pair = &mut world.cluster.pair;
        let primary = host_of(pair.primary.node);
        let standby = pair.standby.map(|standby| host_of(standby.node));
        let host = &mut world.hosts[index];
        match fault {
            Fault::PowerLoss => {
                host.kill_replica();
                host.until.host = end;
                if !is_durable {
                    host.role.clone_from(&host.alone_role);
                }
                if pair.phase == PairPhase::Promoting && standby == Some(index) {
                    world.reach("candidate dies during promotion");
                }
            }
            Fault::Crash => {
                host.kill_replica();
                host.until.start = end;
            }
            Fault::NewAllocation => {
                world.cluster.allocs[index] = world.cluster.allocs[index].and(Some(world.next_id()))
            }
            Fault::PauseHost => host.until.host = end,
            Fault::PauseServer => host.until.server = end,
            Fault::PauseCheckpointer => host.until.checkpointer = end,
            Fault::PauseReplay => host.until.replay = end,
            Fault::FullDisk => host.until.disk = end,
            Fault::HangDisk | Fault::SlowDisk => host.until.hang = end,
            Fault::CutTcp => {
                host.tcp_cut_at = world.now;
                host.until.tcp = end;
            }
            Fault::StaleRoute => host.until.route = end,
            Fault::Isolate => cut(world, index, 0..=CONTROL, end),
            Fault::CutOneWay => {
                let other = (index + self.rng.range(1..HOSTS as u64 + 1) as usize) % (HOSTS + 1);
                match self.rng.chance(50.0) {
                    true => world.cut_until[index][other] = end,
                    false => world.cut_until[other][index] = end,
                }
            }
            Fault::CutReplication => cut(world, primary, standby, end),
            Fault::CutAgent => cut(world, index, [CONTROL], end),
            Fault::CutControlPlane => cut(world, CONTROL, 0..HOSTS, end),
            Fault::LateMessages => world.late_percent = self.rng.range(0..15) as f64,
            Fault::DeposeLeader => {
                for leader in &mut world.leaders {
                    leader.deposed_until.get_or_insert(end);
                }
            }
            Fault::LoseQuorum => {
                world.leaders.clear();
                world.leaderless_until = end;
            }
            Fault::Switchover if pair.phase == PairPhase::InSync => {
                pair.request = Some(PairRequest::Switchover)
            }
            Fault::MoveStandby => world.move_standby(),
            Fault::WipeVolume if !is_new => {
                host.kill_replica();
                host.data = None;
                host.role = None;
                world.reach("destroyed data");
            }
            Fault::ReplaceData if !is_new => {
                host.kill_replica();
                if let Some(data) = &mut host.data {
                    data.copy = u64::MAX;
                    data.wal.truncate(data.wal.len().saturating_sub(5));
                    data.replayed = 0;
                }
                world.reach("destroyed data");
            }
            Fault::RestoreCluster => self.restore_cluster(world),
            Fault::Switchover | Fault::WipeVolume | Fault::ReplaceData => {}
        }
    }

    /// Replaces all servers by one with an earlier state.
    fn restore_cluster(&mut self, world: &mut World) {
        // A volume that was wiped since a snapshot of a new database looks as if it had never been used.
        let is_damaged = world.reached.contains("destroyed data");
        let snapshot = self
            .rng
            .pick(&world.snapshots)
            .filter(|snapshot| !is_damaged || snapshot.pair.timeline != 0);
        let Some(mut cluster) = snapshot.cloned() else {
            return;
        };
        world.log(format!("restoring {:?}", cluster.pair));
        cluster.pair.version = world.next_id();
        cluster.pair.request = None;
        if world.follows(Rule::DistrustRestoredRoles) {
            cluster.pair.phase = PairPhase::Recovering;
        }
        world.cluster = cluster;
        world.changed_at = world.now;
        world.leaders.clear();
        world
            .in_flight
            .retain(|envelope| matches!(envelope.message, Message::Ack(_)));
    }
}

fn cut(world: &mut World, address: usize, others: impl IntoIterator<Item = usize>, end: Tick) {
    for other in others.into_iter().filter(|other| *other != address) {
        world.cut_until[address][other] = end;
        world.cut_until[other][address] = end;
    }
}

/// Returns whether a first instruction may still take effect. It accepts any data, as a single database does.
fn may_adopt(world: &World) -> bool {
    let adopts = |instruction: &Instruction| instruction.action == Action::Adopt;
    world.cluster.pair.timeline == 0
        || world.leaders.iter().any(|leader| leader.view.pair.timeline == 0)
        || world.hosts.iter().flat_map(|host| &host.role).any(|role| adopts(&role.instruction))
        || world.in_flight.iter().any(|envelope| matches!(&envelope.message, Message::Instruction { instruction, .. } if adopts(instruction)))
}
