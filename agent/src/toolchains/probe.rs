//! Determines whether a program is a usable toolchain, and which version it is.
//!
//! A program counts only if workloads can reach it, so one below root's home does not. A version manager's shim (mise,
//! asdf, rustup) is resolved to the real program, because it would not work for another user. Versions are read from
//! files where possible, and otherwise from the program with a timeout: starting a JVM on every node just for a version
//! number is not worth it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use optimus_common::spec::php_site::PHP_FPM;
use optimus_host::php::{FastCgiServer, PRINT_PROGRAM};
use tokio::process::Command;

use super::DEFAULT_PATH;

/// Timeout for one program to print its version.
///
/// The first run loads it from disk, possibly on a busy host that has just booted. A program that times out is not
/// counted, and builds that need it cannot be placed until the next discovery, an hour later.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a reported version.
pub const VERSION_MAX: usize = 32;

/// How to find a toolchain's version.
pub enum VersionSource {
    /// Run the program with these arguments.
    Command(&'static [&'static str]),
    /// Run the program with `--version`, and take the version after the first of these texts that it prints. A program
    /// that prints none is another product: Valkey also installs itself as `redis-server`.
    Banner(&'static [&'static str]),
    /// Read `package.json` of the program's package.
    Package,
    /// Read a file beside its `bin`. The fields are the file name and the prefix of the version line.
    File(&'static str, &'static str),
    /// Take the highest version among the names in a directory beside the program. If there is none, run the program.
    Newest(&'static str),
}

/// The known toolchains, as name in a plan, program and version source.
pub const KNOWN_TOOLCHAINS: [(&str, &str, VersionSource); 33] = [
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
    ("deno", "deno", VersionSource::Command(&["--version"])),
    ("ruby", "ruby", VersionSource::Command(&["--version"])),
    ("bundle", "bundle", VersionSource::Command(&["--version"])),
    ("php", "php", VersionSource::Command(&["--version"])),
    (
        "composer",
        "composer",
        VersionSource::Command(&["--version", "--no-interaction", "--no-plugins"]),
    ),
    ("go", "go", VersionSource::File("VERSION", "go")),
    ("cargo", "cargo", VersionSource::Command(&["--version"])),
    (
        "java",
        "java",
        VersionSource::File("release", "JAVA_VERSION="),
    ),
    ("mvn", "mvn", VersionSource::Newest("../lib")),
    ("gradle", "gradle", VersionSource::Newest("../lib")),
    ("dotnet", "dotnet", VersionSource::Newest("sdk")),
    ("docker", "docker", VersionSource::Command(&["--version"])),
    ("dockerd", "dockerd", VersionSource::Command(&["--version"])),
    ("bash", "bash", VersionSource::Command(&["--version"])),
    ("zsh", "zsh", VersionSource::Command(&["--version"])),
    ("ffmpeg", "ffmpeg", VersionSource::Command(&["-version"])),
    ("git", "git", VersionSource::Command(&["--version"])),
    (
        "imagemagick",
        "convert",
        VersionSource::Banner(&["ImageMagick "]),
    ),
    ("pandoc", "pandoc", VersionSource::Command(&["--version"])),
    (
        "postgres",
        "postgres",
        VersionSource::Banner(&["(PostgreSQL) "]),
    ),
    ("mariadb", "mariadbd", VersionSource::Banner(&[" Ver "])),
    // Valkey 7 does not print its name.
    (
        "valkey",
        "valkey-server",
        VersionSource::Banner(&["Valkey server v=", "Server v="]),
    ),
    (
        "redis",
        "redis-server",
        VersionSource::Banner(&["Redis server v="]),
    ),
];

/// Returns the name of a known tool's program.
pub fn program_of(tool: &str) -> Option<&'static str> {
    KNOWN_TOOLCHAINS
        .iter()
        .find(|(name, ..)| *name == tool)
        .map(|(_, program, _)| *program)
}

/// Returns the numbers of a version, for ordering.
pub fn version_parts(version: &str) -> Vec<u64> {
    version
        .split('.')
        .map(|part| part.parse().unwrap_or(0))
        .collect()
}

/// Reads the version of the npm package `name` that a program belongs to.
pub fn package_version(name: &str, program: &Path) -> Option<String> {
    let of_package = |dir: &Path| {
        let json: serde_json::Value =
            serde_json::from_slice(&fs::read(dir.join("package.json")).ok()?).ok()?;
        (json.get("name")?.as_str()? == name)
            .then(|| parse_version(json.get("version")?.as_str()?))?
    };
    // mise replaces the symlink to npm with a script.
    let beside = || {
        of_package(
            &program
                .parent()?
                .parent()?
                .join("lib/node_modules")
                .join(name),
        )
    };
    fs::canonicalize(program)
        .ok()?
        .ancestors()
        .skip(1)
        .take(4)
        .find_map(of_package)
        .or_else(beside)
}

/// Returns whether a host's runtime has the parts that builds need. Distributions package them separately.
pub async fn can_build(tool: &str, program: &Path) -> bool {
    let succeeds = async |arguments: &[&str]| program_output(program, arguments).await.is_some();
    let is_beside = |name: &str| {
        let real = fs::canonicalize(program).unwrap_or_else(|_| program.to_owned());
        is_program(&program.with_file_name(name)) || is_program(&real.with_file_name(name))
    };
    match tool {
        "python" => succeeds(&["-I", "-c", "import ensurepip, venv"]).await,
        "ruby" => {
            let has_headers = "exit File.exist?(RbConfig::CONFIG['rubyhdrdir'] + '/ruby.h')";
            succeeds(&["--disable-gems", "-rrbconfig", "-e", has_headers]).await
        }
        "java" => is_beside("javac"),
        "node" => {
            is_beside("npm")
                || std::env::split_paths(DEFAULT_PATH).any(|dir| is_program(&dir.join("npm")))
        }
        _ => true,
    }
}

/// Returns a PHP's extensions as Composer names them, separated by commas. Its FastCGI server counts as one.
pub async fn php_extensions(php: &Path) -> Option<String> {
    let output = program_output(php, &["-m"]).await?;
    let names = output
        .lines()
        .map(|line| line.trim().to_lowercase().replace(' ', "-"));
    let is_name = |name: &String| {
        !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
    };
    let mut names: std::collections::BTreeSet<String> = names.filter(is_name).collect();
    let program = program_output(php, &PRINT_PROGRAM).await?;
    let server = FastCgiServer::beside(Path::new(program.trim()));
    names.extend(server.map(|_| PHP_FPM.to_owned()));
    Some(Vec::from_iter(names).join(","))
}

/// Returns the file with the certificate authorities that the host trusts.
pub fn host_authorities() -> Option<&'static str> {
    let files = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/ca-bundle.pem",
    ];
    files.into_iter().find(|file| Path::new(file).exists())
}

pub fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

/// Whether an unprivileged user can run the program, including traversing every directory on its path.
pub fn reachable(path: &Path) -> bool {
    let is_accessible = |path: &Path| {
        path.ancestors()
            .all(|part| fs::metadata(part).is_ok_and(|data| data.permissions().mode() & 0o001 != 0))
    };
    is_accessible(path) && fs::canonicalize(path).is_ok_and(|real| is_accessible(&real))
}

/// Resolves a version manager's shim to the real program. Any other path is returned unchanged.
pub async fn resolve_shim(path: &Path, program: &str) -> Option<PathBuf> {
    let dir = path.parent()?;
    let manager = match fs::canonicalize(path).ok()?.file_name()?.to_str()? {
        "rustup" => dir.join("rustup"),
        "mise" => fs::canonicalize(path).ok()?,
        _ if dir.ends_with("asdf/shims") || dir.ends_with(".asdf/shims") => {
            dir.parent()?.join("bin/asdf")
        }
        _ => return Some(path.to_owned()),
    };
    let output = program_output(&manager, &["which", program]).await?;
    Some(PathBuf::from(output.lines().next()?.trim()))
        .filter(|path| path.is_absolute() && is_program(path))
}

pub async fn version_of(name: &str, path: &Path, version: &VersionSource) -> Option<String> {
    let real = fs::canonicalize(path).ok()?;
    let dir = real.parent()?;
    let text = match version {
        VersionSource::Command(arguments) => program_output(path, arguments).await?,
        VersionSource::Banner(prefixes) => {
            let output = program_output(path, &["--version"]).await?;
            let (_, version) = prefixes
                .iter()
                .find_map(|prefix| output.split_once(prefix))?;
            version.to_owned()
        }
        VersionSource::Package => match package_version(name, path) {
            Some(version) => version,
            None => program_output(path, &["--version"]).await?,
        },
        VersionSource::File(file, prefix) => {
            let text = fs::read_to_string(dir.parent()?.join(file)).ok()?;
            text.lines()
                .find_map(|line| line.strip_prefix(prefix))?
                .to_owned()
        }
        VersionSource::Newest(subdir) => {
            // A name such as `8.0.404` or `gradle-core-8.10.jar`. A symlink may hide the number.
            let own = |entry: std::io::Result<fs::DirEntry>| {
                let path = fs::canonicalize(entry.ok()?.path()).ok()?;
                let path = versioned_link_to(&path).unwrap_or(path);
                let name = path.file_name()?.to_str()?;
                // The directory holds many other libraries besides the core one.
                let own = match *subdir {
                    "../lib" => ["gradle-core-", "maven-core-", "maven3-core-"]
                        .into_iter()
                        .find_map(|core| name.strip_prefix(core))?,
                    _ => name,
                };
                own.starts_with(|c: char| c.is_ascii_digit())
                    .then(|| parse_version(own))?
            };
            match fs::read_dir(dir.join(subdir)).ok().and_then(|names| {
                names
                    .filter_map(own)
                    .max_by_key(|version| version_parts(version))
            }) {
                Some(version) => version,
                None => program_output(path, &["--version"]).await?,
            }
        }
    };
    parse_version(&text)
}

/// Debian installs `maven3-core.jar`, and has the version only in the name of a link beside it.
fn versioned_link_to(library: &Path) -> Option<PathBuf> {
    let product = library.file_name()?.to_str()?.strip_suffix("-core.jar")?;
    let prefix = format!("{product}-core-");
    let entries = fs::read_dir(library.parent()?).ok()?.flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .find(|link| fs::canonicalize(link).is_ok_and(|target| target == library))
}

/// Extracts the first version from text such as `Python 3.11.7`.
pub fn parse_version(text: &str) -> Option<String> {
    // Maven prints terminal escape sequences, such as `ESC[1m`, even to a pipe.
    let mut pieces = text.split('\x1b');
    let first = pieces.next().unwrap_or_default().to_owned();
    let text = pieces.fold(first, |text, piece| {
        text + piece
            .split_once(|c: char| c.is_ascii_alphabetic())
            .map_or("", |(_, rest)| rest)
    });
    let in_word = |at: usize| text[..at].ends_with(|c: char| c.is_ascii_alphabetic() && c != 'v');
    let start = text
        .char_indices()
        .find(|(at, c)| c.is_ascii_digit() && !in_word(*at))?
        .0;
    let version: String = text[start..]
        .chars()
        .take_while(|c| c.is_ascii_digit() || *c == '.')
        .take(VERSION_MAX)
        .collect();
    Some(version.trim_end_matches('.').to_owned())
}

/// Runs a program with a clean environment, outside any project directory, and returns its stdout.
async fn program_output(program: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        // A script such as `bundle` needs the interpreter beside it.
        .env(
            "PATH",
            format!("{DEFAULT_PATH}:{}", program.parent()?.display()),
        )
        .current_dir("/")
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    if let Some(home) = std::env::var_os("HOME") {
        command.env("HOME", home);
    }
    let output = tokio::time::timeout(VERSION_TIMEOUT, command.output())
        .await
        .ok()?
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
