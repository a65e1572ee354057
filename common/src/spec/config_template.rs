//! Config file templates: static analysis and rendering. This module does no I/O.
//!
//! The language is Jinja, without includes, macros or any external access. [`find_references`] lists the secrets and
//! workloads that a template uses before it is rendered, so that a node receives only those.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::Serde;
use minijinja::{AutoEscape, Environment, Error, UndefinedBehavior, Value};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::ids::{Name, WorkloadKey};
use crate::secret::SecretValue;

/// Maximum size of a rendered file.
pub const FILE_MAX: usize = 1 << 20;
/// The cost limit for one template. A unit of fuel is roughly one step or 64 bytes of memory.
const FUEL: u64 = 500_000;
/// Maximum length of a template excerpt in an error message.
const EXCERPT_MAX: usize = 80;
/// The placeholder that replaces a secret in user-visible text.
pub const MASK: &str = "***";

/// The variables that are available to a template.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct TemplateContext {
    pub project: String,
    pub environment: String,
    pub workload: String,
    /// The replica that the template is rendered for. Templates can also refer to it as `replica`.
    #[serde(rename = "copy")]
    pub replica: TemplateReplica,
    pub node: TemplateNode,
    /// The first of `ports`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    pub ports: BTreeMap<String, u16>,
    pub env: BTreeMap<String, String>,
    #[serde(serialize_with = "crate::secret::sent")]
    pub secret: BTreeMap<String, SecretValue>,
    /// The serving replicas of workloads in the same environment. A `-` in a workload name becomes `_`.
    pub services: BTreeMap<String, Vec<ServiceReplica>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct TemplateReplica {
    pub id: String,
    /// The replica name, for example `web-0`.
    pub name: String,
    pub index: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct TemplateNode {
    pub name: String,
    pub address: String,
    pub arch: String,
    pub pool: String,
    pub labels: BTreeMap<String, String>,
}

impl TemplateContext {
    pub fn add_service(&mut self, name: &Name, replicas: Vec<ServiceReplica>) {
        let with_identifiers = |replica: ServiceReplica| {
            let ports = replica
                .ports
                .iter()
                .map(|(name, port)| (to_identifier(name), *port))
                .collect();
            ServiceReplica { ports, ..replica }
        };
        self.services.insert(
            to_identifier(name.as_str()),
            replicas.into_iter().map(with_identifiers).collect(),
        );
    }
}

/// The address of one replica of another workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceReplica {
    /// The replica name, for example `db-0`.
    pub name: String,
    pub address: String,
    /// The first of `ports`.
    pub port: u16,
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
}

/// A workload's currently serving replicas, as sent to agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub key: WorkloadKey,
    #[serde(rename = "copies")]
    pub replicas: Vec<ServiceReplica>,
}

/// Converts a port or workload name to a template identifier. Identifiers cannot contain `-`, and names never contain
/// `_`.
pub fn to_identifier(name: &str) -> String {
    name.replace('-', "_")
}

/// The secrets and services that a template refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TemplateReferences {
    pub secrets: BTreeSet<String>,
    pub services: BTreeSet<Name>,
}

const KNOWN_VARIABLES: [&str; 10] = [
    "env",
    "environment",
    "node",
    "port",
    "ports",
    "project",
    "replica",
    "secret",
    "services",
    "workload",
];
const FUNCTIONS: [&str; 3] = ["dict", "namespace", "range"];

/// Parses a template and returns the secrets and services that it refers to.
///
/// # Errors
/// Returns a human-readable message with the line number.
pub fn find_references(template: &str) -> Result<TemplateReferences, String> {
    let env = environment();
    let compiled = env
        .template_from_str(template)
        .map_err(|error| describe_error(template, &error))?;
    let mut references = TemplateReferences::default();
    for path in compiled.undeclared_variables(true) {
        let mut parts = path.split('.');
        let root = parts.next().unwrap_or_default();
        let member = parts.next();
        match (root, member) {
            ("secret", Some(name)) => drop(references.secrets.insert(name.to_owned())),
            ("services", Some(name)) => {
                let name = name
                    .replace('_', "-")
                    .parse()
                    .map_err(|_| format!("`services.{name}` is not a valid workload name"))?;
                references.services.insert(name);
            }
            ("secret" | "services", None) => {
                return Err(format!(
                    "`{root}` must be followed by a dot and a name, so that the template's dependencies are known in advance"
                ));
            }
            // Stored templates can have this name for `replica`.
            ("copy", _) => {}
            (root, _) if KNOWN_VARIABLES.contains(&root) || FUNCTIONS.contains(&root) => {}
            (other, _) => {
                return Err(format!(
                    "unknown variable `{other}`; available variables: {}",
                    KNOWN_VARIABLES.join(", ")
                ));
            }
        }
    }
    Ok(references)
}

/// The context, with `copy` also under its standard name.
#[derive(Serialize)]
struct Variables<'a> {
    #[serde(flatten)]
    context: &'a TemplateContext,
    replica: &'a TemplateReplica,
}

/// Renders a template. Every value that it refers to must be defined.
///
/// # Errors
/// Returns a human-readable message with the line number. Secrets are masked.
pub fn render(
    template: &str,
    template_context: &TemplateContext,
) -> Result<Zeroizing<Vec<u8>>, String> {
    let env = environment();
    let failed = |error: Error| mask_secrets(describe_error(template, &error), template_context);
    let compiled = env.template_from_str(template).map_err(failed)?;
    let mut out = BoundedBuffer(Zeroizing::new(Vec::with_capacity(template.len())));
    match compiled.render_captured_to(
        Value::from(Serde(&Variables {
            context: template_context,
            replica: &template_context.replica,
        })),
        &mut out,
    ) {
        Ok(_) => Ok(out.0),
        Err(_) if out.0.len() >= FILE_MAX => {
            Err(format!("the rendered file would exceed {FILE_MAX} bytes"))
        }
        Err(error) => Err(failed(error)),
    }
}

fn environment() -> Environment<'static> {
    let mut env = Environment::new();
    env.set_undefined_behavior(UndefinedBehavior::Strict);
    env.set_auto_escape_callback(|_| AutoEscape::None);
    env.set_fuel(Some(FUEL));
    let syntax = SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .keep_trailing_newline(true)
        .build();
    env.set_syntax(syntax.expect("the default delimiters are valid"));
    env
}

/// Parses a file of `NAME=value` lines into environment variables. Blank lines and lines that start with `#` are
/// ignored, and quotes around a whole value are removed.
///
/// # Errors
/// Reports the number of the invalid line, without its value.
pub fn parse_env_file(bytes: &[u8]) -> Result<Vec<(String, Zeroizing<String>)>, String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "not valid UTF-8".to_owned())?;
    let mut found = Vec::new();
    for (n, line) in text
        .lines()
        .map(str::trim)
        .enumerate()
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        let syntax_error = || format!("line {}: expected NAME=value", n + 1);
        let (name, value) = line
            .strip_prefix("export ")
            .unwrap_or(line)
            .split_once('=')
            .ok_or_else(syntax_error)?;
        if let Some(why) = super::variable_name_error(name) {
            return Err(format!("line {}: {why}", n + 1));
        }
        let unquoted = ['"', '\'']
            .iter()
            .find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
        let value = unquoted.unwrap_or(value);
        if value.contains('\0') {
            return Err(syntax_error());
        }
        found.push((name.to_owned(), Zeroizing::new(value.to_owned())));
    }
    Ok(found)
}

/// Formats a template error for display, with the relevant excerpt.
fn describe_error(template: &str, error: &Error) -> String {
    let excerpt = error.range().and_then(|range| {
        // The engine reports only the end of a variable path. Extend the range to its start.
        let path = |c: char| c.is_alphanumeric() || "_.[]".contains(c);
        let begin = template.get(..range.start)?.trim_end_matches(path).len();
        Some(template.get(begin..range.end)?.trim()).filter(|excerpt| !excerpt.is_empty())
    });
    let excerpt = excerpt.map(|excerpt| {
        excerpt
            .lines()
            .next()
            .unwrap_or_default()
            .chars()
            .take(EXCERPT_MAX)
            .collect::<String>()
    });
    let line = error
        .line()
        .map_or_else(String::new, |line| format!("line {line}: "));
    match (error.kind(), error.detail(), excerpt) {
        (minijinja::ErrorKind::UndefinedError, _, Some(excerpt)) => {
            format!("{line}`{excerpt}` is undefined")
        }
        (minijinja::ErrorKind::SyntaxError, Some(detail), _) => format!("{line}{detail}"),
        (kind, Some(detail), _) => format!("{line}{kind}: {detail}"),
        (kind, None, _) => format!("{line}{kind}"),
    }
}

/// Masks secrets in an error message, since the engine may quote values.
fn mask_secrets(mut text: String, context: &TemplateContext) -> String {
    for value in context.secret.values() {
        text = text.replace(value.reveal(), MASK); // a secret is never empty
    }
    text
}

/// An output buffer that fails once it reaches [`FILE_MAX`].
struct BoundedBuffer(Zeroizing<Vec<u8>>);

impl io::Write for BoundedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let remaining = FILE_MAX - self.0.len();
        self.0
            .extend_from_slice(&bytes[..bytes.len().min(remaining)]);
        if bytes.len() > remaining {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            Ok(bytes.len())
        }
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn sample_context() -> TemplateContext {
        let replica = |name: &str, port| ServiceReplica {
            name: name.into(),
            address: "10.0.0.7".into(),
            port,
            ports: BTreeMap::new(),
        };
        TemplateContext {
            environment: "prod".into(),
            port: Some(20_001),
            env: BTreeMap::from([("LEVEL".into(), "info".into())]),
            secret: BTreeMap::from([(
                "KEY".into(),
                SecretValue::new("hunter2".to_owned()).unwrap(),
            )]),
            services: BTreeMap::from([(
                "my_db".into(),
                vec![replica("my-db-0", 5432), replica("my-db-1", 5433)],
            )]),
            ..TemplateContext::default()
        }
    }

    fn rendered(template: &str) -> Result<String, String> {
        render(template, &sample_context()).map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[test]
    fn template_renders_replica_secrets_and_services() {
        let template = "listen {{ port }}\nkey \"{{ secret.KEY }}\"\n{% for c in services.my_db %}\nserver {{ c.address }}:{{ c.port }};\n{% endfor %}\n\
             level {{ env.LEVEL | upper }} <{{ environment }}>\n";
        let text = "listen 20001\nkey \"hunter2\"\nserver 10.0.0.7:5432;\nserver 10.0.0.7:5433;\nlevel INFO <prod>\n";
        assert_eq!(rendered(template).unwrap(), text);
        let references = find_references(template).unwrap();
        assert_eq!(
            (references.secrets, references.services),
            (["KEY".to_owned()].into(), ["my-db".parse().unwrap()].into())
        );
        assert_eq!(
            rendered("{{ services.my_db[1].port }} {{ env.NONE | default('x') }}").unwrap(),
            "5433 x"
        );
        assert_eq!(
            find_references("{{ services.my_db[1].port }}{{ range(3) }}")
                .unwrap()
                .services
                .len(),
            1
        );
    }

    #[test]
    fn undefined_value_error_has_location_and_no_secrets() {
        for (template, error) in [
            ("a\n{{ env.NONE }}", "line 2: `env.NONE` is undefined"),
            (
                "{{ services.my_db[7].port }}",
                "line 1: `services.my_db[7].port` is undefined",
            ),
        ] {
            assert_eq!(rendered(template).unwrap_err(), error);
        }
        for template in [
            "{{ secret.KEY | int }}",
            "{{ secret.KEY + 1 }}",
            "{{ secret.KEY() }}",
            "{{ secret.KEY | tojson | int }}",
        ] {
            let error = rendered(template).unwrap_err();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn env_file_lines_are_parsed() {
        let found = parse_env_file(b"# x\n\nA=1\nexport B=\"x = 'y'\"\n C=\n").unwrap();
        let found: Vec<(&str, &str)> = found
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        assert_eq!(found, [("A", "1"), ("B", "x = 'y'"), ("C", "")]);
        assert_eq!(
            parse_env_file(b"A=1\nhunter2").unwrap_err(),
            "line 2: expected NAME=value"
        );
        assert!(
            parse_env_file(b"PORT=1")
                .unwrap_err()
                .contains("set by Optimus")
        );
    }

    #[test]
    fn references_must_be_statically_known() {
        for (template, error) in [
            ("{{ secret[env.X] }}", "`secret` must be followed by a dot"),
            (
                "{% for s in services %}{% endfor %}",
                "`services` must be followed by a dot",
            ),
            (
                "{{ secrets.KEY }}",
                "unknown variable `secrets`; available variables: env",
            ),
            ("a\n{% if %}", "line 2: "),
            ("{% include 'other' %}", "line 1: "),
            ("{% extends 'other' %}", "line 1: "),
        ] {
            let found = find_references(template).unwrap_err();
            assert!(found.starts_with(error), "{template}: {found}");
        }
    }

    #[test]
    fn runaway_template_is_stopped() {
        let doubled = format!(
            "{{% set a = 'xxxxxxxx' %}}{}{{{{ a }}}}",
            "{% set a = a ~ a %}".repeat(40)
        );
        for template in [
            doubled.as_str(),
            "{% for a in range(9999) %}{% for b in range(9999) %}x{% endfor %}{% endfor %}",
        ] {
            assert!(rendered(template).is_err());
        }
        let long = format!(
            "{{% for a in range(3000) %}}{}{{% endfor %}}",
            "x".repeat(1000)
        );
        assert!(
            rendered(&long)
                .unwrap_err()
                .contains("the rendered file would exceed")
        );
    }
}
