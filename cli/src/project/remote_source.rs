//! Sources for `optimus deploy` other than a local directory: a git repository or a container image.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use optimus_common::Name;
use optimus_common::spec::ParsedProject;
use optimus_host::tree::Temporary;

use crate::project::{ComposeArgs, ProjectFile, project_name_from_dir};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;
use crate::ui::wait::WaitNotice;

/// Transports that git may use. The others can run programs named in the URL.
const PROTOCOLS: &str = "file:git:http:https:ssh";
/// Makes git abort a transfer that stays below 1000 bytes per second for 60 seconds.
const LOW_SPEED_OPTIONS: [&str; 4] = [
    "-c",
    "http.lowSpeedLimit=1000",
    "-c",
    "http.lowSpeedTime=60",
];
/// Label that records the commit a workload was deployed from.
const COMMIT_LABEL: &str = "commit";

#[derive(Debug, Default, clap::Args)]
pub struct RemoteSourceArgs {
    /// Deploy from this git repository; DIR is then a directory in it
    #[arg(long, value_name = "URL", conflicts_with_all = ["image", "plan", "resume"])]
    git: Option<String>,
    /// Branch, tag or commit to deploy [default: the repository's default branch]
    #[arg(long = "ref", value_name = "REF", requires = "git")]
    reference: Option<String>,
    /// Deploy this image, without a project file
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["path", "plan", "resume"])]
    image: Option<String>,
    /// Name of the workload [default: the image name]
    #[arg(long, value_name = "NAME", requires = "image")]
    name: Option<Name>,
    /// Port that the container listens on
    #[arg(long, value_name = "PORT", requires = "image")]
    port: Option<u16>,
    /// Number of replicas
    #[arg(long, value_name = "N", requires = "image")]
    replicas: Option<u32>,
}

/// A project file that was checked out from git or generated for an image.
pub struct RemoteSource {
    pub source: ProjectFile,
    commit: Option<String>,
    /// Deleted on drop, so the sources must be uploaded before then.
    _checkout: Option<Temporary>,
}

impl RemoteSourceArgs {
    /// Returns the image that is deployed without a project file, if any.
    pub fn image(&self) -> Option<&str> {
        self.image.as_deref()
    }

    /// Fetches or generates the requested source. Returns `None` for a local directory. `project` supplies the default
    /// project of an image, if there is one.
    ///
    /// # Errors
    /// Fails if the repository cannot be fetched, or no workload name can be derived from the image.
    pub fn open(
        &self,
        path: &Path,
        flags: &ComposeArgs,
        project: impl FnOnce() -> Option<Name>,
        terminal: &Terminal,
    ) -> Result<Option<RemoteSource>, Failure> {
        match (&self.git, &self.image) {
            (Some(url), _) => {
                checkout(url, self.reference.as_deref(), path, flags, terminal).map(Some)
            }
            (_, Some(image)) => {
                let name = match &self.name {
                    Some(name) => name.clone(),
                    None => name_from_image(image).ok_or_else(|| {
                        Failure::usage(format!(
                            "cannot derive a workload name from `{}`",
                            escape_control(image)
                        ))
                        .hint("specify a name, such as --name web")
                    })?,
                };
                let project = project().unwrap_or_else(|| name.clone());
                let text = project_file_for_image(image, &name, &project, self.port, self.replicas);
                let base_dir = std::env::current_dir().unwrap_or_else(|_| "/".into());
                let source = ProjectFile::new(
                    format!("the project generated for {}", escape_control(image)),
                    text,
                    base_dir,
                );
                Ok(Some(RemoteSource {
                    source,
                    commit: None,
                    _checkout: None,
                }))
            }
            _ => Ok(None),
        }
    }
}

impl RemoteSource {
    /// Adds the commit label to each workload that does not already set it.
    pub fn add_commit_label(&self, parsed: &mut ParsedProject) {
        let Some(commit) = &self.commit else { return };
        for spec in parsed.spec.workloads.values_mut() {
            spec.labels
                .entry(COMMIT_LABEL.to_owned())
                .or_insert_with(|| commit.clone());
        }
    }
}

/// Derives a workload name from an image: `registry:5000/team/My_App:1.2` becomes `my-app`.
fn name_from_image(image: &str) -> Option<Name> {
    let last = image.split('@').next()?.rsplit('/').next()?;
    project_name_from_dir(&Path::new("/").join(last.split(':').next()?))
}

/// Generates the project file that is equivalent to the image flags.
fn project_file_for_image(
    image: &str,
    name: &Name,
    project: &Name,
    port: Option<u16>,
    replicas: Option<u32>,
) -> String {
    let mut text = format!(
        "project = \"{project}\"\nname = \"{name}\"\nimage = {}\ncpu = \"auto\"\n",
        toml::Value::from(image)
    );
    if let Some(port) = port {
        let _ = write!(
            text,
            "port = \"auto\"\ncontainer = {{ ports = {{ http = {port} }} }}\n"
        );
    }
    if let Some(replicas) = replicas {
        let _ = writeln!(text, "replicas = {replicas}");
    }
    text
}

/// Returns whether `text` is safe to pass to git as a ref.
fn is_safe_ref(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    !text.is_empty()
        && text.len() <= 256
        && !text.starts_with('-')
        && !text.contains("..")
        && text.chars().all(is_allowed)
}

/// Returns the URL without its credentials, for display.
fn display_url(url: &str) -> String {
    let stripped = match url.split_once("://") {
        Some((scheme, rest)) => {
            let authority = rest.split('/').next().unwrap_or_default();
            format!(
                "{scheme}://{}",
                &rest[authority.rfind('@').map_or(0, |at| at + 1)..]
            )
        }
        None => url.to_owned(),
    };
    escape_control(&stripped)
}

fn checkout(
    url: &str,
    reference: Option<&str>,
    path: &Path,
    flags: &ComposeArgs,
    terminal: &Terminal,
) -> Result<RemoteSource, Failure> {
    let public_url = display_url(url);
    let headline = format!("cannot deploy from {public_url}");
    let failed = |cause: String| Failure::new(Exit::Failed, &headline).because(cause);
    if url.is_empty() || url.starts_with('-') {
        return Err(Failure::usage(headline).because("invalid repository URL"));
    }
    let reference = reference.unwrap_or("HEAD");
    if !is_safe_ref(reference) {
        return Err(Failure::usage(headline).because(format!(
            "`{}` is not a valid branch, tag or commit",
            escape_control(reference)
        )));
    }
    if path.is_absolute()
        || path
            .components()
            .any(|part| part == std::path::Component::ParentDir)
    {
        return Err(Failure::usage(headline).because(format!(
            "{} is not a directory inside the repository",
            path.display()
        )));
    }
    let temp_dir = tempfile::tempdir().map_err(|error| failed(error.to_string()))?;
    let temp_dir = Temporary(temp_dir.keep());
    // Name the directory after the repository, because it determines the default project name.
    let folder = url
        .trim_end_matches('/')
        .rsplit(['/', ':'])
        .next()
        .unwrap_or_default()
        .trim_end_matches(".git");
    let dir = temp_dir.path().join(if is_safe_ref(folder) {
        folder
    } else {
        "source"
    });
    std::fs::create_dir(&dir).map_err(|error| failed(error.to_string()))?;
    // A local repository path is relative to the user's working directory.
    let url = if url.contains(':') {
        url.into()
    } else {
        std::path::absolute(url)
            .map_err(|e| failed(e.to_string()))?
            .into_os_string()
    };
    let notice = RefCell::new(WaitNotice::start());
    let waiting = format!("waiting for git to fetch {public_url}");
    let git = |args: &[&std::ffi::OsStr]| {
        let mut command = Command::new("git");
        command
            .current_dir(&dir)
            .args(LOW_SPEED_OPTIONS)
            .args(args)
            .env("GIT_ALLOW_PROTOCOL", PROTOCOLS)
            .env_remove("GIT_DIR")
            .env_remove("GIT_WORK_TREE");
        if !terminal.stdin_tty {
            command.env("GIT_TERMINAL_PROMPT", "0").stdin(Stdio::null());
        }
        let result = notice
            .borrow_mut()
            .during_blocking(&waiting, || command.stderr(Stdio::piped()).output())
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::NotFound => {
                    failed("git is not installed".into()).hint("install it: apt install git")
                }
                _ => failed(error.to_string()),
            })?;
        if !result.status.success() {
            let stderr = String::from_utf8_lossy(&result.stderr);
            let stderr: Vec<String> = stderr
                .lines()
                .rev()
                .filter(|line| !line.trim().is_empty())
                .take(3)
                .map(escape_control)
                .collect();
            return Err(failed(
                stderr.into_iter().rev().collect::<Vec<_>>().join("; "),
            ));
        }
        Ok(String::from_utf8_lossy(&result.stdout).trim().to_owned())
    };
    let os_args = |os_args: &[&'static str]| {
        os_args
            .iter()
            .map(|word| std::ffi::OsStr::new(*word))
            .collect::<Vec<_>>()
    };
    git(&os_args(&["init", "--quiet", "--template="]))?;
    let fetch = |depth: &[&'static str], reference: &str| {
        let mut args = os_args(&["fetch", "--quiet", "--no-tags"]);
        args.extend(os_args(depth));
        args.extend([
            std::ffi::OsStr::new("--"),
            url.as_os_str(),
            std::ffi::OsStr::new(reference),
        ]);
        git(&args)
    };
    let mut revision = "FETCH_HEAD";
    if let Err(failure) = fetch(&["--depth=1"], reference) {
        // Some servers refuse a shallow fetch of a commit, so fetch the full history.
        let is_commit =
            (7..=64).contains(&reference.len()) && reference.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_commit || fetch(&[], "+refs/heads/*:refs/remotes/origin/*").is_err() {
            return Err(failure);
        }
        revision = reference;
    }
    git(&[
        os_args(&["checkout", "--quiet", "--detach"]),
        vec![std::ffi::OsStr::new(revision)],
    ]
    .concat())?;
    if dir.join(".gitmodules").exists() {
        git(&os_args(&[
            "submodule",
            "--quiet",
            "update",
            "--init",
            "--recursive",
            "--depth=1",
        ]))?;
    }
    let commit = git(&os_args(&["rev-parse", "HEAD"]))?;
    terminal.note(&format!(
        "{public_url} at {}",
        &commit[..commit.len().min(12)]
    ));
    let mut source = ProjectFile::read_in_repository(&dir, path, flags)?;
    let relative_name = source.display_name.replace(&dir.display().to_string(), "");
    source.display_name = format!(
        "{public_url}{}",
        if relative_name.starts_with('/') {
            relative_name
        } else {
            format!(": {relative_name}")
        }
    );
    Ok(RemoteSource {
        source,
        commit: Some(commit),
        _checkout: Some(temp_dir),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn image_yields_a_workload_name_and_project_file() {
        for (image, name) in [
            ("nginx", Some("nginx")),
            ("registry:5000/team/My_App:1.2", Some("my-app")),
            ("app@sha256:00ff", Some("app")),
            ("2048", None),
        ] {
            assert_eq!(
                name_from_image(image).as_ref().map(Name::as_str),
                name,
                "{image}"
            );
        }
        let web = "web".parse().unwrap();
        let shop = "shop".parse().unwrap();
        let text = project_file_for_image("nginx:1", &web, &shop, Some(80), Some(2));
        let source = ProjectFile::new("x".into(), text, "/srv".into());
        let parsed = source.parse(None, None).unwrap();
        let spec = &parsed.spec.workloads[&web];
        assert_eq!(
            (parsed.spec.project, spec.replicas, spec.ports.len()),
            (shop, Some(2), 1)
        );
    }

    #[test]
    fn unsafe_refs_are_rejected_and_urls_hide_credentials() {
        for (text, is_safe) in [
            ("main", true),
            ("v1.2", true),
            ("feature/x-1", true),
            ("--upload-pack=x", false),
            ("a..b", false),
            ("a b", false),
        ] {
            assert_eq!(is_safe_ref(text), is_safe, "{text}");
        }
        assert_eq!(
            display_url("https://ana:s3cret@git.example/a.git"),
            "https://git.example/a.git"
        );
        assert_eq!(
            display_url("https://ana:p@ss@git.example/a@b"),
            "https://git.example/a@b"
        );
        assert_eq!(
            display_url("git@git.example:a.git"),
            "git@git.example:a.git"
        );
    }
}
