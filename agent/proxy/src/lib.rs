//! The data plane of a node: the ingress, service names, and tunnels to other nodes. It runs as `optimus proxy`.
//!
//! ```text
//! client ──► http ──┐                  ┌──► replica on this node
//! client ──► tcp ───┼──► upstream ─────┤
//! workload ► tcp ───┘                  └──► mTLS ──► tunnel on another node ──► replica there
//! ```
//!
//! The agent starts the proxy and feeds it through [`control`]. The proxy outlives the agent, stores nothing on disk and
//! never contacts a server. A new proxy takes over the state and listening sockets of the one that is running.

mod connectivity;
pub mod control;
mod file_server;
mod http;
mod listeners;
pub mod nftables;
mod process;
mod resolver;
mod shared;
mod sockopt;
mod table;
mod tcp;
mod upstream;
mod workloads;

// The parsers are public for the fuzz targets.
#[doc(hidden)]
pub use self::http::{framing, proxy_protocol};
pub use file_server::FileServer;
pub use process::run;
