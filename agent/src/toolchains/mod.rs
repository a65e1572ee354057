//! Provides the toolchain versions that builds and replicas need: from the host if possible, and otherwise by
//! downloading them.

mod cache;
mod choices;
mod composer;
mod config;
#[cfg(test)]
mod download_tests;
pub(crate) mod downloads;
mod error;
mod fetch;
mod http;
mod mise;
mod own_mise;
mod probe;
mod releases;
mod resolve;
mod ruby;
mod search;
mod selection;
mod sources;
#[cfg(test)]
mod tests;
mod venv;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use optimus_common::Bytes;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::build::toolchains::{
    CUSTOM_ATTRIBUTE, FETCHES_ATTRIBUTE, PHP_EXTENSIONS_ATTRIBUTE, PROGRAMS_ATTRIBUTE, Requirement,
    versions_attribute,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};

use self::cache::Cache;
pub use self::cache::IN_USE;
use self::choices::Choices;
pub use self::config::ToolchainSection;
pub use self::error::ToolchainError;
use self::fetch::Progress;
use self::search::{Installed, SearchPath, VERSIONS_MAX};
pub use self::selection::Selection;

/// Default `PATH` of workloads and builds, and the first place where toolchains are searched for.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Holds the cache of each agent whose data directory workloads cannot see.
const EXTERNAL_CACHES: &str = "/var/cache/optimus/toolchains";
/// The servers refuse a node with a longer attribute.
const ATTRIBUTE_LENGTH_MAX: usize = 512;

/// Receives messages about downloads.
type Log<'a> = &'a (dyn Fn(&str) + Sync);

/// One version of a tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Toolchain {
    pub version: String,
    pub program: PathBuf,
    /// Whether this is the version in the attribute `toolchain.NAME`.
    pub is_default: bool,
}

/// The toolchains of this node.
#[derive(Debug)]
pub struct Toolchains {
    settings: ToolchainSection,
    cache_dir: PathBuf,
    cache: Arc<Cache>,
    choices: Arc<Choices>,
    first_scan: OnceCell<()>,
    installed: Mutex<Arc<Installed>>,
    scanned_host: Mutex<Vec<Option<SystemTime>>>,
    /// The extensions of the host's PHP, separated by commas.
    php_extensions: Mutex<Option<String>>,
    /// Held during a download, so that replicas that need the same version download it once.
    download_lock: Arc<tokio::sync::Mutex<()>>,
    downloading: Mutex<Vec<Weak<Progress>>>,
    downloaded: Notify,
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether builds and replicas can see a directory. They have their own `/tmp` and `/var/tmp`.
fn is_visible_to_workloads(dir: &Path) -> bool {
    let is_reachable = dir
        .ancestors()
        .find(|dir| dir.exists())
        .is_some_and(probe::reachable);
    !is_root() || (is_reachable && !search::is_temporary(dir))
}

impl Toolchains {
    /// Opens the cache. `agent_name` distinguishes the agents of one host. Blocking.
    pub fn open(settings: ToolchainSection, data_dir: &Path, agent_name: &str) -> Arc<Toolchains> {
        for dir in settings
            .dirs
            .iter()
            .filter(|dir| !is_visible_to_workloads(dir))
        {
            tracing::warn!(dir = %dir.display(), "ignoring an entry of `toolchains.dirs` that builds cannot see; move it to a directory such as /opt");
        }
        let cache_dir =
            settings
                .cache_dir
                .clone()
                .unwrap_or_else(|| match is_visible_to_workloads(data_dir) {
                    true => data_dir.join("toolchains"),
                    false => Path::new(EXTERNAL_CACHES).join(agent_name),
                });
        Arc::new(Toolchains {
            cache: Arc::new(Cache::open(
                &cache_dir,
                &data_dir.join(crate::data_dir::ALLOCS),
                settings.cache_size,
            )),
            choices: Arc::new(Choices::open(data_dir)),
            settings,
            cache_dir,
            first_scan: OnceCell::new(),
            installed: Mutex::default(),
            scanned_host: Mutex::default(),
            php_extensions: Mutex::default(),
            download_lock: Default::default(),
            downloading: Mutex::default(),
            downloaded: Notify::new(),
        })
    }

    /// Searches the host again.
    pub async fn scan(&self) {
        *self.scanned_host.lock() = search::host_changes();
        let mut path = SearchPath::of_host(&self.settings.dirs);
        if is_root() {
            path.remove_temporary_dirs();
        }
        let found = search::find(&path, is_root()).await;
        let php = found.get("php").into_iter().flatten();
        let php = php.max_by_key(|php| (php.is_default, probe::version_parts(&php.version)));
        let extensions = match php {
            Some(php) => probe::php_extensions(&php.program).await,
            None => None,
        };
        *self.php_extensions.lock() = extensions.filter(|list| list.len() <= ATTRIBUTE_LENGTH_MAX);
        *self.installed.lock() = Arc::new(found);
    }

    /// Returns whether software has been installed or removed since the last search began.
    pub fn has_host_changed(&self) -> bool {
        *self.scanned_host.lock() != search::host_changes()
    }

    /// Returns the cache's directory if the agent chose one outside its data directory.
    pub fn external_cache(&self) -> Option<PathBuf> {
        let is_external =
            self.settings.cache_dir.is_none() && self.cache_dir.starts_with(EXTERNAL_CACHES);
        is_external.then(|| self.cache_dir.clone())
    }

    /// Searches the host, unless that has already been done.
    pub async fn scan_once(&self) {
        self.first_scan.get_or_init(|| Box::pin(self.scan())).await;
    }

    /// Completes when a download has changed the attributes. Only one task may wait for this.
    pub async fn changed(&self) {
        self.downloaded.notified().await;
    }

    /// Returns the node attributes that describe the toolchains. There are none before the first scan.
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let mut attributes = BTreeMap::new();
        if !self.first_scan.initialized() {
            return attributes;
        }
        let tools = || probe::KNOWN_TOOLCHAINS.iter().map(|(name, ..)| *name);
        for tool in tools() {
            let all = self
                .versions_of(tool)
                .into_iter()
                .map(|candidate| candidate.toolchain);
            let all: Vec<Toolchain> = all.collect();
            if let Some(default) = all.iter().find(|toolchain| toolchain.is_default) {
                attributes.insert(format!("toolchain.{tool}"), default.version.clone());
            }
            let mut versions: Vec<String> =
                all.into_iter().map(|toolchain| toolchain.version).collect();
            versions.extend(self.bundled_versions(tool));
            versions.sort_by_key(|version| std::cmp::Reverse(probe::version_parts(version)));
            versions.dedup();
            versions.truncate(VERSIONS_MAX);
            if !versions.is_empty() {
                attributes.insert(versions_attribute(tool), versions.join(","));
            }
        }
        if let Some(extensions) = self.php_extensions.lock().clone() {
            attributes.insert(PHP_EXTENSIONS_ATTRIBUTE.to_owned(), extensions);
        }
        if self.check_downloads().is_ok() {
            let list = |keep: &dyn Fn(&str) -> bool| {
                let kept = tools().filter(|tool| keep(resolve::runtime_of(tool).unwrap_or(tool)));
                kept.collect::<Vec<_>>().join(",")
            };
            let fetchable = list(&|tool| !sources::of(tool, &self.settings).is_empty());
            let custom = list(&|tool| sources::is_custom(tool, &self.settings));
            attributes.insert(FETCHES_ATTRIBUTE.to_owned(), fetchable);
            attributes.insert(
                PROGRAMS_ATTRIBUTE.to_owned(),
                sources::CONDA_FORGE.to_owned(),
            );
            if !custom.is_empty() {
                attributes.insert(CUSTOM_ATTRIBUTE.to_owned(), custom);
            }
        }
        attributes
    }

    /// Returns how much has arrived of a toolchain that the spec needs, if one is being downloaded.
    pub fn download_progress(&self, spec: &WorkloadSpec) -> Option<Bytes> {
        let downloading = self.downloading.lock();
        downloading
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|progress| {
                let Requirement { tool, rules, .. } = &progress.required;
                (Requirement::for_run(spec).iter()).any(|r| r.tool == *tool && r.rules == *rules)
            })
            .map(|progress| progress.bytes())
            .max()
    }
}
