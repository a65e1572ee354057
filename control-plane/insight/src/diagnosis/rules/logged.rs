//! Rules that explain a failure by the last error in the logs, or by the way in which the program ended.

use optimus_common::model::diagnosis::Cause;
use optimus_common::model::diagnosis::Confidence::{High, Low, Medium};
use optimus_common::model::diagnosis::EvidenceSource::Logs;
use optimus_common::spec::CommandLine;
use optimus_common::{Reason, Span};

use super::advice::adapt;
use super::environment::dependency_down;
use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::logs::{LastError, LogError};
use crate::diagnosis::proof::Proof;

/// The subcause of an error that no rule knows.
pub(super) const APPLICATION_ERROR: &str = "application_error";
/// A service that ends successfully after a longer run did not merely start another process.
const EARLY_EXIT_MAX: Span = Span::secs(60);

/// An error that occurs this often during a start is not going away.
const LOOP_REPEATS_MIN: usize = 3;

/// Returns the cause, the subcause and the fix for a kind of error, unless another rule has to confirm it.
#[rustfmt::skip]
fn advice(error: LogError) -> Option<(Cause, Option<&'static str>, &'static str)> {
    use Cause::{BadConfiguration, DependencyDown, MissingDependency, Unknown, WrongPort};
    use LogError::*;
    Some(match error {
        HeapExhausted | NoSpace | TooManyFiles | CannotSpawn | TryAgain => return None,
        AddressInUse => (WrongPort, None, "set `port = \"auto\"` and listen once on $PORT, or stop the process that holds the port"),
        PrivilegedPort => (WrongPort, None, "listen on $PORT; a port below 1024 is privileged and needs root"),
        ForeignAddress => (WrongPort, None, "listen on 0.0.0.0"),
        LineEndings => (MissingDependency, Some("cannot_execute"), "convert the script to LF line endings, for example with `dos2unix`"),
        NeedsBash => (MissingDependency, Some("cannot_execute"), "run the script with `bash`, or use POSIX syntax, such as `.` for `source`"),
        WrongFormat => (MissingDependency, Some("cannot_execute"), "build the program for Linux and the node's architecture; a script needs a `#!` line"),
        NotExecutable => (MissingDependency, Some("cannot_execute"), "run `chmod +x` on the file; `optimus doctor` on the node checks for a `noexec` mount"),
        MissingScript => (MissingDependency, None, "check the path; if the file exists, check its `#!` line and that its line endings are LF, not CRLF"),
        RuntimeVersion => (MissingDependency, Some("incompatible_version"), "build and run with the same runtime version, and pin the versions of the dependencies"),
        MissingEntryPoint => (BadConfiguration, Some("wrong_entry_point"), "correct the module, object or class name in `run`, and check `dir`"),
        MissingModule => (MissingDependency, None, "check its name and path, and `dir`; if it is not installed, add it to the dependencies, the build or the image"),
        MissingCommand => (MissingDependency, None, "correct `run` and `dir`, or install the command on the node or in the image"),
        MissingFile => (MissingDependency, Some("missing_file"), "check the path and `dir`, and that the file is uploaded or created by the build"),
        MissingVariable => (BadConfiguration, None, "set the variable in `env`, or list it in `secrets`"),
        BadCredentials => (BadConfiguration, None, "correct the user name, password or key in `env`, or with `optimus secret set`"),
        BadConfigFile => (BadConfiguration, None, "correct the setting, or the config file and its path"),
        BadArguments => (BadConfiguration, Some("wrong_arguments"), "correct the arguments in `run`"),
        HostRejected => (BadConfiguration, Some("host_rejected"), "allow the service's domains in the program (`ALLOWED_HOSTS`, `config.hosts`, `allowedHosts`), and set the health check's `host` to one of them"),
        Tls => (BadConfiguration, Some("secure_connection_failed"), "make the client's TLS settings, such as `sslmode` and the CA certificate, match the server"),
        MissingDatabase => (BadConfiguration, Some("missing_database"), "create the database, or correct its name in the connection settings"),
        NoDatabaseConfigured => (BadConfiguration, Some("missing_database"), "add a `[database.db]` to optimus.toml, and set `env.DATABASE_URL = \"{{ databases.db.url }}\"`"),
        MissingSchema => (Unknown, Some("missing_migration"), "run the database migrations, for example in `release_command`"),
        PermissionDenied => (Unknown, Some("permission_denied"), "write to a volume or $TMPDIR and log to standard output, or give the workload's user access"),
        Syntax => (Unknown, Some(APPLICATION_ERROR), "correct the code or the data that it parses, and check that the runtime's version supports the syntax"),
        WorkerTimeout => (Unknown, Some("not_responding"), "find the slow or blocked call in the worker, or raise the server's worker timeout"),
        TooManyConnections => (DependencyDown, Some("connections_exhausted"), "release connections after use, and keep the pools of all replicas within the server's limit"),
        UnknownHost => (DependencyDown, Some("unknown_host"), "correct the host name, or deploy a service of that name in this environment"),
        ConnectionLost => (Unknown, Some("connection_lost"), "check whether the service at the other end has stopped or restarted; if it is a client that left, the error is harmless"),
        CannotConnect => (DependencyDown, None, "check that the service in the error is running, and that its address is correct"),
    })
}

fn explain(case: &Case<'_>, replica: &Replica<'_>, error: &LastError) -> Option<Proof> {
    let kind = error.kind?;
    let (cause, subcause, fix) = advice(kind)?;
    let mut proof = Proof::new(cause, Medium, kind.describe(), fix);
    proof.finding.subcause = subcause.map(str::to_owned);
    adapt(case, replica, error, &mut proof.finding);
    Some(proof)
}

fn cite(mut proof: Proof, error: &LastError) -> Proof {
    if error.was_survived || !error.is_conclusive {
        proof.finding.confidence = Low;
    }
    let text = if error.was_survived {
        "the program continued after this message, so it may be unrelated"
    } else if error.is_unmarked {
        "this is the program's last message, and nothing else in the logs explains the failure"
    } else {
        "this is the last error in the logs"
    };
    proof.evidence(Logs, text).error(&error.message)
}

/// Returns the references such as `$PORT` or `${PORT}` in a text.
fn references(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices('$').filter_map(|(start, _)| {
        let name = text[start + 1..]
            .split(|c: char| !c.is_ascii_uppercase() && !"_{}".contains(c))
            .next()?;
        (name.len() > 2).then(|| &text[start..=start + name.len()])
    })
}

/// Needs the program to complain about the reference, because some programs expand their arguments themselves.
pub(super) fn unexpanded_variable(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = case.fatal_error(replica)?;
    let CommandLine::Argv(argv) = &replica.spec.run else {
        return None;
    };
    let arguments = argv.iter().take_while(|argument| {
        !["sh", "bash"].contains(&argument.rsplit('/').next().unwrap_or_default())
    });
    let reference = arguments
        .flat_map(|argument| references(argument))
        .find(|reference| error.message.contains(reference))?;
    let summary = format!("{reference} is not expanded, because `run` is executed without a shell");
    let proof = Proof::new(
        Cause::BadConfiguration,
        High,
        summary,
        "write `run` as one string instead of a list",
    );
    Some(cite(proof.subcause("wrong_arguments"), error))
}

pub(super) fn known_error(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = case.fatal_error(replica)?;
    Some(cite(explain(case, replica, error)?, error))
}

/// An error explains an exit or an error response, but not a timeout.
pub(super) fn application_error(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = case.fatal_error(replica).filter(|_| !replica.times_out())?;
    // Programs report a missing dependency in too many ways to recognize them all.
    if replica.alloc.release == case.workload.release
        && let Some(dependency) = case.down_dependency(replica.spec)
    {
        return Some(cite(dependency_down(case, dependency, Medium), error));
    }
    let summary = match &replica.failure {
        _ if error.is_unmarked => "the program exits with an error status after a last message",
        _ if replica.exit().is_some() => "the program exits after an error",
        None | Some(Reason::AnalysisFailed { .. }) => {
            "the program logs an error while its requests fail"
        }
        Some(Reason::NotReady { .. } | Reason::LivenessFailed { .. }) => {
            "the program logs an error while its health check fails"
        }
        Some(_) => return None,
    };
    let fix = format!(
        "correct the error; `optimus logs {}` shows its context",
        case.workload.key
    );
    Some(cite(
        Proof::new(Cause::Unknown, Medium, summary, fix).subcause(APPLICATION_ERROR),
        error,
    ))
}

/// Explains an exit without an error message by its status.
pub(super) fn silent_exit(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let exit = replica.exit()?;
    let crash = |signal: &str| {
        let fix = "check that the program and its native libraries were built for this node, and debug the crash";
        Proof::new(
            Cause::Unknown,
            Medium,
            format!("the program crashes with {signal}"),
            fix,
        )
        .subcause(APPLICATION_ERROR)
    };
    // Shells and container engines report a signal as 128 plus its number.
    let proof = match exit.code.or(exit.signal.map(|signal| signal.saturating_add(128)))? {
        0 if exit.ran_for < EARLY_EXIT_MAX => Proof::new(
            Cause::Unknown,
            Medium,
            "the command finishes instead of staying up: it starts no server, or moves it to the background",
            "run the server in the foreground, without `&` or a daemon option; declare a one-off task as a job",
        )
        .subcause("early_exit"),
        126 | 127 => Proof::new(
            Cause::MissingDependency,
            Medium,
            "a command does not exist or is not executable",
            "correct `run` and `dir`, or install the command on the node or in the image",
        ),
        132 => crash("an illegal instruction (SIGILL)"),
        134 => crash("an abort (SIGABRT)"),
        139 => crash("a segmentation fault (SIGSEGV)"),
        _ => return None,
    };
    Some(proof.quote(replica.last_lines()))
}

/// A program that keeps running may be broken by an error that it survived, such as a failed connection at its start.
pub(super) fn earlier_error(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = case
        .last_error(replica)
        .filter(|_| replica.exit().is_none())?;
    Some(cite(explain(case, replica, error)?, error))
}

/// Returns the error that a running program repeats instead of becoming ready, as under a process manager that restarts it.
pub(super) fn looping<'r>(case: &Case<'_>, replica: &'r Replica<'_>) -> Option<&'r LastError> {
    let is_starting =
        matches!(replica.failure, Some(Reason::NotReady { .. })) && !replica.has_responded;
    let error = case.last_error(replica).filter(|_| is_starting)?;
    // Timestamps and process IDs differ between the repetitions.
    let letters = |line: &str| String::from_iter(line.chars().filter(|c| c.is_alphabetic()));
    let lines: Vec<String> = replica.lines().map(letters).collect();
    let last = lines.iter().rev().nth(error.index)?;
    let repeats = lines.iter().filter(|line| *line == last).count();
    (repeats >= LOOP_REPEATS_MIN).then_some(error)
}

pub(super) fn crash_loop(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = looping(case, replica)?;
    let summary = "the program keeps failing with the same error, and never becomes ready";
    let fix = format!(
        "correct the error; `optimus logs {}` shows its context",
        case.workload.key
    );
    let proof = Proof::new(Cause::Unknown, Medium, summary, fix);
    Some(proof.subcause(APPLICATION_ERROR).error(&error.message))
}
