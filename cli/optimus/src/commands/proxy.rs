//! `optimus proxy`: flags of the node's proxy process, which the agent starts.

use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Private directory for the control socket
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
}

/// The listen addresses of a node's proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenAddresses {
    pub http: SocketAddr,
    pub https: SocketAddr,
    pub tunnel: SocketAddr,
}
