//! Recognises the servers of PHP applications in a command.

use std::sync::LazyLock;

use regex::Regex;

pub(super) const DEVELOPMENT_SERVER_NOTE: &str = "the application runs on PHP's development server, which lets visitors download \
     every file in its directory: replace the command with `optimus serve DIR --php`";

/// Matches the built-in server as the last command of a line. A router script follows its options.
static DEVELOPMENT_SERVER: LazyLock<Regex> = LazyLock::new(|| {
    let server = r"(?<laravel>artisan serve[^;&|]*)|(?:-d \S+ )*-S \S+(?: -t (?<root>[^\s;&|]+))?(?<router> [^;&|]+)?";
    Regex::new(&format!(r"(?:\bexec )?\bphp (?:{server})$")).expect("the built-in regex is valid")
});

/// Matches the result of [`command`] as the last command of a line.
static OWN_SERVER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?:\bexec )?\boptimus serve (?<root>[^\s;&|]+) --php(?: --\w+ \w+)*$")
        .expect("the built-in regex is valid")
});

/// Returns the command that serves the application in the document root `dir`.
pub(super) fn command(dir: &str) -> String {
    format!("optimus serve {dir} --php")
}

pub(super) fn is_development_server(command: &str) -> bool {
    DEVELOPMENT_SERVER.is_match(command)
}

/// Returns the text before the server in a command, and the server's document root. Returns `None` if Apache cannot
/// replace it.
pub(super) fn split_server(command: &str) -> Option<(&str, &str)> {
    let found = OWN_SERVER
        .captures(command)
        .or_else(|| DEVELOPMENT_SERVER.captures(command))?;
    let root = match (found.name("laravel"), found.name("root")) {
        (Some(_), _) => "public",
        (None, root) => root.map_or(".", |root| root.as_str()),
    };
    let is_routed = |router: regex::Match<'_>| !router.as_str().ends_with("index.php");
    let before = &command[..found.get(0)?.start()];
    (!found.name("router").is_some_and(is_routed)).then_some((before, root))
}
