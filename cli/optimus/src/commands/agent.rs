//! `optimus agent`: flags and configuration of the node agent.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use optimus_agent::link::AgentIdentity;
use optimus_cli::commands::address::{parse_host, parse_server};
use optimus_cli::commands::token_file;
use optimus_cli::dirs::data_dir;
use optimus_cli::ui::error::Failure;
use optimus_common::Name;

use crate::commands::config_file::CONFIG_ARG;
use crate::commands::proxy::ListenAddresses;

pub const EXAMPLES: &str = "Examples:
  optimus agent --join-file token.txt  # Join a cluster with a join token
  optimus agent                        # Start again after the first join
  OPTIMUS_JOIN_TOKEN=opt_join_... optimus agent
  optimus agent --server 10.0.1.5      # Follow a server to a new address
  optimus agent --config /etc/optimus/agent.toml";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// TOML file with a key for each flag; the *.toml files in the .d directory beside it override it, and flags
    /// override both
    #[arg(id = CONFIG_ARG, long = "config", value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Join token, needed only on first start. Other local users can see flags, so prefer --join-file or the
    /// environment variable
    #[arg(
        long,
        value_name = "TOKEN",
        env = "OPTIMUS_JOIN_TOKEN",
        hide_env_values = true
    )]
    join: Option<String>,
    /// Read the join token from a file, which may be deleted once the agent has joined
    #[arg(long, value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Additional address at which to look for a server, for example after it has moved; the default port is 7601
    /// (repeatable)
    #[arg(long = "server", value_name = "HOST[:PORT]", value_parser = parse_server)]
    servers: Vec<String>,
    /// Data directory [default: /var/lib/optimus/agent for root, else $XDG_DATA_HOME/optimus/agent]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Range of ports assigned dynamically to workloads
    #[arg(long, value_name = "FIRST-LAST", default_value = "20000-29999", value_parser = parse_port_range)]
    ports: RangeInclusive<u16>,
    /// Address at which this node's workloads are reachable [default: the one used to reach the server]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Address of the ingress for HTTP; opened once the cluster has a domain
    #[arg(long, value_name = "ADDRESS", default_value = "[::]:80")]
    http_listen: SocketAddr,
    /// Address of the ingress for HTTPS; opened once the cluster has a domain
    #[arg(long, value_name = "ADDRESS", default_value = "[::]:443")]
    https_listen: SocketAddr,
    /// Address for service traffic from other nodes (TCP); a free port is used if it is taken
    #[arg(long, value_name = "ADDRESS", default_value = "[::]:7602")]
    tunnel_listen: SocketAddr,
    /// Let workloads with `expose` reach the cloud's metadata service, and so this host's credentials
    #[arg(long)]
    allow_metadata: bool,
    /// Name of this node [default: its host name]
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// User to run workloads as, unless the project file sets one [default: a dynamic user if root, else the agent's
    /// user]
    #[arg(long, value_name = "USER")]
    workload_user: Option<String>,
    /// Simulate workloads instead of running them, as scripted by their MOCK variable. For demos and tests
    #[arg(long)]
    mock: bool,
    /// API address of a server to join through with the agent secret (repeatable)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_host, requires = "agent_secret_file", help_heading = "Shared secrets")]
    join_via: Vec<String>,
    /// File with the secret that admits agents
    #[arg(long, value_name = "FILE", help_heading = "Shared secrets")]
    agent_secret_file: Option<PathBuf>,
}

/// Resolved configuration of the agent.
#[derive(Clone, PartialEq, Eq)]
pub struct AgentConfig {
    /// The join token, trimmed but not validated.
    pub join: Option<String>,
    /// Additional `host:port` addresses of servers.
    pub servers: Vec<String>,
    /// Created if missing.
    pub data_dir: PathBuf,
    /// Dynamic ports, first to last; never empty, never below 1024.
    pub ports: RangeInclusive<u16>,
    pub address: Option<IpAddr>,
    pub proxy: ListenAddresses,
    /// Defaults to the host name.
    pub name: Option<Name>,
    pub workload_user: Option<String>,
    /// Simulate workloads instead of running them.
    pub mock: bool,
    pub allow_metadata: bool,
    /// Joining with a shared secret instead of a token.
    pub bootstrap: crate::bootstrap::Options,
}

impl std::fmt::Debug for AgentConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The token stays out of logs.
        let AgentConfig {
            join: _,
            servers,
            data_dir,
            ports,
            address,
            proxy,
            name,
            workload_user,
            mock,
            allow_metadata,
            bootstrap,
        } = self;
        write!(
            f,
            "AgentConfig({data_dir:?}, ports {ports:?}, address {address:?}, {proxy:?}, name {name:?}, user {workload_user:?}, mock {mock}, metadata {allow_metadata}, \
             servers {servers:?}, {bootstrap:?})"
        )
    }
}

impl Args {
    /// Resolves the configuration and reads the join token.
    pub fn config(mut self) -> Result<AgentConfig, Failure> {
        let join = self.join.take();
        let join_file = self.join_file.take();
        let config = self.without_secrets()?;
        let inline = join
            .map(|token| token.trim().to_owned())
            .filter(|token| !token.is_empty());
        let from_file = match join_file {
            // An unreadable identity is reported at startup.
            Some(file) => token_file::read_unless_used(&file, || {
                !matches!(AgentIdentity::open(&config.data_dir), Ok(None))
            })?,
            None => None,
        };
        if from_file.is_some() && inline.is_some() && from_file != inline {
            eprintln!(
                "warning: the token in --join-file is used, and the different one in --join or OPTIMUS_JOIN_TOKEN is not"
            );
        }
        let join = from_file.or(inline);
        Ok(AgentConfig { join, ..config })
    }

    /// Resolves the configuration without the join token.
    pub fn without_secrets(self) -> Result<AgentConfig, Failure> {
        let Args {
            _config: _,
            join: _,
            join_file: _,
            servers,
            data_dir: dir,
            ports,
            address,
            http_listen,
            https_listen,
            tunnel_listen,
            name,
            workload_user,
            mock,
            allow_metadata,
            join_via,
            agent_secret_file: agent_secret,
        } = self;
        let data_dir = dir.map_or_else(|| data_dir("agent", true), Ok)?;
        let proxy = ListenAddresses {
            http: http_listen,
            https: https_listen,
            tunnel: tunnel_listen,
        };
        let bootstrap = crate::bootstrap::Options {
            join_via,
            join_only: false,
            server_secret: None,
            agent_secret,
        };
        Ok(AgentConfig {
            join: None,
            servers,
            data_dir,
            ports,
            address,
            proxy,
            name,
            workload_user,
            mock,
            allow_metadata,
            bootstrap,
        })
    }
}

pub fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text
        .split_once('-')
        .ok_or("expected FIRST-LAST, such as 20000-29999")?;
    let port = |text: &str| {
        text.trim()
            .parse::<u16>()
            .map_err(|_| format!("`{text}` is not a port"))
    };
    let first = port(first)?;
    let last = port(last)?;
    if first < 1024 {
        return Err("ports below 1024 cannot be assigned dynamically".into());
    }
    if first > last {
        return Err(format!(
            "the first port ({first}) is greater than the last ({last})"
        ));
    }
    Ok(first..=last)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_are_checked() {
        assert_eq!(parse_port_range("20000-29999").unwrap(), 20000..=29999);
        for bad in ["", "20000", "3-x", "80-90", "300-200", "2000-70000"] {
            assert!(parse_port_range(bad).is_err(), "{bad}");
        }
    }
}
