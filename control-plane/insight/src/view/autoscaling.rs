//! Converts the autoscaler's status of a service to its API type.

use optimus_api_types::v1::{AutoscaleStatus, ReasonView, ScaleHold};
use optimus_core::state::{AutoscaleRow, State, Workload};

/// Returns `None` if the workload is not autoscaled.
pub(super) fn autoscale_status(state: &State, workload: &Workload) -> Option<AutoscaleStatus> {
    let AutoscaleRow {
        last_decision,
        hold,
        blocked_by,
        has_reported_limit: _,
        used_at: _,
    } = workload.autoscaling.as_deref()?;
    let policy = state.autoscale_policy(workload)?;
    let idle = workload.replicas == 0 && !workload.stopped;
    let hold = if state.is_rolling_out(workload) {
        Some(ScaleHold::Deployment)
    } else {
        hold.filter(|_| !workload.stopped)
    };
    let blocked_by = blocked_by
        .as_ref()
        .filter(|_| matches!(hold, Some(ScaleHold::Quota | ScaleHold::Capacity)));
    let detail = match (hold, blocked_by, last_decision) {
        (Some(hold), Some(reason), _) => format!("; holding: {hold} ({reason})"),
        (Some(hold), None, _) => format!("; holding: {hold}"),
        _ if idle => "; idle until the next request".to_owned(),
        // A deployment may have changed the count since.
        (None, _, Some(decision)) if decision.to == workload.replicas && !workload.stopped => {
            format!("; {decision}")
        }
        _ => String::new(),
    };
    Some(AutoscaleStatus {
        min: policy.min,
        max: policy.max,
        idle,
        last_decision: *last_decision,
        hold,
        blocked_by: blocked_by.map(ReasonView::from),
        summary: format!("{}..{} replicas{detail}", policy.min, policy.max),
    })
}
