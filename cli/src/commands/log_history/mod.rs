//! What `logs`, `errors` and `requests` share: their scope, their time range, and the report of missing logs.

mod coverage;
mod scope;
mod time;

pub use coverage::{report_coverage, report_history_start, warn_of_gaps};
pub use scope::HistoryScope;
pub use time::{TimeArg, TimeRange};

/// The parameters of a request.
pub type Query = Vec<(&'static str, String)>;
