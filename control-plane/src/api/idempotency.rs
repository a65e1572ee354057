//! Commits user commands: at most one effect per Idempotency-Key, dry runs, and the resulting responses.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::header::LOCATION;
use http::{HeaderName, HeaderValue};
use optimus_common::Timestamp;
use optimus_common::api::v1::RemoveResponse;
use optimus_common::ids::RequestId;
use optimus_core::state::command::CommandError;
use optimus_core::state::{ApplyResult, Command, Proposal, State, idempotent_request_id};
use optimus_core::view::OperationRow;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use utoipa::IntoParams;

use super::context::Ctx;
use super::preconditions;
use super::problem::ApiError;

pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
pub const IDEMPOTENCY_REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_MAX: usize = 255;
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

/// Identifies a request, so that retries of it can be recognized.
pub(crate) struct RequestFingerprint {
    id: RequestId,
    digest: Vec<u8>,
    /// Whether the client sent an idempotency key. Without one, only the server's internal retries share the id.
    keyed: bool,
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
        matches!(self.applied, ApplyResult::Done { .. } | ApplyResult::Deployed { .. })
    }

    /// Responds with `value` as the result of the command.
    pub fn respond<T: Serialize>(&self, ctx: &Ctx, value: &T) -> Result<Response, ApiError> {
        Ok(self.with_replay_header(ctx.json(self.index(), value)?))
    }

    /// Responds with the object as a GET would, including the ETag to use for the next change.
    pub fn respond_with_object<T: Serialize>(&self, ctx: &Ctx, object: &T) -> Result<Response, ApiError> {
        // A retrying client has not seen later changes by others. The current ETag would let it overwrite them.
        if self.is_dry_run || self.replayed {
            return self.respond(ctx, object);
        }
        Ok(self.with_replay_header(ctx.changed_object(self.index(), &self.state, object)?))
    }

    /// Adds a `Location` header that points to the operation started by the command.
    pub fn with_operation_location(&self, ctx: &Ctx, mut response: Response, work: Option<OperationRow<'_>>) -> Response {
        if let Some(work) = work.filter(|_| !self.is_dry_run) {
            let location = format!("/v{}/operations/{}", ctx.version, work.id());
            response.headers_mut().insert(LOCATION, HeaderValue::try_from(location).expect("letters and digits fit a header"));
        }
        response
    }

    /// Builds the response to a removal.
    pub fn respond_removed(&self, ctx: &Ctx) -> Result<Response, ApiError> {
        self.respond(ctx, &RemoveResponse { index: self.index(), changed: self.has_changed() && !self.is_dry_run })
    }

    /// Adds the `Idempotency-Replayed` header if the result is that of an earlier request.
    fn with_replay_header(&self, mut response: Response) -> Response {
        if self.replayed {
            response.headers_mut().insert(IDEMPOTENCY_REPLAYED, HeaderValue::from_static("true"));
        }
        response
    }
}

impl RequestFingerprint {
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Returns whether a result is stored for this request's idempotency key.
    pub fn has_stored_result(&self, state: &State) -> bool {
        self.keyed && state.requests.contains_key(&self.id)
    }

    pub fn from_request(ctx: &Ctx, body: &[u8]) -> Result<Self, ApiError> {
        // The host is left out, because a retry may go to another server under another name.
        let target = ctx.parts.uri.path_and_query().map_or("", |target| target.as_str());
        let body = ctx.original_body().unwrap_or(body);
        let mut digest = Sha256::new();
        for part in [ctx.parts.method.as_str().as_bytes(), target.as_bytes(), body] {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        let digest = digest.finalize().to_vec();
        let mut keys = ctx.parts.headers.get_all(IDEMPOTENCY_KEY).iter();
        let (id, keyed) = match (keys.next(), keys.next()) {
            (None, _) => (RequestId(ctx.store().env.new_id()), false),
            (Some(key), None) => (idempotent_request_id(ctx.principal().name(), parse_key(key)?), true),
            (Some(_), Some(_)) => return Err(ApiError::bad_request("the request has two Idempotency-Key headers")),
        };
        Ok(RequestFingerprint { id, digest, keyed })
    }
}

/// Validates an idempotency key and returns its text. Surrounding quotes (a structured-field string) are removed.
pub(crate) fn parse_key(key: &HeaderValue) -> Result<&str, ApiError> {
    let text = key.to_str().ok().map(|text| text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text));
    text.filter(|text| (1..=IDEMPOTENCY_KEY_MAX).contains(&text.len()))
        .ok_or_else(|| ApiError::bad_request(format!("Idempotency-Key must be 1 to {IDEMPOTENCY_KEY_MAX} printable ASCII characters")))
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
    let earlier = before.requests.get(&fingerprint.id).filter(|_| fingerprint.keyed).cloned();
    if let Some(earlier) = earlier {
        if earlier.digest != fingerprint.digest {
            return Err(CommandError::RequestReused.into());
        }
        return into_result(Committed { applied: earlier.answer.clone(), state: before, replayed: true, is_dry_run: false });
    }
    let command: Option<Command> = command(&before)?.into();
    let condition = preconditions::check(ctx, &before)?;
    let seen = before.index;
    let Some(command) = command else {
        return Ok(Committed {
            applied: ApplyResult::Unchanged { index: seen },
            state: before,
            replayed: false,
            is_dry_run: query.dry_run,
        });
    };
    let command = match condition {
        Some((row, stamp)) => Command::If { row, stamp, then: Box::new(command) },
        None => command,
    };
    if query.dry_run {
        let mut state = State::clone(&before);
        let applied = dry_run(&mut state, ctx.store().env.clock.now(), command);
        return into_result(Committed { applied, state: Arc::new(state), replayed: false, is_dry_run: true });
    }
    drop(before);
    let applied = ctx.store().propose_idempotent(fingerprint.id, fingerprint.digest, command).await?;
    // Another request with the same key was committed first.
    let replayed = fingerprint.keyed && index_of(&applied).is_some_and(|index| index <= seen);
    let state = state_at_index(ctx, index_of(&applied).unwrap_or(seen)).await;
    into_result(Committed { applied, state, replayed, is_dry_run: false })
}

/// Runs the same `apply` as a commit does, on a clone of the state.
fn dry_run(state: &mut State, at: Timestamp, command: Command) -> ApplyResult {
    let index = state.index + 1;
    state.apply(index, Proposal { at, request: None, command })
}

fn into_result(committed: Committed) -> Result<Committed, ApiError> {
    match committed.applied {
        ApplyResult::Refused(refusal) => Err(refusal.into()),
        _ => Ok(committed),
    }
}

fn index_of(applied: &ApplyResult) -> Option<u64> {
    match applied {
        ApplyResult::Done { index } | ApplyResult::Unchanged { index } | ApplyResult::Deployed { index, .. } => Some(*index),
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
        tracing::warn!(index, "answering a write before this server has applied it");
    }
    // Leave out later changes by others: an ETag that covers them would let the client overwrite them unseen.
    let left = ctx.store().states_after(index.saturating_sub(1)).into_iter().next();
    left.filter(|state| state.index == index).unwrap_or_else(|| ctx.store().state())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_overlong_keys_are_rejected() {
        let long = "a".repeat(IDEMPOTENCY_KEY_MAX + 1);
        for bad in ["", "\"\"", long.as_str()] {
            assert!(HeaderValue::from_str(bad).is_ok_and(|value| parse_key(&value).is_err()), "{bad}");
        }
        let quoted = HeaderValue::from_static("\"abc\"");
        assert!(matches!(parse_key(&quoted), Ok("abc")));
    }
}
