//! Detects failed and held pipeline runs of deployed branches, and git hosts that cannot be used.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::model::hazard::{Hazard, HazardName};
use optimus_common::model::pipelines::{GitRef, PipelineStatus};
use optimus_core::state::{PipelineRun, Repository, State};

use super::codes;

pub(super) fn problems(state: &State, repository: &Repository) -> Vec<Problem> {
    let project = &repository.project;
    let warning = |code, since, summary, next_step| Problem {
        since,
        ..Problem::new(code, ProblemSeverity::Warning, summary, next_step).of_repository(project)
    };
    let mut found = vec![];
    if let Some(run) = failed_run(state, repository) {
        let cause = run
            .reason
            .as_ref()
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default();
        let commit = (run.commit.as_ref())
            .map(|commit| format!(" at {} by {}", commit.short(), commit.author))
            .unwrap_or_default();
        let (number, git_ref) = (run.number, &run.git_ref);
        let (code, summary, next_step) = match run.hazards() {
            [] => (
                codes::PIPELINE_FAILED,
                format!("run {number} of {git_ref} failed{commit}{cause}"),
                format!("optimus pipelines show {number} -p {project}"),
            ),
            hazards => (
                codes::PIPELINE_HELD,
                format!(
                    "run {number} of {git_ref}{commit} is held for {}",
                    Hazard::describe(hazards)
                ),
                format!(
                    "{}; or run `optimus pipelines accept {project}/{number} {}`",
                    hazards[0].remedy,
                    HazardName::join(&Hazard::names(hazards))
                ),
            ),
        };
        found.push(warning(code, run.stopped_at(), summary, next_step));
    }
    let failures = [
        ("polling the repository", &repository.poll_failure),
        ("sending commit statuses", &repository.report_failure),
    ];
    found.extend(failures.into_iter().find_map(|(action, failure)| {
        let failure = failure.as_ref()?;
        let summary = format!("{action} fails: {}", failure.error);
        Some(warning(
            codes::REPOSITORY_FAILING,
            Some(failure.since),
            summary,
            format!("optimus repo show -p {project}"),
        ))
    }));
    found.extend(repository.comment_failure.iter().map(|failure| Problem {
        severity: ProblemSeverity::Notice,
        ..warning(
            codes::PREVIEW_COMMENT_FAILED,
            Some(failure.since),
            format!("the comment about a preview was not written: {}", failure.error),
            "let the access token write comments on pull requests, or turn the connection's comments off".to_owned(),
        )
    }));
    found
}

/// Returns the newest failed or held run of a deployed ref that no later run or change has made up for. The deployed refs are the
/// connected branch and those that last deployed to an environment. All tags count as one ref.
pub(crate) fn failed_run<'a>(state: &'a State, repository: &Repository) -> Option<&'a PipelineRun> {
    use PipelineStatus::{Failed, Succeeded, Waiting};
    let project = &repository.project;
    let connected = GitRef::Branch {
        name: repository.settings.default_branch.clone(),
    };
    let deployers = repository
        .deployed
        .values()
        .filter_map(|number| state.pipeline_run(project, *number));
    let refs = deployers
        .filter(|run| run.pull_request.is_none())
        .map(|run| &run.git_ref)
        .chain([&connected]);
    let is_tag = |git_ref: &GitRef| matches!(git_ref, GitRef::Tag { .. });
    let latest = refs.filter_map(|git_ref| {
        let mut decided = state
            .pipeline_runs(project)
            .filter(|run| matches!(run.status, Failed | Succeeded | Waiting));
        decided.rfind(|run| run.git_ref == *git_ref || (is_tag(git_ref) && is_tag(&run.git_ref)))
    });
    latest
        .filter(|run| {
            (run.status == Failed || !run.hazards().is_empty())
                && !super::changes::is_made_up_for(state, run)
        })
        .max_by_key(|run| run.number)
        .map(|run| &**run)
}
