//! Rules for problems of the whole workload, which keep replicas from being placed at all.

use std::sync::Arc;

use optimus_common::model::diagnosis::Confidence::High;
use optimus_common::model::diagnosis::{Cause, EvidenceSource};
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{Name, Reason};
use optimus_core::state::{Alloc, VolumeKey};

use super::environment::dependency_down;
use crate::diagnosis::case::Case;
use crate::diagnosis::proof::{Proof, describe};
use crate::diagnosis::symptoms;

/// The number of last lines shown of a failed build.
const BUILD_LINES_SHOWN: usize = 5;

/// Explains the wait for a volume that another workload holds, and that one of the two does not share.
fn unshared_volume(case: &Case<'_>, spec: &WorkloadSpec) -> Option<Proof> {
    let key = &case.workload.key;
    VolumeKey::all_of(key, spec).find_map(|volume| {
        let name = &volume.name;
        let conflicts = |holder: &&Arc<Alloc>| {
            let theirs = case.state.spec_of(holder);
            holder.key != *key
                && !holder.is_release_step()
                && theirs.is_some_and(|theirs| {
                    let is_shared = |of: &WorkloadSpec| of.placement.shared.contains(name);
                    theirs.kind != Kind::Job && !(is_shared(spec) && is_shared(&theirs))
                })
        };
        let other = &case.state.volume_holders(&volume).find(conflicts)?.key;
        Some(Proof::new(
            Cause::Unschedulable,
            High,
            format!("volume {name} is in use by {}", other.workload),
            format!(
                "write \"shared {name}\" in `volumes` of both {} and {}",
                other.workload, key.workload
            ),
        ))
    })
}

pub(super) fn blocked(case: &Case<'_>) -> Option<Proof> {
    let (reason, release) = case.problem.as_ref()?;
    let key = &case.workload.key;
    let spec = &case.state.release(key, *release)?.spec;
    let unschedulable = || {
        let fix =
            format!("`optimus explain {key}` lists the failed checks; relax them, or add capacity");
        Proof::new(
            Cause::Unschedulable,
            High,
            "a replica cannot be placed on any node",
            fix,
        )
    };
    let proof = match reason {
        Reason::NoNodeFits {
            need: Some(need), ..
        } => Proof::new(
            Cause::Unschedulable,
            High,
            need.message(),
            need.fix.to_string(),
        ),
        Reason::NoNodeFits { nodes, counts, .. } => {
            // Nodes that the workload may never use say nothing about the others.
            let refusals = nodes
                .iter()
                .chain(counts.iter().map(|count| &count.nearest))
                .map(|node| &node.reason);
            let is_excluded = |refusal: &&InfeasibleReason| {
                matches!(
                    refusal,
                    InfeasibleReason::Constraint { .. }
                        | InfeasibleReason::Pool { .. }
                        | InfeasibleReason::VolumeElsewhere { .. }
                )
            };
            let eligible: Vec<&InfeasibleReason> =
                refusals.filter(|refusal| !is_excluded(refusal)).collect();
            if !eligible.is_empty()
                && eligible
                    .iter()
                    .all(|refusal| **refusal == InfeasibleReason::DiskFull)
            {
                Proof::new(
                    Cause::DiskFull,
                    High,
                    "every suitable node has a full disk",
                    "free disk space on the nodes",
                )
            } else {
                let is_in_use = |refusal: &&InfeasibleReason| {
                    matches!(refusal, InfeasibleReason::VolumeInUse { .. })
                };
                let conflict = eligible.iter().any(is_in_use);
                let proof = conflict.then(|| unshared_volume(case, spec)).flatten();
                proof.unwrap_or_else(unschedulable)
            }
        }
        Reason::NoNodes | Reason::OverQuota { .. } => unschedulable(),
        Reason::WaitsFor { workload } => {
            let name = Name::new(workload.as_str()).ok()?;
            dependency_down(case, (name.clone(), case.outage(name)?), High)
        }
        Reason::Missing { what } if what.starts_with("volume ") => unschedulable(),
        Reason::Missing { what } if what.starts_with("secret ") => Proof::new(
            Cause::BadConfiguration,
            High,
            "a secret of the workload does not exist",
            "create it with `optimus secret set`",
        ),
        Reason::Missing { what } if what.starts_with("job ") => {
            return Some(dependency_down(case, case.down_dependency(spec)?, High));
        }
        Reason::Missing { what } if what.contains("pull image") => {
            let fix = super::startup::pull_fix(what);
            Proof::new(
                Cause::ImagePullFailed,
                High,
                format!("the nodes cannot pull the image of release {release}"),
                fix,
            )
            .quote([what.as_str()])
        }
        Reason::RehearsalStopped { .. } => Proof::new(
            Cause::BadRelease,
            High,
            format!("the rehearsal of release {release} stopped its deploy"),
            "read the report with `optimus deployments show`, correct the migration and deploy again",
        ),
        Reason::BuildFailed {
            why, last_lines, ..
        } => {
            let lines = last_lines[last_lines.len().saturating_sub(BUILD_LINES_SHOWN)..]
                .iter()
                .map(|line| line.reveal())
                .chain([why.as_str()]);
            let fix = build_fix(why, !last_lines.is_empty());
            Proof::new(
                Cause::BuildFailed,
                High,
                format!("the build of release {release} failed"),
                fix,
            )
            .quote(lines)
        }
        _ => return None,
    };
    Some(proof.evidence(EvidenceSource::Status, describe(reason)))
}

/// A build that lacked a tool never started, so it has no failed step.
fn build_fix(why: &str, has_output: bool) -> String {
    match why.rsplit_once("; install ") {
        Some((_, tools)) if !has_output => format!("install {tools}, and deploy again"),
        _ => "find the build with `optimus builds`, correct the failed step and deploy again"
            .to_owned(),
    }
}

pub(super) fn late_start(case: &Case<'_>) -> Option<Proof> {
    let (took, deadline) = symptoms::late_start(case.state, case.workload, case.now)?;
    let summary = "the program became ready only after its deployment had failed";
    let proof = Proof::new(
        Cause::SlowStart,
        High,
        summary,
        "raise `update.deadline` to more than the start takes",
    );
    Some(proof.evidence(
        EvidenceSource::Release,
        format!(
            "a replica took {} to become ready, and the deadline is {deadline}",
            took.human()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fix_for_a_missing_tool_is_to_install_it() {
        let why = "no node has composer; install composer on a node";
        assert_eq!(
            build_fix(why, false),
            "install composer on a node, and deploy again"
        );
        assert!(build_fix("step 1 exited with status 1", true).contains("failed step"));
    }
}
