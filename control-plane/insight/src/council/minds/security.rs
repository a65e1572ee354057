//! Security looks for exposed secrets and needless privileges. It vetoes rollbacks that bring either back.

use super::*;

pub(super) fn propose(snapshot: &CouncilSnapshot) -> Vec<Proposal> {
    let Some(facts) = &snapshot.workload else {
        return Vec::new();
    };
    let mut proposals = Vec::new();
    if !facts.secret_variables.is_empty() {
        let summary = format!(
            "Move secrets out of `env`: {}.",
            facts.secret_variables.join(", ")
        );
        let evidence = vec!["The values look like credentials, and every user who can view the workload can read them.".to_owned()];
        let next_step = "Replace each credential, store it with `optimus secret set NAME`, and list it under `secrets` instead.";
        proposals.push(Proposal::advice(
            Topic::SecretInEnv,
            summary,
            evidence,
            next_step,
        ));
    }
    if facts.runs_as_root {
        let evidence = vec!["The spec sets `user` to root.".to_owned()];
        let next_step = "Set `user` in the project file to an unprivileged user.";
        proposals.push(Proposal::advice(
            Topic::RunsAsRoot,
            "Do not run as root.",
            evidence,
            next_step,
        ));
    }
    proposals
}

pub(super) fn vote(_: &CouncilSnapshot, facts: &WorkloadFacts, action: CouncilAction) -> Opinion {
    let target = facts
        .rollback
        .filter(|_| matches!(action, CouncilAction::RollBack { .. }))?;
    Some(if target.restores_secrets {
        (
            Stance::Veto,
            "The earlier release uses a secret value that has been replaced.",
        )
    } else if target.runs_as_root && !facts.runs_as_root {
        (Stance::Veto, "The earlier release runs as root.")
    } else {
        (
            Stance::Abstain,
            "The earlier release uses current secrets and gains no root privileges.",
        )
    })
}
