//! Recognises the servers of PHP applications in a command.

use std::sync::LazyLock;

use optimus_common::spec::php_dev_server::DevelopmentServer;
use regex::Regex;

/// Matches the result of [`command`] as the last command of a line.
static OWN_SERVER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\boptimus serve (?<root>[^\s;&|]+) --php(?: --\w+ \w+)*$")
        .expect("the built-in regex is valid")
});

/// Returns the command that serves the application in the document root `dir`.
pub(super) fn command(dir: &str) -> String {
    format!("optimus serve {dir} --php")
}

/// Returns a web process's command with `optimus serve` in place of PHP's development server. Returns `None` if that
/// would lose a router script or a setting. The server then refuses the deploy, and names what to change.
pub(super) fn replace_development_server(command: &str) -> Option<String> {
    let mut servers = DevelopmentServer::find(command).into_iter();
    let server = servers.find(|server| server.local_port().is_none())?;
    (server.router.is_none() && !server.has_settings).then(|| server.replace_in(command))
}

/// Returns the text before the server in a command, and the server's document root. Returns `None` if Apache cannot
/// replace it.
pub(super) fn split_server(command: &str) -> Option<(&str, String)> {
    let (start, root) = match OWN_SERVER.captures(command) {
        Some(found) => (found.get(0)?.start(), found["root"].to_owned()),
        None => (DevelopmentServer::find(command).pop())
            .filter(|server| server.router.is_none() && server.span.end == command.len())
            .map(|server| (server.span.start, server.root))?,
    };
    let before = &command[..start];
    Some((before.strip_suffix("exec ").unwrap_or(before), root))
}
