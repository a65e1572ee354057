//! Toolchain requirements, and the node attributes that they are matched against.
//!
//! | Attribute | Value |
//! |---|---|
//! | `toolchain.NAME` | The node's default version |
//! | `toolchain.NAME.versions` | All versions on the node, separated by commas |
//! | `toolchain.mise.fetches` | The tools that the node can download, separated by commas |
//! | `toolchain.mise.programs` | `conda-forge` if the node can download any [program](is_program) from there |
//! | `toolchain.mise.custom` | The tools whose download source the operator has set, separated by commas |
//! | `toolchain.php.extensions` | The extensions of the node's default PHP, or else of its highest, in lowercase |
//!
//! The scheduler and the agent derive requirements with the same functions, so they agree on what a workload needs.

use std::collections::BTreeMap;

use super::{BuildPlan, Tool};
use crate::spec::database::Engine;
use crate::spec::php_site::is_extension_name;
use crate::spec::placement::{ComparisonOperator, ValuePredicate};
use crate::spec::{Attribute, Constraint, Driver, WorkloadSpec};

/// The attribute that lists the tools that a node can download.
pub const FETCHES_ATTRIBUTE: &str = "toolchain.mise.fetches";
/// The attribute of a node that can download any [program](is_program).
pub const PROGRAMS_ATTRIBUTE: &str = "toolchain.mise.programs";
/// The attribute that lists the extensions of a node's PHP, separated by commas.
pub const PHP_EXTENSIONS_ATTRIBUTE: &str = "toolchain.php.extensions";
/// The attribute that lists the tools whose download source the operator has set. Nothing is known about those sources.
pub const CUSTOM_ATTRIBUTE: &str = "toolchain.mise.custom";
/// The build variable that lists the extensions that PHP must have, separated by commas. As a variable, it passes
/// through older servers and agents.
pub const PHP_EXTENSIONS_VARIABLE: &str = "OPTIMUS_PHP_EXTENSIONS";
/// The runtimes, build tools and database servers that a node downloads by default.
pub const FETCHABLE: [&str; 15] = [
    "cargo", "composer", "dotnet", "mvn", "bun", "deno", "go", "java", "node", "php", "postgres",
    "python", "redis", "ruby", "valkey",
];
/// The tools that are database servers.
pub const DATABASES: [&str; 4] = ["mariadb", "postgres", "redis", "valkey"];
/// The installation instructions for mise.
pub const MISE_INSTALL_URL: &str = "https://mise.jdx.dev/installing-mise.html";

/// The tools with rules of their own, apart from [`FETCHABLE`] and [`DATABASES`].
const OTHER_TOOLS: [&str; 13] = [
    "bash", "bundle", "docker", "dockerd", "gradle", "npm", "pdm", "pipenv", "pnpm", "poetry",
    "uv", "yarn", "zsh",
];

/// The start and the end of the range of PHP versions that conda-forge has never built.
const PHP_NOT_BUILT: (&str, &str) = ("8.3", "8.5");
/// A version in the series that [`DOWNLOADED_PHP_EXTENSIONS`] describes.
const DOWNLOADED_PHP: &str = "8.5.99";
/// The extensions of conda-forge's PHP.
const DOWNLOADED_PHP_EXTENSIONS: &str = "bcmath,bz2,calendar,core,ctype,curl,date,dom,exif,fileinfo,filter,fpm,ftp,gmp,hash,\
    iconv,intl,json,lexbor,libxml,mbstring,openssl,pcntl,pcre,pdo,pdo_pgsql,pdo_sqlite,pgsql,phar,posix,random,readline,\
    reflection,session,shmop,simplexml,soap,sockets,sodium,spl,sqlite3,standard,sysvmsg,sysvsem,sysvshm,tokenizer,uri,xml,\
    xmlreader,xmlwriter,xsl,zend-opcache,zip,zlib";

/// The names that users know tools by, apart from the database servers.
const TITLES: [(&str, &str); 13] = [
    ("bun", "Bun"),
    ("bundle", "Bundler"),
    ("cargo", "Rust"),
    ("composer", "Composer"),
    ("deno", "Deno"),
    ("dotnet", ".NET"),
    ("go", "Go"),
    ("java", "Java"),
    ("mvn", "Maven"),
    ("node", "Node.js"),
    ("php", "PHP"),
    ("python", "Python"),
    ("ruby", "Ruby"),
];

/// Returns whether a current agent with the default settings downloads a tool.
pub fn is_downloadable(tool: &str) -> bool {
    FETCHABLE.contains(&tool) || ["bundle", "npm"].contains(&tool) || is_program(tool)
}

/// Returns the extensions that a plan needs from PHP. Names that no extension can have are ignored.
pub fn php_extensions(plan: &BuildPlan) -> Vec<&str> {
    let names = list(&plan.env, PHP_EXTENSIONS_VARIABLE).filter(|name| is_extension_name(name));
    names.take(super::ITEMS_MAX).collect()
}

/// Returns the items of a comma-separated value.
fn list<'a>(
    values: &'a BTreeMap<String, String>,
    name: &str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    values
        .get(name)
        .into_iter()
        .flat_map(|value| value.split(','))
}

/// Returns whether a tool is a program that runs beside the runtime, such as `ffmpeg`. Its name is that of its
/// conda-forge package.
pub fn is_program(tool: &str) -> bool {
    !(FETCHABLE.iter().chain(&DATABASES).chain(&OTHER_TOOLS)).any(|known| *known == tool)
}

/// Returns the name of the attribute that lists all versions of a tool.
pub fn versions_attribute(tool: &str) -> String {
    format!("toolchain.{tool}.versions")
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

    /// Describes the requirement in plain words, such as `Python 3.11` or `Node.js 20 or later`.
    pub fn title(&self) -> String {
        use ComparisonOperator::*;
        let engines = Engine::ALL.map(|engine| (engine.facts().name, engine.facts().title));
        let known = engines
            .iter()
            .chain(&TITLES)
            .find(|(tool, _)| *tool == self.tool);
        let name = known.map_or(self.tool.as_str(), |(_, title)| title);
        let bounds: Vec<_> = self.bounds().collect();
        let words: Vec<String> = match bounds.as_slice() {
            [(GreaterOrEqual, from), (Less, to)] if is_next_series(from, to) => vec![from.clone()],
            bounds => (bounds.iter())
                .map(|(operator, version)| match operator {
                    Less => format!("older than {version}"),
                    LessOrEqual => format!("{version} or older"),
                    Equal => version.clone(),
                    GreaterOrEqual => format!("{version} or later"),
                    Greater => format!("later than {version}"),
                })
                .collect(),
        };
        format!("{name} {}", words.join(" and "))
            .trim_end()
            .to_owned()
    }

    fn bounds(&self) -> impl Iterator<Item = &(ComparisonOperator, String)> {
        self.rules.iter().flat_map(|rule| match &rule.test {
            ValuePredicate::Version(bounds) => bounds.as_slice(),
            _ => &[],
        })
    }

    /// Returns a node's versions of the tool, whether they are acceptable or not, highest first.
    pub fn installed_versions<'a>(&self, attributes: &'a BTreeMap<String, String>) -> Vec<&'a str> {
        let mut versions: Vec<&str> = list(attributes, &versions_attribute(&self.tool)).collect();
        for default in list(attributes, &format!("toolchain.{}", self.tool)) {
            if !versions.contains(&default) {
                versions.push(default);
            }
        }
        versions
    }

    /// Returns whether a node downloads the tool from its default source. An older agent does not report that.
    fn has_default_source(&self, attributes: &BTreeMap<String, String>) -> bool {
        attributes.contains_key(PROGRAMS_ATTRIBUTE)
            && list(attributes, CUSTOM_ATTRIBUTE).all(|tool| tool != self.tool)
    }

    /// Returns whether a node's download source is known to have no acceptable version.
    pub fn is_absent_from_source(&self, attributes: &BTreeMap<String, String>) -> bool {
        use ComparisonOperator::*;
        let (start, end) = PHP_NOT_BUILT;
        let is = |version: &str, operator, limit: &str| {
            ValuePredicate::Compare(operator, limit.into()).evaluate(Some(version))
        };
        let starts_inside = self.bounds().any(|(operator, version)| {
            matches!(operator, Greater | GreaterOrEqual | Equal)
                && is(version, GreaterOrEqual, start)
        });
        let ends_inside = self.bounds().any(|(operator, version)| match operator {
            Less => is(version, LessOrEqual, end),
            LessOrEqual | Equal => is(version, Less, end),
            GreaterOrEqual | Greater => false,
        });
        self.tool == "php" && starts_inside && ends_inside && self.has_default_source(attributes)
    }

    /// Returns those of the `wanted` extensions that a node's PHP is known to lack. Other tools lack none.
    pub fn missing_extensions<'a>(
        &self,
        wanted: &[&'a str],
        attributes: &BTreeMap<String, String>,
    ) -> Vec<&'a str> {
        if self.tool != "php" {
            return vec![];
        }
        let mut accepted = self.installed_versions(attributes);
        let default = attributes.get("toolchain.php").map(String::as_str);
        let reported = default.or(accepted.first().copied());
        accepted.retain(|version| self.accepts(version));
        let present = match accepted.as_slice() {
            [] if self.has_default_source(attributes) && self.accepts(DOWNLOADED_PHP) => {
                Some(DOWNLOADED_PHP_EXTENSIONS)
            }
            [only] if Some(*only) == reported => {
                attributes.get(PHP_EXTENSIONS_ATTRIBUTE).map(String::as_str)
            }
            _ => None,
        };
        let is_missing =
            |name: &&str| present.is_some_and(|all| all.split(',').all(|one| one != *name));
        wanted.iter().copied().filter(is_missing).collect()
    }

    /// Returns how a node with these attributes can provide the tool.
    pub fn availability(&self, attributes: &BTreeMap<String, String>) -> Availability {
        let mut installed = self.installed_versions(attributes).into_iter();
        if installed.any(|version| self.accepts(version)) {
            Availability::Installed
        } else if list(attributes, FETCHES_ATTRIBUTE).any(|tool| tool == self.tool)
            || (is_program(&self.tool) && attributes.contains_key(PROGRAMS_ATTRIBUTE))
        {
            Availability::Fetchable
        } else {
            Availability::Missing
        }
    }
}

/// Returns whether `to` is the series that follows `from`, as 3.12 follows 3.11.
fn is_next_series(from: &str, to: &str) -> bool {
    let (prefix, last) = from.split_at(from.rfind('.').map_or(0, |dot| dot + 1));
    last.parse::<u32>()
        .is_ok_and(|last| to == format!("{prefix}{}", u64::from(last) + 1))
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
