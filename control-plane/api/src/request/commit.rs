//! The write path: commits a user's command once, or dry-runs it, and builds the response.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::HeaderValue;
use http::header::LOCATION;
use optimus_api_types::v1::RemoveResponse;
use optimus_common::Timestamp;
use optimus_core::shared_writers;
use optimus_core::state::command::CommandError;
use optimus_core::state::{ApplyResult, Command, Proposal, State};
use optimus_insight::view::OperationRow;
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::access::actor;
use super::context::Ctx;
use super::host_access;
use super::idempotency::{IDEMPOTENCY_REPLAYED, RequestFingerprint};
use super::preconditions;
use super::search_rules;
use crate::problem::ApiError;

/// Maximum time to wait for this server to catch up with the leader that committed the command.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Query parameters common to all operations that make changes.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ChangeQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The outcome of a command.
pub(crate) struct Committed {
    pub applied: ApplyResult,
    /// The resulting state. For a dry run, the state that would result.
    pub state: Arc<State>,
    pub replayed: bool,
    /// Whether this was a dry run, which changed nothing.
    is_dry_run: bool,
}

impl Committed {
    /// Returns the Raft log index of the change.
    pub fn index(&self) -> u64 {
        index_of(&self.applied).unwrap_or(self.state.index)
    }

    /// Returns whether the command changed anything, or would have in a dry run.
    pub fn has_changed(&self) -> bool {
        matches!(
            self.applied,
            ApplyResult::Done { .. } | ApplyResult::Deployed { .. }
        )
    }

    /// Responds with `value` as the result of the command.
    pub fn respond<T: Serialize>(&self, ctx: &Ctx, value: &T) -> Result<Response, ApiError> {
        Ok(self.with_replay_header(ctx.json(self.index(), value)?))
    }

    /// Responds with the object as a GET would, including the ETag to use for the next change.
    pub fn respond_with_object<T: Serialize>(
        &self,
        ctx: &Ctx,
        object: &T,
    ) -> Result<Response, ApiError> {
        // A retrying client has not seen later changes by others. The current ETag would let it overwrite them.
        if self.is_dry_run || self.replayed {
            return self.respond(ctx, object);
        }
        Ok(self.with_replay_header(ctx.changed_object(self.index(), &self.state, object)?))
    }

    /// Adds a `Location` header that points to the operation started by the command.
    pub fn with_operation_location(
        &self,
        ctx: &Ctx,
        mut response: Response,
        operation: Option<OperationRow<'_>>,
    ) -> Response {
        if let Some(operation) = operation.filter(|_| !self.is_dry_run) {
            let location = format!("/v{}/operations/{}", ctx.version, operation.id());
            response.headers_mut().insert(
                LOCATION,
                HeaderValue::try_from(location).expect("an operation path is a valid header value"),
            );
        }
        response
    }

    /// Builds the response to a removal.
    pub fn respond_removed(&self, ctx: &Ctx) -> Result<Response, ApiError> {
        self.respond(
            ctx,
            &RemoveResponse {
                index: self.index(),
                changed: self.has_changed() && !self.is_dry_run,
            },
        )
    }

    /// Adds the `Idempotency-Replayed` header if the result is that of an earlier request.
    fn with_replay_header(&self, mut response: Response) -> Response {
        if self.replayed {
            response
                .headers_mut()
                .insert(IDEMPOTENCY_REPLAYED, HeaderValue::from_static("true"));
        }
        response
    }
}

/// Commits a command, or returns the result of an earlier request with the same key. If `command` returns `None`, there
/// is nothing to change.
pub(crate) async fn commit<C: Into<Option<Command>>>(
    ctx: &Ctx,
    fingerprint: RequestFingerprint,
    query: &ChangeQuery,
    command: impl FnOnce(&State) -> Result<C, ApiError>,
) -> Result<Committed, ApiError> {
    let before = ctx.store().read().await?;
    if let Some(outcome) = replay(&before, &fingerprint) {
        return outcome;
    }
    let command = command(&before)?.into();
    Box::pin(submit(ctx, fingerprint, query, before, command)).await
}

/// Returns the outcome of an earlier request with the same key, if there was one.
fn replay(
    state: &Arc<State>,
    fingerprint: &RequestFingerprint,
) -> Option<Result<Committed, ApiError>> {
    let earlier = state
        .requests
        .get(&fingerprint.id)
        .filter(|_| fingerprint.keyed)?;
    if earlier.digest != fingerprint.digest {
        return Some(Err(CommandError::RequestReused.into()));
    }
    Some(into_result(Committed {
        applied: earlier.result.clone(),
        state: Arc::clone(state),
        replayed: true,
        is_dry_run: false,
    }))
}

/// Checks and commits a command that was built from `before`. It is not generic, so all handlers share its code.
async fn submit(
    ctx: &Ctx,
    fingerprint: RequestFingerprint,
    query: &ChangeQuery,
    before: Arc<State>,
    command: Option<Command>,
) -> Result<Committed, ApiError> {
    let condition = preconditions::check(ctx, &before)?;
    let read_index = before.index;
    let Some(command) = command else {
        return Ok(Committed {
            applied: ApplyResult::Unchanged { index: read_index },
            state: before,
            replayed: false,
            is_dry_run: query.dry_run,
        });
    };
    search_rules::authorize(ctx, &before, &command)?;
    let writers = shared_writers::check(&before, &command, ctx.store().env.clock.now());
    let command = host_access::authorize(ctx, &before, command)?;
    // A missing permission is reported first.
    writers.map_err(|conflict| ApiError::conflict(conflict.to_string()).hint(conflict.hint))?;
    let is_edit = matches!(command, Command::Override { .. });
    let command = match condition {
        Some((row, etag)) => Command::If {
            object: row,
            etag,
            then: Box::new(command),
        },
        None => command,
    };
    if query.dry_run {
        let command = if is_edit {
            as_caller(ctx, command)
        } else {
            command
        };
        let mut state = State::clone(&before);
        let applied = dry_run(&mut state, ctx.store().env.clock.now(), command);
        return into_result(Committed {
            applied,
            state: Arc::new(state),
            replayed: false,
            is_dry_run: true,
        });
    }
    generate_secrets(ctx, before, &command).await?;
    let applied = ctx
        .store()
        .propose_idempotent(fingerprint.id, fingerprint.digest, command)
        .await?;
    // Another request with the same key was committed first.
    let replayed = fingerprint.keyed && index_of(&applied).is_some_and(|index| index <= read_index);
    let state = state_at_index(ctx, index_of(&applied).unwrap_or(read_index)).await;
    into_result(Committed {
        applied,
        state,
        replayed,
        is_dry_run: false,
    })
}

/// Creates the missing generated secrets of the workloads that a command deploys, unless the command would be refused.
async fn generate_secrets(
    ctx: &Ctx,
    mut state: Arc<State>,
    command: &Command,
) -> Result<(), ApiError> {
    let missing = state.secrets_to_generate(command);
    let env = &ctx.store().env;
    if !missing.is_empty()
        && let ApplyResult::Refused(refusal) =
            dry_run(&mut State::clone(&state), env.clock.now(), command.clone())
    {
        return Err(refusal.into());
    }
    for (key, generator) in missing {
        let value = generator.generate(|bytes| env.entropy.fill(bytes));
        // Another request may create the environment's data key first.
        for is_last_attempt in [false, true] {
            let sealed = ctx.shared.deps.secrets.seal(&state, &key, &value);
            let (sealed, data_key) =
                sealed.map_err(|error| ApiError::conflict(error.to_string()))?;
            let applied = ctx
                .store()
                .propose(Command::GenerateSecret {
                    key: key.clone(),
                    sealed,
                    data_key,
                })
                .await?;
            state = ctx.store().read().await?;
            match applied {
                ApplyResult::Refused(CommandError::DataKeyChanged(_)) if !is_last_attempt => {}
                ApplyResult::Refused(refusal) => return Err(refusal.into()),
                _ => break,
            }
        }
    }
    Ok(())
}

/// Attributes a command to the caller, who is then its author, and may extend only their own held deployment.
pub(crate) fn as_caller(ctx: &Ctx, command: Command) -> Command {
    let caller = actor(
        &ctx.trace,
        Some(ctx.principal()),
        ctx.route,
        ctx.parts.uri.path(),
    );
    Command::Audited {
        actor: Box::new(caller),
        command: Box::new(command),
    }
}

/// Runs the same `apply` as a commit does, on a clone of the state.
fn dry_run(state: &mut State, at: Timestamp, command: Command) -> ApplyResult {
    let index = state.index + 1;
    state.assume_generated_secrets(&command, at);
    state.apply(
        index,
        Proposal {
            at,
            request: None,
            command,
        },
    )
}

fn into_result(committed: Committed) -> Result<Committed, ApiError> {
    match committed.applied {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(committed),
    }
}

fn index_of(applied: &ApplyResult) -> Option<u64> {
    match applied {
        ApplyResult::Done { index }
        | ApplyResult::Unchanged { index }
        | ApplyResult::Deployed { index, .. } => Some(*index),
        ApplyResult::Refused(_) => None,
    }
}

/// Waits for `index` to be applied. Returns the state at that index if this server still has it, and otherwise the
/// latest state.
async fn state_at_index(ctx: &Ctx, index: u64) -> Arc<State> {
    let mut applied = ctx.store().applied();
    let caught_up = async {
        while ctx.store().state().index < index {
            if applied.changed().await.is_err() {
                break;
            }
        }
    };
    if tokio::time::timeout(CATCH_UP_MAX, caught_up).await.is_err() {
        tracing::warn!(
            index,
            "responding to a write before this server has applied it"
        );
    }
    // Leave out later changes by others: an ETag that covers them would let the client overwrite them unseen.
    let retained = ctx
        .store()
        .states_after(index.saturating_sub(1))
        .into_iter()
        .next();
    retained
        .filter(|state| state.index == index)
        .unwrap_or_else(|| ctx.store().state())
}
