//! Decides what a ref may do. The rules come from the connection's settings, which no push can change.

use std::collections::BTreeSet;

use optimus_common::Name;
use optimus_common::model::pipelines::{GitRef, RepositorySettings};
use optimus_common::spec::pipeline::{StageKind, StageSpec, glob_matches};

use crate::state::PipelineRun;

/// Marks a pattern for tags. Git forbids `:` in names, so a branch and a tag can never be confused.
pub const TAG_PREFIX: &str = "tag:";
const DEPENDABOT: &str = "dependabot";
/// GitHub appends this to the name of an app.
const BOT_SUFFIX: &str = "[bot]";

/// Returns the patterns of the refs that may deploy to an environment, or `None` if they are not limited. An
/// `environment` of `None` stands for all that the settings do not name.
fn ref_limit<'s>(
    settings: &'s RepositorySettings,
    environment: Option<&Name>,
) -> Option<&'s [String]> {
    let is_listed = environment.is_some_and(|name| settings.environments.contains(name));
    if !is_listed && !settings.environments.is_empty() {
        return Some(&[]);
    }
    match environment.and_then(|name| settings.allowed_refs.get(name)) {
        Some(patterns) => Some(patterns.as_slice()),
        None if is_listed || settings.allowed_refs.is_empty() => None,
        // Otherwise a ref could escape its isolation by naming a new environment.
        None => Some(std::slice::from_ref(&settings.default_branch)),
    }
}

fn admits(limit: Option<&[String]>, git_ref: &GitRef) -> bool {
    let matches = |pattern: &String| match (pattern.strip_prefix(TAG_PREFIX), git_ref) {
        (Some(pattern), GitRef::Tag { name }) => glob_matches(pattern.as_bytes(), name.as_bytes()),
        (None, GitRef::Branch { name }) => glob_matches(pattern.as_bytes(), name.as_bytes()),
        _ => false,
    };
    limit.is_none_or(|patterns| patterns.iter().any(matches))
}

/// Returns the environments that any of the settings name, followed by `None` for all others.
fn environments<'s>(all: &[&'s RepositorySettings]) -> Vec<Option<&'s Name>> {
    let mut names: BTreeSet<&Name> = BTreeSet::new();
    for &settings in all {
        names.insert(&settings.environment);
        names.extend(&settings.environments);
        names.extend(settings.allowed_refs.keys());
    }
    names.into_iter().map(Some).chain([None]).collect()
}

/// Returns whether a branch or tag may deploy to an environment.
pub fn may_deploy(settings: &RepositorySettings, git_ref: &GitRef, environment: &Name) -> bool {
    admits(ref_limit(settings, Some(environment)), git_ref)
}

/// Returns whether a run is for a branch or tag that may deploy nowhere, and is not isolated yet.
pub fn needs_isolation(settings: &RepositorySettings, run: &PipelineRun) -> bool {
    run.pull_request.is_none()
        && !run.is_isolated()
        && !environments(&[settings])
            .into_iter()
            .any(|environment| admits(ref_limit(settings, environment), &run.git_ref))
}

/// Removes the deployments that the ref may not make, with the checks, promotions and approvals that belong to them.
/// Fails if that leaves a permitted promotion with nothing to promote.
pub(super) fn permitted_stages(
    settings: &RepositorySettings,
    git_ref: &GitRef,
    stages: Vec<StageSpec>,
) -> Result<Vec<StageSpec>, String> {
    let mut kept: Vec<StageSpec> = Vec::new();
    let mut is_left_out = false;
    for stage in stages {
        if let Some(environment) = &stage.environment {
            let is_permitted = may_deploy(settings, git_ref, environment);
            if is_permitted && is_left_out && stage.kind == StageKind::Promote {
                return Err(format!(
                    "{git_ref} may deploy to {environment}, but not to the environment that stage {} promotes from; allow both with --allow-ref",
                    stage.name
                ));
            }
            is_left_out = !is_permitted;
        }
        if !is_left_out || stage.environment.is_none() {
            kept.push(stage);
        }
    }
    while is_left_out
        && kept
            .last()
            .is_some_and(|last| last.kind == StageKind::Approve)
    {
        kept.pop();
    }
    Ok(kept)
}

/// Returns the reason why a run must not continue under settings that changed after it had started.
pub fn revocation(settings: &RepositorySettings, run: &PipelineRun) -> Option<String> {
    let (_, stage) = run.current_stage()?;
    if let Some(request) = &run.pull_request {
        return (!request.fork && is_untrusted_author(settings, &request.author)).then(|| {
            format!(
                "the connection no longer trusts {}; update the pull request to start a new run",
                request.author
            )
        });
    }
    let git_ref = &run.git_ref;
    match &stage.spec.environment {
        Some(environment) if !may_deploy(settings, git_ref, environment) => {
            Some(format!("{git_ref} may no longer deploy to {environment}"))
        }
        _ if run.source.is_some() && needs_isolation(settings, run) => Some(format!(
            "{git_ref} may no longer deploy; start a new run, which will be isolated"
        )),
        _ => None,
    }
}

/// Returns whether the pull requests of a user of the git host are treated like forks.
pub fn is_untrusted_author(settings: &RepositorySettings, author: &str) -> bool {
    let author = author.trim_end_matches(BOT_SUFFIX);
    settings
        .untrusted_authors
        .iter()
        .map(|name| name.trim_end_matches(BOT_SUFFIX))
        .chain([DEPENDABOT])
        .any(|name| name.eq_ignore_ascii_case(author))
}

fn describe(settings: &RepositorySettings, environment: Option<&Name>) -> String {
    let describe_pattern = |pattern: &String| match pattern.strip_prefix(TAG_PREFIX) {
        Some(tag) => format!("tag {tag}"),
        None => format!("branch {pattern}"),
    };
    let who = match ref_limit(settings, environment) {
        None => format!(
            "anyone who can push branch {}, or a branch or tag that its triggers list",
            settings.default_branch
        ),
        Some([]) => "nobody".to_owned(),
        Some(patterns) => {
            let refs: Vec<String> = patterns.iter().map(describe_pattern).collect();
            format!("anyone who can push {}", refs.join(" or "))
        }
    };
    format!(
        "{}: {who}",
        environment.map_or("all other environments", Name::as_str)
    )
}

/// Describes whose pushes can deploy to each environment.
pub fn describe_access(settings: &RepositorySettings) -> Vec<String> {
    environments(&[settings])
        .into_iter()
        .map(|environment| describe(settings, environment))
        .collect()
}

/// Warns if the limits keep the connection's own branch out of its default environment, as after a rename.
pub fn excluded_branch_warning(settings: &RepositorySettings) -> Option<String> {
    let branch = GitRef::Branch {
        name: settings.default_branch.clone(),
    };
    let environment = &settings.environment;
    (settings.allowed_refs.contains_key(environment) && !may_deploy(settings, &branch, environment))
        .then(|| format!("pushes to {branch} will not be deployed to {environment}; if they should be, add the branch with --allow-ref"))
}

/// Describes the access that `new` settings give and `old` ones did not.
pub fn widened_access(old: &RepositorySettings, new: &RepositorySettings) -> Vec<String> {
    let is_wider = |environment: &Option<&Name>| match (
        ref_limit(old, *environment),
        ref_limit(new, *environment),
    ) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(old), Some(new)) => new.iter().any(|pattern| !old.contains(pattern)),
    };
    let mut changes: Vec<String> = environments(&[old, new])
        .into_iter()
        .filter(is_wider)
        .map(|environment| format!("this widens access to {}", describe(new, environment)))
        .collect();
    let sources = [
        ("repository", old.url.as_str(), new.url.as_str()),
        (
            "trusted branch",
            old.default_branch.as_str(),
            new.default_branch.as_str(),
        ),
        (
            "default environment",
            old.environment.as_str(),
            new.environment.as_str(),
        ),
        ("pipeline's role", old.role.as_str(), new.role.as_str()),
    ];
    for (setting, old, new) in sources {
        if old != new {
            changes.push(format!("this changes the {setting} from {old} to {new}"));
        }
    }
    if old.previews.require_login != Some(false) && new.previews.require_login == Some(false) {
        changes.push("this stops requiring login for previews".to_owned());
    }
    for author in &old.untrusted_authors {
        if !is_untrusted_author(new, author) {
            changes.push(format!("this trusts the pull requests of {author}"));
        }
    }
    changes
}
