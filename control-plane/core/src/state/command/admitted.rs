//! A change that has passed [admission](crate::admission), and the parts of commands that contain others.

use optimus_common::WorkloadKey;
use optimus_common::model::hazard::HazardNames;
use serde::{Deserialize, Serialize};

use super::{Command, DeployItem};
use crate::state::BackupGate;

/// A change with its secrets, records and gates. Its result is that of `command`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Admitted {
    /// The commands that store the secrets which `command` needs.
    pub secrets: Vec<Command>,
    pub command: Command,
    /// The commands that follow from it: records, and the changes of other workloads.
    pub then: Vec<Command>,
    pub accepted: HazardNames,
    /// The backups that the change's deployments wait for.
    pub backup: Option<BackupGate>,
    /// The workloads that stop once the change's deployments have succeeded.
    pub dropped: Vec<WorkloadKey>,
}

impl Admitted {
    /// Returns the plain command if nothing belongs to it.
    pub fn into_command(self) -> Command {
        let is_plain = self.secrets.is_empty()
            && self.then.is_empty()
            && self.accepted.is_empty()
            && self.backup.is_none()
            && self.dropped.is_empty();
        match is_plain {
            true => self.command,
            false => Command::Admitted(Box::new(self)),
        }
    }

    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        (self.secrets.iter().chain([&self.command])).chain(&self.then)
    }
}

impl From<Command> for Admitted {
    fn from(command: Command) -> Self {
        Admitted {
            secrets: vec![],
            command,
            then: vec![],
            accepted: HazardNames::new(),
            backup: None,
            dropped: vec![],
        }
    }
}

impl Command {
    /// Returns the commands that do the work of this one, without conditions, actors and batches.
    pub fn parts(&self) -> Vec<&Command> {
        match self {
            Command::If { then: inner, .. } | Command::Audited { command: inner, .. } => {
                inner.parts()
            }
            Command::Batch(commands) => commands.iter().flat_map(Command::parts).collect(),
            Command::Admitted(admitted) => admitted.commands().flat_map(Command::parts).collect(),
            command => vec![command],
        }
    }

    /// Returns the workloads that the command may start or give a release. They are all in one environment.
    pub fn workloads(&self) -> Vec<&WorkloadKey> {
        let mut keys = Vec::new();
        for part in self.parts() {
            keys.extend(part.deploy_items().iter().map(|item| &item.key));
            if let Command::Patch {
                item: DeployItem { key, .. },
            }
            | Command::Restart { key, .. }
            | Command::RefreshSecrets { key, .. }
            | Command::Scale { key, .. }
            | Command::StopWorkload { key }
            | Command::Resize { key, .. }
            | Command::Override { key, .. }
            | Command::ControlDeployment { key, .. } = part
            {
                keys.push(key);
            }
        }
        keys
    }

    /// Returns the workload whose replicas this command stops, without a successor.
    pub fn stopped_workload(&self) -> Option<&WorkloadKey> {
        match self {
            Command::StopWorkload { key }
            | Command::Scale {
                key, replicas: 0, ..
            } => Some(key),
            _ => None,
        }
    }

    /// Returns the workloads of a deploy or a promotion.
    pub fn deploy_items(&self) -> &[DeployItem] {
        match self {
            Command::Deploy { items }
            | Command::DeployIf { items, .. }
            | Command::Promote { items, .. } => items,
            _ => &[],
        }
    }

    /// Keeps one copy of a deploy's project file.
    pub fn compact_sources(&mut self) {
        match self {
            Command::Deploy { items }
            | Command::DeployIf { items, .. }
            | Command::Promote { items, .. } => DeployItem::compact_sources(items),
            Command::If { then, .. } => then.compact_sources(),
            Command::Admitted(admitted) => admitted.command.compact_sources(),
            _ => {}
        }
    }
}
