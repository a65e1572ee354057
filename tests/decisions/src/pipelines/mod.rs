//! The pipeline state machine, driven by the commands that the runner and the API would propose.

mod authority;
mod build_caches;
mod catch_up;
mod commits;
mod convergence;
mod failures;
mod late_failures;
mod ordering;
mod previews;
mod runs;

use optimus_common::artifact::Digest;
use optimus_common::commit::CommitInfo;
use optimus_common::model::pipelines::{
    GitHostKind, GitRef, PipelineStatus, PipelineTrigger, PreviewSettings, PullRequestInfo,
    RepositorySettings, StageStatus,
};
use optimus_core::pipelines::plan_stages;

use super::*;

const DEPLOY: &str = "[pipeline]\nstages = [{ deploy = \"dev\" }]";
const CHECKED: &str = "[pipeline]\nstages = [{ deploy = \"dev\" }, { check = \"smoke\" }]";
const APPROVED: &str = "[pipeline]\nstages = [{ test = \"unit\" }, { deploy = \"dev\" }, { approve = true }, { promote = \"prod\" }]";

fn shop() -> Name {
    Name::new("shop").unwrap()
}

fn commit(digit: char) -> CommitInfo {
    CommitInfo {
        sha: digit.to_string().repeat(40),
        author: "Ana".into(),
        message: format!("change {digit}"),
        working_tree: None,
    }
}

fn settings() -> RepositorySettings {
    RepositorySettings {
        url: "https://git.example.com/acme/shop.git".into(),
        host: GitHostKind::Gitea,
        api_url: None,
        directory: None,
        default_branch: "main".into(),
        environment: Name::new("prod").unwrap(),
        poll_interval: None,
        role: Name::new("developer").unwrap(),
        environments: vec![],
        previews: PreviewSettings {
            enabled: true,
            max: 2,
            ..PreviewSettings::default()
        },
        cluster_url: None,
        allowed_refs: Default::default(),
        untrusted_authors: vec![],
    }
}

fn push(branch: &str, digit: char) -> NewPipelineRun {
    let git_ref = GitRef::Branch {
        name: branch.into(),
    };
    NewPipelineRun {
        git_ref,
        sha: Some(commit(digit).sha),
        pull_request: None,
        reopened: false,
        trigger: PipelineTrigger::Webhook,
        by: None,
    }
}

fn pull(number: u64, digit: char, fork: bool) -> NewPipelineRun {
    let request = PullRequestInfo {
        number,
        title: "Add search".into(),
        author: "bo".into(),
        branch: "search".into(),
        fork,
    };
    NewPipelineRun {
        git_ref: GitRef::PullRequest { number },
        pull_request: Some(request),
        ..push("search", digit)
    }
}

fn rejected(error: PipelineError) -> ApplyResult {
    ApplyResult::Refused(CommandError::Pipeline(error))
}

impl World {
    fn with_repository() -> World {
        let mut world = World::new(1);
        world.connect_repository(settings());
        world
    }

    fn connect_repository(&mut self, settings: RepositorySettings) {
        self.pipeline(PipelineChange::Connect {
            settings,
            credentials: RepositoryCredentials::default(),
            data_key: None,
            hook_id: None,
            by: "user ana".into(),
        });
    }

    fn pipeline(&mut self, change: PipelineChange) -> ApplyResult {
        self.apply(Command::Pipeline {
            project: shop(),
            change,
        })
    }

    fn pipeline_row(&self, run: u64) -> PipelineRun {
        PipelineRun::clone(self.state.pipeline_run(&shop(), run).unwrap())
    }

    fn pipeline_status(&self, run: u64) -> PipelineStatus {
        self.pipeline_row(run).status
    }

    /// Returns the new run's number, or `None` if the request was ignored.
    fn request_run(&mut self, request: NewPipelineRun) -> Option<u64> {
        let git_ref = request.git_ref.clone();
        match self.pipeline(PipelineChange::Start(request)) {
            ApplyResult::Done { index } => Some(
                self.state
                    .started_run(&shop(), &git_ref, index)
                    .unwrap()
                    .number,
            ),
            ApplyResult::Unchanged { .. } => None,
            other => panic!("{other:?}"),
        }
    }

    /// Applies a step to the stage that is current or being aborted.
    fn stage_step(&mut self, run: u64, step: StageStep) -> ApplyResult {
        let row = self.pipeline_row(run);
        let stage = row
            .current_stage()
            .map(|(position, _)| position)
            .or(row.aborting)
            .unwrap();
        self.pipeline(PipelineChange::Stage {
            run,
            attempt: row.attempt,
            stage,
            step,
        })
    }

    /// Runs the `source` stage, which finds the commit `digit` with the project file `file`.
    fn fetch_source(&mut self, run: u64, digit: char, file: &str) {
        let stages = plan_stages(
            &settings(),
            &self.pipeline_row(run),
            &read_pipeline(file).unwrap(),
        )
        .unwrap();
        self.stage_step(run, StageStep::Begin);
        self.stage_step(
            run,
            StageStep::Fetched {
                commit: commit(digit),
                source: Digest([7; 32]),
                stages,
            },
        );
    }

    /// Starts a run, and completes its `source` stage and `passed` more.
    fn run_pipeline(&mut self, request: NewPipelineRun, file: &str, passed: usize) -> u64 {
        let digit = request.sha.as_ref().unwrap().chars().next().unwrap();
        let run = self.request_run(request).unwrap();
        self.fetch_source(run, digit, file);
        self.pass_stages(run, passed);
        run
    }

    fn pass_stages(&mut self, run: u64, count: usize) {
        for step in std::iter::repeat_n([StageStep::Begin, StageStep::Succeed], count).flatten() {
            self.stage_step(run, step);
        }
    }

    fn approve_pipeline(&mut self, run: u64) -> ApplyResult {
        self.pipeline(PipelineChange::Approve {
            run,
            stage: None,
            by: "user ana".into(),
            reason: None,
        })
    }

    fn retry_pipeline(&mut self, run: u64, stage: Option<&str>) -> ApplyResult {
        self.pipeline(PipelineChange::Retry {
            run,
            stage: stage.map(str::to_owned),
            by: "user ana".into(),
        })
    }
}
