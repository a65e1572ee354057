//! Stores the passwords that were found next to a Compose file, so that its deploy can refer to them.

use std::collections::BTreeMap;

use optimus_api_types::v1::{SecretRequest, SecretResponse};
use optimus_common::spec::ProjectSpec;
use optimus_import::ImportedSecret;

use super::Session;
use crate::ui::error::{Failure, escape_control};

/// Sets each secret that has a value. The cluster adds a version only if the value has changed.
///
/// # Errors
/// Fails if the cluster rejects a secret.
pub async fn store(
    session: &Session,
    spec: &ProjectSpec,
    secrets: &BTreeMap<String, ImportedSecret>,
) -> Result<(), Failure> {
    for (name, ImportedSecret { value, origin }) in secrets {
        let Some(value) = value.clone() else { continue };
        let path = format!(
            "/v1/projects/{}/envs/{}/secrets/{name}",
            spec.project, spec.environment
        );
        let request = SecretRequest {
            value,
            restart: false,
        };
        if session
            .client
            .put::<SecretResponse>(&path, &request, &format!("cannot set secret {name}"))
            .await?
            .value
            .changed
        {
            session.terminal.note(&format!(
                "stored secret {name} from {}",
                escape_control(origin)
            ));
        }
    }
    Ok(())
}
