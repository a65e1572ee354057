//! Runs a command in a one-off replica. The replica lives as long as the client's WebSocket.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use axum::response::Response;
use optimus_common::attach::{AttachExit, AttachRequest, channel};
use optimus_common::protocol::{Attach, Blob, ONE_OFF_PROGRAM, Phase};
use optimus_common::spec::{self, Kind, ProjectSpec, WorkloadSpec};
use optimus_common::units::CpuRange;
use optimus_common::{AllocId, Bytes, Reason, Span, WorkloadKey};
use optimus_control_plane::store::Store;
use optimus_core::one_offs::{self, OneOffError};
use optimus_core::state::{
    Alloc, ApplyResult, Command, OneOff, OneOffVolumes, Placement, Plan, State, VolumeKey,
};
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::IntoParams;

use super::actions::read_empty_body;
use super::attach::{self, IDLE_TIMEOUT, PING_INTERVAL};
use super::workloads;
use crate::problem::ApiError;
use crate::request::access;
use crate::request::context::Ctx;

/// Number of placements that are tried while concurrent changes invalidate them.
const ATTEMPTS_MAX: usize = 5;
/// Time allowed for a replica to start, in addition to its image's pull timeout.
const START_TIMEOUT: Span = Span::secs(600);
/// Time after which a client is told what a slow start is waiting for.
const PROGRESS_AFTER: Duration = Duration::from_secs(3);
/// How long the exit status is held back while the replica releases its volumes and resources.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct OneOffQuery {
    /// The command and its arguments, as a JSON array of strings.
    pub command: String,
    /// Terminal width. A terminal is allocated only if `columns` and `rows` are given.
    pub columns: Option<u16>,
    pub rows: Option<u16>,
    /// Value of `TERM` for the command.
    pub term: Option<String>,
    /// CPU cores, such as `2` or `0.1..2`. Defaults to the workload's.
    pub cpu: Option<String>,
    /// Memory limit in bytes. Defaults to the workload's.
    pub memory_limit: Option<u64>,
    /// Memory to reserve in bytes. Defaults to `memory_limit` if that is given, and otherwise to the workload's.
    pub memory_request: Option<u64>,
    /// `exclusive` (the default) mounts the volumes and fails if one is in use, `shared` mounts them even then, and
    /// `none` does not mount them.
    #[param(value_type = Option<String>)]
    pub volumes: Option<OneOffVolumes>,
}

/// Run a command in a new replica of the workload's current release, which is removed afterwards. Opens a WebSocket
/// like `:exec`; see `docs/reference/runtime.md`.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:exec", tag = "inside",
    operation_id = "run_one_off", params(OneOffQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket.")))]
pub(crate) async fn run_one_off(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: OneOffQuery = ctx.query()?;
    let argv = attach::parse_command(&query.command)?;
    let terminal = attach::terminal(query.columns, query.rows, query.term.clone())?;
    read_empty_body(&mut ctx).await?;
    let key = ctx.workload_key()?;
    workloads::find_workload(&*ctx.store().read().await?, &key)?;
    let upgrade = attach::upgrade(&mut ctx).await?;
    let permit = ctx.begin_wait()?;
    let action = format!(
        "ran `{}` in a one-off replica",
        attach::format_command(&argv)
    );
    let replica = create(&ctx, &key, &query, &action).await?;
    let request = Attach {
        alloc: replica.placement.alloc,
        request: Blob::encode(&AttachRequest::OneOff {
            argv,
            terminal,
            memory_limit: replica.spec.resources.memory_limit,
        }),
    };
    let shared = ctx.shared.clone();
    let revoked = access::wait_until_revoked(ctx.shared.clone(), ctx.authorized.clone());
    // If the upgrade fails, the agent kills the replica because no session begins.
    Ok(upgrade.on_upgrade(move |mut socket| async move {
        let store = &shared.deps.store;
        let alloc = replica.placement.alloc;
        let session = async {
            let started = async {
                tokio::select! {
                    started = wait_until_running(store, &replica, &mut socket) => started?,
                    () = shared.shutdown.cancelled() => return Err("this server is stopping; try again".to_owned()),
                }
                let stream = shared.deps.agents.attach(replica.placement.node, request).await;
                let stream = stream.map_err(|error| error.to_string())?;
                send(&mut socket, channel::STARTED, &[]).await?;
                Ok(stream)
            };
            match started.await {
                Ok(stream) => attach::relay(socket, stream, shared.shutdown.clone(), stop(store, alloc)).await,
                Err(why) => {
                    stop(store, alloc).await;
                    let end = serde_json::to_vec(&AttachExit::Error(why)).unwrap_or_default();
                    let _ = send(&mut socket, channel::END, &end).await; // the client may be gone
                }
            }
        };
        tokio::select! {
            () = session => {}
            () = revoked => {}
        }
        stop(store, alloc).await;
        drop(permit);
    }))
}

/// A one-off replica that has been placed.
struct Replica {
    placement: Placement,
    spec: WorkloadSpec,
    /// What the user must know about the volumes before the command runs.
    notices: Vec<String>,
}

/// Places the replica and records who started it.
async fn create(
    ctx: &Ctx,
    key: &WorkloadKey,
    query: &OneOffQuery,
    action: &str,
) -> Result<Replica, ApiError> {
    let store = ctx.store();
    for _ in 0..ATTEMPTS_MAX {
        let state = store.read().await?;
        let number = workloads::find_workload(&state, key)?.release;
        let release = state
            .release(key, number)
            .ok_or_else(|| ApiError::conflict(format!("{key} has no release yet")))?;
        // The command has the privileges of the workload.
        if let Some(refusal) = state.policy_refuses_use(key, &release.spec) {
            return Err(refusal.into());
        }
        let one_off = settings(key, &release.spec, query)?;
        let alloc = AllocId(store.env.new_id());
        let placement = one_offs::place(&state, key, &one_off, alloc, store.env.clock.now())
            .map_err(|error| refusal(key, &error))?;
        let command = Command::StartOneOff {
            placement: placement.clone(),
            one_off,
            by: ctx.principal().name().to_string(),
            action: action.to_owned(),
        };
        match store.propose(command).await? {
            ApplyResult::Refused(refusal) => return Err(refusal.into()),
            ApplyResult::Unchanged { .. } => {}
            _ => {
                return Ok(Replica {
                    placement,
                    spec: one_off.spec(&release.spec),
                    notices: volume_notices(&state, key, &release.spec, one_off.volumes),
                });
            }
        }
    }
    Err(
        ApiError::conflict("other replicas took the chosen node's capacity first")
            .hint("try again"),
    )
}

/// Applies the query to the release's settings, and validates the limits as those of a project file.
fn settings(
    key: &WorkloadKey,
    release: &WorkloadSpec,
    query: &OneOffQuery,
) -> Result<OneOff, ApiError> {
    let mut resources = release.resources;
    if let Some(cpu) = &query.cpu {
        let range = cpu.parse::<CpuRange>();
        resources
            .set_cpu(range.map_err(|error| ApiError::bad_request(format!("query: cpu: {error}")))?);
    }
    resources.memory_limit = query.memory_limit.map_or(resources.memory_limit, Bytes);
    let request = query.memory_request.or(query.memory_limit);
    resources.memory_request = request.map_or(resources.memory_request, Bytes);
    let project = ProjectSpec {
        project: key.project.clone(),
        environment: key.environment.clone(),
        workloads: [(
            key.workload.clone(),
            WorkloadSpec {
                resources,
                ..release.clone()
            },
        )]
        .into(),
    };
    let pointer = format!("/workloads/{}/resources", key.workload);
    if let Some(error) = spec::check(&project)
        .into_iter()
        .find(|error| error.pointer.contains(&pointer))
    {
        return Err(ApiError::bad_request(error.message));
    }
    // Volumes inside an application hold uploads or SQLite, which its own commands may use beside the replica.
    let app_volumes = release.placement.mounts.iter().filter(|m| m.is_relative());
    let has_only_app_volumes =
        release.has_app_volumes() && app_volumes.count() == release.placement.volumes.len();
    let volumes = match query.volumes.unwrap_or_default() {
        OneOffVolumes::Exclusive if has_only_app_volumes && query.volumes.is_none() => {
            OneOffVolumes::Shared
        }
        // A job always runs beside the holder of its volumes.
        OneOffVolumes::Exclusive if release.kind == Kind::Job => OneOffVolumes::Shared,
        volumes => volumes,
    };
    Ok(OneOff { resources, volumes })
}

fn refusal(key: &WorkloadKey, error: &OneOffError) -> ApiError {
    let conflict = ApiError::conflict(error.to_string());
    match error {
        OneOffError::Removed => conflict,
        OneOffError::NotAdmitted(_) => conflict.hint(format!("try again when its deployment has started; see `optimus status {key}`")),
        OneOffError::TooMany => conflict.hint("try again when one has ended"),
        OneOffError::AboveMaximum(_) => conflict.hint("lower --memory or --cpu"),
        OneOffError::VolumeInUse { .. } => conflict.hint(
            "add --share-volumes if the data is safe with two writers, add --no-volumes to run without it, or stop the replica first",
        ),
        OneOffError::VolumeBusy(_) => conflict.hint("try again when that has finished, or add --no-volumes to run without it"),
        OneOffError::EngineVolumeUnknown(_) => conflict.hint(format!("add --no-volumes to run without it, or start {key} first")),
        OneOffError::Unschedulable(_) => conflict.hint("the command needs capacity and quota of its own; --memory and --cpu set how much"),
    }
}

fn volume_notices(
    state: &State,
    key: &WorkloadKey,
    release: &WorkloadSpec,
    volumes: OneOffVolumes,
) -> Vec<String> {
    if volumes != OneOffVolumes::None {
        let is_new = |volume: &VolumeKey| !state.volumes.contains_key(volume);
        return VolumeKey::all_of(key, release)
            .filter(is_new)
            .map(|volume| format!("volume {} did not exist and is created now", volume.name))
            .collect();
    }
    let names = release.placement.volumes.iter().map(|name| name.as_str());
    names
        .chain(one_offs::engine_volumes(release).map(|(name, _)| name))
        .map(|name| {
            format!("volume {name} is not mounted; the command cannot read or change its data")
        })
        .collect()
}

async fn send(socket: &mut WebSocket, channel: u8, bytes: &[u8]) -> Result<(), String> {
    let message = Message::Binary([&[channel], bytes].concat().into());
    socket
        .send(message)
        .await
        .map_err(|error| error.to_string())
}

/// Waits until the replica runs, and reports a slow start to the client. The error is a user-facing message.
async fn wait_until_running(
    store: &Store,
    replica: &Replica,
    socket: &mut WebSocket,
) -> Result<(), String> {
    for notice in &replica.notices {
        send(socket, channel::NOTICE, notice.as_bytes()).await?;
    }
    // This server may not have applied the placement yet.
    store
        .read_barrier()
        .await
        .map_err(|error| error.to_string())?;
    let pull_timeout = replica
        .spec
        .container()
        .map_or(0, |container| container.pull_timeout.0);
    let timeout = Span(START_TIMEOUT.0.saturating_add(pull_timeout));
    let alloc = replica.placement.alloc;
    let began = Instant::now();
    let mut last_progress = began;
    let mut last_heard = began;
    let mut last_ping = began;
    let mut reported = String::new();
    let mut applied = store.applied();
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    loop {
        let Some(waiting) = start_progress(&last_state_with(store, alloc), alloc)? else {
            return Ok(());
        };
        if last_progress.elapsed() >= timeout.as_duration() {
            return Err(format!(
                "the replica did not start within {timeout}; {waiting}"
            ));
        }
        if began.elapsed() >= PROGRESS_AFTER && waiting != reported {
            send(socket, channel::NOTICE, waiting.as_bytes()).await?;
            reported = waiting;
            last_progress = Instant::now(); // a pull that advances changes the text
        }
        if last_ping.elapsed() >= PING_INTERVAL {
            last_ping = Instant::now();
            let _ = socket.send(Message::Ping(bytes::Bytes::new())).await; // the read below reports a failure
        }
        let is_connected = tokio::select! {
            Ok(()) = applied.changed() => true,
            _ = ticks.tick() => last_heard.elapsed() < IDLE_TIMEOUT,
            message = socket.recv() => {
                last_heard = Instant::now();
                matches!(message, Some(Ok(_)))
            }
        };
        if !is_connected {
            return Err("the client disconnected".to_owned());
        }
    }
}

/// Returns the newest state that has the allocation, whose record is dropped right after a failed start.
fn last_state_with(store: &Store, id: AllocId) -> Arc<State> {
    let current = store.state();
    if current.allocs.contains_key(&id) {
        return current;
    }
    let mut recent = store.states_after(0).into_iter();
    recent
        .rfind(|state| state.allocs.contains_key(&id))
        .unwrap_or(current)
}

/// Returns what the start is waiting for, or `None` if the replica runs. Fails if it never will.
fn start_progress(state: &State, id: AllocId) -> Result<Option<String>, String> {
    let alloc: &Alloc = state
        .allocs
        .get(&id)
        .ok_or("the replica was removed before it started")?;
    let node = state
        .nodes
        .get(&alloc.node)
        .ok_or("the replica's node was removed")?;
    let name = &node.facts.name;
    if !node.up {
        return Err(format!("node {name} went down before the replica started"));
    }
    let reason = alloc
        .status
        .as_ref()
        .and_then(|status| status.reason.as_ref());
    match (alloc.phase(), reason) {
        (_, Some(Reason::CommandNotFound { command })) if command == ONE_OFF_PROGRAM => Err(
            format!("the agent on {name} is too old to run one-off commands; upgrade it"),
        ),
        (Phase::Running, _) if alloc.run => Ok(None),
        (Phase::Pending | Phase::Starting, None | Some(Reason::Starting)) if alloc.run => {
            Ok(Some(format!("starting a replica on {name}")))
        }
        (Phase::Pending | Phase::Starting, Some(reason)) if alloc.run => {
            Ok(Some(format!("starting a replica on {name}: {reason}")))
        }
        (_, reason) => {
            let reason = reason
                .or(alloc.stop_reason.as_ref())
                .unwrap_or(&Reason::StopRequested);
            Err(format!("the replica did not start on {name}: {reason}"))
        }
    }
}

/// Stops the replica and waits briefly until it has ended, so that the client's next command finds its volumes free.
async fn stop(store: &Store, id: AllocId) {
    let stopped = async {
        if !store.state().allocs.get(&id).is_some_and(|alloc| alloc.run) {
            return;
        }
        let plan = Plan {
            stop: vec![(id, Reason::StopRequested)],
            ..Plan::default()
        };
        if let Err(error) = store.propose(Command::Plan(plan)).await {
            return tracing::warn!(alloc = %id, %error, "failed to stop a one-off replica; its agent will kill it");
        }
        let mut applied = store.applied();
        let has_ended = || {
            store
                .state()
                .allocs
                .get(&id)
                .is_none_or(|alloc| alloc.has_ended())
        };
        while !has_ended() && applied.changed().await.is_ok() {}
    };
    let _ = tokio::time::timeout(STOP_TIMEOUT, stopped).await; // the reconciler finishes the cleanup
}
