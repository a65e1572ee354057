//! Filtering, sorting, projection and pagination of lists.

pub mod item_schema;
pub mod options;
pub mod paging;
mod projection;
mod sort_key;
