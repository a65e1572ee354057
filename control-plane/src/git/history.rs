//! Reads a ref's recent history, to find out whether a run's commit has been dropped or reverted, or lacks a live one.

use std::time::Duration;

use optimus_common::model::pipelines::{GitHostKind, GitRef};
use optimus_core::pipelines::commits::{FileChange, HistoryCommit, withdrawal_reason};
use optimus_core::state::PipelineRun;

use super::{Git, GitError, Remote, is_commit_id};

/// Number of commits in a history.
const HISTORY_DEPTH: u32 = 50;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The finding that a ref no longer stands behind a run's commit.
#[derive(Debug)]
pub struct Withdrawal {
    pub reason: String,
    /// The ref's current commit, unless the ref was deleted.
    pub head: Option<String>,
}

impl Remote {
    /// Returns the full name of a ref at this host.
    pub fn ref_name(&self, git_ref: &GitRef) -> String {
        match git_ref {
            GitRef::Branch { name } => format!("refs/heads/{name}"),
            GitRef::Tag { name } => format!("refs/tags/{name}"),
            GitRef::PullRequest { number } if self.host == GitHostKind::Gitlab => {
                format!("refs/merge-requests/{number}/head")
            }
            GitRef::PullRequest { number } => format!("refs/pull/{number}/head"),
        }
    }
}

impl Git {
    /// Checks a run's commit against its ref. A fork's run always keeps the commit that a user approved.
    pub async fn withdrawal(
        &self,
        remote: &Remote,
        run: &PipelineRun,
        directory: Option<&str>,
    ) -> Result<Option<Withdrawal>, GitError> {
        let Some(commit) = run.commit.as_ref().filter(|_| !run.is_fork()) else {
            return Ok(None);
        };
        let head = self
            .resolve_ref(remote, &remote.ref_name(&run.git_ref))
            .await?;
        let reason = match &head {
            None => Some(format!("{} no longer exists", run.git_ref)),
            Some(head) if *head == commit.sha => None,
            Some(head) => {
                let history = self.history(remote, head, directory).await?;
                withdrawal_reason(&run.git_ref, &history, &commit.sha)
            }
        };
        Ok(reason.map(|reason| Withdrawal { reason, head }))
    }

    /// Returns the commit `head` and its first parents, with their changes in `directory`. The history is empty if it
    /// exceeds the limits of a fetch.
    pub async fn history(
        &self,
        remote: &Remote,
        head: &str,
        directory: Option<&str>,
    ) -> Result<Vec<HistoryCommit>, GitError> {
        // The oldest fetched commit has no parent here, so it would seem to add every file.
        let log = [
            "-c",
            "log.showRoot=false",
            "log",
            "--first-parent",
            "-m",
            "--raw",
            "--no-abbrev",
            "--no-renames",
            "-z",
            "--format=%H%x00%B",
            "FETCH_HEAD",
            "--",
        ];
        match self
            .read_commits(remote, head, &[&format!("--depth={HISTORY_DEPTH}")], &log)
            .await
        {
            Ok(output) => Ok(parse_log(&String::from_utf8_lossy(&output), directory)),
            Err(GitError::Invalid(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns the hashes of the commit `head` and of its ancestors up to `depth`, newest first.
    pub async fn ancestors(
        &self,
        remote: &Remote,
        head: &str,
        depth: usize,
    ) -> Result<Vec<String>, GitError> {
        // A host without filters ignores this one.
        let options = [&format!("--depth={depth}"), "--filter=tree:0"];
        let output =
            (self.read_commits(remote, head, &options, &["rev-list", "FETCH_HEAD", "--"])).await?;
        Ok(String::from_utf8_lossy(&output)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Fetches `head` with these options into an empty repository, and returns the output of the git command `query`.
    async fn read_commits(
        &self,
        remote: &Remote,
        head: &str,
        options: &[&str],
        query: &[&str],
    ) -> Result<Vec<u8>, GitError> {
        let _permit = self.fetches.acquire().await;
        let workspace = self.workspace(remote).await?;
        let mut init = vec!["init", "--quiet", "--bare", "--template="];
        init.extend((head.len() == 64).then_some("--object-format=sha256"));
        workspace.run_local(&init).await?;
        let mut fetch = vec!["fetch", "--quiet", "--no-tags", "--no-recurse-submodules"];
        fetch.extend(options);
        fetch.extend(["--", &workspace.url, head]);
        workspace.run_remote(&fetch, HISTORY_TIMEOUT).await?;
        workspace.run_local(query).await
    }
}

/// Parses pairs of fields: a commit's id and message, or a change's modes, ids and status and its path.
fn parse_log(output: &str, directory: Option<&str>) -> Vec<HistoryCommit> {
    let prefix = directory
        .map(|directory| format!("{directory}/"))
        .unwrap_or_default();
    let mut history: Vec<HistoryCommit> = Vec::new();
    let mut fields = output.split('\0');
    while let (Some(header), Some(text)) = (fields.next(), fields.next()) {
        match header.split_whitespace().collect::<Vec<_>>()[..] {
            [id] if is_commit_id(id) => history.push(HistoryCommit {
                id: id.to_owned(),
                message: text.to_owned(),
                changes: Vec::new(),
            }),
            [_, _, before, after, _] if text.starts_with(&prefix) => {
                if let Some(commit) = history.last_mut() {
                    commit.changes.push(FileChange {
                        path: text.to_owned(),
                        before: before.to_owned(),
                        after: after.to_owned(),
                    });
                }
            }
            _ => {}
        }
    }
    history
}
