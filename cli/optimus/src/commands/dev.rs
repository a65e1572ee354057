//! `optimus dev`: flags and configuration of the single-machine development cluster.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use optimus_cli::dirs::data_dir;
use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::Terminal;

use crate::commands::agent::parse_port_range;
use crate::commands::proxy::ListenAddresses;

pub const EXAMPLES: &str = "Examples:
  optimus dev                 # Start a single-machine cluster
  optimus dev .               # Also deploy this directory
  optimus dev --keep web api  # Deploy two projects; keep them running on exit";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directories or project files to deploy after startup
    #[arg(value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// Data directory of the cluster [default: $XDG_DATA_HOME/optimus/dev]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address of the API (HTTPS)
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7600")]
    api_listen: SocketAddr,
    /// Address the agent connects to (QUIC, UDP)
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7601")]
    agent_listen: SocketAddr,
    /// Address of the ingress for HTTP; a free port is used if it is taken
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7680")]
    http_listen: SocketAddr,
    /// Address of the ingress for HTTPS; a free port is used if it is taken
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7643")]
    https_listen: SocketAddr,
    /// Address for service traffic from other nodes (TCP); a free port is used if it is taken
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7602")]
    tunnel_listen: SocketAddr,
    /// Range of ports assigned dynamically to workloads
    #[arg(long, value_name = "FIRST-LAST", default_value = "20000-29999", value_parser = parse_port_range)]
    ports: RangeInclusive<u16>,
    /// Keep workloads running and their data in place on exit
    #[arg(long)]
    keep: bool,
}

/// Resolved configuration of a single-machine cluster.
#[derive(Debug, Clone)]
pub struct DevConfig {
    /// Paths to deploy after startup with [`optimus_cli::commands::deploy::deploy_paths`]. May be empty.
    pub dirs: Vec<PathBuf>,
    /// Created if missing.
    pub data_dir: PathBuf,
    pub api_listen: SocketAddr,
    /// UDP address for agent connections.
    pub agent_listen: SocketAddr,
    pub proxy: ListenAddresses,
    pub ports: RangeInclusive<u16>,
    /// Keep workloads running on exit.
    pub keep: bool,
    /// Output for progress and results.
    pub terminal: Terminal,
}

impl Args {
    pub fn config(self, terminal: Terminal) -> Result<DevConfig, Failure> {
        let Args {
            dirs,
            data_dir: dir,
            api_listen,
            agent_listen,
            http_listen,
            https_listen,
            tunnel_listen,
            ports,
            keep,
        } = self;
        let proxy = ListenAddresses {
            http: http_listen,
            https: https_listen,
            tunnel: tunnel_listen,
        };
        Ok(DevConfig {
            dirs,
            data_dir: dir.map_or_else(|| data_dir("dev", false), Ok)?,
            api_listen,
            agent_listen,
            proxy,
            ports,
            keep,
            terminal,
        })
    }
}
