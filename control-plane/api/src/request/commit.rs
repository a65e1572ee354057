//! The write path: admits a user's change, commits it once or dry-runs it, and builds the response.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::HeaderValue;
use http::header::LOCATION;
use optimus_api_types::v1::{Hazard, RemoveResponse};
use optimus_core::admission::{Request, Verdict};
use optimus_core::state::command::{Admitted, CommandError};
use optimus_core::state::{ApplyResult, Command, Feature, ObjectRef, State};
use optimus_insight::view::OperationRow;
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use super::access::actor;
use super::admission;
use super::context::Ctx;
use super::idempotency::{IDEMPOTENCY_REPLAYED, RequestFingerprint};
use super::preconditions;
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
    /// In a dry run, the hazards that would hold the change.
    pub hazards: Vec<Hazard>,
    /// In the dry run of a draft, the secret or volume that is missing.
    pub missing: Option<String>,
}

/// What a handler asks for: a command, a change with more to it, or nothing.
pub(crate) struct Prepared(Option<Request>);

/// The log entries of a change. While a server of the previous release runs, they cannot be one.
struct Proposals {
    first: Vec<Command>,
    main: Command,
    last: Vec<Command>,
}

impl From<Command> for Prepared {
    fn from(command: Command) -> Self {
        Prepared(Some(command.into()))
    }
}

impl From<Option<Command>> for Prepared {
    fn from(command: Option<Command>) -> Self {
        Prepared(command.map(Into::into))
    }
}

impl From<Request> for Prepared {
    fn from(request: Request) -> Self {
        Prepared(Some(request))
    }
}

impl From<Option<Request>> for Prepared {
    fn from(request: Option<Request>) -> Self {
        Prepared(request)
    }
}

impl Proposals {
    fn new(state: &State, change: Admitted, condition: Option<(ObjectRef, Option<u64>)>) -> Self {
        let (first, main, last) = match state.supports(Feature::Admission) {
            true => (vec![], change.into_command(), vec![]),
            false => (change.secrets, change.command, change.then),
        };
        let main = match condition {
            Some((object, etag)) => Command::If {
                object,
                etag,
                then: Box::new(main),
            },
            None => main,
        };
        Proposals { first, main, last }
    }

    /// Runs the same `apply` as a commit does, on a clone of the state.
    fn simulate(&self, ctx: &Ctx, state: &State) -> (ApplyResult, State) {
        let (mut state, now) = (state.clone(), ctx.store().env.clock.now());
        for command in &self.first {
            state.simulate(command.clone(), now);
        }
        // The caller is the author of an edit, and may extend only their own held deployment.
        let is_edit =
            (self.main.parts().iter()).any(|part| matches!(part, Command::Override { .. }));
        let main = if is_edit {
            as_caller(ctx, self.main.clone())
        } else {
            self.main.clone()
        };
        (state.simulate(main, now), state)
    }

    async fn propose(
        self,
        ctx: &Ctx,
        state: &State,
        fingerprint: &RequestFingerprint,
    ) -> Result<ApplyResult, ApiError> {
        if !self.first.is_empty()
            && let (refused @ ApplyResult::Refused(_), _) = self.simulate(ctx, state)
        {
            return Ok(refused);
        }
        let store = ctx.store();
        for command in self.first {
            if let refused @ ApplyResult::Refused(_) = store.propose(command).await? {
                return Ok(refused);
            }
        }
        let applied = store
            .propose_idempotent(fingerprint.id, fingerprint.digest.clone(), self.main)
            .await?;
        for command in self
            .last
            .into_iter()
            .filter(|_| index_of(&applied).is_some())
        {
            store.propose(command).await?;
        }
        Ok(applied)
    }
}

impl Committed {
    fn new(applied: ApplyResult, state: Arc<State>) -> Self {
        Committed {
            applied,
            state,
            replayed: false,
            is_dry_run: false,
            hazards: vec![],
            missing: None,
        }
    }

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
pub(crate) async fn commit<C: Into<Prepared>>(
    ctx: &Ctx,
    fingerprint: RequestFingerprint,
    query: &ChangeQuery,
    command: impl FnOnce(&State) -> Result<C, ApiError>,
) -> Result<Committed, ApiError> {
    let before = ctx.store().read().await?;
    if let Some(outcome) = replay(&before, &fingerprint) {
        return outcome;
    }
    let Prepared(request) = command(&before)?.into();
    Box::pin(submit(ctx, fingerprint, query, before, request)).await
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
        replayed: true,
        ..Committed::new(earlier.result.clone(), Arc::clone(state))
    }))
}

/// Admits and commits a change that was built from `before`. It is not generic, so all handlers share its code.
async fn submit(
    ctx: &Ctx,
    fingerprint: RequestFingerprint,
    query: &ChangeQuery,
    before: Arc<State>,
    request: Option<Request>,
) -> Result<Committed, ApiError> {
    let condition = preconditions::check(ctx, &before)?;
    let read_index = before.index;
    let Some(request) = request else {
        let unchanged = ApplyResult::Unchanged { index: read_index };
        return Ok(Committed {
            is_dry_run: query.dry_run,
            ..Committed::new(unchanged, before)
        });
    };
    let Verdict {
        change,
        hazards,
        missing,
    } = admission::decide(ctx, &before, request).await?;
    if query.dry_run {
        let (applied, state) = Proposals::new(&before, change, condition).simulate(ctx, &before);
        let missing = missing.map(|refusal| refusal.to_string());
        return into_result(Committed {
            is_dry_run: true,
            hazards,
            missing,
            ..Committed::new(applied, Arc::new(state))
        });
    }
    if !hazards.is_empty() {
        // A refusal comes first, because accepting would not help.
        let (applied, _) = Proposals::new(&before, change, condition).simulate(ctx, &before);
        into_result(Committed::new(applied, before))?;
        return Err(admission::held(hazards));
    }
    let proposals = |state: &State| {
        let complete = with_generated_secrets(ctx, state, change.clone());
        complete.map(|complete| Proposals::new(state, complete, condition.clone()))
    };
    let mut applied = proposals(&before)?
        .propose(ctx, &before, &fingerprint)
        .await?;
    // Another request has created the environment's data key first.
    if matches!(
        applied,
        ApplyResult::Refused(CommandError::DataKeyChanged(_))
    ) && change.secrets.is_empty()
    {
        let newer = ctx.store().read().await?;
        applied = proposals(&newer)?
            .propose(ctx, &newer, &fingerprint)
            .await?;
    }
    // Another request with the same key was committed first.
    let replayed = fingerprint.keyed && index_of(&applied).is_some_and(|index| index <= read_index);
    let state = state_at_index(ctx, index_of(&applied).unwrap_or(read_index)).await;
    into_result(Committed {
        replayed,
        ..Committed::new(applied, state)
    })
}

/// Adds the missing generated secrets of the workloads that a change deploys.
fn with_generated_secrets(
    ctx: &Ctx,
    state: &State,
    mut change: Admitted,
) -> Result<Admitted, ApiError> {
    let missing = state.secrets_to_generate(&change.command);
    let env = &ctx.store().env;
    // All secrets are sealed with one data key, which the first of them may create.
    let mut state = state.clone();
    for command in change.secrets.iter().filter(|_| !missing.is_empty()) {
        state.simulate(command.clone(), env.clock.now());
    }
    for (key, generator) in missing {
        let value = generator.generate(|bytes| env.entropy.fill(bytes));
        let sealed = ctx.shared.deps.secrets.seal(&state, &key, &value);
        let (sealed, data_key) = sealed.map_err(|error| ApiError::conflict(error.to_string()))?;
        let command = Command::GenerateSecret {
            key,
            sealed,
            data_key,
        };
        state.simulate(command.clone(), env.clock.now());
        change.secrets.push(command);
    }
    Ok(change)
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
