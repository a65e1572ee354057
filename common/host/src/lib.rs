//! Host implementations of the traits in `optimus-common` (clock, entropy, task spawning and disk), and the file, TLS,
//! QUIC and logging helpers that the server and the agent share.
//!
//! The client-only CLI also builds on macOS, without the parts that are marked as Linux-only.

pub mod backup_room;
#[cfg(target_os = "linux")]
pub mod bpf;
pub mod bundle;
pub mod clock;
#[cfg(target_os = "linux")]
pub mod dial;
pub mod disk;
#[cfg(target_os = "linux")]
pub mod disk_reserve;
pub mod entropy;
pub mod env;
pub mod failpoint;
pub mod files;
pub mod lookup;
#[cfg(target_os = "linux")]
pub mod net;
pub mod open_files;
#[cfg(target_os = "linux")]
pub mod overlay;
pub mod php;
pub mod resolve;
pub mod safe_tar;
pub mod spawn;
pub mod speedup;
pub mod telemetry;
pub mod tls;
#[cfg(target_os = "linux")]
pub mod transport;
pub mod tree;
