//! Parses the `build` field of a workload.

use std::path::PathBuf;

use super::build::toolchains::is_program;
use super::build::{AtRun, BuildNetwork, BuildPlan, Step, Tool};
use super::error::{nearest, printable};
use super::node::{Node, Value};
use super::read::{Fields, SpecReader};
use super::types::CommandLine;

/// The source directory of a workload's build, and which settings are left to detection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSource {
    /// The absolute path on the machine that has the project file.
    pub dir: PathBuf,
    /// The `build` fields that the file sets, by standard name. Detection supplies the others.
    pub explicit_fields: Vec<String>,
    /// Whether any settings are left to detection.
    pub detect: bool,
    /// Whether the file has `volumes = []`, so that detection adds none.
    pub declines_volumes: bool,
}

impl BuildSource {
    /// Returns whether the file gives explicit build instructions, in which case detection is allowed to fail.
    pub fn has_explicit_steps(&self) -> bool {
        !self.detect || self.explicit_fields.iter().any(|field| field == "steps")
    }
}

impl SpecReader<'_> {
    /// Parses the build plan as written, and its source directory from `dir`.
    pub(super) fn build(&mut self, f: &Fields<'_>) -> Option<(BuildPlan, BuildSource)> {
        let node = f.get("build")?;
        if f.get("image").is_some() {
            self.error(
                &node.span,
                Some("build"),
                "`build` and `image` cannot be used together",
            )
            .hint = Some("to build an image, use `build = { dockerfile = \"Dockerfile\" }`".into());
            return None;
        }
        let mut plan = BuildPlan::default();
        let mut source = BuildSource {
            dir: PathBuf::from(self.dir(f.get("dir"))),
            explicit_fields: vec![],
            detect: true,
            declines_volumes: (f.get("volumes"))
                .is_some_and(|node| matches!(&node.value, Value::List(items) if items.is_empty())),
        };
        match &node.value {
            Value::Text(word) if word == "auto" => {}
            Value::Bool(false) => return None, // an overlay disables the build
            Value::Text(_) | Value::List(_) => {
                plan.steps = self.commands("build", node);
                source.explicit_fields.push("steps".into());
            }
            Value::Table(entries) => {
                source.explicit_fields = entries.iter().map(|entry| entry.key.clone()).collect();
                let table = self.nested("build", Some(node))?;
                self.within("build", |r| r.build_fields(&table, &mut plan));
                source.detect = plan.dockerfile.is_none();
            }
            other => {
                let message = format!(
                    "`build` must be \"auto\", false, a command line, a list of them or a table, not {}",
                    other.kind()
                );
                self.error(&node.span, Some("build"), message).hint =
                    Some("use \"auto\" to detect the build automatically".into());
            }
        }
        Some((plan, source))
    }

    fn build_fields(&mut self, f: &Fields<'_>, plan: &mut BuildPlan) {
        plan.language = f.get("language").and_then(|n| self.text("language", n));
        plan.steps = f
            .get("steps")
            .map(|n| self.commands("steps", n))
            .unwrap_or_default();
        plan.dockerfile = f.get("dockerfile").and_then(|n| self.text("dockerfile", n));
        plan.dockerfile_inline = f
            .get("dockerfile_inline")
            .and_then(|n| self.text("dockerfile_inline", n));
        if plan.dockerfile_inline.is_some() && plan.dockerfile.is_none() {
            plan.dockerfile = Some(super::build::INLINE_DOCKERFILE.to_owned());
        }
        plan.target = f.get("target").and_then(|n| self.text("target", n));
        plan.tools = f.get("tools").map(|n| self.tools(n)).unwrap_or_default();
        // Replicas need a program such as ffmpeg too, unless they run in an image.
        for tool in &mut plan.tools {
            if plan.dockerfile.is_none() && is_program(&tool.name) {
                tool.at_run = AtRun::Any;
            }
        }
        plan.env = f
            .get("env")
            .map(|n| self.string_table("env", n))
            .unwrap_or_default();
        plan.env.extend(
            f.get("args")
                .map(|n| self.string_table("args", n))
                .unwrap_or_default(),
        );
        plan.secrets = f
            .get("secrets")
            .map(|n| self.list("secrets", n))
            .unwrap_or_default();
        // Only detection defines caches. The file can only disable them.
        if let Some(node) = f
            .get("caches")
            .filter(|node| !matches!(node.value, Value::Bool(false)))
        {
            self.error(
                &node.span,
                Some("caches"),
                "`build.caches` can only be false",
            )
            .hint = Some("remove it to keep caching enabled".into());
        }
        plan.exclude = f
            .get("exclude")
            .map(|n| self.list("exclude", n))
            .unwrap_or_default();
        plan.network = f
            .get("network")
            .and_then(|n| self.build_network(n))
            .unwrap_or_default();
        plan.timeout = f
            .get("timeout")
            .and_then(|n| self.span("timeout", n))
            .unwrap_or(plan.timeout);
        plan.cpu = f.get("cpu").and_then(|n| self.cpu(n)).unwrap_or(plan.cpu);
        plan.memory = f
            .get("memory")
            .and_then(|n| self.size("memory", n))
            .unwrap_or(plan.memory);
    }

    /// Parses one command line or a list of them. Unlike in `run`, a list holds separate commands.
    fn commands(&mut self, key: &str, node: &Node) -> Vec<Step> {
        let runs: Vec<CommandLine> = match &node.value {
            Value::List(items) => {
                let read = |r: &mut Self| {
                    items
                        .iter()
                        .enumerate()
                        .filter_map(|(n, item)| r.command_line(&n.to_string(), item))
                        .collect()
                };
                self.within(key, read)
            }
            _ => self.command_line(key, node).into_iter().collect(),
        };
        let several = runs.len() > 1;
        let name = |n: usize| {
            if several {
                format!("build {}", n + 1)
            } else {
                "build".to_owned()
            }
        };
        runs.into_iter()
            .enumerate()
            .map(|(n, run)| Step {
                name: name(n),
                run,
                fills: None,
            })
            .collect()
    }

    /// Parses tool requirements such as `python >= 3.11, < 3.13`.
    fn tools(&mut self, node: &Node) -> Vec<Tool> {
        let mut tools = Vec::new();
        for (n, text) in self.list("tools", node).into_iter().enumerate() {
            let text = text.trim();
            let end = text
                .find(|c: char| !(c.is_ascii_alphanumeric() || "_-".contains(c)))
                .unwrap_or(text.len());
            let name = text[..end].to_owned();
            let range = text[end..].trim();
            let version = (!range.is_empty()).then(|| range.to_owned());
            let tool = Tool {
                name,
                version,
                why: "build.tools".into(),
                at_run: AtRun::No,
            };
            if end == 0 || tool.constraint().is_none() {
                let span = if let Value::List(items) = &node.value {
                    items.get(n).and_then(|item| item.span.clone())
                } else {
                    None
                };
                self.within("tools", |r| {
                    let message = format!("`{}` is not a valid tool requirement", printable(text));
                    r.error(&span, Some(&n.to_string()), message).hint =
                        Some("for example \"python >= 3.11, < 3.13\"".into());
                });
                continue;
            }
            tools.push(tool);
        }
        tools
    }

    fn build_network(&mut self, node: &Node) -> Option<BuildNetwork> {
        match self.text("network", node)?.as_str() {
            "internet" => Some(BuildNetwork::Internet),
            "none" => Some(BuildNetwork::None),
            other => {
                let suggestion = nearest(other, &["internet", "none"])
                    .map(|word| format!("did you mean \"{word}\"?"));
                self.error(
                    &node.span,
                    Some("network"),
                    format!(
                        "`build.network` must be internet or none, not `{}`",
                        printable(other)
                    ),
                )
                .hint = suggestion;
                None
            }
        }
    }
}
