//! Discovers this node's toolchains and their versions.
//!
//! A program counts only if workloads can reach it, so one below root's home does not. A version manager's shim (mise,
//! asdf, rustup) is resolved to the real program, because it would not work for another user. Versions are read from
//! files where possible, and otherwise from the program with a timeout: starting a JVM on every node just for a version
//! number is not worth it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use optimus_common::spec::build::{BuildPlan, Tool};
use tokio::process::Command;

/// Default `PATH` of workloads and builds, and the first place where toolchains are searched for.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Timeout for one program to print its version.
///
/// The first run loads it from disk, possibly on a busy host that has just booted. A program that times out is not
/// counted, and builds that need it cannot be placed until the next discovery, an hour later.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a reported version.
const VERSION_MAX: usize = 32;

/// A toolchain of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Toolchain {
    pub version: String,
    /// The directory that holds its programs.
    pub dir: PathBuf,
}

/// Toolchains by their names in a plan's `tools`.
pub type Toolchains = BTreeMap<&'static str, Toolchain>;

/// How to find a toolchain's version.
enum VersionSource {
    /// Run the program with these arguments.
    Command(&'static [&'static str]),
    /// Read `package.json` of the program's package.
    Package,
    /// Read a file beside its `bin`. The fields are the file name and the prefix of the version line.
    File(&'static str, &'static str),
    /// Take the highest version among the names in a directory beside the program. If there is none, run the program.
    Newest(&'static str),
}

/// The known toolchains, as name in a plan, program and version source.
const KNOWN_TOOLCHAINS: [(&str, &str, VersionSource); 20] = [
    ("python", "python3", VersionSource::Command(&["--version"])),
    ("uv", "uv", VersionSource::Command(&["--version"])),
    ("poetry", "poetry", VersionSource::Command(&["--version"])),
    ("pdm", "pdm", VersionSource::Command(&["--version"])),
    ("pipenv", "pipenv", VersionSource::Command(&["--version"])),
    ("node", "node", VersionSource::Command(&["--version"])),
    ("npm", "npm", VersionSource::Package),
    ("pnpm", "pnpm", VersionSource::Package),
    ("yarn", "yarn", VersionSource::Package),
    ("bun", "bun", VersionSource::Command(&["--version"])),
    ("go", "go", VersionSource::File("VERSION", "go")),
    ("cargo", "cargo", VersionSource::Command(&["--version"])),
    ("java", "java", VersionSource::File("release", "JAVA_VERSION=")),
    ("mvn", "mvn", VersionSource::Newest("../lib")),
    ("gradle", "gradle", VersionSource::Newest("../lib")),
    ("dotnet", "dotnet", VersionSource::Newest("sdk")),
    ("docker", "docker", VersionSource::Command(&["--version"])),
    ("dockerd", "dockerd", VersionSource::Command(&["--version"])),
    ("bash", "bash", VersionSource::Command(&["--version"])),
    ("zsh", "zsh", VersionSource::Command(&["--version"])),
];

/// Discovers all toolchains. Takes a second or two, plus the timeout for each program that hangs.
pub async fn find() -> Toolchains {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let mut dirs: Vec<PathBuf> = DEFAULT_PATH.split(':').map(PathBuf::from).collect();
    dirs.push("/usr/local/go/bin".into());
    dirs.push("/usr/lib/dotnet".into());
    dirs.push("/usr/share/dotnet".into());
    for shims in ["/usr/local/share/mise/shims", "/opt/mise/shims", "/opt/asdf/shims"] {
        dirs.push(shims.into());
    }
    for relative in [".local/share/mise/shims", ".asdf/shims", ".cargo/bin", ".local/bin"] {
        dirs.extend(home.as_ref().map(|home| home.join(relative)));
    }
    let require_world_access = rustix::process::geteuid().is_root();
    let found = find_in(&dirs, require_world_access).await;
    *DISCOVERED.lock().unwrap_or_else(PoisonError::into_inner) = found.clone();
    found
}

/// The result of the last discovery. It is global, because it describes the host.
static DISCOVERED: Mutex<Toolchains> = Mutex::new(Toolchains::new());

fn toolchains_for(plan: &BuildPlan) -> Vec<(&Tool, Toolchain)> {
    let discovered = DISCOVERED.lock().unwrap_or_else(PoisonError::into_inner);
    plan.tools.iter().filter_map(|tool| Some((tool, discovered.get(tool.name.as_str())?.clone()))).collect()
}

/// Returns `PATH` for a plan whose source is in `dir`: its own programs, then its tools, then `usual`.
pub fn path(plan: &BuildPlan, dir: &Path, usual: &str) -> String {
    let own = plan.path.iter().map(|relative| dir.join(relative));
    // Skip directories that are already in `usual`. Moving them forward would also promote unrelated programs.
    let tools = toolchains_for(plan).into_iter().map(|(_, tool)| tool.dir);
    let tools = tools.filter(|dir| !usual.split(':').any(|entry| Path::new(entry) == dir));
    let first: Vec<String> = own.chain(tools).map(|dir| dir.display().to_string()).collect();
    first.iter().map(String::as_str).chain([usual]).collect::<Vec<_>>().join(":")
}

/// Returns the local versions of a plan's tools as one string.
pub fn versions(plan: &BuildPlan) -> String {
    toolchains_for(plan).iter().map(|(tool, local)| format!("{} {}\n", tool.name, local.version)).collect()
}

async fn find_in(dirs: &[PathBuf], require_world_access: bool) -> Toolchains {
    let mut found = Toolchains::new();
    for (name, program, version) in &KNOWN_TOOLCHAINS {
        for dir in dirs {
            let path = dir.join(program);
            if !is_program(&path) {
                continue;
            }
            let Some(path) = resolve_shim(&path, program).await.filter(|path| !require_world_access || reachable(path)) else { continue };
            let Some(dir) = path.parent().map(Path::to_owned) else { continue };
            match version_of(name, &path, version).await {
                Some(version) => {
                    found.insert(name, Toolchain { version, dir });
                    break;
                }
                None => tracing::debug!(path = %path.display(), "ignoring a toolchain that does not report its version"),
            }
        }
    }
    found
}

fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

/// Whether an unprivileged user can run the program, including traversing every directory on its path.
fn reachable(path: &Path) -> bool {
    let is_accessible =
        |path: &Path| path.ancestors().all(|part| fs::metadata(part).is_ok_and(|data| data.permissions().mode() & 0o001 != 0));
    is_accessible(path) && fs::canonicalize(path).is_ok_and(|real| is_accessible(&real))
}

/// Resolves a version manager's shim to the real program. Any other path is returned unchanged.
async fn resolve_shim(path: &Path, program: &str) -> Option<PathBuf> {
    let dir = path.parent()?;
    let manager = match fs::canonicalize(path).ok()?.file_name()?.to_str()? {
        "rustup" => dir.join("rustup"),
        "mise" => fs::canonicalize(path).ok()?,
        _ if dir.ends_with("asdf/shims") || dir.ends_with(".asdf/shims") => dir.parent()?.join("bin/asdf"),
        _ => return Some(path.to_owned()),
    };
    let output = program_output(&manager, &["which", program]).await?;
    Some(PathBuf::from(output.lines().next()?.trim())).filter(|path| path.is_absolute() && is_program(path))
}

async fn version_of(name: &str, path: &Path, version: &VersionSource) -> Option<String> {
    let real = fs::canonicalize(path).ok()?;
    let dir = real.parent()?;
    let text = match version {
        VersionSource::Command(arguments) => program_output(path, arguments).await?,
        VersionSource::Package => {
            let of_package = |dir: &Path| {
                let json: serde_json::Value = serde_json::from_slice(&fs::read(dir.join("package.json")).ok()?).ok()?;
                (json.get("name")?.as_str()? == name).then(|| json.get("version")?.as_str().map(str::to_owned))?
            };
            match dir.ancestors().take(4).find_map(of_package) {
                Some(version) => version,
                None => program_output(path, &["--version"]).await?,
            }
        }
        VersionSource::File(file, prefix) => {
            let text = fs::read_to_string(dir.parent()?.join(file)).ok()?;
            text.lines().find_map(|line| line.strip_prefix(prefix))?.to_owned()
        }
        VersionSource::Newest(subdir) => {
            // A name such as `8.0.404` or `gradle-core-8.10.jar`. A symlink may hide the number.
            let own = |entry: std::io::Result<fs::DirEntry>| {
                let path = fs::canonicalize(entry.ok()?.path()).ok()?;
                let name = path.file_name()?.to_str()?;
                // The directory holds many other libraries besides the core one.
                let own = match *subdir {
                    "../lib" => ["gradle-core-", "maven-core-", "maven3-core-"].into_iter().find_map(|core| name.strip_prefix(core))?,
                    _ => name,
                };
                own.starts_with(|c: char| c.is_ascii_digit()).then(|| parse_version(own))?
            };
            let parts = |version: &String| version.split('.').map(|part| part.parse().unwrap_or(0)).collect::<Vec<u64>>();
            match fs::read_dir(dir.join(subdir)).ok().and_then(|names| names.filter_map(own).max_by_key(parts)) {
                Some(version) => version,
                None => program_output(path, &["--version"]).await?,
            }
        }
    };
    parse_version(&text)
}

/// Extracts the first version from text such as `Python 3.11.7`.
fn parse_version(text: &str) -> Option<String> {
    let in_word = |at: usize| text[..at].ends_with(|c: char| c.is_ascii_alphabetic() && c != 'v');
    let start = text.char_indices().find(|(at, c)| c.is_ascii_digit() && !in_word(*at))?.0;
    let version: String = text[start..].chars().take_while(|c| c.is_ascii_digit() || *c == '.').take(VERSION_MAX).collect();
    Some(version.trim_end_matches('.').to_owned())
}

/// Runs a program with a clean environment, outside any project directory, and returns its stdout.
async fn program_output(program: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .env("PATH", DEFAULT_PATH)
        .current_dir("/")
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    if let Some(home) = std::env::var_os("HOME") {
        command.env("HOME", home);
    }
    let output = tokio::time::timeout(VERSION_TIMEOUT, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn program(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        crate::testing::wait_until_executable(path);
    }

    #[tokio::test]
    async fn toolchains_are_found_with_their_versions() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let bin = dir.path().join("bin");
        program(&bin.join("python3"), "#!/bin/sh\necho Python 3.11.7\n");
        program(&bin.join("cargo"), "#!/bin/sh\nexit 1\n");
        program(&dir.path().join("jdk/bin/java"), "");
        fs::write(dir.path().join("jdk/release"), "IMPLEMENTOR=\"x\"\nJAVA_VERSION=\"17.0.9\"\n").unwrap();
        std::os::unix::fs::symlink("../jdk/bin/java", bin.join("java")).unwrap();
        program(&dir.path().join("npm/bin/npm-cli.js"), "");
        fs::write(dir.path().join("npm/package.json"), "{\"name\": \"npm\", \"version\": \"10.2.4\"}").unwrap();
        std::os::unix::fs::symlink("../npm/bin/npm-cli.js", bin.join("npm")).unwrap();
        fs::create_dir_all(bin.join("sdk/8.0.404")).unwrap();
        fs::create_dir_all(bin.join("sdk/10.0.100")).unwrap();
        program(&bin.join("dotnet"), "");

        let found = find_in(&[dir.path().join("none"), bin.clone()], true).await;
        let versions_found: Vec<String> = found.iter().map(|(name, t)| format!("{name} {}", t.version)).collect();
        assert_eq!(versions_found, ["dotnet 10.0.100", "java 17.0.9", "npm 10.2.4", "python 3.11.7"]);

        // A toolchain in a directory that other users cannot enter is ignored.
        fs::set_permissions(&bin, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(find_in(&[bin], true).await, Toolchains::new());
    }

    #[tokio::test]
    async fn version_manager_shims_are_resolved() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let real = dir.path().join("real");
        let which = format!("#!/bin/sh\n[ \"$1\" = which ] && echo {}/$2\n", real.display());
        for (name, output) in [("node", "v20.11.1"), ("python3", "Python 3.12.1"), ("cargo", "cargo 1.85.0")] {
            program(&real.join(name), &format!("#!/bin/sh\necho {output}\n"));
        }
        let (mise, asdf, rustup) = (dir.path().join("mise/shims"), dir.path().join("asdf/shims"), dir.path().join("cargo"));
        program(&dir.path().join("mise/bin/mise"), &which);
        fs::create_dir(&mise).unwrap();
        std::os::unix::fs::symlink("../bin/mise", mise.join("node")).unwrap();
        program(&asdf.join("python3"), "#!/bin/sh\nexit 1\n");
        program(&dir.path().join("asdf/bin/asdf"), &which);
        program(&rustup.join("rustup"), &which);
        std::os::unix::fs::symlink("rustup", rustup.join("cargo")).unwrap();

        let found = find_in(&[mise, asdf, rustup], true).await;
        let versions_found: Vec<String> = found.iter().map(|(name, t)| format!("{name} {}", t.version)).collect();
        assert_eq!(versions_found, ["cargo 1.85.0", "node 20.11.1", "python 3.12.1"]);
        assert!(found.values().all(|tool| tool.dir == real), "shims must resolve to the real program");
    }

    #[test]
    fn version_is_parsed_from_program_output() {
        for (text, version) in [
            ("Python 3.11.7", "3.11.7"),
            ("v20.11.1\n", "20.11.1"),
            ("cargo 1.95.0 (abc 2026-01-01)", "1.95.0"),
            ("Docker version 24.0.5, build x", "24.0.5"),
            ("\"17.0.9\"", "17.0.9"),
            ("1.22.1", "1.22.1"),
            ("Apache Maven 3.8.7 (b89d)", "3.8.7"),
        ] {
            assert_eq!(parse_version(text).as_deref(), Some(version), "{text}");
        }
    }
}
