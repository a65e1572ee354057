//! Recognises PHP's development server in a command line, and derives the `optimus serve` command that replaces it.
//!
//! That server sends every file below its document root, including dotfiles and databases.

use std::ops::Range;

use super::{Kind, WorkloadSpec};

/// The scripts whose `serve` command starts the development server, and their document roots.
const FRAMEWORKS: [(&str, &str); 3] = [("artisan", "public"), ("spark", "public"), ("yii", "web")];
const QUOTES: [char; 2] = ['\'', '"'];

/// One start of the development server in a command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DevelopmentServer {
    /// The position of the command in the line.
    pub span: Range<usize>,
    pub root: String,
    /// The script that receives every request, unless it is the root's `index.php`.
    pub router: Option<String>,
    /// Whether the command passes settings to PHP.
    pub has_settings: bool,
    /// The port as it is written, unless it is `$PORT`.
    port: Option<String>,
    is_loopback: bool,
}

/// A word without its quotes.
struct Word<'l> {
    text: &'l str,
    span: Range<usize>,
}

impl DevelopmentServer {
    /// Returns the servers that a line starts.
    pub fn find(line: &str) -> Vec<DevelopmentServer> {
        let in_command =
            |words: &Vec<Word<'_>>| (0..words.len()).find_map(|at| Self::parse(&words[at..]));
        commands(line).iter().filter_map(in_command).collect()
    }

    /// Returns the line with `optimus serve` in place of this server.
    pub fn replace_in(&self, line: &str) -> String {
        let port = self.port.as_ref().map(|port| format!(" --port {port}"));
        format!(
            "{}optimus serve {} --php{}{}",
            &line[..self.span.start],
            self.root,
            port.unwrap_or_default(),
            &line[self.span.end..]
        )
    }

    /// Returns the port if it is a fixed one on the loopback address.
    pub fn local_port(&self) -> Option<u16> {
        self.port
            .as_ref()
            .filter(|_| self.is_loopback)?
            .parse()
            .ok()
    }

    /// Parses a command that starts with the first word.
    fn parse(words: &[Word<'_>]) -> Option<DevelopmentServer> {
        let mut server = DevelopmentServer {
            span: words.first()?.span.start..words.last()?.span.end,
            ..DevelopmentServer::default()
        };
        let mut rest = words.iter().map(|word| word.text).peekable();
        let is_php = |word: &&str| {
            let version = file_name(word).strip_prefix("php");
            version.is_some_and(|text| text.chars().all(|c| c.is_ascii_digit() || c == '.'))
        };
        let mut address = None;
        let mut root = None;
        if rest.next_if(is_php).is_some() {
            while let Some(word) = rest.next_if(|word| word.starts_with('-')) {
                let (name, attached) = split_option(word);
                let mut value = || attached.or_else(|| rest.next());
                match name {
                    "-S" | "--server" => address = value(),
                    "-t" | "--docroot" => root = value(),
                    "-c" | "-d" | "--php-ini" | "--define" => {
                        server.has_settings = value().is_some();
                    }
                    _ => {}
                }
            }
        }
        let script = rest.next();
        if let Some(address) = address {
            server.set_address(address);
            server.set_root(root, script);
            return Some(server);
        }
        let script = file_name(script?);
        let (_, root) = FRAMEWORKS.iter().find(|(name, _)| *name == script)?;
        rest.next_if_eq(&"serve")?;
        server.root = (*root).to_owned();
        server.is_loopback = true;
        while let Some(word) = rest.next() {
            let (name, attached) = split_option(word);
            let mut value = || attached.or_else(|| rest.next()).unwrap_or_default();
            match name {
                "--host" => server.is_loopback = is_loopback(value()),
                "--port" => server.set_port(value()),
                _ if name.contains(':') => server.set_address(word),
                _ => {}
            }
        }
        Some(server)
    }

    fn set_address(&mut self, address: &str) {
        // An IPv6 host and a port such as `${PORT:-80}` have colons of their own.
        let parts = address.split_once("]:").or(address.split_once(':'));
        let (host, port) = parts.unwrap_or((address, ""));
        self.is_loopback = is_loopback(host);
        self.set_port(port.trim_matches(QUOTES));
    }

    fn set_port(&mut self, port: &str) {
        let is_default = matches!(port, "" | "$PORT" | "${PORT}") || port.starts_with("${PORT:");
        self.port = (!is_default).then(|| port.to_owned());
    }

    fn set_root(&mut self, root: Option<&str>, router: Option<&str>) {
        let index = router.filter(|script| file_name(script) == "index.php");
        let index_dir = index.and_then(|script| Some(script.rsplit_once('/')?.0));
        let root = root.or(index_dir).unwrap_or(".");
        let is_index = index.is_some()
            && index_dir.is_none_or(|dir| {
                dir.trim_start_matches("./") == root.trim_start_matches("./").trim_end_matches('/')
            });
        self.root = root.to_owned();
        self.router = router.filter(|_| !is_index).map(str::to_owned);
    }
}

impl WorkloadSpec {
    /// Returns the development server in `run` that visitors can reach, and that would send them private files.
    pub fn exposed_development_server(&self) -> Option<DevelopmentServer> {
        if self.kind == Kind::Job || !self.has_ports() {
            return None;
        }
        let is_declared = |number: u16| {
            let mut listening = self.ports.iter().filter_map(|port| self.listen_port(port));
            listening.any(|port| port == number)
                || self.network.expose.iter().any(|port| port.port == number)
        };
        // An image has no `optimus serve`, so it counts only if it serves the whole of the project's own source.
        let has_private_files = |server: &DevelopmentServer| {
            self.container().is_none() || (self.artifact.is_some() && server.root == ".")
        };
        DevelopmentServer::find(&self.run.display())
            .into_iter()
            .find(|server| server.local_port().is_none_or(is_declared) && has_private_files(server))
    }
}

/// Splits a line into commands, and those into words. It also looks inside quotes, to find the script of `sh -c`.
fn commands(line: &str) -> Vec<Vec<Word<'_>>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut start = 0;
    for (at, c) in line.char_indices().chain([(line.len(), '\n')]) {
        let ends_command = ";&|<>()\n".contains(c);
        if !ends_command && !c.is_whitespace() {
            continue;
        }
        let raw = &line[start..at];
        let is_descriptor = c == '>' && matches!(raw, "1" | "2");
        if !is_descriptor && !matches!(raw, "" | "\\") {
            // A quote without a partner belongs to the enclosing script.
            let is_outer = |c: char| QUOTES.contains(&c) && raw.matches(c).count() % 2 == 1;
            let from = start + usize::from(raw.starts_with(is_outer));
            let to = at - usize::from(raw.ends_with(is_outer));
            words.push(Word {
                text: raw.trim_matches(QUOTES),
                span: from.min(to)..to,
            });
        }
        if ends_command && !(c == '\n' && raw == "\\") {
            commands.push(std::mem::take(&mut words));
        }
        start = at + c.len_utf8();
    }
    commands
}

/// Splits `--name=value` and `-Svalue`.
fn split_option(word: &str) -> (&str, Option<&str>) {
    let parts = match word.starts_with("--") {
        true => word.split_once('='),
        false => word.split_at_checked(2).filter(|_| word.starts_with('-')),
    };
    match parts {
        Some((name, value)) if !value.is_empty() => (name, Some(value.trim_matches(QUOTES))),
        _ => (word, None),
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_loopback(host: &str) -> bool {
    matches!(host, "localhost" | "127.0.0.1" | "[::1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_replaced_within_its_line() {
        for (line, expected) in [
            ("php -S 0.0.0.0:$PORT", "optimus serve . --php"),
            (
                "/usr/bin/php8.4 -t web -S \"[::]:${PORT:-80}\" web/index.php",
                "optimus serve web --php",
            ),
            (
                "php -S0.0.0.0:8080 public/index.php 2>&1",
                "optimus serve public --php --port 8080 2>&1",
            ),
            (
                "php artisan migrate && exec php artisan serve --host=0.0.0.0 --port $PORT",
                "php artisan migrate && exec optimus serve public --php",
            ),
            (
                "sh -c './artisan serve --port=81' & wait",
                "sh -c 'optimus serve public --php --port 81' & wait",
            ),
            ("php \\\n  -S 0:$PORT", "optimus serve . --php"),
        ] {
            let found = DevelopmentServer::find(line);
            assert_eq!(found.len(), 1, "{line}");
            assert_eq!(found[0].replace_in(line), expected);
            assert!(found[0].router.is_none() && !found[0].has_settings);
        }
    }

    #[test]
    fn router_and_settings_are_reported() {
        let found = DevelopmentServer::find("php -d a=1 -S 0:$PORT -t public server.php");
        assert_eq!(found[0].root, "public");
        assert_eq!(found[0].router.as_deref(), Some("server.php"));
        assert!(found[0].has_settings);
    }

    #[test]
    fn other_commands_start_no_server() {
        for line in [
            "php artisan queue:work",
            "php report.php -S 0:80",
            "python3 -S app.py",
            "php-fpm -S x; php",
            "optimus serve public --php",
            "é '\u{a0}\" php -é",
            "",
        ] {
            assert!(DevelopmentServer::find(line).is_empty(), "{line}");
        }
    }
}
