//! Tells from a variable's name or value what it is for.

use std::sync::LazyLock;

use optimus_common::spec::database::Engine;
use optimus_common::spec::secret_name_error;
use regex::Regex;

/// Each part of an address, and the endings of its variables.
pub(crate) const PARTS: [(&str, &str); 5] = [
    ("<host>", "HOST HOSTNAME SERVER"),
    ("<port>", "PORT"),
    ("<name>", "NAME DATABASE DB"),
    ("<user>", "USER USERNAME"),
    ("<password>", "PASSWORD PASS"),
];
/// The endings of the variables with which an application chooses among its engines.
pub(crate) const SELECTORS: &str =
    "ENGINE CLIENT TYPE CONNECTION DIALECT DRIVER BACKEND ADAPTER PROVIDER";

/// Matches the keys that an application chooses itself. Others, such as `STRIPE_SECRET_KEY`, come from a provider.
static SECRET_KEY: LazyLock<Regex> = LazyLock::new(|| {
    let text = r"(?x)^(?: SECRET_KEY(?:_BASE)?
        | (?:DJANGO|FLASK|SESSION|COOKIE|CSRF|AUTH|NEXTAUTH|BETTER_AUTH|PAYLOAD
            |JWT(?:_ACCESS|_REFRESH)?|(?:ACCESS|REFRESH)_TOKEN)_SECRET(?:_KEY)? )$";
    Regex::new(text).expect("the built-in regex is valid")
});

/// Returns whether a workload can have a variable or a secret with this name.
pub(crate) fn is_valid(name: &str) -> bool {
    secret_name_error(name).is_none()
}

/// Returns whether any random value will do for a variable.
pub(crate) fn is_secret_key(name: &str) -> bool {
    SECRET_KEY.is_match(name)
}

/// Returns the engine of the database that a URL refers to.
pub(crate) fn database_engine(url: &str) -> Option<Engine> {
    let (scheme, _) = url.split_once("://")?;
    match scheme.split('+').next()? {
        "postgres" | "postgresql" => Some(Engine::Postgres),
        "mysql" | "mysql2" | "mariadb" => Some(Engine::Mariadb),
        "redis" | "rediss" | "valkey" => Some(Engine::Valkey),
        _ => None,
    }
}

/// Returns the value of a database need for a variable with this URL. It keeps the driver that the scheme selects, as in
/// `postgresql+asyncpg://`.
pub(crate) fn database_url(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, _)) if scheme.contains('+') || scheme == "mysql2" => {
            let scheme = scheme.replace(|c: char| !c.is_ascii_alphanumeric() && c != '+', "");
            format!("{scheme}://<user>:<password>@<host>:<port>/<name>")
        }
        _ => "<url>".to_owned(),
    }
}

pub(crate) fn port(text: &str) -> Option<u16> {
    text.trim().parse().ok().filter(|port| *port > 0)
}
