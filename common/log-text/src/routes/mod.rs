//! Request statistics by route.

mod fold;
mod latency;
mod senders;
mod table;
mod tree;

pub use fold::fold;
pub(crate) use fold::is_id;
pub use latency::Latency;
pub use senders::{SenderStats, SenderTable};
pub use table::{RouteStats, RouteTable};
