//! A model of `control-plane/src/leader/standby.rs`, and of the commands that it proposes.

use std::time::Duration;

use optimus_common::Timestamp;
use optimus_core::standby::{Action, Conditions, Monitor, Report, Role};
use optimus_core::state::{HandoverCause, Pair, PairChange, PairPhase, Transition};

use super::Rule;
use super::world::{CONTROL, Cluster, HOSTS, Message, SECOND, Tick, World, host_of, node_id};

const ROLES: [Role; 2] = [Role::Primary, Role::Standby];

pub struct Leader {
    pub view: Cluster,
    /// A deposed leader works on its outdated view until this time.
    pub deposed_until: Option<Tick>,
    monitor: Monitor,
    polls: [Poll; 2],
    idle_sessions: [Option<u64>; HOSTS],
    next_proposal: Tick,
}

#[derive(Clone, Copy)]
enum Poll {
    Due,
    InFlight {
        session: u64,
        host: usize,
        requested_at: Tick,
        deadline: Tick,
    },
    EndedAt(Tick),
}

pub fn time(tick: Tick) -> Duration {
    Duration::from_millis(tick * 1000 / SECOND)
}

impl Leader {
    fn new(view: &Cluster, now: Tick) -> Self {
        Leader {
            view: view.clone(),
            deposed_until: None,
            monitor: Monitor::new(&view.pair, time(now)),
            polls: [Poll::Due; 2],
            idle_sessions: [None; HOSTS],
            next_proposal: 0,
        }
    }

    fn refresh(&mut self, cluster: &Cluster, now: Tick) {
        if self.view.pair.version != cluster.pair.version || self.view.allocs != cluster.allocs {
            *self = Leader {
                idle_sessions: self.idle_sessions,
                ..Leader::new(cluster, now)
            };
        }
        self.view.clone_from(cluster);
    }
}

impl World {
    pub fn step_leaders(&mut self) {
        let mut leaders = std::mem::take(&mut self.leaders);
        leaders.retain(|leader| leader.deposed_until.is_none_or(|end| self.now < end));
        if self.now >= self.leaderless_until {
            let pair = &self.cluster.pair;
            if pair.phase == PairPhase::Alone && pair.standby.is_none() {
                self.move_standby();
            }
            match leaders
                .iter_mut()
                .find(|leader| leader.deposed_until.is_none())
            {
                Some(leader) => leader.refresh(&self.cluster, self.now),
                None => leaders.push(Leader::new(&self.cluster, self.now)),
            }
        }
        for leader in &mut leaders {
            self.propose(leader);
            for role in ROLES {
                self.poll(leader, role);
            }
            let is_probe_due = self.now.is_multiple_of(SECOND / 2)
                && leader.monitor.suspects_primary(time(self.now));
            if is_probe_due && self.connects(CONTROL, host_of(leader.view.pair.primary.node)) {
                leader.monitor.observe_agent(time(self.now));
            }
        }
        self.leaders = leaders;
    }

    fn propose(&mut self, leader: &mut Leader) {
        if self.now < leader.next_proposal {
            return;
        }
        let pair = &leader.view.pair;
        let now = time(self.now);
        let conditions = Conditions {
            isolated: self.isolated(pair),
            ..Conditions::default()
        };
        let decide = |pair: &Pair| leader.monitor.decide(pair, conditions, now);
        let mut transition = decide(pair);
        if !self.follows(Rule::PromoteOnlyInSync) && pair.phase == PairPhase::Alone {
            let assumed = Pair {
                phase: PairPhase::InSync,
                ..pair.clone()
            };
            transition = decide(&assumed)
                .filter(|step| matches!(step, Transition::Promote { .. }))
                .or(transition);
        }
        let mut health = leader.monitor.health(pair, conditions, now);
        // Only a forced promotion reads this, and none is modelled.
        health.primary_unreachable = false;
        let health = (health != pair.health).then_some(PairChange::Health(health));
        for change in health
            .into_iter()
            .chain(transition.map(PairChange::Transition))
        {
            leader.next_proposal = self.now + SECOND;
            let proposal = Message::Proposal {
                version: pair.version,
                change,
            };
            // Raft would reject most proposals of a deposed leader. The protocol must not depend on that.
            if leader.deposed_until.is_some() {
                let delay = self.rng.range(1..8 * SECOND);
                self.send_after(delay, CONTROL, CONTROL, proposal);
            } else {
                self.send(CONTROL, CONTROL, proposal);
            }
        }
    }

    fn poll(&mut self, leader: &mut Leader, role: Role) -> Option<()> {
        let pair = &leader.view.pair;
        let now = time(self.now);
        let poll = &mut leader.polls[role as usize];
        match *poll {
            Poll::InFlight { deadline, .. } => {
                if self.now >= deadline {
                    *poll = Poll::EndedAt(self.now);
                }
                return None;
            }
            Poll::EndedAt(at) if now < time(at) + leader.monitor.poll_interval(pair, now) => {
                return None;
            }
            Poll::EndedAt(_) | Poll::Due => {}
        }
        let host = host_of(pair.instance(role)?.node);
        let alloc = leader.view.allocs[host]?;
        let mut instruction = pair.instruction(role)?;
        instruction.probe = role == Role::Standby && leader.monitor.wants_probe(pair, now);
        let idle = leader.idle_sessions[host].take();
        let timeout = match (idle, instruction.action) {
            (Some(_), Action::Follow) if instruction.probe => 3 * SECOND,
            (Some(_), Action::Follow) => SECOND,
            _ => 5 * SECOND,
        };
        let session = idle.unwrap_or_else(|| self.next_id());
        *poll = Poll::InFlight {
            session,
            host,
            requested_at: self.now,
            deadline: self.now + timeout,
        };
        self.send(
            CONTROL,
            host,
            Message::Instruction {
                session,
                alloc,
                instruction,
            },
        );
        Some(())
    }

    pub fn receive_report(&mut self, id: u64, mut report: Report) {
        for leader in &mut self.leaders {
            for role in ROLES {
                if let Poll::InFlight {
                    session,
                    host,
                    requested_at,
                    ..
                } = leader.polls[role as usize]
                    && session == id
                {
                    let pair = &leader.view.pair;
                    match self.removed {
                        Some(Rule::CurrentReports) if pair.phase != PairPhase::Recovering => {
                            report.version = pair.version
                        }
                        Some(Rule::FindAwaitedCopy) => report.awaits = None,
                        _ => {}
                    }
                    leader.polls[role as usize] = Poll::EndedAt(self.now);
                    leader.idle_sessions[host] = Some(session);
                    return leader.monitor.observe(
                        pair,
                        role,
                        report,
                        time(requested_at),
                        time(self.now),
                    );
                }
            }
        }
    }

    /// Builds the standby on a host without an instance, if the phase allows it.
    pub fn move_standby(&mut self) {
        if let Some(host) = self.cluster.allocs.iter().position(Option::is_none) {
            self.transition(
                self.cluster.pair.version,
                Transition::Rebuild {
                    node: node_id(host),
                },
            );
        }
    }

    pub fn apply(&mut self, version: u64, change: PairChange) {
        let pair = &mut self.cluster.pair;
        match change {
            PairChange::Transition(transition) => self.transition(version, transition),
            PairChange::Health(health) if version == pair.version => pair.health = health,
            _ => {}
        }
    }

    fn transition(&mut self, mut version: u64, transition: Transition) {
        let mut old = self.cluster.pair.clone();
        match (self.removed, old.phase, transition) {
            (Some(Rule::CompareAndSet), ..) => version = old.version,
            (Some(Rule::PromoteOnlyInSync), PairPhase::Alone, Transition::Promote { .. }) => {
                old.phase = PairPhase::InSync
            }
            _ => {}
        }
        let Some(pair) = old.after(version, transition, self.next_id(), Timestamp(0)) else {
            return self.reach(match (old.phase, transition) {
                (PairPhase::Alone | PairPhase::Syncing, Transition::Synced { .. }) => {
                    "late in-sync proposal"
                }
                (PairPhase::Alone, Transition::Promote { .. })
                | (PairPhase::Promoting, Transition::Detach)
                    if version >= old.epoch =>
                {
                    "detach races with promotion"
                }
                _ => "late proposal",
            });
        };
        self.log(format!(
            "{transition:?}: {:?} at version {}",
            pair.phase, pair.version
        ));
        self.record_coverage(transition);
        self.snapshots.push(self.cluster.clone());
        for (host, alloc) in self.cluster.allocs.into_iter().enumerate() {
            let is_member = ROLES
                .iter()
                .filter_map(|role| pair.instance(*role))
                .any(|instance| host_of(instance.node) == host);
            let alloc = alloc.unwrap_or(pair.version);
            self.cluster.allocs[host] = is_member.then_some(alloc);
        }
        self.cluster.pair = pair;
        self.changed_at = self.now;
    }

    fn record_coverage(&mut self, transition: Transition) {
        let has_three_servers = self.hosts.iter().all(|host| host.server.is_some());
        let is_in_sync = self.cluster.pair.phase == PairPhase::InSync;
        self.reach(match transition {
            Transition::Promote {
                cause: HandoverCause::Switchover,
                ..
            } if is_in_sync => "switchover without the primary",
            Transition::Promote {
                cause: HandoverCause::Switchover,
                ..
            } => "switchover",
            Transition::Promote { .. } => "failover",
            Transition::Detach => "detach",
            Transition::Reinstate => "reinstatement",
            Transition::CancelSwitchover => "cancelled switchover",
            Transition::Recovered { swap: true, .. } => "recovery with swapped roles",
            Transition::Recovered { .. } => "recovery",
            Transition::Synced { .. } if has_three_servers => "replaced standby still runs",
            _ => return,
        });
    }
}
