//! Data protection checks backups. It vetoes changes that put data at risk.

use optimus_common::model::council::BackupCoverage;

use super::*;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    let Some(facts) = &snapshot.workload else {
        return Vec::new();
    };
    let (summary, evidence, next_step) = match facts.backups {
        BackupCoverage::Unconfigured if !facts.volumes.is_empty() => {
            let volumes = Vec::from_iter(facts.volumes.iter().map(|name| name.as_str())).join(", ");
            let evidence = format!(
                "The workload has no backup policy, and these volumes exist on one node only: {volumes}."
            );
            (
                "Back up the volumes.",
                evidence,
                "Add a `backup` policy to the project file.",
            )
        }
        BackupCoverage::Late => {
            let evidence = "The newest backup is older than the policy's RPO.".to_owned();
            (
                "Backups are overdue.",
                evidence,
                "Run `optimus backup ls` to find out why.",
            )
        }
        _ => return Vec::new(),
    };
    vec![Proposal::advice(
        Topic::Backups,
        summary,
        vec![evidence],
        next_step,
    )]
}

pub(super) fn vote(_: &CouncilSnapshot, facts: &WorkloadFacts, action: CouncilAction) -> Opinion {
    let has_volumes = !facts.volumes.is_empty();
    let is_unprotected = has_volumes && facts.backups != BackupCoverage::Current;
    match action {
        CouncilAction::RollBack { .. } if is_unprotected => Some((
            Stance::Veto,
            "Older code would run on data that has no current backup.",
        )),
        CouncilAction::RollBack { .. }
            if facts
                .rollback
                .is_some_and(|target| target.follows_migration) =>
        {
            Some((
                Stance::Against,
                "The release command may have migrated data, which a rollback does not revert.",
            ))
        }
        CouncilAction::Resize { from, to }
            if has_volumes && !facts.node_headroom.allows_growth(from, to) =>
        {
            Some((
                Stance::Veto,
                "The replica would no longer fit on the node that holds its volumes.",
            ))
        }
        CouncilAction::Resize { from, to }
            if is_unprotected && to.memory_limit < from.memory_limit =>
        {
            Some((
                Stance::Against,
                "An out-of-memory kill could damage data that has no current backup.",
            ))
        }
        _ => has_volumes.then_some((
            Stance::Abstain,
            "The change does not put the volumes at risk.",
        )),
    }
}
