//! Decides what each line of a program's output is, in any runtime's format.

use serde_json::Value;

use super::patterns::{classify, is_handled, matches_any};

/// A log level is among the first words of a line, after a timestamp and a process or logger name.
const LEVEL_WORDS_MAX: usize = 6;

/// Messages with which runtimes and process managers react to an error, without naming it.
#[rustfmt::skip]
const AFTERMATH: &[&str] = &[
    "worker failed to boot", "app failed to load", "haltserver", "systemexit", "keyboardinterrupt", "worker*exited with",
    "worker*was sent sig", "error handling request", "control socket", "control server", "child process*died",
    "application startup failed", "npm err", "elifecycle", "command failed with exit code", "exited with code", "app crashed",
    "make: ", "still could not bind", "could not create the java virtual machine", "a fatal exception has occurred",
    "background on this error", "for further information", "for more information", "--help", "rust_backtrace",
    "the above exception", "emitted 'error' event", "[signal sig", "rake aborted", "bundler: failed to load command",
    "can't connect to ('", "retrying in 1 second.", "make[*]: ", "visit https://yarnpkg.com", "command failed with signal", "[nodemon]",
    "err_pnpm_recursive_run", "sending sigterm to", "booting worker with pid", "handling signal: ", "spawned: '", "exited: * (exit status",
    "gave up: * entered fatal state", "indicating exit request", "system | *(pid=", "system | *(rc=", "system | sending",
];
/// Messages that are aftermath if they are all that a line says.
#[rustfmt::skip]
const FAREWELLS: &[&str] = &[
    "shutting down", "exiting", "aborting", "giving up", "failed to start", "startup failed", "retries per request", "max retries",
];
const FAREWELL_WORDS_MAX: usize = 5;
/// Words in a farewell that give no reason for it, besides [`FAILURE_WORDS`].
#[rustfmt::skip]
const FILLER_WORDS: &[&str] = &[
    "an", "occurred", "startup", "start", "to", "received", "caught", "got", "signal", "sigterm", "sigint", "info", "warn", "done",
];
/// Phrases with which a script reports that another program has failed.
#[rustfmt::skip]
const EXIT_REPORTS: &[&str] = &["exit code", "exit status", "exited with", "non-zero exit", "(rc="];
/// The starts of the lines with which package managers announce a script.
const BANNERS: &[&str] = &["> ", "$ ", "yarn run v"];
#[rustfmt::skip]
const FAILURE_WORDS: &[&str] = &[
    "error", "exception", "fatal", "panic", "panicked", "failed", "failure", "cannot", "can't", "couldn't", "unable", "invalid",
    "missing", "denied", "refusing", "unsupported", "illegal", "unexpected",
];
const FAILURE_PHRASES: &[&str] = &[
    "could not",
    "not found",
    "must be",
    "is required",
    "does not exist",
    "segmentation fault",
    "sh: *: ",
];
const PROGRESS_WORDS: &[&str] = &[
    "listening",
    "started",
    "connected",
    "reconnected",
    "serving",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The first line of an exception.
    Exception,
    Error,
    Warning,
    Info,
    /// A sign that the program works, such as "listening on port 80".
    Progress,
    /// An indented line that continues a message.
    Detail,
    /// A stack frame, quoted source code or a line without words.
    Frame,
    /// An access log entry, or the aftermath of an error.
    Noise,
    Plain,
}

pub(super) struct Line {
    pub text: String,
    pub role: Role,
}

impl Line {
    /// Returns whether the line says that a program has ended with a failure.
    pub fn reports_exit(&self) -> bool {
        let lower = self.text.to_lowercase();
        matches_any(&lower, EXIT_REPORTS) && !matches_any(&lower, &["code 0", "status 0", "rc=0"])
    }

    /// Returns whether the line is a farewell with a reason of its own, such as "License expired, exiting".
    pub fn explains_farewell(&self) -> bool {
        let lower = self.text.to_lowercase();
        let Some((reason, farewell)) = lower.rsplit_once([',', ';']) else {
            return false;
        };
        matches_any(farewell, FAREWELLS)
            && words(reason)
                .any(|word| !FILLER_WORDS.contains(&word) && !FAILURE_WORDS.contains(&word))
    }
}

pub(super) fn parse(output: &[&str]) -> Vec<Line> {
    let mut lines = Vec::<Line>::with_capacity(output.len());
    let mut in_traceback = false;
    for raw in output {
        let uncolored = without_colors(raw);
        let raw = without_process_name(&uncolored);
        let is_indented = raw.starts_with([' ', '\t']);
        // Python draws a margin beside the members of an exception group.
        let trimmed = raw.trim().trim_start_matches(['|', ' ']);
        let (text, level) =
            from_json(trimmed).unwrap_or_else(|| (trimmed.to_owned(), level(trimmed)));
        let previous = lines.iter().rfind(|line| line.role != Role::Frame);
        let role = if is_frame(&text) {
            Role::Frame
        } else if is_indented && starts_with_exception(&text) {
            Role::Exception
        } else if is_indented && in_traceback {
            Role::Frame
        } else if is_indented && !text.starts_with("ERROR") {
            Role::Detail
        } else if previous.is_some_and(|line| line.text == "Description:") {
            Role::Exception // Spring Boot's failure analysis
        } else {
            role(&text, level, in_traceback)
        };
        // An exception that is printed as part of a warning was handled.
        let is_in_warning = is_indented && previous.is_some_and(|line| line.role == Role::Warning);
        let role = if is_in_warning && role != Role::Frame {
            Role::Warning
        } else {
            role
        };
        in_traceback = text.starts_with("File \"") || (in_traceback && role == Role::Frame);
        let mut line = Line { text, role };
        if repeats_failure(&line, level, &lines) {
            line.role = Role::Noise;
        }
        lines.push(line);
    }
    lines
}

/// Returns whether a line only reports the exit of a program whose own message precedes it.
fn repeats_failure(line: &Line, level: Option<Role>, earlier: &[Line]) -> bool {
    let is_candidate = matches!(line.role, Role::Exception | Role::Error | Role::Plain)
        && line.reports_exit()
        && classify(&line.text).is_none();
    let cause = || {
        earlier
            .iter()
            .rfind(|line| !matches!(line.role, Role::Frame | Role::Noise | Role::Detail))
    };
    is_candidate
        && cause().is_some_and(|cause| match cause.role {
            Role::Exception | Role::Error => true,
            Role::Plain => level.is_none() && line.role != Role::Exception,
            _ => false,
        })
}

/// Removes the prefix that Foreman and Honcho (`12:05:12 web.1 | `), concurrently (`[0] `) or pm2 (`0|app  | `) add to
/// each line.
fn without_process_name(text: &str) -> &str {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbered = text
        .strip_prefix('[')
        .and_then(|rest| rest.split_once("] "))
        .filter(|(index, _)| is_number(index));
    let named = text.split_once(" | ").filter(|(prefix, _)| {
        prefix.split_once(' ').is_some_and(|(time, name)| {
            let instance = name.trim_end().rsplit_once('.');
            time.split(':').all(is_number) && instance.is_some_and(|(_, index)| is_number(index))
        })
    });
    let managed = text.split_once("| ").filter(|(prefix, _)| {
        let id = prefix.split_once('|').map(|(id, _)| id);
        id.is_some_and(|id| id.split([' ', ':']).all(is_number))
    });
    let prefixed = numbered.or(named).or(managed);
    prefixed.map_or(text, |(_, rest)| rest)
}

fn role(text: &str, level: Option<Role>, ends_traceback: bool) -> Role {
    let lower = text.to_lowercase();
    let has_any = |wanted: &[&str]| {
        lower
            .split_whitespace()
            .any(|word| wanted.contains(&word.trim_matches(|c: char| !c.is_alphabetic())))
    };
    let is_negative = has_any(FAILURE_WORDS) || matches_any(&lower, FAILURE_PHRASES);
    let is_progress = has_any(PROGRESS_WORDS) && !is_negative && !has_any(&["not"]);
    let is_exception = (ends_traceback && level.is_none())
        || starts_with_exception(text)
        || text.split_whitespace().any(is_exception_name);
    let is_known = || classify(text).is_some();
    let is_farewell = matches_any(&lower, FAREWELLS)
        && (words(&lower).count() <= FAREWELL_WORDS_MAX || lower.contains("retries"));
    let is_banner = !is_negative && BANNERS.iter().any(|start| text.starts_with(start));
    if (is_farewell || is_banner || matches_any(&lower, AFTERMATH)) && !is_known() {
        return Role::Noise;
    }
    match level {
        // Clients choose the text of an access log entry.
        _ if level != Some(Role::Error) && is_access_log(text) => Role::Noise,
        _ if !is_negative
            && !is_exception
            && matches_any(&lower, &["continuing", "falling back"]) =>
        {
            Role::Progress
        }
        Some(Role::Info) if is_progress => Role::Progress,
        Some(role @ (Role::Info | Role::Warning)) => role,
        _ if is_exception && (ends_traceback || starts_with_exception(text)) => Role::Exception,
        _ if is_handled(&lower) => Role::Info,
        _ if is_exception => Role::Exception,
        _ if level.is_some() || is_negative || is_known() => Role::Error,
        _ if is_progress => Role::Progress,
        _ => Role::Plain,
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphabetic())
        .filter(|word| word.len() > 1)
}

fn named_level(name: &str) -> Option<Role> {
    match name.to_ascii_lowercase().as_str() {
        "error" | "err" | "erro" | "fatal" | "fata" | "ftl" | "fail" | "critical" | "crit"
        | "severe" | "emerg" | "alert" | "panic" => Some(Role::Error),
        "warn" | "warning" | "wrn" | "deprecated" => Some(Role::Warning),
        "info" | "inf" | "information" | "notice" | "debug" | "dbug" | "dbg" | "trace" | "log"
        | "hint" | "detail" | "statement" => Some(Role::Info),
        _ => None,
    }
}

/// Finds a level that is marked as one: `ERROR`, `[error]`, `error:` or `level=error`.
fn level(text: &str) -> Option<Role> {
    let tokens = text
        .split(|c: char| c.is_whitespace() || c == '|')
        .flat_map(|token| token.split_inclusive([':', ']', '[']));
    tokens
        .filter(|token| words(token).next().is_some())
        .take(LEVEL_WORDS_MAX)
        .find_map(|token| {
            let name = token
                .trim_start_matches("level=")
                .trim_matches(|c: char| !c.is_ascii_alphabetic());
            // Monolog writes the channel first: `production.ERROR:`.
            let name = name
                .rsplit('.')
                .next()
                .filter(|last| !last.contains(char::is_lowercase))
                .unwrap_or(name);
            let is_marked = token.starts_with("level=")
                || token.ends_with([':', ']'])
                || !name.contains(char::is_lowercase);
            let is_warning_class = name.ends_with("Warning");
            named_level(name)
                .or(is_warning_class.then_some(Role::Warning))
                .filter(|_| is_marked)
        })
}

/// Returns the message and the level of a structured log entry.
fn from_json(text: &str) -> Option<(String, Option<Role>)> {
    let entry: Value = serde_json::from_str(text).ok().filter(Value::is_object)?;
    let level = [
        "level",
        "severity",
        "levelname",
        "level_name",
        "log.level",
        "LogLevel",
        "@l",
    ]
    .iter()
    .find_map(|key| match entry.get(key)? {
        Value::String(name) => named_level(name),
        // The numeric levels of pino and Bunyan.
        number => match number.as_u64()? {
            0..40 => Some(Role::Info),
            40..50 => Some(Role::Warning),
            50..=60 => Some(Role::Error),
            _ => None,
        },
    });
    #[rustfmt::skip]
    let fields = [
        "/msg", "/message", "/Message", "/event", "/@m", "/@mt", "/fields/message", "/fields/error", "/err", "/err/message", "/err/code",
        "/error", "/error/message", "/error.message", "/exception", "/Exception", "/@x", "/exc_info", "/stack_trace",
    ];
    let mut parts = Vec::<&str>::new();
    for value in fields
        .iter()
        .filter_map(|field| entry.pointer(field)?.as_str())
    {
        let part = value
            .lines()
            .rfind(|line| starts_with_exception(line))
            .or(value.lines().next());
        parts.extend(part.filter(|part| !parts.iter().any(|known| known.contains(part))));
    }
    Some(if parts.is_empty() {
        (text.to_owned(), level.or(Some(Role::Info)))
    } else {
        (parts.join(": "), level)
    })
}

fn without_colors(text: &str) -> String {
    let mut parts = text.split('\x1b');
    let first = parts.next();
    let rest = parts
        .filter_map(|part| part.split_once(|c: char| c.is_ascii_alphabetic()))
        .map(|(_, after)| after);
    first.into_iter().chain(rest).collect()
}

fn is_frame(text: &str) -> bool {
    let is_numbered = text
        .strip_prefix('#')
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let is_go_call = text.ends_with(')')
        && text
            .split_once('(')
            .is_some_and(|(name, _)| !name.contains(' '));
    let is_ruby_frame = text.contains(":in ") && text.ends_with('\'') && !text.contains("': ");
    is_numbered
        || is_go_call
        || is_ruby_frame
        || !text.contains(char::is_alphabetic)
        || text.ends_with("(most recent call last):")
        || [
            "at ",
            "from ",
            "File \"",
            "... ",
            "--- ",
            "goroutine ",
            "created by ",
            "Node.js v",
            "Stack trace:",
        ]
        .iter()
        .any(|prefix| text.starts_with(prefix))
}

/// Recognizes `TypeError:`, `java.io.IOException` and Ruby's `(NameError)`.
fn is_exception_name(word: &str) -> bool {
    let name = word.trim_matches(['(', ')', ':']);
    let is_class = ["Error", "Exception"]
        .iter()
        .any(|suffix| name.len() > suffix.len() && name.ends_with(suffix));
    (is_class || (word.starts_with('(') && name.contains("::")))
        && name
            .chars()
            .all(|c| c.is_alphanumeric() || "._:$\\".contains(c))
}

fn starts_with_exception(text: &str) -> bool {
    let mut words = text
        .split_whitespace()
        .skip_while(|word| ["--->", "[cause]:", "Caused", "by:"].contains(word));
    // A name such as `originalError:` is a property of a Node.js error.
    words.next().is_some_and(|word| {
        word == "Error:"
            || (is_exception_name(word)
                && (word.starts_with(char::is_uppercase) || word.contains('.')))
    })
}

fn is_access_log(text: &str) -> bool {
    let has_request = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
        .iter()
        .any(|method| {
            text.split_once(method)
                .is_some_and(|(_, rest)| rest.trim_start_matches([' ', '"']).starts_with('/'))
        });
    let has_status = || {
        text.split([' ', '[', ']']).any(|word| {
            word.parse()
                .is_ok_and(|status: u16| (100..600).contains(&status))
        })
    };
    (has_request && (has_status() || text.contains("Started ")))
        || text.contains("] code 4")
        || text.contains("Completed 500 ")
}
