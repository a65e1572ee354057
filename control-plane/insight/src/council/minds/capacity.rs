//! Capacity forecasts disks and nodes. It vetoes growth beyond a quota or an environment's maximum.

use super::*;

/// A disk or volume is reported when it will be full within this many days.
const DISK_DAYS: u64 = 7;
/// Adding a node takes longer than freeing disk space.
const NODE_LOSS_DAYS: u64 = 14;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    let disks = [
        (
            ForecastKind::Disk,
            "The node's data disk",
            "Remove unused images and volumes, enlarge the disk, or move volumes to other nodes.",
        ),
        (
            ForecastKind::Volume,
            "The fullest volume",
            "Raise the volume's size in the project file, or delete data.",
        ),
    ];
    let disk_full = disks.into_iter().find_map(|(kind, what, next_step)| {
        let forecast = due_within(snapshot, kind, Topic::DiskFull, DISK_DAYS)?;
        let advice = Proposal::advice(
            Topic::DiskFull,
            format!("{what} will be full."),
            vec![describe_growth(what, forecast)],
            next_step,
        );
        Some(Proposal {
            due: forecast.full_at,
            ..advice
        })
    });
    disk_full.into_iter().chain(node_loss(snapshot)).collect()
}

fn node_loss(snapshot: &CouncilSnapshot) -> Option<Proposal> {
    let is_over = |forecast: &&Forecast| {
        forecast.kind == ForecastKind::NodeLoss && forecast.used_percent.get() > 100.0
    };
    let (forecast, verb, due) = match snapshot.outlook.forecasts.iter().find(is_over) {
        Some(forecast) => (forecast, "cannot", None),
        None => due_within(
            snapshot,
            ForecastKind::NodeLoss,
            Topic::NodeLoss,
            NODE_LOSS_DAYS,
        )
        .map(|due| (due, "will be unable to", due.full_at))?,
    };
    let summary = format!(
        "Pool {} {verb} absorb the loss of its largest node.",
        forecast.name
    );
    let evidence = vec![describe_growth(
        "The reserved share of the other nodes' capacity",
        forecast,
    )];
    Some(Proposal {
        due,
        ..Proposal::advice(
            Topic::NodeLoss,
            summary,
            evidence,
            "Add a node to the pool, or lower oversized limits.",
        )
    })
}

pub(super) fn vote(_: &CouncilSnapshot, facts: &WorkloadFacts, action: CouncilAction) -> Opinion {
    let CouncilAction::Resize { from, to } = action else {
        return None;
    };
    Some(if !facts.maximum.allows(to.cpu, to.memory_limit) {
        (
            Stance::Veto,
            "The new limits exceed the environment's maximum.",
        )
    } else if !facts.quota_headroom.allows_growth(from, to) {
        (Stance::Veto, "The new limits exceed a quota.")
    } else if !facts.node_headroom.allows_growth(from, to) {
        (
            Stance::Against,
            "Some replicas would no longer fit on their nodes.",
        )
    } else if to.reserved_cpu() < from.reserved_cpu() || to.memory_request < from.memory_request {
        (Stance::For, "The change frees capacity for other replicas.")
    } else {
        (
            Stance::Abstain,
            "The nodes and quotas have enough capacity.",
        )
    })
}
