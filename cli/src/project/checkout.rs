//! Asks git about the checkout that a project is in.

use std::path::Path;

use optimus_api_types::v1::DeployRequest;
use optimus_common::commit::{
    COMMIT_TEXT_MAX, CommitInfo, HISTORY_DIGITS, HISTORY_MAX, WorkingTree,
};

/// Runs git in `dir`, and returns its output. The error is the first line of git's message.
pub async fn git(dir: &Path, args: &[&str]) -> std::io::Result<Vec<u8>> {
    let output = tokio::process::Command::new("git")
        // A repository's configuration could name any program as its monitor.
        .args(["-c", "core.fsmonitor="])
        .args(args)
        .current_dir(dir)
        .env("GIT_OPTIONAL_LOCKS", "0")
        // In a git hook, these refer to the hook's repository.
        .env_remove("GIT_DIR")
        .env_remove("GIT_WORK_TREE")
        .env_remove("GIT_INDEX_FILE")
        .output()
        .await?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(std::io::Error::other(
            message.lines().next().unwrap_or_default(),
        ));
    }
    Ok(output.stdout)
}

/// Records the commit that `dir` is part of, and its history. A directory that no commit contains has neither.
pub async fn describe(dir: &Path, request: &mut DeployRequest) {
    if dir.ancestors().any(|dir| dir.join(".git").exists())
        && let Some((commit, history)) = Box::pin(read(dir)).await
    {
        request.commit = Some(commit);
        request.history = history;
    }
}

async fn read(dir: &Path) -> Option<(CommitInfo, Vec<String>)> {
    let count = format!("--max-count={HISTORY_MAX}");
    let (depth, head, hashes, changes) = tokio::join!(
        text(dir, &["rev-parse", "--is-shallow-repository", "HEAD:./"]),
        text(
            dir,
            &[
                "rev-list",
                "--max-count=1",
                "--format=%an%n%s",
                "HEAD",
                "--"
            ]
        ),
        async { text(dir, &["rev-list", &count, "HEAD", "--"]).await },
        changes(dir),
    );
    let (head, is_complete) = (head?, depth?.starts_with("false"));
    let mut lines = head.lines();
    let commit = CommitInfo {
        sha: lines.next()?.strip_prefix("commit ")?.to_owned(),
        author: one_line(lines.next().unwrap_or_default()),
        message: one_line(lines.next().unwrap_or_default()),
        working_tree: Some(match changes?.is_empty() {
            true => WorkingTree::Clean,
            false => WorkingTree::Modified,
        }),
    };
    let hashes = hashes.filter(|_| is_complete).unwrap_or_default();
    let history = hashes.lines().filter_map(|hash| hash.get(..HISTORY_DIGITS));
    Some((commit, history.map(str::to_owned).collect()))
}

/// Lists the files below `dir` that differ from the commit.
async fn changes(dir: &Path) -> Option<String> {
    // Comparing a file would run the filters that the repository's own configuration names.
    let filters = text(
        dir,
        &[
            "config",
            "--local",
            "--includes",
            "--name-only",
            "--get-regexp",
            "^filter[.]",
        ],
    )
    .await;
    let disabled = Vec::from_iter(
        filters
            .unwrap_or_default()
            .lines()
            .map(|name| format!("{name}=")),
    );
    let mut args = Vec::from_iter(disabled.iter().flat_map(|setting| ["-c", setting]));
    args.extend([
        "status",
        "--porcelain",
        "--untracked-files=normal",
        "--ignore-submodules=dirty",
        "--",
        ".",
    ]);
    text(dir, &args).await
}

async fn text(dir: &Path, args: &[&str]) -> Option<String> {
    git(dir, args).await.ok().map(String::from_utf8_lossy_owned)
}

fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(COMMIT_TEXT_MAX));
    line
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn checkout_gives_its_commit_its_changes_and_a_complete_history() {
        let temp = tempfile::tempdir().unwrap();
        let (root, app) = (temp.path(), temp.path().join("app"));
        std::fs::create_dir(&app).unwrap();
        git(root, &["init", "--quiet"]).await.unwrap();
        assert_eq!(read(&app).await, None);
        for message in ["first", &"ü".repeat(COMMIT_TEXT_MAX)] {
            std::fs::write(app.join("file"), message).unwrap();
            git(root, &["add", "."]).await.unwrap();
            let commit = [
                "-c",
                "user.name=Ana",
                "-c",
                "user.email=ana@example.com",
                "commit",
                "-qm",
                message,
            ];
            git(root, &commit).await.unwrap();
        }
        std::fs::write(root.join("beside"), "").unwrap();
        let (commit, history) = read(&app).await.unwrap();
        assert_eq!(
            (commit.author.as_str(), commit.message.len()),
            ("Ana", COMMIT_TEXT_MAX)
        );
        assert_eq!(commit.working_tree, Some(WorkingTree::Clean));
        assert!(history.len() == 2 && commit.sha.starts_with(&history[0]));

        std::fs::write(app.join("new"), "").unwrap();
        assert_eq!(
            read(&app).await.unwrap().0.working_tree,
            Some(WorkingTree::Modified)
        );

        let url = format!("file://{}", root.display());
        git(root, &["clone", "--quiet", "--depth=1", &url, "shallow"])
            .await
            .unwrap();
        assert_eq!(read(&root.join("shallow")).await, Some((commit, vec![])));
    }
}
