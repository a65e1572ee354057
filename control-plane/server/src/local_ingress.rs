//! Gives a development cluster the base domain and the API domain `localhost`.

use optimus_control_plane::store::Store;
use optimus_core::state::{ApplyResult, Command, IngressChange, State};

const LOCAL_DOMAIN: &str = "localhost";

/// Sets the domains that are unset. Nothing else depends on them, so a failure is only logged.
pub(crate) async fn configure(store: &Store) {
    if let Err(error) = set_domains(store).await {
        tracing::warn!(
            error,
            "failed to set the localhost domains; run `optimus domains set --base-domain localhost --api-domain localhost`"
        );
    }
}

async fn set_domains(store: &Store) -> Result<(), String> {
    let state = store.read().await.map_err(|error| error.to_string())?;
    let Some(command) = missing_domains(&state) else {
        return Ok(());
    };
    match store
        .propose(command)
        .await
        .map_err(|error| error.to_string())?
    {
        ApplyResult::Refused(refusal) => Err(refusal.to_string()),
        _ => Ok(()),
    }
}

/// Returns the command that sets the missing domains, if any is missing.
fn missing_domains(state: &State) -> Option<Command> {
    let mut settings = state.ingress.settings.clone();
    for domain in [&mut settings.base_domain, &mut settings.api_domain] {
        domain.get_or_insert_with(|| LOCAL_DOMAIN.to_owned());
    }
    (settings != state.ingress.settings)
        .then_some(Command::Ingress(IngressChange::SetSettings(settings)))
}
