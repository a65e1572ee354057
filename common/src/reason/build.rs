//! The recognised causes of a failed build, and the step that fixes each.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::HostMemory;
use crate::time::Span;
use crate::units::Bytes;
use crate::workload_text::WorkloadText;

/// The recognised cause of a failed build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildCause {
    /// The build reads a variable that the workload has, but that builds do not receive.
    WithheldVariable {
        name: String,
        supply: VariableSupply,
        /// Whether a Dockerfile must also declare the variable.
        dockerfile: bool,
        /// The further such variables that the failing code names. A program stops at the first one that it misses.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        others: BTreeMap<String, VariableSupply>,
    },
    /// The build reads a variable that the workload does not have either.
    UnsetVariable {
        #[schema(value_type = String)]
        name: WorkloadText,
        dockerfile: bool,
    },
    /// The build tried to connect to the placeholder that it got for this database URL.
    ConnectsToDatabase {
        name: String,
    },
    /// The build wrote the placeholder that it got for this database URL into its output.
    PlaceholderInOutput {
        name: String,
        #[schema(value_type = String)]
        file: WorkloadText,
    },
    OutOfMemory {
        limit: Bytes,
        /// Set if the node cannot spare twice the limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shortage: Option<MemoryShortage>,
    },
    TimedOut {
        limit: Span,
    },
    /// A dependency needs another version of this tool.
    ToolVersion {
        tool: String,
        /// The oldest version that the dependency accepts, if its error names one.
        minimum: Option<String>,
    },
    NoCompiler,
    /// A C header or library is missing.
    NoHeader {
        /// The Debian packages that the node needs, or none if the library is not a well-known one.
        packages: Vec<String>,
    },
    /// The node's Python cannot create a virtual environment.
    NoVenv,
}

/// The memory that a node could spare for a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryShortage {
    pub spare: Bytes,
    pub host: HostMemory,
}

/// The setting that gives a build one of the workload's variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VariableSupply {
    /// A plain value is listed in `build_variables`.
    BuildVariables,
    /// A secret is listed in `build.secrets`.
    BuildSecrets,
    /// A value that exists only at runtime, such as an address in the cluster, gets a stand-in in `build.env`.
    BuildEnv,
    /// A framework setting is stored as a secret, and must be a variable in `env` instead.
    Env,
}

/// The next step after a failed build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildFix {
    /// Add `lines` to the workload in `optimus.toml`. `also` is what else the fix takes.
    AddLines {
        lines: Vec<String>,
        also: Option<String>,
    },
    /// A step that no single setting expresses.
    Advice(String),
}

impl BuildCause {
    /// Returns the sentence that describes the cause. It can contain workload text without a label, so it is for
    /// clients. A server formats the cause with `Display`.
    pub fn message(&self) -> String {
        match self {
            Self::WithheldVariable { name, others, .. } if others.is_empty() => {
                format!("builds do not get {name}")
            }
            Self::WithheldVariable { name, others, .. } => {
                let others = Vec::from_iter(others.keys().map(String::as_str)).join(", ");
                format!("builds do not get {name}, and the same code also names {others}")
            }
            Self::UnsetVariable { name, .. } => format!("{} is not set", name.reveal()),
            Self::ConnectsToDatabase { name } => {
                format!("the build connects to {name}, but builds cannot reach databases")
            }
            Self::PlaceholderInOutput { name, file } => format!(
                "the build wrote its placeholder for {name} into {}",
                file.reveal()
            ),
            Self::OutOfMemory {
                limit,
                shortage: Some(MemoryShortage { spare, host }),
            } if spare <= limit => format!(
                "the node ran out of memory, and could spare only {} for the build; {host}",
                spare.human()
            ),
            Self::OutOfMemory { limit, .. } => {
                format!("the build ran out of memory (limit {limit})")
            }
            Self::TimedOut { limit } => format!("the build exceeded `build.timeout` ({limit})"),
            Self::ToolVersion { tool, minimum } => match minimum {
                Some(minimum) => format!("a dependency needs {tool} {minimum} or later"),
                None => format!("a dependency may need another version of {tool}"),
            },
            Self::NoCompiler => "the node has no C compiler".into(),
            Self::NoHeader { .. } => "the node lacks a C header or library".into(),
            Self::NoVenv => "the node's Python cannot create a virtual environment".into(),
        }
    }

    /// Returns the next step. Like [`message`](Self::message), it is for clients.
    pub fn fix(&self) -> BuildFix {
        let add = |line: String| BuildFix::AddLines {
            lines: vec![line],
            also: None,
        };
        let advice = |text: &str| BuildFix::Advice(text.to_owned());
        match self {
            Self::WithheldVariable {
                name,
                supply,
                dockerfile,
                others,
            } => supply.fix(name, *dockerfile, others),
            Self::UnsetVariable { name, dockerfile } => {
                VariableSupply::BuildEnv.fix(name.reveal(), *dockerfile, &BTreeMap::new())
            }
            Self::ConnectsToDatabase { .. } => advice(
                "query the database only at runtime, and run migrations in `release_command`",
            ),
            Self::PlaceholderInOutput { name, .. } => {
                BuildFix::Advice(format!("read {name} at runtime instead of compiling it in"))
            }
            Self::OutOfMemory { limit, shortage } => {
                let doubled = Bytes(limit.0.saturating_mul(2));
                match shortage.as_ref().map_or(doubled, |short| short.spare) {
                    raised if raised > *limit => add(format!("build.memory = \"{raised}\"")),
                    _ => BuildFix::Advice(format!(
                        "build with fewer parallel workers, or {}",
                        HostMemory::FIX
                    )),
                }
            }
            Self::TimedOut { limit } => add(format!(
                "build.timeout = \"{}\"",
                Span::secs(limit.as_duration().as_secs().saturating_mul(2))
            )),
            Self::ToolVersion { tool, minimum } => match minimum {
                Some(minimum) => add(format!("build.tools = [\"{tool} >= {minimum}\"]")),
                None => BuildFix::Advice(format!(
                    "select the version of {tool} that the application was written for in `build.tools`"
                )),
            },
            Self::NoCompiler => advice(
                "run `apt-get install build-essential` on the node, or add \"gcc\", \"gxx\" and \"make\" to `build.tools`",
            ),
            Self::NoHeader { packages } if !packages.is_empty() => BuildFix::Advice(format!(
                "run `apt-get install {}` on the nodes",
                packages.join(" ")
            )),
            Self::NoHeader { .. } => advice(
                "install its -dev package on the nodes, or build an image with `optimus init --dockerfile`",
            ),
            Self::NoVenv => advice("run `apt-get install python3-venv` on the node"),
        }
    }
}

impl VariableSupply {
    /// Returns the lines of a project file that supply the variables.
    fn lines(self, names: &[&str]) -> Vec<String> {
        let each = |table: &str| {
            Vec::from_iter(
                names
                    .iter()
                    .map(|name| format!("{table}.{name} = \"VALUE\"")),
            )
        };
        match self {
            _ if names.is_empty() => vec![],
            Self::BuildVariables => vec![format!("build_variables = {names:?}")],
            Self::BuildSecrets => vec![format!("build.secrets = {names:?}")],
            Self::BuildEnv => each("build.env"),
            Self::Env => each("env"),
        }
    }

    fn fix(
        self,
        name: &str,
        dockerfile: bool,
        others: &BTreeMap<String, VariableSupply>,
    ) -> BuildFix {
        let mut lines = vec![];
        let kinds = [
            Self::BuildSecrets,
            Self::BuildVariables,
            Self::BuildEnv,
            Self::Env,
        ];
        for kind in kinds {
            let alike = others.iter().filter(|(_, supply)| **supply == kind);
            let names = (kind == self)
                .then_some(name)
                .into_iter()
                .chain(alike.map(|(name, _)| name.as_str()));
            lines.extend(kind.lines(&Vec::from_iter(names)));
        }
        let also = match self {
            _ if self == Self::Env || others.values().any(|supply| *supply == Self::Env) => {
                Some("remove the secret of the same name as each `env` entry".to_owned())
            }
            Self::BuildSecrets => {
                dockerfile.then(|| format!("use `RUN --mount=type=secret,id={name},env={name}`"))
            }
            _ => dockerfile.then(|| format!("add `ARG {name}` to the Dockerfile")),
        };
        BuildFix::AddLines { lines, also }
    }
}

/// Writes the cause and its fix. Workload text comes last, behind its label.
impl fmt::Display for BuildCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnsetVariable { name, .. } => {
                write!(f, "a variable is not set; add it to `build.env`; {name}")
            }
            Self::PlaceholderInOutput { name, file } => write!(
                f,
                "the build wrote its placeholder for {name} into a file; {}; {file}",
                self.fix()
            ),
            _ => write!(f, "{}; {}", self.message(), self.fix()),
        }
    }
}

impl fmt::Display for BuildFix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLines { lines, also } => {
                write!(f, "add `{}` to optimus.toml", lines.join("` and `"))?;
                // TOML cannot add a key to a string.
                if lines.iter().any(|line| line.starts_with("build.")) {
                    f.write_str(", in place of any `build = \"auto\"`")?;
                }
                also.iter().try_for_each(|also| write!(f, ", and {also}"))
            }
            Self::Advice(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixes_are_lines_of_a_project_file() {
        let withheld = |supply, dockerfile| BuildCause::WithheldVariable {
            name: "KEY".into(),
            supply,
            dockerfile,
            others: BTreeMap::new(),
        };
        let limit = Bytes::mib(2048);
        for (cause, fix) in [
            (
                BuildCause::OutOfMemory {
                    limit,
                    shortage: None,
                },
                "add `build.memory = \"4G\"` to optimus.toml, in place of any `build = \"auto\"`",
            ),
            (
                withheld(VariableSupply::BuildSecrets, false),
                "add `build.secrets = [\"KEY\"]` to optimus.toml, in place of any `build = \"auto\"`",
            ),
            (
                withheld(VariableSupply::BuildVariables, true),
                "add `build_variables = [\"KEY\"]` to optimus.toml, and add `ARG KEY` to the Dockerfile",
            ),
        ] {
            assert_eq!(cause.fix().to_string(), fix);
        }
    }

    #[test]
    fn one_fix_supplies_every_variable_of_the_failing_code() {
        use VariableSupply::{BuildSecrets, BuildVariables};
        let cause = BuildCause::WithheldVariable {
            name: "KEY".into(),
            supply: BuildSecrets,
            dockerfile: false,
            others: [
                ("HOSTS".into(), BuildVariables),
                ("TOKEN".into(), BuildSecrets),
            ]
            .into(),
        };
        let lines = [
            r#"build.secrets = ["KEY", "TOKEN"]"#,
            r#"build_variables = ["HOSTS"]"#,
        ]
        .map(String::from)
        .into();
        assert_eq!(cause.fix(), BuildFix::AddLines { lines, also: None });
    }

    #[test]
    fn name_from_the_build_log_keeps_its_label() {
        let cause = BuildCause::UnsetVariable {
            name: "FROM_LOG".into(),
            dockerfile: false,
        };
        let text = cause.to_string();
        assert_eq!(text.matches("FROM_LOG").count(), 1);
        assert!(text.ends_with("workload output: FROM_LOG"), "{text}");
    }
}
