//! Gathers the facts for [admission](optimus_core::admission), and turns its verdict into an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use optimus_api_types::v1::{Hazard, HazardName, UnsavedPath};
use optimus_common::attach::AttachRequest;
use optimus_common::reason::code;
use optimus_control_plane::agent_calls::call_replica;
use optimus_core::admission::{self, Facts, FileSearch, Request, Verdict};
use optimus_core::state::{Alloc, Command, SecretKey, State};

use super::access::actor;
use super::context::Ctx;
use super::{host_access, search_rules};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;

/// Maximum time by which a node can delay a change.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the caller's rights for what a change does, and then admits it.
pub(crate) async fn decide(
    ctx: &Ctx,
    state: &State,
    mut request: Request,
) -> Result<Verdict, ApiError> {
    search_rules::authorize(ctx, state, &request.change.command)?;
    request.change.command = host_access::authorize(ctx, state, request.change.command)?;
    let first = request
        .change
        .commands()
        .flat_map(Command::workloads)
        .next();
    let Some(scope) =
        first.map(|key| Scope::Environment(key.project.clone(), key.environment.clone()))
    else {
        return Ok(Verdict {
            change: request.change,
            hazards: vec![],
            missing: None,
        });
    };
    // Whoever may stop a workload must be able to do so in an emergency.
    let only_stops =
        (request.change.command.parts().iter()).all(|part| part.stopped_workload().is_some());
    if !ctx.accepted.is_empty() && !only_stops {
        ctx.require(Permission::Deploy, &scope)?;
    }
    request.change.accepted.clone_from(&ctx.accepted);
    let now = ctx.store().env.clock.now();
    let caller = actor(
        &ctx.trace,
        Some(ctx.principal()),
        ctx.route,
        ctx.parts.uri.path(),
    );
    let trial = request.trial(state, caller, now);
    let mut searches = admission::file_searches(&trial);
    searches.retain(|_| !request.is_automatic && !ctx.accepted.contains(&HazardName::LostFiles));
    let facts = Facts {
        is_administrator: ctx.principal().may(Permission::Admin, &Scope::Everything),
        written: search_all(ctx, &searches, |replica| replica.id).await,
        usage: ctx.shared.deps.telemetry.latest(now),
        unusable_passwords: unusable_passwords(ctx, &trial.prepared, &request.change.command),
    };
    let mut verdict = admission::admit(&trial, &facts, request)?;
    if !ctx.principal().may(Permission::Logs, &scope) {
        verdict
            .hazards
            .iter_mut()
            .for_each(|hazard| hazard.evidence.clear());
    }
    Ok(verdict)
}

/// Returns the answer to a change that is held.
pub(crate) fn held(hazards: Vec<Hazard>) -> ApiError {
    let detail = format!("held for {}", Hazard::describe(&hazards));
    let remedy = hazards.first().map_or("", |hazard| &hazard.remedy);
    let hint = format!(
        "{remedy}; or go ahead with `--accept {}`",
        HazardName::join(&Hazard::names(&hazards))
    );
    let mut error = ApiError::new(StatusCode::CONFLICT, code::CHANGE_HELD, detail).hint(hint);
    error.hazards = hazards;
    error
}

/// Runs the searches at once, and collects the answers under the `key` of each replica.
pub(crate) async fn search_all<K: Ord>(
    ctx: &Ctx,
    searches: &[FileSearch],
    key: fn(&Alloc) -> K,
) -> BTreeMap<K, Vec<UnsavedPath>> {
    let calls = (searches.iter()).map(|search| search_files(ctx, &search.replica, &search.request));
    let answers = join_all(calls).await;
    let mut written: BTreeMap<K, Vec<UnsavedPath>> = BTreeMap::new();
    for (search, paths) in searches.iter().zip(answers) {
        if let Some(paths) = paths {
            written
                .entry(key(&search.replica))
                .or_default()
                .extend(paths);
        }
    }
    written
}

/// Asks an agent for the files that a replica has written. Returns `None` if it does not answer in time.
pub(crate) async fn search_files(
    ctx: &Ctx,
    replica: &Alloc,
    request: &AttachRequest,
) -> Option<Vec<UnsavedPath>> {
    let call = call_replica(&*ctx.shared.deps.agents, replica, request, &[]);
    let (_, bytes) = tokio::time::timeout(SEARCH_TIMEOUT, call)
        .await
        .ok()?
        .ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Returns the new secrets of `ingress.basic_auth` that admit no user, as when they have the hashes of an htpasswd file.
fn unusable_passwords(ctx: &Ctx, state: &State, command: &Command) -> BTreeSet<SecretKey> {
    let passwords = admission::new_site_passwords(state, command).into_iter();
    let unusable = passwords.filter_map(|(workload, secret)| {
        let version = state.secrets.get(&secret)?.versions.last()?;
        let value = ctx.shared.deps.secrets.open(state, &secret, version).ok()?;
        optimus_common::gate::password_digests(workload, value.reveal())
            .is_empty()
            .then_some(secret)
    });
    unusable.collect()
}
