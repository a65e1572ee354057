//! Formats a line of the access log. Pure.
//!
//! Spaces separate the fields, and no field contains whitespace, so a client cannot add or shift a field.

use std::fmt::{self, Write};
use std::net::IpAddr;
use std::time::Duration;

use http::StatusCode;
use optimus_common::routing::Replica;

/// Maximum lengths of the fields that a client chooses, before escaping.
const METHOD_MAX: usize = 32;
const HOST_MAX: usize = 255;
const PATH_MAX: usize = 512;
const USER_AGENT_MAX: usize = 256;
/// The length of a typical line, apart from its host, path, request ID and user agent.
const TYPICAL_REST: usize = 80;

/// A request that has been answered.
pub struct AccessLine<'a> {
    pub client: IpAddr,
    pub method: &'a str,
    pub host: &'a str,
    /// The path without the query, which often holds tokens.
    pub path: &'a str,
    pub status: StatusCode,
    pub latency: Duration,
    /// The replica that responded, or that the request was last sent to.
    pub replica: Option<&'a Replica>,
    pub request_id: &'a str,
    pub user_agent: &'a [u8],
}

impl AccessLine<'_> {
    pub fn format(&self) -> String {
        let method = truncate(self.method, METHOD_MAX);
        let host = truncate(self.host, HOST_MAX);
        let path = truncate(self.path, PATH_MAX);
        let agent =
            String::from_utf8_lossy(&self.user_agent[..self.user_agent.len().min(USER_AGENT_MAX)]);
        let mut line = String::with_capacity(
            host.len() + path.len() + self.request_id.len() + agent.len() + TYPICAL_REST,
        );
        // Writing to a string cannot fail.
        let _ = write!(
            line,
            "{} {method} {}{} {} {}ms {} request_id={}",
            self.client,
            // A wildcard route also matches a host such as `release=1.example.com`.
            Escaped(host, |c| c == '='),
            // The HTTP parser rejects spaces and control characters only if they are ASCII.
            Escaped(path, |c: char| c.is_whitespace() || c.is_control()),
            self.status.as_u16(),
            self.latency.as_millis(),
            self.replica.map_or("-", |replica| &replica.name),
            self.request_id,
        );
        if let Some(replica) = self.replica {
            let _ = write!(line, " release={}", replica.release);
        }
        if !agent.is_empty() {
            let is_unsafe = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '=' | '%');
            let _ = write!(line, " agent={}", Escaped(&agent, is_unsafe));
        }
        line
    }
}

fn truncate(text: &str, length_max: usize) -> &str {
    &text[..text.floor_char_boundary(length_max)]
}

/// Displays a text with the characters that match the predicate percent-encoded.
struct Escaped<'a, P>(&'a str, P);

impl<P: Fn(char) -> bool> fmt::Display for Escaped<'_, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Escaped(text, is_unsafe) = self;
        let mut written = 0;
        for (at, character) in text.match_indices(is_unsafe) {
            f.write_str(&text[written..at])?;
            for byte in character.bytes() {
                match byte {
                    // Most lines have several of these, and formatting is slow.
                    b' ' => f.write_str("%20")?,
                    _ => write!(f, "%{byte:02X}")?,
                }
            }
            written = at + character.len();
        }
        f.write_str(&text[written..])
    }
}
