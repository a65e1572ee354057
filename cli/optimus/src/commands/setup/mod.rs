//! `optimus setup`: creates a cluster on this host, or joins one, with the packaged systemd units.
//!
//! [`host`] inspects the host, [`plan`] decides what to write and start, and [`apply`] does it. Each run starts from
//! what it finds on disk, so it also finishes an interrupted run.

mod apply;
mod checks;
mod extras;
mod host;
mod moving;
mod paths;
mod plan;
mod questions;
mod restore;
mod summary;
mod systemd;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::Duration;

use optimus_api::auth::join_secret::JoinSecret;
use optimus_common::join_token::{JoinToken, Role};
use optimus_common::{Name, Span};
use optimus_host::files::read_bounded;

pub use self::host::default_address;
use optimus_cli::commands::setup_args::Args;
use optimus_cli::commands::setup_questions::{Extra, Questions, is_interactive};
use optimus_cli::commands::token_file;
use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::{Terminal, now};

use self::plan::{Join, Request};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// With shared secrets, the other hosts may still be booting.
const TIMEOUT_SHARED_SECRETS: Duration = Duration::from_secs(30 * 60);
/// Maximum size of a shared secret's file.
const SECRET_FILE_MAX: usize = 4096;

pub async fn run(args: &Args, terminal: Terminal) -> Result<(), Failure> {
    let mut request = read_request(args)?;
    let _lock = host::check_and_lock()?;
    let mut host = Box::pin(host::inspect(&request)).await?;
    let mut services = plan::plan(&request, &host, now())?;
    let has_agent = plan::has_agent(&services);
    let first_questions = Questions {
        offers: extras::offers(args, has_agent),
        is_node: host.agent.membership.is_some(),
        private_address: plan::private_address(&host, &services),
    };
    if args.print_questions {
        return Ok(terminal.json_document(&first_questions)?);
    }
    if let Some(bucket) = &args.restore {
        restore::write_server_data(bucket, args, &host, &services, terminal).await?;
        host = Box::pin(host::inspect(&request)).await?;
        services = plan::plan(&request, &host, now())?;
    }
    if is_interactive(&terminal) {
        let mut answered = args.clone();
        first_questions.ask(&mut answered, &terminal)?;
        request.extras = requested_extras(&answered);
        request.allow_hosts = answered.allow_hosts;
        services = plan::plan(&request, &host, now())?;
    }
    if let Some(token) = &request.token
        && host.state(token.role).membership.is_some()
    {
        terminal.note(&format!("the {} on this host has already joined, so only the addresses in the join token are used", token.role));
    }
    if request.no_agent && host.agent.membership.is_some() {
        terminal.note("warning: --no-agent does not remove the agent that this host already has; drain its node, then run `optimus teardown`");
    }
    if has_agent {
        extras::warn_about_dependencies(&terminal);
    }
    let uses_secrets = services
        .iter()
        .any(|service| service.join == Join::SharedSecret);
    let timeout = args.timeout.map_or(
        if uses_secrets {
            TIMEOUT_SHARED_SECRETS
        } else {
            TIMEOUT_DEFAULT
        },
        Span::as_duration,
    );
    let (summary, local_server) =
        Box::pin(apply::apply(&request, &host, &services, timeout, terminal)).await?;
    if let Some(client) = local_server.as_ref().filter(|_| args.restore.is_some()) {
        return Box::pin(restore::finish(client, &summary, timeout, &terminal)).await;
    }
    let is_new = host.state(Role::Server).membership.is_none();
    match local_server.filter(|_| is_interactive(&terminal) && !request.joins()) {
        Some(client) => Box::pin(questions::finish(&client, summary, is_new, &terminal)).await,
        None => summary.print(&terminal),
    }
}

/// Reads and validates the token and the secrets, before anything on the host changes.
fn read_request(args: &Args) -> Result<Request, Failure> {
    let token = args
        .join_file
        .as_deref()
        .map(token_file::read)
        .transpose()?
        .or_else(|| args.join.clone());
    let token = token.map(|text| JoinToken::decode(text.trim())).transpose().map_err(|error| {
            Failure::usage("cannot use the join token")
                .because(error.to_string())
                .hint("create a token on a server with `optimus nodes join-token`, or with `optimus cluster join-token` to add a server")
        })?;
    Ok(Request {
        token,
        no_agent: args.no_agent,
        restores: args.restore.is_some(),
        extras: requested_extras(args),
        advertise: args.advertise.clone(),
        servers: args.servers.clone(),
        name: args.name.as_ref().map(Name::to_string),
        allow_hosts: args.allow_hosts.clone(),
        base_domain: args.base_domain.clone(),
        join_via: args.join_via.clone(),
        server_secret: args
            .server_secret_file
            .as_deref()
            .map(read_secret)
            .transpose()?,
        agent_secret: args
            .agent_secret_file
            .as_deref()
            .map(read_secret)
            .transpose()?,
    })
}

fn requested_extras(args: &Args) -> Vec<Extra> {
    let is_requested = |extra: &Extra| extra.choice(args) == Some(true);
    Extra::ALL.into_iter().filter(is_requested).collect()
}

fn read_secret(file: &Path) -> Result<String, Failure> {
    let fail = |cause: String| {
        Failure::usage(format!(
            "cannot use the shared secret in {}",
            file.display()
        ))
        .because(cause)
    };
    let bytes = read_bounded(file, SECRET_FILE_MAX).map_err(|error| fail(error.to_string()))?;
    let text = String::from_utf8(bytes).map_err(|_| fail("the file is not UTF-8 text".into()))?;
    JoinSecret::new(&text).map_err(|error| fail(error.to_string()))?;
    Ok(text.trim().to_owned())
}
