//! Authorizes routes on the hosts of other environments.
//!
//! The write path passes every command through [`authorize`]. It judges the deployments that the command would create,
//! so the rule does not depend on the route that was called or on how the release is chosen.

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;
use optimus_core::privileges;
use optimus_core::state::host_owners::HostOwner;
use optimus_core::state::{Command, DeploymentAction, ObjectRef, Proposal, State};

use super::context::Ctx;
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;

/// Checks the caller's rights in the environments whose hosts get a new route. Returns the command to propose.
pub(crate) fn authorize(ctx: &Ctx, state: &State, command: Command) -> Result<Command, ApiError> {
    let workload = match &command {
        _ if ctx.principal().is_host_admin() => return Ok(command),
        Command::Batch(commands) => {
            let authorized = commands
                .iter()
                .map(|command| authorize(ctx, state, command.clone()));
            return authorized.collect::<Result<_, _>>().map(Command::Batch);
        }
        Command::Deploy { items }
        | Command::DeployIf { items, .. }
        | Command::Promote { items, .. } => {
            for item in items {
                authorize_spec(
                    ctx,
                    state,
                    &item.key,
                    &state.merged_spec(&item.key, &item.spec),
                )?;
            }
            return Ok(command);
        }
        // A patch also includes the pending edits, which the trial run shows.
        Command::Patch { item } => {
            authorize_spec(ctx, state, &item.key, &item.spec)?;
            item.key.clone()
        }
        Command::Override { key, change, .. } => {
            authorize_spec(ctx, state, key, &change.spec)?;
            return Ok(command);
        }
        // Restarting a workload whose first deployment was cancelled requests that deployment again.
        Command::ControlDeployment { key, .. }
        | Command::Restart { key, .. }
        | Command::RefreshSecrets { key, .. } => key.clone(),
        _ => return Ok(command),
    };
    if let Command::ControlDeployment {
        key,
        action: DeploymentAction::Approve { .. },
        ..
    } = &command
        && let Some(held) = state
            .workload(key)
            .and_then(|row| state.held_deployment(row))
    {
        for owner in state.missing_host_approvals(held) {
            require(ctx, Permission::Approve, &owner)?;
        }
    }
    // A trial run shows which stored release the command selects.
    let mut after = state.clone();
    let proposal = Proposal {
        at: ctx.store().env.clock.now(),
        request: None,
        command: command.clone(),
    };
    after.apply(state.index + 1, proposal);
    require_deploy(ctx, &state.host_owners_of_new_deployments(&after))?;
    Ok(pin_revision(state, workload, command))
}

fn authorize_spec(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), ApiError> {
    let mut owners = state.host_owners(key, spec);
    // No permission gives access to another project's host. The state machine reports that conflict.
    owners.retain(|owner| owner.environment.project == key.project);
    require_deploy(ctx, &owners)
}

/// Makes a command conditional if a concurrent change could make it select a release that needs further rights.
fn pin_revision(state: &State, key: WorkloadKey, command: Command) -> Command {
    let mut releases = state
        .releases
        .range((key.clone(), 0)..=(key.clone(), u64::MAX));
    let needs_no_rights = |spec: &WorkloadSpec| {
        state.host_owners(&key, spec).is_empty()
            && privileges::missing(state, &key, spec, privileges::used_by(spec)).is_empty()
    };
    if releases.all(|(_, release)| needs_no_rights(&release.spec)) {
        return command;
    }
    let object = ObjectRef::Workload(key);
    Command::If {
        etag: state.etag(&object),
        object,
        then: Box::new(command),
    }
}

fn require_deploy(ctx: &Ctx, owners: &[HostOwner]) -> Result<(), ApiError> {
    for owner in owners {
        require(ctx, Permission::Deploy, owner)?;
    }
    Ok(())
}

fn require(ctx: &Ctx, permission: Permission, owner: &HostOwner) -> Result<(), ApiError> {
    let scope = Scope::Environment(
        owner.environment.project.clone(),
        owner.environment.environment.clone(),
    );
    ctx.require(permission, &scope).map_err(|_| {
        let name = if ctx.principal().may_know_of(&scope) { scope.to_string() } else { "another environment".to_owned() };
        ApiError::forbidden(
            format!("permission denied: the host {} belongs to {name}, and a new route on it needs `{permission}` there too", owner.host),
            format!("use another host, or ask a user who has `{permission}` in both environments"),
        )
    })
}
