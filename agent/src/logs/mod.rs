//! Allocation logs: reading what the runners wrote, and limiting its size.
//!
//! A runner writes `allocs/<alloc>/<attempt>/log.<n>`, with each line as `<unix_ms> <O|E> text`, and starts a new
//! segment when one is full. Runners write even while no agent is running; this module only reads, compresses and
//! deletes. [`segments`] lists the files, [`reader`] reads them, and [`compress`] and [`retention`] bound their size.

pub mod compress;
pub mod reader;
pub mod retention;
pub mod segments;

pub use reader::{last_lines, stream};
