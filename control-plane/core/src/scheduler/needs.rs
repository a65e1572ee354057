//! Finds the needs that no node can meet: a tool, a database server, a PHP extension or a container engine.
//!
//! Plans, waiting replicas and waiting builds all report the result of [`Needs::unmet`]. It uses what is known about
//! the download sources, which changes between versions, so it must never decide the outcome of a command in `apply`.

use optimus_common::WorkloadKey;
use optimus_common::reason::{NeedFix, UnmetNeed};
use optimus_common::spec::build::toolchains::{
    self, Availability, PROGRAMS_ATTRIBUTE, Requirement,
};
use optimus_common::spec::build::{AtRun, BuildPlan, Tool};
use optimus_common::spec::database::{Database, DatabaseDriver};
use optimus_common::spec::php_site::{self, PHP_FPM};
use optimus_common::spec::placement::architecture;
use optimus_common::spec::{Driver, WorkloadSpec};

use super::constraint::meets;
use super::failed_checks::has_searched;
use super::packages;
use crate::state::{DEFAULT_POOL, Node, State, VolumeKey, VolumeLocation};

/// The tool that builds images. The agent starts its own daemon, so the `docker` command need not be installed.
const IMAGE_BUILDER: &str = "dockerd";

/// What a build or a replica needs from its node.
#[derive(Default)]
pub(crate) struct Needs<'a> {
    needs_engine: bool,
    pub tools: Vec<Requirement>,
    php_extensions: Vec<&'a str>,
    /// Set for a database that has no data yet, so that its version and driver can still change.
    new_database: Option<&'a Database>,
}

/// One need that a node does not meet.
pub(crate) enum Gap<'a> {
    Engine,
    Tool(&'a Requirement),
    PhpExtensions(&'a Requirement, Vec<&'a str>),
}

/// Returns the need that keeps a workload from being built or, if there is none, from running.
pub fn unmet_need(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<UnmetNeed> {
    unmet_build_need(state, key, spec).or_else(|| unmet_run_need(state, key, spec))
}

pub fn unmet_build_need(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Option<UnmetNeed> {
    let plan = spec
        .build
        .as_ref()
        .filter(|plan| plan.provenance.is_none())?;
    let nodes = state.nodes.values().map(|node| &**node);
    Needs::of_build(plan).unmet(key, nodes.filter(|node| is_in_scope(node, spec)))
}

pub(super) fn unmet_run_need(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Option<UnmetNeed> {
    let volume = |name| VolumeKey {
        project: key.project.clone(),
        environment: key.environment.clone(),
        name,
    };
    let volumes: Vec<VolumeKey> = spec.placement.volumes.iter().cloned().map(volume).collect();
    let has_data = volumes.iter().any(|key| state.volumes.contains_key(key));
    let needs = Needs {
        new_database: spec.database.as_deref().filter(|_| !has_data),
        ..Needs::of_run(spec)
    };
    let home = volumes
        .iter()
        .find_map(|volume| match state.volume_location(volume) {
            VolumeLocation::On(node) if !spec.has_standby() => Some(node),
            _ => None,
        });
    let is_candidate = |node: &&Node| {
        let mut rules = spec.placement.constraints.iter();
        home.is_none_or(|home| home == node.id)
            && is_in_scope(node, spec)
            && rules.all(|rule| {
                toolchains::required_tool(rule).is_some()
                    || !has_searched(node)
                    || meets(node, rule)
            })
    };
    let nodes = state.nodes.values().map(|node| &**node);
    needs.unmet(key, nodes.filter(is_candidate))
}

/// Returns whether a node has the spec's pool and architecture, or has yet to report them.
fn is_in_scope(node: &Node, spec: &WorkloadSpec) -> bool {
    let pool = spec.placement.pool.as_ref();
    let arch = &spec.placement.arch;
    !has_searched(node)
        || (pool.map_or(DEFAULT_POOL, |pool| pool.as_str()) == node.pool()
            && (arch.is_empty() || arch.iter().any(|a| a == architecture(&node.facts.arch))))
}

impl<'a> Needs<'a> {
    pub fn of_build(plan: &'a BuildPlan) -> Self {
        if plan.dockerfile.is_none() {
            return Needs {
                tools: Requirement::for_build(plan),
                php_extensions: toolchains::php_extensions(plan),
                ..Needs::default()
            };
        }
        let builder = Tool {
            name: IMAGE_BUILDER.into(),
            version: None,
            why: String::new(),
            at_run: AtRun::No,
        };
        // A Dockerfile's base images come from the node's container engine.
        Needs {
            needs_engine: true,
            tools: Requirement::for_build(&BuildPlan {
                tools: vec![builder],
                ..BuildPlan::default()
            }),
            ..Needs::default()
        }
    }

    pub fn of_run(spec: &'a WorkloadSpec) -> Self {
        Needs {
            // A host's PHP without FPM is not replaced by a download, which would lack some of its extensions.
            php_extensions: php_site::required_extensions(&spec.run),
            needs_engine: spec.driver != Driver::Process,
            tools: Requirement::for_run(spec),
            ..Needs::default()
        }
    }

    /// Returns the needs that a node is known not to meet, the most basic one first.
    pub fn gaps(&self, node: &Node) -> Vec<Gap<'_>> {
        let attributes = &node.facts.attributes;
        let mut gaps = Vec::new();
        if self.needs_engine && !runs_containers(node) {
            gaps.push(Gap::Engine);
        }
        for tool in &self.tools {
            let is_missing = match tool.availability(attributes) {
                Availability::Installed => false,
                Availability::Fetchable => tool.is_absent_from_source(attributes),
                Availability::Missing => true,
            };
            let extensions = tool.missing_extensions(&self.php_extensions, attributes);
            if is_missing {
                gaps.push(Gap::Tool(tool));
            } else if !extensions.is_empty() {
                gaps.push(Gap::PhpExtensions(tool, extensions));
            }
        }
        gaps
    }

    /// Returns the first need of the node that lacks the fewest. Returns `None` if there is no node, or if one meets all
    /// needs or has not reported its tools yet.
    pub fn unmet<'n>(
        &self,
        key: &WorkloadKey,
        nodes: impl IntoIterator<Item = &'n Node>,
    ) -> Option<UnmetNeed> {
        let mut lacking = Vec::new();
        for node in nodes {
            let gaps = self.gaps(node);
            if gaps.is_empty() || !has_searched(node) {
                return None;
            }
            lacking.push((node, gaps));
        }
        let (node, gaps) = lacking
            .iter()
            .min_by_key(|(node, gaps)| (!node.up || node.cordoned, gaps.len()))?;
        let (need, lack, fix) = match gaps.first()? {
            Gap::Engine => describe_engine(node),
            Gap::Tool(tool) => self.describe_tool(node, tool),
            Gap::PhpExtensions(php, names) => describe_extensions(node, php, names),
        };
        let name = &node.facts.name;
        Some(UnmetNeed {
            subject: key.workload.to_string(),
            need,
            cause: match lacking.len() {
                1 => format!("{name} {lack}"),
                count => format!("{name}, the best match of {count} nodes, {lack}"),
            },
            fix,
        })
    }

    fn describe_tool(&self, node: &Node, tool: &Requirement) -> Description {
        if tool.tool == IMAGE_BUILDER {
            let need = "Docker to build its image".to_owned();
            return (need, "does not have it".into(), install_docker(node));
        }
        let attributes = &node.facts.attributes;
        let installed = tool.installed_versions(attributes);
        let has = match installed.as_slice() {
            [] => "does not have it".to_owned(),
            versions => format!("has only {}", versions.join(", ")),
        };
        let name = node.facts.name.clone();
        let (why, fix) = if !toolchains::is_downloadable(&tool.tool)
            || attributes.contains_key(PROGRAMS_ATTRIBUTE)
        {
            ("cannot download it", self.installation(node, tool))
        } else {
            let fix = NeedFix::EnableDownloads { node: name };
            ("its downloads are turned off", fix)
        };
        let other_version = self
            .new_database_of(tool)
            .and_then(|database| installed.iter().find_map(|v| database.engine.series(v)))
            .map(|version| NeedFix::SetVersion { version });
        let fix = other_version.unwrap_or(fix);
        (tool.title(), format!("{has} and {why}"), fix)
    }

    fn new_database_of(&self, tool: &Requirement) -> Option<&Database> {
        self.new_database
            .filter(|database| database.engine.facts().name == tool.tool)
    }

    /// Returns the best way to provide a tool that cannot be downloaded.
    fn installation(&self, node: &Node, tool: &Requirement) -> NeedFix {
        let command = packages::install_tool(node, tool);
        // Only an agent that runs as root has service names, which a database in a container needs.
        let has_names = (node.facts.proxy.as_ref()).is_some_and(|proxy| proxy.service_names);
        let may_be_container = self
            .new_database_of(tool)
            .is_some_and(|database| database.driver != Some(DatabaseDriver::Process));
        match command {
            None if tool.tool == "php" => NeedFix::UseDockerfile,
            None if may_be_container && has_names && !has_docker(node) => install_docker(node),
            command => install(node, tool.title(), command),
        }
    }
}

/// A need, what a node has instead, and the fix.
type Description = (String, String, NeedFix);

fn describe_engine(node: &Node) -> Description {
    let need = "a container engine".to_owned();
    if !has_docker(node) {
        return (need, "has none".into(), install_docker(node));
    }
    let node = node.facts.name.clone();
    let lack = "cannot use the Docker that is installed".into();
    (need, lack, NeedFix::CheckEngine { node })
}

fn describe_extensions(node: &Node, php: &Requirement, names: &[&str]) -> Description {
    let (need, them) = match names {
        [PHP_FPM] => ("PHP-FPM".to_owned(), "it"),
        [name] => (format!("the PHP extension {name}"), "it"),
        _ => (format!("the PHP extensions {}", names.join(", ")), "them"),
    };
    let host_version = node.facts.attributes.get("toolchain.php");
    let Some(version) = host_version.filter(|version| php.accepts(version)) else {
        let lack = format!("can provide only a PHP without {them}");
        let command = packages::install_php(node, php, names);
        let fix = command.map_or(NeedFix::UseDockerfile, |command| {
            install(node, need.clone(), Some(command))
        });
        return (need, lack, fix);
    };
    let command = packages::install_php_extensions(node, version, names);
    let fix = install(node, need.clone(), command);
    (need, format!("has PHP {version} without {them}"), fix)
}

fn install(node: &Node, software: String, command: Option<String>) -> NeedFix {
    NeedFix::Install {
        node: node.facts.name.clone(),
        software,
        command,
    }
}

fn install_docker(node: &Node) -> NeedFix {
    install(node, "Docker".into(), packages::install_docker(node))
}

fn has_docker(node: &Node) -> bool {
    node.facts.attributes.contains_key("toolchain.dockerd")
}

pub(crate) fn runs_containers(node: &Node) -> bool {
    let mut drivers = node.facts.drivers.iter();
    drivers.any(|driver| driver == "container")
}
