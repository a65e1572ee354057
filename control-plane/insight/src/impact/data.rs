//! Finds the data that would be lost with a host: volumes, host paths and the backups that it stores.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::ImpactOutcome::Degraded;
use optimus_api_types::v1::{ImpactDataLoss, ImpactKind, ProtectionState};
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{NodeId, Span, WorkloadKey};
use optimus_core::backups;
use optimus_core::backups::planner::{
    Outage, host_path_protection, plan_recovery, volume_protection,
};
use optimus_core::state::{DataUse, State, VolumeKey};

use super::simulation::Loss;
use super::{Finding, Verdict, round_up, total};

/// The assumed speed of a restore in bytes per second, and the time that even the smallest takes.
const RESTORE_RATE: u64 = 10 << 20;
const RESTORE_OVERHEAD: Span = Span::secs(20);

pub(super) struct LostData {
    pub extent: ImpactDataLoss,
    pub window: Option<Span>,
    pub detail: String,
    pub remedy: Option<String>,
}

impl Finding {
    pub(super) fn with_data_loss(mut self, lost: Option<LostData>) -> Self {
        if let Some(lost) = lost {
            let impact = &mut self.impact;
            impact.data_loss = lost.extent;
            impact.loss_window = lost.window.map(round_up);
            impact.detail = format!("{}; {}", impact.detail, lost.detail);
            // Keeping the data matters more than keeping it available.
            impact.remedy = lost.remedy.or(impact.remedy.take());
        }
        self
    }
}

/// Returns the workload's volumes that are on the lost host.
pub(super) fn lost_volumes(
    loss: &Loss<'_>,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Vec<VolumeKey> {
    let on_host = loss.topology.volumes_on(loss.host);
    VolumeKey::all_of(key, spec)
        .filter(|volume| on_host.contains(&volume))
        .collect()
}

/// Returns the largest loss among a workload's volumes and local data.
pub(super) fn of_workload(
    loss: &Loss<'_>,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Option<LostData> {
    lost_volumes(loss, key, spec)
        .iter()
        .filter_map(|volume| of_volume(loss, volume))
        .chain(local_data(loss, key, spec))
        .max_by_key(|lost| (lost.extent, lost.window))
}

fn outage(loss: &Loss<'_>) -> Option<Outage> {
    let at = loss.detected_at();
    loss.node().map(|node| Outage { node, at })
}

fn of_volume(loss: &Loss<'_>, volume: &VolumeKey) -> Option<LostData> {
    let name = &volume.name;
    let protection = volume_protection(loss.before, volume, outage(loss)?).protection;
    let detail = match (protection.state, protection.possible_loss) {
        (_, Some(_)) => format!("a restore loses the changes since the last backup of {name}"),
        (ProtectionState::NoRecoveryKey, _) => {
            format!("there is no recovery key, so the backups of {name} cannot be decrypted")
        }
        (ProtectionState::Damaged | ProtectionState::Suspect, _) => {
            format!("the backup of {name} is {}", protection.state.label())
        }
        _ => format!("no backup of {name} is available on another host"),
    };
    Some(LostData {
        extent: match protection.possible_loss {
            Some(_) => ImpactDataLoss::Recent,
            None => ImpactDataLoss::All,
        },
        window: protection.possible_loss,
        detail,
        remedy: protection
            .state
            .next_step()
            .map(|command| format!("run `{command}`")),
    })
}

/// Reports a host path or an engine volume that the workload writes. A daemon's data describes only its own host.
fn local_data(loss: &Loss<'_>, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<LostData> {
    let state = loss.before;
    let node = loss.node().filter(|_| spec.kind != Kind::Daemon)?;
    let runs_here = || {
        let mut allocs = state.allocs_of(key);
        allocs.any(|alloc| alloc.run && alloc.node == node)
    };
    let written = DataUse::all_of(spec).into_iter().filter(|data| {
        data.is_writable && (state.data_node(key, data) == Some(node) || runs_here())
    });
    let losses = written.map(|DataUse { source, .. }| {
        let protection = host_path_protection(state, key, &source, loss.detected_at());
        let (extent, detail) = match protection.possible_loss {
            Some(_) => (
                ImpactDataLoss::Recent,
                format!("a restore loses the changes since the last backup of {source}"),
            ),
            None => (
                ImpactDataLoss::All,
                format!("no backup of {source} is available on another host"),
            ),
        };
        LostData {
            extent,
            window: protection.possible_loss,
            detail,
            remedy: (protection.state.next_step()).map(|command| format!("run `{command}`")),
        }
    });
    losses.max_by_key(|lost| (lost.extent, lost.window))
}

/// Estimates how long a restore of the volumes takes: as long as the last drill, or by their size if that is longer.
pub(super) fn restore_time(loss: &Loss<'_>, volumes: &[VolumeKey]) -> Span {
    let state = loss.before;
    let mut by_snapshot = BTreeMap::new();
    for volume in volumes {
        let found = outage(loss).and_then(|outage| plan_recovery(state, volume, outage, None));
        let Some(backup) = found else { continue };
        let drilled = state
            .backups
            .get(backup.owner)
            .and_then(|row| row.last_successful_drill.as_ref())
            .map_or(Span(0), |drill| drill.took);
        let by_size = Span::secs(backup.point.bytes / RESTORE_RATE);
        by_snapshot.insert(backup.point.snapshot.clone(), drilled.max(by_size));
    }
    total(by_snapshot.into_values().chain([RESTORE_OVERHEAD]))
}

/// Reports the volumes that no workload's finding covers.
pub(super) fn unused_volumes(loss: &Loss<'_>) -> Vec<Finding> {
    let volumes = loss.topology.volumes_on(loss.host).iter();
    volumes
        .filter(|volume| {
            let mut users = loss.before.volume_workloads(volume);
            !users.any(|row| loss.affected.contains(&row.key))
        })
        .map(|volume| {
            let key = WorkloadKey {
                project: volume.project.clone(),
                environment: volume.environment.clone(),
                workload: volume.name.clone(),
            };
            Verdict::new(Degraded, "no running workload uses this volume")
                .of(ImpactKind::Volume, &key)
                .with_data_loss(of_volume(loss, volume))
        })
        .collect()
}

/// Lists the workloads that send their backups to each node.
pub(super) fn backups_by_host(state: &State) -> BTreeMap<NodeId, Vec<&WorkloadKey>> {
    let mut resolved = BTreeMap::new();
    let mut by_host = BTreeMap::<_, Vec<_>>::new();
    for (key, row) in &state.backups {
        let Some((_, policy)) = backups::policy(state, key) else {
            continue;
        };
        // With a standby, the data outlives a host, but the local backups on that host do not.
        if policy.to.is_none() && state.pair(key).is_some() {
            let local = row.points.iter().filter(|point| point.to.is_none());
            for node in local.map(|point| point.node).collect::<BTreeSet<_>>() {
                by_host.entry(node).or_default().push(key);
            }
        }
        for to in policy.destinations() {
            let host = resolved
                .entry(to)
                .or_insert_with(|| backups::repository_host(state, Some(to))?.ok());
            if let Some(host) = *host {
                by_host.entry(host).or_default().push(key);
            }
        }
    }
    by_host
}

/// Reports the backups that the host stores for data on other hosts.
pub(super) fn stored_backups(
    loss: &Loss<'_>,
    by_host: &BTreeMap<NodeId, Vec<&WorkloadKey>>,
) -> Vec<Finding> {
    let state = loss.before;
    let keys = loss.node().and_then(|node| by_host.get(&node));
    let judge = |key: &WorkloadKey| {
        let (release, policy) = backups::policy(state, key)?;
        let has_standby = state.pair(key).is_some();
        if !has_standby && !lost_volumes(loss, key, &release.spec).is_empty() {
            return None;
        }
        let primary = backups::repository_host(state, policy.to.as_deref());
        let is_primary = primary.and_then(Result::ok) == loss.node();
        let verdict = match (is_primary, policy.secondary_destinations.is_empty()) {
            (true, true) => Verdict::new(
                Degraded,
                "its backups stop, and the existing ones are lost with this host",
            )
            .remedy("add a bucket or another node to `backup.secondary_destinations`"),
            (true, false) => Verdict::new(
                Degraded,
                "its backups stop; the copies in its secondary destinations remain",
            )
            .remedy("set `backup.to` to a bucket"),
            (false, true) => Verdict::new(
                Degraded,
                "the backups that were taken on this host are lost with it",
            )
            .remedy("set `backup.to` to a bucket"),
            (false, false) if has_standby => {
                Verdict::new(Degraded, "one copy of its backups is lost")
            }
            (false, false) => Verdict::new(Degraded, "one secondary copy of its backups is lost"),
        };
        Some(verdict.of(ImpactKind::Backups, key))
    };
    let keys = keys.into_iter().flatten().copied();
    keys.filter_map(judge).collect()
}
