//! A workload's runtime settings: actions, sidecars, lifecycle hooks, sandbox, config files and workload identity.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::build::{ITEMS_MAX, is_passable_name};
use super::check::Validator;
use super::error::{parse, printable};
use super::files::{self, ConfigFile};
use super::network::NetworkSpec;
use super::node::{Entry, Node, Value};
use super::read::{Fields, SpecReader};
use super::types::{CommandLine, Health, Kind, WorkloadSpec};
use crate::ids::Name;
use crate::secret::SecretValue;
use crate::time::Span;

/// Maximum number of actions per workload.
const ACTIONS_MAX: usize = 50;
/// Maximum number of workload identity tokens per replica.
const IDENTITIES_MAX: usize = 10;
/// Maximum length of a token's audience.
const AUDIENCE_MAX: usize = 255;
/// The audience of this cluster's own access tokens. Workloads cannot request it.
const RESERVED_AUDIENCE: &str = "optimus";
/// Maximum number of sidecars.
const SIDECARS_MAX: usize = 20;
/// Maximum number of `before` commands.
const BEFORE_MAX: usize = 20;
/// The timeout for the `after_stop` command.
const AFTER_STOP_MAX: Span = Span::secs(600);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Inside)]
pub struct RuntimeSpec {
    /// Named commands that users can run in a replica.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub actions: BTreeMap<Name, CommandLine>,
    /// Programs that run alongside the `run` command for its whole lifetime. They start before it, in this order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sidecars: Vec<Sidecar>,
    /// Commands to run in order before the `run` command. Each must succeed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<CommandLine>,
    /// A command to run in a replica before it receives the stop signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_stop: Option<CommandLine>,
    /// A command to run on the replica's node after all of its processes have exited, if it will not restart there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_stop: Option<CommandLine>,
    /// The sandbox profile. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<SandboxProfile>,
    /// Config files rendered for each replica, keyed by their names in the `OPTIMUS_FILES` directory.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, ConfigFile>,
    /// The audiences of workload identity tokens, keyed by a name of your choice. Each token is kept fresh in a file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub identity: BTreeMap<Name, String>,
    /// The tokens. They are set only in the spec sent to the replica's agent, and are rejected in a project file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(ignore)]
    #[serde(serialize_with = "crate::secret::sent")]
    pub identity_tokens: BTreeMap<Name, SecretValue>,
    /// The variables of `env` whose values have references, each with the sorted names of the secrets that it refers
    /// to. The values of all other variables are literal text.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env_references: BTreeMap<String, Vec<String>>,
    /// The variables of `env` that the build also receives, besides those with a prefix such as `VITE_`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub build_variables: BTreeSet<String>,
    /// The variables whose value in the project file is only a default. A secret or a shared variable replaces it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub env_defaults: BTreeSet<String>,
    /// Whether `secrets` was expanded from `"all"`, so that a restart adds the secrets that were stored since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_secrets: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Sidecar {
    pub name: Name,
    pub run: CommandLine,
    /// A readiness command, retried until it succeeds. The `run` command waits for it. If unset, it does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<CommandLine>,
}

/// The restrictions on a replica's processes, in addition to their user and resource limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Sandbox)]
pub enum SandboxProfile {
    /// Blocks system calls that are only used to administer a host.
    #[default]
    Default,
    /// Also blocks writes outside the replica's own directories.
    Strict,
    /// No additional restrictions.
    None,
}

impl RuntimeSpec {
    pub fn is_default(&self) -> bool {
        *self == RuntimeSpec::default()
    }

    /// Returns the settings that need a restart to change.
    pub(super) fn restart_fields(&self) -> RuntimeSpec {
        let files = files::restart_fields(&self.files);
        let before_stop = None;
        let after_stop = None;
        RuntimeSpec {
            actions: BTreeMap::new(),
            build_variables: BTreeSet::new(),
            env_defaults: BTreeSet::new(),
            all_secrets: false,
            before_stop,
            after_stop,
            identity_tokens: BTreeMap::new(),
            files,
            ..self.clone()
        }
    }
}

impl WorkloadSpec {
    /// Passes a secret as a variable, in place of a default of the same name.
    pub fn add_secret(&mut self, name: &str) {
        self.env.remove(name);
        self.runtime.env_references.remove(name);
        if !self.secrets.iter().any(|listed| listed == name) {
            self.secrets.push(name.to_owned());
        }
    }

    /// Returns the spec for running `after_stop`, if set. The command runs as a one-off job with the replica's user,
    /// limits, environment, files and volumes.
    pub fn after_stop_spec(&self) -> Option<WorkloadSpec> {
        let run = self.runtime.after_stop.clone()?;
        let RuntimeSpec {
            sandbox,
            files,
            identity,
            identity_tokens,
            env_references,
            ..
        } = self.runtime.clone();
        let runtime = RuntimeSpec {
            sandbox,
            files,
            identity,
            identity_tokens,
            env_references,
            ..RuntimeSpec::default()
        };
        let health = Health {
            readiness: None,
            liveness: None,
        };
        let network = NetworkSpec::default();
        Some(WorkloadSpec {
            kind: Kind::Job,
            run,
            timeout: Some(AFTER_STOP_MAX),
            health,
            runtime,
            network,
            ..self.clone()
        })
    }
}

impl SpecReader<'_> {
    pub(super) fn runtime(
        &mut self,
        f: &Fields<'_>,
        env: &BTreeMap<String, String>,
        env_defaults: BTreeSet<String>,
    ) -> RuntimeSpec {
        RuntimeSpec {
            env_defaults,
            all_secrets: false,
            actions: f
                .get("actions")
                .map(|node| self.actions(node))
                .unwrap_or_default(),
            sidecars: f
                .get("sidecars")
                .map(|node| self.sidecars(node))
                .unwrap_or_default(),
            before: f
                .get("before")
                .map(|node| self.before(node))
                .unwrap_or_default(),
            before_stop: f
                .get("before_stop")
                .and_then(|node| self.command_line("before_stop", node)),
            after_stop: f
                .get("after_stop")
                .and_then(|node| self.command_line("after_stop", node)),
            sandbox: f.get("sandbox").and_then(|node| self.sandbox(node)),
            files: f
                .get("files")
                .map(|node| self.files(node))
                .unwrap_or_default(),
            identity: f
                .get("identity")
                .map(|node| self.identity(node))
                .unwrap_or_default(),
            identity_tokens: BTreeMap::new(),
            env_references: super::env_references::find(env),
            build_variables: f
                .get("build_variables")
                .map(|node| self.list("build_variables", node).into_iter().collect())
                .unwrap_or_default(),
        }
    }

    fn identity(&mut self, node: &Node) -> BTreeMap<Name, String> {
        let texts = self.string_table("identity", node);
        let mut identity = BTreeMap::new();
        for (name, audience) in texts {
            match parse::<Name>(&name) {
                Ok(name) => {
                    identity.insert(name, audience);
                }
                Err(error) => {
                    self.error(
                        &node.span,
                        Some("identity"),
                        format!("`{}` in `identity`: {error}", printable(&name)),
                    );
                }
            }
        }
        identity
    }

    /// Parses sidecars by name. Each is a command line or a table that contains one.
    fn sidecars(&mut self, node: &Node) -> Vec<Sidecar> {
        let Some(entries) = self.table("sidecars", node) else {
            return vec![];
        };
        self.within("sidecars", |r| {
            entries
                .iter()
                .filter_map(|entry| r.sidecar(entry))
                .collect()
        })
    }

    fn sidecar(&mut self, entry: &Entry) -> Option<Sidecar> {
        let name = match parse::<Name>(&entry.key) {
            Ok(name) => name,
            Err(error) => {
                self.error(
                    &entry.key_span,
                    Some(&entry.key),
                    format!("invalid sidecar name: {error}"),
                );
                return None;
            }
        };
        let Value::Table(fields) = &entry.node.value else {
            return self
                .command_line(&entry.key, &entry.node)
                .map(|run| Sidecar {
                    name,
                    run,
                    ready: None,
                });
        };
        self.within(&entry.key, |r| {
            r.reject_unknown_keys(fields, &["run", "ready"], "sidecars");
            let find = |key: &str| fields.iter().find(|field| field.key == key);
            let ready = find("ready").and_then(|field| r.command_line("ready", &field.node));
            let Some(run) = find("run") else {
                let error = r.error(
                    &entry.key_span,
                    None,
                    format!("sidecar `{name}` has no `run`"),
                );
                error.hint = Some("for example { run = \"./proxy\" }".into());
                return None;
            };
            r.command_line("run", &run.node)
                .map(|run| Sidecar { name, run, ready })
        })
    }

    /// Parses one command line or a list of them.
    fn before(&mut self, node: &Node) -> Vec<CommandLine> {
        match &node.value {
            Value::List(items) => self.within("before", |r| {
                items
                    .iter()
                    .enumerate()
                    .filter_map(|(n, item)| r.command_line(&n.to_string(), item))
                    .collect()
            }),
            _ => self.command_line("before", node).into_iter().collect(),
        }
    }

    fn sandbox(&mut self, node: &Node) -> Option<SandboxProfile> {
        match self.text("sandbox", node)?.as_str() {
            "default" => Some(SandboxProfile::Default),
            "strict" => Some(SandboxProfile::Strict),
            "none" => Some(SandboxProfile::None),
            other => {
                let message = format!(
                    "`sandbox` must be default, strict or none, not `{}`",
                    printable(other)
                );
                self.error(&node.span, Some("sandbox"), message);
                None
            }
        }
    }

    fn actions(&mut self, node: &Node) -> BTreeMap<Name, CommandLine> {
        let Some(entries) = self.table("actions", node) else {
            return BTreeMap::new();
        };
        let mut actions = BTreeMap::new();
        self.within("actions", |r| {
            for entry in entries {
                match parse::<Name>(&entry.key) {
                    Ok(name) => actions.extend(
                        r.command_line(&entry.key, &entry.node)
                            .map(|run| (name, run)),
                    ),
                    Err(error) => {
                        r.error(
                            &entry.key_span,
                            Some(&entry.key),
                            format!("invalid action name: {error}"),
                        );
                    }
                }
            }
        });
        actions
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let RuntimeSpec {
        actions,
        sidecars,
        before,
        before_stop,
        after_stop,
        sandbox: _,
        identity,
        identity_tokens,
        files: _,
        env_references: _,
        env_defaults: _,
        all_secrets: _,
        build_variables,
    } = &spec.runtime;
    rules.require(
        build_variables.len() <= ITEMS_MAX,
        "build_variables",
        || format!("at most {ITEMS_MAX} variables can be marked for the build"),
    );
    for name in build_variables.iter().take(ITEMS_MAX) {
        rules.require(is_passable_name(name), "build_variables", || {
            format!(
                "`{}` is not a valid name for a build variable",
                name.escape_debug()
            )
        });
    }
    rules.require(identity_tokens.is_empty(), "identity", || {
        "`identity_tokens` is set by Optimus; list audiences in `identity` instead".into()
    });
    rules.require(identity.len() <= IDENTITIES_MAX, "identity", || {
        format!("at most {IDENTITIES_MAX} audiences are allowed")
    });
    for (name, audience) in identity.iter().take(IDENTITIES_MAX) {
        let valid = (1..=AUDIENCE_MAX).contains(&audience.len())
            && !audience.contains(char::is_control)
            && audience != RESERVED_AUDIENCE;
        rules.require_entry(valid, "identity", name.as_str(), || {
            format!(
                "`identity.{name}` must be the audience that the receiving service expects: 1 to {AUDIENCE_MAX} characters, and not \
                 `{RESERVED_AUDIENCE}`"
            )
        });
    }
    rules.require(sidecars.len() <= SIDECARS_MAX, "sidecars", || {
        format!("at most {SIDECARS_MAX} sidecars are allowed")
    });
    for Sidecar { name, run, ready } in sidecars.iter().take(SIDECARS_MAX) {
        [run]
            .into_iter()
            .chain(ready)
            .for_each(|run| rules.command(&format!("sidecars.{name}"), run));
    }
    files::check(rules, spec);
    super::env_references::check(rules, spec);
    rules.require(before.len() <= BEFORE_MAX, "before", || {
        format!("at most {BEFORE_MAX} commands are allowed")
    });
    before
        .iter()
        .take(BEFORE_MAX)
        .for_each(|run| rules.command("before", run));
    before_stop
        .iter()
        .for_each(|run| rules.command("before_stop", run));
    after_stop
        .iter()
        .for_each(|run| rules.command("after_stop", run));
    // Nothing listens until these commands have finished, so only a readiness check can detect that the replica is
    // ready.
    let lacks_readiness_check = spec.kind != Kind::Job && spec.health.readiness.is_none();
    let delays_start = sidecars.iter().any(|sidecar| sidecar.ready.is_some());
    for (field, delays_start) in [("before", !before.is_empty()), ("sidecars", delays_start)] {
        rules.require(!delays_start || !lacks_readiness_check, field, || {
            format!("`{field}` requires a health check to determine when a replica is ready")
        });
    }
    rules.require(actions.len() <= ACTIONS_MAX, "actions", || {
        format!("at most {ACTIONS_MAX} actions are allowed")
    });
    for (name, run) in actions.iter().take(ACTIONS_MAX) {
        rules.command(&format!("actions.{name}"), run);
    }
}
