//! Parses the value tree of a project file: finds the workloads, applies overlays and reads each field.
//!
//! All errors are collected. An invalid field gets its default value, so that the rest can still be checked.

use std::collections::BTreeMap;
use std::ops::Range;

use super::InheritedFields;
use super::app_volumes;
use super::check::{Violation, check_workload, dependency_cycle_error, warnings};
use super::container_options::PortProtocol;
use super::error::{SpecError, nearest, parse, printable};
use super::network::NetworkSpec;
use super::node::{Entry, Node, Value};
use super::read_build::BuildSource;
use super::suggest::{misplaced_key_hint, suggest_key};
use super::values::{default_probe, example, name_hint};
use super::{Container, ParseContext, ParsedProject, PipelineSpec, fields, types::*};
use crate::ids::Name;
use crate::time::Span;
use crate::units::Bytes;

pub const DEFAULT_ENVIRONMENT: &str = "dev";
const KINDS: [(&str, Kind); 3] = [
    ("service", Kind::Service),
    ("job", Kind::Job),
    ("daemon", Kind::Daemon),
];
/// The section of databases, which are services. A flat file can have it too.
const DATABASES: (&str, Kind) = ("database", Kind::Service);
/// The documented top-level fields that are not part of a workload's spec.
const FILE_KEYS: [&str; 5] = ["project", "name", "pipeline", "database", "secret"];
/// How long a replica without a readiness check must stay up to count as ready.
pub const MIN_READY_UNCHECKED: Span = Span::secs(1);
/// Maximum number of workloads in a file.
const WORKLOADS_MAX: usize = 200;
/// Maximum number of overlays in a file. Each one costs another parse.
const ENVIRONMENTS_MAX: usize = 32;
/// Maximum number of errors to collect. This is more than are reported.
const COLLECTED_ERRORS_MAX: usize = 1000;

/// Parses a whole project file.
pub fn project(root: &Node, context: &ParseContext) -> Result<ParsedProject, Vec<SpecError>> {
    let mut reader = SpecReader {
        context,
        errors: Vec::new(),
        path: Vec::new(),
        base: 0,
        source: None,
    };
    let parsed = reader.project(root);
    match parsed {
        Some(parsed) if reader.errors.is_empty() => Ok(parsed),
        _ => {
            if reader.errors.is_empty() {
                reader.errors.push(SpecError::new(
                    root.span.clone(),
                    "the file defines no workload",
                ));
            }
            Err(reader.errors)
        }
    }
}

/// Parses only the pipeline of a project file.
pub fn pipeline(root: &Node) -> Result<PipelineSpec, Vec<SpecError>> {
    let context = ParseContext {
        default_project: None,
        base_dir: Default::default(),
        environment: None,
    };
    let mut reader = SpecReader {
        context: &context,
        errors: Vec::new(),
        path: Vec::new(),
        base: 0,
        source: None,
    };
    let table = if let Value::Table(entries) = &root.value {
        Fields { entries }.get("pipeline")
    } else {
        None
    };
    let spec = table
        .map(|node| reader.pipeline(node, None))
        .unwrap_or_default();
    if reader.errors.is_empty() {
        Ok(spec)
    } else {
        Err(reader.errors)
    }
}

/// Parser state: the errors so far, and the path of the value being read.
pub(super) struct SpecReader<'a> {
    pub context: &'a ParseContext,
    pub errors: Vec<SpecError>,
    path: Vec<String>,
    /// The length of the prefix of `path` that leads to the current workload.
    base: usize,
    /// The build source of the most recently read workload.
    source: Option<BuildSource>,
}

/// The entries of a table, for lookup by key.
pub(super) struct Fields<'n> {
    pub entries: &'n [Entry],
}

impl<'n> Fields<'n> {
    pub fn get(&self, key: &str) -> Option<&'n Node> {
        self.entries.iter().find(|e| e.key == key).map(|e| &e.node)
    }

    /// Looks up a key, for a reader that needs its position.
    pub fn entry(&self, key: &str) -> Option<&'n Entry> {
        self.entries.iter().find(|e| e.key == key)
    }
}

impl SpecReader<'_> {
    pub fn error(
        &mut self,
        span: &Option<Range<usize>>,
        key: Option<&str>,
        message: impl Into<String>,
    ) -> &mut SpecError {
        let mut error = SpecError::new(span.clone(), message);
        error.path = self
            .path
            .iter()
            .cloned()
            .chain(key.map(str::to_owned))
            .collect();
        let at = self.errors.len();
        if at >= COLLECTED_ERRORS_MAX {
            self.errors.truncate(at - 1); // stay within the limit; this many are never reported
        }
        self.errors.push(error);
        let last = self.errors.len() - 1;
        &mut self.errors[last]
    }

    /// Returns the dotted name of `key` for messages, such as `health.interval`.
    pub fn label(&self, key: &str) -> String {
        let keys = self
            .path
            .iter()
            .skip(self.base)
            .map(String::as_str)
            .chain([key]);
        keys.map(printable).collect::<Vec<_>>().join(".")
    }

    /// Runs `read` with `key` pushed onto the path.
    pub fn within<T>(&mut self, key: &str, read: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(key.to_owned());
        let value = read(self);
        self.path.pop();
        value
    }

    pub fn table<'n>(&mut self, key: &str, node: &'n Node) -> Option<&'n [Entry]> {
        match &node.value {
            Value::Table(entries) => Some(entries),
            other => {
                let label = self.label(key);
                let hint = example(&label);
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{label}` must be a table, not {}", other.kind()),
                )
                .hint = hint;
                None
            }
        }
    }

    fn project(&mut self, root: &Node) -> Option<ParsedProject> {
        let Value::Table(entries) = &root.value else {
            self.error(
                &root.span,
                None,
                format!("a project file must be a table, not {}", root.value.kind()),
            );
            return None;
        };
        let top = Fields { entries };
        let has = |key: &str| top.get(key).is_some();
        let is_flat = has("name") && ["run", "image", "build"].into_iter().any(has);
        let sectioned = (!is_flat && KINDS.iter().any(|(kind, _)| has(kind)))
            || (has(DATABASES.0) && !has("name") && !has("run"));
        let generators = top
            .get("secret")
            .map(|node| self.secret_generators(node))
            .unwrap_or_default();
        let environment = match &self.context.environment {
            Some(name) => name.clone(),
            None => Name::new(DEFAULT_ENVIRONMENT).ok()?,
        };
        let project = match top.get("project") {
            Some(node) => self.name("project", node),
            None => self.context.default_project.clone().or_else(|| {
                self.error(
                    &Some(0..0),
                    Some("project"),
                    "the project has no name, and the directory name is not a valid project name",
                )
                .hint = Some("add `project = \"NAME\"`".into());
                None
            }),
        };
        let overlays = self.overlays(&top);
        let environments: Vec<Name> = overlays.iter().map(|(name, _)| name.clone()).collect();
        let mut workloads = BTreeMap::new();
        let mut inherited_fields = BTreeMap::new();
        let mut notes = self.unknown_environment_warnings(&environment, &environments);
        let chosen = overlays
            .iter()
            .find(|(name, _)| *name == environment)
            .map(|(_, entries)| *entries);
        let read = |r: &mut Self, env: Option<(&Name, &[Entry])>| {
            let mut specs = Vec::new();
            let declared = if sectioned {
                r.sections(entries, env)
            } else {
                r.flat(entries, env, root)
            };
            for found in r.resolve_extends(declared) {
                let outer = std::mem::replace(&mut r.path, found.path);
                let base = std::mem::replace(&mut r.base, r.path.len());
                let is_database = r.path.first().is_some_and(|word| word == DATABASES.0);
                let spec = match is_database {
                    true => r.database(&found.name, &found.entries, &found.span),
                    false => r.workload(found.kind, &found.entries, &found.span),
                };
                if let Some(mut spec) = spec {
                    let has_key = |key: &str| found.entries.iter().any(|e| e.key == key);
                    let secrets = found
                        .entries
                        .iter()
                        .any(|e| e.key == "secrets" && is_all_secrets(&e.node));
                    spec.attach_generators(&generators, secrets);
                    // An environment's default limits are meant for applications.
                    let inherited_fields = InheritedFields {
                        cpu: !is_database
                            && found
                                .entries
                                .iter()
                                .all(|e| e.key != "cpu" || super::values::is_auto(&e.node)),
                        memory: !is_database && !has_key("memory"),
                        detected_memory: false,
                        secrets,
                    };
                    specs.push((found.name, spec, r.source.take(), inherited_fields));
                }
                r.path = outer;
                r.base = base;
            }
            specs
        };
        let mut sources = BTreeMap::new();
        for (name, spec, source, omitted) in
            read(self, chosen.map(|overlay| (&environment, overlay)))
        {
            notes.extend(warnings(&name, &spec));
            let base_dir = &self.context.base_dir;
            notes.extend(app_volumes::misplaced_warning(&name, &spec, base_dir));
            notes.extend(super::resource_warnings::warnings(&name, &spec, omitted));
            sources.extend(source.map(|source| (name.clone(), source)));
            if !omitted.is_empty() {
                inherited_fields.insert(name.clone(), omitted);
            }
            workloads.insert(name, spec);
        }
        notes.extend(app_volumes::sharing_warnings(&workloads));
        let is_unused = |name: &&String| {
            let mut specs = workloads.values();
            specs.all(|spec: &WorkloadSpec| !spec.generated_secrets.contains_key(*name))
        };
        notes.extend(generators.keys().filter(is_unused).map(|name| {
            format!("secret {name} is not generated, because no workload uses it; add `secrets = [\"{name}\"]` to one")
        }));
        // Report a dependency cycle only once, for its first workload.
        if let Some(message) = workloads
            .keys()
            .find_map(|name| dependency_cycle_error(&workloads, name))
        {
            self.error(&root.span, Some("after"), message);
        }
        if sectioned && workloads.is_empty() && self.errors.is_empty() {
            let section = entries
                .iter()
                .find(|e| KINDS.iter().any(|(kind, _)| e.key == *kind));
            self.error(
                &section.and_then(|e| e.key_span.clone()),
                None,
                "the file defines no workload",
            )
            .hint = Some("add one: [service.NAME] with `run = \"COMMAND\"`".into());
        }
        // A deploy ignores the pipeline, but reports its mistakes before they are pushed.
        if let Some(node) = top.get("pipeline") {
            let names: Vec<&Name> = workloads.keys().collect();
            let names = self.errors.is_empty().then_some(names.as_slice());
            self.pipeline(node, names);
        }
        // Check the other overlays too, so that a mistake is found before that environment is deployed.
        for (name, overlay) in overlays.iter().filter(|(name, _)| *name != environment) {
            read(self, Some((name, overlay)));
        }
        Some(ParsedProject {
            spec: ProjectSpec {
                project: project?,
                environment,
                workloads,
            },
            warnings: notes,
            environments,
            sources,
            inherited: inherited_fields,
        })
    }

    /// Warns if the file has overlays but none for the requested environment, which may be a typo.
    fn unknown_environment_warnings(&self, requested: &Name, known: &[Name]) -> Vec<String> {
        let names: Vec<&str> = known.iter().map(Name::as_str).collect();
        if names.is_empty()
            || requested.as_str() == DEFAULT_ENVIRONMENT
            || known.contains(requested)
        {
            return Vec::new();
        }
        let suggestion = nearest(requested.as_str(), &names)
            .map(|n| format!("; did you mean `{n}`?"))
            .unwrap_or_default();
        vec![format!(
            "the file has no overlay for environment `{requested}`, so the base settings apply{suggestion}"
        )]
    }

    /// Returns the overlay tables under `env`, by environment.
    fn overlays<'n>(&mut self, top: &Fields<'n>) -> Vec<(Name, &'n [Entry])> {
        let Some(Node {
            value: Value::Table(entries),
            ..
        }) = top.get("env")
        else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for entry in entries {
            let Value::Table(children) = &entry.node.value else {
                continue;
            };
            match parse::<Name>(&entry.key) {
                Ok(_) if found.len() >= ENVIRONMENTS_MAX => {
                    self.error(
                        &entry.key_span,
                        Some("env"),
                        format!("the file has overlays for more than {ENVIRONMENTS_MAX} environments"),
                    );
                    break;
                }
                Ok(name) => found.push((name, children.as_slice())),
                Err(error) => self.within("env", |r| {
                    r.error(&entry.key_span, Some(&entry.key), format!("invalid environment name: {error}")).hint =
                        Some("a table under `env` is an environment overlay; a variable's value must be a string".into());
                }),
            }
        }
        found
    }

    /// Finds the workload of a flat file, whose fields are at the top level, and those in sections beside it.
    fn flat(
        &mut self,
        entries: &[Entry],
        overlay: Option<(&Name, &[Entry])>,
        root: &Node,
    ) -> Vec<RawWorkload> {
        let Some(name) = entries.iter().find(|e| e.key == "name") else {
            let top = Some(0..0);
            if entries.is_empty() {
                self.error(&root.span.clone().and(top), None, "the file is empty")
                    .hint = Some("run `optimus init` to create a starter file".into());
                return Vec::new();
            }
            if entries
                .iter()
                .all(|e| matches!(e.key.as_str(), "project" | "env" | "pipeline" | "secret"))
            {
                self.error(&entries[0].key_span, None, "the file defines no workload")
                    .hint = Some(
                    "add `name = \"NAME\"` and `run = \"COMMAND\"`, or [service.NAME] sections"
                        .into(),
                );
                return Vec::new();
            }
            let mut known = fields::child_keys("");
            known.extend(KINDS.map(|(kind, _)| kind));
            let error_count = self.errors.len();
            self.reject_unknown_keys(entries, &known, "");
            // A misspelt section name is a more useful error than the missing `name`.
            let is_unknown_section = |e: &Entry| {
                matches!(e.node.value, Value::Table(_)) && !known.contains(&e.key.as_str())
            };
            if self.errors.len() == error_count || !entries.iter().any(is_unknown_section) {
                let top = entries[0].key_span.clone();
                self.error(&top, Some("name"), "the workload has no name")
                    .hint = Some("add `name = \"NAME\"`, or use [service.NAME] sections".into());
            }
            return Vec::new();
        };
        let span = name.key_span.clone();
        let name = self.name("name", &name.node);
        let overlay_entries = overlay.map_or(&[][..], |(_, entries)| entries);
        let is_section = |e: &Entry| KINDS.iter().any(|(kind, _)| e.key == *kind);
        let has_sections = entries.iter().any(is_section);
        if !has_sections
            && let Some((env, _)) = overlay
            && let Some(entry) = overlay_entries.iter().find(|e| is_section(e))
        {
            self.path = vec!["env".into(), env.to_string()];
            self.error(
                &entry.key_span,
                Some(&entry.key),
                "the file defines a single top-level workload, so its overlay cannot have sections",
            )
            .hint = Some(format!("put the fields directly under [env.{env}]"));
            self.path.clear();
        }
        let overlay_entries: Vec<Entry> = overlay_entries
            .iter()
            .filter(|e| e.key != DATABASES.0 && !is_section(e))
            .cloned()
            .collect();
        let own: Vec<Entry> = entries
            .iter()
            .filter(|e| !FILE_KEYS.contains(&e.key.as_str()) && !is_section(e))
            .map(without_overlays)
            .collect();
        let workload = name.map(|name| RawWorkload {
            kind: Kind::Service,
            name,
            entries: merge(&own, &overlay_entries, overlay.map(|(env, _)| env)),
            span,
            path: Vec::new(),
        });
        let mut kinds = vec![DATABASES];
        if has_sections {
            kinds.extend(KINDS);
        }
        self.named_workloads(&kinds, entries, overlay, workload.into_iter().collect())
    }

    /// Finds the workloads of a file that has only sections, such as `[service.NAME]`.
    fn sections(
        &mut self,
        entries: &[Entry],
        overlay: Option<(&Name, &[Entry])>,
    ) -> Vec<RawWorkload> {
        let known = [
            "service", "job", "daemon", "database", "secret", "project", "env", "pipeline",
        ];
        let fields = fields::child_keys("");
        let (stray, rest): (Vec<Entry>, Vec<Entry>) = entries
            .iter()
            .cloned()
            .partition(|e| fields.contains(&e.key.as_str()) && !known.contains(&e.key.as_str()));
        self.reject_unknown_keys(&rest, &known, "");
        for entry in stray {
            let hint = match entry.key.as_str() {
                "name" => "the section header sets the name: [service.NAME]".to_owned(),
                key => format!("move `{key}` into its [service.NAME] section"),
            };
            self.error(
                &entry.key_span,
                Some(&entry.key),
                format!("`{}` must be inside a workload section", entry.key),
            )
            .hint = Some(hint);
        }
        if let Some(entry) = entries.iter().find(|e| e.key == "env") {
            self.within("env", |r| {
                if let Some(children) = r.table("env", &entry.node) {
                    for entry in children
                        .iter()
                        .filter(|e| !matches!(e.node.value, Value::Table(_)))
                    {
                        r.error(
                            &entry.key_span,
                            Some(&entry.key),
                            "environment variables must belong to a workload",
                        )
                        .hint = Some("put them under [service.NAME.env]".into());
                    }
                }
            });
        }
        if let Some((env, overlay)) = overlay {
            self.within("env", |r| {
                r.within(env.as_str(), |r| {
                    r.reject_unknown_keys(overlay, &known[..4], &format!("env.{env}"))
                })
            });
        }
        let [services, jobs, daemons] = KINDS;
        self.named_workloads(
            &[services, jobs, daemons, DATABASES],
            entries,
            overlay,
            Vec::new(),
        )
    }

    /// Adds the workloads in the sections of the given kinds to `found`.
    fn named_workloads(
        &mut self,
        kinds: &[(&str, Kind)],
        entries: &[Entry],
        overlay: Option<(&Name, &[Entry])>,
        mut found: Vec<RawWorkload>,
    ) -> Vec<RawWorkload> {
        let in_overlay = |key: &str| {
            overlay
                .iter()
                .flat_map(|(env, _)| ["env".to_owned(), env.to_string()])
                .chain([key.to_owned()])
                .collect()
        };
        for &(word, kind) in kinds {
            let section = entries.iter().find(|e| e.key == word);
            let overlay_entries = overlay.and_then(|(_, o)| o.iter().find(|e| e.key == word));
            let outer = std::mem::replace(&mut self.path, in_overlay(word));
            let overlay_entries: &[Entry] = match overlay_entries.map(|e| (&e.node.value, e)) {
                Some((Value::Table(entries), _)) => entries,
                Some((other, e)) => {
                    self.error(
                        &e.node.span,
                        None,
                        format!("`{word}` must be a table, not {}", other.kind()),
                    );
                    &[]
                }
                None => &[],
            };
            let named: Vec<&str> = match section.map(|s| &s.node.value) {
                Some(Value::Table(workloads)) => workloads.iter().map(|w| w.key.as_str()).collect(),
                _ => Vec::new(),
            };
            for entry in overlay_entries {
                if !named.contains(&entry.key.as_str()) {
                    let hint = nearest(&entry.key, &named).map(|n| format!("did you mean `{n}`?"));
                    let message = format!(
                        "the overlay refers to [{word}.{}], which is not defined",
                        printable(&entry.key)
                    );
                    self.error(&entry.key_span, Some(&entry.key), message).hint = hint;
                } else if !matches!(entry.node.value, Value::Table(_)) {
                    let message = format!(
                        "`{}` must be a table, not {}",
                        printable(&entry.key),
                        entry.node.value.kind()
                    );
                    self.error(&entry.node.span, Some(&entry.key), message);
                }
            }
            self.path = outer;
            let Some(section) = section else { continue };
            if let Value::Table(children) = &section.node.value
                && let Some(entry) = children
                    .iter()
                    .find(|e| !matches!(e.node.value, Value::Table(_)))
            {
                self.path.push(word.to_owned());
                let message = format!(
                    "`{}` must be a table, not {}",
                    printable(&entry.key),
                    entry.node.value.kind()
                );
                self.error(&entry.key_span, Some(&entry.key), message).hint =
                    Some(format!("name the {word} in the header: [{word}.NAME]"));
                self.path.pop();
                continue;
            }
            let Some(workloads) = self.table(word, &section.node) else {
                continue;
            };
            for workload in workloads {
                let name = self.within(word, |r| match parse::<Name>(&workload.key) {
                    Ok(name) => Some(name),
                    Err(error) => {
                        r.error(&workload.key_span, Some(&workload.key), error).hint =
                            name_hint(&workload.key);
                        None
                    }
                });
                let Some(name) = name else { continue };
                let Some(fields) = self.within(word, |r| r.table(&workload.key, &workload.node))
                else {
                    continue;
                };
                if found.iter().any(|other| other.name == name) {
                    self.within(word, |r| {
                        let message =
                            format!("another workload in this file is already named `{name}`");
                        r.error(&workload.key_span, Some(&workload.key), message);
                    });
                    continue;
                }
                if found.len() >= WORKLOADS_MAX {
                    self.error(
                        &workload.key_span,
                        Some(word),
                        format!("more than {WORKLOADS_MAX} workloads in one file"),
                    );
                    return found;
                }
                let overlay_entries = overlay_entries
                    .iter()
                    .find(|o| o.key == workload.key)
                    .map(|o| &o.node.value);
                let overlay_entries = if let Some(Value::Table(entries)) = overlay_entries {
                    entries.as_slice()
                } else {
                    &[]
                };
                found.push(RawWorkload {
                    kind,
                    name,
                    entries: merge(fields, overlay_entries, overlay.map(|(env, _)| env)),
                    span: workload.key_span.clone(),
                    path: vec![word.to_owned(), workload.key.clone()],
                });
            }
        }
        found
    }

    /// Reports each unknown key, with a suggestion.
    pub fn reject_unknown_keys(&mut self, entries: &[Entry], known: &[&str], table_path: &str) {
        for entry in entries.iter().filter(|e| !known.contains(&e.key.as_str())) {
            let suggestion = suggest_key(entry, known).map(|k| format!("did you mean `{k}`?"));
            let hint = suggestion.or_else(|| misplaced_key_hint(&entry.key, table_path));
            let location = if table_path.is_empty() {
                String::new()
            } else {
                format!(" in `{table_path}`")
            };
            let error = self.error(
                &entry.key_span,
                Some(&entry.key),
                format!("unknown key `{}`{location}", printable(&entry.key)),
            );
            error.hint = hint.or_else(|| {
                (known.len() <= 8).then(|| format!("valid keys: {}", known.join(", ")))
            });
        }
    }

    pub(super) fn workload(
        &mut self,
        kind: Kind,
        entries: &[Entry],
        span: &Option<Range<usize>>,
    ) -> Option<WorkloadSpec> {
        let mut known = fields::child_keys("");
        known.retain(|k| !FILE_KEYS.contains(k));
        let first_error = self.errors.len();
        self.reject_unknown_keys(entries, &known, "");
        let f = Fields { entries };
        let (build, source) = self.build(&f).unzip();
        let makes_image = build.as_ref().is_some_and(|plan| plan.dockerfile.is_some());
        let driver = self
            .container(&f, makes_image)
            .map(|container| Driver::Container(Box::new(container)));
        let in_container = f.get("image").is_some() || makes_image;
        let run = match f.get("run") {
            Some(node) => self.run(node),
            None if in_container => Some(CommandLine::Argv(vec![])),
            None => {
                self.error(span, Some("run"), "the workload has no command to run")
                    .hint = Some("add `run = \"COMMAND\"`".into());
                None
            }
        };
        let ports = self.ports(&f);
        let network = self.network(&f, &ports);
        let has_ports = !ports.is_empty() || !network.expose.is_empty();
        let readiness = match f.get("health") {
            Some(node) => self.probe("health", node).map(|probe| Probe {
                connect_only: probe.check == Check::Tcp,
                ..probe
            }),
            None if kind == Kind::Service && has_ports => {
                default_readiness(driver.as_ref(), &ports, &network)
            }
            None => None,
        };
        let liveness = f
            .get("liveness")
            .and_then(|node| self.probe("liveness", node));
        // Every workload that detection writes has one of these.
        let is_application = f
            .get("build")
            .is_some_and(|node| !matches!(node.value, Value::Bool(false)))
            || f.get("cpu").is_some_and(super::values::is_auto);
        let default_limit = Bytes::mib(if is_application { 512 } else { 128 });
        let (memory_request, memory_limit) = f
            .get("memory")
            .and_then(|n| self.memory(n))
            .unwrap_or((Bytes::mib(128), default_limit));
        let cpu = f.get("cpu").and_then(|n| self.cpu_range(n));
        // Without a readiness check, a replica shows that it is healthy by staying up.
        let min_ready = if readiness.is_some() {
            Span(0)
        } else {
            MIN_READY_UNCHECKED
        };
        let mut update = self.update(f.get("update"), min_ready);
        update.after = self.after(f.get("after"));
        update.release = f
            .get("release_command")
            .and_then(|n| self.release_command(n));
        let schedule = f.get("schedule").and_then(|n| self.schedule(n));
        let runs = self.runs(kind, f.get("runs"), schedule.as_ref());
        let secrets = f
            .get("secrets")
            .filter(|n| !is_all_secrets(n))
            .map(|n| self.list("secrets", n))
            .unwrap_or_default();
        let mut env = f
            .get("env")
            .map(|n| self.string_table("env", n))
            .unwrap_or_default();
        let mut defaults = f
            .get("env_defaults")
            .map(|n| self.string_table("env_defaults", n))
            .unwrap_or_default();
        defaults.retain(|name, _| !env.contains_key(name) && !secrets.contains(name));
        let default_names = defaults.keys().cloned().collect();
        env.extend(defaults);
        let runtime = self.runtime(&f, &env, default_names);
        let (replicas, autoscale) = self.replicas(&f);
        let backup = f.get("backup");
        let is_exempt = backup.is_some_and(|node| node.value == Value::Bool(false));
        let mut spec = WorkloadSpec {
            kind,
            // An invalid image was already reported above.
            driver: driver.unwrap_or_else(|| {
                if in_container {
                    Driver::Container(Box::new(Container::from_image("?")))
                } else {
                    Driver::Process
                }
            }),
            run: run.unwrap_or(CommandLine::Argv(vec!["?".into()])),
            artifact: None,
            dir: match f.get("dir") {
                _ if makes_image => None, // `dir` is the build's source directory
                Some(node) if in_container => self.text("dir", node),
                None if in_container => None,
                node => Some(self.dir(node)),
            },
            env,
            user: f.get("user").and_then(|n| self.text("user", n)),
            replicas,
            ports,
            network,
            resources: Resources {
                cpu: cpu.map_or(Resources::DEFAULT_CPU, |cpu| cpu.limit),
                cpu_request: cpu.and_then(|cpu| cpu.request),
                memory_request,
                memory_limit,
                pids: f
                    .get("pids")
                    .and_then(|n| self.integer("pids", n, 1, 4_194_304))
                    .unwrap_or(512) as u32,
                io: self.io(f.get("io")),
            },
            health: Health {
                readiness,
                liveness,
            },
            restart: self.restart(f.get("restart")),
            stop: self.stop(f.get("stop")),
            update,
            logs: self.logs(f.get("logs")),
            secret_values: BTreeMap::new(),
            database: None,
            generated_secrets: Default::default(),
            bindings: Default::default(),
            secrets,
            runtime,
            labels: f
                .get("labels")
                .map(|n| self.string_table("labels", n))
                .unwrap_or_default(),
            schedule,
            placement: self.placement(&f),
            timeout: f.get("timeout").and_then(|n| self.span("timeout", n)),
            disconnect: f.get("disconnect").and_then(|n| self.disconnect(n)),
            runs,
            build,
            backup: backup.filter(|_| !is_exempt).and_then(|n| self.backup(n)),
            monitoring: self.monitoring(&f),
            autoscale,
        };
        if is_exempt {
            let label = super::backup::NO_BACKUP_LABEL.to_owned();
            spec.labels.insert(label, "true".to_owned());
        }
        let mut violations = check_workload(&spec);
        violations.extend(app_volumes::outside_source(&spec, &self.context.base_dir));
        self.report_violations(violations, entries, span, first_error);
        self.source = source;
        Some(spec)
    }

    /// Reports the violations of cross-field rules. Skips the fields that have an error from `first_error` on, since they
    /// hold defaults that the user did not write.
    pub(super) fn report_violations(
        &mut self,
        violations: Vec<Violation>,
        entries: &[Entry],
        span: &Option<Range<usize>>,
        first_error: usize,
    ) {
        let depth = self.path.len();
        let invalid_keys: Vec<String> = self.errors[first_error..]
            .iter()
            .filter_map(|e| e.path.get(depth).cloned())
            .collect();
        let has_error = |key: &str| invalid_keys.iter().any(|r| r == key);
        for violation in violations {
            let field = violation.field.clone();
            let top = field[0].as_str();
            let needs_ports = matches!(
                top,
                "health" | "liveness" | "domain" | "allow_from" | "publish" | "ingress" | "metrics"
            );
            let depends_on_invalid_ports =
                needs_ports && ["port", "ports", "expose"].into_iter().any(has_error);
            if !has_error(top) && !depends_on_invalid_ports {
                let location =
                    locate_field(entries, &field, violation.is_key_error).or(span.clone());
                self.error(&location, None, violation.message)
                    .path
                    .extend(field);
            }
        }
        for error in &mut self.errors[first_error..] {
            // Errors in values from an overlay have paths under `env`.
            let from = entries
                .iter()
                .find(|e| Some(&e.key) == error.path.get(depth))
                .and_then(|e| overlay_environment(e, error.path.get(depth + 1)));
            if let Some(env) = from {
                error.path.splice(0..0, ["env".to_owned(), env]);
            }
        }
    }
}

/// A workload found in the file, before its fields are parsed.
pub(super) struct RawWorkload {
    kind: Kind,
    pub name: Name,
    /// The workload's fields, with the overlay applied.
    pub entries: Vec<Entry>,
    /// The location of the workload's name.
    span: Option<Range<usize>>,
    /// The path of the workload's table.
    pub path: Vec<String>,
}

/// Keys that have a singular and a plural form. Validation uses only the plural.
const SINGULAR_PLURAL_KEYS: [[&str; 2]; 2] = [["port", "ports"], ["volume", "volumes"]];

/// Returns the location of the deepest part of a field's path that exists in the file.
fn locate_field(entries: &[Entry], field: &[String], is_key_error: bool) -> Option<Range<usize>> {
    let (key, rest) = field.split_first()?;
    let singular = SINGULAR_PLURAL_KEYS
        .iter()
        .find(|[_, plural]| key.as_str() == *plural)
        .map(|[singular, _]| *singular);
    let entry = entries
        .iter()
        .find(|e| e.key == *key)
        .or_else(|| entries.iter().find(|e| Some(e.key.as_str()) == singular))?;
    let deeper = match (&entry.node.value, rest) {
        (Value::Table(children), [name]) if is_key_error => children
            .iter()
            .find(|e| e.key == *name)
            .and_then(|e| e.key_span.clone()),
        (Value::Table(children), [_, ..]) => locate_field(children, rest, is_key_error),
        (Value::List(items), [at]) => at
            .parse::<usize>()
            .ok()
            .and_then(|at| items.get(at)?.span.clone()),
        _ => None,
    };
    // A table's span may start at its header, so point at its key.
    let own = if matches!(entry.node.value, Value::Table(_)) {
        entry.key_span.clone()
    } else {
        entry.node.span.clone()
    };
    deeper.or(own)
}

/// Returns the environment whose overlay supplied an entry or its child key `below`.
fn overlay_environment(entry: &Entry, below: Option<&String>) -> Option<String> {
    let inner = match &entry.node.value {
        Value::Table(entries) => entries
            .iter()
            .find(|e| Some(&e.key) == below)
            .and_then(|e| e.overlay.clone()),
        _ => None,
    };
    inner.or_else(|| entry.overlay.clone())
}

/// The tables that an overlay merges into. It replaces all other fields.
const MERGED: [&str; 7] = [
    "alerts",
    "autoscale",
    "env",
    "env_defaults",
    "labels",
    "files",
    "settings",
];

fn merge(base: &[Entry], overlay_entries: &[Entry], env: Option<&Name>) -> Vec<Entry> {
    let env = env.map(Name::to_string);
    let mut out = base.to_vec();
    // `port` and `ports` replace each other. An overlay with both keeps both, so that it is rejected later.
    for words in SINGULAR_PLURAL_KEYS {
        let is_either_form = |e: &Entry| words.contains(&e.key.as_str());
        if overlay_entries.iter().any(is_either_form) {
            out.retain(|e| !is_either_form(e));
        }
    }
    for entry in overlay_entries {
        let entry = &Entry {
            overlay: env.clone(),
            ..entry.clone()
        };
        let at = out.iter().position(|e| e.key == entry.key);
        match at {
            Some(at) if MERGED.contains(&entry.key.as_str()) => {
                let merged = match (&out[at].node.value, &entry.node.value) {
                    (Value::Table(base_entries), Value::Table(overrides)) => {
                        let mut all: Vec<Entry> = base_entries
                            .iter()
                            .filter(|b| !overrides.iter().any(|a| a.key == b.key))
                            .cloned()
                            .collect();
                        all.extend(overrides.iter().map(|a| Entry {
                            overlay: env.clone(),
                            ..a.clone()
                        }));
                        Value::Table(all)
                    }
                    _ => entry.node.value.clone(),
                };
                out[at].node = Node {
                    value: merged,
                    span: entry.node.span.clone(),
                };
            }
            Some(at) if entry.key == "ingress" => out[at] = keep_authentication(&out[at], entry),
            Some(at) => out[at] = entry.clone(),
            None => out.push(entry.clone()),
        }
    }
    out
}

/// Returns an overlay's `ingress` table with the base's authentication, unless the overlay sets its own.
fn keep_authentication(base: &Entry, overlay: &Entry) -> Entry {
    let sets_authentication = |entries: &[Entry]| {
        entries
            .iter()
            .any(|e| e.key == "auth" || e.key == "basic_auth")
    };
    let mut merged = overlay.clone();
    let inherited = match &base.node.value {
        Value::Table(entries) if sets_authentication(entries) => entries,
        _ => return merged,
    };
    let mut own = match &overlay.node.value {
        Value::Table(entries) if !sets_authentication(entries) => entries.clone(),
        Value::Bool(_) => vec![Entry {
            key: "default_url".to_owned(),
            ..overlay.clone()
        }],
        _ => return merged,
    };
    for key in ["auth", "basic_auth", "auth_exempt"] {
        if own.iter().all(|e| e.key != key) {
            own.extend(inherited.iter().find(|e| e.key == key).cloned());
        }
    }
    merged.node.value = Value::Table(own);
    merged
}

/// Returns whether the value is `secrets = "all"`, which only the environment can expand.
fn is_all_secrets(secrets: &Node) -> bool {
    matches!(&secrets.value, Value::Text(word) if word == "all")
}

/// Removes the overlays from a flat file's `env`, which also holds variables. Only overlays are tables.
fn without_overlays(entry: &Entry) -> Entry {
    let mut entry = entry.clone();
    if entry.key == "env"
        && let Value::Table(children) = &mut entry.node.value
    {
        children.retain(|e| !matches!(e.node.value, Value::Table(_)));
    }
    entry
}

/// Returns the default readiness check of a service with ports: a connection to its first TCP port, if it has one.
fn default_readiness(
    driver: Option<&Driver>,
    ports: &[Port],
    network: &NetworkSpec,
) -> Option<Probe> {
    let probe = default_probe(Check::Tcp);
    let is_udp = |port: &Port| matches!(driver, Some(Driver::Container(c)) if c.protocols.get(port.name.as_str()) == Some(&PortProtocol::Udp));
    if !ports.first().is_some_and(is_udp) {
        return Some(probe);
    }
    let mut tcp = ports
        .iter()
        .filter(|port| !is_udp(port))
        .map(|port| &port.name)
        .chain(network.expose.iter().map(|port| &port.name));
    Some(Probe {
        port: Some(tcp.next()?.clone()),
        ..probe
    })
}
