//! Checks changes of `backup.keep`. A shorter retention deletes backups, so it needs the permissions of `backup rm`.

use optimus_common::WorkloadKey;
use optimus_common::spec::{RetentionPolicy, WorkloadSpec};
use optimus_core::backups::expired_snapshots;
use optimus_core::state::{Command, State};

use super::context::Ctx;
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;

/// Checks the retention policies that a command sets. A rollback only restores checked ones.
pub(crate) fn authorize(ctx: &Ctx, state: &State, command: &Command) -> Result<(), ApiError> {
    match command {
        Command::Batch(commands) => commands
            .iter()
            .try_for_each(|command| authorize(ctx, state, command)),
        Command::Deploy { items }
        | Command::DeployIf { items, .. }
        | Command::Promote { items, .. } => items.iter().try_for_each(|item| {
            let merged = state.merged_spec(&item.key, &item.spec);
            authorize_spec(ctx, state, &item.key, &merged)
        }),
        Command::Patch { item } => authorize_spec(ctx, state, &item.key, &item.spec),
        Command::Override { key, change, .. } => authorize_spec(ctx, state, key, &change.spec),
        _ => Ok(()),
    }
}

fn authorize_spec(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), ApiError> {
    let row = state.backups.get(key).filter(|row| !row.points.is_empty());
    let (Some(policy), Some(row)) = (spec.backup.as_deref(), row) else {
        return Ok(());
    };
    let deletes_backups = match last_retention(state, key) {
        Some(last) => is_shorter(&policy.keep, &last),
        // The policy of a removed workload is not stored, so the default stands in for it.
        None => {
            let originals = row.points.iter().filter(|point| point.copy_of.is_none());
            let points: Vec<_> = originals.cloned().collect();
            let now = ctx.store().env.clock.now();
            is_shorter(&policy.keep, &RetentionPolicy::default())
                && !expired_snapshots(&points, &policy.keep, None, now).is_empty()
        }
    };
    if !deletes_backups {
        return Ok(());
    }
    let scope = Scope::for_workload(key);
    ctx.require(Permission::Backup, &scope)
        .and_then(|()| ctx.require(Permission::Remove, &scope))
        .map_err(|error| {
            error.hint(format!(
                "a shorter `backup.keep` deletes backups of {key}; lower none of its values, or have an operator deploy the change once"
            ))
        })
}

/// Returns the retention that applies, or that applied before backups were turned off.
fn last_retention(state: &State, key: &WorkloadKey) -> Option<RetentionPolicy> {
    (1..=state.workload(key)?.release)
        .rev()
        .find_map(|number| Some(state.release(key, number)?.spec.backup.as_ref()?.keep))
}

fn is_shorter(new: &RetentionPolicy, old: &RetentionPolicy) -> bool {
    new.last.max(1) < old.last
        || new.hourly < old.hourly
        || new.daily < old.daily
        || new.weekly < old.weekly
        || new.monthly < old.monthly
        || new.yearly < old.yearly
        || new.within < old.within
}
