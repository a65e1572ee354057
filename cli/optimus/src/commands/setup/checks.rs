//! Refuses flags that contradict each other or the state of the host. Does no I/O.

use optimus_cli::ui::error::{Exit, Failure};
use optimus_common::join_token::Role;

use super::paths;
use super::plan::{Host, Request, RoleState};

pub fn check_flags(request: &Request, host: &Host, has_server: bool) -> Result<(), Failure> {
    let has_secret = request.server_secret.is_some() || request.agent_secret.is_some();
    if !request.join_via.is_empty() && !has_secret {
        return Err(Failure::usage("--join-via requires a shared secret")
            .hint("pass --agent-secret-file to join as an agent, and also --server-secret-file to join as a server"));
    }
    if has_secret && request.server_secret == request.agent_secret {
        return Err(
            Failure::usage("the server secret and the agent secret are the same")
                .because("every node could then join as a server and receive the root key"),
        );
    }
    if has_secret && request.token_for(Role::Agent).is_some() {
        return Err(Failure::usage(
            "an agent's join token cannot be combined with shared secrets",
        ));
    }
    if has_server {
        return Ok(());
    }
    if has_secret && request.join_via.is_empty() && host.agent.list("join_via").is_empty() {
        return Err(Failure::usage("--agent-secret-file requires --join-via")
            .hint("pass the address of a server with `--join-via HOST`"));
    }
    let server_flags = [
        ("--no-agent", request.no_agent),
        ("--allow-host", !request.allow_hosts.is_empty()),
        ("--base-domain", request.base_domain.is_some()),
    ];
    match server_flags.into_iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) => Err(Failure::usage(format!("{flag} applies only to a server"))
            .because("this host is set up as an agent")
            .hint("remove the flag, or join as a server with a token from `optimus cluster join-token`")),
        None => Ok(()),
    }
}

/// Refuses to join another cluster than the one whose data is on this host.
pub fn check_membership(request: &Request, host: &Host) -> Result<(), Failure> {
    // A shared secret does not identify its cluster, so only an address in common shows that setup is being repeated.
    // A replacement machine that got the old data disk has no configuration to compare with.
    let is_configured = host.server.drop_in.is_some() || host.agent.drop_in.is_some();
    let known_addresses = [host.server.list("join_via"), host.agent.list("join_via")].concat();
    let is_new_list = !request.join_via.is_empty()
        && !request
            .join_via
            .iter()
            .any(|address| known_addresses.contains(address));
    for role in [Role::Server, Role::Agent] {
        let Some(membership) = &host.state(role).membership else {
            continue;
        };
        if request.token.is_some() && !membership.matches_token {
            return Err(already_member(
                host,
                role,
                "the join token is for another cluster",
            ));
        }
        if is_configured && is_new_list {
            return Err(already_member(
                host,
                role,
                "it did not join through any of the --join-via addresses",
            ));
        }
    }
    let cluster = |state: &RoleState| {
        state
            .membership
            .as_ref()
            .and_then(|membership| membership.cluster.clone())
    };
    match cluster(&host.server).zip(cluster(&host.agent)) {
        Some((server, agent)) if server != agent && !request.no_agent => Err(already_member(
            host,
            Role::Agent,
            &format!("the server on this host belongs to cluster {server}"),
        )),
        _ => Ok(()),
    }
}

pub fn already_member(host: &Host, role: Role, cause: &str) -> Failure {
    let state = host.state(role);
    let cluster = state
        .membership
        .as_ref()
        .and_then(|membership| membership.cluster.as_ref());
    let cluster = cluster.map_or_else(|| "a cluster".to_owned(), |id| format!("cluster {id}"));
    let mut failure = Failure::new(
        Exit::Conflict,
        format!("the {role} on this host already belongs to {cluster}"),
    )
    .because(cause);
    failure.detail.push(
        "To leave that cluster and permanently delete its data on this host, including volumes:"
            .into(),
    );
    if host.agent.membership.is_some() {
        failure.detail.push("  optimus teardown --purge".into());
    }
    if role == Role::Server {
        failure.detail.push(
            "  optimus cluster leave --server ID    # only if the cluster has other servers".into(),
        );
        failure
            .detail
            .push("  systemctl disable --now optimus-server".into());
        failure.detail.push(format!(
            "  rm -rf {} {}    # first unmount any file system below it",
            state.data_dir.display(),
            paths::drop_in(role).display()
        ));
    }
    failure.hint("nothing was changed; run this command again after leaving the cluster")
}
