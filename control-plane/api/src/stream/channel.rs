//! The named channels that a stream can subscribe to.

use std::fmt;
use std::str::FromStr;

use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::state::State;
use optimus_core::state_diff::ChangedObject;

use crate::auth::{Permission, Scope};
use crate::problem::ApiError;

/// Maximum length of a channel name.
const CHANNEL_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Channel {
    /// A summary of the whole cluster in one object.
    Fleet,
    /// One row per workload, optionally limited to a project or one of its environments.
    Services {
        project: Option<Name>,
        environment: Option<Name>,
    },
    /// Full details of one workload and its replicas.
    Service(WorkloadKey),
    Deployment(DeploymentId),
    Nodes,
    /// Cluster events, in order, each delivered once.
    Events,
    /// Resource usage of nodes.
    NodeMetrics,
    /// Resource usage of a workload's replicas.
    Metrics(WorkloadKey),
    /// Logs of a workload's replicas.
    Logs(WorkloadKey),
}

impl Channel {
    pub fn permission(&self) -> Permission {
        match self {
            Channel::Fleet
            | Channel::Services { .. }
            | Channel::Service(_)
            | Channel::Deployment(_)
            | Channel::Metrics(_) => Permission::View,
            Channel::Nodes | Channel::NodeMetrics => Permission::Nodes,
            Channel::Events => Permission::Events,
            Channel::Logs(_) => Permission::Logs,
        }
    }

    /// Returns the scope in which the permission is required. Cluster-wide channels require cluster-wide permission.
    pub fn scope(&self, state: &State) -> Option<Scope> {
        Some(match self {
            Channel::Fleet | Channel::Nodes | Channel::NodeMetrics | Channel::Events => {
                Scope::Everything
            }
            Channel::Services {
                project,
                environment,
            } => Scope::new(project.clone(), environment.clone())?,
            Channel::Service(key) | Channel::Metrics(key) | Channel::Logs(key) => {
                Scope::for_workload(key)
            }
            Channel::Deployment(id) => Scope::for_workload(&state.deployments.get(id)?.key),
        })
    }

    /// Returns whether this is a metrics channel. Only its latest frame matters, and missed frames are not replayed.
    pub fn is_metrics(&self) -> bool {
        matches!(self, Channel::NodeMetrics | Channel::Metrics(_))
    }

    /// Returns whether the change is visible on this channel.
    pub fn includes(&self, changed: &ChangedObject) -> bool {
        match (self, changed) {
            (
                Channel::Services {
                    project,
                    environment,
                },
                ChangedObject::Workload(key),
            ) => {
                project.as_ref().is_none_or(|name| *name == key.project)
                    && environment
                        .as_ref()
                        .is_none_or(|name| *name == key.environment)
            }
            (
                Channel::Service(ours),
                ChangedObject::Workload(key) | ChangedObject::Replica(key, _),
            ) => ours == key,
            (Channel::Deployment(ours), ChangedObject::Deployment(id)) => ours == id,
            (Channel::Nodes, ChangedObject::Node(_)) => true,
            _ => false,
        }
    }

    /// Returns the channels on which the change is visible.
    pub fn affected_by(changed: &ChangedObject) -> Vec<Channel> {
        match changed {
            ChangedObject::Workload(key) => {
                let project = Some(key.project.clone());
                vec![
                    Channel::Services {
                        project: None,
                        environment: None,
                    },
                    Channel::Services {
                        project: project.clone(),
                        environment: None,
                    },
                    Channel::Services {
                        project,
                        environment: Some(key.environment.clone()),
                    },
                    Channel::Service(key.clone()),
                ]
            }
            ChangedObject::Replica(key, _) => vec![Channel::Service(key.clone())],
            ChangedObject::Deployment(id) => vec![Channel::Deployment(*id)],
            ChangedObject::Node(_) => vec![Channel::Nodes],
        }
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Channel::Fleet => f.write_str("fleet"),
            Channel::Services { project: None, .. } => f.write_str("services"),
            Channel::Services {
                project: Some(project),
                environment: None,
            } => write!(f, "services/{project}"),
            Channel::Services {
                project: Some(project),
                environment: Some(environment),
            } => write!(f, "services/{project}/{environment}"),
            Channel::Service(key) => write!(f, "service/{key}"),
            Channel::Deployment(id) => write!(f, "deployment/{id}"),
            Channel::Nodes => f.write_str("nodes"),
            Channel::Events => f.write_str("events"),
            Channel::NodeMetrics => f.write_str("metrics/nodes"),
            Channel::Metrics(key) => write!(f, "metrics/{key}"),
            Channel::Logs(key) => write!(f, "logs/{key}"),
        }
    }
}

impl FromStr for Channel {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let unknown = || {
            let truncated: String = text.chars().take(80).collect();
            ApiError::not_found(format!("unknown channel `{truncated}`")).hint(
                "channels are fleet, services, services/PROJECT, services/PROJECT/ENV, service/PROJECT/ENV/NAME, deployment/ID, \
                 nodes, events, metrics/nodes, metrics/PROJECT/ENV/NAME and logs/PROJECT/ENV/NAME",
            )
        };
        let name = |text: &str| Name::new(text).map_err(|_| unknown());
        let key = |project, environment, workload| {
            Ok::<_, ApiError>(WorkloadKey {
                project: name(project)?,
                environment: name(environment)?,
                workload: name(workload)?,
            })
        };
        if text.len() > CHANNEL_MAX {
            return Err(unknown());
        }
        Ok(match text.split('/').collect::<Vec<_>>()[..] {
            ["fleet"] => Channel::Fleet,
            ["services"] => Channel::Services {
                project: None,
                environment: None,
            },
            ["services", project] => Channel::Services {
                project: Some(name(project)?),
                environment: None,
            },
            ["services", project, environment] => Channel::Services {
                project: Some(name(project)?),
                environment: Some(name(environment)?),
            },
            ["service", project, environment, workload] => {
                Channel::Service(key(project, environment, workload)?)
            }
            ["deployment", id] => Channel::Deployment(id.parse().map_err(|_| unknown())?),
            ["nodes"] => Channel::Nodes,
            ["events"] => Channel::Events,
            ["metrics", "nodes"] => Channel::NodeMetrics,
            ["metrics", project, environment, workload] => {
                Channel::Metrics(key(project, environment, workload)?)
            }
            ["logs", project, environment, workload] => {
                Channel::Logs(key(project, environment, workload)?)
            }
            _ => return Err(unknown()),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn channel_names_round_trip() {
        for text in [
            "fleet",
            "services",
            "services/shop",
            "services/shop/prod",
            "service/shop/prod/web",
            "deployment/018f0000-0000-7000-8000-000000000000",
            "nodes",
            "events",
            "metrics/nodes",
            "metrics/shop/prod/web",
            "logs/shop/prod/web",
        ] {
            assert_eq!(text.parse::<Channel>().unwrap().to_string(), text);
        }
        for bad in [
            "",
            "service",
            "service/shop",
            "services/shop/prod/web",
            "nodes/",
            "Fleet",
            "logs/../../x",
            "deployment/x",
        ] {
            assert!(bad.parse::<Channel>().is_err(), "{bad}");
        }
    }

    #[test]
    fn affected_channels_include_the_change() {
        let name = |text: &str| Name::new(text).unwrap();
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("web"),
        };
        for changed in [
            ChangedObject::Workload(key.clone()),
            ChangedObject::Replica(key, optimus_common::AllocId(uuid::Uuid::nil())),
        ] {
            let affected = Channel::affected_by(&changed);
            assert!(
                !affected.is_empty() && affected.iter().all(|channel| channel.includes(&changed))
            );
        }
    }
}
