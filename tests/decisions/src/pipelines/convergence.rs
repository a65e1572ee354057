//! Seeded histories of pushes, force-pushes, reverts, unreliable webhooks and leader changes.
//!
//! The state machine and the decisions of the poller and the runner are real. The git host and the deployments are
//! modelled.

use optimus_common::spec::pipeline::{PipelineSpec, StageKind};
use optimus_core::pipelines::commits::{FileChange, HistoryCommit, withdrawal_reason};
use optimus_core::pipelines::poll_cursor::{BRANCHES, PollPlan, compare};
use optimus_core::pipelines::triggers::{
    commit_behind_marker, is_lagging, needs_trusted_triggers, path_bases, skip_marker, skip_reason,
};

use super::*;

const SEEDS: u64 = 120;
const ROUNDS: usize = 3;
const EVENTS_PER_ROUND: usize = 100;
const SETTLE_STEPS_MAX: usize = 200;
/// The branch `scratch` lists itself as a trigger, which must have no effect.
const REFS: [&str; 3] = ["main", "release", "scratch"];
const ENVIRONMENTS: [(&str, &str); 3] = [("dev", "main"), ("prod", "main"), ("qa", "release")];
/// Only the first file matches `paths`.
const FILES: [&str; 3] = ["app", "docs", "changelog"];

#[derive(Clone, Copy, PartialEq)]
enum Edit {
    App,
    Docs,
    SkipCi,
    /// Reverts the parent commit.
    Revert,
}

#[derive(Clone, Copy)]
struct Revision {
    parent: Option<usize>,
    edit: Edit,
    /// For each of [`FILES`], the commit that wrote its content.
    files: [usize; 3],
}

impl Revision {
    fn fails_tests(&self) -> bool {
        self.files[0] % 7 == 6
    }
}

fn sha_of(commit: usize) -> String {
    format!("{commit:040}")
}

struct Simulation {
    world: World,
    seed: u64,
    random: blake3::OutputReader,
    uses_paths: bool,
    commits: Vec<Revision>,
    heads: BTreeMap<&'static str, usize>,
    /// Every webhook that the host has produced.
    webhooks: Vec<NewPipelineRun>,
    /// The leader's poll in progress.
    poll: Option<PollPlan>,
    /// The commit in each environment. `None` means that a user has rolled it back.
    deployed: BTreeMap<String, Option<usize>>,
    builds: usize,
    withdrawals: usize,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut simulation = Simulation {
            world: World::with_repository(),
            seed,
            random: blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof(),
            uses_paths: seed % 2 == 1,
            commits: vec![Revision {
                parent: None,
                edit: Edit::App,
                files: [0; 3],
            }],
            heads: REFS.map(|branch| (branch, 0)).into(),
            webhooks: vec![push("release", '0')],
            poll: None,
            deployed: BTreeMap::new(),
            builds: 0,
            withdrawals: 0,
        };
        simulation.repeat_webhook();
        simulation.settle();
        simulation
    }

    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.random.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    fn pipeline_of(&self, branch: &str) -> PipelineSpec {
        let file = match branch {
            "main" => APPROVED,
            "release" => "[pipeline]\nstages = [{ test = \"unit\" }, { deploy = \"qa\" }]",
            _ => "",
        };
        PipelineSpec {
            branches: Some(vec!["release".into(), branch.into()]),
            paths: Vec::from_iter(self.uses_paths.then(|| FILES[0].to_owned())),
            ..read_pipeline(file).unwrap()
        }
    }

    fn ancestors(&self, branch: &str) -> Vec<usize> {
        std::iter::successors(Some(self.heads[branch]), |id| self.commits[*id].parent).collect()
    }

    fn diff(&self, from: usize, to: usize) -> Vec<FileChange> {
        let change = |file: usize| FileChange {
            path: FILES[file].into(),
            before: self.commits[from].files[file].to_string(),
            after: self.commits[to].files[file].to_string(),
        };
        (0..FILES.len())
            .map(change)
            .filter(|change| change.before != change.after)
            .collect()
    }

    fn history(&self, branch: &str) -> Vec<HistoryCommit> {
        let entry = |id: usize| {
            let Revision { parent, edit, .. } = self.commits[id];
            let message = match edit {
                Edit::SkipCi => "Update the changelog\n\n[Skip CI]",
                Edit::Revert => "This reverts commit",
                Edit::App | Edit::Docs => "Improve",
            };
            HistoryCommit {
                id: sha_of(id),
                message: message.into(),
                changes: self.diff(parent.unwrap_or(id), id),
            }
        };
        self.ancestors(branch).into_iter().map(entry).collect()
    }

    fn add_commit(&mut self, parent: usize, edit: Edit) -> usize {
        let id = self.commits.len();
        let base = self.commits[parent];
        let mut files = base.files;
        match (edit, base.parent) {
            (Edit::Revert, Some(before)) if base.edit != Edit::Revert => {
                files = self.commits[before].files
            }
            (Edit::Revert, _) => return parent,
            _ => files[edit as usize] = id,
        }
        self.commits.push(Revision {
            parent: Some(parent),
            edit,
            files,
        });
        id
    }

    fn move_a_branch(&mut self) {
        let branch = REFS[self.below(5).saturating_sub(2)];
        let old = self.heads[branch];
        let new = match self.below(8) {
            0 => self.commits[old].parent.unwrap_or(old),
            1 => self.below(self.commits.len()),
            2 => self.add_commit(old, Edit::Docs),
            3 => self.add_commit(old, Edit::SkipCi),
            4 | 5 => self.add_commit(old, Edit::Revert),
            _ => self.add_commit(old, Edit::App),
        };
        let webhook = NewPipelineRun {
            sha: Some(sha_of(new)),
            ..push(branch, '0')
        };
        self.webhooks.push(webhook.clone());
        let is_delivered = self.below(3) > 0;
        if is_delivered {
            self.world.request_run(webhook);
        }
        let ref_lags = self.below(4) == 0;
        if ref_lags {
            self.step_all_runs();
            self.step_all_runs();
        }
        self.heads.insert(branch, new);
    }

    fn repeat_webhook(&mut self) {
        let index = self.below(self.webhooks.len());
        self.world.request_run(self.webhooks[index].clone());
    }

    /// Lists the refs, starts one run or stores the cursor.
    fn step_poll(&mut self) {
        let row = self.world.state.repository(&shop()).unwrap().clone();
        let Some(mut plan) = self.poll.take() else {
            let current = self
                .heads
                .iter()
                .map(|(branch, head)| (format!("{BRANCHES}{branch}"), sha_of(*head)))
                .collect();
            self.poll = Some(compare(&self.world.state, &row, &current, &[BRANCHES]));
            return;
        };
        let Some((name, sha)) = plan.starts.pop() else {
            self.world.pipeline(PipelineChange::Polled {
                revision: row.revision,
                heads: plan.cursor,
            });
            return;
        };
        self.world.request_run(NewPipelineRun {
            sha: Some(sha.clone()),
            trigger: PipelineTrigger::Poll,
            ..push(&name[BRANCHES.len()..], '0')
        });
        plan.cursor.insert(name, sha);
        self.poll = Some(plan);
    }

    /// The new leader has only the stored state.
    fn change_leader(&mut self) {
        self.poll = None;
        let stored = optimus_common::codec::to_msgpack(&self.world.state.pipelines);
        self.world.state.pipelines = optimus_common::codec::from_msgpack(&stored).unwrap();
    }

    /// Returns the outcome of the `source` stage, or `None` while it waits for the ref.
    fn source_step(&self, run: &PipelineRun, branch: &str) -> Option<StageStep> {
        let state = &self.world.state;
        let history = self.history(branch);
        let head = history[0].id.as_str();
        if is_lagging(state, run, Some(head), self.world.now) {
            return None;
        }
        let info = |sha: &str| CommitInfo {
            sha: sha.into(),
            ..commit('0')
        };
        let skip = |reason| {
            Some(StageStep::Skip {
                commit: Some(info(head)),
                reason,
            })
        };
        let selected = match skip_marker(&history[0].message) {
            Some(_) => commit_behind_marker(state, run, &history),
            None => Some(head),
        };
        let Some(sha) = selected else {
            return skip("marked".into());
        };
        let changed: Option<Vec<String>> = path_bases(state, run).map(|bases| {
            bases
                .iter()
                .flat_map(|base| self.diff(base.parse().unwrap(), sha.parse().unwrap()))
                .map(|change| change.path)
                .collect()
        });
        let triggers = self.pipeline_of(if needs_trusted_triggers(&settings(), run) {
            "main"
        } else {
            branch
        });
        match skip_reason(&settings(), run, &triggers, changed.as_deref()) {
            Some(reason) => skip(reason),
            None => Some(StageStep::Fetched {
                commit: info(sha),
                source: Digest([7; 32]),
                stages: plan_stages(&settings(), run, &self.pipeline_of(branch)).unwrap(),
            }),
        }
    }

    fn deploy_step(&mut self, run: &PipelineRun, branch: &str, environment: &Name) -> StageStep {
        let sha = run.sha().unwrap();
        if let Some(reason) = withdrawal_reason(&run.git_ref, &self.history(branch), sha) {
            self.withdrawals += 1;
            return StageStep::Withdraw {
                reason,
                head: Some(sha_of(self.heads[branch])),
            };
        }
        let id: usize = sha.parse().unwrap();
        let seed = self.seed;
        let ancestors = self.ancestors(branch);
        let is_reverted = ancestors
            .windows(2)
            .any(|pair| pair[1] == id && self.commits[pair[0]].edit == Edit::Revert);
        assert!(
            ancestors.contains(&id) && !is_reverted,
            "seed {seed}: deployed a dropped or reverted commit"
        );
        assert!(
            ENVIRONMENTS.contains(&(environment.as_str(), branch)),
            "seed {seed}: {branch} reached {environment}"
        );
        self.deployed.insert(environment.to_string(), Some(id));
        StageStep::Succeed
    }

    fn step_run(&mut self, number: u64) {
        let Some(run) = self
            .world
            .state
            .pipeline_run(&shop(), number)
            .filter(|run| run.is_live())
            .cloned()
        else {
            return;
        };
        let (Some((_, stage)), GitRef::Branch { name }) = (run.current_stage(), &run.git_ref)
        else {
            self.world.stage_step(number, StageStep::Aborted);
            return;
        };
        let id: usize = run.sha().unwrap().parse().unwrap();
        let step = match (stage.spec.kind, &stage.spec.environment) {
            _ if stage.status == StageStatus::Pending => Some(StageStep::Begin),
            (StageKind::Source, _) => self.source_step(&run, name),
            (StageKind::Build, _) => {
                self.builds += 1;
                Some(StageStep::Succeed)
            }
            (StageKind::Test, _) if self.commits[id].fails_tests() => Some(StageStep::Fail {
                reason: "test failed".into(),
            }),
            (StageKind::Approve, _) => {
                self.world.approve_pipeline(number);
                None
            }
            (_, Some(environment)) => Some(self.deploy_step(&run, name, environment)),
            _ => Some(StageStep::Succeed),
        };
        if let Some(step) = step {
            self.world.stage_step(number, step);
        }
    }

    fn live_runs(&self) -> Vec<u64> {
        self.world
            .state
            .pipeline_runs(&shop())
            .filter(|run| run.is_live())
            .map(|run| run.number)
            .collect()
    }

    /// Advances most runs by a step, so that they can overtake each other.
    fn step_all_runs(&mut self) {
        self.world.now = self.world.now + Span::secs(10);
        for run in self.live_runs() {
            let is_slow = self.below(4) == 0;
            if !is_slow {
                self.step_run(run);
            }
        }
    }

    /// Continues until a whole poll finds nothing to do.
    fn settle(&mut self) {
        self.change_leader();
        for _ in 0..SETTLE_STEPS_MAX {
            self.step_poll();
            while self.poll.is_some() {
                self.step_poll();
            }
            if self.live_runs().is_empty() {
                return;
            }
            self.step_all_runs();
        }
        panic!("seed {}: the runs do not end", self.seed);
    }

    fn assert_converged(&self) {
        for (environment, branch) in ENVIRONMENTS {
            let newest = self
                .ancestors(branch)
                .into_iter()
                .find(|id| self.commits[*id].edit != Edit::SkipCi)
                .unwrap();
            let Some(deployed) =
                self.deployed[environment].filter(|_| !self.commits[newest].fails_tests())
            else {
                continue;
            };
            let version = |id: usize| {
                if self.uses_paths {
                    self.commits[id].files[0]
                } else {
                    id
                }
            };
            assert_eq!(
                version(deployed),
                version(newest),
                "seed {}: {environment}",
                self.seed
            );
        }
    }
}

#[test]
fn environments_converge_on_their_refs_and_keep_rollbacks() {
    let mut withdrawals = 0;
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        for _ in 0..ROUNDS {
            for _ in 0..EVENTS_PER_ROUND {
                match simulation.below(40) {
                    0 => simulation.change_leader(),
                    1..=3 => simulation.repeat_webhook(),
                    4..=10 => simulation.move_a_branch(),
                    11..=16 => simulation.step_poll(),
                    _ => simulation.step_all_runs(),
                }
            }
            simulation.settle();
            simulation.assert_converged();
        }
        // Without a push, nothing undoes a rollback or repeats a run.
        let builds = simulation.builds;
        simulation.deployed.insert("prod".into(), None);
        for _ in 0..ROUNDS {
            simulation.repeat_webhook();
            simulation.settle();
        }
        assert_eq!(
            (simulation.deployed["prod"], simulation.builds),
            (None, builds),
            "seed {seed}"
        );
        withdrawals += simulation.withdrawals;
    }
    assert!(
        withdrawals > 0,
        "no history dropped the commit of a live run"
    );
}
