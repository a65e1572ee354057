//! Converts repository connections, pipeline runs and previews to API types.

use optimus_api_types::pipelines as api;
use optimus_common::model::builds::BuildPhase;
use optimus_core::state::{PipelineRun, Preview, Repository, State};

pub fn repository(state: &State, row: &Repository) -> api::Repository {
    let Repository {
        project,
        settings,
        credentials,
        hook_id,
        connected_by,
        changed_at,
        revision: _,
        newest_run: _,
        heads: _,
        poll_failure,
        report_failure,
        comments: _,
        comment_failure,
        deployed: _,
        closed: _,
        disconnecting: _,
    } = row;
    let git_host = state.git_host_of(row).map(|(name, _)| name.clone());
    api::Repository {
        project: project.clone(),
        settings: settings.clone(),
        identity: row.identity(),
        deploy_access: optimus_core::pipelines::authority::describe_access(settings),
        has_token: credentials.token.is_some() || git_host.is_some(),
        git_host,
        comment_failure: comment_failure.clone(),
        deploy_key: credentials.public_key.clone(),
        webhook_registered: hook_id.is_some(),
        connected_by: connected_by.clone(),
        changed_at: *changed_at,
        poll_failure: poll_failure.clone(),
        report_failure: report_failure.clone(),
    }
}

pub fn pipeline_run(state: &State, row: &PipelineRun) -> api::PipelineRun {
    let PipelineRun {
        project,
        number,
        attempt,
        git_ref,
        pull_request,
        announced,
        commit,
        source: _,
        trigger,
        started_by,
        retried_by: _,
        status,
        reason,
        stages,
        checkpoints: _,
        aborting: _,
        has_jobs: _,
        created_at,
        ended_at,
        created_index: _,
        revision,
        status_version: _,
        reported_version: _,
    } = row;
    let announced = || {
        announced.clone().map(|sha| api::CommitInfo {
            sha,
            author: String::new(),
            message: String::new(),
            working_tree: None,
        })
    };
    let preview = pull_request
        .as_ref()
        .and_then(|request| state.preview(project, request.number));
    // A failed build comes before the builds that were cancelled because of it.
    let mut stages = stages.clone();
    for stage in &mut stages {
        stage.builds.sort_by_key(|build| {
            state
                .builds
                .get(&build.id)
                .is_none_or(|row| row.phase != BuildPhase::Failed)
        });
    }
    api::PipelineRun {
        project: project.clone(),
        number: *number,
        attempt: *attempt,
        git_ref: git_ref.clone(),
        pull_request: pull_request.clone(),
        commit: commit.clone().or_else(announced),
        trigger: *trigger,
        started_by: started_by.clone(),
        status: *status,
        reason: reason.clone(),
        warnings: row.warnings().map(str::to_owned).collect(),
        stages,
        preview_url: preview
            .filter(|preview| preview.removing.is_none())
            .and_then(|preview| preview.url.clone()),
        created_at: *created_at,
        ended_at: *ended_at,
        revision: *revision,
    }
}

pub fn preview(row: &Preview) -> api::Preview {
    let Preview {
        project,
        environment,
        pull_request,
        url,
        run,
        created_at,
        expires_at,
        removing,
    } = row.clone();
    api::Preview {
        project,
        environment,
        pull_request,
        url,
        run,
        created_at,
        expires_at,
        removing,
    }
}
