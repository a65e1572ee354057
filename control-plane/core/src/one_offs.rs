//! Decides whether and where a [one-off replica](crate::state::OneOff) can start.

use optimus_common::environment::MaximumExceeded;
use optimus_common::spec::{Kind, MountSource, WorkloadSpec};
use optimus_common::{AllocId, NodeId, Reason, Timestamp, WorkloadKey};

use crate::backups;
use crate::scheduler::{self, PlacementRequest, SchedulerView};
use crate::state::{Alloc, OneOff, OneOffVolumes, Placement, State, VolumeKey};

/// Maximum number of one-off replicas of a workload at a time.
pub const ONE_OFFS_MAX: usize = 16;

/// The reason why a one-off replica cannot start.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum OneOffError {
    #[error("the workload is being removed")]
    Removed,
    #[error(
        "release {0} has not been admitted: it needs an approval, a build or the end of a freeze"
    )]
    NotAdmitted(u64),
    #[error("the workload already runs {ONE_OFFS_MAX} one-off commands, which is the limit")]
    TooMany,
    #[error("the limits exceed the environment's maximum: {0}")]
    AboveMaximum(MaximumExceeded),
    #[error("volume {volume} is in use by {by}")]
    VolumeInUse { volume: String, by: String },
    #[error("volume {0} is being restored or backed up")]
    VolumeBusy(String),
    #[error("the workload has no replica that shows which node has its engine volume {0}")]
    EngineVolumeUnknown(String),
    #[error("{0}")]
    Unschedulable(String),
}

/// Chooses the node and ports of a one-off replica of the workload's current release.
pub fn place(
    state: &State,
    key: &WorkloadKey,
    one_off: &OneOff,
    alloc: AllocId,
    now: Timestamp,
) -> Result<Placement, OneOffError> {
    let release = state.workload(key).ok_or(OneOffError::Removed)?.release;
    let spec = admit(state, key, release, one_off)?;
    let request = PlacementRequest {
        key,
        spec: &spec,
        alloc,
        avoid_nodes: &[],
    };
    let mut view = SchedulerView::new(state, now);
    let (node, ports) = match engine_volume_node(state, key, &spec)? {
        Some(node) => {
            let ports = view.place_on(node, request).map_err(|why| {
                let name = state.volume_node_name(node);
                OneOffError::Unschedulable(format!(
                    "node {name}, which has the engine volumes: {why}"
                ))
            })?;
            (node, ports)
        }
        None => view.place(request).ok_or_else(|| {
            let reason = scheduler::unschedulable_reason(state, key, &spec, now);
            OneOffError::Unschedulable(reason.unwrap_or(Reason::NoNodes).to_string())
        })?,
    };
    Ok(Placement {
        alloc,
        key: key.clone(),
        index: optimus_common::protocol::ONE_OFF_SLOT,
        release,
        node,
        ports,
    })
}

/// Runs the checks that do not depend on the node, and returns the replica's spec.
pub(crate) fn admit(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    one_off: &OneOff,
) -> Result<WorkloadSpec, OneOffError> {
    let release = state
        .workload(key)
        .filter(|workload| !workload.removing)
        .and_then(|_| state.release(key, release))
        .ok_or(OneOffError::Removed)?;
    // A workload's first release is its target even while it is held.
    if release.held {
        return Err(OneOffError::NotAdmitted(release.number));
    }
    if state.one_offs_of(key).filter(|alloc| alloc.run).count() >= ONE_OFFS_MAX {
        return Err(OneOffError::TooMany);
    }
    let rules = state.rules_of(key);
    if let Some(above) = rules.and_then(|rules| rules.exceeded_maximum(&one_off.resources, 0)) {
        return Err(OneOffError::AboveMaximum(above));
    }
    let spec = one_off.spec(&release.spec);
    if let Some(volume) = spec.placement.volumes.first()
        && backups::needs_sole_access(state, key)
    {
        return Err(OneOffError::VolumeBusy(volume.to_string()));
    }
    if one_off.volumes == OneOffVolumes::Exclusive {
        check_sole_writer(state, key, &spec)?;
    }
    Ok(spec)
}

/// Fails if the replica would be the second writer of a volume that is not shared.
fn check_sole_writer(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), OneOffError> {
    let in_use = |volume: &str, holder: &Alloc| OneOffError::VolumeInUse {
        volume: volume.to_owned(),
        by: holder.subject(),
    };
    for volume in VolumeKey::all_of(key, spec) {
        let conflicts = |holder: &Alloc| {
            let is_shared = spec.placement.shared.contains(&volume.name)
                && state.spec_of(holder).is_some_and(|theirs| {
                    theirs.kind == Kind::Job || theirs.placement.shared.contains(&volume.name)
                });
            // A replica on the volume's previous, unreachable node has only the old files.
            let has_files = state
                .volumes
                .get(&volume)
                .is_some_and(|row| row.node == holder.node);
            holder.holds_resources() && has_files && !is_shared
        };
        if let Some(holder) = state
            .volume_holders(&volume)
            .find(|holder| conflicts(holder))
        {
            return Err(in_use(volume.name.as_str(), holder));
        }
    }
    let writable = |spec: &WorkloadSpec| {
        let found = engine_volumes(spec).find(|(_, read_only)| !read_only);
        found.map(|(name, _)| name.to_owned())
    };
    let Some(volume) = writable(spec) else {
        return Ok(());
    };
    let holder = state
        .all_allocs_of(key)
        .filter(|alloc| alloc.holds_resources())
        .find(|alloc| {
            state
                .spec_of(alloc)
                .is_some_and(|theirs| writable(&theirs).is_some())
        });
    holder.map_or(Ok(()), |holder| Err(in_use(&volume, holder)))
}

/// Returns the names of the container engine's volumes that a spec mounts, each with whether it is read-only.
pub fn engine_volumes(spec: &WorkloadSpec) -> impl Iterator<Item = (&str, bool)> {
    let mounts = spec
        .container()
        .into_iter()
        .flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| match &mount.source {
        MountSource::Volume(name) => Some((name.as_str(), mount.read_only)),
        _ => None,
    })
}

/// Returns the node that has the spec's engine volumes, if the choice matters. Any other node would create empty ones.
fn engine_volume_node(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<Option<NodeId>, OneOffError> {
    let Some((volume, _)) = engine_volumes(spec).next() else {
        return Ok(None);
    };
    if let Some(node) = scheduler::colocation::Colocation::of(state, key, spec).node() {
        return Ok(Some(node));
    }
    let newest = state
        .allocs_of(key)
        .max_by_key(|alloc| (alloc.run, alloc.id));
    match newest {
        Some(alloc) => Ok(Some(alloc.node)),
        None if state.nodes.len() <= 1 || !spec.placement.volumes.is_empty() => Ok(None),
        None => Err(OneOffError::EngineVolumeUnknown(volume.to_owned())),
    }
}
