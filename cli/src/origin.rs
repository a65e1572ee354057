//! Sources for `optimus deploy` other than a local directory: a git repository or a container image.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use optimus_common::Name;
use optimus_common::spec::Parsed;
use tempfile::TempDir;

use crate::error::{Exit, Failure, printable};
use crate::output::Terminal;
use crate::project::{Source, project_of_folder};

/// Transports that git may use. The others can run programs named in the URL.
const PROTOCOLS: &str = "file:git:http:https:ssh";
/// Makes git abort a transfer that stays below 1000 bytes per second for 60 seconds.
const SLOWEST: [&str; 4] = ["-c", "http.lowSpeedLimit=1000", "-c", "http.lowSpeedTime=60"];
/// Label that records the commit a workload was deployed from.
const COMMIT: &str = "commit";

#[derive(Debug, Default, clap::Args)]
pub struct OriginArgs {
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
    copies: Option<u32>,
}

/// A project file that was checked out from git or generated for an image.
pub struct Origin {
    pub source: Source,
    commit: Option<String>,
    /// Deleted on drop, so the sources must be uploaded before then.
    _checkout: Option<TempDir>,
}

impl OriginArgs {
    /// Fetches or generates the requested source. Returns `None` for a local directory. `project` supplies the default
    /// project of an image, if there is one.
    ///
    /// # Errors
    /// Fails if the repository cannot be fetched, or no workload name can be derived from the image.
    pub fn open(&self, path: &Path, project: impl FnOnce() -> Option<Name>, terminal: &Terminal) -> Result<Option<Origin>, Failure> {
        match (&self.git, &self.image) {
            (Some(url), _) => checkout(url, self.reference.as_deref(), path, terminal).map(Some),
            (_, Some(image)) => {
                let name = match &self.name {
                    Some(name) => name.clone(),
                    None => name_of(image).ok_or_else(|| {
                        Failure::usage(format!("cannot name a workload after `{}`", printable(image))).hint("name it: --name web")
                    })?,
                };
                let project = project().unwrap_or_else(|| name.clone());
                let text = file_of(image, &name, &project, self.port, self.copies);
                let base_dir = std::env::current_dir().unwrap_or_else(|_| "/".into());
                let source = Source::of(format!("what was made of {}", printable(image)), text, base_dir);
                Ok(Some(Origin { source, commit: None, _checkout: None }))
            }
            _ => Ok(None),
        }
    }
}

impl Origin {
    /// Adds the commit label to each workload that does not already set it.
    pub fn label(&self, parsed: &mut Parsed) {
        let Some(commit) = &self.commit else { return };
        for spec in parsed.spec.workloads.values_mut() {
            spec.labels.entry(COMMIT.to_owned()).or_insert_with(|| commit.clone());
        }
    }
}

/// Derives a workload name from an image: `registry:5000/team/My_App:1.2` becomes `my-app`.
fn name_of(image: &str) -> Option<Name> {
    let last = image.split('@').next()?.rsplit('/').next()?;
    project_of_folder(&Path::new("/").join(last.split(':').next()?))
}

/// Generates the project file that is equivalent to the image flags.
fn file_of(image: &str, name: &Name, project: &Name, port: Option<u16>, copies: Option<u32>) -> String {
    let mut text = format!("project = \"{project}\"\nname = \"{name}\"\nimage = {}\n", toml::Value::from(image));
    if let Some(port) = port {
        let _ = write!(text, "port = \"auto\"\ncontainer = {{ ports = {{ http = {port} }} }}\n");
    }
    if let Some(copies) = copies {
        let _ = writeln!(text, "copies = {copies}");
    }
    text
}

/// Returns whether `text` is safe to pass to git as a ref.
fn is_reference(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    !text.is_empty() && text.len() <= 256 && !text.starts_with('-') && !text.contains("..") && text.chars().all(plain)
}

/// Returns the URL without its credentials, for display.
fn shown(url: &str) -> String {
    let plain = match url.split_once("://") {
        Some((scheme, rest)) if rest.split('/').next().is_some_and(|host| host.contains('@')) => {
            format!("{scheme}://{}", rest.split_once('@').map_or(rest, |(_, rest)| rest))
        }
        _ => url.to_owned(),
    };
    printable(&plain)
}

fn checkout(url: &str, reference: Option<&str>, path: &Path, terminal: &Terminal) -> Result<Origin, Failure> {
    let shown = shown(url);
    let what = format!("cannot deploy from {shown}");
    let failed = |why: String| Failure::new(Exit::Failed, &what).because(why);
    if url.is_empty() || url.starts_with('-') {
        return Err(Failure::usage(what).because("that is no address of a repository"));
    }
    let reference = reference.unwrap_or("HEAD");
    if !is_reference(reference) {
        return Err(Failure::usage(what).because(format!("`{}` is no branch, tag or commit", printable(reference))));
    }
    if path.is_absolute() || path.components().any(|part| part == std::path::Component::ParentDir) {
        return Err(Failure::usage(what).because(format!("{} is no directory in the repository", path.display())));
    }
    let above = tempfile::tempdir().map_err(|error| failed(error.to_string()))?;
    // Name the directory after the repository, because it determines the default project name.
    let folder = url.trim_end_matches('/').rsplit(['/', ':']).next().unwrap_or_default().trim_end_matches(".git");
    let dir = above.path().join(if is_reference(folder) { folder } else { "source" });
    std::fs::create_dir(&dir).map_err(|error| failed(error.to_string()))?;
    // A local repository path is relative to the user's working directory.
    let url = if url.contains(':') { url.into() } else { std::path::absolute(url).map_err(|e| failed(e.to_string()))?.into_os_string() };
    let git = |args: &[&std::ffi::OsStr]| {
        let mut command = Command::new("git");
        command
            .current_dir(&dir)
            .args(SLOWEST)
            .args(args)
            .env("GIT_ALLOW_PROTOCOL", PROTOCOLS)
            .env_remove("GIT_DIR")
            .env_remove("GIT_WORK_TREE");
        if !terminal.stdin_tty {
            command.env("GIT_TERMINAL_PROMPT", "0").stdin(Stdio::null());
        }
        let ran = command.stderr(Stdio::piped()).output().map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => failed("there is no `git` on this machine".into()).hint("install it: apt install git"),
            _ => failed(error.to_string()),
        })?;
        if !ran.status.success() {
            let said = String::from_utf8_lossy(&ran.stderr);
            let said: Vec<String> = said.lines().rev().filter(|line| !line.trim().is_empty()).take(3).map(printable).collect();
            return Err(failed(said.into_iter().rev().collect::<Vec<_>>().join("; ")));
        }
        Ok(String::from_utf8_lossy(&ran.stdout).trim().to_owned())
    };
    let words = |words: &[&'static str]| words.iter().map(|word| std::ffi::OsStr::new(*word)).collect::<Vec<_>>();
    git(&words(&["init", "--quiet", "--template="]))?;
    let fetch = |depth: &[&'static str], reference: &str| {
        let mut args = words(&["fetch", "--quiet", "--no-tags"]);
        args.extend(words(depth));
        args.extend([std::ffi::OsStr::new("--"), url.as_os_str(), std::ffi::OsStr::new(reference)]);
        git(&args)
    };
    let mut found = "FETCH_HEAD";
    if let Err(failure) = fetch(&["--depth=1"], reference) {
        // Some servers refuse a shallow fetch of a commit, so fetch the full history.
        let is_commit = (7..=64).contains(&reference.len()) && reference.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_commit || fetch(&[], "+refs/heads/*:refs/remotes/origin/*").is_err() {
            return Err(failure);
        }
        found = reference;
    }
    git(&[words(&["checkout", "--quiet", "--detach"]), vec![std::ffi::OsStr::new(found)]].concat())?;
    if dir.join(".gitmodules").exists() {
        git(&words(&["submodule", "--quiet", "update", "--init", "--recursive", "--depth=1"]))?;
    }
    let commit = git(&words(&["rev-parse", "HEAD"]))?;
    terminal.note(&format!("{shown} at {}", &commit[..commit.len().min(12)]));
    let mut source = Source::read(&dir.join(path))?;
    let inside = source.shown.replace(&dir.display().to_string(), "");
    source.shown = format!("{shown}{}", if inside.starts_with('/') { inside } else { format!(": {inside}") });
    Ok(Origin { source, commit: Some(commit), _checkout: Some(above) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_image_gives_its_workload_a_name_and_a_file() {
        for (image, name) in
            [("nginx", Some("nginx")), ("registry:5000/team/My_App:1.2", Some("my-app")), ("app@sha256:00ff", Some("app")), ("2048", None)]
        {
            assert_eq!(name_of(image).as_ref().map(Name::as_str), name, "{image}");
        }
        let (web, shop) = ("web".parse().unwrap(), "shop".parse().unwrap());
        let text = file_of("nginx:1", &web, &shop, Some(80), Some(2));
        let source = Source::of("x".into(), text, "/srv".into());
        let parsed = source.parse(None, None).unwrap();
        let spec = &parsed.spec.workloads[&web];
        assert_eq!((parsed.spec.project, spec.copies, spec.ports.len()), (shop, Some(2), 1));
    }

    #[test]
    fn what_git_would_take_for_something_else_is_no_reference() {
        for (text, good) in
            [("main", true), ("v1.2", true), ("feature/x-1", true), ("--upload-pack=x", false), ("a..b", false), ("a b", false)]
        {
            assert_eq!(is_reference(text), good, "{text}");
        }
        assert_eq!(shown("https://ana:s3cret@git.example/a.git"), "https://git.example/a.git");
        assert_eq!(shown("git@git.example:a.git"), "git@git.example:a.git");
    }
}
