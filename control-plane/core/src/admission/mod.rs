//! The one way in for every request that creates a release, whichever client has sent it.
//!
//! ```text
//! request ─► trial ─► facts from the nodes ─► admit ─► one command ─► gates ─► rollout ─► first visit
//!                                               ├─► refused
//!                                               └─► held, for a hazard that the request has not accepted
//! ```
//!
//! The steps judge the deployments that a [`Trial`] has created, and not the command. So they do not depend on the route that
//! was called, or on how a release is chosen. The leader's own changes, such as an automatic rollback, do not pass here.

pub mod automatic_volumes;
pub mod dropped;
mod grants;
mod hazards;
mod left_volumes;
mod lost_files;
mod php_servers;
mod requirements;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::model::hazard::{Hazard, HazardName, HazardNames};
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::{AllocId, WorkloadKey};

pub use self::lost_files::{FileSearch, file_searches};
pub use self::requirements::{Refusal, check_later_workload, merged_spec, new_site_passwords};
pub use self::trial::Trial;
use crate::deployments::update_backup;
use crate::observation::Observation;
use crate::shared_writers;
use crate::state::command::Admitted;
use crate::state::{Actor, BackupGate, Command, DeploymentTrigger, Feature, SecretKey, State};

/// A change, as a handler has prepared it.
#[derive(Debug, Clone)]
pub struct Request {
    /// The commands, the hazards that the caller accepts, and the workloads to stop. Admission adds the backups.
    pub change: Admitted,
    /// The stored secrets whose values `change` replaces by values from a file.
    pub replaced_secrets: Vec<SecretKey>,
    /// The abbreviated hashes of the deployed commit and its ancestors. Empty if the history is unknown.
    pub history: Vec<String>,
    /// A plan, or the preview of a form. Either may come before the secrets that it needs are stored.
    pub is_draft: bool,
    /// A pipeline's rollback, which repairs an outage with no user there to accept a hazard.
    pub is_automatic: bool,
}

/// Facts from the nodes, the keys and the credential. A fact that is missing is unknown, and holds nothing.
#[derive(Debug, Default)]
pub struct Facts {
    /// The answers to the [`file_searches`].
    pub written: BTreeMap<AllocId, Vec<UnsavedPath>>,
    pub usage: Option<Arc<Observation>>,
    /// Those of the [`new_site_passwords`] that admit no user.
    pub unusable_passwords: BTreeSet<SecretKey>,
    /// Whether the caller administers the whole cluster, so that the change grants the privileges that it uses.
    pub is_administrator: bool,
}

/// A change that is not refused. It may be committed if it has no hazards.
#[derive(Debug)]
pub struct Verdict {
    pub change: Admitted,
    /// The hazards that the request has not accepted.
    pub hazards: Vec<Hazard>,
    /// For a draft, the secret or volume that is still missing.
    pub missing: Option<Refusal>,
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Request {
            change: command.into(),
            replaced_secrets: vec![],
            history: vec![],
            is_draft: false,
            is_automatic: false,
        }
    }
}

impl Request {
    /// Runs the change on a copy of `state`, on behalf of `actor`.
    pub fn trial<'s>(
        &self,
        state: &'s State,
        actor: Actor,
        now: optimus_common::Timestamp,
    ) -> Trial<'s> {
        Trial::run(state, &self.change, actor, now)
    }
}

/// Decides whether a change may be committed, and adds its gates.
///
/// # Errors
/// Fails if the change cannot work. A command that the state machine refuses passes, so that the commit records the refusal.
pub fn admit(trial: &Trial<'_>, facts: &Facts, request: Request) -> Result<Verdict, Refusal> {
    let Request {
        mut change,
        replaced_secrets,
        history,
        is_draft,
        is_automatic,
    } = request;
    let specs = requirements::requested_specs(&trial.prepared, &change.command)?;
    // A pipeline's rollback returns to the release that ran before its deploy.
    if !is_automatic {
        grants::check(trial, facts, &specs)?;
        php_servers::check(trial)?;
    }
    requirements::check_images(&trial.prepared, &specs)?;
    let missing = match requirements::check_dependencies(&trial.prepared, &specs) {
        Err(missing) if !is_draft => return Err(missing),
        checked => checked.err(),
    };
    requirements::check_site_passwords(facts)?;
    shared_writers::check(&trial.prepared, &change.command, trial.now)
        .map_err(Refusal::SecondWriter)?;

    let mut hazards = Vec::new();
    hazards.extend(hazards::replaced_secrets(&replaced_secrets));
    hazards.extend(hazards::older_code(trial, &history));
    hazards.extend(lost_files::hazards(trial, facts));
    hazards.extend(left_volumes::hazards(trial));
    hazards.extend(hazards::downtime(trial, facts));
    change.backup = backup_gate(trial, &change.accepted);
    if !trial.before.supports(Feature::Admission) {
        hazards.extend(change.backup.take().map(|gate| hazards::no_gate_yet(&gate)));
    }
    hazards.retain(|hazard| !change.accepted.contains(&hazard.name) && !is_automatic);
    hazards.truncate(hazards::LISTED_MAX);
    Ok(Verdict {
        change,
        hazards,
        missing,
    })
}

/// Returns the backups that must succeed before the change starts.
fn backup_gate(trial: &Trial<'_>, accepted: &HazardNames) -> Option<BackupGate> {
    let is_update = |trigger| {
        matches!(
            trigger,
            DeploymentTrigger::Deploy | DeploymentTrigger::Retry
        )
    };
    let updates = || trial.started().filter(|(row, _)| is_update(row.trigger));
    let workloads: BTreeSet<WorkloadKey> = updates()
        .flat_map(|(_, release)| update_backup::needed_for(trial.before, release))
        .collect();
    let is_needed = !workloads.is_empty() && !accepted.contains(&HazardName::NoBackup);
    let (first, _) = updates().next().filter(|_| is_needed)?;
    Some(BackupGate {
        id: first.id,
        workloads: workloads.into_iter().collect(),
    })
}
