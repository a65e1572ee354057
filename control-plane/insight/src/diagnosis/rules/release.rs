//! Attributes a failure to the release that introduced it.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::WorkloadKey;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::diagnosis::{Cause, Confidence, EvidenceSource, Remedy};
use optimus_common::spec::Kind;
use optimus_core::deployments::blame::{Blame, changed_beside, last_change};
use optimus_core::state::{DeploymentTrigger, Release, State};

use super::advice::has_migrated;
use super::logged::APPLICATION_ERROR;
use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::proof::Proof;
use crate::diagnosis::symptoms::{DEPLOYMENT_RECENT, recent_deployment};

/// Maximum number of changes named in a finding.
const CHANGES_SHOWN: usize = 8;

/// Combines a replica's proof with the finding about the change that its failure began with.
pub(super) fn attribute(case: &Case<'_>, replica: &Replica<'_>, proof: Proof) -> Vec<Proof> {
    if !case.is_failing(replica) {
        return vec![proof];
    }
    let is_current = replica.alloc.release == case.workload.release;
    let blame = match case.blame(replica) {
        Blame::Release { baseline } => bad_release(case, replica, baseline, true),
        Blame::Suspected { baseline } => bad_release(case, replica, baseline, false),
        Blame::Dependency {
            key,
            release,
            baseline,
        } => {
            let blame = changed_dependency(case, replica, &key, release, baseline);
            return with_dependency(proof, blame);
        }
        Blame::Earlier { baseline } if is_current => {
            let fact = format!(
                "release {baseline} was failing too, so a rollback helps only if that had another cause"
            );
            return vec![proof.evidence(EvidenceSource::Release, fact)];
        }
        Blame::NoBaseline if is_current => return vec![without_baseline(case, replica, proof)],
        Blame::Earlier { .. } | Blame::NoBaseline => None,
    };
    match blame {
        Some(blame) => combine(case, replica, proof, blame),
        None => vec![proof],
    }
}

/// An error that has no specific cause in the workload itself is the dependency's, and becomes its evidence.
fn with_dependency(proof: Proof, mut blame: Proof) -> Vec<Proof> {
    let is_vague = matches!(
        proof.finding.subcause.as_deref(),
        None | Some(APPLICATION_ERROR | "connection_lost")
    );
    match proof.finding.cause {
        Cause::Unknown | Cause::DependencyDown if is_vague => {
            blame.finding.evidence.extend(proof.finding.evidence);
            blame.log_lines = proof.log_lines;
            blame.error = proof.error;
            vec![blame]
        }
        _ => vec![proof, blame],
    }
}

/// Says that a rollback is not an option, unless the release is not a suspect anyway.
fn without_baseline(case: &Case<'_>, replica: &Replica<'_>, mut proof: Proof) -> Proof {
    let record = case
        .state
        .release_record(&case.workload.key, replica.alloc.release);
    let is_suspect = replica.spec.kind != Kind::Job
        && !is_external(proof.finding.cause)
        && record.is_none_or(|record| !record.is_working());
    if is_suspect {
        proof
            .finding
            .fix
            .push_str("; there is no working release to roll back to");
    }
    proof
}

fn is_external(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::DependencyDown | Cause::UnhealthyNode | Cause::NoisyNeighbor | Cause::DiskFull
    )
}

/// Responses with status 4xx may be the clients' fault, so they never justify more than a suspicion.
fn only_rejects(case: &Case<'_>, replica: &Replica<'_>) -> bool {
    replica.failure.is_none() && case.traffic.error_percent.is_none()
}

fn changed_dependency(
    case: &Case<'_>,
    replica: &Replica<'_>,
    key: &WorkloadKey,
    release: u64,
    baseline: u64,
) -> Proof {
    let name = &key.workload;
    let confidence = match only_rejects(case, replica) {
        true => Confidence::Low,
        false => Confidence::Medium,
    };
    Proof::new(
        Cause::DependencyDown,
        confidence,
        format!("the failure began with release {release} of {name}, which the workload uses"),
        format!("roll back {name}: `optimus rollback {key} --to {baseline}`"),
    )
    .subcause("dependency_changed")
    .evidence(
        EvidenceSource::Release,
        format!("the deployment of {name} was the last change before the failure"),
    )
}

/// Merges or orders the two findings. A specific cause stays first.
fn combine(case: &Case<'_>, replica: &Replica<'_>, proof: Proof, mut blame: Proof) -> Vec<Proof> {
    let cause = proof.finding.cause;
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
        _ if is_external(cause) => vec![proof],
        _ => vec![proof, blame],
    }
}

/// Describes the blame of a replica's release. `is_clear` says that the failure is known to have begun with it.
fn bad_release(
    case: &Case<'_>,
    replica: &Replica<'_>,
    baseline: u64,
    is_clear: bool,
) -> Option<Proof> {
    let state = case.state;
    let key = &case.workload.key;
    let number = replica.alloc.release;
    let deployment = last_change(state, key, number)?;
    let is_recent = recent_deployment(state, case.workload, case.now)
        .is_some_and(|row| row.id == deployment.id)
        || (deployment.phase == DeploymentPhase::Succeeded
            && deployment
                .ended_at
                .is_some_and(|at| case.now.since(at) < DEPLOYMENT_RECENT));
    // A release that has never worked stays a suspect, however long ago it was deployed.
    let is_suspect = (is_recent && deployment.trigger != DeploymentTrigger::Rollback)
        || (replica.alloc.run && has_failed(state, key, number));
    let baseline_fails = case
        .replicas
        .iter()
        .any(|other| other.alloc.release == baseline && other.failure.is_some());
    if !is_suspect || baseline_fails {
        return None;
    }
    let old = state.release(key, baseline)?;
    let new = first_failing(state, old, state.release(key, number)?);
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
    let mut fix = if is_current {
        format!("roll back: `optimus rollback {key} --to {baseline}`")
    } else {
        format!("release {number} was rolled back; correct it and deploy again")
    };
    if has_migrated(case, number) {
        fix.push_str("; its release command has run, and a rollback does not undo it");
    }
    let is_proven = state
        .release_record(key, baseline)
        .is_none_or(|record| record.is_proven());
    let outcome = if replica.spec.kind == Kind::Job {
        "had a successful run"
    } else if is_proven {
        "worked"
    } else {
        "ran without a failure"
    };
    let mut summary = format!("release {number} {what}, and release {baseline} {outcome}");
    let companion = changed_beside(state, key, new.number).pop();
    if let Some(other) = companion {
        let name = &other.key.workload;
        summary.push_str(&format!(
            "; {name}, which it uses, changed in the same deploy and may be the cause"
        ));
    }
    let confidence = if !is_clear || only_rejects(case, replica) {
        Confidence::Low
    } else if replica.failure.is_none()
        || companion.is_some()
        || deployment.phase == DeploymentPhase::Succeeded
    {
        Confidence::Medium
    } else {
        Confidence::High
    };
    let proof = Proof::new(cause, confidence, summary, fix)
        .evidence(
            EvidenceSource::Release,
            format!("release {} changed {}", new.number, changes.join(", ")),
        )
        .evidence(
            EvidenceSource::Release,
            format!(
                "the deployment of release {} began at {}: {}",
                deployment.release,
                deployment.created_at,
                deployment.phase.as_str()
            ),
        );
    Some(
        proof.remedy(
            (is_current && confidence > Confidence::Low)
                .then_some(Remedy::RollBack { release: baseline }),
        ),
    )
}

/// Returns whether a release is known to fail, and has never been seen to work.
fn has_failed(state: &State, key: &WorkloadKey, release: u64) -> bool {
    state.release_record(key, release).is_some_and(|record| {
        record.is_rejected()
            || record.has_only_failed()
            || (record.is_failing && !record.is_proven())
    })
}

/// Returns the earliest failed release whose changes `release` still has. Settings that were changed after the failure
/// began, such as a log level, did not cause it.
fn first_failing<'s>(state: &'s State, baseline: &Release, release: &'s Release) -> &'s Release {
    let is_origin = |earlier: &Release| {
        let own = configuration_changes(baseline, earlier);
        let later = configuration_changes(earlier, release);
        has_failed(state, &earlier.key, earlier.number)
            && program_change(earlier, release).is_none()
            && (!own.is_empty() || program_change(baseline, earlier).is_some())
            && !own.iter().any(|name| later.contains(name))
    };
    let mut releases = state.releases_of(&release.key).map(|row| &**row);
    releases
        .find(|earlier| earlier.number < release.number && is_origin(earlier))
        .unwrap_or(release)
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
    if new.is_rebuild_of(old) {
        new.use_build_of(old);
    }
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
