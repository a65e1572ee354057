//! Recognizes the error messages of Python, Node.js, Go, Java, Ruby, PHP and the shell.

use optimus_common::Span;

use super::case::{Case, Replica};

/// The number of lines before a failure that may explain it, not counting stack frames.
const LINES_EXAMINED: usize = 20;
/// A replica that works must log an error this often within [`REPEAT_WINDOW`] for the error to count.
const REPEATS_MIN: usize = 3;
const REPEAT_WINDOW: Span = Span::secs(60);

/// A kind of error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogError {
    HeapExhausted,
    NoSpace,
    TooManyFiles,
    CannotSpawn,
    /// `EAGAIN`, which a failed `fork` shares with non-blocking sockets.
    TryAgain,
    AddressInUse,
    MissingModule,
    MissingCommand,
    MissingVariable,
    BadCredentials,
    BadConfigFile,
    CannotConnect,
}

/// Lower-case patterns, in which `*` matches any text. The first kind that matches a line wins.
#[rustfmt::skip]
const PATTERNS: &[(LogError, &[&str])] = &[
    (LogError::NoSpace, &["no space left on device", "enospc: no space", "disk quota exceeded", "database or disk is full"]),
    (LogError::TooManyFiles, &["too many open files", "accept emfile", "spawn*emfile", "connect emfile"]),
    (LogError::CannotSpawn, &[
        "can't start new thread", "can't create thread", "unable to create*native thread", "failed to create new os thread",
        "pthread_create*fail", "pthread_create: resource", "uv_thread_create", "cannot fork", "can't fork", "unable to fork",
        "fork*resource temporarily unavailable", "resource temporarily unavailable*fork", "spawn*eagain", "pcntl_fork(): error 11",
    ]),
    (LogError::TryAgain, &["resource temporarily unavailable"]),
    (LogError::HeapExhausted, &["memoryerror", "heap out of memory", "runtime: out of memory", "allowed memory size of"]),
    (LogError::AddressInUse, &["address already in use", "eaddrinuse"]),
    (LogError::MissingModule, &[
        "no module named", "importerror:", "cannot find module", "cannot find package", "module_not_found", "no required module provides",
        "classnotfoundexception", "noclassdeffounderror", "cannot load such file", "could not find gem", "gemnotfound",
        "failed opening required", "class \"*\" not found", "call to undefined function", "cannot open shared object file",
        "error loading shared library", "glibc_*not found",
    ]),
    (LogError::MissingCommand, &[
        "command not found", "sh: *: not found", "executable file not found", "exec format error", "bad interpreter",
        "env: *no such file", "can't open file*no such file", "unable to access jarfile", "could not open input file", "(loaderror)",
        "spawn * enoent", "missing script:",
    ]),
    (LogError::MissingVariable, &[
        "parameter not set", "parameter null or not set", "unbound variable", "could not resolve placeholder", "improperlyconfigured",
        "environment variable*not ", "environment variable*required", "environment variable*missing", "missing*environment variable",
        "missing*env var", "required key*missing value",
    ]),
    (LogError::BadCredentials, &[
        "password authentication failed", "access denied for user", "wrongpass", "noauth authentication", "invalid api key",
        "invalidaccesskeyid", "signaturedoesnotmatch",
    ]),
    (LogError::BadConfigFile, &[
        "invalid config", "config*no such file", "no such file*config", "config*file*not found", "failed to *parse config",
        "failed to load config", "error *ing config", "configuration file*failed", "tomldecodeerror", "yamlexception", "yaml.scanner",
        "psych::syntaxerror", "yaml: line",
    ]),
    (LogError::CannotConnect, &[
        "connection refused", "econnrefused", "could not connect to", "can't connect to", "connection timed out", "connect etimedout",
        "no route to host", "dial tcp*timeout", "no such host", "name or service not known", "failure in name resolution",
        "getaddrinfo", "unknownhostexception", "could not translate host name",
    ]),
];

/// Marks of a line that reports a condition which the program handles.
const HANDLED: [&str; 4] = ["optional", "falling back", "fallback", "deprecat"];

impl LogError {
    /// Describes the error without quoting the log.
    pub(super) fn describe(self) -> &'static str {
        match self {
            LogError::HeapExhausted => "the runtime failed to allocate memory",
            LogError::NoSpace => "a write failed because there is no space left",
            LogError::TooManyFiles => "there are too many open files",
            LogError::CannotSpawn => "a process or thread could not be created",
            LogError::TryAgain => "a resource is temporarily unavailable",
            LogError::AddressInUse => "an address is already in use",
            LogError::MissingModule => "a module, class or library was not found",
            LogError::MissingCommand => "a command or script was not found",
            LogError::MissingVariable => "a required variable is not set",
            LogError::BadCredentials => "another service rejected the credentials",
            LogError::BadConfigFile => "the configuration is missing or invalid",
            LogError::CannotConnect => "a connection to another service failed",
        }
    }
}

fn is_match(line: &str, pattern: &str) -> bool {
    pattern
        .split('*')
        .try_fold(line, |rest, part| {
            rest.split_once(part).map(|(_, after)| after)
        })
        .is_some()
}

/// Recognizes a failed lookup of an upper-case key in Python or Ruby. Other keys are rarely variables.
fn is_missing_variable(line: &str) -> bool {
    let is_variable = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_uppercase())
            && !name.contains(|c: char| c.is_lowercase())
    };
    ["KeyError: '", "key not found: \""]
        .into_iter()
        .any(|prefix| {
            line.split_once(prefix)
                .and_then(|(_, rest)| rest.split(['\'', '"']).next())
                .is_some_and(is_variable)
        })
}

fn classify(line: &str) -> Option<LogError> {
    let lower = line.to_lowercase();
    if HANDLED.iter().any(|mark| lower.contains(mark)) {
        return None;
    }
    let known = PATTERNS
        .iter()
        .find(|(_, patterns)| patterns.iter().any(|pattern| is_match(&lower, pattern)));
    known
        .map(|(error, _)| *error)
        .or_else(|| is_missing_variable(line).then_some(LogError::MissingVariable))
}

fn is_stack_frame(line: &str) -> bool {
    let text = line.trim_start();
    text.is_empty()
        || text.starts_with('#')
        || ["at ", "from ", "File \"", "... "]
            .into_iter()
            .any(|prefix| text.starts_with(prefix))
}

impl Case<'_> {
    /// Returns a log line with one of these errors. For a failing replica, only the last recognized error counts,
    /// because the program survived the earlier ones. A replica that works must repeat the error.
    pub(super) fn log_error<'r>(
        &self,
        replica: &'r Replica<'_>,
        wanted: &[LogError],
    ) -> Option<(LogError, &'r str)> {
        let recognize = |line: &'r str| Some((classify(line)?, line));
        if self.is_failing(replica) {
            let last = replica
                .lines()
                .filter(|line| !is_stack_frame(line))
                .take(LINES_EXAMINED)
                .find_map(recognize);
            return last.filter(|(error, _)| wanted.contains(error));
        }
        let recent = replica
            .logs
            .iter()
            .rev()
            .take_while(|line| replica.run.end.since(line.at) < REPEAT_WINDOW);
        recent
            .filter_map(|line| recognize(&line.text))
            .filter(|(error, _)| wanted.contains(error))
            .nth(REPEATS_MIN - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::LogError::*;
    use super::*;

    #[test]
    fn errors_of_each_runtime_are_recognized() {
        let lines = [
            (
                MissingModule,
                "ModuleNotFoundError: No module named 'flask'",
            ),
            (MissingModule, "Error: Cannot find module 'express'"),
            (
                MissingModule,
                "Caused by: java.lang.ClassNotFoundException: Main",
            ),
            (
                MissingModule,
                "kernel_require.rb:85:in `require': cannot load such file -- sinatra (LoadError)",
            ),
            (
                MissingModule,
                "PHP Fatal error:  Uncaught Error: Class \"Redis\" not found in /app/index.php:3",
            ),
            (
                MissingModule,
                "app: error while loading shared libraries: libpq.so.5: cannot open shared object file: No such file",
            ),
            (MissingCommand, "sh: 1: gunicorn: not found"),
            (MissingCommand, "Error: Unable to access jarfile app.jar"),
            (
                MissingCommand,
                "/usr/bin/python3: can't open file '/srv/app.py': [Errno 2] No such file or directory",
            ),
            (
                MissingCommand,
                "exec: \"ffmpeg\": executable file not found in $PATH",
            ),
            (MissingVariable, "KeyError: 'DATABASE_URL'"),
            (
                MissingVariable,
                "-e:1:in `fetch': key not found: \"DATABASE_URL\" (KeyError)",
            ),
            (MissingVariable, "sh: 1: DB: parameter not set"),
            (MissingVariable, "bash: line 1: DB: unbound variable"),
            (
                BadCredentials,
                "FATAL:  password authentication failed for user \"shop\"",
            ),
            (
                BadConfigFile,
                "open /etc/app/config.yaml: no such file or directory",
            ),
            (CannotConnect, "  code: 'ECONNREFUSED',"),
            (
                CannotConnect,
                "dial tcp 10.0.0.2:5432: connect: connection refused",
            ),
            (CannotConnect, "java.net.UnknownHostException: db"),
            (
                NoSpace,
                "PHP Notice:  file_put_contents(): Write of 1 bytes failed with errno=28 No space left on device",
            ),
            (
                TooManyFiles,
                "Error: EMFILE: too many open files, open '/dev/null'",
            ),
            (
                TooManyFiles,
                "dial tcp: lookup db: no such host: socket: too many open files",
            ),
            (CannotSpawn, "RuntimeError: can't start new thread"),
            (
                CannotSpawn,
                "java.lang.OutOfMemoryError: unable to create native thread",
            ),
            (
                CannotSpawn,
                "runtime: failed to create new OS thread (have 8 already; errno=11)",
            ),
            (HeapExhausted, "java.lang.OutOfMemoryError: Java heap space"),
            (
                HeapExhausted,
                "PHP Fatal error:  Allowed memory size of 4194304 bytes exhausted",
            ),
            (
                AddressInUse,
                "Error: listen EADDRINUSE: address already in use :::3000",
            ),
        ];
        for (expected, line) in lines {
            assert_eq!(classify(line), Some(expected), "{line}");
        }
    }

    #[test]
    fn similar_lines_are_not_recognized() {
        let lines = [
            "KeyError: 'user_id'",
            "code 404, message File not found",
            "error: user not found",
            "No module named 'ujson', falling back to json",
            "Error: ENOSPC: System limit for number of file watchers reached",
        ];
        for line in lines {
            assert_eq!(classify(line), None, "{line}");
        }
    }
}
