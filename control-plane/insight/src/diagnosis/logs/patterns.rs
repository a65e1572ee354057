//! Recognizes common error messages of runtimes, frameworks, databases and the shell.

/// A kind of error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogError {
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
    /// An open connection was closed. Servers log the same when a client leaves.
    ConnectionLost,
    PrivilegedPort,
    ForeignAddress,
    LineEndings,
    NeedsBash,
    WrongFormat,
    NotExecutable,
    MissingScript,
    RuntimeVersion,
    MissingEntryPoint,
    MissingFile,
    BadArguments,
    HostRejected,
    Tls,
    MissingDatabase,
    NoDatabaseConfigured,
    MissingSchema,
    PermissionDenied,
    Syntax,
    WorkerTimeout,
    TooManyConnections,
    UnknownHost,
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
    (LogError::HeapExhausted, &["memoryerror", "heap out of memory", "runtime: out of memory", "allowed memory size of", "outofmemoryexception"]),
    (LogError::AddressInUse, &["address already in use", "eaddrinuse", "port * in use", "connection in use"]),
    (LogError::PrivilegedPort, &[
        "listen eacces", "bind: permission denied", "bind() to*permission denied", "bindexception: permission", "permission denied - bind",
        "bind on address*permission denied", "failed to listen*permission denied", "connection to ('*permission denied",
    ]),
    (LogError::ForeignAddress, &["listen eaddrnotavail", "bind*cannot assign requested address", "invalid address: ('"]),
    (LogError::LineEndings, &["^m: bad interpreter", "env: *\\r*no such file", "\\r': command not found", "\r: not found"]),
    (LogError::NeedsBash, &[": source: not found", ": [[: not found", ": declare: not found", "illegal option -o pipefail"]),
    (LogError::WrongFormat, &["exec format error", "invalid elf header", "wrong elf class", "cannot execute binary file"]),
    (LogError::RuntimeVersion, &[
        "unsupportedclassversionerror", "node_module_version", "glibc_*not found", "your ruby version is", "require a php version",
        "must install or update .net", "nosuchmethoderror", "err_ossl_evp_unsupported", "cannot import name*site-packages",
    ]),
    (LogError::MissingEntryPoint, &[
        "failed to find attribute", "failed to find application", "error loading asgi app", "could not locate a flask application",
        "no main manifest attribute", "could not find or load main class",
    ]),
    (LogError::NoDatabaseConfigured, &["settings.databases is improperly configured"]),
    (LogError::HostRejected, &["disallowedhost", "invalid http_host", "blocked host", "invalid host header", "host*is not trusted", "untrusted host"]),
    (LogError::WorkerTimeout, &["worker timeout (pid", "terminating timed out worker", "harakiri on worker"]),
    (LogError::MissingScript, &["sh: *./*: not found", "required file not found", "exec /*: no such file", "exec ./*: no such file", "bad interpreter"]),
    (LogError::MissingModule, &[
        "no module named", "cannot find module", "cannot find package", "module_not_found", "no required module provides",
        "classnotfoundexception", "noclassdeffounderror", "cannot load such file", "could not find gem", "gemnotfound",
        "failed opening required", "class \"*\" not found", "call to undefined function", "cannot open shared object file",
        "error loading shared library", "could not load file or assembly", "could not find driver", "no suitable driver",
    ]),
    (LogError::MissingCommand, &[
        "command not found", "sh: *: not found", "executable file not found",
        "bin/env: *no such file", "can't open file*no such file", "unable to access jarfile", "could not open input file", "(loaderror)",
        "spawn * enoent", "missing script:",
    ]),
    (LogError::MissingVariable, &[
        "parameter not set", "parameter null or not set", "unbound variable", "could not resolve placeholder", "setting must not be empty",
        "environment variable*not ", "environment variable*required", "environment variable*missing", "missing*environment variable",
        "missing*env var", "required key*missing value",
        "validation error*settings*field required", "validation error*config*field required", "missing*secret_key_base", "value: notpresent",
        "set the * environment variable", "define the environment variable", "undefinedvalueerror",
    ]),
    (LogError::BadCredentials, &[
        "password authentication failed", "access denied for user", "wrongpass", "noauth authentication", "invalid api key",
        "invalidaccesskeyid", "signaturedoesnotmatch", "no password supplied", "client password must be", "login failed for user",
        "fatal: *role \"*\" does not exist", "authentication failed", "invalid username-password",
    ]),
    (LogError::MissingDatabase, &["database \"*\" does not exist", "unknown database"]),
    (LogError::MissingSchema, &[
        "relation \"*\" does not exist", "column * does not exist", "no such table", "no such column", "table '*' doesn't exist",
        "unknown column", "migrations are pending",
    ]),
    (LogError::TooManyConnections, &[
        "too many clients", "too many connections", "remaining connection slots", "queuepool limit", "pool exhausted",
        "max number of clients", "could not obtain a connection from the pool",
    ]),
    (LogError::Tls, &[
        "does not support ssl", "ssl is not enabled", "ssl*connection is required", "certificate verify failed", "self*signed certificate",
        "x509: ", "pkix path", "certificate has expired", "unable to verify the first certificate", "wrong version number",
        "sslhandshakeexception", "server refused tls",
    ]),
    (LogError::PermissionDenied, &["sh: *cannot create*permission denied"]),
    (LogError::NotExecutable, &["sh: *./*: permission denied", "exec: *: permission denied", "spawn*eacces"]),
    (LogError::PermissionDenied, &[
        "permission denied: ", ": permission denied,", "(permission denied)", "13: permission denied", "/*: permission denied", "eacces",
        "permissiondenied, ", "read-only file system", "file.accessdeniedexception", "access to the path*denied", "readonly database", "isn't writable",
    ]),
    (LogError::BadConfigFile, &[
        "invalid config", "config*no such file", "no such file*config", "config*file*not found", "failed to *parse config",
        "failed to load config", "error *ing config", "configuration file*failed", "tomldecodeerror", "yamlexception", "yaml.scanner",
        "psych::syntaxerror", "yaml: line", "yaml.parser", "improperlyconfigured", "[emerg]*directive", "[emerg]*unexpected",
        "validation error*settings*input should", "failed to configure a datasource", "can't load plugin: sqlalchemy.dialects",
    ]),
    (LogError::UnknownHost, &[
        "no such host", "name or service not known", "failure in name resolution", "getaddrinfo e", "getaddrinfo*failed", "getaddrinfo:",
        "unknownhostexception", "could not translate host name", "host not found in", "could not resolve host", "failed to lookup address",
        "dial tcp: lookup", "failed to resolve host",
    ]),
    (LogError::CannotConnect, &[
        "connection refused", "econnrefused", "could not connect to", "connection timed out", "connect etimedout", "no route to host",
        "dial tcp*timeout", "can't connect to*server", "failed to connect to", "network is unreachable", "enetunreach", "connection to * refused",
        "connection to server * failed: no such file", "communications link failure", "java.net.connectexception",
    ]),
    (LogError::ConnectionLost, &[
        "connection reset", "econnreset", "server closed the connection unexpectedly", "remote end closed connection", "socket hang up",
        "connection terminated unexpectedly", "terminating connection due to administrator", "the database system is shutting down",
        "server has gone away", "lost connection to*server", "connection closed by server",
    ]),
    (LogError::BadArguments, &[
        "unrecognized arguments", "unrecognized*option", "no such option", "unknown option", "bad option", "unknown flag",
        "flag provided but not defined", "invalid value for '-", "arguments are required",
    ]),
    (LogError::MissingFile, &[
        "no such file or directory", "filenotfoundexception", "nosuchfileexception", "templatenotfound", "templatedoesnotexist",
        "could not find a production build", "is not found (2",
    ]),
    (LogError::Syntax, &["syntaxerror", "indentationerror", "syntax error"]),
];

/// Marks of a line that reports a condition which the program handles.
const HANDLED: &[&str] = &[
    "optional",
    "falling back",
    "fallback",
    "deprecat",
    "continuing",
    "ignoring",
    "skipping",
    "using default",
    "defaulting to",
];

impl LogError {
    /// Describes the error without quoting the log.
    pub fn describe(self) -> &'static str {
        match self {
            LogError::HeapExhausted => "the runtime failed to allocate memory",
            LogError::NoSpace => "a write failed because there is no space left",
            LogError::TooManyFiles => "there are too many open files",
            LogError::CannotSpawn => "a process or thread could not be created",
            LogError::TryAgain => "a resource is temporarily unavailable",
            LogError::AddressInUse => "the port that the program needs is already in use",
            LogError::MissingModule => "a module, class or library was not found",
            LogError::MissingCommand => "a command or script was not found",
            LogError::MissingVariable => "a required variable is not set",
            LogError::BadCredentials => "another service rejected the credentials",
            LogError::BadConfigFile => "the configuration is missing or invalid",
            LogError::CannotConnect => "the program cannot connect to a service that it needs",
            LogError::ConnectionLost => "the other side closed a connection of the program",
            LogError::PrivilegedPort => "the program has no permission to listen on its port",
            LogError::ForeignAddress => "the program binds an address that the node does not have",
            LogError::LineEndings => "a script has Windows (CRLF) line endings",
            LogError::NeedsBash => "a script uses Bash syntax, but is run by `sh`",
            LogError::WrongFormat => {
                "a program or library was built for another architecture or system"
            }
            LogError::NotExecutable => "a command is not executable",
            LogError::MissingScript => "a script, or the interpreter that it names, was not found",
            LogError::RuntimeVersion => {
                "the code does not match the installed version of its runtime or of a library"
            }
            LogError::MissingEntryPoint => "the application's entry point was not found",
            LogError::MissingFile => "a file or directory that the program needs does not exist",
            LogError::BadArguments => "the program rejects its command-line arguments",
            LogError::HostRejected => "the program rejects the Host header of the requests",
            LogError::Tls => "a TLS connection to another service cannot be established",
            LogError::NoDatabaseConfigured => "no database is configured",
            LogError::MissingDatabase => "the database does not exist",
            LogError::MissingSchema => "a table or column does not exist in the database",
            LogError::PermissionDenied => {
                "the program has no permission to access a file, or the file is read-only"
            }
            LogError::Syntax => "the program has hit a syntax error",
            LogError::WorkerTimeout => {
                "a worker does not respond within its timeout, so the application server kills it"
            }
            LogError::TooManyConnections => "a connection pool or a server has no free connection",
            LogError::UnknownHost => "a host name does not resolve in DNS",
        }
    }
}

pub(super) fn is_handled(lower: &str) -> bool {
    matches_any(lower, HANDLED)
}

pub(super) fn matches_any(lower: &str, patterns: &[&str]) -> bool {
    patterns.iter().any(|pattern| {
        pattern
            .split('*')
            .try_fold(lower, |rest, part| {
                rest.split_once(part).map(|(_, after)| after)
            })
            .is_some()
    })
}

/// Recognizes a program's own complaint about a name such as `API_KEY`.
fn demands_variable(line: &str, lower: &str) -> bool {
    let mut names = line
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| {
            word.contains('_')
                && word.starts_with(char::is_uppercase)
                && !word.contains(char::is_lowercase)
                && !word.starts_with("ERR_")
        });
    let complaints = [
        "not set",
        "must be set",
        "is required",
        "missing",
        "please set",
        "must be defined",
        "is empty",
        "notpresent",
    ];
    names.next().is_some() && matches_any(lower, &complaints)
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

pub fn classify(line: &str) -> Option<LogError> {
    let lower = line.to_lowercase();
    if is_handled(&lower) {
        return None;
    }
    // This is how dash rejects `set -e` followed by a carriage return.
    if lower.trim_end().ends_with("set: illegal option -") {
        return Some(LogError::LineEndings);
    }
    let known = PATTERNS
        .iter()
        .find(|(_, patterns)| matches_any(&lower, patterns));
    known.map(|(error, _)| *error).or_else(|| {
        (is_missing_variable(line) || demands_variable(line, &lower))
            .then_some(LogError::MissingVariable)
    })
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
            (
                NoDatabaseConfigured,
                "django.core.exceptions.ImproperlyConfigured: settings.DATABASES is improperly configured.",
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
            (UnknownHost, "java.net.UnknownHostException: db"),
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
