//! Reports the exceptions that first appeared in a workload's current release.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_core::observation::{NewError, Observation};
use optimus_core::state::Workload;

use super::codes;

/// Maximum number of errors that a notice or a diagnosis quotes.
pub(crate) const QUOTED_MAX: usize = 3;
/// A quoted error is cut to this many bytes.
const QUOTE_BYTES_MAX: usize = 200;

/// Returns the new errors of the current release, the most recent first. The observation may predate a deploy.
pub(crate) fn of_workload<'a>(
    observation: Option<&'a Observation>,
    row: &Workload,
) -> Vec<&'a NewError> {
    let errors = observation.and_then(|seen| seen.logs.new_errors.get(&row.key));
    errors
        .into_iter()
        .flatten()
        .filter(|error| error.release == row.release)
        .collect()
}

/// Describes the new errors of a release without their text.
pub(crate) fn describe(release: u64, count: usize) -> String {
    match count {
        1 => format!("release {release} logs an error that earlier releases did not"),
        _ => format!("release {release} logs {count} errors that earlier releases did not"),
    }
}

pub(crate) fn errors_command(key: &WorkloadKey) -> String {
    format!("optimus errors {key}")
}

pub(super) fn problem(observation: Option<&Observation>, row: &Workload) -> Option<Problem> {
    let errors = of_workload(observation, row);
    let since = errors.iter().map(|error| error.first_at).min()?;
    Some(Problem {
        since: Some(since),
        evidence: errors.iter().copied().take(QUOTED_MAX).map(quote).collect(),
        ..Problem::new(
            codes::NEW_ERROR,
            ProblemSeverity::Notice,
            describe(row.release, errors.len()),
            errors_command(&row.key),
        )
    })
}

/// The exception comes last and keeps its label, so the API hides it from users without the `logs` permission.
pub(crate) fn quote(error: &NewError) -> String {
    let mut summary = error.summary.clone();
    summary.truncate(QUOTE_BYTES_MAX);
    match error.count {
        1 => format!("logged once; {summary}"),
        count => format!("logged {count} times; {summary}"),
    }
}
