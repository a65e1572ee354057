//! `optimus proxy`, and the parts of `agent` and `dev` that concern it.

use anyhow::Context as _;
use optimus_agent::agent::Agent;
use optimus_agent::link::AgentIdentity;
use optimus_agent::proxy::{ProxyConfig, detach_from_agent};
use optimus_cli::commands::respond_with_upload;
use optimus_proxy::FileServer;

use super::init_logging;
use crate::commands::proxy::{Args, ListenAddresses};

/// Runs `optimus proxy`: the data plane of this node. It outlives the agent that starts it.
///
/// # Errors
/// Fails if the control socket cannot be opened, or if a running proxy does not hand over.
pub async fn proxy(args: Args) -> anyhow::Result<()> {
    detach_from_agent();
    init_logging("info")?;
    optimus_proxy::run(args.dir, FileServer::new(respond_with_upload))
        .await
        .context("failed to start the proxy")
}

pub(super) fn config(
    identity: &AgentIdentity,
    listen: ListenAddresses,
    any_ingress_port: bool,
) -> ProxyConfig {
    let ListenAddresses {
        http,
        https,
        tunnel,
    } = listen;
    ProxyConfig {
        node: identity.node,
        key: identity.private_key(),
        http,
        https,
        tunnel,
        any_ingress_port,
        allow_metadata: false,
    }
}

/// Calls `report` for each current problem of the agent's proxy, and from a background task for each new one.
pub(super) fn report_problems(agent: &Agent, report: impl Fn(&str) + Send + 'static) {
    let Some(mut facts) = agent.proxy_facts() else {
        return;
    };
    let mut known = facts.borrow_and_update().problems.clone();
    known.iter().for_each(|problem| report(problem));
    tokio::spawn(async move {
        while facts.changed().await.is_ok() {
            let current = facts.borrow_and_update().problems.clone();
            current
                .iter()
                .filter(|problem| !known.contains(problem))
                .for_each(|problem| report(problem));
            known = current;
        }
    });
}
