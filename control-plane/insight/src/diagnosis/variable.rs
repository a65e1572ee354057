//! Names the missing variable in a diagnosis.

use optimus_common::model::diagnosis::Finding;

use super::logs::LogError;

/// Length of the longest word that is taken for a variable's name.
const NAME_MAX: usize = 64;
/// Upper-case words that loggers add to a message.
const LOG_WORDS: [&str; 9] = [
    "ERROR", "ERR", "FATAL", "CRITICAL", "PANIC", "WARN", "WARNING", "INFO", "UTC",
];

/// Rewrites a finding about a missing variable with the name in its logged `error`, and returns that name.
///
/// The name is log content, so the result must not be stored or shown to a user who may not read the logs.
pub fn name_missing_variable(finding: &mut Finding, error: &str) -> Option<String> {
    let is_missing = finding.summary == LogError::MissingVariable.describe();
    let name = variable_in(error).filter(|_| is_missing)?;
    finding.summary = format!("the required variable {name} is not set");
    finding.fix =
        format!("set `env.{name}`, or run `optimus secret set {name}` and list it in `secrets`");
    Some(name.to_owned())
}

/// Returns the name that follows `environment variable`, or else the only word of the message that can be a variable.
pub(super) fn variable_in(error: &str) -> Option<&str> {
    let mut names = error.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| {
        (2..=NAME_MAX).contains(&word.len()) && word.starts_with(char::is_uppercase) && !word.contains(char::is_lowercase)
            && !word.starts_with("ERR_") && !LOG_WORDS.contains(word)
            // A word such as `API` in a sentence is not a name.
            && (word.contains('_') || ["'", "\"", "`", "$", ": ", "variable "].iter().any(|before| error.contains(&format!("{before}{word}"))))
    });
    let is_introduced = |name: &&str| error.contains(&format!("environment variable {name}"));
    if let Some(name) = names.clone().find(is_introduced) {
        return Some(name);
    }
    let first = names.next()?;
    names.all(|name| name == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use optimus_common::model::diagnosis::{Cause, Confidence};

    use super::*;
    use crate::diagnosis::proof::Proof;

    #[test]
    fn cause_and_fix_name_an_unambiguous_variable() {
        let general = Proof::new(
            Cause::BadConfiguration,
            Confidence::Medium,
            LogError::MissingVariable.describe(),
            "set it",
        )
        .finding;
        for (error, name) in [
            ("KeyError: 'SMTP_URL'", Some("SMTP_URL")),
            ("key not found: \"TOKEN\" (KeyError)", Some("TOKEN")),
            ("sh: 1: DB: parameter not set", Some("DB")),
            ("12:00 FATAL API_KEY must be set", Some("API_KEY")),
            (
                "Requested setting USE_TZ. You must either define the environment variable DJANGO_SETTINGS_MODULE or",
                Some("DJANGO_SETTINGS_MODULE"),
            ),
            ("DB_URL or DB_HOST must be set", None),
            ("missing environment variable for the API", None),
        ] {
            let mut finding = general.clone();
            assert_eq!(name_missing_variable(&mut finding, error).as_deref(), name);
            match name {
                Some(name) => assert!(
                    finding.summary.contains(name) && finding.fix.contains(name),
                    "{error}"
                ),
                None => assert_eq!(finding, general),
            }
        }
    }
}
