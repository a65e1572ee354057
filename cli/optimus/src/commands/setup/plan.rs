//! Decides which services this host runs, and with which files. Does no I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use optimus_cli::commands::address::Address;
use optimus_cli::commands::setup_questions::{Extra, is_public};
use optimus_cli::ui::error::{Exit, Failure};
use optimus_common::Timestamp;
use optimus_common::join_token::{JoinToken, Role};
use toml::{Table, Value};

use super::checks::{already_member, check_flags, check_membership};
use super::{moving, paths};

const API_PORT: u16 = 7600;
const AGENT_PORT: u16 = 7601;

/// The flags, with the contents of the files that they name.
#[derive(Default)]
pub struct Request {
    pub token: Option<JoinToken>,
    pub no_agent: bool,
    /// The server's data comes from a bucket.
    pub restores: bool,
    /// The software to install if it is missing.
    pub extras: Vec<Extra>,
    pub advertise: Option<Address>,
    /// `host:port` of servers that have moved.
    pub servers: Vec<String>,
    pub name: Option<String>,
    pub allow_hosts: Vec<String>,
    pub base_domain: Option<String>,
    pub join_via: Vec<String>,
    pub server_secret: Option<String>,
    pub agent_secret: Option<String>,
}

/// The state of the host before setup.
#[derive(Default)]
pub struct Host {
    pub server: RoleState,
    pub agent: RoleState,
    /// The address to advertise if none is given or configured.
    pub address: Option<Address>,
}

#[derive(Default)]
pub struct RoleState {
    /// The drop-in file of an earlier setup.
    pub drop_in: Option<Table>,
    /// The keys of all other configuration files.
    pub other_keys: Table,
    pub data_dir: PathBuf,
    pub membership: Option<Membership>,
    /// The server addresses that a member has stored.
    pub known_servers: Vec<String>,
    /// Whether an interrupted setup left its copy of a join token.
    pub has_token_file: bool,
}

pub struct Membership {
    /// `None` for a server that has data but has not started with it yet.
    pub cluster: Option<String>,
    /// Whether the token of the request is for this cluster.
    pub matches_token: bool,
}

/// How a service becomes part of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Join {
    AlreadyMember,
    NewCluster,
    Token,
    /// With a token from the server on this host.
    LocalToken,
    SharedSecret,
}

/// A service to configure and start.
pub struct Service {
    pub role: Role,
    pub join: Join,
    pub drop_in: Table,
    /// Paths and contents of the files that only the service's user may read.
    pub secrets: Vec<(String, String)>,
}

impl Host {
    pub fn state(&self, role: Role) -> &RoleState {
        if role == Role::Server {
            &self.server
        } else {
            &self.agent
        }
    }
}

impl RoleState {
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.drop_in
            .as_ref()
            .and_then(|table| table.get(key))
            .or_else(|| self.other_keys.get(key))
    }

    pub fn list(&self, key: &str) -> Vec<String> {
        let values = self.get(key).map(|value| {
            value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice)
        });
        values
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect()
    }

    /// Returns how the existing configuration joins a cluster.
    fn configured_join(&self) -> Option<Join> {
        let has_token = self.get("join_file").or(self.get("join")).is_some();
        if has_token {
            Some(Join::Token)
        } else {
            (!self.list("join_via").is_empty()).then_some(Join::SharedSecret)
        }
    }
}

impl Request {
    pub fn token_for(&self, role: Role) -> Option<&JoinToken> {
        self.token.as_ref().filter(|token| token.role == role)
    }

    pub fn joins(&self) -> bool {
        self.token.is_some() || !self.join_via.is_empty()
    }
}

/// Returns the services in the order in which they start. Settings of an earlier setup stay unless a flag replaces them.
pub fn plan(request: &Request, host: &Host, now: Timestamp) -> Result<Vec<Service>, Failure> {
    let has_server = runs_server(request, host);
    check_flags(request, host, has_server)?;
    check_membership(request, host)?;
    let mut services = Vec::new();
    if has_server {
        services.push(server(request, host, now)?);
    }
    // Repeating setup on a server that was set up with --no-agent must not add an agent.
    let is_server_only = !request.restores
        && host.server.membership.is_some()
        && host.server.drop_in.is_some()
        && host.agent.drop_in.is_none();
    if !request.no_agent && (!is_server_only || request.joins() || request.name.is_some()) {
        let mut agent = agent(request, host, has_server, now)?;
        if let Some(server) = services.first() {
            moving::follow_local_server(&mut agent, server, host);
        }
        services.push(agent);
    }
    let for_nodes = request.extras.iter().find(|extra| extra.needs_node());
    match for_nodes.filter(|_| !has_agent(&services)) {
        Some(extra) => Err(
            Failure::usage(format!("--{} applies only to a node", extra.flag()))
                .because("this host runs only a server, which neither builds nor runs workloads")
                .hint("remove the flag"),
        ),
        None => Ok(services),
    }
}

pub fn has_agent(services: &[Service]) -> bool {
    services.iter().any(|service| service.role == Role::Agent)
}

/// Returns the address of a server that creates a cluster, if it is private and the API has no other name.
pub fn private_address(host: &Host, services: &[Service]) -> Option<Ipv4Addr> {
    let server = services.iter().find(|s| s.join == Join::NewCluster)?;
    let get = |key: &str| server.drop_in.get(key).or(host.server.get(key));
    match get("advertise")?.as_str()?.parse::<Address>().ok()?.ip()? {
        IpAddr::V4(ip) if !is_public(ip) && get("allow_host").is_none() => Some(ip),
        _ => None,
    }
}

fn runs_server(request: &Request, host: &Host) -> bool {
    if host.server.membership.is_some()
        || request.token_for(Role::Server).is_some()
        || request.server_secret.is_some()
    {
        return true;
    }
    let is_agent =
        request.joins() || request.agent_secret.is_some() || host.agent.membership.is_some();
    !is_agent && (host.server.drop_in.is_some() || host.agent.configured_join().is_none())
}

/// Plans the keys and files with which a service joins. `default` applies if neither flags nor files name a cluster.
fn service(
    role: Role,
    request: &Request,
    state: &RoleState,
    default: Join,
    now: Timestamp,
) -> Result<Service, Failure> {
    let mut service = Service {
        role,
        join: default,
        drop_in: state.drop_in.clone().unwrap_or_default(),
        secrets: Vec::new(),
    };
    let has_secret = if role == Role::Server {
        request.server_secret.is_some()
    } else {
        default != Join::LocalToken
    };
    let via =
        Some(request.join_via.clone()).filter(|addresses| has_secret && !addresses.is_empty());
    if let Some(addresses) = &via {
        service.set("join_via", addresses.clone());
    }
    moving::set_server_addresses(&mut service, request, state);
    if state.membership.is_some() {
        service.join = Join::AlreadyMember;
    } else if let Some(token) = request.token_for(role) {
        if token.check_expiry(now).is_err() {
            let command = if role == Role::Server {
                "cluster"
            } else {
                "nodes"
            };
            return Err(Failure::usage(format!("the join token expired at {}", token.expires_at))
                .hint(format!("create a new one on a server with `optimus {command} join-token`, or check this host's clock")));
        }
        service.join = Join::Token;
        service.use_token_file();
        service.secrets.push((paths::token(role), token.encode()));
    } else if default == Join::LocalToken {
        service.use_token_file();
    } else if via.is_some() {
        service.join = Join::SharedSecret;
        service.drop_in.remove("join_file");
    } else if service.drop_in.contains_key("join_file") && !state.has_token_file {
        return Err(Failure::new(
            Exit::Conflict,
            format!(
                "the {role} on this host is configured to join a cluster, but has no join token"
            ),
        )
        .because("an earlier join failed, or the data directory was deleted")
        .hint(format!(
            "pass a token with --join, or delete {} to create a new cluster",
            paths::drop_in(role).display()
        )));
    } else {
        service.join = state.configured_join().unwrap_or(default);
    }
    Ok(service)
}

impl Service {
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.drop_in.insert(key.to_owned(), value.into());
    }

    /// The key stays after the token is deleted. A server that loses its data then stops instead of creating a cluster.
    fn use_token_file(&mut self) {
        self.set("join_file", paths::token(self.role));
        self.drop_in.remove("join_via");
    }

    fn add_secret(&mut self, admits: Role, secret: Option<&String>) {
        if let Some(secret) = secret {
            self.set(&format!("{admits}_secret_file"), paths::secret(admits));
            self.secrets.push((paths::secret(admits), secret.clone()));
        }
    }
}

fn server(request: &Request, host: &Host, now: Timestamp) -> Result<Service, Failure> {
    let state = &host.server;
    let mut service = service(Role::Server, request, state, Join::NewCluster, now)?;
    if service.join == Join::NewCluster && !request.servers.is_empty() {
        return Err(Failure::usage(
            "--server applies only to a host that has joined a cluster, or joins one now",
        )
        .hint("pass a join token with --join, or omit --server to create a new cluster"));
    }
    if service.join == Join::NewCluster && host.agent.membership.is_some() {
        return Err(already_member(
            host,
            Role::Agent,
            "without --join or --join-via, a server creates a new cluster",
        ));
    }
    let configured = state.get("advertise").and_then(Value::as_str);
    let address = request.advertise.clone().or_else(|| configured?.parse().ok()).or_else(|| host.address.clone()).ok_or_else(|| {
        Failure::usage("cannot choose an address to advertise")
            .because("this host has no default route")
            .hint("pass the address at which other hosts reach this one, such as `--advertise 10.0.0.5`")
    })?;
    let listening = state
        .get("agent_listen")
        .and_then(Value::as_str)
        .and_then(|text| text.parse::<SocketAddr>().ok());
    let port = address
        .port
        .or(listening.map(|listening| listening.port()))
        .unwrap_or(AGENT_PORT);
    let advertise = address.with_default_port(port);
    match configured {
        Some(current) if request.advertise.is_none() || current == advertise => {}
        Some(current) if state.membership.is_some() => {
            moving::move_listeners(&mut service, current, &address, port);
            service.set("advertise", advertise);
        }
        _ => service.set("advertise", advertise),
    }
    // The drop-in overrides the main file, so it must not repeat a key that the operator has set there.
    let any = if address.ip().is_some_and(|ip| ip.is_ipv6()) {
        "[::]"
    } else {
        "0.0.0.0"
    };
    for (key, port) in [("api_listen", API_PORT), ("agent_listen", port)] {
        let is_new_address = request.advertise.is_some() && state.membership.is_none();
        if state.get(key).is_none() || (is_new_address && !state.other_keys.contains_key(key)) {
            service.set(key, format!("{any}:{port}"));
        }
    }
    let mut hosts = state.list("allow_host");
    for name in request
        .allow_hosts
        .iter()
        .chain(address.ip().is_none().then_some(&address.host))
    {
        if !hosts.contains(name) {
            hosts.push(name.clone());
            service.set("allow_host", hosts.clone());
        }
    }
    service.add_secret(Role::Server, request.server_secret.as_ref());
    service.add_secret(Role::Agent, request.agent_secret.as_ref());
    Ok(service)
}

fn agent(
    request: &Request,
    host: &Host,
    has_server: bool,
    now: Timestamp,
) -> Result<Service, Failure> {
    let mut service = service(
        Role::Agent,
        request,
        &host.agent,
        if has_server {
            Join::LocalToken
        } else {
            Join::Token
        },
        now,
    )?;
    if let Some(name) = &request.name {
        service.set("name", name.as_str());
    }
    if has_server {
        // The agent detects its own IPv4 address. The server's may be a NAT address, which workloads cannot use.
        let ip = request
            .advertise
            .as_ref()
            .or(host.address.as_ref())
            .and_then(Address::ip);
        if let Some(ip) = ip.filter(|ip| IpAddr::is_ipv6(ip) && host.agent.get("address").is_none())
        {
            service.set("address", ip.to_string());
        }
        return Ok(service);
    }
    service.add_secret(Role::Agent, request.agent_secret.as_ref());
    if let Some(address) = &request.advertise {
        let ip = address.ip().ok_or_else(|| {
            Failure::usage(format!(
                "--advertise {}: an agent needs an IP address",
                address.host
            ))
        })?;
        service.set("address", ip.to_string());
    }
    Ok(service)
}
