//! Infers from a program's source which port it listens on.

use std::sync::LazyLock;

use regex::Regex;
use serde::{Serialize, Serializer};

/// The port a program will listen on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Port {
    /// The port passed in `$PORT`.
    Given,
    /// A hard-coded port.
    Fixed(u16),
    /// No known port.
    #[default]
    None,
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

/// Matches uses of the `PORT` environment variable, but not a constant with that name.
static GIVEN: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r#"["'`]PORT["'`]|env\.PORT\b|\$\{?PORT\b|\bPORT\b[^;\n]*\}\s*=\s*(?:process|Deno|Bun)\.env"#,
    )
});
/// Matches hard-coded ports, such as `listen(3000`, `ListenAndServe(":8080"`, `("", 8000)`, `([0, 0, 0, 0], 3000)` and
/// `port = 5000`.
static FIXED: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r#"(?x)
        \blisten\w*\(\s*(\d{2,5})\b
        | (?i:listen|bind|serve|run|start)\w*\(\s*&?["'`](?:[\w.]*|\[::1?\]):(\d{2,5})["'`]
        | \bAddr:\s*":(\d{2,5})"
        | \(\s*["'](?:|0\.0\.0\.0|127\.0\.0\.1)["']\s*,\s*(\d{2,5})\s*\)
        | \]\s*,\s*(\d{2,5})\s*\)
        | \b(?:port|PORT|Port)\b\s*[:=]=?\s*(\d{2,5})\b
        "#,
    )
});
/// Ports of databases, queues and mail servers. A program that names one is a client.
const CLIENT_PORTS: [u16; 14] = [
    25, 465, 587, 1433, 2181, 3306, 5432, 5672, 6379, 9042, 9092, 9200, 11211, 27017,
];

impl Serialize for Port {
    /// Serializes as in a project file: `"auto"`, a number or nothing.
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Port::Given => s.serialize_str("auto"),
            Port::Fixed(port) => s.serialize_u16(*port),
            Port::None => s.serialize_none(),
        }
    }
}

/// Infers the port from source text.
pub(super) fn infer(source: &str) -> Port {
    if GIVEN.is_match(source) {
        return Port::Given;
    }
    let number =
        |found: regex::Captures<'_>| found.iter().skip(1).flatten().next()?.as_str().parse().ok();
    FIXED
        .captures_iter(source)
        .filter_map(number)
        .find(|port| *port > 0 && !CLIENT_PORTS.contains(port))
        .map_or(Port::None, Port::Fixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_inferred_from_common_idioms() {
        for (source, expected) in [
            ("app.listen(process.env.PORT || 3000)", Port::Given),
            (
                "const { PORT = 3000 } = process.env;\napp.listen(PORT)",
                Port::Given,
            ),
            ("int(os.environ.get('PORT', 8000))", Port::Given),
            ("os.Getenv(\"PORT\")", Port::Given),
            ("const PORT = 3000;\napp.listen(PORT)", Port::Fixed(3000)),
            ("server.listen(8080, () => {})", Port::Fixed(8080)),
            ("http.ListenAndServe(\":8080\", nil)", Port::Fixed(8080)),
            ("HTTPServer((\"\", 8000), Handler)", Port::Fixed(8000)),
            ("SocketAddr::from(([0, 0, 0, 0], 3000))", Port::Fixed(3000)),
            ("TcpListener::bind(\"127.0.0.1:7878\")", Port::Fixed(7878)),
            ("app.run(port=5000)", Port::Fixed(5000)),
            (
                "connect(host=\"db\", port=5432)\nserve(port=8000)",
                Port::Fixed(8000),
            ),
            (
                "redis.NewClient(&redis.Options{Addr: \"localhost:6379\"})",
                Port::None,
            ),
            ("fetch('http://localhost:5000/api')", Port::None),
            ("meet('12:30')", Port::None),
            ("print(42)", Port::None),
            ("{ a: 1 }", Port::None),
        ] {
            assert_eq!(infer(source), expected, "{source}");
        }
    }
}
