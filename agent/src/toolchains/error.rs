//! The reasons why a toolchain is not available.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_common::spec::build::toolchains::Requirement;

/// The reason why a toolchain is not available.
#[derive(Debug, thiserror::Error)]
pub enum ToolchainError {
    /// The required version has not been released.
    #[error("{0}")]
    NoSuchVersion(String),
    /// Another node may be able to provide the toolchain.
    #[error("{0}")]
    Node(String),
}

/// The reason why a download was not tried, or failed.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error("it is not installed, and downloads are turned off on this node (`toolchains.fetch`)")]
    TurnedOff,
    #[error("no matching version is installed, and this tool cannot be downloaded")]
    NoSource,
    #[error("{} is not a program that all users can run; correct or remove `toolchains.mise` in node.toml", .0.display())]
    ConfiguredMiseMissing(PathBuf),
    #[error(
        "downloads on this architecture need mise; install it for all users (https://mise.jdx.dev/installing-mise.html)"
    )]
    NoMiseForArchitecture,
    #[error("workloads cannot access {}; change `toolchains.cache_dir` in node.toml", .0.display())]
    CacheHidden(PathBuf),
    #[error("the download took more than {} minutes", .0.as_secs() / 60)]
    TimedOut(Duration),
    #[error("{site} has no matching release")]
    NoRelease { site: String },
    #[error("{site} lists no package of this name")]
    NoPackage { site: String },
    #[error("the package has no {0}")]
    NoProgram(String),
    #[error("cannot create an HTTP client: {0}")]
    Client(String),
    #[error("cannot download {url}: {cause}")]
    Request { url: String, cause: String },
    #[error("{url} is damaged: its checksum is wrong")]
    Checksum { url: String },
    #[error("{url} is larger than any release")]
    TooLarge { url: String },
    #[error("{url} is not a list of releases")]
    Listing { url: String },
    #[error("cannot download it from {site}: {cause}")]
    Mise { site: String, cause: String },
    /// The errors of several sources, in the order in which they were tried.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<DownloadError>),
    #[error("failed to write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("{0}")]
    Cache(String),
}

impl DownloadError {
    pub fn write(path: &Path, error: io::Error) -> DownloadError {
        DownloadError::Write {
            path: path.to_owned(),
            error,
        }
    }

    /// Returns whether the source, or the way to it, is at fault, so that another source or a mirror may help.
    pub fn is_remote(&self) -> bool {
        use DownloadError::*;
        match self {
            Several(all) => all.iter().any(DownloadError::is_remote),
            other => matches!(
                other,
                TimedOut(_)
                    | Request { .. }
                    | Checksum { .. }
                    | TooLarge { .. }
                    | Listing { .. }
                    | Mise { .. }
            ),
        }
    }

    /// Returns whether no source has what was requested, so that another node would fail too.
    fn is_unreleased(&self) -> bool {
        use DownloadError::*;
        match self {
            Several(all) => all.iter().all(DownloadError::is_unreleased),
            other => matches!(other, NoRelease { .. } | NoPackage { .. } | NoProgram(_)),
        }
    }

    /// Describes the failure for a user, with one next step.
    pub fn about(self, required: &Requirement) -> ToolchainError {
        use DownloadError::*;
        let next = match (&self, required.debian_package()) {
            _ if self.is_remote() => {
                "; to use a mirror, set `toolchains.mirrors` in node.toml".into()
            }
            (_, Some(package)) => {
                format!("; the node can also use that version of the Debian package {package}")
            }
            (NoPackage { .. } | NoProgram(_), None) => {
                "; correct the name in `build.tools`, or run `optimus init --dockerfile`".into()
            }
            _ => String::new(),
        };
        let text = format!("{required} is not available: {self}{next}");
        match self.is_unreleased() {
            true => ToolchainError::NoSuchVersion(text),
            false => ToolchainError::Node(text),
        }
    }
}

/// Removes the credentials that a mirror's URL may contain, and joins the lines.
pub fn without_login(text: &str) -> String {
    let clean = |word: &str| {
        let Some((scheme, rest)) = word.split_once("://") else {
            return word.to_owned();
        };
        // An `@` in the path belongs to the name of an npm package.
        let authority = rest.split('/').next().unwrap_or_default();
        let start = authority.rfind('@').map_or(0, |at| at + 1);
        format!("{scheme}://{}", &rest[start..])
    };
    let words: Vec<String> = text.split_whitespace().map(clean).collect();
    words.join(" ")
}
