//! Downloads a toolchain with mise.
//!
//! mise runs as an unprivileged user, in an empty home directory and with its configuration files disabled. Its only
//! inputs from a project are a package's plain name and a version number that mise itself has listed.

use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use optimus_common::spec::build::toolchains::is_program;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

use super::config::ToolchainSection;
use super::error::{DownloadError, without_login};
use super::http::mirrored;
use super::{DEFAULT_PATH, cache, is_root, probe};

/// The user and group that run mise if the agent is root. It precedes the range of build users.
const FETCH_UID: u32 = 60_599;
/// Maximum size of the output that is kept from each stream.
const OUTPUT_MAX: u64 = 1 << 20;
/// Maximum length of mise's message in an error.
const MESSAGE_MAX: usize = 400;
/// Maximum time for listing a source's releases, so that a blocked site leaves time for the next source.
const LIST_TIMEOUT: Duration = Duration::from_secs(90);
/// Variables of the agent that mise needs to reach the network.
const INHERITED: [&str; 8] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];
const DEFAULTS: [(&str, &str); 10] = [
    ("PATH", DEFAULT_PATH),
    ("CI", "1"),
    ("NO_COLOR", "1"),
    ("MISE_YES", "1"),
    // The conda backend is experimental in some releases of mise.
    ("MISE_EXPERIMENTAL", "1"),
    ("MISE_USE_VERSIONS_HOST_TRACK", "0"),
    // Compiling takes longer than the deadline allows, and needs packages that most nodes lack.
    ("MISE_NODE_COMPILE", "0"),
    ("MISE_PYTHON_COMPILE", "0"),
    ("MISE_RUBY_COMPILE", "0"),
    // OpenJDK's own builds get updates for only six months, even those of long-term versions.
    ("MISE_JAVA_SHORTHAND_VENDOR", "temurin"),
];

/// Without these, mise lists only the newest 100 builds of Ruby. They would make Go's listing use GitHub's rate-limited API.
const ALL_RUBIES: [(&str, &str); 2] = [
    ("MISE_LIST_ALL_VERSIONS", "1"),
    // The default of 20 seconds covers the whole listing, which has many pages.
    ("MISE_FETCH_REMOTE_VERSIONS_TIMEOUT", "80s"),
];
/// The git repositories from which mise lists releases, by setting. It applies no mirror to them itself.
const REPOSITORIES: [(&str, &str); 2] = [
    ("MISE_GO_REPO", "https://github.com/golang/go"),
    (
        "MISE_RUBY_BUILD_REPO",
        "https://github.com/rbenv/ruby-build.git",
    ),
];

/// Returns the mise program, if there is one that its user can run.
pub fn find(settings: &ToolchainSection) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".local/bin"));
    let dirs = std::env::split_paths(DEFAULT_PATH)
        .chain(std::env::split_paths(&path))
        .chain(in_home);
    let candidates: Vec<PathBuf> = settings.mise.clone().map_or_else(
        || dirs.map(|dir| dir.join("mise")).collect(),
        |mise| vec![mise],
    );
    candidates.into_iter().find(|mise| {
        mise.is_absolute() && probe::is_program(mise) && (!is_root() || probe::reachable(mise))
    })
}

/// The mise commands of one download.
pub struct Mise<'a> {
    pub program: &'a Path,
    pub settings: &'a ToolchainSection,
    pub backend: &'a str,
    /// The name of the backend's source, for messages.
    pub site: &'a str,
    /// An empty directory from [`make_writable`].
    pub home: &'a Path,
}

impl Mise<'_> {
    /// Returns the names of the source's releases, one on each line.
    pub async fn list(&self) -> Result<String, DownloadError> {
        let (arguments, data) = (["ls-remote", self.backend], self.home.join("data"));
        let listed = tokio::time::timeout(LIST_TIMEOUT, self.run(&arguments, &data)).await;
        let listed =
            listed.unwrap_or_else(|_| Err(self.failure("the connection timed out".into())))?;
        match (listed.trim().is_empty(), self.is_conda()) {
            (false, _) => Ok(listed),
            (true, true) => Err(DownloadError::NoPackage {
                site: self.site.into(),
            }),
            (true, false) => Err(self.failure("it lists no releases".into())),
        }
    }

    /// Installs a release into `data`, an empty directory from [`make_writable`]. Returns the path of the tool's program.
    pub async fn install(
        &self,
        tool: &str,
        release: &str,
        data: &Path,
    ) -> Result<PathBuf, DownloadError> {
        let release = format!("{}@{release}", self.backend);
        self.run(&["install", &release], data).await?;
        let prefix = PathBuf::from(self.run(&["where", &release], data).await?.trim());
        let own_dirs = self.run(&["bin-paths", &release], data).await?;
        let own_dirs: Vec<&Path> = own_dirs.lines().map(Path::new).collect();
        let is_installed = |path: &PathBuf| path.starts_with(data) && probe::is_program(path);
        let program = if is_program(tool) {
            // `bin` also has the programs of a package's dependencies, which must not hide the host's.
            let all = own_dirs.iter().flat_map(|dir| cache::children(dir));
            all.filter(is_installed)
                .max_by_key(|path| path.ends_with(tool))
                .ok_or_else(|| DownloadError::NoProgram("programs".into()))?
        } else {
            let name = probe::program_of(tool).unwrap_or(tool);
            let usual = [prefix.join("bin"), prefix.join("lib").join(name)];
            let dirs = usual.iter().map(PathBuf::as_path).chain(own_dirs);
            dirs.map(|dir| dir.join(name))
                .find(is_installed)
                .ok_or_else(|| DownloadError::NoProgram(format!("program `{name}`")))?
        };
        if tool == "python" {
            self.compile_python_library(&program, data).await;
        }
        if self.is_conda() {
            self.adapt_conda_prefix(&prefix, data).await?;
        }
        Ok(program)
    }

    fn is_conda(&self) -> bool {
        self.backend.starts_with("conda:")
    }

    /// Deletes the archives, and makes the programs trust the host's certificate authorities instead of a list that is
    /// never updated. It runs as mise's user, who controls the directory.
    async fn adapt_conda_prefix(&self, prefix: &Path, data: &Path) -> Result<(), DownloadError> {
        let script = r#"rm -rf "$MISE_DATA_DIR/conda-packages"
            if [ -n "$2" ] && [ -e "$1/ssl/cacert.pem" ]; then ln -sf "$2" "$1/ssl/cacert.pem"; fi"#;
        let shell = Mise {
            program: Path::new("/bin/sh"),
            ..*self
        };
        let (prefix, authorities) = (
            prefix.to_string_lossy(),
            probe::host_authorities().unwrap_or_default(),
        );
        let arguments = ["-ec", script, "sh", &prefix, authorities];
        shell.run(&arguments, data).await.map(drop)
    }

    fn failure(&self, mut cause: String) -> DownloadError {
        // Without an address, the message would blame a site that was never asked.
        let mirrors: Vec<&str> = self.settings.mirrors.values().map(String::as_str).collect();
        if !mirrors.is_empty() && !cause.contains("://") {
            cause = format!("{cause} (mirrors: {})", without_login(&mirrors.join(", ")));
        }
        DownloadError::Mise {
            site: self.site.into(),
            cause,
        }
    }

    /// Compiles the standard library. A download may come without bytecode, and replicas cannot write to it.
    async fn compile_python_library(&self, python: &Path, data: &Path) {
        let script = "import compileall, re, sysconfig\n\
            compileall.compile_dir(sysconfig.get_path('stdlib'), rx=re.compile(r'/python3[^/]*/test/'), quiet=2)";
        let interpreter = Mise {
            program: python,
            ..*self
        };
        if let Err(error) = interpreter.run(&["-I", "-c", script], data).await {
            tracing::warn!(%error, "failed to compile Python's standard library");
        }
    }

    /// Runs mise and returns its standard output. Dropping the future kills mise and its children.
    async fn run(&self, arguments: &[&str], data: &Path) -> Result<String, DownloadError> {
        let mut command = Command::new(self.program);
        command
            .args(arguments)
            .current_dir(self.home)
            .env_clear()
            .envs(DEFAULTS);
        command.envs(
            INHERITED
                .into_iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        if !self.settings.mirrors.is_empty() {
            let replacements = serde_json::to_string(&self.settings.mirrors)
                .map_err(|error| self.failure(error.to_string()))?;
            command
                .env("MISE_URL_REPLACEMENTS", replacements)
                .env("MISE_USE_VERSIONS_HOST", "0")
                .envs(REPOSITORIES.map(|(name, url)| (name, mirrored(url, self.settings))));
        }
        if self.backend == "core:ruby" {
            command.envs(ALL_RUBIES);
        }
        command
            .envs(&self.settings.env)
            .env("MISE_NO_CONFIG", "1")
            .env("MISE_NO_HOOKS", "1");
        command
            .env("HOME", self.home)
            .env("TMPDIR", self.home)
            .env("MISE_DATA_DIR", data);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        if is_root() {
            command.uid(FETCH_UID).gid(FETCH_UID);
        }
        let failed = |error: io::Error| {
            self.failure(format!("failed to run {}: {error}", self.program.display()))
        };
        let mut child = command.spawn().map_err(failed)?;
        let group = KillGroupOnDrop(child.id().and_then(|id| Pid::from_raw(id as i32)));
        let (output, messages) = tokio::join!(
            read_bounded(child.stdout.take()),
            read_bounded(child.stderr.take())
        );
        let status = child.wait().await.map_err(failed)?;
        drop(group);
        match status.success() {
            true => Ok(output),
            false => Err(self.failure(cause(&messages))),
        }
    }
}

struct KillGroupOnDrop(Option<Pid>);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = rustix::process::kill_process_group(group, Signal::KILL); // the group is usually empty
        }
    }
}

/// Reads a stream to its end, and returns the first [`OUTPUT_MAX`] bytes.
async fn read_bounded(stream: Option<impl AsyncRead + Unpin>) -> String {
    let mut kept = Vec::new();
    if let Some(mut stream) = stream
        && (&mut stream)
            .take(OUTPUT_MAX)
            .read_to_end(&mut kept)
            .await
            .is_ok()
    {
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await; // the exit status reports any failure
    }
    String::from_utf8_lossy(&kept).into_owned()
}

/// Lets mise write to a directory. Blocking.
pub fn make_writable(dir: &Path) -> io::Result<()> {
    match is_root() {
        true => chown(dir, Some(FETCH_UID), Some(FETCH_UID)),
        false => Ok(()),
    }
}

/// Extracts the error from mise's messages: the line with the address, and the innermost cause.
pub(super) fn cause(messages: &str) -> String {
    let mut errors: Vec<&str> = messages
        .lines()
        .filter_map(|line| line.strip_prefix("mise ERROR "))
        .filter(|line| !line.starts_with("Run with") && !line.starts_with("Version:"))
        .collect();
    let last = errors
        .pop()
        .or(messages.lines().last())
        .unwrap_or("no output");
    let text = match errors.iter().find(|line| line.contains("://")) {
        Some(request) if !last.contains("://") => format!("{request}: {last}"),
        _ => last.to_owned(),
    };
    let text = without_login(&text);
    text.chars()
        .filter(|c| !c.is_control())
        .take(MESSAGE_MAX)
        .collect()
}
