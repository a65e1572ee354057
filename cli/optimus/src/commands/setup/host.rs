//! Checks that this host can be set up, and reads its current state.

use std::fs::File;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use optimus_agent::link::{self, AgentIdentity};
use optimus_cli::commands::address::Address;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_common::join_token::{JoinToken, Role};
use optimus_control_plane::identity::record::IdentityRecord;
use optimus_host::env::HostEnv;
use optimus_host::{files, tls};

use super::paths;
use super::plan::{Host, Membership, Request, RoleState};
use super::systemd::{self, Unit};
use crate::commands::config_file::{self, SYSTEM_DIR};

/// Documentation addresses, which only a default route covers.
const OUTSIDE: [&str; 2] = ["203.0.113.1:9", "[2001:db8::1]:9"];
const INSTALL_HINT: &str = "install the optimus package, or the release tarball with install.sh; `optimus dev` needs neither";

/// Checks for root, systemd and the package. The returned lock keeps a second setup from running.
pub fn check_and_lock() -> Result<File, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(
            Failure::new(Exit::Denied, "`optimus setup` must run as root")
                .because(format!(
                    "it writes to {SYSTEM_DIR} and starts system services"
                ))
                .hint("run it again with sudo, or try Optimus without root with `optimus dev`"),
        );
    }
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(Failure::new(Exit::Failed, "`optimus setup` requires systemd")
            .because("systemd is not the init system of this host or container")
            .hint("run `optimus server` and `optimus agent` with your own supervisor, or try Optimus with `optimus dev`"));
    }
    for role in [Role::Server, Role::Agent] {
        let unit = Unit::new(role);
        let file = config_file::system_file(role);
        if unit.status()?.get("LoadState") == "not-found" {
            return Err(
                Failure::new(Exit::Failed, format!("{} is not installed", unit.name))
                    .hint(INSTALL_HINT),
            );
        }
        if !file.exists() {
            let hint = "reinstall the package, or create the file; it may be empty";
            return Err(
                Failure::new(Exit::Failed, format!("{} does not exist", file.display())).hint(hint),
            );
        }
    }
    let failed = |error: std::io::Error| {
        Failure::new(Exit::Failed, format!("cannot lock {SYSTEM_DIR}")).because(error.to_string())
    };
    let dir = File::open(SYSTEM_DIR).map_err(failed)?;
    if !files::lock(&dir).map_err(failed)? {
        return Err(
            Failure::new(Exit::Conflict, "another `optimus setup` is running")
                .hint("wait until it has finished"),
        );
    }
    Ok(dir)
}

/// Checks that a unit can start and reads the files that setup writes. A unit written by hand may not.
pub fn check_unit(role: Role) -> Result<(), Failure> {
    let unit = Unit::new(role);
    let file = config_file::system_file(role).display().to_string();
    let status = unit.status()?;
    let failure = Failure::new(Exit::Conflict, format!("cannot use {}", unit.name));
    match status.get("LoadState") {
        "masked" => Err(failure.because("the unit is masked").hint(format!("run `systemctl unmask {}`", unit.name))),
        "loaded" if status.get("ExecStart").contains(&file) => Ok(()),
        "loaded" => Err(failure.because(format!("the command in {} does not read {file}", status.get("FragmentPath"))).hint(format!(
            "move its flags to {file}, remove your own unit or override (see `systemctl cat {}`), and run `systemctl daemon-reload`",
            unit.name
        ))),
        state => Err(failure.because(format!("its load state is {state}")).hint(format!("see `systemctl status {}`", unit.name))),
    }
}

/// Returns the uid that a role's unit runs as.
pub fn service_uid(role: Role) -> Result<u32, Failure> {
    let unit = Unit::new(role);
    let status = unit.status()?;
    let user = Some(status.get("User"))
        .filter(|user| !user.is_empty())
        .unwrap_or("root");
    systemd::run("id", &["-u", user])
        .ok()
        .and_then(|uid| uid.trim().parse().ok())
        .ok_or_else(|| {
            Failure::new(Exit::Failed, format!("the user `{user}` does not exist"))
                .because(format!("{} runs as this user", unit.name))
                .hint(
                    "create the user; `systemd-sysusers` creates the one that the package declares",
                )
        })
}

pub async fn inspect(request: &Request) -> Result<Host, Failure> {
    let token = request.token.as_ref();
    let mut server = read_configuration(Role::Server, config_file::system_data_dir(Role::Server)?)?;
    let mut agent = read_configuration(Role::Agent, config_file::system_data_dir(Role::Agent)?)?;
    let record = server_record(&server.data_dir)?;
    server.membership = match &record {
        Some(record) => Some(Membership {
            cluster: Some(record.cluster.id.to_string()),
            matches_token: token.is_some_and(|token| {
                record
                    .cluster
                    .roots()
                    .iter()
                    .any(|root| tls::sha256(root) == token.ca_sha256)
            }),
        }),
        // A restored server has a Raft log, but gets its identity only when it starts.
        None => server.data_dir.join("raft").exists().then_some(Membership {
            cluster: None,
            matches_token: false,
        }),
    };
    server.known_servers = record
        .iter()
        .flat_map(|record| &record.servers)
        .map(|row| row.address.clone())
        .collect();
    if let Some(identity) = agent_identity(&agent.data_dir)? {
        agent.known_servers = identity.server_order();
        // For an agent that has joined, this only compares the token's CA with the known ones.
        let text = token.map(JoinToken::encode);
        let env = HostEnv::new();
        let matches_token = Box::pin(link::join_or_open(
            text.as_deref(),
            "",
            &agent.data_dir,
            &env,
        ))
        .await
        .is_ok();
        agent.membership = Some(Membership {
            cluster: Some(identity.cluster.to_string()),
            matches_token,
        });
    }
    let address = record
        .as_ref()
        .and_then(registered_address)
        .or_else(|| route_address(request).map(Address::from));
    Ok(Host {
        server,
        agent,
        address,
    })
}

fn read_configuration(role: Role, data_dir: PathBuf) -> Result<RoleState, Failure> {
    let mut state = RoleState {
        data_dir,
        has_token_file: Path::new(&paths::token(role)).exists(),
        ..RoleState::default()
    };
    for (path, table) in config_file::read_all(&config_file::system_file(role))? {
        if path == paths::drop_in(role) {
            state.drop_in = Some(table);
        } else {
            state.other_keys.extend(table);
        }
    }
    Ok(state)
}

pub fn server_record(data_dir: &Path) -> Result<Option<IdentityRecord>, Failure> {
    IdentityRecord::load(data_dir).map_err(|error| {
        Failure::from(anyhow::Error::from(error)).context("cannot read the server's identity")
    })
}

pub fn agent_identity(data_dir: &Path) -> Result<Option<AgentIdentity>, Failure> {
    AgentIdentity::open(data_dir).map_err(|error| {
        Failure::from(anyhow::Error::from(error)).context("cannot read the agent's identity")
    })
}

/// Returns the address under which the cluster knows this server, unless other hosts cannot use it.
fn registered_address(record: &IdentityRecord) -> Option<Address> {
    let address: Address = record
        .servers
        .iter()
        .find(|row| row.id == record.server)?
        .address
        .parse()
        .ok()?;
    Some(address).filter(|address| !address.ip().is_some_and(|ip| ip.is_loopback()))
}

/// Returns this host's address on the route to the cluster that it joins, or else on the default route.
fn route_address(request: &Request) -> Option<IpAddr> {
    let servers = request
        .token
        .iter()
        .flat_map(|token| &token.servers)
        .chain(&request.join_via);
    // The port does not affect the route.
    let targets = servers
        .filter_map(|text| text.parse::<Address>().ok())
        .map(|address| address.with_default_port(9));
    targets
        .chain(OUTSIDE.map(str::to_owned))
        .filter_map(|target| target.to_socket_addrs().ok())
        .flatten()
        .find_map(source_address)
}

/// Returns this host's address on the default route.
pub fn default_address() -> Option<IpAddr> {
    route_address(&Request::default())
}

/// Connecting a UDP socket sends nothing; it only selects the local address.
fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv6() {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    })
    .ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_loopback())
}
