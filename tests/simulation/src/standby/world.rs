//! The hosts, the cluster state and the network between them.

use std::collections::BTreeSet;

use optimus_common::{NodeId, Timestamp};
use optimus_core::standby::{Instruction, Isolated, Report};
use optimus_core::state::{Pair, PairChange};
use uuid::Uuid;

use super::leader::Leader;
use super::postgres::{Ack, Data, Server, Wal};
use super::script::{Rebuild, RoleFile, Session};
use super::{Rule, Violation};
use crate::entropy::Rng;

pub type Tick = u64;
pub const SECOND: Tick = 10;
pub const HOSTS: usize = 3;
/// The control plane's address. Those of the hosts are their indexes.
pub const CONTROL: usize = HOSTS;
const DELAY_MAX: Tick = 20 * SECOND;
/// The longest time for a proxy to report a tunnel port that it cannot reach.
const TUNNEL_REPORT_DELAY: Tick = 13 * SECOND;

pub fn node_id(host: usize) -> NodeId {
    NodeId(Uuid::from_u128(host as u128))
}

pub fn host_of(node: NodeId) -> usize {
    node.0.as_u128() as usize
}

/// The state in Raft.
#[derive(Clone)]
pub struct Cluster {
    pub pair: Pair,
    pub allocs: [Option<u64>; HOSTS],
}

#[derive(Default)]
pub struct Host {
    pub alloc: Option<u64>,
    /// Where this host's proxy sends connections to the service name.
    pub route: Option<usize>,
    pub role: Option<RoleFile>,
    /// The last role that let the primary commit alone. A power loss restores it unless roles are durable.
    pub alone_role: Option<RoleFile>,
    pub data: Option<Data>,
    pub server: Option<Server>,
    pub rebuild: Option<Rebuild>,
    pub sessions: Vec<Session>,
    pub until: FaultEnds,
    /// When the other hosts last lost TCP to this one.
    pub tcp_cut_at: Tick,
}

/// The times at which a host's faults end.
#[derive(Default)]
pub struct FaultEnds {
    pub host: Tick,
    pub start: Tick,
    pub server: Tick,
    pub checkpointer: Tick,
    pub replay: Tick,
    pub route: Tick,
    pub disk: Tick,
    /// Writes to the disk block, while reads come from the cache.
    pub hang: Tick,
    /// TCP to the other hosts is cut, while the agent's session works.
    pub tcp: Tick,
}

pub enum Message {
    Instruction {
        session: u64,
        alloc: u64,
        instruction: Instruction,
    },
    Report {
        session: u64,
        report: Report,
    },
    Ack(Ack),
    Proposal {
        version: u64,
        change: PairChange,
    },
}

pub struct Envelope {
    from: usize,
    to: usize,
    due: Tick,
    pub message: Message,
}

pub struct World {
    pub now: Tick,
    pub rng: Rng,
    pub removed: Option<Rule>,
    pub cluster: Cluster,
    /// The earlier cluster states, which a restore chooses from.
    pub snapshots: Vec<Cluster>,
    pub changed_at: Tick,
    pub hosts: [Host; HOSTS],
    pub leaders: Vec<Leader>,
    pub leaderless_until: Tick,
    /// The end of the partition from one address to another.
    pub cut_until: [[Tick; HOSTS + 1]; HOSTS + 1],
    pub in_flight: Vec<Envelope>,
    pub late_percent: f64,
    /// The WAL up to the newest acknowledged commit.
    pub acknowledged: Wal,
    pub acknowledged_at: Tick,
    pub commits: u64,
    pub reached: BTreeSet<&'static str>,
    pub trace: Vec<String>,
    last_id: u64,
}

impl World {
    pub fn new(seed: u64, removed: Option<Rule>) -> Self {
        World {
            now: 0,
            rng: Rng::new(seed, 0),
            removed,
            cluster: Cluster {
                pair: Pair::new(0, node_id(0), 1, Timestamp(0)),
                allocs: [Some(1), None, None],
            },
            snapshots: vec![],
            changed_at: 0,
            hosts: Default::default(),
            leaders: vec![],
            leaderless_until: 0,
            cut_until: Default::default(),
            in_flight: vec![],
            late_percent: 0.0,
            acknowledged: vec![],
            acknowledged_at: 0,
            commits: 0,
            reached: BTreeSet::new(),
            trace: vec![],
            last_id: 1,
        }
    }

    pub fn step(&mut self) -> Result<(), Violation> {
        self.now += 1;
        self.deliver();
        self.step_leaders();
        for host in 0..HOSTS {
            if self.is_running(host) {
                self.step_agent(host);
                self.step_script(host);
                self.step_server(host)?;
            }
        }
        Ok(())
    }

    fn step_agent(&mut self, index: usize) {
        if self.now < self.leaderless_until
            || !self.connects(CONTROL, index)
            || self.rng.chance(40.0)
        {
            return;
        }
        let Cluster { pair, allocs } = &self.cluster;
        let host = &mut self.hosts[index];
        if self.now >= host.until.route {
            host.route = pair.is_routed().then(|| host_of(pair.primary.node));
        }
        if host.alloc != allocs[index] {
            host.alloc = allocs[index];
            host.kill_replica();
        }
    }

    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let is_late = self.rng.chance(self.late_percent);
        let delay = if is_late {
            self.rng.range(2..DELAY_MAX)
        } else {
            1
        };
        self.send_after(delay, from, to, message);
    }

    pub fn send_after(&mut self, delay: Tick, from: usize, to: usize, message: Message) {
        self.in_flight.push(Envelope {
            from,
            to,
            due: self.now + delay,
            message,
        });
    }

    /// Delivers the due messages. Like TCP, it retries for a while during a partition.
    fn deliver(&mut self) {
        for mut envelope in std::mem::take(&mut self.in_flight) {
            let Envelope { from, to, due, .. } = envelope;
            if self.now < due {
                self.in_flight.push(envelope);
            } else if self.is_open(from, to) {
                match envelope.message {
                    Message::Instruction {
                        session,
                        alloc,
                        instruction,
                    } => self.receive_instruction(to, session, alloc, instruction),
                    Message::Report { session, report } => self.receive_report(session, report),
                    Message::Ack(ack) => self.receive_ack(to, ack),
                    Message::Proposal { version, change } => self.apply(version, change),
                }
            } else if self.rng.chance(70.0) {
                envelope.due += self.rng.range(1..3 * SECOND);
                self.in_flight.push(envelope);
            }
        }
    }

    fn is_running(&self, address: usize) -> bool {
        address == CONTROL || self.now >= self.hosts[address].until.host
    }

    pub fn is_open(&self, from: usize, to: usize) -> bool {
        let uses_tcp = from != to && from != CONTROL && to != CONTROL;
        let lacks_tcp = |host: usize| self.now < self.hosts[host].until.tcp;
        self.now >= self.cut_until[from][to]
            && self.is_running(to)
            && !(uses_tcp && (lacks_tcp(from) || lacks_tcp(to)))
    }

    pub fn has_hung(&self, host: usize) -> bool {
        self.now < self.hosts[host].until.hang
    }

    /// Returns what the tunnel probes of the host without an instance have found.
    pub fn isolated(&self, pair: &Pair) -> Option<Isolated> {
        let (primary, standby) = (host_of(pair.primary.node), host_of(pair.standby?.node));
        let is_reported = |host: &Host| {
            (host.tcp_cut_at + TUNNEL_REPORT_DELAY..host.until.tcp).contains(&self.now)
        };
        let found = match [primary, standby].map(|host| is_reported(&self.hosts[host])) {
            [true, false] => Isolated::Primary,
            [false, true] => Isolated::Standby,
            _ => Isolated::Neither,
        };
        self.is_running(HOSTS - primary - standby).then_some(found)
    }

    pub fn connects(&self, from: usize, to: usize) -> bool {
        self.is_open(from, to) && self.is_open(to, from)
    }

    pub fn follows(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    /// Returns a number above all earlier ones, for log indexes, WAL records and connections.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn reach(&mut self, situation: &'static str) {
        self.reached.insert(situation);
    }

    pub fn log(&mut self, text: String) {
        self.trace.push(format!(
            "{}.{} {text}",
            self.now / SECOND,
            self.now % SECOND
        ));
    }
}
