//! The log history of a server: its files, and searches over the files of several servers.
//!
//! A [`Store`] appends the pieces that nodes send to one stream for each workload's output and access log. A [`Snapshot`]
//! joins the listings of all stores with the nodes' newest lines, and scans them. A line is identified by its position in
//! its node's log, so it is returned once, however many copies exist. Everything here blocks.

mod coverage;
mod errors;
mod frames;
mod gap;
mod line;
mod record;
mod scan;
mod search;
mod snapshot;
mod sources;
mod store;
mod stream;
mod summaries;
#[cfg(test)]
mod tests;

pub use errors::ErrorScan;
pub use gap::{GapReason, describe_gap};
pub use line::{LineId, ParseLineIdError};
pub use scan::Query;
pub use search::{Hit, Order, Page};
pub use snapshot::{ReadSegment, Snapshot, Visibility};
pub use sources::SourceId;
pub use store::{Incarnation, ListRequest, Listing, Store, StreamListing};
pub use stream::{AGE_DEFAULT, Retention, StreamKey};
pub use summaries::RequestSummary;
