//! The files that no web server of Optimus sends to a visitor: `optimus serve`, and those of generated Dockerfiles.

/// The extensions of databases and dumps. A journal's name adds a suffix, as in `shop.db-wal`.
const DATA: &str = "sqlite3?|db3?|s3db|mdb|accdb|duckdb|rdb|ibd|sql|dump|bson|wpress";
/// The extensions of server-side source, settings and logs.
const SOURCE: &str = "php[0-9s]?|phtml|phar|inc|twig|py|pyc|rb|erb|jsp|aspx?|cgi|env|ini|log";
/// The extensions of keys and of infrastructure state.
const SECRETS: &str = "key|pem|p12|pfx|jks|keystore|ppk|kdbx|tfstate|tfvars";
/// The extensions of the copies that editors and administrators leave behind.
const COPIES: &str = "bak|backup|old|orig|save|sw[op]";
/// The files that describe how a project is built and run, its keys and sessions, and archives of it.
const NAMES: &str = r"composer\.(json|lock)|optimus\.toml|(docker-)?compose\.ya?ml|dockerfile|procfile|makefile|error_log|id_(rsa|dsa|ecdsa|ed25519)|sess_\w+|env\.(prod|production|staging|local)|(backup|dump)[^/]*\.(zip|tar|t?gz)";
/// The extensions that make a file public whatever precedes them, as in `highlight.sql.js`.
const PUBLIC: &str =
    "html?|css|m?js|map|wasm|svg|png|jpe?g|gif|webp|avif|ico|woff2?|mp[34]|webm|pdf|docx";

/// The directories of a WordPress site whose scripts may be newer than the release, because it installs updates there.
pub const WORDPRESS_CODE_DIRS: [&str; 5] = [
    "wp-admin",
    "wp-includes",
    "wp-content/mu-plugins",
    "wp-content/plugins",
    "wp-content/themes",
];

/// Returns a PCRE pattern that matches the decoded path of each private file. With `runs_php`, it leaves out the names
/// that end in `.php`, which the server executes.
pub fn pattern(runs_php: bool) -> String {
    let scripts = if runs_php { "|(?-i:php)" } else { "" };
    let by_extension = format!(
        r"/(?![^/]*\.({PUBLIC}{scripts})$)[^/]*\.({DATA}|{SOURCE}|{SECRETS}|{COPIES})([^a-z0-9/][^/]*)?$"
    );
    format!(r"(?i)/\.(?!well-known(/|$))|~$|/({NAMES})$|{by_extension}")
}
