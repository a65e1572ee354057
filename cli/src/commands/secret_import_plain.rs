//! `optimus secret import --plain`: keeps settings readable, as shared variables of the environment.

use std::collections::BTreeMap;

use optimus_api_types::project_setup::{SharedVariablesRequest, SharedVariablesResponse};
use optimus_common::spec::build::{is_framework_setting, is_public_variable};

use crate::client::Session;
use crate::client::change::Change;
use crate::ui::change_report::warn;
use crate::ui::error::{Failure, escape_control};

/// The parts of a name that keep a variable secret, whatever else it looks like.
const SECRET_WORDS: [&str; 7] = [
    "CREDENTIAL",
    "PASS",
    "PIN",
    "PRIVATE",
    "SALT",
    "SECRET",
    "TOKEN",
];
/// The last words of the names of well-known settings.
const SETTING_NAMES: [&str; 12] = [
    "ALLOWED_HOSTS",
    "CONCURRENCY",
    "DEBUG",
    "ENVIRONMENT",
    "LANG",
    "LOCALE",
    "LOG_LEVEL",
    "NODE_ENV",
    "REGION",
    "TIMEZONE",
    "TIME_ZONE",
    "TZ",
];
const SWITCHES: [&str; 8] = [
    "true", "false", "yes", "no", "on", "off", "enabled", "disabled",
];
/// A longer number could be a code.
const DIGITS_MAX: usize = 3;

/// Returns whether a variable is certainly no secret. Every viewer can read a variable, so any doubt makes it a secret.
fn is_setting(name: &str, value: &str) -> bool {
    if SECRET_WORDS.iter().any(|word| name.contains(word)) {
        return false;
    }
    let is_known = |last: &&str| {
        name.strip_suffix(*last)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('_'))
    };
    let is_number =
        (1..=DIGITS_MAX).contains(&value.len()) && value.bytes().all(|b| b.is_ascii_digit());
    is_framework_setting(name)
        || is_public_variable(name)
        || SETTING_NAMES.iter().any(is_known)
        || SWITCHES.contains(&value.to_lowercase().as_str())
        || is_number
}

/// Takes the recognised settings and those in `named` out of `variables`.
pub(super) fn take(
    variables: &mut BTreeMap<String, String>,
    named: &[String],
) -> Result<BTreeMap<String, String>, String> {
    if let Some(name) = named.iter().find(|name| !variables.contains_key(*name)) {
        return Err(format!("it has no value for {name}, which --plain names"));
    }
    let plain = variables.extract_if(.., |name, value| {
        named.contains(name) || is_setting(name, value)
    });
    Ok(plain.collect())
}

/// Adds `settings` to the shared variables of the environment at the API path `path`, which may not exist yet.
pub(super) async fn store(
    session: &Session,
    path: &str,
    settings: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    if settings.is_empty() {
        return Ok(());
    }
    let headline = "cannot store the plain variables; no secret was set";
    let request = SharedVariablesRequest {
        set: settings.clone(),
        ..SharedVariablesRequest::default()
    };
    let path = format!("{path}/variables");
    let response = Change::post(&path, headline)
        .send::<SharedVariablesResponse>(session, &request)
        .await?
        .value;
    for (name, value) in settings {
        let line = format!("{:<9} {name}={value}", "plain");
        session.terminal.note(&escape_control(&line));
    }
    for workload in &response.workloads {
        session
            .terminal
            .note(&format!("updating {workload} with the plain variables"));
    }
    for warning in &response.warnings {
        warn(&session.terminal, &escape_control(warning));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubtful_variables_stay_secret() {
        for (name, value, is_plain) in [
            ("DJANGO_SETTINGS_MODULE", "config.production", true),
            ("RAILS_LOG_LEVEL", "info", true),
            ("NEXT_PUBLIC_STRIPE_KEY", "pk_1", true),
            ("SECURE_SSL_REDIRECT", "True", true),
            ("EMAIL_PORT", "587", true),
            ("DOOR_CODE", "4711", false),
            ("ADMIN_PASSWORD", "yes", false),
            ("VITE_SECRET", "abc", false),
            ("QUARTZ", "abc", false),
            ("DJANGO_ADMIN_URL", "k3j4h/", false),
        ] {
            assert_eq!(is_setting(name, value), is_plain, "{name}");
        }
    }
}
