//! Config files that the agent renders for each replica, for programs that read settings and secrets from files.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::Validator;
use super::config_template::{self, TemplateReferences};
use super::error::{nearest, printable};
use super::node::{Node, Value};
use super::read::{Fields, SpecReader};
use super::types::WorkloadSpec;
use crate::ids::Name;

/// Maximum number of config files per workload.
const FILES_MAX: usize = 50;
/// Maximum size of one template, and of all of a workload's templates. They are stored in the replicated state and sent
/// to every node that runs the workload.
pub const TEMPLATE_MAX: usize = 64 << 10;
const TEMPLATES_MAX: usize = 256 << 10;
/// Maximum number of services that a workload's templates can refer to.
const SERVICES_MAX: usize = 32;

/// A config file rendered from a template. It is stored in memory, is readable only by the replica's user, and is
/// removed with the replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigFile {
    /// The template text.
    pub template: String,
    /// The path that the template was read from, relative to the project file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// An additional absolute path at which the replica sees the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Whether each `NAME=value` line of the file also becomes an environment variable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub variables: bool,
    /// The action to take when the rendered content changes while the replica is running.
    #[serde(default, skip_serializing_if = "OnChange::is_default")]
    pub on_change: OnChange,
    /// The secrets that the template refers to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// The workloads whose endpoints the template refers to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Name>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// Restart the replica.
    #[default]
    Restart,
    /// Rewrite the file and do nothing else.
    Nothing,
    /// Rewrite the file and send this signal to the replica.
    Hup,
    Usr1,
    Usr2,
}

const ON_CHANGE: [(&str, OnChange); 5] = [
    ("restart", OnChange::Restart),
    ("nothing", OnChange::Nothing),
    ("HUP", OnChange::Hup),
    ("USR1", OnChange::Usr1),
    ("USR2", OnChange::Usr2),
];

impl OnChange {
    fn is_default(&self) -> bool {
        *self == OnChange::default()
    }
}

impl ConfigFile {
    /// Creates a config file from a template, recording the secrets and services that it refers to.
    ///
    /// # Errors
    /// Returns a message if the template is invalid.
    pub fn from_template(template: String) -> Result<Self, String> {
        let mut file = ConfigFile::default();
        file.set_template(template)?;
        Ok(file)
    }

    /// Sets the template text that was read from `source`.
    ///
    /// # Errors
    /// Returns a message if the template is invalid.
    pub fn set_template(&mut self, template: String) -> Result<(), String> {
        let TemplateReferences { secrets, services } = config_template::find_references(&template)?;
        self.secrets = secrets.into_iter().collect();
        self.services = services.into_iter().collect();
        self.template = template;
        Ok(())
    }

    /// Returns whether the template is an external file that has not been read yet.
    pub fn is_unread(&self) -> bool {
        self.source.is_some() && self.template.is_empty()
    }
}

impl WorkloadSpec {
    /// Returns all secrets that the workload receives: as variables, in `env` values, in files, as a registry login or
    /// as the password of its database.
    pub fn all_secrets(&self) -> BTreeSet<&String> {
        let login = self
            .container()
            .and_then(|container| container.auth_secret.as_ref());
        self.secrets_in_variables()
            .chain(self.runtime.files.values().flat_map(|file| &file.secrets))
            .chain(login)
            .chain(self.database.iter().flat_map(|database| database.secrets()))
            .collect()
    }

    fn secrets_in_variables(&self) -> impl Iterator<Item = &String> {
        self.secrets
            .iter()
            .chain(self.runtime.env_references.values().flatten())
    }

    /// Returns whether a new version of the secret requires a restart. It does not if the secret is used only in files
    /// that can be updated in place.
    pub fn restarts_for_secret(&self, name: &str) -> bool {
        let uses_secret = |file: &ConfigFile| file.secrets.iter().any(|secret| secret == name);
        self.secrets_in_variables().any(|secret| secret == name)
            || self
                .runtime
                .files
                .values()
                .any(|file| file.on_change == OnChange::Restart && uses_secret(file))
    }

    /// Returns the workloads whose endpoints the templates refer to.
    pub fn referenced_services(&self) -> BTreeSet<&Name> {
        self.runtime
            .files
            .values()
            .flat_map(|file| &file.services)
            .collect()
    }
}

/// Returns the parts of the config files that need a restart to change.
pub(super) fn restart_fields(files: &BTreeMap<String, ConfigFile>) -> BTreeMap<String, ConfigFile> {
    let restart_part = |file: &ConfigFile| match file.on_change {
        OnChange::Restart => ConfigFile {
            source: None,
            ..file.clone()
        },
        // Switching between the in-place actions needs no restart either.
        _ => ConfigFile {
            at: file.at.clone(),
            variables: file.variables,
            on_change: OnChange::Nothing,
            ..ConfigFile::default()
        },
    };
    files
        .iter()
        .map(|(name, file)| (name.clone(), restart_part(file)))
        .collect()
}

impl SpecReader<'_> {
    pub(super) fn files(&mut self, node: &Node) -> BTreeMap<String, ConfigFile> {
        let Some(entries) = self.table("files", node) else {
            return BTreeMap::new();
        };
        let read = |r: &mut Self| {
            let one = |entry: &super::node::Entry| {
                Some((entry.key.clone(), r.file(&entry.key, &entry.node)?))
            };
            entries.iter().filter_map(one).collect()
        };
        self.within("files", read)
    }

    fn file(&mut self, name: &str, node: &Node) -> Option<ConfigFile> {
        let entries = match &node.value {
            Value::Text(text) => return self.inline_template(name, node, text.clone()),
            Value::Table(entries) => entries,
            other => {
                let message = format!(
                    "the file `{}` must be a string or a table, not {}",
                    printable(name),
                    other.kind()
                );
                self.error(&node.span, Some(name), message).hint =
                    Some("for example { template = \"app.conf\" }".into());
                return None;
            }
        };
        self.within(name, |r| {
            r.reject_unknown_keys(entries, &super::fields::child_keys("files"), "files");
            let f = Fields { entries };
            let sources = ["text", "template", "secret"]
                .into_iter()
                .filter(|key| f.get(key).is_some())
                .count();
            if sources != 1 {
                let problem = if sources == 0 {
                    "has no content"
                } else {
                    "has more than one content source"
                };
                r.error(
                    &node.span,
                    None,
                    format!("the file `{}` {problem}", printable(name)),
                )
                .hint = Some("set exactly one of text, template, secret".into());
                return None;
            }
            let file = if let Some(node) = f.get("text") {
                let text = r.text("text", node)?;
                r.inline_template("text", node, text)?
            } else if let Some(node) = f.get("secret") {
                let secret = r.text("secret", node)?;
                if let Some(why) = super::secret_name_error(&secret) {
                    r.error(&node.span, Some("secret"), why);
                    return None;
                }
                r.inline_template("secret", node, format!("{{{{ secret.{secret} }}}}"))?
            } else {
                let node = f.get("template")?;
                let path = r.text("template", node)?;
                let is_inside = !path.is_empty()
                    && !path.starts_with('/')
                    && !path.split('/').any(|part| part == "..");
                if !is_inside {
                    let message = format!(
                        "`template` must be a relative path inside the project directory, not `{}`",
                        printable(&path)
                    );
                    r.error(&node.span, Some("template"), message);
                    return None;
                }
                ConfigFile {
                    source: Some(path),
                    ..ConfigFile::default()
                }
            };
            let at = f.get("at").and_then(|node| r.text("at", node));
            let on_change = f
                .get("on_change")
                .and_then(|node| r.on_change(node))
                .unwrap_or_default();
            let variables = f
                .get("variables")
                .is_some_and(|node| r.flag("variables", node).unwrap_or_default());
            Some(ConfigFile {
                at,
                variables,
                on_change,
                ..file
            })
        })
    }

    fn inline_template(&mut self, key: &str, node: &Node, template: String) -> Option<ConfigFile> {
        match ConfigFile::from_template(template) {
            Ok(file) => Some(file),
            Err(why) => {
                self.error(&node.span, Some(key), format!("invalid template: {why}"));
                None
            }
        }
    }

    fn on_change(&mut self, node: &Node) -> Option<OnChange> {
        let word = self.text("on_change", node)?;
        let word = word.strip_prefix("SIG").unwrap_or(&word);
        let found = ON_CHANGE
            .iter()
            .find(|(known, _)| *known == word)
            .map(|(_, on_change)| *on_change);
        if found.is_none() {
            let known = ON_CHANGE.map(|(known, _)| known);
            let message = format!(
                "`on_change` must be one of {}, not `{}`",
                known.join(", "),
                printable(word)
            );
            self.error(&node.span, Some("on_change"), message).hint =
                nearest(word, &known).map(|known| format!("did you mean \"{known}\"?"));
        }
        found
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let files = &spec.runtime.files;
    rules.require(files.len() <= FILES_MAX, "files", || {
        format!("at most {FILES_MAX} files are allowed")
    });
    let size: usize = files.values().map(|file| file.template.len()).sum();
    rules.require(size <= TEMPLATES_MAX, "files", || {
        format!("the templates total {size} bytes; at most {TEMPLATES_MAX} are allowed")
    });
    rules.require(
        spec.referenced_services().len() <= SERVICES_MAX,
        "files",
        || format!("the templates refer to more than {SERVICES_MAX} workloads"),
    );
    let mut seen = BTreeSet::new();
    for (name, file) in files.iter().take(FILES_MAX) {
        let ConfigFile {
            template,
            source: _,
            at,
            variables,
            on_change,
            secrets,
            services,
        } = file;
        rules.require_entry(!variables || *on_change == OnChange::Restart, "files", name, || {
            "`variables` requires `on_change = \"restart\"`, because variables are only set when a process starts".into()
        });
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let valid =
            (1..=128).contains(&name.len()) && !name.starts_with('.') && name.chars().all(plain);
        rules.require_key(valid, "files", name, || {
            format!(
                "`{}` is not a valid file name: use letters, digits and . _ -, and do not start with a dot; use `at` to set its path",
                printable(name)
            )
        });
        rules.require_entry(template.len() <= TEMPLATE_MAX, "files", name, || {
            format!("a template must be at most {TEMPLATE_MAX} bytes")
        });
        if let Some(at) = at {
            let is_absolute = at.starts_with('/')
                && at.len() <= 4096
                && !at.contains('\0')
                && at[1..].split('/').all(|p| !matches!(p, "" | "." | ".."));
            rules.require_entry(is_absolute, "files", name, || {
                format!(
                    "`at` must be an absolute file path, not `{}`",
                    printable(at)
                )
            });
            rules.require_entry(seen.insert(at), "files", name, || {
                format!("two files are mounted at `{}`", printable(at))
            });
        }
        if file.is_unread() || template.len() > TEMPLATE_MAX {
            continue;
        }
        match config_template::find_references(template) {
            Ok(references) => {
                let matches_template = references.secrets.iter().eq(secrets)
                    && references.services.iter().eq(services);
                rules.require_entry(matches_template, "files", name, || {
                    let services: Vec<&str> = references.services.iter().map(Name::as_str).collect();
                    let secrets: Vec<&str> = references.secrets.iter().map(String::as_str).collect();
                    format!(
                        "the file's secrets and services must match those that its template uses: secrets [{}], services [{}]",
                        secrets.join(", "),
                        services.join(", ")
                    )
                });
            }
            Err(why) => {
                rules.require_entry(false, "files", name, || format!("invalid template: {why}"))
            }
        }
        for secret in secrets {
            let bad = super::secret_name_error(secret);
            rules.require_entry(bad.is_none(), "files", name, || bad.unwrap_or_default());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::{ParseContext, parse_toml};
    use super::*;

    fn read(files: &str) -> Result<WorkloadSpec, String> {
        let context = ParseContext {
            default_project: "shop".parse().ok(),
            base_dir: "/srv".into(),
            environment: None,
        };
        let text = format!("name = \"web\"\nrun = \"x\"\nsecrets = [\"TOKEN\"]\n{files}");
        let parsed =
            parse_toml("optimus.toml", &text, &context).map_err(|errors| errors.to_string())?;
        Ok(parsed.spec.workloads.into_values().next().unwrap())
    }

    #[test]
    fn file_is_inline_text_external_template_or_secret() {
        let spec = read(
            "files.\"a.conf\" = \"port {{ port }} db {{ services.my_db[0].port }}\"\nfiles.key = { secret = \"KEY\", on_change = \"HUP\" }\n\
             files.b = { template = \"conf/b.j2\", at = \"/etc/b\" }\n",
        )
        .unwrap();
        let files = &spec.runtime.files;
        assert_eq!(
            (files["key"].template.as_str(), files["key"].on_change),
            ("{{ secret.KEY }}", OnChange::Hup)
        );
        assert!(files["b"].is_unread() && files["b"].at.as_deref() == Some("/etc/b"));
        assert_eq!(
            spec.all_secrets().into_iter().collect::<Vec<_>>(),
            ["KEY", "TOKEN"]
        );
        assert_eq!(
            spec.referenced_services()
                .into_iter()
                .map(Name::as_str)
                .collect::<Vec<_>>(),
            ["my-db"]
        );
        assert!(spec.restarts_for_secret("TOKEN") && !spec.restarts_for_secret("KEY"));
    }

    #[test]
    fn invalid_files_are_rejected() {
        for (files, message) in [
            ("files.a = 1", "must be a string or a table"),
            ("files.a = {}", "has no content"),
            (
                "files.a = { text = \"x\", secret = \"A\" }",
                "more than one content",
            ),
            (
                "files.a = { template = \"../b\" }",
                "a relative path inside the project directory",
            ),
            (
                "files.a = { text = \"x\", at = \"etc/a\" }",
                "an absolute file path",
            ),
            (
                "files.a = { text = \"A=1\", variables = true, on_change = \"HUP\" }",
                "only set when a process starts",
            ),
            (
                "files.a = { text = \"x\", on_change = \"reload\" }",
                "must be one of restart, nothing, HUP",
            ),
            ("files.\"a/b\" = \"x\"", "is not a valid file name"),
            (
                "files.a = \"{{ secrets.A }}\"",
                "unknown variable `secrets`",
            ),
            ("files.a = \"{{ secret.PORT }}\"", "set by Optimus"),
        ] {
            let error_text = read(files).unwrap_err();
            assert!(error_text.contains(message), "{files}: {error_text}");
        }
    }

    #[test]
    fn only_reloadable_files_avoid_a_restart() {
        let spec = |on_change: &str, text: &str| {
            read(&format!(
                "files.a = {{ text = \"{text}\", on_change = \"{on_change}\" }}"
            ))
            .unwrap()
        };
        assert!(!spec("HUP", "1").must_restart_for(&spec("HUP", "2")));
        assert!(!spec("HUP", "1").must_restart_for(&spec("nothing", "2")));
        assert!(spec("restart", "1").must_restart_for(&spec("restart", "2")));
        assert!(
            spec("restart", "1").must_restart_for(&spec("HUP", "1")),
            "leaving `restart` needs a restart, because the running replica's file may be outdated"
        );
        assert!(spec("HUP", "1").must_restart_for(&read("").unwrap()));
    }
}
