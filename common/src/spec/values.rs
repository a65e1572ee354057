//! Parsers for individual field values, which check type, shape and range.

use std::collections::BTreeMap;
use std::ops::Range;
use std::str::FromStr;

use super::command::parse_line;
use super::error::{nearest, parse, printable};
use super::node::{Entry, Node, Value};
use super::read::{Fields, SpecReader};
use super::{fields, types::*};
use crate::gauge::Finite;
use crate::ids::Name;
use crate::time::Span;
use crate::units::{Bytes, CpuRange, Millicores};

/// The default probe interval. The agent probes a new replica more often.
const DEFAULT_PROBE_INTERVAL: Span = Span::secs(2);

impl SpecReader<'_> {
    pub fn name(&mut self, key: &str, node: &Node) -> Option<Name> {
        self.word(key, node)
    }

    /// Parses a string as a quantity or a name.
    pub(super) fn parsed<T: FromStr<Err: std::fmt::Display>>(
        &mut self,
        key: &str,
        node: &Node,
        text: &str,
    ) -> Option<T> {
        match parse(text) {
            Ok(value) => Some(value),
            Err(error) => {
                let hint = foreign_unit_hint(text)
                    .or_else(|| name_hint(text).filter(|_| error.contains(" name")));
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{}`: {error}", self.label(key)),
                )
                .hint = hint;
                None
            }
        }
    }

    /// Reads a string and parses it.
    pub(super) fn word<T: FromStr<Err: std::fmt::Display>>(
        &mut self,
        key: &str,
        node: &Node,
    ) -> Option<T> {
        let text = self.text(key, node)?;
        self.parsed(key, node, &text)
    }

    pub fn text(&mut self, key: &str, node: &Node) -> Option<String> {
        let label = format!("`{}`", self.label(key));
        self.labelled_text(key, &label, node)
    }

    fn labelled_text(&mut self, key: &str, label: &str, node: &Node) -> Option<String> {
        match &node.value {
            Value::Text(text) if text.contains('\0') => {
                self.error(
                    &node.span,
                    Some(key),
                    format!("{label} contains a NUL byte"),
                );
                None
            }
            Value::Text(text) => Some(text.clone()),
            other => {
                let hint = match other {
                    Value::Integer(n) => Some(format!("write \"{n}\"")),
                    Value::Float(_, text) => Some(format!("write \"{}\"", printable(text))),
                    Value::Other("a date") => Some("put it in quotes".into()),
                    _ => None,
                };
                self.error(
                    &node.span,
                    Some(key),
                    format!("{label} must be a string, not {}", other.kind()),
                )
                .hint = hint;
                None
            }
        }
    }

    pub fn integer(&mut self, key: &str, node: &Node, min: i64, max: i64) -> Option<i64> {
        let label = self.label(key);
        match &node.value {
            Value::Integer(n) if (min..=max).contains(n) => Some(*n),
            Value::Integer(n) => {
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{label}` is {n}; it must be from {min} to {max}"),
                );
                None
            }
            other => {
                let message = format!(
                    "`{label}` must be an integer from {min} to {max}, not {}",
                    other.kind()
                );
                let quoted = matches!(other, Value::Text(text) if text.parse::<i64>().is_ok());
                self.error(&node.span, Some(key), message).hint =
                    quoted.then(|| "write the number without quotes".into());
                None
            }
        }
    }

    /// Reads an integer or a decimal number.
    pub(super) fn number(&mut self, key: &str, node: &Node) -> Option<Finite> {
        match &node.value {
            Value::Integer(n) => Some(Finite::new(*n as f64)),
            Value::Float(n, _) if n.is_finite() => Some(Finite::new(*n)),
            Value::Float(..) => {
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{}` must be a finite number", self.label(key)),
                );
                None
            }
            other => {
                self.error(
                    &node.span,
                    Some(key),
                    format!(
                        "`{}` must be a number, not {}",
                        self.label(key),
                        other.kind()
                    ),
                );
                None
            }
        }
    }

    pub fn span(&mut self, key: &str, node: &Node) -> Option<Span> {
        match &node.value {
            Value::Text(text) => self.parsed(key, node, text),
            other => {
                let message = format!(
                    "`{}` must be a duration such as \"30s\", not {}",
                    self.label(key),
                    other.kind()
                );
                let error = self.error(&node.span, Some(key), message);
                if let Value::Integer(n) = other {
                    error.hint = Some(format!("did you mean \"{n}s\"?"));
                }
                None
            }
        }
    }

    pub fn size(&mut self, key: &str, node: &Node) -> Option<Bytes> {
        match &node.value {
            Value::Integer(n) if *n >= 0 => Some(Bytes(*n as u64)),
            Value::Text(text) => self.parsed(key, node, text),
            other => {
                let message = match other {
                    Value::Integer(n) => {
                        format!("`{}` is {n}; a size cannot be negative", self.label(key))
                    }
                    other => format!(
                        "`{}` must be a size such as \"256M\", not {}",
                        self.label(key),
                        other.kind()
                    ),
                };
                self.error(&node.span, Some(key), message);
                None
            }
        }
    }

    pub fn memory(&mut self, node: &Node) -> Option<(Bytes, Bytes)> {
        if let Value::Text(text) = &node.value
            && let Some((low, high)) = text.split_once("..")
        {
            if low.trim().is_empty() || high.trim().is_empty() {
                self.error(
                    &node.span,
                    Some("memory"),
                    "`memory`: a range needs two sizes",
                )
                .hint = Some(
                    "write \"128M..256M\", or a single size for both request and limit".into(),
                );
                return None;
            }
            return match (parse(low), parse(high)) {
                (Ok(low), _) if high.trim() == "max" => Some((low, Bytes::MEMORY_MAX)),
                (Ok(low), Ok(high)) => Some((low, high)),
                (Err(error), _) | (_, Err(error)) => {
                    self.error(&node.span, Some("memory"), format!("`memory`: {error}"))
                        .hint = Some("write a range as \"128M..256M\"".into());
                    None
                }
            };
        }
        let read = self.size("memory", node).map(|size| (size, size));
        if let (None, Value::Text(text)) = (&read, &node.value)
            && text.trim_start_matches('-').contains('-')
            && let Some(error) = self.errors.last_mut()
        {
            error.hint = Some("write a range as \"128M..256M\"".into());
        }
        read
    }

    pub fn cpu_range(&mut self, node: &Node) -> Option<CpuRange> {
        let range = match &node.value {
            _ if is_auto(node) => Some(CpuRange::AUTO),
            Value::Text(text) => self.parsed("cpu", node, text),
            _ => self.cpu(node).map(|limit| CpuRange::new(None, limit)),
        };
        if range.is_none()
            && let Some(error) = self.errors.last_mut()
            && error.hint.is_none()
            && matches!(&node.value, Value::Text(text) if text.trim_start_matches('-').contains(['-', ',', ':']))
        {
            error.hint = Some("write a range as \"0.1..2\"".into());
        }
        range
    }

    pub fn cpu(&mut self, node: &Node) -> Option<Millicores> {
        let cores = match &node.value {
            Value::Float(cores, _) => Millicores::from_cores(*cores).map_err(|e| e.to_string()),
            Value::Integer(cores) => {
                Millicores::from_cores(*cores as f64).map_err(|e| e.to_string())
            }
            Value::Text(text) => return self.parsed("cpu", node, text),
            other => {
                let message = format!(
                    "`{}` must be a number of cores such as 0.5, not {}",
                    self.label("cpu"),
                    other.kind()
                );
                self.error(&node.span, Some("cpu"), message);
                return None;
            }
        };
        match cores {
            Ok(cpu) => Some(cpu),
            Err(error) => {
                let message = format!("`{}`: {error}", self.label("cpu"));
                self.error(&node.span, Some("cpu"), message);
                None
            }
        }
    }

    pub fn list(&mut self, key: &str, node: &Node) -> Vec<String> {
        let label = self.label(key);
        let Value::List(items) = &node.value else {
            let message = format!(
                "`{label}` must be a list of strings, not {}",
                node.value.kind()
            );
            let hint = example(&label);
            self.error(&node.span, Some(key), message).hint = hint;
            return Vec::new();
        };
        let label = format!("each item of `{label}`");
        self.within(key, |r| {
            items
                .iter()
                .enumerate()
                .filter_map(|(n, item)| r.labelled_text(&n.to_string(), &label, item))
                .collect()
        })
    }

    /// Parses a command line or an argument list.
    pub(super) fn command_line(&mut self, key: &str, node: &Node) -> Option<CommandLine> {
        let label = self.label(key);
        match &node.value {
            Value::List(_) => {
                let argv = self.list(key, node);
                if matches!(&node.value, Value::List(items) if items.is_empty()) {
                    self.error(&node.span, Some(key), format!("`{label}` is an empty list"));
                    return None;
                }
                Some(CommandLine::Argv(argv))
            }
            Value::Text(_) => {
                let line = self.text(key, node)?;
                match parse_line(&line) {
                    Ok(run) => Some(run),
                    Err(why) => {
                        self.error(&node.span, Some(key), format!("`{label}`: {why}"));
                        None
                    }
                }
            }
            other => {
                let message = format!(
                    "`{label}` must be a command line or a list of strings, not {}",
                    other.kind()
                );
                let hint = example(&label);
                self.error(&node.span, Some(key), message).hint = hint;
                None
            }
        }
    }

    /// Parses a table of strings. Numbers and booleans are converted to their text.
    pub fn string_table(&mut self, key: &str, node: &Node) -> BTreeMap<String, String> {
        let Some(entries) = self.table(key, node) else {
            return BTreeMap::new();
        };
        let mut found = BTreeMap::new();
        self.within(key, |r| {
            for entry in entries {
                let text = match &entry.node.value {
                    Value::Integer(n) => Some(n.to_string()),
                    Value::Float(_, text) => Some(text.clone()),
                    Value::Bool(b) => Some(b.to_string()),
                    _ => r.text(&entry.key, &entry.node),
                };
                if let Some(text) = text {
                    found.insert(entry.key.clone(), text);
                }
            }
        });
        found
    }

    pub fn run(&mut self, node: &Node) -> Option<CommandLine> {
        self.command_line("run", node)
    }

    /// Resolves `dir` without checking that it exists, which only the node can do. `.` is removed, but `..` is kept
    /// because it may follow a symlink.
    pub fn dir(&mut self, node: Option<&Node>) -> String {
        let base = &self.context.base_dir;
        let given = node
            .and_then(|n| self.text("dir", n))
            .filter(|d| !d.is_empty());
        if let (Some(node), Some(_)) = (node, given.as_ref().filter(|dir| dir.starts_with('~'))) {
            self.error(&node.span, Some("dir"), "`dir`: `~` is not expanded")
                .hint = Some("use an absolute path".into());
        }
        let dir = given.map_or(base.clone(), |dir| base.join(dir));
        dir.components()
            .collect::<std::path::PathBuf>()
            .display()
            .to_string()
    }

    pub fn ports(&mut self, f: &Fields<'_>) -> Vec<Port> {
        match (f.get("port"), f.get("ports")) {
            (Some(_), Some(node)) => {
                self.error(
                    &node.span,
                    Some("ports"),
                    "`port` and `ports` cannot be used together; use one of them",
                );
                Vec::new()
            }
            (Some(node), None) => {
                let name = Name::new("http").ok();
                self.port("port", node)
                    .and_then(|fixed| Some(Port { name: name?, fixed }))
                    .into_iter()
                    .collect()
            }
            (None, Some(node)) => {
                let Some(entries) = self.table("ports", node) else {
                    return Vec::new();
                };
                self.within("ports", |r| {
                    entries
                        .iter()
                        .filter_map(|entry| match parse::<Name>(&entry.key) {
                            Ok(name) => r
                                .port(&entry.key, &entry.node)
                                .map(|fixed| Port { name, fixed }),
                            Err(error) => {
                                r.error(
                                    &entry.key_span,
                                    Some(&entry.key),
                                    format!("invalid port name: {error}"),
                                )
                                .hint = name_hint(&entry.key);
                                None
                            }
                        })
                        .collect()
                })
            }
            // A domain implies `port = "auto"`.
            (None, None) if f.get("domain").is_some() && f.get("expose").is_none() => {
                Name::new("http")
                    .ok()
                    .map(|name| Port { name, fixed: None })
                    .into_iter()
                    .collect()
            }
            (None, None) => Vec::new(),
        }
    }

    fn port(&mut self, key: &str, node: &Node) -> Option<Option<u16>> {
        match &node.value {
            Value::Text(text) if text == "auto" => Some(None),
            Value::Integer(n) if (1..=65535).contains(n) => Some(Some(*n as u16)),
            Value::Integer(n) => {
                let label = self.label(key);
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{label}` is {n}; a port must be from 1 to 65535"),
                );
                None
            }
            other => {
                let message = format!(
                    "`{}` must be \"auto\" or a port number, not {}",
                    self.label(key),
                    describe_value(other)
                );
                let error = self.error(&node.span, Some(key), message);
                if let Value::Text(text) = other {
                    error.hint = if text.parse::<u16>().is_ok() {
                        Some("write the number without quotes".into())
                    } else {
                        Some("write \"auto\"".into())
                    };
                }
                None
            }
        }
    }

    pub fn probe(&mut self, key: &str, node: &Node) -> Option<Probe> {
        match &node.value {
            Value::Text(text) => match text.as_str() {
                "none" => None,
                "tcp" => Some(default_probe(Check::Tcp)),
                path if path.starts_with('/') => Some(default_probe(Check::Http {
                    path: path.to_owned(),
                })),
                other => {
                    let error = self.error(
                        &node.span,
                        Some(key),
                        format!("`{key}` must be a path that starts with /, \"tcp\", \"none\" or a table, not \"{}\"", printable(other)),
                    );
                    let address = other
                        .split_once("://")
                        .and_then(|(_, rest)| rest.find('/').map(|at| &rest[at..]));
                    error.hint = match (nearest(other, &["tcp", "none"]), address) {
                        (Some(known), _) => Some(format!("did you mean \"{known}\"?")),
                        (None, Some(path)) => {
                            Some(format!("use only the path: \"{}\"", printable(path)))
                        }
                        (None, None) if other == "grpc" => Some("write { grpc = \"\" }".into()),
                        (None, None) => Some(format!("did you mean \"/{}\"?", printable(other))),
                    };
                    None
                }
            },
            Value::Table(entries) => self.within(key, |r| r.probe_table(key, entries, &node.span)),
            other => {
                let none = matches!(other, Value::Bool(false)).then(|| "write \"none\"".into());
                self.error(
                    &node.span,
                    Some(key),
                    format!(
                        "`{key}` must be a path, \"tcp\", \"none\" or a table, not {}",
                        other.kind()
                    ),
                )
                .hint = none;
                None
            }
        }
    }

    fn probe_table(
        &mut self,
        key: &str,
        entries: &[Entry],
        span: &Option<Range<usize>>,
    ) -> Option<Probe> {
        let known = fields::child_keys("health");
        let error_count = self.errors.len();
        self.reject_unknown_keys(entries, &known, key);
        let f = Fields { entries };
        let mut checks = Vec::new();
        if let Some(node) = f.get("http") {
            checks.extend(self.text("http", node).map(|path| Check::Http { path }));
        }
        if let Some(node) = f.get("https") {
            checks.extend(self.text("https", node).map(|path| Check::Https { path }));
        }
        match f.get("tcp") {
            Some(Node {
                value: Value::Bool(true),
                ..
            }) => checks.push(Check::Tcp),
            Some(node) => {
                let message = format!("`{}` can only be true", self.label("tcp"));
                self.error(&node.span, Some("tcp"), message);
            }
            None => {}
        }
        if let Some(node) = f.get("grpc") {
            checks.extend(
                self.text("grpc", node)
                    .map(|service| Check::Grpc { service }),
            );
        }
        if let Some(node) = f.get("command") {
            checks.extend(
                self.command_line("command", node)
                    .map(|run| Check::Command { argv: run.argv() }),
            );
        }
        let check_count = ["http", "https", "tcp", "grpc", "command"]
            .iter()
            .filter(|k| f.get(k).is_some())
            .count();
        if check_count == 0 && self.errors.len() > error_count {
            return None; // the unknown key was probably the check
        }
        if check_count != 1 {
            let problem = if check_count == 0 {
                "defines no check"
            } else {
                "defines more than one check"
            };
            self.error(span, None, format!("`{key}` {problem}")).hint =
                Some("set exactly one of http, https, tcp, grpc, command".into());
            return None;
        }
        let default = default_probe(checks.pop()?);
        Some(Probe {
            port: f.get("port").and_then(|n| self.name("port", n)),
            host: f.get("host").and_then(|n| self.text("host", n)),
            interval: f
                .get("interval")
                .and_then(|n| self.span("interval", n))
                .unwrap_or(default.interval),
            timeout: f
                .get("timeout")
                .and_then(|n| self.span("timeout", n))
                .unwrap_or(default.timeout),
            grace: f
                .get("grace")
                .and_then(|n| self.span("grace", n))
                .unwrap_or(default.grace),
            healthy_after: f
                .get("healthy_after")
                .and_then(|n| self.integer("healthy_after", n, 1, 100))
                .map_or(default.healthy_after, |n| n as u32),
            unhealthy_after: f
                .get("unhealthy_after")
                .and_then(|n| self.integer("unhealthy_after", n, 1, 100))
                .map_or(default.unhealthy_after, |n| n as u32),
            ..default
        })
    }

    /// Opens a nested table and reports its unknown keys.
    pub(super) fn nested<'n>(&mut self, key: &str, node: Option<&'n Node>) -> Option<Fields<'n>> {
        let entries = self.table(key, node?)?;
        self.within(key, |r| {
            r.reject_unknown_keys(entries, &fields::child_keys(key), key)
        });
        Some(Fields { entries })
    }

    pub fn restart(&mut self, node: Option<&Node>) -> Restart {
        let f = self.nested("restart", node);
        let when = f.as_ref().and_then(|f| f.get("when"));
        let when = when.and_then(|n| self.within("restart", |r| r.restart_condition(n)));
        let mut span = |key: &str, default: Span| {
            f.as_ref()
                .and_then(|f| f.get(key))
                .and_then(|n| self.within("restart", |r| r.span(key, n)))
                .unwrap_or(default)
        };
        Restart {
            delay: span("delay", Span::secs(1)),
            delay_max: span("delay_max", Span::secs(60)),
            reset_after: span("reset_after", Span::secs(60)),
            when: when.unwrap_or_default(),
        }
    }

    fn restart_condition(&mut self, node: &Node) -> Option<RestartCondition> {
        match self.text("when", node)?.as_str() {
            "always" => Some(RestartCondition::Always),
            "on-failure" => Some(RestartCondition::OnFailure),
            other => {
                let message = format!(
                    "`restart.when` must be always or on-failure, not `{}`",
                    printable(other)
                );
                self.error(&node.span, Some("when"), message);
                None
            }
        }
    }

    pub fn stop(&mut self, node: Option<&Node>) -> Stop {
        let f = self.nested("stop", node);
        let get = |key: &str| f.as_ref().and_then(|f| f.get(key));
        self.within("stop", |r| Stop {
            signal: get("signal").and_then(|n| r.text("signal", n)).map_or_else(
                || "TERM".into(),
                |s| s.strip_prefix("SIG").map(str::to_owned).unwrap_or(s),
            ),
            grace: get("grace")
                .and_then(|n| r.span("grace", n))
                .unwrap_or(Span::secs(10)),
        })
    }

    pub fn io(&mut self, node: Option<&Node>) -> Io {
        let f = self.nested("io", node);
        let get = |key: &str| f.as_ref().and_then(|f| f.get(key));
        self.within("io", |r| {
            let mut ops = |key: &str| {
                get(key)
                    .and_then(|n| r.integer(key, n, 1, i64::from(u32::MAX)))
                    .map(|n| n as u32)
            };
            let read_ops = ops("read_ops");
            let write_ops = ops("write_ops");
            let mut size = |key: &str| get(key).and_then(|n| r.size(key, n));
            Io {
                read: size("read"),
                write: size("write"),
                read_ops,
                write_ops,
            }
        })
    }

    pub fn logs(&mut self, node: Option<&Node>) -> Logs {
        let f = self.nested("logs", node);
        let size = f
            .as_ref()
            .and_then(|f| f.get("size"))
            .and_then(|n| self.within("logs", |r| r.size("size", n)));
        let age = f
            .as_ref()
            .and_then(|f| f.get("age"))
            .and_then(|n| self.within("logs", |r| r.span("age", n)));
        let mask = f
            .as_ref()
            .and_then(|f| f.get("mask"))
            .and_then(|n| self.within("logs", |r| r.flag("mask", n)));
        Logs {
            mask: mask.unwrap_or(true),
            size: size.unwrap_or(Bytes::mib(32)),
            age,
        }
    }
}

/// Returns a field's example as a hint for an invalid value.
pub(super) fn example(label: &str) -> Option<String> {
    fields::field(label).map(|f| {
        format!(
            "for example {}",
            f.example.lines().next().unwrap_or("").trim()
        )
    })
}

/// Suggests a valid name that is close to `text`.
pub(super) fn name_hint(text: &str) -> Option<String> {
    if printable(text) != text {
        return None;
    }
    let plain = |c: char| {
        if c.is_ascii_lowercase() || c.is_ascii_digit() {
            c
        } else {
            '-'
        }
    };
    let text: String = text
        .to_lowercase()
        .chars()
        .take(crate::ids::NAME_MAX)
        .map(plain)
        .collect();
    let text = text
        .trim_start_matches(|c: char| !c.is_ascii_lowercase())
        .trim_end_matches('-');
    Name::new(text)
        .ok()
        .map(|name| format!("did you mean \"{name}\"?"))
}

pub(super) fn is_auto(node: &Node) -> bool {
    matches!(&node.value, Value::Text(text) if text == "auto")
}

/// Suggests the equivalent of another tool's size or CPU notation, such as `512Mi` or `250m`.
fn foreign_unit_hint(text: &str) -> Option<String> {
    let number = |digits: &str| {
        !digits.is_empty() && digits.len() < 10 && digits.bytes().all(|b| b.is_ascii_digit())
    };
    if let Some(rest) = text.strip_suffix('i')
        && let Some(digits) = rest.strip_suffix(['K', 'M', 'G', 'T'])
        && number(digits)
    {
        return Some(format!(
            "write \"{rest}\"; sizes are already in powers of 1024"
        ));
    }
    let millis = text
        .strip_suffix('m')
        .filter(|digits| number(digits))?
        .parse::<u32>()
        .ok()?;
    Some(format!("write {}, in cores", f64::from(millis) / 1000.0))
}

pub(super) fn default_probe(check: Check) -> Probe {
    Probe {
        check,
        port: None,
        host: None,
        interval: DEFAULT_PROBE_INTERVAL,
        timeout: Span::secs(1),
        grace: Span::secs(10),
        connect_only: false,
        first_request: None,
        healthy_after: 1,
        unhealthy_after: 3,
    }
}

fn describe_value(value: &Value) -> String {
    match value {
        Value::Text(text) => format!("\"{}\"", printable(text)),
        other => other.kind().to_owned(),
    }
}
