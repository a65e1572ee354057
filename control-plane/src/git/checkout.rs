//! Fetches one commit without its history, and packs its files as a source bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek as _;
use std::path::Path;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::artifact::Digest;
use optimus_host::bundle::{self, PackError, PackOptions};
use optimus_host::telemetry::ErrorChain;
use optimus_insight::notifications::text::one_line;

use super::lfs::POINTER_SIZES;
use super::work_tree;
use super::workspace::Workspace;
use super::{Git, GitError, Remote, is_commit_id, is_ref_name};
use crate::artifacts::sources::UPLOADED_MAX;

const FETCH_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Maximum number of files and directories in a checkout.
pub(super) const ENTRIES_MAX: usize = 20_000;
const PROJECT_FILE: &str = "optimus.toml";
const PROJECT_FILE_MAX: Bytes = Bytes::mib(1);
/// Maximum length of an author, a subject or a path in a message.
const TEXT_MAX: usize = 200;
const SYMLINK_MODE: &str = "120000";
const SUBMODULE_MODE: &str = "160000";
/// Overrides the attributes that would make a file much larger than its blob.
const ATTRIBUTES: &str = "* -ident -filter -working-tree-encoding\n";

/// The metadata of a commit. The author and the subject are untrusted text, shortened and without control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedCommit {
    pub id: String,
    pub author: String,
    /// The first paragraph of the message, as one line.
    pub subject: String,
}

/// A fetched commit. Its temporary files are removed on drop.
pub struct Checkout {
    pub commit: FetchedCommit,
    /// The text of `optimus.toml` in the directory. A source bundle does not contain that file.
    pub project_file: Option<String>,
    pub(super) remote: Remote,
    /// The directory in the repository, or empty for the root.
    pub directory: String,
    pub(super) summary: TreeSummary,
    /// Git's name for the directory's tree.
    tree: String,
    pub(super) workspace: Workspace,
}

/// A packed directory, ready to be stored as an artifact.
#[derive(Debug)]
pub struct SourceBundle {
    pub digest: Digest,
    pub size: Bytes,
    /// An unnamed temporary file, positioned at its start.
    pub file: File,
    pub warnings: Vec<String>,
}

/// The facts about a tree that are read before any of its files is written.
#[derive(Debug, Default)]
pub(super) struct TreeSummary {
    has_project_file: bool,
    pub entries: usize,
    pub bytes: u64,
    /// The path and the commit of each submodule.
    pub submodules: Vec<(String, String)>,
    /// The files whose size is that of a Git LFS pointer.
    pub small_files: Vec<String>,
}

impl Git {
    /// Fetches `revision`, which is a full commit id or a full ref name. `directory` is the project's directory in the
    /// repository, or empty for the root.
    pub async fn fetch(
        &self,
        remote: &Remote,
        revision: &str,
        directory: &str,
    ) -> Result<Checkout, GitError> {
        self.fetch_first(remote, revision, directory, None).await
    }

    /// Like [`Git::fetch`], but reads the directory `fallback` if the commit has no `directory`.
    pub async fn fetch_first(
        &self,
        remote: &Remote,
        revision: &str,
        directory: &str,
        fallback: Option<&str>,
    ) -> Result<Checkout, GitError> {
        if !is_commit_id(revision) && !is_ref_name(revision) {
            return Err(GitError::Invalid(format!(
                "{revision:?} is not a full commit id or ref name"
            )));
        }
        let mut directory = normalize_directory(directory)?;
        let _permit = self.fetches.acquire().await;
        let workspace = self.workspace(remote).await?;
        let mut init = vec!["init", "--quiet", "--bare", "--template="];
        if is_commit_id(revision) && revision.len() == 64 {
            init.push("--object-format=sha256");
        }
        workspace.run_local(&init).await?;
        fetch_shallow(&workspace, revision).await?;
        let commit = read_commit(&workspace).await?;

        let mut tree = format!("{}:{directory}", commit.id);
        if !directory.is_empty()
            && !workspace
                .run_local(&["cat-file", "-t", &tree])
                .await
                .is_ok_and(|kind| kind == b"tree\n")
        {
            let Some(fallback) = fallback else {
                return Err(GitError::NotFound(format!(
                    "directory {directory:?} does not exist in commit {}",
                    commit.id
                )));
            };
            directory = normalize_directory(fallback)?;
            tree = format!("{}:{directory}", commit.id);
        }
        let listing = workspace
            .run_local(&["ls-tree", "-r", "-t", "-l", "-z", &tree])
            .await?;
        let summary = check_tree(&String::from_utf8_lossy(&listing))?;
        let mut project_file = None;
        if summary.has_project_file {
            let blob = if directory.is_empty() {
                format!("{tree}{PROJECT_FILE}")
            } else {
                format!("{tree}/{PROJECT_FILE}")
            };
            let text = String::from_utf8(workspace.run_local(&["cat-file", "blob", &blob]).await?);
            project_file =
                Some(text.map_err(|_| {
                    GitError::Invalid(format!("{PROJECT_FILE} is not valid UTF-8"))
                })?);
        }
        Ok(Checkout {
            commit,
            project_file,
            remote: remote.clone(),
            directory,
            summary,
            tree,
            workspace,
        })
    }
}

impl Checkout {
    /// Returns the commit's whole message.
    pub async fn message(&self) -> Result<String, GitError> {
        let output = self
            .workspace
            .run_local(&["log", "-1", "--format=%B", &self.commit.id, "--"])
            .await?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Packs the directory as `optimus deploy` does, so the same files give the same digest.
    ///
    /// Submodules and Git LFS files are included. Unless the commit `is_trusted`, the URLs that it names get no
    /// credentials, because it could name any private repository on the host.
    pub async fn pack(&self, git: &Git, is_trusted: bool) -> Result<SourceBundle, GitError> {
        let files = tokio::fs::canonicalize(self.workspace.path(""))
            .await?
            .join("files");
        tokio::fs::create_dir_all(&files).await?;
        Box::pin(work_tree::write(git, self, &files, is_trusted)).await?;
        let pack = move || -> Result<SourceBundle, GitError> {
            let mut file = tempfile::tempfile()?;
            let options = PackOptions {
                bytes_max: UPLOADED_MAX,
                files_max: ENTRIES_MAX,
                selection: bundle::FileSelection::Checkout,
            };
            let packed = bundle::pack(&files, &mut file, &options).map_err(|error| {
                let message = one_line(&ErrorChain(&error).to_string(), 4 * TEXT_MAX);
                if matches!(error, PackError::Read { .. } | PackError::Write(_)) {
                    GitError::Local(message)
                } else {
                    GitError::Invalid(message)
                }
            })?;
            let mut warnings = Vec::new();
            if files.join(".env").is_file() {
                warnings.extend(bundle::tracked_env_warning(&file, ".env"));
            }
            file.rewind()?;
            Ok(SourceBundle {
                digest: packed.digest,
                size: packed.size,
                file,
                warnings,
            })
        };
        tokio::task::spawn_blocking(pack)
            .await
            .map_err(|error| GitError::Local(format!("packing was interrupted: {error}")))?
    }

    /// Writes the directory's files to `dir`. Returns the paths that `.optimusignore` excludes from the bundle.
    pub(super) async fn write_files(&self, dir: &Path) -> Result<BTreeSet<String>, GitError> {
        let workspace = &self.workspace;
        tokio::fs::create_dir_all(workspace.path("repo/info")).await?;
        tokio::fs::write(workspace.path("repo/info/attributes"), ATTRIBUTES).await?;
        let dir = dir.to_string_lossy();
        let in_dir = ["-C", &*dir, "--work-tree=."];
        let write = ["read-tree", "--reset", "-u", &self.tree];
        workspace
            .run_local(&[&in_dir[..], &write[..]].concat())
            .await?;
        let list = [
            "ls-files",
            "-z",
            "--cached",
            "--ignored",
            "--exclude-per-directory=.optimusignore",
        ];
        let ignored = workspace
            .run_local(&[&in_dir[..], &list[..]].concat())
            .await?;
        Ok(String::from_utf8_lossy(&ignored)
            .split_terminator('\0')
            .map(str::to_owned)
            .collect())
    }

    /// Returns the settings in a git configuration file at the root of the repository. A missing or invalid file has none.
    pub(super) async fn read_config(&self, file: &str) -> BTreeMap<String, String> {
        let blob = format!("--blob={}:{file}", self.commit.id);
        let listed = self
            .workspace
            .run_local(&["config", "--no-includes", "-z", "--list", &blob])
            .await;
        String::from_utf8_lossy(&listed.unwrap_or_default())
            .split_terminator('\0')
            .filter_map(|setting| setting.split_once('\n'))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    /// Returns the paths that differ from commit `base`, relative to the root of the repository. A renamed file is
    /// listed under both names.
    ///
    /// Returns `None` if they cannot be determined, for example after a force-push has removed `base`. Any path may
    /// have changed in that case.
    pub async fn changed_paths(&self, base: &str) -> Option<Vec<String>> {
        if !is_commit_id(base) {
            return None;
        }
        fetch_shallow(&self.workspace, base).await.ok()?;
        let output = self
            .workspace
            .run_local(&[
                "diff-tree",
                "-r",
                "-z",
                "--name-only",
                "--no-renames",
                base,
                &self.commit.id,
            ])
            .await
            .ok()?;
        Some(
            String::from_utf8_lossy(&output)
                .split_terminator('\0')
                .map(str::to_owned)
                .collect(),
        )
    }
}

async fn fetch_shallow(workspace: &Workspace, revision: &str) -> Result<(), GitError> {
    let args = [
        "fetch",
        "--quiet",
        "--depth=1",
        "--no-tags",
        "--no-recurse-submodules",
        "--",
        workspace.url.as_str(),
        revision,
    ];
    workspace.run_remote(&args, FETCH_TIMEOUT).await.map(drop)
}

async fn read_commit(workspace: &Workspace) -> Result<FetchedCommit, GitError> {
    let output = workspace
        .run_local(&[
            "log",
            "-1",
            "--format=%H%x00%an%x00%s",
            "FETCH_HEAD^{commit}",
            "--",
        ])
        .await?;
    let output = String::from_utf8_lossy(&output);
    let mut fields = output
        .splitn(3, '\0')
        .map(|field| one_line(field.trim(), TEXT_MAX));
    match (fields.next(), fields.next(), fields.next()) {
        (Some(id), Some(author), Some(subject)) if is_commit_id(&id) => Ok(FetchedCommit {
            id,
            author,
            subject,
        }),
        _ => Err(GitError::Invalid(
            "the ref does not point to a commit".into(),
        )),
    }
}

fn normalize_directory(directory: &str) -> Result<String, GitError> {
    let parts: Vec<&str> = directory
        .split('/')
        .filter(|part| !matches!(*part, "" | "."))
        .collect();
    if parts.contains(&"..") || directory.contains(char::is_control) {
        return Err(GitError::Invalid(format!(
            "directory {directory:?} must be a path inside the repository"
        )));
    }
    Ok(parts.join("/"))
}

/// Checks the output of `git ls-tree -r -t -l -z` against the limits. A small download can describe a huge tree.
fn check_tree(listing: &str) -> Result<TreeSummary, GitError> {
    let too_large = |limit: String| {
        GitError::Invalid(format!(
            "the source has more than {limit}; connect a subdirectory, or deploy with `optimus deploy`"
        ))
    };
    let mut summary = TreeSummary::default();
    for (index, (fields, path)) in listing
        .split_terminator('\0')
        .filter_map(|entry| entry.split_once('\t'))
        .enumerate()
    {
        let mut fields = fields.split_whitespace();
        let mode = fields.next().unwrap_or_default();
        let object = fields.nth(1).unwrap_or_default();
        let size = fields.next().and_then(|size| size.parse::<u64>().ok());
        summary.bytes = summary.bytes.saturating_add(size.unwrap_or(0));
        if index >= ENTRIES_MAX {
            return Err(too_large(format!("{ENTRIES_MAX} files")));
        }
        if summary.bytes > UPLOADED_MAX.0 {
            return Err(too_large(UPLOADED_MAX.human()));
        }
        // Packing reads the ignore files, and would follow a link to a file of the server.
        let is_read = path == PROJECT_FILE
            || matches!(
                path.rsplit('/').next(),
                Some(".gitignore" | ".optimusignore")
            );
        if is_read && mode == SYMLINK_MODE {
            return Err(GitError::Invalid(format!(
                "{} is a symlink; replace it with a regular file",
                one_line(path, TEXT_MAX)
            )));
        }
        if path == PROJECT_FILE {
            if size.is_none_or(|size| size > PROJECT_FILE_MAX.0) {
                return Err(GitError::Invalid(format!(
                    "{PROJECT_FILE} must be a file of at most {}",
                    PROJECT_FILE_MAX.human()
                )));
            }
            summary.has_project_file = true;
        }
        summary.entries += 1;
        if mode == SUBMODULE_MODE {
            summary
                .submodules
                .push((path.to_owned(), object.to_owned()));
        } else if mode != SYMLINK_MODE && size.is_some_and(|size| POINTER_SIZES.contains(&size)) {
            summary.small_files.push(path.to_owned());
        }
    }
    Ok(summary)
}
