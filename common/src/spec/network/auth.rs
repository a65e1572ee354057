//! The settings that make a site private, and the matching of exempt paths.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::IngressPolicy;
use crate::spec::check::{Validator, secret_name_error};
use crate::spec::error::printable;

const EXEMPT_PATHS_MAX: usize = 100;
const EXEMPT_PATH_LENGTH_MAX: usize = 256;

/// Whether visitors must log in.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IngressAuth {
    #[default]
    None,
    /// Admits the users who may view the environment.
    Login,
}

impl IngressAuth {
    pub fn is_none(&self) -> bool {
        *self == IngressAuth::None
    }
}

impl FromStr for IngressAuth {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "none" => Ok(IngressAuth::None),
            "login" => Ok(IngressAuth::Login),
            _ => Err("expected \"login\" or \"none\"; for passwords, set `ingress.basic_auth`"),
        }
    }
}

impl IngressPolicy {
    /// Returns whether the policy requires a login or a password.
    pub fn is_private(&self) -> bool {
        !self.auth.is_none() || self.basic_auth.is_some()
    }

    /// Returns whether the policy has authentication settings, which older servers would drop.
    pub fn has_auth_settings(&self) -> bool {
        self.is_private() || !self.auth_exempt.is_empty()
    }
}

/// Returns whether a request's path lies under one of `prefixes`, however the application normalizes it.
pub fn is_exempt_path(prefixes: &[String], path: &str) -> bool {
    let covers = |prefix: &String| {
        path.strip_prefix(prefix.trim_end_matches('/'))
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    prefixes.iter().any(covers) && is_unambiguous(path)
}

/// Checks a list of exempt path prefixes.
///
/// # Errors
/// Returns the reason why the list is invalid.
pub fn validate_exempt_paths(prefixes: &[String]) -> Result<(), String> {
    if prefixes.len() > EXEMPT_PATHS_MAX {
        return Err(format!("at most {EXEMPT_PATHS_MAX} paths can be exempt"));
    }
    let is_invalid = |path: &&String| path.len() > EXEMPT_PATH_LENGTH_MAX || !is_unambiguous(path);
    match prefixes.iter().find(is_invalid) {
        None => Ok(()),
        Some(path) if path == "/" => Err("`/` would exempt the whole site".into()),
        Some(path) => Err(format!(
            "`{}` is not a path prefix such as /webhooks: use at most {EXEMPT_PATH_LENGTH_MAX} characters in segments of letters, digits and - . _ ~ @ : + = ,",
            printable(path)
        )),
    }
}

/// Servers disagree about escapes, backslashes, path parameters, dot segments and empty segments.
pub fn is_unambiguous(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~@:+=,".contains(&byte);
    let is_segment = |segment: &str| {
        !matches!(segment, "" | ".") && !segment.starts_with("..") && segment.bytes().all(is_plain)
    };
    path.strip_suffix('/')
        .unwrap_or(path)
        .strip_prefix('/')
        .is_some_and(|rest| rest.split('/').all(is_segment))
}

pub(super) fn check(rules: &mut Validator, policy: &IngressPolicy) {
    // The value is not quoted, because it may be a password that was written in place of the name.
    let name_error = policy.basic_auth.as_deref().and_then(secret_name_error);
    rules.require(name_error.is_none(), "ingress.basic_auth", || {
        "`ingress.basic_auth` must be the name of a secret, such as SITE_USERS, that holds USER:PASSWORD lines".into()
    });
    if let Err(why) = validate_exempt_paths(&policy.auth_exempt) {
        rules.require(false, "ingress.auth_exempt", || {
            format!("`ingress.auth_exempt`: {why}")
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exempt_prefix_cannot_cover_the_whole_site_or_be_a_pattern() {
        for path in [
            "", "/", "//", "/.", "/a/..", "hooks", "/hooks/*", "/a?b", "/%2e",
        ] {
            assert!(validate_exempt_paths(&[path.into()]).is_err(), "{path}");
        }
        assert_eq!(
            validate_exempt_paths(&["/.well-known/".into(), "/a/b".into()]),
            Ok(())
        );
    }
}
