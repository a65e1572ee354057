//! Parses the `[pipeline]` table of a project file.

use super::node::{Node, Value};
use super::pipeline::*;
use super::read::{Fields, SpecReader};
use crate::ids::Name;
use crate::time::Span;

/// The kinds that a file can declare. The key of each is its name.
const DECLARED_KINDS: [StageKind; 5] = [
    StageKind::Test,
    StageKind::Deploy,
    StageKind::Check,
    StageKind::Approve,
    StageKind::Promote,
];
const STAGE_KEYS: [&str; 8] = [
    "name", "test", "deploy", "check", "approve", "promote", "workload", "timeout",
];
/// The names of the stages that the cluster adds.
const RESERVED_NAMES: [&str; 4] = ["source", "build", PREVIEW_STAGE, FORK_APPROVAL_STAGE];
const TIMEOUT_MIN: Span = Span::secs(1);
const TIMEOUT_MAX: Span = Span::secs(30 * 24 * 3600);

impl SpecReader<'_> {
    /// Reads the table. `workloads` are the names that a stage may refer to, if they are known.
    pub(super) fn pipeline(&mut self, node: &Node, workloads: Option<&[&Name]>) -> PipelineSpec {
        let Some(entries) = self.table("pipeline", node) else {
            return PipelineSpec::default();
        };
        let fields = Fields { entries };
        self.within("pipeline", |r| {
            r.reject_unknown_keys(
                entries,
                &["branches", "tags", "paths", "stages"],
                "pipeline",
            );
            PipelineSpec {
                branches: r.trigger_patterns(&fields, "branches"),
                tags: r.trigger_patterns(&fields, "tags").unwrap_or_default(),
                paths: r.trigger_patterns(&fields, "paths").unwrap_or_default(),
                stages: fields
                    .get("stages")
                    .map(|node| r.stages(node, workloads))
                    .unwrap_or_default(),
            }
        })
    }

    fn trigger_patterns(&mut self, fields: &Fields<'_>, key: &str) -> Option<Vec<String>> {
        let node = fields.get(key)?;
        let patterns = self.list(key, node);
        let label = self.label(key);
        if patterns.len() > PATTERNS_MAX
            || patterns
                .iter()
                .any(|pattern| pattern.is_empty() || pattern.len() > PATTERN_MAX)
        {
            self.error(
                &node.span,
                Some(key),
                format!(
                    "`{label}` takes at most {PATTERNS_MAX} patterns of 1 to {PATTERN_MAX} bytes"
                ),
            );
        } else if patterns
            .iter()
            .any(|pattern| pattern.starts_with('!') || pattern.starts_with("./"))
        {
            self.error(
                &node.span,
                Some(key),
                format!("a pattern in `{label}` must not start with `!` or `./`"),
            )
            .hint =
                Some("only * and ** are special, and paths start at the repository's root".into());
        }
        Some(patterns)
    }

    fn stages(&mut self, node: &Node, workloads: Option<&[&Name]>) -> Vec<StageSpec> {
        let mut stages = Vec::new();
        match &node.value {
            Value::List(items) if items.len() > STAGES_MAX => {
                self.error(
                    &node.span,
                    Some("stages"),
                    format!("the pipeline has more than {STAGES_MAX} stages"),
                );
            }
            Value::List(items) => self.within("stages", |r| {
                for (position, item) in items.iter().enumerate() {
                    let key = position.to_string();
                    let Some(entries) = r.table(&key, item) else {
                        continue;
                    };
                    let stage = r.within(&key, |r| {
                        r.stage(item, &Fields { entries }, &stages, workloads)
                    });
                    stages.extend(stage);
                }
            }),
            other => {
                let message = format!(
                    "`pipeline.stages` must be a list of tables, not {}",
                    other.kind()
                );
                self.error(&node.span, Some("stages"), message).hint =
                    Some("start each stage with [[pipeline.stages]]".into());
            }
        }
        stages
    }

    fn stage(
        &mut self,
        table: &Node,
        fields: &Fields<'_>,
        earlier: &[StageSpec],
        workloads: Option<&[&Name]>,
    ) -> Option<StageSpec> {
        self.reject_unknown_keys(fields.entries, &STAGE_KEYS, "pipeline.stages");
        let actions: Vec<_> = DECLARED_KINDS
            .into_iter()
            .filter_map(|kind| Some((kind, fields.get(kind.as_str())?)))
            .collect();
        let [(kind, node)] = actions[..] else {
            let span = actions.get(1).map_or(&table.span, |(_, node)| &node.span);
            self.error(
                span,
                None,
                "a stage needs exactly one of `test`, `deploy`, `check`, `approve` and `promote`",
            );
            return None;
        };
        let mut stage = StageSpec {
            name: self.stage_name(kind, fields.get("name"), earlier),
            ..StageSpec::new(kind)
        };
        self.stage_action(
            &mut stage,
            node,
            earlier.iter().rfind(|stage| stage.kind.deploys()),
        );
        if let Some(node) = fields.get("workload") {
            stage.workload = self.name("workload", node);
            if !matches!(kind, StageKind::Test | StageKind::Check) {
                self.error(
                    &node.span,
                    Some("workload"),
                    "`workload` is only valid for a `test` or `check` stage",
                );
            } else if let Some(name) = stage
                .workload
                .as_ref()
                .filter(|name| workloads.is_some_and(|known| !known.contains(name)))
            {
                self.error(
                    &node.span,
                    Some("workload"),
                    format!("the file defines no workload `{name}`"),
                );
            }
        }
        if let Some(node) = fields.get("timeout") {
            stage.timeout = self.span("timeout", node).unwrap_or(stage.timeout);
            if !(TIMEOUT_MIN..=TIMEOUT_MAX).contains(&stage.timeout) {
                self.error(
                    &node.span,
                    Some("timeout"),
                    format!("a stage's `timeout` must be from {TIMEOUT_MIN} to {TIMEOUT_MAX}"),
                );
            }
        }
        Some(stage)
    }

    /// Reads the key that gives a stage its kind. `deployed` is the last earlier `deploy` or `promote` stage.
    fn stage_action(&mut self, stage: &mut StageSpec, node: &Node, deployed: Option<&StageSpec>) {
        let key = stage.kind.as_str();
        let deployed_to = deployed.and_then(|deployed| deployed.environment.clone());
        if deployed.is_none() && matches!(stage.kind, StageKind::Check | StageKind::Promote) {
            self.error(
                &node.span,
                Some(key),
                format!("a `{key}` stage needs an earlier `deploy` stage"),
            );
        }
        match stage.kind {
            StageKind::Test | StageKind::Check => {
                stage.command = self.text(key, node);
                stage.environment = deployed_to.filter(|_| stage.kind == StageKind::Check);
                if stage.command.as_ref().is_some_and(|command| {
                    command.trim().is_empty() || command.len() > STAGE_COMMAND_MAX
                }) {
                    self.error(
                        &node.span,
                        Some(key),
                        format!("`{key}` must be a command of 1 to {STAGE_COMMAND_MAX} bytes"),
                    );
                }
            }
            StageKind::Deploy | StageKind::Promote => {
                stage.environment = self.name(key, node);
                if stage.kind == StageKind::Promote
                    && stage.environment.is_some()
                    && stage.environment == deployed_to
                {
                    self.error(
                        &node.span,
                        Some(key),
                        "`promote` names the environment that it would promote from",
                    );
                }
            }
            _ if node.value == Value::Bool(true) => {}
            _ => {
                self.error(&node.span, Some(key), "`approve` must be true")
                    .hint = Some("remove the stage to skip approval".into())
            }
        }
    }

    /// Returns the stage's name. The default is its kind, followed by a number if that is taken.
    fn stage_name(
        &mut self,
        kind: StageKind,
        node: Option<&Node>,
        earlier: &[StageSpec],
    ) -> String {
        let is_taken = |name: &str| {
            RESERVED_NAMES.contains(&name) || earlier.iter().any(|stage| stage.name == name)
        };
        if let Some(node) = node
            && let Some(name) = self.name("name", node)
        {
            if is_taken(name.as_str()) {
                self.error(
                    &node.span,
                    Some("name"),
                    format!("the stage name `{name}` is reserved or already in use"),
                );
            }
            return name.to_string();
        }
        let mut name = kind.as_str().to_owned();
        let mut number = 1;
        while is_taken(&name) {
            number += 1;
            name = format!("{}-{number}", kind.as_str());
        }
        name
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::spec::{ParseContext, parse_toml, read_pipeline};

    use super::*;

    const STAGES: &str = "[pipeline]\ntags = [\"v*\"]\n\
        [[pipeline.stages]]\ntest = \"pytest\"\nworkload = \"web\"\ntimeout = \"5m\"\n[[pipeline.stages]]\ndeploy = \"staging\"\n\
        [[pipeline.stages]]\ncheck = \"smoke\"\n[[pipeline.stages]]\napprove = true\n\
        [[pipeline.stages]]\npromote = \"prod\"\n[[pipeline.stages]]\ncheck = \"smoke\"\n";

    fn context() -> ParseContext {
        ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: "/srv/shop".into(),
            environment: None,
        }
    }

    #[test]
    fn stages_get_unique_names_and_checks_get_their_environment() {
        let stages = read_pipeline(STAGES).unwrap().stages;
        let names: Vec<_> = stages.iter().map(|stage| stage.name.as_str()).collect();
        assert_eq!(
            names,
            ["test", "deploy", "check", "approve", "promote", "check-2"]
        );
        let environments: Vec<_> = stages
            .iter()
            .map(|stage| stage.environment.as_ref().map_or("", Name::as_str))
            .collect();
        assert_eq!(environments, ["", "staging", "staging", "", "prod", "prod"]);
        assert_eq!(
            (stages[0].timeout, stages[0].command.as_deref()),
            (Span::secs(300), Some("pytest"))
        );
        assert_eq!(
            read_pipeline("name = \"web\"\n").unwrap(),
            PipelineSpec::default()
        );
    }

    #[test]
    fn pipeline_does_not_change_the_workloads() {
        for file in [
            "name = \"web\"\nrun = \"x\"\n",
            "[service.web]\nrun = \"x\"\n[job.pipeline]\nrun = \"x\"\n",
        ] {
            let parse = |text: &str| parse_toml("optimus.toml", text, &context()).unwrap();
            assert_eq!(parse(&format!("{file}{STAGES}")), parse(file));
        }
    }

    #[test]
    fn invalid_pipelines_are_rejected_with_a_location() {
        for (table, expected) in [
            ("branch = [\"main\"]", "unknown key `branch` in `pipeline`"),
            ("tags = \"v*\"", "`pipeline.tags` must be a list of strings"),
            ("paths = [\"!docs\"]", "must not start with `!`"),
            ("paths = [\"\"]", "patterns of 1 to 200 bytes"),
            ("stages = { test = \"x\" }", "must be a list of tables"),
            ("stages = [{ name = \"a\" }]", "exactly one of"),
            (
                "stages = [{ test = \"x\", deploy = \"prod\" }]",
                "exactly one of",
            ),
            ("stages = [{ test = \" \" }]", "must be a command"),
            (
                "stages = [{ test = \"x\", workload = \"api\" }]",
                "defines no workload `api`",
            ),
            (
                "stages = [{ test = \"x\", timeout = \"0s\" }]",
                "must be from 1s to 30d",
            ),
            (
                "stages = [{ test = \"x\", name = \"build\" }]",
                "reserved or already in use",
            ),
            ("stages = [{ check = \"x\" }]", "needs an earlier `deploy`"),
            (
                "stages = [{ promote = \"prod\" }]",
                "needs an earlier `deploy`",
            ),
            (
                "stages = [{ deploy = \"prod\" }, { promote = \"prod\" }]",
                "would promote from",
            ),
            (
                "stages = [{ deploy = \"prod\", workload = \"web\" }]",
                "only valid for a `test` or `check`",
            ),
            ("stages = [{ approve = false }]", "must be true"),
        ] {
            let text = format!("name = \"web\"\nrun = \"x\"\n[pipeline]\n{table}\n");
            let error = parse_toml("optimus.toml", &text, &context())
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && error.contains("optimus.toml:4:"),
                "{table}: {error}"
            );
        }
    }
}
