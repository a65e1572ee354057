//! Decides which alert notifications a receiver gets, and how they read.

pub mod queue;
#[cfg(test)]
mod tests;
pub mod text;

use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::model::notifications::ReceiverSettings;

use crate::state::{Receiver, State};

/// Returns the active alerts of a receiver that have had a transition.
pub fn announced_alerts<'a>(
    state: &'a State,
    receiver: &'a Receiver,
) -> impl Iterator<Item = &'a Alert> {
    let announced = state
        .alerts
        .active
        .values()
        .filter(|row| row.announced.is_some())
        .map(|row| &row.alert);
    announced.filter(|alert| alert.state != AlertState::Pending && receiver.wants(alert))
}

/// Returns the base URL of links to the console. `server` is the server that sends the notification, which is known to
/// be running.
pub fn console_url(state: &State, settings: &ReceiverSettings, server: u64) -> String {
    let configured = settings
        .console_url
        .as_ref()
        .map(|url| url.trim_end_matches('/').to_owned());
    let api_domain = || crate::ingress::api_url(state);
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
