//! Attaches to a running replica: exec, port forwarding, file transfer and signals. See [`optimus_common::attach`].
//!
//! Each operation is a separate request with its own permission. An event that names the user is recorded before the
//! operation starts. The server only relays chunks between the WebSocket and the stream to the agent.

use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, ws};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use http::StatusCode;
use optimus_api_types::v1::{ActionResponse, CheckResults, SignalRequest};
use optimus_common::attach::{
    ARGS_MAX, AttachExit, AttachRequest, COMMAND_MAX, STREAM_CHUNK_MAX, Terminal, TerminalSize,
    channel,
};
use optimus_common::protocol::{Attach, Blob, Message as Frame, Phase, StreamChunk};
use optimus_common::reason::code;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Name, Timestamp};
use optimus_control_plane::agent_calls::{AttachStream, call_replica};
use optimus_core::state::{Alloc, Command, State};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use utoipa::IntoParams;

use super::actions::read_empty_body;
use super::allocations;
use crate::json;
use crate::problem::ApiError;
use crate::request::access;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Ping interval, and the silence after which a client is disconnected.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(15);
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum size of a client message.
const MESSAGE_MAX: usize = 1 << 20;
/// Number of chunks buffered for a client before the agent is blocked.
const CHUNK_QUEUE: usize = 4;
/// Time limit for an agent's response to a one-shot request.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of characters of a command recorded in an event.
const EVENT_COMMAND_MAX: usize = 200;
/// Minimum interval in milliseconds between events for one client's connections to one port.
const FORWARD_EVENT_INTERVAL_MS: u64 = 600_000;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ExecQuery {
    /// The command and its arguments, as a JSON array of strings.
    pub command: String,
    /// Terminal width. A terminal is allocated only if `columns` and `rows` are given.
    pub columns: Option<u16>,
    pub rows: Option<u16>,
    /// Value of `TERM` for the command.
    pub term: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ActionQuery {
    /// Name of the action.
    pub name: Name,
    /// Terminal width. A terminal is allocated only if `columns` and `rows` are given.
    pub columns: Option<u16>,
    pub rows: Option<u16>,
    /// Value of `TERM` for the command.
    pub term: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ForwardQuery {
    /// A port number inside the replica, or the name of one of the workload's ports. Defaults to its first port.
    pub port: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct FilesQuery {
    /// Path inside the replica. A relative path starts at its working directory.
    pub path: String,
}

/// Parses and validates the `command` parameter.
pub(super) fn parse_command(command: &str) -> Result<Vec<String>, ApiError> {
    let argv: Vec<String> = serde_json::from_str(command)
        .map_err(|_| ApiError::bad_request("query: command must be a JSON list of strings"))?;
    let length: usize = argv.iter().map(String::len).sum();
    if argv.first().is_none_or(String::is_empty)
        || argv.len() > ARGS_MAX
        || length > COMMAND_MAX
        || command.contains("\\u0000")
    {
        return Err(ApiError::bad_request(format!(
            "query: command must have 1 to {ARGS_MAX} arguments, at most {COMMAND_MAX} bytes and no NUL characters"
        )));
    }
    Ok(argv)
}

pub(super) fn terminal(
    columns: Option<u16>,
    rows: Option<u16>,
    name: Option<String>,
) -> Result<Option<Terminal>, ApiError> {
    let name = name.unwrap_or_else(|| "xterm".to_owned());
    let plain = |c: char| c.is_ascii_alphanumeric() || "-+._".contains(c);
    if name.is_empty() || name.len() > 64 || !name.chars().all(plain) {
        return Err(ApiError::bad_request(
            "query: term is not a valid terminal name",
        ));
    }
    Ok(columns.zip(rows).map(|(columns, rows)| Terminal {
        size: TerminalSize { columns, rows },
        name,
    }))
}

/// Formats a command line as a user would type it, truncated for use in an event.
pub(super) fn format_command(argv: &[String]) -> String {
    let words: Vec<String> = argv
        .iter()
        .map(|word| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,+@%".contains(c);
            if !word.is_empty() && word.chars().all(plain) {
                word.clone()
            } else {
                format!("'{}'", word.escape_debug())
            }
        })
        .collect();
    let line = words.join(" ");
    match line.char_indices().nth(EVENT_COMMAND_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

/// Run a command in a replica, with the replica's user, limits, environment, files and working directory. Opens a
/// WebSocket of binary messages whose first byte is the channel; see `docs/reference/runtime.md`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:exec", tag = "inside",
    operation_id = "exec", params(ExecQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn exec(ctx: Ctx) -> Result<Response, ApiError> {
    let ExecQuery {
        command,
        columns,
        rows,
        term,
    } = ctx.query()?;
    let argv = parse_command(&command)?;
    let terminal = terminal(columns, rows, term)?;
    open_session(ctx, |_, _| {
        Ok((
            format!("ran `{}`", format_command(&argv)),
            AttachRequest::Exec { argv, terminal },
        ))
    })
    .await
}

/// Run a named action from the workload's spec in a replica. Works like `:exec`, with the command taken from the spec.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:action", tag = "inside",
    operation_id = "run_action", params(ActionQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn run_action(ctx: Ctx) -> Result<Response, ApiError> {
    let ActionQuery {
        name,
        columns,
        rows,
        term,
    } = ctx.query()?;
    let terminal = terminal(columns, rows, term)?;
    open_session(ctx, |alloc, spec| {
        let Some(run) = spec.runtime.actions.get(&name) else {
            let known: Vec<&str> = spec.runtime.actions.keys().map(Name::as_str).collect();
            let hint = if known.is_empty() {
                "the workload defines no actions; see `optimus explain actions`".to_owned()
            } else {
                format!("available actions: {}", known.join(", "))
            };
            return Err(
                ApiError::not_found(format!("{} has no action `{name}`", alloc.key)).hint(hint),
            );
        };
        Ok((
            format!("ran action {name}"),
            AttachRequest::Exec {
                argv: run.argv(),
                terminal,
            },
        ))
    })
    .await
}

/// Connect to a port that a replica listens on. Opens a WebSocket like `:exec`; each one carries one connection.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:forward", tag = "inside",
    operation_id = "forward", params(ForwardQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn forward(ctx: Ctx) -> Result<Response, ApiError> {
    let ForwardQuery { port } = ctx.query()?;
    open_session(ctx, |alloc, spec| {
        let port = inner_port(alloc, spec, port.as_deref())?;
        Ok((
            format!("connected to port {port}"),
            AttachRequest::Forward { port },
        ))
    })
    .await
}

/// Resolves the `port` parameter to a port inside the replica.
fn inner_port(alloc: &Alloc, spec: &WorkloadSpec, port: Option<&str>) -> Result<u16, ApiError> {
    if let Some(number) = port
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port != 0)
    {
        return Ok(number);
    }
    alloc.inner_port(spec, port).ok_or_else(|| match port {
        Some(port) => ApiError::not_found(format!("{} has no port `{port}`", alloc.key)),
        None => ApiError::bad_request(format!(
            "{} declares no ports; specify a port number",
            alloc.key
        )),
    })
}

/// Download a file or directory from a replica as a tar archive. Opens a WebSocket like `:exec`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:download", tag = "inside",
    operation_id = "download", params(FilesQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn download(ctx: Ctx) -> Result<Response, ApiError> {
    let FilesQuery { path } = validate_path(ctx.query()?)?;
    open_session(ctx, |_, _| {
        Ok((format!("read {path}"), AttachRequest::Download { path }))
    })
    .await
}

/// Upload a tar archive and unpack it in a replica. Opens a WebSocket like `:exec`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:upload", tag = "inside",
    operation_id = "upload", params(FilesQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn upload(ctx: Ctx) -> Result<Response, ApiError> {
    let FilesQuery { path } = validate_path(ctx.query()?)?;
    open_session(ctx, |_, _| {
        Ok((format!("wrote {path}"), AttachRequest::Upload { path }))
    })
    .await
}

pub(super) fn validate_path(query: FilesQuery) -> Result<FilesQuery, ApiError> {
    let is_valid = !query.path.is_empty()
        && query.path.len() <= 4096
        && !query.path.contains(char::is_control);
    if is_valid {
        Ok(query)
    } else {
        Err(ApiError::bad_request(
            "query: path must have 1 to 4096 bytes and no control characters",
        ))
    }
}

/// Send a signal to a replica's main process.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:signal", tag = "inside",
    operation_id = "signal", params(ChangeQuery), request_body = SignalRequest, responses((status = 200, body = ActionResponse)))]
pub(crate) async fn signal(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let SignalRequest { signal } = json::parse(&bytes)?;
    let state = ctx.store().read().await?;
    let (alloc, _) = find_running(&ctx, &state)?;
    let by = ctx.principal().name().to_string();
    let description = format!("sent SIG{}", signal.name());
    let command = Command::RecordAttach {
        alloc: alloc.id,
        by,
        action: description,
    };
    let committed = commit(
        &ctx,
        RequestFingerprint::from_request(&ctx, &bytes)?,
        &query,
        |_| Ok(command),
    )
    .await?;
    // A retry with the same key must not send the signal again.
    if !committed.replayed && !query.dry_run {
        let (exit, _) = call_agent(&ctx, &alloc, &AttachRequest::Signal { signal }).await?;
        if let AttachExit::Error(reason) = exit {
            return Err(ApiError::conflict(format!(
                "the node rejected the request: {reason}"
            )));
        }
    }
    committed.respond(
        &ctx,
        &ActionResponse {
            report: None,
            others: vec![],
            index: committed.index(),
            deployment: None,
            changed: true,
            hazards: vec![],
        },
    )
}

/// Get the latest results of a replica's health checks.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}:checks", tag = "allocations",
    operation_id = "list_checks", responses((status = 200, body = CheckResults)))]
pub(crate) async fn list_checks(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.store().read().await?;
    let alloc = allocations::find(&state, &ctx.workload_key()?, ctx.param("allocation")?)?;
    let (exit, bytes) = call_agent(&ctx, &alloc, &AttachRequest::Checks).await?;
    match (exit, serde_json::from_slice::<CheckResults>(&bytes)) {
        (AttachExit::Error(reason), _) => Err(ApiError::conflict(format!(
            "the node rejected the request: {reason}"
        ))),
        (_, Ok(results)) => ctx.json(state.index, &results),
        (_, Err(error)) => Err(ApiError::internal(error)),
    }
}

/// Sends an agent a request that takes no input, and waits for the complete response.
pub(super) async fn call_agent(
    ctx: &Ctx,
    alloc: &Alloc,
    request: &AttachRequest,
) -> Result<(AttachExit, Vec<u8>), ApiError> {
    let call = call_replica(&*ctx.shared.deps.agents, alloc, request, &[]);
    let response = tokio::time::timeout(AGENT_TIMEOUT, call).await;
    Ok(response.map_err(|_| ApiError::timed_out(AGENT_TIMEOUT))??)
}

/// Returns the allocation named in the path and its spec. Fails if it is not running.
fn find_running(
    ctx: &Ctx,
    state: &State,
) -> Result<(std::sync::Arc<Alloc>, std::sync::Arc<WorkloadSpec>), ApiError> {
    let key = ctx.workload_key()?;
    let alloc = allocations::find(state, &key, ctx.param("allocation")?)?;
    if !matches!(alloc.phase(), Phase::Running | Phase::Stopping) {
        let hint = format!("run `optimus explain {}` to see why", alloc.name());
        return Err(ApiError::conflict(format!("{} is not running", alloc.name())).hint(hint));
    }
    let release = state
        .release(&key, alloc.release)
        .ok_or_else(|| ApiError::internal("a running replica has no release"))?;
    Ok((alloc, release.spec.clone()))
}

/// Opens an attach session to a replica. `choose` returns a short description for the event, and the request for the
/// agent.
async fn open_session(
    mut ctx: Ctx,
    choose: impl FnOnce(&Alloc, &WorkloadSpec) -> Result<(String, AttachRequest), ApiError>,
) -> Result<Response, ApiError> {
    read_empty_body(&mut ctx).await?;
    let state = ctx.store().read().await?;
    let (alloc, spec) = find_running(&ctx, &state)?;
    let (description, request) = choose(&alloc, &spec)?;
    // Commands and file transfers have the privileges of the replica.
    if !matches!(request, AttachRequest::Forward { .. })
        && let Some(refusal) = state.policy_refuses_use(&alloc.key, &spec)
    {
        return Err(refusal.into());
    }
    let upgrade = upgrade(&mut ctx).await?;
    let permit = ctx.begin_wait()?;
    let by = ctx.principal().name().to_string();
    let now = ctx.store().env.clock.now();
    if !(matches!(request, AttachRequest::Forward { .. })
        && has_recent_event(&state, &alloc, &by, &description, now))
    {
        ctx.store()
            .propose(Command::RecordAttach {
                alloc: alloc.id,
                by,
                action: description,
            })
            .await?;
    }
    let stream = ctx
        .shared
        .deps
        .agents
        .attach(
            alloc.node,
            Attach {
                alloc: alloc.id,
                request: Blob::encode(&request),
            },
        )
        .await?;
    Ok(serve_session(&ctx, upgrade, stream, permit))
}

/// Relays a session until it ends or the user's access is revoked, and holds `permit` for as long.
pub(super) fn serve_session(
    ctx: &Ctx,
    upgrade: WebSocketUpgrade,
    stream: AttachStream,
    permit: impl Send + 'static,
) -> Response {
    let shutdown = ctx.shared.shutdown.clone();
    let revoked = access::wait_until_revoked(ctx.shared.clone(), ctx.authorized.clone());
    upgrade.on_upgrade(move |socket| async move {
        tokio::select! {
            () = relay(socket, stream, shutdown, async {}) => {}
            () = revoked => {}
        }
        drop(permit);
    })
}

pub(super) async fn upgrade(ctx: &mut Ctx) -> Result<WebSocketUpgrade, ApiError> {
    let upgrade = WebSocketUpgrade::from_request_parts(&mut ctx.parts, &()).await.map_err(|_| {
        ApiError::new(
            StatusCode::UPGRADE_REQUIRED,
            code::BAD_REQUEST,
            "this endpoint requires a WebSocket; connect with HTTP/1.1 and `Upgrade: websocket`",
        )
    })?;
    Ok(upgrade
        .max_message_size(MESSAGE_MAX)
        .max_frame_size(MESSAGE_MAX))
}

/// Returns whether an identical event was recorded recently. A browser opens many connections at once, and one event is
/// enough. Checks only the newest events.
fn has_recent_event(
    state: &State,
    alloc: &Alloc,
    by: &str,
    description: &str,
    now: Timestamp,
) -> bool {
    const SCAN_MAX: usize = 200;
    let message = optimus_core::apply::attach_message(by, description);
    let newest = state
        .events
        .values()
        .rev()
        .take(SCAN_MAX)
        .take_while(|event| event.at.0 + FORWARD_EVENT_INTERVAL_MS > now.0);
    let subject = alloc.subject();
    newest
        .into_iter()
        .any(|event| event.subject == subject && event.render_message() == message)
}

/// Relays data in both directions until the agent reports the end or the client disconnects. `before_end` runs
/// before the client receives the result.
pub(super) async fn relay(
    socket: WebSocket,
    stream: AttachStream,
    shutdown: CancellationToken,
    before_end: impl Future<Output = ()>,
) {
    let mut before_end = std::pin::pin!(before_end);
    let (mut to_client, mut from_client) = socket.split();
    let AttachStream {
        mut to_agent,
        mut from_agent,
    } = stream;
    let (chunk_tx, mut chunk_rx) = mpsc::channel(CHUNK_QUEUE);
    let error_chunk = |why: &str| StreamChunk {
        channel: channel::END,
        bytes: serde_json::to_vec(&AttachExit::Error(why.to_owned())).unwrap_or_default(),
    };
    let read = async move {
        loop {
            let chunk = match from_agent.next().await {
                Ok(Some(Frame::StreamChunk(chunk))) => chunk,
                Ok(Some(Frame::PeerRejection(rejection))) => error_chunk(&rejection.message),
                _ => error_chunk("the connection to the node was lost"),
            };
            let last = chunk.channel == channel::END;
            if chunk_tx.send(chunk).await.is_err() || last {
                // The session ends when `write` does.
                return std::future::pending::<()>().await;
            }
        }
    };
    let write = async {
        // Pings continue while output flows, because a client that only reads sends nothing but pongs.
        let mut pings =
            tokio::time::interval_at(tokio::time::Instant::now() + PING_INTERVAL, PING_INTERVAL);
        loop {
            let chunk = tokio::select! {
                chunk = chunk_rx.recv() => chunk,
                _ = pings.tick() => {
                    if to_client.send(Message::Ping(bytes::Bytes::new())).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = shutdown.cancelled() => Some(error_chunk("this server is stopping; try again")),
            };
            let Some(StreamChunk { channel, bytes }) = chunk else {
                return;
            };
            if channel == channel::END {
                before_end.as_mut().await;
            }
            let mut message = Vec::with_capacity(1 + bytes.len());
            message.push(channel);
            message.extend(bytes);
            if to_client
                .send(Message::Binary(message.into()))
                .await
                .is_err()
            {
                return;
            }
            if channel == channel::END {
                let _ = to_client
                    .send(Message::Close(Some(ws::CloseFrame {
                        code: ws::close_code::NORMAL,
                        reason: "".into(),
                    })))
                    .await;
                return;
            }
        }
    };
    let forward_input = async {
        while let Ok(Some(Ok(message))) =
            tokio::time::timeout(IDLE_TIMEOUT, from_client.next()).await
        {
            let Message::Binary(message) = message else {
                continue;
            };
            let Some((&channel, bytes)) = message.split_first() else {
                continue;
            };
            let input_chunks = if bytes.is_empty() {
                vec![bytes]
            } else {
                bytes.chunks(STREAM_CHUNK_MAX).collect()
            };
            for chunk in input_chunks {
                if to_agent
                    .send(StreamChunk {
                        channel,
                        bytes: chunk.to_vec(),
                    })
                    .await
                    .is_err()
                {
                    // The agent accepts no more input and is about to send the reason.
                    std::future::pending::<()>().await;
                }
            }
        }
    };
    tokio::select! {
        () = read => {}
        () = write => {}
        () = forward_input => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_quoted_and_truncated() {
        let words = |words: &[&str]| {
            format_command(&words.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(
            words(&["sh", "-c", "echo $HOME\n"]),
            "sh -c 'echo $HOME\\n'"
        );
        assert!(words(&[&"x".repeat(1000)]).chars().count() == EVENT_COMMAND_MAX + 1);
    }
}
