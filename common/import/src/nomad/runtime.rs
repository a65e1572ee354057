//! Translates Nomad's runtime variables, such as `NOMAD_PORT_http` and `attr.unique.hostname`.

use optimus_common::spec::config_template::to_identifier;
use optimus_common::spec::secret_name_error;

use super::ports;
use super::task::{Piece, Port, Task, Workload};
use crate::model::{ImportedSecret, escape_template, scalar, unused_name};
use crate::source::Node;

/// Variables with a direct equivalent: the name in Nomad, the template expression and the environment variable.
const EQUIVALENTS: [(&str, &str, Option<&str>); 13] = [
    ("NOMAD_ALLOC_INDEX", "replica.index", Some("OPTIMUS_INDEX")),
    ("NOMAD_ALLOC_ID", "replica.id", Some("OPTIMUS_ALLOC")),
    ("NOMAD_SHORT_ALLOC_ID", "replica.id[-8:]", None),
    ("NOMAD_ALLOC_NAME", "replica.name", None),
    (
        "NOMAD_NAMESPACE",
        "environment",
        Some("OPTIMUS_ENVIRONMENT"),
    ),
    ("node.unique.name", "node.name", None),
    ("node.unique.id", "node.name", None),
    ("attr.unique.hostname", "node.name", None),
    ("attr.unique.network.ip-address", "node.address", None),
    ("attr.unique.advertise.address", "node.address", None),
    ("attr.cpu.arch", "node.arch", None),
    ("node.class", "node.labels.class | default('')", None),
    ("node.pool", "node.pool", None),
];
/// The directories of a task: the variable, and the path in a container.
pub(super) const DIRECTORIES: [(&str, &str); 3] = [
    ("NOMAD_TASK_DIR", "/local"),
    ("NOMAD_SECRETS_DIR", "/secrets"),
    ("NOMAD_ALLOC_DIR", "/alloc"),
];

/// Returns whether Nomad, rather than a shell, provides the variable.
pub(super) fn is_nomad_variable(name: &str) -> bool {
    ["NOMAD_", "attr.", "node.", "meta.", "var."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

pub(super) fn expression(expression: impl Into<String>) -> Piece {
    Piece::Runtime {
        expression: Some(expression.into()),
        variable: None,
    }
}

pub(super) fn variable(name: impl Into<String>) -> Piece {
    Piece::Runtime {
        expression: None,
        variable: Some(name.into()),
    }
}

/// Splits text into literal parts, each with the name in the `${NAME}` that follows it, if any.
pub(super) fn references(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest.take()?;
        let Some((before, (name, after))) = text
            .split_once("${")
            .and_then(|(before, after)| Some((before, after.split_once('}')?)))
        else {
            return Some((text, None));
        };
        rest = Some(after);
        Some((before, Some(name)))
    })
}

/// Returns the text if it is the same for every replica.
pub(super) fn as_text(pieces: &[Piece]) -> Option<String> {
    pieces
        .iter()
        .map(|piece| {
            if let Piece::Text(text) = piece {
                Some(text.as_str())
            } else {
                None
            }
        })
        .collect()
}

/// Returns a config file template, unless a piece is available only as an environment variable.
pub(super) fn as_template(pieces: &[Piece]) -> Option<String> {
    let mut template = String::new();
    for piece in pieces {
        let expression = match piece {
            Piece::Text(text) => {
                template.push_str(&escape_template(text));
                continue;
            }
            Piece::Secret(name) => format!("secret.{name}"),
            Piece::Runtime { expression, .. } => expression.clone()?,
        };
        append_tag(&mut template, &format!("{{{{ {expression} }}}}"));
    }
    Some(template)
}

/// Appends text to a template without letting a brace at its end become part of a tag.
pub(super) fn append_tag(template: &mut String, text: &str) {
    if text.starts_with(['{', '%', '#']) && template.ends_with('{') {
        template.push_str("{ '{' }}");
    }
    template.push_str(text);
}

/// Returns the host and the port at which other workloads reach a port of a task.
pub(super) fn address(task: &Task<'_>, port: &Port) -> (Piece, Piece) {
    let replica = format!("services.{}[0]", to_identifier(&task.name));
    match port.inner {
        Some(number) => (
            Piece::Text(task.name.clone()),
            Piece::Text(number.to_string()),
        ),
        None => (
            expression(format!("{replica}.address")),
            expression(format!("{replica}.ports.{}", to_identifier(&port.name))),
        ),
    }
}

/// Finds the task and the port behind a service name.
pub(super) fn find_service<'a, 's>(
    tasks: &'a [Task<'s>],
    name: &str,
) -> Option<(&'a Task<'s>, &'a Port)> {
    tasks.iter().find_map(|task| {
        let has_name = |service: &&Node<'_>| {
            service
                .get("name")
                .peek()
                .as_str()
                .is_some_and(|own| to_identifier(own) == to_identifier(name))
        };
        Some((
            task,
            task.port(&scalar(
                task.services.iter().find(has_name)?.get("port").peek(),
            )?)?,
        ))
    })
}

impl Workload<'_, '_> {
    /// Records a secret that the user must set. `origin` identifies its value in the job.
    pub fn secret(&mut self, name: &str, origin: &str) -> Piece {
        let name: String = name
            .chars()
            .map(|c| {
                if c.is_ascii_alphanumeric() {
                    c.to_ascii_uppercase()
                } else {
                    '_'
                }
            })
            .take(100)
            .collect();
        let name = if secret_name_error(&name).is_some() {
            format!("APP_{name}")
        } else {
            name
        };
        let name = unused_name(&name, |name| {
            self.imported
                .secrets
                .get(name)
                .is_some_and(|other| other.origin != origin)
        });
        self.imported.secrets.insert(
            name.clone(),
            ImportedSecret {
                value: None,
                origin: origin.to_owned(),
            },
        );
        Piece::Secret(name)
    }

    /// Replaces each `${NAME}` for which `lookup` has a value, and reports the other variables of Nomad.
    pub fn interpolate(
        &mut self,
        node: &Node<'_>,
        text: &str,
        lookup: impl Fn(&mut Self, &str) -> Option<Vec<Piece>>,
    ) -> Vec<Piece> {
        let mut pieces = Vec::new();
        for (literal, name) in references(text) {
            pieces.push(Piece::Text(literal.to_owned()));
            let Some(name) = name else { continue };
            pieces.extend(lookup(self, name).unwrap_or_else(|| {
                if is_nomad_variable(name) {
                    self.warn(
                        node,
                        format!("`${{{name}}}` has no equivalent and stays as text; replace it"),
                    );
                }
                vec![Piece::Text(format!("${{{name}}}"))]
            }));
        }
        pieces.retain(|piece| *piece != Piece::Text(String::new()));
        pieces
    }

    /// Reads a value whose variables are all known now. Any other value stays unused.
    pub fn literal(&self, node: &Node<'_>) -> Option<String> {
        node.read(|text| self.expand(text))
    }

    pub fn expand(&self, text: &str) -> Option<String> {
        references(text)
            .map(|(text, name)| {
                Some(
                    text.to_owned()
                        + &name.map_or(Some(String::new()), |name| self.constant(name))?,
                )
            })
            .collect()
    }

    /// Returns the value of a runtime variable.
    pub fn resolve(&mut self, name: &str) -> Option<Vec<Piece>> {
        if let Some((_, expression, variable)) =
            EQUIVALENTS.iter().find(|(known, ..)| *known == name)
        {
            return Some(vec![Piece::Runtime {
                expression: Some((*expression).into()),
                variable: variable.map(str::to_owned),
            }]);
        }
        if let Some(input) = name.strip_prefix("var.") {
            return Some(vec![self.secret(input, name)]);
        }
        if let Some(label) = name.strip_prefix("meta.") {
            return Some(vec![expression(format!(
                "node.labels[{}] | default('')",
                serde_json::json!(label)
            ))]);
        }
        if let Some(key) = name
            .strip_prefix("NOMAD_META_")
            .filter(|key| self.is_parameter(key))
        {
            return Some(vec![variable(format!(
                "OPTIMUS_PARAM_{}",
                key.to_uppercase()
            ))]);
        }
        self.constant(name)
            .map(|text| vec![Piece::Text(text)])
            .or_else(|| self.network_variable(name))
    }

    fn is_parameter(&self, key: &str) -> bool {
        let required = self.task.job.peek()["parameterized"]["meta_required"].as_array();
        required.into_iter().flatten().any(|name| {
            name.as_str()
                .is_some_and(|name| name.eq_ignore_ascii_case(key))
        })
    }

    fn constant(&self, name: &str) -> Option<String> {
        let task = self.task;
        let job = self.task.job.peek();
        if let Some(key) = name
            .strip_prefix("NOMAD_META_")
            .filter(|key| !self.is_parameter(key))
        {
            let mut entries = task
                .scoped("meta")
                .into_iter()
                .flat_map(|meta| meta.entries());
            let entry = entries.find(|entry| {
                entry
                    .key()
                    .replace(['-', '.'], "_")
                    .eq_ignore_ascii_case(&key.replace(['-', '.'], "_"))
            })?;
            return scalar(entry.peek()).filter(|value| !value.contains("${"));
        }
        match name {
            "NOMAD_JOB_NAME" | "NOMAD_JOB_ID" | "JOB" => Some(task.job.key().into()),
            "NOMAD_GROUP_NAME" | "TASKGROUP" => Some(
                if task.group.exists() {
                    task.group.key()
                } else {
                    task.node.key()
                }
                .into(),
            ),
            "NOMAD_TASK_NAME" | "TASK" => Some(task.node.key().into()),
            "NOMAD_REGION" | "node.region" => scalar(&job["region"]).or(Some("global".into())),
            "NOMAD_DC" | "node.datacenter" => scalar(&job["datacenters"][0])
                .filter(|name| name != "*" && job["datacenters"][1].is_null()),
            "NOMAD_MEMORY_LIMIT" => {
                scalar(&task.node.peek()["resources"]["memory"]).or(Some("300".into()))
            }
            "NOMAD_CPU_LIMIT" => {
                scalar(&task.node.peek()["resources"]["cpu"]).or(Some("100".into()))
            }
            "attr.kernel.name" => Some("linux".into()),
            _ => DIRECTORIES
                .iter()
                .find(|(known, _)| *known == name && task.is_container)
                .map(|(_, path)| (*path).into()),
        }
    }

    fn network_variable(&mut self, name: &str) -> Option<Vec<Piece>> {
        let task = self.task;
        let tasks = self.all_tasks;
        let name = name.strip_prefix("NOMAD_")?;
        let (scope, name) = ["HOST_", "ALLOC_", "UPSTREAM_"]
            .iter()
            .find_map(|scope| Some((*scope, name.strip_prefix(scope)?)))
            .unwrap_or(("", name));
        let (part, label) = name
            .split_once('_')
            .filter(|(part, _)| ["IP", "PORT", "ADDR"].contains(part))?;
        // A port of another task is named LABEL or TASK_LABEL.
        let mut in_group =
            std::iter::once(task).chain(tasks.iter().filter(|other| other.is_in_group_of(task)));
        let (owner, port) = match scope {
            "UPSTREAM_" => find_service(tasks, label)?,
            _ => in_group.find_map(|owner| {
                let short = to_identifier(label)
                    .strip_prefix(&format!("{}_", to_identifier(owner.node.key())))
                    .map(str::to_owned);
                Some((owner, owner.port(label).or_else(|| owner.port(&short?))?))
            })?,
        };
        let (host, number) = if owner.name == task.name {
            let assigned = Piece::Runtime {
                expression: Some(format!("ports.{}", to_identifier(&port.name))),
                variable: Some(ports::variable(task, port)),
            };
            let wants_host_port = scope == "HOST_" || part == "ADDR";
            match (
                if wants_host_port {
                    port.host
                } else {
                    port.inner
                },
                port.inner,
            ) {
                (Some(number), _) => (expression("node.address"), Piece::Text(number.to_string())),
                (None, None) => (expression("node.address"), assigned),
                // A container does not know its port on the node.
                (None, Some(_)) if part == "PORT" => return None,
                (None, Some(_)) if part == "IP" => return Some(vec![expression("node.address")]),
                (None, Some(inner)) => {
                    self.warn(
                        &task.node,
                        format!(
                            "NOMAD_ADDR_{label} became {}:{inner}, which leads to any replica",
                            task.name
                        ),
                    );
                    address(task, port)
                }
            }
        } else {
            address(owner, port)
        };
        Some(match part {
            "IP" => vec![host],
            "PORT" => vec![number],
            _ => vec![host, Piece::Text(":".into()), number],
        })
    }
}
