//! Attributes a failure to the release that introduced it.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::diagnosis::{Cause, Confidence, EvidenceSource, Remedy};

use super::logged::APPLICATION_ERROR;
use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::proof::Proof;
use crate::diagnosis::symptoms::recent_deployment;
use crate::state::Release;

/// Maximum number of changes named in a finding.
const CHANGES_SHOWN: usize = 8;

/// Combines a replica's proof with the finding that its release is to blame, if it is. A specific cause stays first.
pub(super) fn attribute(case: &Case<'_>, replica: &Replica<'_>, proof: Proof) -> Vec<Proof> {
    let cause = proof.finding.cause;
    let Some(mut blame) = bad_release(case, replica) else {
        return vec![proof];
    };
    // A release that is only suspected must not displace an error that was found.
    if blame.finding.confidence < proof.finding.confidence && cause == Cause::Unknown {
        return vec![proof, blame];
    }
    blame.error.clone_from(&proof.error);
    let subcause = proof.finding.subcause.as_deref();
    match cause {
        Cause::Unknown if matches!(subcause, None | Some("not_listening")) => {
            blame.log_lines = proof.log_lines;
            vec![blame]
        }
        _ if subcause == Some(APPLICATION_ERROR)
            || (cause == blame.finding.cause && subcause.is_none()) =>
        {
            blame.finding.summary = format!("{}: {}", blame.finding.summary, proof.finding.summary);
            blame.finding.evidence.splice(0..0, proof.finding.evidence);
            blame.log_lines = proof.log_lines;
            vec![blame]
        }
        // A connection that fails right after only the configuration changed points to a wrong address.
        Cause::DependencyDown
            if blame.finding.cause == Cause::BadConfiguration
                && case.down_dependency(replica.spec).is_none() =>
        {
            vec![blame, proof]
        }
        Cause::DependencyDown | Cause::UnhealthyNode | Cause::NoisyNeighbor | Cause::DiskFull => {
            vec![proof]
        }
        _ => vec![proof, blame],
    }
}

fn bad_release(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let state = case.state;
    let key = &case.workload.key;
    let number = replica.alloc.release;
    let deployment = recent_deployment(state, case.workload, case.now)
        .filter(|d| d.release == number && d.trigger != "rollback")?;
    // The release before an unproven one may be just as broken, so the baseline is the one to compare with.
    let is_unproven = state
        .release_record(key, number)
        .is_some_and(|record| !record.is_proven());
    let baseline = state
        .baseline_for(key, number)
        .filter(|_| is_unproven && deployment.phase == DeploymentPhase::Succeeded);
    let previous = baseline.or(deployment.from_release)?;
    let has_succeeded = || {
        state
            .deployments_of(key)
            .any(|d| d.release == previous && d.phase == DeploymentPhase::Succeeded)
    };
    let has_failed = state
        .release_record(key, previous)
        .is_some_and(|record| record.is_rejected() || (record.is_failing && !record.is_proven()));
    let previous_worked = (baseline.is_some() || has_succeeded())
        && !has_failed
        && !case
            .replicas
            .iter()
            .any(|other| other.alloc.release == previous && other.failure.is_some());
    if !previous_worked || !case.is_failing(replica) {
        return None;
    }
    let old = state.release(key, previous)?;
    let new = state.release(key, number)?;
    let configuration = configuration_changes(old, new);
    let program = program_change(old, new);
    let (cause, what) = match program {
        Some(_) => (Cause::BadRelease, "fails"),
        None if configuration.is_empty() => return None, // A restart or a new limit changed nothing that can be rolled back.
        None => (
            Cause::BadConfiguration,
            "changed only the configuration and fails",
        ),
    };
    let changes: Vec<String> = program
        .map(str::to_owned)
        .into_iter()
        .chain(configuration)
        .take(CHANGES_SHOWN)
        .collect();
    let is_current = case.workload.release == number;
    let fix = if is_current {
        format!("roll back: `optimus rollback {key} --to {previous}`")
    } else {
        format!("release {number} was rolled back; correct it and deploy again")
    };
    // 5xx responses alone may have begun before the deployment.
    let confidence = match deployment.phase {
        _ if replica.failure.is_none() && case.release_broke_requests => Confidence::Medium,
        _ if replica.failure.is_none() => Confidence::Low,
        DeploymentPhase::Succeeded => Confidence::Medium,
        _ => Confidence::High,
    };
    let proof = Proof::new(
        cause,
        confidence,
        format!("release {number} {what}, and release {previous} worked"),
        fix,
    )
    .evidence(
        EvidenceSource::Release,
        format!("release {number} changed {}", changes.join(", ")),
    )
    .evidence(
        EvidenceSource::Release,
        format!(
            "its deployment began at {}: {}",
            deployment.created_at,
            deployment.phase.as_str()
        ),
    );
    Some(
        proof.remedy(
            (is_current && confidence > Confidence::Low)
                .then_some(Remedy::RollBack { release: previous }),
        ),
    )
}

fn changed_names<V: PartialEq>(
    kind: &str,
    old: &BTreeMap<String, V>,
    new: &BTreeMap<String, V>,
) -> Vec<String> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    names
        .into_iter()
        .filter(|name| old.get(*name) != new.get(*name))
        .map(|name| format!("{kind} {name}"))
        .collect()
}

/// Names the variables, secrets and config files that differ, without their values.
fn configuration_changes(old: &Release, new: &Release) -> Vec<String> {
    let variables = changed_names("variable", &old.spec.env, &new.spec.env);
    let files = changed_names(
        "config file",
        &old.spec.runtime.files,
        &new.spec.runtime.files,
    );
    [
        variables,
        changed_names("secret", &old.secrets, &new.secrets),
        files,
    ]
    .concat()
}

/// Names the main difference apart from the configuration and the settings that are applied in place.
fn program_change(old: &Release, new: &Release) -> Option<&'static str> {
    let old = &*old.spec;
    let mut new = (*new.spec).clone();
    new.env = old.env.clone();
    new.secrets = old.secrets.clone();
    new.runtime.files = old.runtime.files.clone();
    new.runtime.env_references = old.runtime.env_references.clone();
    let changes = [
        (old.driver != new.driver, "the image or container settings"),
        (
            old.artifact != new.artifact || old.build != new.build,
            "the code",
        ),
        (old.run != new.run, "the command"),
        (old.health != new.health, "the health checks"),
        (old.must_restart_for(&new), "the runtime settings"),
    ];
    changes
        .into_iter()
        .find_map(|(changed, name)| changed.then_some(name))
}
