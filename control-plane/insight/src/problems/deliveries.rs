//! Detects notification receivers and webhooks that do not accept their messages.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::model::notifications::DroppedMessages;
use optimus_common::{Span, Timestamp};
use optimus_core::state::State;

use super::codes;

/// A rejected message is not sent again, so on a quiet route no success may follow to end the problem.
const REJECTION_COUNTS_FOR: Span = Span::secs(24 * 3600);

/// Reports all failing destinations as one problem. Their errors are left out, because reading those requires the
/// `webhooks` permission.
pub(super) fn failing(state: &State, now: Timestamp) -> Option<Problem> {
    let receivers = state.receivers.iter().filter_map(|(name, row)| {
        let since = row.failing.as_ref().map(|(since, _)| *since);
        let since = since.or(rejected_at(
            row.dropped.as_ref(),
            row.last_delivered_at,
            now,
        ))?;
        Some((
            since,
            format!("receiver {name}"),
            format!("optimus notifications show {name}"),
        ))
    });
    let webhooks = state.webhooks.iter().filter_map(|(name, row)| {
        let since = row.failing.as_ref().map(|(since, _)| *since);
        let since = since.or(rejected_at(
            row.dropped.as_ref(),
            row.last_delivered_at,
            now,
        ))?;
        Some((
            since,
            format!("webhook {name}"),
            format!("optimus webhooks show {name}"),
        ))
    });
    let failing: Vec<_> = receivers.chain(webhooks).collect();
    let (since, _, next_step) = failing.iter().min()?;
    let names: Vec<&str> = failing.iter().map(|(_, name, _)| name.as_str()).collect();
    let summary = format!("deliveries to {} are failing", names.join(", "));
    Some(Problem {
        since: Some(*since),
        ..Problem::new(
            codes::DELIVERY_FAILING,
            ProblemSeverity::Warning,
            summary,
            next_step.clone(),
        )
    })
}

/// Returns when the latest message was rejected, if it was.
fn rejected_at(
    dropped: Option<&DroppedMessages>,
    delivered_at: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let at = dropped?.last_at;
    (Some(at) > delivered_at && now.since(at) < REJECTION_COUNTS_FOR).then_some(at)
}
