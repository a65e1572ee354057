//! Decides which alert notifications a receiver gets, and how they read.

pub mod queue;
#[cfg(test)]
mod tests;
pub mod text;

use optimus_common::model::notifications::ReceiverSettings;
use optimus_core::state::State;

/// Returns the base URL of links to the console. `server` is the server that sends the notification, which is known to
/// be running.
pub fn console_url(state: &State, settings: &ReceiverSettings, server: u64) -> String {
    let configured = settings
        .console_url
        .as_ref()
        .map(|url| url.trim_end_matches('/').to_owned());
    let api_domain = || optimus_core::ingress::api_url(state);
    let api_address = || {
        state
            .servers
            .get(&server)
            .map(|row| format!("https://{}", row.api))
    };
    configured
        .or_else(api_domain)
        .or_else(api_address)
        .unwrap_or_default()
}
