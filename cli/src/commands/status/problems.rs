//! Fetches and prints the server's list of problems and notices.

use optimus_api_types::problems::{Problem, ProblemList, ProblemSeverity};
use optimus_api_types::v1::{ReasonView, Workload, WorkloadPhase};

use crate::client::Session;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{Paint, Terminal};
use crate::ui::remote_text::reason_text;

/// The largest number of entries that the server returns.
const FETCHED_MAX: u32 = 1000;
/// Maximum number of problems, and of notices, that are printed without `--all`.
const PRINTED_MAX: usize = 10;
/// Number of those that a terminal shows with their evidence and next step.
const DETAILED_MAX: usize = 2;

/// Returns the problems in the session's scope, or why they are unknown.
pub async fn fetch(session: &Session) -> Result<ProblemList, String> {
    let mut query = session.scope.query();
    query.push(("limit", FETCHED_MAX.to_string()));
    let mut list = request(session, &query).await?;
    if query.iter().any(|(name, _)| *name == "project") {
        // Nodes and the control plane affect every project, but a project's list leaves them out.
        query.retain(|(name, _)| *name != "project");
        let all = request(session, &query).await?;
        let is_shared = |problem: &Problem| problem.project.is_none();
        list.problems
            .extend(all.problems.into_iter().filter(is_shared));
        list.problems
            .sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        list.notices
            .extend(all.notices.into_iter().filter(is_shared));
    }
    Ok(list)
}

async fn request(session: &Session, query: &[(&str, String)]) -> Result<ProblemList, String> {
    let response = session
        .client
        .get::<ProblemList>("/v1/problems", query, "cannot list the problems")
        .await;
    response
        .map(|response| response.value)
        .map_err(|failure| match failure.exit {
            Exit::NotFound => {
                "the server is too old to list problems; see `optimus alerts`".to_owned()
            }
            _ => format!("{}: {}", failure.summary, failure.causes.join(": ")),
        })
}

/// Prints each entry with its next step. `unlisted` is the number of entries that the server left out.
pub fn print(
    terminal: Terminal,
    entries: &[Problem],
    unlisted: u32,
    all: bool,
) -> Result<(), Failure> {
    let paint = terminal.stdout_paint();
    let limit = if all { entries.len() } else { PRINTED_MAX };
    let detailed = if all || !terminal.stdout_tty {
        limit
    } else {
        DETAILED_MAX
    };
    for (position, problem) in entries.iter().take(limit).enumerate() {
        terminal.paragraph(&format!(
            "{} {}: {}",
            colored(problem, problem.severity.as_str(), paint),
            paint.bold(&escape_control(&problem.subject)),
            escape_control(&problem.summary)
        ))?;
        if position >= detailed {
            continue;
        }
        for fact in &problem.evidence {
            terminal.paragraph(&format!("  {}", escape_control(fact)))?;
        }
        terminal.paragraph(&format!(
            "  next step: {}",
            escape_control(&problem.next_step)
        ))?;
    }
    let more = entries.len().saturating_sub(limit) + unlisted as usize;
    if more > 0 {
        let option = if all { "--project" } else { "--all" };
        terminal.line(&format!("and {more} more; use {option} to see them"))?;
    } else if entries.len() > detailed {
        terminal.line(&paint.dim("use --all to see the details of each"))?;
    }
    Ok(())
}

/// Returns the subjects that were failing their requests, and have served none since their release changed.
pub fn unverified(list: &ProblemList) -> Vec<&str> {
    let notices = list.notices.iter();
    notices
        .filter(|notice| notice.code == "unverified")
        .map(|notice| notice.subject.as_str())
        .collect()
}

/// Returns the entry that decides a workload's status: its worst problem, or else a notice that its failure may not be over.
pub fn worst<'l>(list: &'l ProblemList, workload: &Workload) -> Option<&'l Problem> {
    let subject = workload.key.to_string();
    let doubts = list.notices.iter().filter(|notice| {
        workload.phase == WorkloadPhase::Ready
            && matches!(notice.code.as_str(), "unverified" | "recovering")
    });
    let mut entries = list.problems.iter().chain(doubts);
    entries.find(|entry| entry.subject == subject)
}

/// Returns the text for the STATUS column of a workload that has this problem.
pub fn status(workload: &Workload, problem: &Problem, paint: Paint) -> String {
    let label = match problem.code.as_str() {
        "replicas_not_ready" | "unavailable" if workload.is_unschedulable() => "pending".to_owned(),
        "replicas_not_ready" => "degraded".to_owned(),
        "deployment_failed" => "deploy failed".to_owned(),
        "alert" => "alert firing".to_owned(),
        code => escape_control(&code.replace('_', " ")),
    };
    colored(problem, &label, paint)
}

fn colored(problem: &Problem, text: &str, paint: Paint) -> String {
    match problem.severity {
        ProblemSeverity::Critical => paint.bad(text),
        ProblemSeverity::Warning => paint.busy(text),
        ProblemSeverity::Notice => paint.dim(text),
    }
}

/// Formats a reason, with its code if it indicates a problem.
pub fn format_reason(reason: &ReasonView) -> String {
    if reason.detail.is_benign() {
        reason_text(reason)
    } else {
        format!("{}: {}", escape_control(&reason.code), reason_text(reason))
    }
}
