//! Fault injection: the nemesis, driven by the seed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_control_plane::cluster::membership::VOTERS_MAX;
use optimus_core::state::Command;
use optimus_raft::Role;
use optimus_test_support::disk::Crash;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::entropy::Rng;
use crate::invariants::Event;
use crate::world::World;
use crate::world::agents::call_server;
use crate::world::server::Server;

/// Time the administrator waits for a response.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Injects faults until `end`.
pub struct Nemesis {
    pub world: Arc<World>,
    pub rng: Rng,
    /// Client that adds and removes servers.
    pub admin: Client,
    /// Whether a disk has been corrupted. This happens at most once per run: two corrupt disks out of three can lose
    /// the quorum, which nothing survives.
    pub damaged: bool,
    /// The server most recently asked to leave.
    pub leaving: Option<u64>,
}

impl Nemesis {
    /// Runs until `end`.
    pub async fn run(mut self, end: Instant) {
        while Instant::now() < end {
            sleep(Duration::from_millis(self.rng.range(50..900))).await;
            self.step().await;
        }
    }

    fn crash_mode(&mut self, pending: usize) -> Crash {
        match self.rng.range(0..4) {
            0 => Crash::LoseAll,
            1 => Crash::KeepAll,
            2 => Crash::Prefix {
                keep: self.rng.range(0..pending as u64 + 1) as usize,
                tear: self.rng.chance(50.0),
            },
            _ => Crash::Scattered {
                seed: self.rng.u64(),
            },
        }
    }

    fn pick(&mut self, predicate: impl Fn(&Server) -> bool) -> Option<Arc<Server>> {
        let candidates: Vec<_> = self
            .world
            .servers()
            .into_iter()
            .filter(|s| predicate(s))
            .collect();
        self.rng.pick(&candidates).cloned()
    }

    /// Picks a running server, with a bias towards the leader, where faults hurt most.
    fn leader_or_any(&mut self) -> Option<Arc<Server>> {
        let leader = self.rng.chance(40.0);
        let found = if leader {
            self.pick(|s| {
                s.process()
                    .is_some_and(|p| p.node.status().role == Role::Leader)
            })
        } else {
            None
        };
        found.or_else(|| self.pick(Server::is_up))
    }

    async fn step(&mut self) {
        let down = self.world.servers().iter().filter(|s| !s.is_up()).count();
        // Keep most servers up most of the time, or nothing else would be tested.
        if down > 0 && self.rng.chance(35.0) {
            return self.restart();
        }
        match self.rng.range(0..100) {
            0..22 => self.crash(),
            22..30 => self.restart(),
            30..32 => self.blackout(),
            32..41 => self.partition(),
            41..46 => self.cut_random_links(),
            46..51 => self.isolate_leader(),
            51..58 => {
                self.world.net.restore_links();
                self.world.log("network mended");
            }
            58..66 => self.pause(),
            66..71 => self.disk_fault(),
            71..73 => self.corrupt_disk(),
            73..80 => self.jump_clock(),
            80..88 => self.change_membership().await,
            88..92 => self.power_cycle_host(),
            92..96 => self.isolate_host(),
            96..97 => self.snapshot().await,
            _ => self.transfer_leadership().await,
        }
    }

    /// Crashes a server now, after a random number of steps, or during one of its next writes.
    fn crash(&mut self) {
        let up = self.world.servers().iter().filter(|s| s.is_up()).count();
        let all = self.world.servers().len();
        if up * 2 <= all + 1 && !self.rng.chance(15.0) {
            return;
        }
        let Some(server) = self.leader_or_any() else {
            return;
        };
        let Some(hooks) = server.hooks() else { return };
        let mode = self.crash_mode(server.disk.pending());
        match self.rng.range(0..3) {
            0 => {
                self.world.fault("crash", format!("s{}", server.id));
                hooks.kill(&self.world, mode, "crashes");
            }
            1 => {
                let steps = self.rng.range(1..400);
                self.world
                    .fault("crash at a step", format!("s{} in {steps}", server.id));
                hooks.crash_after(steps, mode);
            }
            _ => {
                let writes = self.rng.range(0..40);
                self.world
                    .fault("crash at a write", format!("s{} in {writes}", server.id));
                server.expect_failure();
                hooks.on_power_loss(mode);
                server.disk.power_off_after(writes);
            }
        }
    }

    fn restart(&mut self) {
        if let Some(server) = self.pick(|s| !s.is_up() && !s.has_refused_to_start()) {
            server.start(&self.world);
        }
    }

    /// All servers lose power at once.
    fn blackout(&mut self) {
        self.world.fault("blackout", "");
        for server in self.world.servers() {
            if let Some(hooks) = server.hooks() {
                let mode = self.crash_mode(server.disk.pending());
                hooks.kill(&self.world, mode, "loses power with all others");
            }
        }
        self.world
            .servers()
            .iter()
            .filter(|s| !s.has_refused_to_start())
            .for_each(|s| s.start(&self.world));
    }

    fn partition(&mut self) {
        let servers: Vec<u64> = self.world.servers().iter().map(|s| s.id).collect();
        self.world.net.restore_links();
        let one_way = self.rng.chance(30.0);
        let side: BTreeSet<u64> = servers
            .iter()
            .copied()
            .filter(|_| self.rng.chance(50.0))
            .collect();
        for a in servers.iter().filter(|id| side.contains(id)) {
            for b in servers.iter().filter(|id| !side.contains(id)) {
                self.world.net.cut(*a, *b);
                if !one_way {
                    self.world.net.cut(*b, *a);
                }
            }
        }
        if !side.is_empty() && side.len() < servers.len() {
            self.world.fault(
                if one_way {
                    "one-way partition"
                } else {
                    "partition"
                },
                format!("{side:?}"),
            );
        }
    }

    /// Cuts individual links in one direction each, so that reachability is not a simple partition.
    fn cut_random_links(&mut self) {
        let servers: Vec<u64> = self.world.servers().iter().map(|s| s.id).collect();
        self.world.net.restore_links();
        let percent = self.rng.range(10..50) as f64;
        let mut cut = Vec::new();
        for a in &servers {
            for b in servers.iter().filter(|b| *b != a) {
                if self.rng.chance(percent) {
                    self.world.net.cut(*a, *b);
                    cut.push((*a, *b));
                }
            }
        }
        if !cut.is_empty() {
            self.world.fault("odd wires", format!("{cut:?}"));
        }
    }

    /// Isolates the leader briefly. It keeps receiving client requests, and then meets its successor.
    fn isolate_leader(&mut self) {
        let Some(leader) = leader(&self.world) else {
            return;
        };
        let others: Vec<u64> = self
            .world
            .servers()
            .iter()
            .map(|s| s.id)
            .filter(|id| *id != leader.id)
            .collect();
        if others.is_empty() {
            return;
        }
        let ms = self.rng.range(100..2500);
        self.world
            .fault("leader cut off", format!("s{} for {ms} ms", leader.id));
        for other in others {
            self.world.net.cut(leader.id, other);
            self.world.net.cut(other, leader.id);
        }
        let world = self.world.clone();
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            world.net.restore_links();
        });
    }

    /// Freezes a server, as SIGSTOP or a suspended machine does.
    fn pause(&mut self) {
        let Some(server) = self.leader_or_any() else {
            return;
        };
        let Some(hooks) = server.hooks() else { return };
        let ms = self.rng.range(50..3000);
        self.world
            .fault("pause", format!("s{} for {ms} ms", server.id));
        hooks.pause(true);
        let world = self.world.clone();
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            hooks.pause(false);
            world.log(format!("s{} runs on", server.id));
        });
    }

    fn disk_fault(&mut self) {
        let Some(server) = self.pick(Server::is_up) else {
            return;
        };
        server.expect_failure();
        if self.rng.chance(50.0) {
            let nth = self.rng.range(1..10);
            self.world.fault(
                "failed flush",
                format!("s{} at its {nth}. flush", server.id),
            );
            server.disk.fail_sync(nth);
        } else {
            self.world.fault("disk full", format!("s{}", server.id));
            server.disk.set_capacity(Some(0));
            let world = self.world.clone();
            let ms = self.rng.range(100..3000);
            tokio::spawn(async move {
                sleep(Duration::from_millis(ms)).await;
                server.disk.set_capacity(None);
                world.log(format!("s{} has room again", server.id));
            });
        }
    }

    /// Flips one bit on a stopped server's disk. The server must refuse to start, and is then replaced.
    fn corrupt_disk(&mut self) {
        let voters = voters(&self.world).unwrap_or_default();
        if self.damaged
            || self.is_any_server_leaving()
            || voters.len() < 3
            || self.world.servers().iter().any(|s| !s.is_up())
        {
            return;
        }
        let Some(server) = self.pick(|s| voters.contains(&s.id)) else {
            return;
        };
        let names: Vec<String> = server.disk.list().unwrap_or_default();
        let Some(name) = self.rng.pick(&names).cloned() else {
            return;
        };
        let length = server.disk.open(&name).and_then(|f| f.len()).unwrap_or(0);
        if length == 0 {
            return;
        }
        if let Some(hooks) = server.hooks() {
            hooks.kill(&self.world, Crash::KeepAll, "is stopped");
        }
        let at = self.rng.range(0..length);
        let bit = self.rng.range(0..8);
        if server.disk.corrupt(&name, at, 1 << bit).is_ok() {
            self.damaged = true;
            self.world.fault(
                "damaged record",
                format!("s{} {name} byte {at} of {length}, bit {bit}", server.id),
            );
            self.world.observe(&Event::Damaged { server: server.id });
            server.start(&self.world);
        }
    }

    fn jump_clock(&mut self) {
        let Some(server) = self.pick(|_| true) else {
            return;
        };
        let jump_ms = match self.rng.range(0..3) {
            0 => self.rng.range(0..2_000) as i64 - 1_000,
            1 => self.rng.range(0..60_000) as i64 - 30_000,
            _ => self.rng.range(0..7_200_000) as i64 - 3_600_000,
        };
        self.world
            .fault("clock jump", format!("s{} by {jump_ms} ms", server.id));
        server.clock.jump(jump_ms);
    }

    fn power_cycle_host(&mut self) {
        let hosts = self.world.hosts();
        if let Some(host) = self.rng.pick(&hosts) {
            self.world.fault("host power cycle", &host.name);
            host.power_cycle(&self.world);
        }
    }

    fn isolate_host(&mut self) {
        let hosts = self.world.hosts();
        let Some(host) = self.rng.pick(&hosts).cloned() else {
            return;
        };
        let ms = self.rng.range(500..9000);
        self.world
            .fault("agent cut off", format!("{} for {ms} ms", host.name));
        host.cut_off(true);
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            host.cut_off(false);
        });
    }

    async fn snapshot(&mut self) {
        if let Some(process) = self.pick(Server::is_up).and_then(|s| s.process()) {
            self.world
                .log(format!("s{} is asked for a snapshot", process.node.id()));
            let _ = tokio::time::timeout(Duration::from_millis(1), process.node.trigger_snapshot())
                .await;
        }
    }

    /// Asks the leader to transfer leadership, to a specific server or to any.
    async fn transfer_leadership(&mut self) {
        let Some(leader) = leader(&self.world) else {
            return;
        };
        let ids: Vec<u64> = voters(&self.world)
            .unwrap_or_default()
            .into_iter()
            .filter(|id| *id != leader.id)
            .collect();
        let to = if self.rng.chance(50.0) {
            None
        } else {
            self.rng.pick(&ids).copied()
        };
        self.world
            .fault("leader transfer", format!("from s{} to {to:?}", leader.id));
        let done = call_server(&self.world, &leader, ADMIN_TIMEOUT, move |p| async move {
            p.node.transfer_leader(to).await.is_ok()
        })
        .await;
        self.world.log(format!(
            "transfer: {}",
            if done == Some(true) {
                "done"
            } else {
                "not done"
            }
        ));
    }

    /// Returns whether a server is leaving. Losing another one then could cost the quorum permanently.
    fn is_any_server_leaving(&self) -> bool {
        self.world.newest(|state| {
            state
                .servers
                .values()
                .any(|row| row.leaving || self.leaving == Some(row.id))
        }) != Some(false)
    }

    /// Adds or removes a server, as an administrator would. The leader does the rest.
    async fn change_membership(&mut self) {
        let servers = self.world.start_admitted();
        // Repeat the removal, which may not have reached any server yet.
        if let Some(id) = self.leaving.filter(|id| servers.contains(id)) {
            self.admin
                .send(Command::RemoveServer { id }, ADMIN_TIMEOUT)
                .await;
            return;
        }
        let Some(voters) = voters(&self.world) else {
            return;
        };
        if servers.len() <= VOTERS_MAX && (voters.len() < 3 || self.rng.chance(50.0)) {
            self.world
                .fault("server added", format!("voters {voters:?}"));
            let join = self.admin.join();
            self.admin.send(join, ADMIN_TIMEOUT).await;
            self.world.start_admitted();
        } else if voters.len() >= 3 && !self.is_any_server_leaving() {
            // If a server is permanently broken, no other server may leave.
            let broken = self.world.checks(|c| {
                servers
                    .iter()
                    .copied()
                    .find(|id| c.model.server(*id).damaged)
            });
            let ids: Vec<u64> = voters.into_iter().collect();
            let Some(id) = broken.or_else(|| self.rng.pick(&ids).copied()) else {
                return;
            };
            self.world
                .fault("server removed", format!("s{id}, voters {ids:?}"));
            self.leaving = Some(id);
            self.admin
                .send(Command::RemoveServer { id }, ADMIN_TIMEOUT)
                .await;
        }
    }
}

/// Returns the server that considers itself leader in the highest term.
pub fn leader(world: &World) -> Option<Arc<Server>> {
    let leads = |s: &Arc<Server>| {
        let status = s.process()?.node.status();
        (status.role == Role::Leader).then(|| (status.term, s.clone()))
    };
    world
        .servers()
        .iter()
        .filter_map(leads)
        .max_by_key(|(term, _)| *term)
        .map(|(_, server)| server)
}

/// Returns the voters, or `None` if there is no leader or a membership change is in progress.
pub fn voters(world: &World) -> Option<BTreeSet<u64>> {
    let leader = leader(world)?;
    world.checks(|c| c.model.voters(leader.id).cloned())
}
