//! Build plans, which turn a source directory into an artifact. A plan is the contract between its author (language
//! detection, or a user in `optimus.toml`) and its executor (a node's agent).
//!
//! A plan is self-contained: the executor adds no steps of its own. A build proceeds as follows:
//!
//! 1. A node is chosen that has, or can download, every program in `tools` (see [`toolchains`]).
//! 2. The source (the spec's `artifact`; the steps run in its `dir`) is unpacked into an empty directory, and `caches`
//!    are put in place. Caches are directories, never mounts, because a step may delete them.
//! 3. The `steps` run in order in that directory as an unprivileged user, with `env`, and with `HOME` and `TMPDIR` set
//!    to separate empty directories. `PATH` starts with the directories in `path`, then the programs in `tools`, then
//!    `optimus` itself. The first step with a nonzero exit code ends the build.
//! 4. The resulting directory, minus `leave_out`, is the artifact. It may run at a different path, so a shebang that
//!    points inside the directory (`#!/build/1/.venv/bin/python`) is rewritten to find the interpreter relative to the
//!    script.
//! 5. The artifact runs in its own directory, with the same `PATH` as the steps, on nodes that provide the tools needed at
//!    runtime (see [`Tool::run_constraint`]). A Python virtual environment in `path` is linked to that node's interpreter.
//!
//! An artifact can be reused for the same source, plan and tool versions. The command to start, its port, health checks
//! and environment are in the workload's spec, not in the plan.

pub mod toolchains;
mod variables;
mod withheld;

pub use variables::{changed_variables, is_framework_setting, is_public_variable};
pub use withheld::{WithheldVariable, database_scheme};

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::placement::architecture;
use super::{Attribute, CommandLine, Constraint};
use crate::artifact::Digest;
use crate::time::Span;
use crate::units::{Bytes, Millicores};

/// Maximum number of steps, tools, caches or excluded paths in a plan.
pub const ITEMS_MAX: usize = 64;
/// The placeholder image name in a spec until its `dockerfile` has been built.
pub const PLACEHOLDER_IMAGE: &str = "optimus-build";
/// The node attribute of an agent that supports `secrets`.
pub const SECRETS_ATTRIBUTE: &str = "agent.build_secrets";
/// The node attribute of an agent that supports `dockerfile_inline`.
pub const INLINE_ATTRIBUTE: &str = "agent.dockerfile_inline";
/// The name under which `dockerfile_inline` is added to the build context.
pub const INLINE_DOCKERFILE: &str = "Dockerfile.inline";
/// Maximum size of `dockerfile_inline`.
const INLINE_MAX: usize = 64 << 10;

/// The instructions for building an artifact from a source directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildPlan {
    /// The detected language, such as `python` or `node`. For display only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub language: Option<String>,
    /// Programs the node must have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tools: Vec<Tool>,
    /// The commands to run. If there are none, the source itself is the artifact.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
    /// The path of a Dockerfile in the source. If set, the artifact is the image that the node's container engine
    /// builds from it, and there are no steps. Until then, the spec's image is the placeholder `optimus-build`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile: Option<String>,
    /// The text of `dockerfile`, which the source then need not contain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile_inline: Option<String>,
    /// The stage of the Dockerfile to build. Defaults to the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Directories in the source to prepend to `PATH`, both for the steps and at runtime, such as `.venv/bin`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<String>,
    /// Environment variables for the steps, or build arguments for a Dockerfile.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The workload's variables that the build receives in addition to `env`. Optimus sets them at each deploy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// The names of the secrets that the steps receive as variables, or that a Dockerfile can mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<Cache>,
    /// Files and directories to exclude from the artifact, relative to the source.
    #[serde(
        rename = "leave_out",
        default,
        alias = "exclude",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub exclude: Vec<String>,
    /// The network access of the steps.
    #[serde(default)]
    pub network: BuildNetwork,
    /// The timeout for all steps together.
    pub timeout: Span,
    /// The build's hard CPU limit. `memory` is also a hard limit.
    pub cpu: Millicores,
    pub memory: Bytes,
    /// The result of the build. Unset until the plan has been built. A value in a project file is ignored.
    #[serde(rename = "made", default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Box<BuildProvenance>>,
}

/// The provenance of a completed build. The spec's artifact or image then refers to the build output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Built)]
pub struct BuildProvenance {
    /// The digest of the source.
    pub source: Digest,
    /// The versions of the tools that were used.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tools: BTreeMap<String, String>,
    /// The source of each tool that the node downloaded, such as `nodejs.org` or `conda-forge`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, String>,
    /// The constraints that a node must meet to run the artifact.
    #[serde(rename = "needs", default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub constraints: Vec<Constraint>,
}

/// An empty plan with the default limits.
impl Default for BuildPlan {
    fn default() -> Self {
        BuildPlan {
            language: None,
            tools: vec![],
            steps: vec![],
            dockerfile: None,
            dockerfile_inline: None,
            target: None,
            path: vec![],
            env: BTreeMap::new(),
            variables: BTreeMap::new(),
            secrets: vec![],
            caches: vec![],
            exclude: vec![],
            network: BuildNetwork::default(),
            timeout: Span::secs(15 * 60),
            cpu: Millicores(2000),
            memory: Bytes::mib(2048),
            provenance: None,
        }
    }
}

/// A program the node must have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tool {
    /// The tool's name in the node's attributes, after `toolchain.`. For example `python`, `node` or `go`.
    pub name: String,
    /// The acceptable versions, in the syntax of a `version` constraint: `>= 3.11, < 3.12`. If unset, any version is
    /// accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The origin of the requirement, such as `.python-version`. For display only.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    #[serde(default, skip_serializing_if = "AtRun::is_no")]
    pub at_run: AtRun,
}

/// Whether a tool is also needed at runtime, and in which version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AtRun {
    /// The tool is needed only for the build.
    #[default]
    No,
    /// Any version that is acceptable for the build.
    Any,
    /// The same major version as in the build: `20` for `20.11.1`.
    SameMajor,
    /// The same minor version as in the build: `3.11` for `3.11.7`.
    SameMinor,
}

impl AtRun {
    fn is_no(&self) -> bool {
        *self == AtRun::No
    }
}

/// One command of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Step {
    /// A display name, such as `install` or `build`.
    pub name: String,
    /// The command. A shell command line always comes from a user, never from detection.
    pub run: CommandLine,
    /// The name of a keyed cache that this step only populates. The step is skipped if the cache already exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fills: Option<String>,
}

/// A directory that persists between builds. Losing a cache only slows down the next build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cache {
    pub name: String,
    pub at: CacheLocation,
    /// Source files whose content forms the cache key.
    ///
    /// If empty, the service's builds of equal trust share one cache, as the last successful build left it.
    /// Otherwise there is one immutable cache for each combination of file contents (a missing file counts too) and
    /// tool versions. It is saved right after the last step that fills it. Until then, its path does not exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key: Vec<String>,
}

/// The location of a cache during a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = CacheAt)]
pub enum CacheLocation {
    /// A path relative to `HOME`.
    Home(String),
    /// A path relative to the source. The cache becomes part of the artifact unless it is in `leave_out`.
    Source(String),
}

/// The network access of a build's steps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BuildNetwork {
    /// Internet access, for downloading packages. The host's loopback, its metadata service and the control plane are
    /// always blocked.
    #[default]
    Internet,
    /// No network access.
    None,
}

impl Tool {
    /// Returns the constraint that a node must meet to build, such as `toolchain.python version >= 3.11, < 3.12`.
    /// Returns `None` if `version` is not a valid range, which [`BuildPlan::validation_errors`] reports.
    pub fn constraint(&self) -> Option<Constraint> {
        self.version_constraint(self.version.as_deref())
    }

    /// Returns the constraint that a node must meet to run an artifact built with `version`, or `None` if the tool is
    /// not needed at runtime.
    pub fn run_constraint(&self, version: &str) -> Option<Constraint> {
        let parts = match self.at_run {
            AtRun::No => return None,
            AtRun::Any => return self.constraint(),
            AtRun::SameMajor => 1,
            AtRun::SameMinor => 2,
        };
        let mut prefix: Vec<u64> = version
            .split('.')
            .take(parts)
            .map_while(|part| part.parse().ok())
            .collect();
        let lower_bound = dotted(&prefix);
        let Some(last) = prefix.last_mut() else {
            return self.constraint();
        };
        *last = last.saturating_add(1);
        self.version_constraint(Some(&format!(">= {lower_bound}, < {}", dotted(&prefix))))
    }

    fn version_constraint(&self, range: Option<&str>) -> Option<Constraint> {
        let attribute = format!("toolchain.{}", self.name);
        match range {
            Some(range) => format!("{attribute} version {range}").parse().ok(),
            None => Some(Constraint {
                attribute: Attribute::Attr(attribute),
                test: super::placement::ValuePredicate::Exists,
            }),
        }
    }
}

fn dotted(parts: &[u64]) -> String {
    parts
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join(".")
}

impl BuildPlan {
    /// Returns the constraints for running an artifact that was built with these tool versions on architecture `arch`.
    pub fn runtime_constraints(
        &self,
        tools: &BTreeMap<String, String>,
        arch: &str,
    ) -> Vec<Constraint> {
        let version = |tool: &Tool| tools.get(&tool.name).map_or("", String::as_str);
        let needed = self
            .tools
            .iter()
            .filter_map(|tool| tool.run_constraint(version(tool)));
        // Compiled code runs only on the architecture that it was built for.
        needed
            .chain(format!("arch = {}", architecture(arch)).parse())
            .collect()
    }

    /// Returns the commands for display, in order. A Dockerfile build has one command.
    pub fn display_steps(&self) -> Vec<String> {
        match &self.dockerfile {
            Some(file) => vec![format!("docker build -f {file}")],
            None => self.steps.iter().map(|step| step.run.display()).collect(),
        }
    }

    /// Returns the plan's errors as (field, message) pairs. A plan without errors is safe to run, because its paths
    /// stay inside the source.
    pub fn validation_errors(&self) -> Vec<(&'static str, String)> {
        let BuildPlan {
            language: _,
            tools,
            steps,
            dockerfile,
            dockerfile_inline,
            target,
            path: dirs,
            env,
            variables,
            secrets,
            caches,
            exclude,
            network: _,
            timeout,
            cpu,
            memory,
            provenance: _,
        } = self;
        let mut errors = Vec::new();
        let mut require = |valid: bool, field: &'static str, message: &dyn Fn() -> String| {
            if !valid {
                errors.push((field, message()));
            }
        };
        let counts = [
            ("tools", tools.len()),
            ("steps", steps.len()),
            ("caches", caches.len()),
            ("exclude", exclude.len()),
            ("env", env.len()),
            ("secrets", secrets.len()),
            ("path", dirs.len()),
        ];
        for (field, count) in counts {
            require(count <= ITEMS_MAX, field, &|| {
                format!("`build.{field}` has {count} entries; the limit is {ITEMS_MAX}")
            });
        }
        for tool in tools {
            let plain = !tool.name.is_empty()
                && tool
                    .name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
            require(plain, "tools", &|| {
                format!("`{}` is not a valid tool name", tool.name.escape_debug())
            });
            let version = tool.version.as_deref().unwrap_or_default();
            require(!plain || tool.constraint().is_some(), "tools", &|| {
                format!(
                    "invalid version range `{}` for {}; expected a range such as `>= 3.11, < 3.13`",
                    version.escape_debug(),
                    tool.name
                )
            });
        }
        for step in steps {
            require(
                !step.run.argv().iter().any(|word| word.contains('\0')),
                "steps",
                &|| "a step contains a NUL byte".into(),
            );
            require(
                step.run
                    .argv()
                    .first()
                    .is_some_and(|program| !program.is_empty()),
                "steps",
                &|| format!("step `{}` has no command", step.name.escape_debug()),
            );
            let fills = step.fills.as_deref();
            require(
                fills.is_none_or(|name| caches.iter().any(|c| c.name == name && !c.key.is_empty())),
                "steps",
                &|| {
                    format!(
                        "step `{}` fills `{}`, which is not a cache with a key",
                        step.name.escape_debug(),
                        fills.unwrap_or("")
                    )
                },
            );
        }
        require(
            dockerfile.is_none() || steps.is_empty(),
            "dockerfile",
            &|| "a build has steps or a Dockerfile, not both".into(),
        );
        if let Some(text) = dockerfile_inline {
            require(
                (1..=INLINE_MAX).contains(&text.len()),
                "dockerfile_inline",
                &|| format!("`build.dockerfile_inline` must have 1 to {INLINE_MAX} bytes"),
            );
            require(
                dockerfile.as_deref() == Some(INLINE_DOCKERFILE),
                "dockerfile_inline",
                &|| "a build has `dockerfile` or `dockerfile_inline`, not both".into(),
            );
        }
        if let Some(target) = target {
            let plain = (1..=128).contains(&target.len())
                && target
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
            require(plain, "target", &|| {
                format!(
                    "`{}` is not a valid name for a build stage",
                    target.escape_debug()
                )
            });
            require(dockerfile.is_some(), "target", &|| {
                "`build.target` requires `build.dockerfile`".into()
            });
        }
        for (name, value) in env.iter().chain(variables) {
            require(
                super::is_variable_name(name) && !value.contains('\0'),
                "env",
                &|| {
                    format!(
                        "`{}` is not a valid build environment variable",
                        name.escape_debug()
                    )
                },
            );
        }
        for name in secrets {
            require(is_passable_name(name), "secrets", &|| {
                format!(
                    "`{}` is not a valid name for a build secret",
                    name.escape_debug()
                )
            });
            require(!env.contains_key(name), "secrets", &|| {
                format!(
                    "`{}` is both a build variable and a build secret; remove one of them",
                    name.escape_debug()
                )
            });
        }
        for (n, cache) in caches.iter().enumerate() {
            require(
                !caches[..n].iter().any(|other| other.name == cache.name),
                "caches",
                &|| format!("two caches are named `{}`", cache.name.escape_debug()),
            );
        }
        let cached = caches.iter().flat_map(|cache| {
            let (CacheLocation::Home(at) | CacheLocation::Source(at)) = &cache.at;
            std::iter::once(at)
                .chain(&cache.key)
                .map(|path| ("caches", path))
        });
        let paths = exclude
            .iter()
            .map(|path| ("exclude", path))
            .chain(dockerfile.iter().map(|path| ("dockerfile", path)));
        for (field, path) in paths
            .chain(cached)
            .chain(dirs.iter().map(|path| ("path", path)))
        {
            require(is_safe_relative_path(path), field, &|| {
                format!(
                    "`{}` must be a relative path that stays inside its directory",
                    path.escape_debug()
                )
            });
        }
        require(
            (Span::secs(1)..=Span::secs(24 * 3600)).contains(timeout),
            "timeout",
            &|| "`build.timeout` must be from 1s to 24h".into(),
        );
        require(
            (Millicores(10)..=Millicores(4_096_000)).contains(cpu),
            "cpu",
            &|| "`build.cpu` must be from 0.01 to 4096 cores".into(),
        );
        require(
            (Bytes::mib(16).0..=1 << 50).contains(&memory.0),
            "memory",
            &|| "`build.memory` must be at least 16M".into(),
        );
        errors
    }
}

/// Returns whether a secret or a variable of this name can be passed to a build.
pub(crate) fn is_passable_name(name: &str) -> bool {
    super::is_variable_name(name) && !["HOME", "PATH", "TMPDIR"].contains(&name)
}

/// Returns whether `path` is relative and has no `.`, `..` or empty components.
fn is_safe_relative_path(path: &str) -> bool {
    path.len() <= 4096
        && !path.contains(char::is_control)
        && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn python(version: Option<&str>, at_run: AtRun) -> Tool {
        Tool {
            name: "python".into(),
            version: version.map(str::to_owned),
            why: String::new(),
            at_run,
        }
    }

    #[test]
    fn tool_yields_build_and_runtime_constraints() {
        let rule = |rule: Option<Constraint>| rule.map(|r| r.to_string()).unwrap_or_default();
        let tool = python(Some(">= 3.10"), AtRun::SameMinor);
        assert_eq!(rule(tool.constraint()), "toolchain.python version >= 3.10");
        assert_eq!(
            rule(tool.run_constraint("3.11.7")),
            "toolchain.python version >= 3.11, < 3.12"
        );
        assert_eq!(
            rule(python(None, AtRun::SameMajor).run_constraint("20.11.1")),
            "toolchain.python version >= 20, < 21"
        );
        assert_eq!(
            rule(python(None, AtRun::Any).run_constraint("3.11")),
            "toolchain.python exists"
        );
        assert_eq!(tool.run_constraint("what"), tool.constraint());
        assert_eq!(python(None, AtRun::No).run_constraint("3"), None);
    }

    #[test]
    fn plan_with_escaping_paths_is_rejected() {
        assert_eq!(BuildPlan::default().validation_errors(), []);
        let step = Step {
            name: "x".into(),
            run: CommandLine::Argv(vec![]),
            fills: Some("none".into()),
        };
        let plan = BuildPlan {
            tools: vec![python(Some("three"), AtRun::No)],
            steps: vec![step],
            exclude: vec![
                "../etc".into(),
                "/etc".into(),
                "a//b".into(),
                "fine/too".into(),
            ],
            caches: vec![Cache {
                name: "c".into(),
                at: CacheLocation::Home("..".into()),
                key: vec!["./a".into()],
            }],
            ..BuildPlan::default()
        };
        let fields: Vec<&str> = plan
            .validation_errors()
            .into_iter()
            .map(|(field, _)| field)
            .collect();
        assert_eq!(
            fields,
            [
                "tools", "steps", "steps", "exclude", "exclude", "exclude", "caches", "caches"
            ]
        );
    }
}
