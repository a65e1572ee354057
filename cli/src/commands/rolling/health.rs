//! Decides whether the cluster can spare a host.

use optimus_api_types::v1::{ClusterView, Database, FleetSummary, Node, NodePhase, ServerRole};

use super::{get, list};
use crate::client::Session;
use crate::ui::error::Failure;

/// A server that lags by more log entries has not caught up.
const LAG_MAX: u64 = 100;

pub struct Health {
    view: ClusterView,
    nodes: Vec<Node>,
    databases: Vec<Database>,
    fleet: FleetSummary,
}

impl Health {
    pub async fn read(session: &Session) -> Result<Self, Failure> {
        Ok(Health {
            view: get(session, "/v1/cluster").await?,
            nodes: list(session, "/v1/nodes").await?,
            databases: list(session, "/v1/databases").await?,
            fleet: get(session, "/v1/fleet/summary").await?,
        })
    }

    /// Returns the first reason not to take a host away now.
    pub fn obstacle(&self, allow_unready: bool) -> Option<String> {
        let unready = || {
            let reason = self.unready().filter(|_| !allow_unready)?;
            Some(format!("{reason} (--allow-unready skips this check)"))
        };
        self.missing_member().or_else(unready)
    }

    fn missing_member(&self) -> Option<String> {
        if self.view.leader.is_none() {
            return Some("there is no leader".to_owned());
        }
        for server in &self.view.servers {
            let has_caught_up = server.behind.is_some_and(|lag| lag <= LAG_MAX);
            let fault = match server.role {
                ServerRole::Leader => continue,
                _ if !server.alive => "is unreachable",
                ServerRole::Joining | ServerRole::Leaving => "is joining or leaving",
                _ if !has_caught_up => "has not caught up",
                _ => continue,
            };
            return Some(format!("server {} {fault}", server.id));
        }
        let down = self.nodes.iter().find(|n| n.phase == NodePhase::Down)?;
        Some(format!("node {} is down", down.name))
    }

    fn unready(&self) -> Option<String> {
        for database in &self.databases {
            let replication = database.replication.as_ref();
            if replication.is_some_and(|replication| !replication.failover_safe) {
                return Some(format!("the standby of {} is not in sync", database.key));
            }
        }
        let fleet = &self.fleet;
        let mut troubled = fleet.unhealthy.iter();
        if let Some(workload) = troubled.find(|w| w.replicas_ready < w.replicas_desired) {
            return Some(format!(
                "{} has {} of {} replicas ready",
                workload.key, workload.replicas_ready, workload.replicas_desired
            ));
        }
        if fleet.deployments_running > 0 {
            return Some("a deployment is in progress".to_owned());
        }
        let (ready, wanted) = (fleet.replicas_ready, fleet.replicas_desired);
        (ready < wanted).then(|| format!("{ready} of {wanted} replicas are ready"))
    }
}
