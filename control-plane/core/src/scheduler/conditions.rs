//! Faults of a single node: the conditions that keep new replicas away, and the start failures that another node may
//! not have.

use optimus_common::Reason;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{Driver, WorkloadSpec};

use super::report::Report;
use crate::state::{Feature, Node, State};

/// Lower-case parts of the system and engine errors that describe the host and not the workload.
const HOST_ERRORS: [&str; 8] = [
    "no space left on device",
    "disk quota exceeded",
    "read-only file system",
    "input/output error",
    "too many open files",
    "cannot allocate memory",
    "address already in use",
    "port is already allocated",
];

/// Returns whether every server takes node faults into account. Until then, all must apply plans without them.
pub(crate) fn avoids_node_faults(state: &State) -> bool {
    state.had(Feature::NodeFaults)
}

fn has_condition(state: &State, node: &Node, kind: &str) -> bool {
    node.facts
        .conditions
        .iter()
        .any(|condition| condition.kind == kind)
        && avoids_node_faults(state)
}

/// Checks that the node does not report a full disk.
pub fn check_disk(state: &State, node: &Node) -> Result<(), InfeasibleReason> {
    if has_condition(state, node, "disk_full") {
        Err(InfeasibleReason::DiskFull)
    } else {
        Ok(())
    }
}

/// Checks that the node reports no condition that would keep a new replica from starting.
pub(crate) fn check_conditions(
    state: &State,
    node: &Node,
    spec: &WorkloadSpec,
) -> Result<(), InfeasibleReason> {
    report_conditions(state, node, spec, &mut Err)
}

pub(super) fn report_conditions(
    state: &State,
    node: &Node,
    spec: &WorkloadSpec,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    if let Err(reason) = check_disk(state, node) {
        report(reason)?;
    }
    if matches!(spec.driver, Driver::Container(_)) && has_condition(state, node, "engine_down") {
        report(InfeasibleReason::EngineDown)?;
    }
    Ok(())
}

/// Returns whether a start that failed for this reason may succeed on another node.
pub(crate) fn is_node_fault(state: &State, reason: &Reason) -> bool {
    match reason {
        Reason::PortTaken { .. }
        | Reason::EngineDown { .. }
        | Reason::LimitNotEnforceable { .. }
        | Reason::CommandNotFound { .. }
        | Reason::NotExecutable { .. }
        | Reason::DirMissing { .. }
        | Reason::UserUnknown { .. } => true,
        Reason::StartFailed { step, .. }
            if step.starts_with(optimus_common::reason::EXECUTE_STEP) =>
        {
            state.had(Feature::ExecFaults)
        }
        Reason::StartFailed { error, .. } => {
            let error = error.to_lowercase();
            HOST_ERRORS.iter().any(|part| error.contains(part))
        }
        _ => false,
    }
}
