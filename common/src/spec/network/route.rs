//! The text form of routes, and the rules for their hosts and paths.

use std::fmt;
use std::str::FromStr;

use super::Route;
use crate::spec::error::printable;

/// The DNS limits on the length of a name and of one label.
const HOST_MAX: usize = 253;
const LABEL_MAX: usize = 63;
/// Maximum length of a route's path prefix.
const PATH_MAX: usize = 255;

/// Checks that `host` is a lowercase DNS name. Its first label may be `*`.
///
/// # Errors
/// Returns a message that names the host and the cause.
pub fn validate_host(host: &str) -> Result<(), String> {
    host_error(host).map_or(Ok(()), |cause| {
        Err(format!(
            "`{}` is not a valid host name: {cause}",
            printable(host)
        ))
    })
}

fn host_error(host: &str) -> Option<&'static str> {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_label = |label: &str| {
        (1..=LABEL_MAX).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    let ends_in_number = name
        .rsplit('.')
        .next()
        .is_some_and(|last| !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit()));
    Some(match () {
        () if host.is_empty() => "it is empty",
        () if host.contains("://") => "it is a URL; remove the scheme",
        () if !host.is_ascii() => "write an internationalized name in its Punycode form (xn--...)",
        () if ends_in_number || host.parse::<std::net::IpAddr>().is_ok() => {
            "use a DNS name, not an IP address"
        }
        () if host.contains(':') => "it must not have a port",
        () if host.bytes().any(|b| b.is_ascii_uppercase()) => "it must be lowercase",
        () if name.contains('*') => "`*` can only be the whole first label, as in *.example.com",
        () if !name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b)) =>
        {
            "use only letters, digits, - and ."
        }
        () if host.len() > HOST_MAX => "it is longer than 253 characters",
        () if !name.split('.').all(is_label) => {
            "each label must have 1 to 63 characters and must not start or end with -"
        }
        () if name != host && !name.contains('.') && name != "localhost" => {
            "a wildcard cannot cover a top-level domain"
        }
        () => return None,
    })
}

impl Route {
    /// Checks that the host and the path are in canonical form.
    pub(super) fn validate(&self) -> Result<(), String> {
        validate_host(&self.host)?;
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"-._~@:+".contains(&b);
        let is_segment =
            |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_plain);
        let is_prefix = self.path.len() <= PATH_MAX
            && self
                .path
                .strip_prefix('/')
                .is_some_and(|rest| rest.split('/').all(is_segment));
        if self.path.is_empty() || is_prefix {
            return Ok(());
        }
        Err(format!(
            "`{}` is not a valid path prefix: use at most {PATH_MAX} characters in segments of letters, digits and - . _ ~ @ : +",
            printable(&self.path)
        ))
    }

    /// Returns the route that an invalid text, such as a URL, most likely means.
    pub(super) fn suggest(text: &str) -> Option<Route> {
        let address = text
            .split_once("://")
            .map_or(text, |(_, rest)| rest)
            .split(['?', '#'])
            .next()?;
        let (authority, path) = address
            .trim()
            .split_once('/')
            .unwrap_or((address.trim(), ""));
        let host = authority
            .split(':')
            .next()?
            .trim_end_matches('.')
            .to_ascii_lowercase();
        format!("{host}/{}", path.trim_end_matches('*'))
            .parse()
            .ok()
    }
}

impl FromStr for Route {
    type Err = String;

    /// Parses `HOST` or `HOST/PATH`. A trailing slash is ignored.
    fn from_str(text: &str) -> Result<Self, String> {
        let path_start = text.find('/').filter(|_| !text.contains("://"));
        let (host, path) = text.split_at(path_start.unwrap_or(text.len()));
        let route = Route {
            host: host.to_owned(),
            path: path.strip_suffix('/').unwrap_or(path).to_owned(),
        };
        route.validate().map(|()| route)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path)
    }
}
