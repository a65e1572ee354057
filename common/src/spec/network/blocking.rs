//! The settings that block a client, or limit its requests for a path.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{IngressPolicy, RateLimit};
use crate::cidr::Cidr;
use crate::spec::error::printable;

/// The prefix of a rule for a user agent. Without it, a mistyped address would be a valid rule.
const AGENT_PREFIX: &str = "agent:";
/// A shorter text would match most agents.
const AGENT_LENGTH: std::ops::RangeInclusive<usize> = 3..=100;

/// An address, a network such as `10.0.0.0/8`, or `agent:` and a text that the `User-Agent` header contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, example = "agent:GPTBot")]
pub struct DenyRule(Denied);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Denied {
    Network(Cidr),
    Agent(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseDenyRuleError {
    #[error(
        "`{0}` is neither an address, a network such as 10.0.0.0/8, nor a user agent such as agent:GPTBot"
    )]
    Unknown(String),
    #[error(
        "`{0}` needs 3 to 100 ASCII characters after `agent:`, without wildcards, quotes or backslashes"
    )]
    Agent(String),
}

impl FromStr for DenyRule {
    type Err = ParseDenyRuleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some(agent) = text.strip_prefix(AGENT_PREFIX).map(str::trim) else {
            let network = text
                .parse()
                .map_err(|_| ParseDenyRuleError::Unknown(printable(text)))?;
            return Ok(DenyRule(Denied::Network(network)));
        };
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && !b"*\"'`\\".contains(&byte);
        match AGENT_LENGTH.contains(&agent.len()) && agent.bytes().all(is_plain) {
            true => Ok(DenyRule(Denied::Agent(agent.to_owned()))),
            false => Err(ParseDenyRuleError::Agent(printable(text))),
        }
    }
}

impl TryFrom<String> for DenyRule {
    type Error = ParseDenyRuleError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<DenyRule> for String {
    fn from(rule: DenyRule) -> String {
        rule.to_string()
    }
}

impl fmt::Display for DenyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Denied::Network(network) => network.fmt(f),
            Denied::Agent(agent) => write!(f, "{AGENT_PREFIX}{agent}"),
        }
    }
}

impl IngressPolicy {
    /// Returns whether `deny` matches a client. Agents are compared without regard to case.
    pub fn denies(&self, client: IpAddr, user_agent: &[u8]) -> bool {
        self.deny.iter().any(|DenyRule(denied)| match denied {
            Denied::Network(network) => network.contains(client),
            Denied::Agent(text) => (user_agent.windows(text.len()))
                .any(|part| part.eq_ignore_ascii_case(text.as_bytes())),
        })
    }

    /// Returns the entry of `path_limits` with the longest prefix of a request's path, however the client spells it.
    pub fn path_limit(&self, path: &str) -> Option<(&str, RateLimit)> {
        if self.path_limits.is_empty() {
            return None;
        }
        let requested = segments(path);
        let limits = self.path_limits.iter();
        limits
            .filter(|(prefix, _)| requested.starts_with(&segments(prefix)))
            .max_by_key(|(prefix, _)| prefix.len())
            .map(|(prefix, limit)| (prefix.as_str(), *limit))
    }
}

/// Splits a path as the most lenient of servers would.
fn segments(path: &str) -> Vec<String> {
    let decoded = percent_decode_str(path).decode_utf8_lossy().to_lowercase();
    let mut segments = Vec::new();
    for segment in decoded.split(['/', '\\']) {
        match segment.split(';').next().unwrap_or(segment) {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name.to_owned()),
        }
    }
    segments
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Span;

    #[test]
    fn rules_match_networks_and_parts_of_agents() {
        let policy = IngressPolicy {
            deny: ["10.0.0.0/8", "agent:GPTBot"]
                .map(|rule| rule.parse().unwrap())
                .into(),
            ..IngressPolicy::default()
        };
        let denies =
            |client: &str, agent: &str| policy.denies(client.parse().unwrap(), agent.as_bytes());
        assert!(denies("10.1.2.3", ""));
        assert!(denies("192.0.2.1", "Mozilla/5.0 (compatible; gptbot/1.2)"));
        assert!(!denies("192.0.2.1", "Mozilla/5.0") && !denies("192.0.2.1", ""));
        for invalid in [
            "10.0.0.256",
            "GPTBot",
            "agent:",
            "agent: a ",
            "agent:it's",
            "agent:*bot*",
        ] {
            assert!(invalid.parse::<DenyRule>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn longest_prefix_limits_every_spelling_of_a_path() {
        let limit = RateLimit {
            requests: 1,
            per: Span::secs(1),
        };
        let policy = IngressPolicy {
            path_limits: ["/search", "/search/all/"]
                .map(|path| (path.to_owned(), limit))
                .into(),
            ..IngressPolicy::default()
        };
        let prefix = |path| policy.path_limit(path).map(|(prefix, _)| prefix);
        for path in [
            "/search",
            "/search/x",
            "//search",
            "/%73earch",
            "/a/../Search;b",
        ] {
            assert_eq!(prefix(path), Some("/search"), "{path}");
        }
        assert_eq!(prefix("/search/all"), Some("/search/all/"));
        assert_eq!([prefix("/searches"), prefix("/")], [None, None]);
    }
}
