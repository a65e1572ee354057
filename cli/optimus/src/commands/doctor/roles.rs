//! Detects whether this host is a server, an agent, both or neither, and with which settings.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use optimus_agent::link::AgentIdentity;
use optimus_cli::dirs;
use optimus_cli::ui::error::Failure;
use optimus_common::join_token;
use optimus_control_plane::identity::record::{self, IdentityRecord};
use optimus_host::telemetry::ErrorChain;

use super::probe::{AGENT_PORT, API_PORT};
use super::process::{Process, is_root};
use super::report::{Check, NEEDS_ROOT, Verdict};
use crate::commands::agent::AgentConfig;
use crate::commands::config_file::{self, SYSTEM_DIR};
use crate::commands::proxy::ListenAddresses;
use crate::commands::server::ServerConfig;

/// The agent's identity file, relative to its data directory.
pub const AGENT_IDENTITY: &str = "identity/agent";

/// The state of a server or an agent on this host.
#[derive(Debug)]
pub struct Instance {
    /// `server` or `agent`.
    pub role: &'static str,
    pub data_dir: PathBuf,
    /// False if the host is checked only for whether it could take this role.
    pub is_set_up: bool,
    /// Whether the data directory is the one that the systemd unit would use.
    pub is_default: bool,
    pub process: io::Result<Option<Process>>,
}

pub struct Server {
    pub instance: Instance,
    pub api_listen: SocketAddr,
    pub agent_listen: SocketAddr,
    pub advertise: Option<String>,
    /// The operator's certificate and key for the API.
    pub certificate: Option<(PathBuf, PathBuf)>,
    pub record: Option<IdentityRecord>,
}

pub struct Agent {
    pub instance: Instance,
    pub listen: ListenAddresses,
    pub workload_user: Option<String>,
    pub identity: Option<AgentIdentity>,
}

pub struct Host {
    pub server: Option<Server>,
    pub agent: Option<Agent>,
}

impl Host {
    /// Detects the roles. Also returns the results of reading their configuration and identities.
    pub fn detect(
        server_dir: Option<&Path>,
        agent_dir: Option<&Path>,
        joins_as: Option<join_token::Role>,
        has_context: bool,
    ) -> (Host, Vec<Check>) {
        let server_config = config_file::effective_server();
        let agent_config = config_file::effective_agent();
        let server = Instance::find(
            "server",
            record::FILE,
            server_dir,
            server_config
                .as_ref()
                .ok()
                .map(|config| config.data_dir.as_path()),
        );
        let agent = Instance::find(
            "agent",
            AGENT_IDENTITY,
            agent_dir,
            agent_config
                .as_ref()
                .ok()
                .map(|config| config.data_dir.as_path()),
        );
        let (is_server, is_agent) = match (server_dir.is_some(), agent_dir.is_some()) {
            (false, false) => {
                choose_roles((server.is_set_up, agent.is_set_up), joins_as, has_context)
            }
            given => given,
        };
        let mut checks = Vec::new();
        let server = is_server.then(|| {
            Server::open(
                server,
                usable(server_config, "server", &mut checks),
                &mut checks,
            )
        });
        let agent = is_agent.then(|| {
            Agent::open(
                agent,
                usable(agent_config, "agent", &mut checks),
                &mut checks,
            )
        });
        (Host { server, agent }, checks)
    }

    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.server
            .iter()
            .map(|server| &server.instance)
            .chain(self.agent.iter().map(|agent| &agent.instance))
    }

    pub fn roles(&self) -> Vec<&'static str> {
        self.instances().map(|instance| instance.role).collect()
    }
}

/// Decides whether to check the host as a server and as an agent. A new host gets the roles that `optimus setup` would
/// give it, unless it has a context, which makes it a client.
fn choose_roles(
    set_up: (bool, bool),
    joins_as: Option<join_token::Role>,
    has_context: bool,
) -> (bool, bool) {
    match (set_up, joins_as) {
        (_, Some(join_token::Role::Server)) => (true, true),
        ((false, false), Some(join_token::Role::Agent)) => (false, true),
        ((false, false), None) => (!has_context, !has_context),
        _ => set_up,
    }
}

impl Instance {
    fn find(
        role: &'static str,
        identity_file: &str,
        given: Option<&Path>,
        configured: Option<&Path>,
    ) -> Instance {
        // An ordinary user cannot look inside the system's data directory, but can see that it exists.
        let has_data = |dir: &Path| {
            dir.join(identity_file)
                .try_exists()
                .unwrap_or_else(|_| dir.exists())
        };
        let system = dirs::system_data_dir(role);
        let default = configured
            .filter(|dir| is_root() || has_data(dir) || !has_data(&system))
            .unwrap_or(&system);
        let data_dir = given.unwrap_or(default);
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        let is_default = data_dir == default;
        let process = Process::using(&data_dir);
        // A host that failed to join has no identity yet, only the configuration that `optimus setup` wrote.
        let is_configured = is_default
            && Path::new(SYSTEM_DIR)
                .join(format!("{role}.d/10-setup.toml"))
                .exists();
        let is_set_up = has_data(&data_dir) || is_configured || matches!(process, Ok(Some(_)));
        Instance {
            role,
            data_dir,
            is_set_up,
            is_default,
            process,
        }
    }

    pub fn running(&self) -> Option<&Process> {
        self.process.as_ref().ok()?.as_ref()
    }

    /// Returns a flag of the running process. Flags override the configuration, and hosts that were set up by hand have only flags.
    fn flag<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.running()?.flag(name)?.parse().ok()
    }

    /// Returns the identity that was loaded, and records a check if there should be one but is not.
    fn identity<T>(
        &self,
        loaded: Result<Option<T>, impl std::error::Error + 'static>,
        checks: &mut Vec<Check>,
    ) -> Option<T> {
        let role = self.role;
        let verdict = match loaded {
            Ok(Some(identity)) => return Some(identity),
            Ok(None) if !self.is_set_up => return None,
            Ok(None) => Verdict::failed(
                "has not joined a cluster",
                format!(
                    "read `journalctl -u optimus-{role}`, and test the join token with `optimus doctor --join-file FILE`"
                ),
            ),
            Err(error) => unreadable(
                ErrorChain(&error).to_string(),
                "repair the file, or empty the data directory and join again",
            ),
        };
        checks.push(verdict.about("identity", role));
        None
    }
}

impl Server {
    fn open(instance: Instance, config: Option<ServerConfig>, checks: &mut Vec<Check>) -> Server {
        let config = config.as_ref();
        let listen = |flag: &str, configured: Option<SocketAddr>, port: u16| {
            instance
                .flag(flag)
                .or(configured)
                .unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        };
        Server {
            api_listen: listen(
                "--api-listen",
                config.map(|config| config.api_listen),
                API_PORT,
            ),
            agent_listen: listen(
                "--agent-listen",
                config.map(|config| config.agent_listen),
                AGENT_PORT,
            ),
            advertise: instance
                .flag("--advertise")
                .or_else(|| config?.advertise.clone()),
            certificate: config.and_then(|config| config.http.certificate.clone()),
            record: instance.identity(IdentityRecord::load(&instance.data_dir), checks),
            instance,
        }
    }
}

impl Agent {
    fn open(instance: Instance, config: Option<AgentConfig>, checks: &mut Vec<Check>) -> Agent {
        let any = |port: u16| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let configured = config.as_ref().map_or(
            ListenAddresses {
                http: any(80),
                https: any(443),
                tunnel: any(7602),
            },
            |config| config.proxy,
        );
        Agent {
            listen: ListenAddresses {
                http: instance.flag("--http-listen").unwrap_or(configured.http),
                https: instance.flag("--https-listen").unwrap_or(configured.https),
                tunnel: instance
                    .flag("--tunnel-listen")
                    .unwrap_or(configured.tunnel),
            },
            workload_user: instance
                .flag("--workload-user")
                .or_else(|| config?.workload_user),
            identity: instance.identity(AgentIdentity::open(&instance.data_dir), checks),
            instance,
        }
    }
}

/// Returns the configuration, or records why it cannot be used. The other checks then assume the defaults.
fn usable<T>(config: Result<T, Failure>, role: &str, checks: &mut Vec<Check>) -> Option<T> {
    let fix = format!("correct {SYSTEM_DIR}/{role}.toml or the files in {SYSTEM_DIR}/{role}.d");
    let check = |failure: Failure| {
        let text = std::iter::once(failure.summary)
            .chain(failure.causes)
            .collect::<Vec<_>>()
            .join(": ");
        unreadable(text, &failure.hint.unwrap_or(fix)).about("config", role)
    };
    config.map_err(|failure| checks.push(check(failure))).ok()
}

/// Judges a file that cannot be loaded. A lack of permission is not the host's fault.
pub fn unreadable(error: String, fix: &str) -> Verdict {
    if !is_root() && error.contains("Permission denied") {
        Verdict::skipped(NEEDS_ROOT)
    } else {
        Verdict::failed(error, fix)
    }
}

#[cfg(test)]
mod tests {
    use join_token::Role;

    use super::*;

    #[test]
    fn roles_follow_the_data_then_the_join_token_then_the_context() {
        assert_eq!(choose_roles((true, false), None, true), (true, false));
        assert_eq!(
            choose_roles((true, false), Some(Role::Agent), false),
            (true, false)
        );
        assert_eq!(
            choose_roles((false, false), Some(Role::Agent), true),
            (false, true)
        );
        assert_eq!(
            choose_roles((false, true), Some(Role::Server), false),
            (true, true)
        );
        assert_eq!(
            choose_roles((false, false), None, true),
            (false, false),
            "a workstation is only a client"
        );
        assert_eq!(
            choose_roles((false, false), None, false),
            (true, true),
            "a new host is checked for a single-node cluster"
        );
    }
}
