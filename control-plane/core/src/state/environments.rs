//! Stored environments. An environment is created by its first deployment or by setting its rules.

use std::sync::Arc;

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::deployments::DeploymentPhase::{Succeeded, Superseded};
use optimus_common::model::pipelines::DEFAULT_PIPELINE_ENVIRONMENT;
use optimus_common::{Name, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Deployment, SecretScope, State, Workload};

/// The names, besides `staging`, that teams give to environments that are not for the public.
const TESTING_ENVIRONMENTS: [&str; 10] = [
    "development",
    "pre-prod",
    "preprod",
    "preview",
    "qa",
    "stage",
    "stg",
    "test",
    "testing",
    "uat",
];

pub const ENVIRONMENTS_MAX: usize = 10_000;

/// Identifies an environment. The same key selects the data key for its secrets.
pub type EnvironmentKey = SecretScope;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    pub created_at: Timestamp,
    /// State index of the last change to the rules.
    pub revision: u64,
    #[serde(default)]
    pub rules: EnvironmentRules,
    /// The purged ranges of its logs, oldest purge first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_purges: Vec<optimus_common::model::log_purge::LogPurge>,
}

/// Maximum number of purged ranges of an environment. A purge replaces those that it includes.
pub const LOG_PURGES_MAX: usize = 256;

/// The release of another environment from which a release was promoted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseOriginRecord {
    pub environment: Name,
    pub release: u64,
}

/// A user's approval of a held deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    pub by: String,
    pub at: Timestamp,
    #[serde(default)]
    pub why: Option<String>,
}

impl State {
    /// Returns whether deployments to the workload's environment need approval.
    pub fn is_protected(&self, key: &WorkloadKey) -> bool {
        self.rules_of(key).is_some_and(|rules| rules.protected)
    }

    /// Returns whether a workload is in `prod`, `production` or a protected environment.
    pub fn is_production(&self, key: &WorkloadKey) -> bool {
        [DEFAULT_PIPELINE_ENVIRONMENT, "production"].contains(&key.environment.as_str())
            || self.is_protected(key)
    }

    /// Returns whether a workload is in a preview, or in an environment whose name says that it is for testing. The
    /// default environment is neither, because many projects have their real site there.
    pub fn is_for_testing(&self, key: &WorkloadKey) -> bool {
        let name = key.environment.as_str();
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-');
        TESTING_ENVIRONMENTS.contains(&stem)
            || stem.split('-').any(|word| word == "staging")
            || self.is_preview(&key.project, &key.environment)
    }

    /// Returns whether an environment is the preview of a pull request.
    pub fn is_preview(&self, project: &Name, environment: &Name) -> bool {
        (self.pipelines.previews.values())
            .any(|row| row.project == *project && row.environment == *environment)
    }

    /// Returns the rules of the workload's environment.
    pub fn rules_of(&self, key: &WorkloadKey) -> Option<&EnvironmentRules> {
        self.environments
            .get(&EnvironmentKey::for_workload(key))
            .map(|row| &row.rules)
    }

    /// Returns the most recently requested deployment, started or not. If none has ever started, returns the last
    /// cancelled one.
    pub fn newest_deployment<'s>(&'s self, workload: &'s Workload) -> Option<&'s Arc<Deployment>> {
        let last_started = || match workload.deployment {
            Some(id) => self.deployments.get(&id),
            None => self.deployments_of(&workload.key).next_back(),
        };
        self.held_deployment(workload).or_else(last_started)
    }

    /// Returns the deployment that was requested last or, if that only overtook a held one, the held one.
    pub fn last_deployment<'s>(&'s self, key: &'s WorkloadKey) -> Option<&'s Arc<Deployment>> {
        let mut history = self.deployments_of(key).rev();
        let last = history.next()?;
        if !matches!(last.phase, Succeeded | Superseded) {
            return Some(last);
        }
        history
            .find(|row| row.ended_at.is_none() || row.ended_at > last.ended_at)
            .or(Some(last))
    }

    /// Returns the workload's deployment that has not started yet.
    pub fn held_deployment(&self, workload: &Workload) -> Option<&Arc<Deployment>> {
        self.deployments.get(&workload.held?)
    }
}
