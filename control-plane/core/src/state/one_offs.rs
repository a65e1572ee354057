//! One-off replicas, which each run one command for a connected client (`optimus run WORKLOAD -- COMMAND`).
//!
//! A one-off replica is an allocation in [`ONE_OFF_SLOT`]. It holds resources and volumes like any other, but
//! [`State::allocs_of`] omits it, so it affects no rollout, endpoint, health status or autoscaler.

use std::sync::Arc;

use optimus_common::protocol::{ONE_OFF_PROGRAM, ONE_OFF_SLOT};
use optimus_common::spec::{
    CommandLine, Driver, Health, Kind, MountSource, Resources, UpdatePolicy, WorkloadSpec,
};
use optimus_common::{NodeId, Span, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, State};

/// The settings in which a one-off replica can differ from its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneOff {
    pub resources: Resources,
    pub volumes: OneOffVolumes,
}

/// How a one-off replica uses its workload's volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OneOffVolumes {
    /// Holds them as a service replica does: alone, unless the spec lists them as shared.
    #[default]
    Exclusive,
    /// Mounts them beside their holder, as a job does.
    Shared,
    /// Does not mount them.
    None,
}

impl OneOff {
    /// Returns the spec of the one-off replica, given that of its release. The main process only keeps the replica
    /// alive, and the command is executed beside it.
    pub fn spec(&self, release: &WorkloadSpec) -> WorkloadSpec {
        let mut spec = WorkloadSpec {
            kind: Kind::Job,
            run: CommandLine::Argv(vec![ONE_OFF_PROGRAM.to_owned()]),
            resources: self.resources,
            health: Health {
                readiness: None,
                liveness: None,
            },
            update: UpdatePolicy::default(),
            monitoring: Default::default(),
            schedule: None,
            timeout: None,
            disconnect: None,
            runs: None,
            backup: None,
            autoscale: None,
            ..release.clone()
        };
        spec.stop.grace = Span::secs(1);
        spec.runtime.sidecars.clear();
        spec.runtime.before.clear();
        spec.runtime.before_stop = None;
        spec.runtime.after_stop = None;
        // Variables and config files can refer to the ports, so they stay. The workload's replicas may occupy every
        // fixed port, host and device.
        spec.ports.iter_mut().for_each(|port| port.fixed = None);
        let placement = &mut spec.placement;
        placement.distinct_hosts = false;
        placement.devices.clear();
        match self.volumes {
            OneOffVolumes::Exclusive => {}
            OneOffVolumes::Shared => placement.shared.clone_from(&placement.volumes),
            OneOffVolumes::None => {
                placement.volumes.clear();
                placement.shared.clear();
                placement.sizes.clear();
                placement.mounts.clear();
                placement.file_mounts.clear();
            }
        }
        // The lease keeps a command on an unreachable node from writing to a volume that has failed over.
        placement.exclusive &= !placement.volumes.is_empty();
        if let Driver::Container(container) = &mut spec.driver {
            container.entrypoint = Some(vec![ONE_OFF_PROGRAM.to_owned()]);
            spec.run = CommandLine::Argv(vec![]);
            if self.volumes == OneOffVolumes::None {
                container
                    .mounts
                    .retain(|mount| !matches!(mount.source, MountSource::Volume(_)));
            }
        }
        spec
    }
}

impl State {
    /// Returns a workload's one-off replicas, including ended ones, oldest first.
    pub fn one_offs_of<'a>(
        &'a self,
        key: &WorkloadKey,
    ) -> impl Iterator<Item = &'a Arc<Alloc>> + 'a {
        self.allocs_in_slot(key, ONE_OFF_SLOT)
    }

    /// Like [`State::allocs_of`], but includes one-off replicas.
    pub fn all_allocs_of<'a>(
        &'a self,
        key: &'a WorkloadKey,
    ) -> impl Iterator<Item = &'a Arc<Alloc>> + 'a {
        self.allocs_of(key).chain(self.one_offs_of(key))
    }

    /// Like [`State::allocs_on`], but omits one-off replicas.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Alloc>> {
        self.allocs_on(node).filter(|alloc| !alloc.is_one_off())
    }

    /// Returns the spec that determines which resources and volumes an allocation holds.
    pub fn spec_of(&self, alloc: &Alloc) -> Option<Arc<WorkloadSpec>> {
        let spec = &self.release(&alloc.key, alloc.release)?.spec;
        Some(match &alloc.one_off {
            Some(one_off) => Arc::new(one_off.spec(spec)),
            None => spec.clone(),
        })
    }
}
