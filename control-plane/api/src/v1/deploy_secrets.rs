//! The secrets that come with a deploy, such as the passwords in the `.env` file of a Compose project.

use optimus_api_types::v1::DeployRequest;
use optimus_core::state::{ApplyResult, Command, SecretKey, SecretScope, State};

use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::access::actor;
use crate::request::context::Ctx;

/// Maximum number of secrets in one deploy.
const SECRETS_MAX: usize = 500;

/// The secrets of a request that differ from the stored ones.
pub(super) struct DeploySecrets {
    /// The state once they are stored.
    pub state: State,
    pub commands: Vec<Command>,
    pub added: Vec<String>,
    pub replaced: Vec<SecretKey>,
}

pub(super) fn prepare(
    ctx: &Ctx,
    state: &State,
    request: &DeployRequest,
) -> Result<DeploySecrets, ApiError> {
    let (project, environment) = (&request.spec.project, &request.spec.environment);
    if request.secrets.len() > SECRETS_MAX {
        return Err(ApiError::bad_request(format!(
            "a deploy can store at most {SECRETS_MAX} secrets"
        )));
    }
    // Even a dry run shows whether a value equals the stored one.
    if !request.secrets.is_empty() {
        ctx.require(
            Permission::Secrets,
            &Scope::Environment(project.clone(), environment.clone()),
        )?;
    }
    let secrets = &ctx.shared.deps.secrets;
    let mut found = DeploySecrets {
        state: state.clone(),
        commands: vec![],
        added: vec![],
        replaced: vec![],
    };
    for (name, value) in &request.secrets {
        let scope = SecretScope {
            project: project.clone(),
            environment: environment.clone(),
        };
        let key = super::secrets::check_name(SecretKey {
            scope,
            name: name.clone(),
        })?;
        match state.secrets.get(&key).and_then(|row| row.versions.last()) {
            Some(newest)
                if secrets
                    .open(state, &key, newest)
                    .is_ok_and(|stored| stored == *value) =>
            {
                continue;
            }
            Some(_) => found.replaced.push(key.clone()),
            None => found.added.push(name.clone()),
        }
        let (sealed, data_key) = (secrets.seal(&found.state, &key, value))
            .map_err(|error| ApiError::conflict(error.to_string()))?;
        // The audit log has the same entry as for a secret that is set on its own.
        let path = format!("/v1/projects/{project}/envs/{environment}/secrets/{name}");
        let mut caller = actor(&ctx.trace, Some(ctx.principal()), ctx.route, &path);
        "set_secret".clone_into(&mut caller.operation);
        let command = Command::SetSecret {
            key,
            sealed,
            data_key,
        };
        if let ApplyResult::Refused(refusal) =
            found.state.simulate(command.clone(), ctx.received_at)
        {
            return Err(refusal.into());
        }
        found.commands.push(Command::Audited {
            actor: Box::new(caller),
            command: Box::new(command),
        });
    }
    // Conditions and plans refer to the state that was read.
    found.state.index = state.index;
    Ok(found)
}
