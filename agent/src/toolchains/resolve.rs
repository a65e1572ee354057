//! Decides which version of each tool a build or a replica gets, and whether it must be downloaded first.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::build::BuildPlan;
use optimus_common::spec::build::toolchains::{Requirement, is_program};
use optimus_common::spec::placement::ValuePredicate;
use tokio::time::Instant;

use super::cache::Entry;
use super::error::{DownloadError, ToolchainError};
use super::releases::{is_host_version_suitable, kept_series, series_of, wanted_series};
use super::{DEFAULT_PATH, Log, Selection, Toolchain, Toolchains, is_root, probe};

/// Maximum time for all downloads of one build or start, including the wait for earlier downloads.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Tools that are part of a runtime's installation, each with its runtime.
const BUNDLED: [(&str, &str); 2] = [("npm", "node"), ("bundle", "ruby")];
/// Where a root agent keeps symlinks to tools. Builds can see it, whatever the data directory is.
const LINKS: &str = "/run/optimus/toolchains";
/// The version of a host's program that the node does not run to find out its version.
const UNKNOWN_VERSION: &str = "installed";

/// A version that is on this node.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub toolchain: Toolchain,
    /// Set if it was downloaded.
    pub entry: Option<Arc<Entry>>,
}

impl From<Arc<Entry>> for Candidate {
    fn from(entry: Arc<Entry>) -> Candidate {
        Candidate {
            toolchain: Toolchain {
                version: entry.version.clone(),
                program: entry.program.clone(),
                is_default: false,
            },
            entry: Some(entry),
        }
    }
}

/// The request of one build or start.
struct Request<'a> {
    /// Set for a build, which is stricter than a replica: its choice decides what the release runs on.
    plan: Option<&'a BuildPlan>,
    deadline: Instant,
    log: Log<'a>,
}

impl Toolchains {
    /// Selects the tools of a build. `kept` has the versions that built the workload's running release. `log` receives
    /// the progress of downloads.
    pub async fn for_build(
        &self,
        plan: &BuildPlan,
        kept: &BTreeMap<String, String>,
        log: Log<'_>,
    ) -> Result<Selection, ToolchainError> {
        let mut required = Requirement::for_build(plan);
        for tool in &mut required {
            tool.preferred = kept.get(&tool.tool).cloned();
        }
        self.select(required, Some(plan), log).await
    }

    /// Selects the tools of a replica. A runtime whose version the release does not record keeps the one that it last
    /// had on this node.
    pub async fn for_replica(
        &self,
        workload: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Result<Selection, ToolchainError> {
        let mut required = Requirement::for_run(spec);
        let mut unrecorded = Vec::new();
        for tool in &mut required {
            if tool.preferred.is_none() && !tool.is_database() {
                tool.preferred = self.choices.get(workload, tool);
                unrecorded.push(tool.clone());
            }
        }
        let selection = self.select_for_run(required, spec).await?;
        let versions = selection.versions();
        for tool in unrecorded {
            let chosen = versions.get(&tool.tool).cloned();
            if let Some(version) = chosen.filter(|chosen| tool.preferred.as_ref() != Some(chosen)) {
                let (choices, workload) = (Arc::clone(&self.choices), workload.clone());
                let store = move || choices.set(&workload, &tool, &version);
                let _ = tokio::task::spawn_blocking(store).await; // it logs its own failure
            }
        }
        Ok(selection)
    }

    /// Downloads the tools that a replica of the spec will need.
    pub async fn for_run(&self, spec: &WorkloadSpec) -> Result<Selection, ToolchainError> {
        self.select_for_run(Requirement::for_run(spec), spec).await
    }

    /// The tools that only the build needed are included if the node has them.
    async fn select_for_run(
        &self,
        mut required: Vec<Requirement>,
        spec: &WorkloadSpec,
    ) -> Result<Selection, ToolchainError> {
        if let Some(plan) = &spec.build {
            self.scan_once().await;
            for mut optional in Requirement::for_build(plan) {
                optional.preferred = plan
                    .provenance
                    .as_ref()
                    .and_then(|made| made.tools.get(&optional.tool).cloned());
                if required.iter().all(|other| other.tool != optional.tool)
                    && !self.candidates(&optional).is_empty()
                {
                    required.push(optional);
                }
            }
        }
        self.select(required, None, &|message| tracing::info!("{message}"))
            .await
    }

    async fn select(
        &self,
        mut required: Vec<Requirement>,
        plan: Option<&BuildPlan>,
        log: Log<'_>,
    ) -> Result<Selection, ToolchainError> {
        let mut selection = Selection::default();
        if required.is_empty() {
            return Ok(selection);
        }
        self.scan_once().await;
        // A bundled tool that is not installed separately must come with its runtime.
        let mut unmet = Vec::new();
        for (tool, runtime) in BUNDLED {
            if required
                .iter()
                .any(|r| r.tool == tool && self.candidates(r).is_empty())
            {
                unmet.push((tool, runtime));
                if required.iter().all(|r| r.tool != runtime) {
                    required.push(Requirement {
                        tool: runtime.into(),
                        rules: vec![],
                        preferred: None,
                    });
                }
            }
        }
        required.sort_by_key(|required| runtime_of(&required.tool).is_some());
        let links = if is_root() {
            PathBuf::from(LINKS)
        } else {
            self.cache_dir.join("links")
        };
        let request = Request {
            plan,
            deadline: Instant::now() + FETCH_TIMEOUT,
            log,
        };
        for required in &required {
            if let Some(bundled) = bundled_with_runtime(required, &selection) {
                selection.tools.insert(required.tool.clone(), bundled);
                continue;
            }
            let lacks_bundled = |toolchain: &Toolchain| {
                unmet.iter().any(|(tool, runtime)| {
                    *runtime == required.tool
                        && (toolchain.is_default
                            || !toolchain.program.with_file_name(tool).exists())
                })
            };
            let mut candidates = self.candidates(required);
            candidates.retain(|candidate| !lacks_bundled(&candidate.toolchain));
            let chosen = Box::pin(self.provide(required, candidates, &request)).await;
            let chosen = chosen.map_err(|error| error.about(required))?;
            chosen
                .entry
                .iter()
                .for_each(|entry| self.cache.mark_used(entry));
            selection
                .add(&required.tool, chosen, &links)
                .map_err(|error| {
                    ToolchainError::Node(format!(
                        "failed to link {} into {}: {error}",
                        required.tool,
                        links.display()
                    ))
                })?;
        }
        Ok(selection)
    }

    /// Returns the first candidate that suits the request, or else a download. If that fails, a candidate that can
    /// still do the job is better than no build.
    async fn provide(
        &self,
        required: &Requirement,
        candidates: Vec<Candidate>,
        request: &Request<'_>,
    ) -> Result<Candidate, DownloadError> {
        let tool = required.tool.as_str();
        // The host's version is the operator's choice, but a download may be there only for another project.
        let is_wanted = |version: &str, is_downloaded: bool| {
            let series = match is_downloaded || !is_host_version_suitable(required, version) {
                true => wanted_series(required),
                false => kept_series(required),
            };
            request.plan.is_none() || series.is_none_or(|series| series == series_of(tool, version))
        };
        let needs_venv = request.plan.is_some_and(creates_venv) && tool == "python";
        let may_download = self.check_downloads().is_ok();
        let mut second_best = None;
        let mut incomplete = None;
        for candidate in candidates {
            let Toolchain {
                version, program, ..
            } = &candidate.toolchain;
            let is_complete = request.plan.is_none()
                || candidate.entry.is_some()
                || probe::can_build(tool, program).await;
            if is_complete && is_wanted(version, candidate.entry.is_some()) {
                return Ok(candidate);
            }
            match is_complete {
                true => second_best.get_or_insert(candidate),
                false => incomplete.get_or_insert(candidate),
            };
        }
        if let Some(lacking) = incomplete.as_ref().filter(|_| may_download) {
            let version = &lacking.toolchain.version;
            (request.log)(&format!(
                "the host's {tool} {version} lacks the parts that builds need"
            ));
        }
        let suffices = |entry: &Entry| is_wanted(&entry.version, true);
        let fetch = self.fetch(required, &suffices, request.log);
        let error = match tokio::time::timeout_at(request.deadline, fetch).await {
            Ok(Ok(entry)) => return Ok(entry.into()),
            Ok(Err(error)) => error,
            Err(_) => DownloadError::TimedOut(FETCH_TIMEOUT),
        };
        // Without downloads, the step's own failure names the package that completes the host's Python.
        let incomplete = incomplete.filter(|_| !(needs_venv && may_download));
        let Some(fallback) = second_best.or(incomplete) else {
            return Err(error);
        };
        let version = &fallback.toolchain.version;
        if may_download {
            (request.log)(&format!(
                "warning: using {tool} {version} instead of a download: {error}"
            ));
        }
        Ok(fallback)
    }

    /// Returns the installed and the downloaded versions of a tool.
    pub(super) fn versions_of(&self, tool: &str) -> Vec<Candidate> {
        let installed = Arc::clone(&self.installed.lock());
        let installed = installed
            .get(tool)
            .into_iter()
            .flatten()
            .map(|toolchain| Candidate {
                toolchain: toolchain.clone(),
                entry: None,
            });
        let downloaded = self.cache.entries_of(tool).into_iter().map(Candidate::from);
        installed.chain(downloaded).collect()
    }

    /// Returns the versions of a tool that came with downloaded runtimes. Bundler gets its runtime's version.
    pub(super) fn bundled_versions(&self, tool: &str) -> Vec<String> {
        let runtimes = runtime_of(tool).map(|runtime| self.cache.entries_of(runtime));
        let version = |runtime: Arc<Entry>| {
            let program = runtime.program.with_file_name(tool);
            probe::is_program(&program).then(|| {
                probe::package_version(tool, &program).unwrap_or_else(|| runtime.version.clone())
            })
        };
        runtimes.into_iter().flatten().filter_map(version).collect()
    }

    /// Returns the acceptable versions on this node, best first: the preferred one, its series, the default, the series
    /// that would be downloaded, and then the highest. A database server never prefers the default, because an older
    /// one may not read the files of a newer one.
    pub(super) fn candidates(&self, required: &Requirement) -> Vec<Candidate> {
        let tool = required.tool.as_str();
        let (kept, wanted) = (kept_series(required), wanted_series(required));
        let mut all = self.versions_of(tool);
        all.retain(|candidate| required.accepts(&candidate.toolchain.version));
        all.sort_by_cached_key(|Candidate { toolchain, entry }| {
            let series = Some(series_of(tool, &toolchain.version));
            std::cmp::Reverse((
                required.preferred.as_ref() == Some(&toolchain.version),
                series == kept,
                toolchain.is_default && !required.is_database(),
                entry.is_some() && series == wanted,
                probe::version_parts(&toolchain.version),
            ))
        });
        all.extend(host_program(required));
        all
    }
}

/// Returns the host's program of the requirement's name, if any version of it will do.
fn host_program(required: &Requirement) -> Option<Candidate> {
    let tool = required.tool.as_str();
    let is_for_any_version = required
        .rules
        .iter()
        .all(|rule| rule.test == ValuePredicate::Exists);
    if !is_program(tool) || !is_for_any_version || tool.contains('/') {
        return None;
    }
    let mut paths = std::env::split_paths(DEFAULT_PATH).map(|dir| dir.join(tool));
    Some(Candidate {
        toolchain: Toolchain {
            version: UNKNOWN_VERSION.into(),
            program: paths.find(|path| probe::is_program(path))?,
            is_default: true,
        },
        entry: None,
    })
}

fn creates_venv(plan: &BuildPlan) -> bool {
    let mut commands = plan.steps.iter().map(|step| step.run.display());
    commands.any(|command| command.contains("-m venv"))
}

pub(super) fn runtime_of(tool: &str) -> Option<&'static str> {
    BUNDLED
        .iter()
        .find(|(bundled, _)| *bundled == tool)
        .map(|(_, runtime)| *runtime)
}

/// Returns the tool from the installation of the selected runtime, where it precedes any other version in `PATH`.
fn bundled_with_runtime(required: &Requirement, selection: &Selection) -> Option<Toolchain> {
    let runtime = selection
        .tools
        .get(runtime_of(&required.tool)?)
        .filter(|runtime| !runtime.is_default)?;
    let program = Some(runtime.program.with_file_name(&required.tool))
        .filter(|program| probe::is_program(program))?;
    // Bundler's version is not in a file, so the runtime's version identifies it.
    let version = match probe::package_version(&required.tool, &program) {
        Some(version) => Some(version).filter(|version| required.accepts(version))?,
        None => format!("bundled with {}", runtime.version),
    };
    Some(Toolchain {
        version,
        program,
        is_default: false,
    })
}
