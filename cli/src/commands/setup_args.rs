//! The command line of `optimus setup`. A client-only build has it too, for `--ssh`.

use std::path::PathBuf;

use optimus_common::spec::network::validate_host;
use optimus_common::{Name, Span, UserName};

use super::address::{Address, parse_host, parse_server};

pub const EXAMPLES: &str = "Examples:
  optimus setup                        # Create a single-node cluster
  optimus setup --join-file token.txt  # Join as an agent or a server
  optimus setup --restore s3://acme/optimus  # Restore a lost cluster
  optimus setup --install-docker --install-compiler
  optimus setup --advertise 10.0.0.5 --base-domain apps.example.com
  optimus setup --join-via 10.0.0.5 --agent-secret-file agent.secret
  optimus setup --ssh root@192.0.2.10 --from https://example.com/optimus/0.3.0";

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Join a cluster as an agent or a server, depending on the token. Other local users can see flags, so prefer
    /// --join-file
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["join_file", "join_via"])]
    pub join: Option<String>,
    /// Read the join token from a file
    #[arg(long, value_name = "FILE", conflicts_with = "join_via")]
    pub join_file: Option<PathBuf>,
    /// Run only a server, so that no workloads run on this host
    #[arg(long, conflicts_with = "name")]
    pub no_agent: bool,
    /// Address at which other hosts reach this one [default: the address of the route to the cluster, or of the default
    /// route]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<Address>,
    /// New address of a server, for a member whose servers have moved; the default port is 7601 (repeatable)
    #[arg(long = "server", value_name = "HOST[:PORT]", value_parser = parse_server)]
    pub servers: Vec<String>,
    /// Name of this node [default: its host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<Name>,
    /// Additional host name that the API accepts (repeatable)
    #[arg(long = "allow-host", value_name = "HOST")]
    pub allow_hosts: Vec<String>,
    /// Give each web service the host WORKLOAD.ENVIRONMENT.PROJECT.DOMAIN
    #[arg(long, value_name = "DOMAIN", value_parser = parse_domain)]
    pub base_domain: Option<String>,
    /// Maximum time to wait for the services to start (exit code 7) [default: 5m, or 30m with --join-via]
    #[arg(long, value_name = "TIME")]
    pub timeout: Option<Span>,
    /// Restore the cluster that `optimus backup setup` has backed up to this bucket. The credentials are read from
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and the recovery key from standard input, or both from prompts
    #[arg(
        long,
        value_name = "BUCKET",
        value_parser = super::backup::setup::parse_bucket,
        conflicts_with_all = ["join", "join_file", "join_via", "no_agent", "servers", "ssh"],
        help_heading = "Restore"
    )]
    pub restore: Option<String>,
    /// Only restore and verify the data. Nothing is written to the bucket, and no application starts
    #[arg(long, requires = "restore", help_heading = "Restore")]
    pub test: bool,
    /// Confirm that the hosts of the old cluster are off
    #[arg(long, short, requires = "restore", help_heading = "Restore")]
    pub yes: bool,
    /// Install Docker with the package manager, if the host has no container engine [default: ask in a terminal]
    #[arg(long, help_heading = "Packages")]
    pub install_docker: bool,
    /// Do not offer to install Docker
    #[arg(long, conflicts_with = "install_docker", help_heading = "Packages")]
    pub no_install_docker: bool,
    /// Install C and C++ compilers, make and Python for native extensions, if missing [default: ask in a terminal]
    #[arg(long, help_heading = "Packages")]
    pub install_compiler: bool,
    /// Do not offer to install a compiler
    #[arg(long, conflicts_with = "install_compiler", help_heading = "Packages")]
    pub no_install_compiler: bool,
    /// Switch on the distribution's automatic security updates, with unattended-upgrades or dnf-automatic [default: ask
    /// in a terminal]
    #[arg(long, help_heading = "Packages")]
    pub auto_updates: bool,
    /// Do not offer automatic security updates
    #[arg(long, conflicts_with = "auto_updates", help_heading = "Packages")]
    pub no_auto_updates: bool,
    /// Only print the first questions as JSON, so that `--ssh` can ask them on the user's machine
    #[arg(long, hide = true, conflicts_with = "ssh")]
    pub print_questions: bool,
    /// API address of a server to join through with a shared secret; the first host creates the cluster (repeatable)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_host, help_heading = "Shared secrets")]
    pub join_via: Vec<String>,
    /// File with the secret that admits servers; makes this host a server
    #[arg(long, value_name = "FILE", help_heading = "Shared secrets")]
    pub server_secret_file: Option<PathBuf>,
    /// File with the secret that admits agents
    #[arg(long, value_name = "FILE", help_heading = "Shared secrets")]
    pub agent_secret_file: Option<PathBuf>,
    /// Set up this host through ssh instead of the local one, and log in to its cluster
    #[arg(long, value_name = "USER@HOST", help_heading = "Another host")]
    pub ssh: Option<String>,
    /// Release to install there: a URL, or a directory on this machine [default: use the installed version]
    #[arg(
        long,
        value_name = "URL_OR_DIR",
        requires = "ssh",
        help_heading = "Another host"
    )]
    pub from: Option<String>,
    /// User to log in as; a new one becomes an administrator [default: your local user name]
    #[arg(
        long,
        value_name = "NAME",
        requires = "ssh",
        help_heading = "Another host"
    )]
    pub user: Option<UserName>,
}

pub fn parse_domain(text: &str) -> Result<String, String> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    if domain.starts_with("*.") {
        return Err("give the domain without `*.`".into());
    }
    validate_host(&domain).map(|()| domain)
}
