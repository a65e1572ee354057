//! Assesses a database with a standby for users: whether a failover is safe, and which changes of roles they may request.

use optimus_common::WorkloadKey;
use optimus_common::protocol::Phase;

use crate::standby::{self, Role};
use crate::state::{HandoverCause, Pair, PairPhase, PairRequest, State, Transition};

/// Number of servers that keep a quorum when any one host is lost.
const SERVERS_MIN: usize = 3;

pub const ASYNC_COMMITS: &str = "a database or role has a `synchronous_commit` that does not wait for the standby, so a failover can lose its last commits";
pub const UNLOGGED_TABLES: &str =
    "unlogged tables are not replicated, so a switchover or a failover will empty them";

pub const UNSYNCED_SLOTS: &str =
    "the standby lacks a logical replication slot, so a switchover or a failover will lose it";

/// The pair of a database that should be running.
#[derive(Clone, Copy)]
pub struct Replication<'a> {
    state: &'a State,
    key: &'a WorkloadKey,
    pub pair: &'a Pair,
}

impl<'a> Replication<'a> {
    pub fn of(state: &'a State, key: &'a WorkloadKey) -> Option<Self> {
        let pair = state.pair(key).filter(|_| standby::is_active(state, key))?;
        Some(Replication { state, key, pair })
    }

    pub fn primary_node(&self) -> String {
        self.state.volume_node_name(self.pair.primary.node)
    }

    pub fn standby_node(&self) -> Option<String> {
        Some(self.state.volume_node_name(self.pair.standby?.node))
    }

    /// Returns the name of the standby's node, or why no standby runs.
    pub fn running_standby(&self) -> Result<String, String> {
        let instance = self.pair.standby.ok_or("no standby has been placed")?;
        let name = self.state.volume_node_name(instance.node);
        let is_running = standby::alloc_of(self.state, self.key, Role::Standby)
            .is_some_and(|alloc| alloc.phase() == Phase::Running);
        match self.state.nodes.get(&instance.node) {
            None => Err("the standby's node was removed".to_owned()),
            Some(node) if !node.up => Err(format!("the standby's node {name} is down")),
            Some(_) if !is_running => Err(format!("the standby on {name} is not running")),
            Some(_) => Ok(name),
        }
    }

    /// Returns why the standby could not take over now without losing a commit.
    pub fn why_unsafe(&self) -> Option<String> {
        let pair = self.pair;
        Some(match (pair.phase, self.running_standby(), &pair.health.standby_error) {
            (PairPhase::Starting, ..) => "the primary is starting".to_owned(),
            (PairPhase::Recovering, ..) => "the cluster state was restored, and the instances have not confirmed their roles".to_owned(),
            (_, Err(cause), _) => cause,
            (_, Ok(node), Some(error)) => format!("the standby on {node} has failed: {error}"),
            (PairPhase::InSync, ..) => return None,
            (PairPhase::Draining | PairPhase::Promoting, Ok(node), _) => format!("the standby on {node} is being promoted"),
            (PairPhase::Alone, Ok(node), _) if pair.health.primary_unreachable => format!(
                "the standby on {node} is not in sync, and cannot reach the primary; if no other host can, run `optimus db promote {} --force`",
                self.key
            ),
            (PairPhase::Alone | PairPhase::Syncing, Ok(node), _) => format!("the standby on {node} is not in sync"),
        })
    }

    pub fn primary_hosts_server(&self) -> bool {
        let servers = self.state.servers.values();
        servers
            .flat_map(|server| self.state.nodes_of_server(server))
            .any(|node| node.id == self.pair.primary.node)
    }

    /// Describes a control plane that can lose its quorum together with the primary.
    pub fn too_few_servers(&self) -> Option<String> {
        let count = self
            .state
            .servers
            .values()
            .filter(|server| !server.leaving)
            .count()
            .max(1);
        if count >= SERVERS_MIN {
            return None;
        }
        let node = self.primary_node();
        let shortage =
            format!("automatic failover needs {SERVERS_MIN} servers, and the cluster has {count}");
        Some(match self.primary_hosts_server() {
            true => format!(
                "{shortage}; {node} runs both a server and the primary, so the database will not fail over if that host is lost"
            ),
            false => shortage,
        })
    }

    /// Returns why a failover is not safe, or else the limits of its guarantee.
    pub fn concern(&self) -> Option<String> {
        let health = &self.pair.health;
        let concerns = match self.why_unsafe() {
            Some(cause) => vec![Some(cause)],
            None => vec![
                self.too_few_servers(),
                health.has_async_commits.then(|| ASYNC_COMMITS.to_owned()),
                health
                    .has_unlogged_tables
                    .then(|| UNLOGGED_TABLES.to_owned()),
                health.has_unsynced_slots.then(|| UNSYNCED_SLOTS.to_owned()),
            ],
        };
        let outage = health
            .primary_down
            .then(|| format!("the primary on {} is down", self.primary_node()));
        let concerns: Vec<String> = outage
            .into_iter()
            .chain(concerns.into_iter().flatten())
            .collect();
        (!concerns.is_empty()).then(|| concerns.join("; "))
    }

    /// Refuses a switchover that could lose data, or that the reconciler would undo.
    pub fn check_switchover(&self) -> Result<(), String> {
        let Replication { state, key, pair } = *self;
        if let Some(cause) = self.why_unsafe() {
            return Err(cause);
        }
        let deployment = state
            .workload(key)
            .and_then(|row| state.deployments.get(&row.deployment?));
        if deployment.is_some_and(|deployment| !deployment.phase.is_final()) {
            return Err("a deployment of the database is in progress".to_owned());
        }
        let node = pair
            .standby
            .and_then(|standby| state.nodes.get(&standby.node));
        if let Some(node) = node.filter(|node| node.is_draining()) {
            return Err(format!(
                "the standby's node {} is draining",
                node.facts.name
            ));
        }
        match pair.request {
            Some(PairRequest::ReleaseStandby) => {
                Err("the standby is about to be replaced".to_owned())
            }
            Some(PairRequest::Switchover) | None => Ok(()),
        }
    }

    /// Returns the step of a forced promotion. A recovery without a standby can end only with the recorded primary.
    pub fn forced_transition(&self) -> Transition {
        match self.pair.phase {
            PairPhase::Recovering if self.running_standby().is_err() => Transition::Reinstate,
            _ => Transition::Promote {
                cause: HandoverCause::Forced,
                floor: 0,
            },
        }
    }

    /// Returns what a forced promotion would lose, or why it is refused.
    pub fn check_forced_promotion(&self) -> Result<String, String> {
        let pair = self.pair;
        let primary = self.primary_node();
        let is_recovering = pair.phase == PairPhase::Recovering;
        let is_cut_off = pair.phase == PairPhase::Alone && pair.health.primary_unreachable;
        if !pair.health.primary_down && !is_recovering && !is_cut_off {
            return Err(format!(
                "the primary on {primary} is not down; to change the primary without losing data, run `optimus db switchover {}`",
                self.key
            ));
        }
        if self.forced_transition() == Transition::Reinstate {
            return Ok(format!(
                "no standby runs, so the instance on {primary} will be confirmed as the primary; if the database failed over after the restored state was saved, all commits since then will be lost"
            ));
        }
        let standby = self.running_standby()?;
        let is_forced = pair
            .handover
            .is_some_and(|handover| handover.cause == HandoverCause::Forced);
        match pair.phase {
            PairPhase::Promoting if is_forced => {
                return Err(format!(
                    "the standby on {standby} is already being promoted"
                ));
            }
            PairPhase::InSync | PairPhase::Draining | PairPhase::Promoting
                if pair.health.standby_error.is_none() =>
            {
                return Err(format!(
                    "the standby on {standby} is in sync, so it takes over automatically"
                ));
            }
            _ => {}
        }
        let loss = match pair.behind_since.filter(|_| !is_recovering) {
            Some(at) => format!(
                "commits since {at}, when the standby on {standby} fell behind, may be lost"
            ),
            None => format!(
                "all commits that the standby on {standby} has not received will be lost, and the age of its data is unknown"
            ),
        };
        Ok(format!(
            "{loss}; when the old primary on {primary} returns, its data will be saved as diverged-N.tar in its volume"
        ))
    }
}
