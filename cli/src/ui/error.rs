//! User-facing errors and exit codes. An error has four parts: what failed, why, how to fix it, and where to read more.
//!
//! Every command returns `Result<(), Failure>`, and `main` prints the failure once, on stderr.

use std::fmt::Write as _;
use std::io;

use optimus_api_types::v1::{Hazard, HazardNames, Problem};
use optimus_common::reason::{Code, code};

use super::next_step::NextStep;
use super::output::{Paint, Terminal};
use super::wrap::wrap;

/// Exit codes of the process; `optimus help exit-codes` documents them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    /// Any failure without a more specific code.
    Failed = 1,
    /// The command line or the project file is not valid.
    Usage = 2,
    NotFound = 3,
    /// The credential is missing, invalid or lacks the permission.
    Denied = 4,
    Conflict = 5,
    /// The deployment failed or was rolled back.
    DeploymentFailed = 6,
    /// `--timeout` expired; the operation continues.
    TimedOut = 7,
    /// The server does not respond, or there is no leader.
    Unreachable = 8,
    /// Ctrl-C.
    Interrupted = 130,
}

/// The error of a command, with its exit code and the text to print.
#[derive(Debug, Clone)]
pub struct Failure {
    pub exit: Exit,
    /// Error code such as `OPT-1104`. `None` for plain usage errors.
    pub code: Option<String>,
    /// The operation that failed, such as `cannot scale shop/prod/web`.
    pub summary: String,
    /// Causes, outermost first.
    pub causes: Vec<String>,
    /// A command or change that fixes the problem.
    pub hint: Option<String>,
    pub request_id: Option<String>,
    /// Lines printed verbatim below the causes, such as a source excerpt with a caret or the tail of a log.
    pub detail: Vec<String>,
    /// The parts that only the failure of a deployment has.
    pub follow_up: Option<Box<FollowUp>>,
    /// The hazards that hold the change.
    pub hazards: HazardNames,
    /// Exit status of a remote command, which this process then exits with.
    pub remote_status: Option<u8>,
}

/// The log that precedes the error of a deployment, and the steps that end it.
#[derive(Debug, Clone)]
pub struct FollowUp {
    pub log: Vec<String>,
    pub next: NextStep,
    /// The command that shows the evidence.
    pub more: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, headline: impl Into<String>) -> Self {
        Failure {
            exit,
            code: None,
            summary: headline.into(),
            causes: Vec::new(),
            hint: None,
            request_id: None,
            detail: Vec::new(),
            follow_up: None,
            hazards: HazardNames::new(),
            remote_status: None,
        }
    }

    /// Propagates the non-zero exit status of a remote command.
    pub fn remote_exit(status: u8) -> Self {
        Failure {
            remote_status: Some(status),
            ..Failure::quiet(Exit::Failed)
        }
    }
    /// Returns the exit status for this process.
    pub fn status(&self) -> u8 {
        self.remote_status.unwrap_or(self.exit as u8)
    }

    pub fn usage(headline: impl Into<String>) -> Self {
        Failure::new(Exit::Usage, headline)
    }

    /// Creates the failure of a command that needs the `host` feature.
    pub fn client_only() -> Self {
        Failure::usage("this command is not available in a client-only build of optimus")
            .hint("run it on a host of the cluster, for example with `ssh HOST sudo optimus ...`; the Linux packages include it")
    }

    /// Exits with `exit` and prints nothing, because the outcome was already reported or the output is closed.
    pub fn quiet(exit: Exit) -> Self {
        Failure::new(exit, "")
    }

    pub fn is_quiet(&self) -> bool {
        self.summary.is_empty()
    }

    #[must_use]
    pub fn because(mut self, cause: impl Into<String>) -> Self {
        self.causes.push(cause.into());
        self
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    #[must_use]
    pub fn with_code(mut self, code: &Code) -> Self {
        self.code = Some(code.code.to_owned());
        self
    }

    /// Sets the operation that failed, which an API error does not know. The previous summary becomes the first cause.
    #[must_use]
    pub fn context(mut self, headline: impl Into<String>) -> Self {
        let inner = std::mem::replace(&mut self.summary, headline.into());
        self.causes.insert(0, inner);
        self
    }

    /// Converts a problem document from the server.
    pub fn from_problem(problem: Problem, headline: impl Into<String>) -> Self {
        let exit = match problem.status {
            401 | 403 => Exit::Denied,
            404 | 410 => Exit::NotFound,
            409 | 412 => Exit::Conflict,
            400 | 413 | 415 | 422 | 428 => Exit::Usage,
            503 => Exit::Unreachable,
            _ => Exit::Failed,
        };
        let mut failure = Failure::new(exit, headline);
        failure.causes.push(if problem.detail.is_empty() {
            problem.title
        } else {
            problem.detail
        });
        for field_error in problem.errors {
            if failure.causes.contains(&field_error.message) {
                continue;
            }
            failure.causes.push(if field_error.pointer.is_empty() {
                field_error.message
            } else {
                format!("{}: {}", field_error.pointer, field_error.message)
            });
        }
        failure.hazards = Hazard::names(&problem.hazards);
        failure
            .detail
            .extend(problem.hazards.iter().flat_map(super::hazards::evidence));
        let about = optimus_common::reason::CODES
            .iter()
            .find(|entry| entry.code == problem.code)
            .map(|entry| entry.about.to_owned());
        failure.hint = problem.hint.filter(|hint| !hint.is_empty()).or(about);
        failure.code = Some(problem.code).filter(|code| !code.is_empty());
        failure.request_id = Some(problem.request_id).filter(|id| !id.is_empty());
        failure
    }

    /// Renders the error for stderr, with a trailing newline. Prose is wrapped to `width`, if there is one.
    pub fn render(&self, paint: Paint, width: Option<usize>) -> String {
        let mut text = String::new();
        let labelled = |label: String, message: &str| {
            wrap(&format!("  {label} {}", escape_control(message)), width)
        };
        let head = match &self.code {
            Some(code) => format!("error[{code}]:"),
            None => "error:".to_owned(),
        };
        // Writing to a String cannot fail.
        for line in self.follow_up.iter().flat_map(|follow_up| &follow_up.log) {
            let _ = writeln!(text, "{line}");
        }
        let _ = writeln!(
            text,
            "{}",
            wrap(
                &format!(
                    "{} {}",
                    paint.error(&head),
                    paint.bold(&escape_control(&self.summary))
                ),
                width
            )
        );
        for cause in &self.causes {
            let _ = writeln!(text, "{}", labelled(paint.dim("why:"), cause));
        }
        if let Some(follow_up) = &self.follow_up {
            for line in &self.detail {
                let _ = writeln!(text, "{}", wrap(&format!("  {line}"), width));
            }
            // The command that deployed may know a more specific step.
            let next = (self.hint.clone()).unwrap_or_else(|| follow_up.next.to_string());
            let _ = writeln!(text, "{}", labelled(paint.good("next:"), &next));
            if let Some(more) = &follow_up.more {
                let _ = writeln!(text, "{}", labelled(paint.dim("more:"), more));
            }
            return text;
        }
        for line in &self.detail {
            let _ = writeln!(text, "  {line}");
        }
        if let Some(hint) = &self.hint {
            let _ = writeln!(text, "{}", labelled(paint.good("hint:"), hint));
        }
        match (&self.code, &self.request_id) {
            (Some(code), Some(id)) => {
                let _ = writeln!(
                    text,
                    "  {} optimus explain {code}  (request {})",
                    paint.dim("more:"),
                    escape_control(id)
                );
            }
            (Some(code), None) => {
                let _ = writeln!(text, "  {} optimus explain {code}", paint.dim("more:"));
            }
            (None, Some(id)) => {
                let _ = writeln!(
                    text,
                    "  {} request {}",
                    paint.dim("more:"),
                    escape_control(id)
                );
            }
            (None, None) => {}
        }
        text
    }

    pub fn print(&self, terminal: &Terminal) {
        if !self.is_quiet() {
            terminal.note_raw(&self.render(terminal.stderr_paint(), terminal.stderr_width()));
        }
    }
}

/// Escapes control characters in untrusted text, so that it cannot control the terminal.
pub fn escape_control(text: &str) -> String {
    if !text
        .chars()
        .any(|c| c.is_control() && c != '\t' && c != '\n')
    {
        return text.to_owned();
    }
    text.chars()
        .map(|c| {
            if c.is_control() && c != '\t' && c != '\n' {
                c.escape_default().to_string()
            } else {
                c.to_string()
            }
        })
        .collect()
}

/// Returns the candidate closest to a mistyped word, if one is close enough.
pub fn closest_match<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let word = word.to_lowercase();
    let length = word.chars().count();
    candidates
        .into_iter()
        .map(|candidate| {
            (
                strsim::damerau_levenshtein(&word, &candidate.to_lowercase()),
                candidate,
            )
        })
        // Up to a third of the letters may be wrong, but never all of them.
        .filter(|(distance, _)| *distance <= length.div_ceil(3) && *distance < length)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader closed the pipe (`optimus logs | head`), which is not an error.
            return Failure::quiet(Exit::Ok);
        }
        Failure::new(Exit::Failed, "cannot write the output").because(error.to_string())
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        let mut chain = error.chain().map(ToString::to_string);
        let mut failure = Failure::new(Exit::Failed, chain.next().unwrap_or_default());
        failure.causes = chain.collect();
        failure
    }
}

/// Returns whether `url` leads to the machine that uses it.
pub fn is_loopback(url: &reqwest::Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    match host.parse::<std::net::IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_) => host.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
    }
}

/// Builds the error for a server at `url` that does not respond.
pub fn unreachable(url: &str, cause: String) -> Failure {
    if cause.contains(optimus_host::tls::PIN_MISMATCH) {
        return Failure::new(Exit::Unreachable, format!("cannot verify the server at {url}"))
            .because("its CA does not have the fingerprint in --ca; no credential was sent")
            .with_code(&code::UNREACHABLE)
            .hint("check the address, and compare --ca with the fingerprint that `optimus cluster` shows on a server");
    }
    let hint = if reqwest::Url::parse(url).is_ok_and(|url| !is_loopback(&url)) {
        "check the address and this machine's network connection, and run `sudo optimus doctor` on the server"
    } else {
        "start a server with `optimus dev` or `optimus server`, or select another cluster with `--context NAME`"
    };
    Failure::new(
        Exit::Unreachable,
        format!("cannot reach the server at {url}"),
    )
    .because(cause)
    .with_code(&code::UNREACHABLE)
    .hint(hint)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn wrong_fingerprint_is_not_reported_as_a_stopped_server() {
        let cause = format!("unexpected error: {}", optimus_host::tls::PIN_MISMATCH);
        let failure = unreachable("https://a", cause);
        assert_eq!(failure.summary, "cannot verify the server at https://a");
        assert!(failure.hint.unwrap().contains("--ca"));
    }

    fn problem(status: u16) -> Problem {
        Problem {
            title: "not found".into(),
            status,
            detail: "no workload shop/prod/wbe".into(),
            code: "OPT-1104".into(),
            request_id: "r-1".into(),
            ..Problem::default()
        }
    }

    #[test]
    fn an_error_has_four_parts() {
        let text = Failure::from_problem(problem(404), "cannot scale shop/prod/wbe")
            .hint("optimus status")
            .render(Paint(false), None);
        assert_eq!(
            text,
            "error[OPT-1104]: cannot scale shop/prod/wbe\n  why: no workload shop/prod/wbe\n  hint: optimus status\n  more: optimus explain OPT-1104  (request r-1)\n"
        );
    }

    #[test]
    fn each_status_has_its_exit_code() {
        for (status, exit) in [
            (400, Exit::Usage),
            (401, Exit::Denied),
            (403, Exit::Denied),
            (404, Exit::NotFound),
            (409, Exit::Conflict),
            (412, Exit::Conflict),
            (422, Exit::Usage),
            (500, Exit::Failed),
            (503, Exit::Unreachable),
        ] {
            assert_eq!(
                Failure::from_problem(problem(status), "x").exit,
                exit,
                "{status}"
            );
        }
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        assert_eq!(escape_control("a\x1b[2Jb"), "a\\u{1b}[2Jb");
    }

    #[test]
    fn typos_get_the_closest_match() {
        assert_eq!(closest_match("wbe", ["web", "worker"]), Some("web"));
        assert_eq!(closest_match("zzz", ["web", "worker"]), None);
        assert_eq!(closest_match("c", ["a", "b"]), None);
    }
}
