//! Toolchain requirements, and the node attributes that they are matched against.
//!
//! | Attribute | Value |
//! |---|---|
//! | `toolchain.NAME` | The node's default version |
//! | `toolchain.NAME.versions` | All versions on the node, separated by commas |
//! | `toolchain.mise.fetches` | The tools that the node can download, separated by commas |
//!
//! The scheduler and the agent derive requirements with the same functions, so they agree on what a workload needs.

use std::collections::BTreeMap;

use super::{BuildPlan, Tool};
use crate::spec::placement::ValuePredicate;
use crate::spec::{Attribute, Constraint, Driver, WorkloadSpec};

/// The cluster version from which nodes report all their versions, and builds record the ones they used.
pub const SINCE_VERSION: u32 = 6;
/// The attribute that lists the tools that a node can download.
pub const FETCHES_ATTRIBUTE: &str = "toolchain.mise.fetches";
/// The runtimes and database servers that a node with mise downloads by default.
pub const FETCHABLE: [&str; 11] = [
    "bun", "deno", "go", "java", "node", "php", "postgres", "python", "redis", "ruby", "valkey",
];
/// The tools that are database servers.
pub const DATABASES: [&str; 4] = ["mariadb", "postgres", "redis", "valkey"];
/// The installation instructions for mise.
pub const MISE_INSTALL_URL: &str = "https://mise.jdx.dev/installing-mise.html";

/// Returns the name of the attribute that lists all versions of a tool.
pub fn versions_attribute(tool: &str) -> String {
    format!("toolchain.{tool}.versions")
}

/// Returns whether an attribute may be stored only from [`SINCE_VERSION`], because older servers would place workloads
/// differently.
pub fn is_extended_attribute(name: &str) -> bool {
    name.strip_prefix("toolchain.")
        .is_some_and(|rest| rest.contains('.'))
}

/// Returns the tool that a constraint requires, if it has the form `toolchain.NAME exists` or `toolchain.NAME version
/// RANGE`. Other constraints apply only to the node's default version.
pub fn required_tool(rule: &Constraint) -> Option<&str> {
    let (Attribute::Attr(name), ValuePredicate::Exists | ValuePredicate::Version(_)) =
        (&rule.attribute, &rule.test)
    else {
        return None;
    };
    name.strip_prefix("toolchain.")
        .filter(|tool| !tool.contains('.'))
}

/// How a node can provide a tool, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    Missing,
    Fetchable,
    Installed,
}

/// A tool that a build or a replica needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    pub tool: String,
    /// The conditions that one version must meet.
    pub rules: Vec<Constraint>,
    /// The version that built the artifact, which is the first choice for running it.
    pub preferred: Option<String>,
}

impl Requirement {
    /// Returns the tools that a plan's steps need.
    pub fn for_build(plan: &BuildPlan) -> Vec<Requirement> {
        let rules: Vec<Constraint> = plan.tools.iter().filter_map(Tool::constraint).collect();
        Self::from_rules(&rules, &BTreeMap::new())
    }

    /// Returns the tools that a process needs to run an uploaded source or the output of its build. A process
    /// without one gets only database servers: its other constraints test the node's default versions.
    pub fn for_run(spec: &WorkloadSpec) -> Vec<Requirement> {
        if spec.driver != Driver::Process {
            return vec![];
        }
        if spec.artifact.is_none() {
            let mut required = Self::from_rules(&spec.placement.constraints, &BTreeMap::new());
            required.retain(Requirement::is_database);
            return required;
        }
        match spec
            .build
            .as_ref()
            .and_then(|plan| plan.provenance.as_ref())
        {
            Some(made) => Self::from_rules(
                made.constraints.iter().chain(&spec.placement.constraints),
                &made.tools,
            ),
            None => Self::from_rules(&spec.placement.constraints, &BTreeMap::new()),
        }
    }

    fn from_rules<'a>(
        rules: impl IntoIterator<Item = &'a Constraint>,
        built_with: &BTreeMap<String, String>,
    ) -> Vec<Requirement> {
        let mut all: Vec<Requirement> = Vec::new();
        for rule in rules {
            let Some(tool) = required_tool(rule) else {
                continue;
            };
            match all.iter_mut().find(|known| known.tool == tool) {
                Some(known) => known.rules.push(rule.clone()),
                None => all.push(Requirement {
                    tool: tool.into(),
                    rules: vec![rule.clone()],
                    preferred: built_with.get(tool).cloned(),
                }),
            }
        }
        all
    }

    pub fn accepts(&self, version: &str) -> bool {
        self.rules
            .iter()
            .all(|rule| rule.test.evaluate(Some(version)))
    }

    pub fn is_database(&self) -> bool {
        DATABASES.contains(&self.tool.as_str())
    }

    /// Returns the Debian package to install, if the tool is a database server.
    pub fn debian_package(&self) -> Option<String> {
        let tool = self.tool.as_str();
        if tool != "postgres" {
            return self.is_database().then(|| format!("{tool}-server"));
        }
        // PostgreSQL has a package for each major version, and a Debian release has only one of them.
        let major = (10..100).find(|major| self.accepts(&format!("{major}.0")));
        Some(
            match major.filter(|major| !self.accepts(&format!("{}.0", major + 1))) {
                Some(major) => format!("postgresql-{major} from apt.postgresql.org"),
                None => "postgresql".to_owned(),
            },
        )
    }

    /// Returns how a node with these attributes can provide the tool.
    pub fn availability(&self, attributes: &BTreeMap<String, String>) -> Availability {
        let list = |name: &str| {
            attributes
                .get(name)
                .map(|value| value.split(','))
                .into_iter()
                .flatten()
        };
        let default = format!("toolchain.{}", self.tool);
        let all = versions_attribute(&self.tool);
        if list(&default)
            .chain(list(&all))
            .any(|version| self.accepts(version))
        {
            Availability::Installed
        } else if list(FETCHES_ATTRIBUTE).any(|tool| tool == self.tool) {
            Availability::Fetchable
        } else {
            Availability::Missing
        }
    }
}

/// Formats the requirement as in `build.tools`: `python >= 3.11, < 3.12`.
impl std::fmt::Display for Requirement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let range = |rule: &Constraint| {
            rule.to_string()
                .split_once(" version ")
                .map(|(_, range)| range.to_owned())
        };
        let ranges: Vec<String> = self.rules.iter().filter_map(range).collect();
        f.write_str(format!("{} {}", self.tool, ranges.join(", ")).trim_end())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn one_version_must_meet_all_rules_of_a_tool() {
        let rules = [
            "toolchain.node version >= 20",
            "toolchain.node version < 22",
            "toolchain.go >= 1",
            "arch = amd64",
        ];
        let required = Requirement::from_rules(
            &rules.map(|rule| rule.parse::<Constraint>().unwrap()),
            &BTreeMap::new(),
        );
        let [node] = required.as_slice() else {
            panic!("{required:?}")
        };
        assert_eq!(node.to_string(), "node >= 20, < 22");
        let on = |name: &str, value: &str| {
            node.availability(&BTreeMap::from([(name.to_owned(), value.to_owned())]))
        };
        assert_eq!(on("toolchain.node", "20.1.0"), Availability::Installed);
        assert_eq!(
            on("toolchain.node.versions", "22.0.0,20.1.0"),
            Availability::Installed
        );
        assert_eq!(
            on("toolchain.node.versions", "22.0.0,18.1.0"),
            Availability::Missing
        );
        assert_eq!(on(FETCHES_ATTRIBUTE, "go,node"), Availability::Fetchable);
        assert_eq!(on(FETCHES_ATTRIBUTE, "go"), Availability::Missing);
    }

    #[test]
    fn database_servers_name_their_debian_package() {
        let package = |rule: &str| {
            Requirement::from_rules(&[rule.parse::<Constraint>().unwrap()], &BTreeMap::new())[0]
                .debian_package()
        };
        assert_eq!(
            package("toolchain.postgres version >= 17, < 18").unwrap(),
            "postgresql-17 from apt.postgresql.org"
        );
        assert_eq!(package("toolchain.postgres exists").unwrap(), "postgresql");
        assert_eq!(
            package("toolchain.mariadb exists").unwrap(),
            "mariadb-server"
        );
        assert_eq!(package("toolchain.node exists"), None);
    }
}
