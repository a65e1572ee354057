//! The rollout and disconnect policies of a workload: types, parsing and validation.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::backup::BackupPolicy;
use super::check::Validator;
use super::error::{nearest, printable};
use super::node::{Node, Value};
use super::placement::Placement;
use super::read::SpecReader;
use super::types::{CommandLine, Kind, WorkloadSpec};
use crate::ids::Name;
use crate::time::Span;
use crate::units::Bytes;

/// Maximum number of canary steps.
const STEPS_MAX: usize = 20;
/// Maximum number of workloads in `after`.
const AFTER_MAX: usize = 50;
/// Maximum bake time of a step, blue-green hold time and `disconnect.lost_after`.
const WAIT_MAX: Span = Span::secs(7 * 24 * 3600);
const DAY: Span = Span::secs(24 * 3600);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Update)]
pub struct UpdatePolicy {
    pub strategy: Strategy,
    /// The number of replicas to update at a time, which limits how many new replicas can be unproven at once.
    pub parallel: u32,
    /// For a daemon, the percentage of matching nodes to update at a time, rounded up. Replaces `parallel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u32>,
    /// A deployment fails if it makes no progress for this long.
    pub deadline: Span,
    /// How long a new replica must stay ready before it counts as healthy.
    pub min_ready: Span,
    /// The number of extra replicas allowed during a rollout. Defaults to `parallel`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_surge: Option<CountOrPercent>,
    /// The number of replicas that may be unavailable during a rollout. Defaults to 0, or to `parallel` if a new
    /// replica cannot start next to the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<CountOrPercent>,
    /// The number of canary replicas.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub canary: CountOrPercent,
    /// The canary steps, in order. If empty, there is one step of 10% for 1 minute.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<CanaryStep>,
    /// How long the old replicas keep running after a blue-green switch.
    #[serde(default = "hold", skip_serializing_if = "is_hold")]
    pub hold: Span,
    /// Whether to promote a healthy release automatically.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub auto_promote: bool,
    /// Whether to roll back a failed release automatically.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub auto_rollback: bool,
    /// Workloads of the same environment that must be ready before a deployment begins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<Name>,
    /// A command that runs once per deployment, before the first replica of the release starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<ReleaseStep>,
}

impl UpdatePolicy {
    /// The default canary step.
    pub const DEFAULT_STEP: CanaryStep = CanaryStep {
        weight: 10,
        bake: Span::secs(60),
    };
    /// The default hold time of a blue-green switch.
    pub const DEFAULT_HOLD: Span = Span::secs(60);

    /// Returns the canary steps. The result is never empty.
    pub fn canary_steps(&self) -> &[CanaryStep] {
        const DEFAULT: &[CanaryStep] = &[UpdatePolicy::DEFAULT_STEP];
        if self.steps.is_empty() {
            DEFAULT
        } else {
            &self.steps
        }
    }
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        UpdatePolicy {
            strategy: Strategy::Rolling,
            parallel: 1,
            percent: None,
            deadline: Span::secs(120),
            min_ready: Span(0),
            max_surge: None,
            max_unavailable: None,
            canary: one(),
            steps: vec![],
            hold: UpdatePolicy::DEFAULT_HOLD,
            auto_promote: true,
            auto_rollback: true,
            after: vec![],
            release: None,
        }
    }
}

fn one() -> CountOrPercent {
    CountOrPercent::Count(1)
}
fn is_one(amount: &CountOrPercent) -> bool {
    *amount == one()
}
fn hold() -> Span {
    UpdatePolicy::DEFAULT_HOLD
}
fn is_hold(span: &Span) -> bool {
    *span == UpdatePolicy::DEFAULT_HOLD
}
pub(super) fn yes() -> bool {
    true
}
pub(super) fn is_yes(value: &bool) -> bool {
    *value
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    Rolling,
    BlueGreen,
    Canary,
}

impl Strategy {
    pub fn as_str(self) -> &'static str {
        match self {
            Strategy::Rolling => "rolling",
            Strategy::BlueGreen => "blue-green",
            Strategy::Canary => "canary",
        }
    }
}

/// A number of replicas, or a percentage of the desired number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Amount)]
pub enum CountOrPercent {
    Count(u32),
    /// A percentage of the desired number, from 0 to 100.
    Percent(u32),
}

impl CountOrPercent {
    /// Resolves to a count, rounding up so that a nonzero percentage is at least one.
    pub fn resolve_ceil(self, replicas: u32) -> u32 {
        match self {
            CountOrPercent::Count(count) => count,
            CountOrPercent::Percent(percent) => {
                (u64::from(replicas) * u64::from(percent)).div_ceil(100) as u32
            }
        }
    }

    /// Resolves to a count, rounding down so that a budget is never exceeded.
    pub fn resolve_floor(self, replicas: u32) -> u32 {
        match self {
            CountOrPercent::Count(count) => count,
            CountOrPercent::Percent(percent) => {
                (u64::from(replicas) * u64::from(percent) / 100) as u32
            }
        }
    }
}

/// One step of a canary: a share of traffic, and how long the release must stay healthy with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CanaryStep {
    /// The percentage of traffic, from 0 to 100.
    pub weight: u32,
    pub bake: Span,
}

/// A command that runs once per deployment, for example a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseStep {
    pub run: CommandLine,
    pub timeout: Span,
    /// Whether a deploy of new code first runs the command on a copy of the data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rehearse: bool,
    /// The longest lock on a table that a rehearsal allows. The default is 5 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_limit: Option<Span>,
}

impl ReleaseStep {
    pub fn new(run: CommandLine, timeout: Span) -> Self {
        ReleaseStep {
            run,
            timeout,
            rehearse: false,
            lock_limit: None,
        }
    }

    pub fn lock_limit(&self) -> Span {
        self.lock_limit.unwrap_or(Span::secs(5))
    }
}

impl WorkloadSpec {
    /// Returns whether the workload waits for the workload `name` of its environment, or may connect to it.
    pub fn refers_to(&self, name: &Name) -> bool {
        self.update.after.contains(name)
            || self.bindings.databases.contains_key(name)
            || self.network_owner() == Some(name)
            || self.mentions_host(name.as_str())
    }

    /// Returns whether the value of a variable contains `name` as a whole label of a host name.
    pub fn mentions_host(&self, name: &str) -> bool {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
        let mut words = self
            .env
            .values()
            .flat_map(|value| value.split(is_separator));
        words.any(|word| word == name)
    }

    /// Returns whether a replica that runs this spec must restart to run `new`. These changes need no restart: fields
    /// that only the control plane reads (counts, wait times, priority and backup schedule), labels, monitoring, limits that
    /// the agent applies or monitors at runtime, and network settings other than `expose`.
    pub fn must_restart_for(&self, new: &WorkloadSpec) -> bool {
        let restart_relevant = |spec: &WorkloadSpec| {
            let update = UpdatePolicy::default();
            let resources = self.resources;
            let runtime = spec.runtime.restart_fields();
            let mut secret_values = spec.secret_values.clone();
            secret_values.retain(|name, _| spec.restarts_for_secret(name));
            let placement = Placement {
                sizes: Default::default(),
                priority: 0,
                disk: Bytes(0),
                ..spec.placement.clone()
            };
            let backup = spec
                .backup
                .as_deref()
                .and_then(BackupPolicy::restart_fields)
                .map(Box::new);
            // The agent checks the user only when a replica starts.
            let mut labels = spec.labels.clone();
            labels.retain(|name, _| name == crate::security_policy::NON_ROOT_LABEL);
            let mut relevant = WorkloadSpec {
                replicas: None,
                labels,
                update,
                disconnect: None,
                resources,
                runtime,
                secret_values,
                placement,
                backup,
                monitoring: Default::default(),
                autoscale: None,
                network: spec.network.restart_fields(),
                generated_secrets: Default::default(),
                ..spec.clone()
            };
            // These apply only while a replica starts.
            if let Some(probe) = &mut relevant.health.readiness {
                probe.connect_only = false;
                probe.first_request = None;
            }
            // A release can get its record while its replicas run.
            relevant.set_recorded_image(None);
            // Only the control plane reads these options.
            if let super::Driver::Container(container) = &mut relevant.driver {
                container.options.pull_on_deploy = false;
                container.options.skip_update_check = false;
            }
            relevant
        };
        // A database sizes its buffers at startup, from the memory limit.
        let resizes_database =
            new.database.is_some() && self.resources.memory_limit != new.resources.memory_limit;
        resizes_database
            || self.has_other_image_than(new)
            || restart_relevant(self) != restart_relevant(new)
    }

    /// Returns the spec for running the release command, if set. The command runs as one attempt of a job, with a
    /// replica's placement, limits and environment.
    pub fn release_step(&self) -> Option<WorkloadSpec> {
        let ReleaseStep { run, timeout, .. } = self.update.release.clone()?;
        let health = super::types::Health {
            readiness: None,
            liveness: None,
        };
        let update = UpdatePolicy::default();
        let super::RuntimeSpec {
            sandbox,
            files,
            env_references,
            ..
        } = self.runtime.clone();
        let runtime = super::RuntimeSpec {
            sandbox,
            files,
            env_references,
            ..Default::default()
        };
        // The command runs while the previous release's replicas may occupy every host and device.
        let placement = Placement {
            distinct_hosts: false,
            devices: vec![],
            ..self.placement.clone()
        };
        Some(WorkloadSpec {
            kind: super::types::Kind::Job,
            run,
            timeout: Some(timeout),
            ports: vec![],
            network: Default::default(),
            monitoring: Default::default(),
            autoscale: None,
            health,
            update,
            runtime,
            placement,
            ..self.clone()
        })
    }
}

/// The handling of replicas on an unreachable node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Disconnect)]
pub struct DisconnectPolicy {
    /// How long a replica's state counts as unknown, during which it may reclaim its slot. After that, it is lost.
    pub lost_after: Span,
    /// The replica to keep when the node reconnects.
    #[serde(default)]
    pub keep: ReconnectKeep,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Keep)]
pub enum ReconnectKeep {
    /// The disconnected replica, unless it is from an older release or is unhealthy.
    #[default]
    Original,
    /// The replacement replica.
    Newest,
}

impl SpecReader<'_> {
    pub fn update(&mut self, node: Option<&Node>, min_ready: Span) -> UpdatePolicy {
        let mut update = UpdatePolicy {
            min_ready,
            ..UpdatePolicy::default()
        };
        match node {
            Some(node) if matches!(node.value, Value::Text(_)) => {
                if let Some(strategy) = self.strategy("update", node) {
                    update.strategy = strategy;
                }
            }
            Some(node) if !matches!(node.value, Value::Table(_)) => {
                let kind = node.value.kind();
                self.error(
                    &node.span,
                    Some("update"),
                    format!("`update` must be the name of a strategy or a table, not {kind}"),
                );
            }
            node => {
                let f = self.nested("update", node);
                let get = |key: &str| f.as_ref().and_then(|f| f.get(key));
                self.within("update", |r| {
                    update.strategy = get("strategy")
                        .and_then(|n| r.strategy("strategy", n))
                        .unwrap_or(update.strategy);
                    update.parallel = get("parallel")
                        .and_then(|n| r.integer("parallel", n, 1, 1000))
                        .map_or(update.parallel, |n| n as u32);
                    update.percent = get("percent")
                        .and_then(|n| r.integer("percent", n, 1, 100))
                        .map(|n| n as u32);
                    update.deadline = get("deadline")
                        .and_then(|n| r.span("deadline", n))
                        .unwrap_or(update.deadline);
                    update.min_ready = get("min_ready")
                        .and_then(|n| r.span("min_ready", n))
                        .unwrap_or(update.min_ready);
                    update.max_surge = get("max_surge").and_then(|n| r.amount("max_surge", n));
                    update.max_unavailable =
                        get("max_unavailable").and_then(|n| r.amount("max_unavailable", n));
                    update.canary = get("canary")
                        .and_then(|n| r.amount("canary", n))
                        .unwrap_or(update.canary);
                    update.steps = get("steps")
                        .map(|n| r.steps("steps", n))
                        .unwrap_or_default();
                    update.hold = get("hold")
                        .and_then(|n| r.span("hold", n))
                        .unwrap_or(update.hold);
                    update.auto_promote = get("auto_promote")
                        .and_then(|n| r.flag("auto_promote", n))
                        .unwrap_or(true);
                    update.auto_rollback = get("auto_rollback")
                        .and_then(|n| r.flag("auto_rollback", n))
                        .unwrap_or(true);
                });
            }
        }
        update
    }

    fn strategy(&mut self, key: &str, node: &Node) -> Option<Strategy> {
        let known = ["rolling", "canary", "blue-green"];
        let label = self.label(key);
        match self.text(key, node)?.as_str() {
            "rolling" => Some(Strategy::Rolling),
            "canary" => Some(Strategy::Canary),
            "blue-green" => Some(Strategy::BlueGreen),
            other => {
                let hint = nearest(other, &known).map_or_else(
                    || format!("valid values: {}", known.join(", ")),
                    |k| format!("did you mean \"{k}\"?"),
                );
                self.error(
                    &node.span,
                    Some(key),
                    format!("`{label}`: unknown strategy \"{}\"", printable(other)),
                )
                .hint = Some(hint);
                None
            }
        }
    }

    pub(super) fn flag(&mut self, key: &str, node: &Node) -> Option<bool> {
        if let Value::Bool(given) = node.value {
            return Some(given);
        }
        let message = format!(
            "`{}` must be true or false, not {}",
            self.label(key),
            node.value.kind()
        );
        self.error(&node.span, Some(key), message);
        None
    }

    /// Parses a count such as `2` or a percentage such as `"25%"`.
    fn amount(&mut self, key: &str, node: &Node) -> Option<CountOrPercent> {
        match &node.value {
            Value::Integer(n) if (0..=10_000).contains(n) => Some(CountOrPercent::Count(*n as u32)),
            Value::Text(text)
                if text
                    .strip_suffix('%')
                    .and_then(|n| n.trim().parse::<u32>().ok())
                    .is_some_and(|n| n <= 100) =>
            {
                text.strip_suffix('%')
                    .and_then(|n| n.trim().parse().ok())
                    .map(CountOrPercent::Percent)
            }
            other => {
                let shown = match other {
                    Value::Text(text) => format!("\"{}\"", printable(text)),
                    Value::Integer(n) => n.to_string(),
                    other => other.kind().to_owned(),
                };
                let message = format!(
                    "`{}` must be a replica count or a percentage such as \"25%\", not {shown}",
                    self.label(key)
                );
                self.error(&node.span, Some(key), message);
                None
            }
        }
    }

    fn steps(&mut self, key: &str, node: &Node) -> Vec<CanaryStep> {
        let label = self.label(key);
        let Value::List(items) = &node.value else {
            let message = format!(
                "`{label}` must be a list of steps, not {}",
                node.value.kind()
            );
            self.error(&node.span, Some(key), message).hint =
                Some("for example steps = [{ weight = 10, bake = \"5m\" }]".into());
            return Vec::new();
        };
        let mut steps = Vec::new();
        for (n, item) in items.iter().enumerate().take(STEPS_MAX + 1) {
            let at = format!("{key}.{n}");
            let Some(entries) = self.table(&at, item) else {
                continue;
            };
            self.within(&at, |r| {
                r.reject_unknown_keys(entries, &["weight", "bake"], &label);
                let get = |name: &str| entries.iter().find(|e| e.key == name).map(|e| &e.node);
                let weight = get("weight").and_then(|n| r.integer("weight", n, 0, 100));
                let bake = get("bake").and_then(|n| r.span("bake", n));
                if get("weight").is_none() {
                    r.error(
                        &item.span,
                        None,
                        format!("a step of `{label}` has no `weight`"),
                    )
                    .hint = Some("for example { weight = 10, bake = \"5m\" }".into());
                }
                if let Some(weight) = weight {
                    steps.push(CanaryStep {
                        weight: weight as u32,
                        bake: bake.unwrap_or(UpdatePolicy::DEFAULT_STEP.bake),
                    });
                }
            });
        }
        steps
    }

    pub fn after(&mut self, node: Option<&Node>) -> Vec<Name> {
        let Some(node) = node else { return Vec::new() };
        if matches!(node.value, Value::Text(_)) {
            return self.name("after", node).into_iter().collect();
        }
        let given = self.list("after", node);
        given
            .iter()
            .filter_map(|text| self.parsed("after", node, text))
            .collect()
    }

    /// Parses a command line, or a table with `run` and its options.
    pub fn release_command(&mut self, node: &Node) -> Option<ReleaseStep> {
        const TIMEOUT: Span = Span::secs(600);
        if !matches!(node.value, Value::Table(_)) {
            return self
                .command_line("release_command", node)
                .map(|run| ReleaseStep::new(run, TIMEOUT));
        }
        let f = self.nested("release_command", Some(node))?;
        self.within("release_command", |r| {
            let timeout = f
                .get("timeout")
                .and_then(|n| r.span("timeout", n))
                .unwrap_or(TIMEOUT);
            let rehearse = f
                .get("rehearse")
                .and_then(|n| r.flag("rehearse", n))
                .unwrap_or(false);
            let lock_limit = f.get("lock_limit").and_then(|n| r.span("lock_limit", n));
            match f.get("run") {
                Some(n) => r.command_line("run", n).map(|run| ReleaseStep {
                    run,
                    timeout,
                    rehearse,
                    lock_limit,
                }),
                None => {
                    r.error(&node.span, None, "`release_command` has no `run`");
                    None
                }
            }
        })
    }

    pub fn disconnect(&mut self, node: &Node) -> Option<DisconnectPolicy> {
        let f = self.nested("disconnect", Some(node))?;
        self.within("disconnect", |r| {
            let keep = match f.get("keep").and_then(|n| Some((n, r.text("keep", n)?))) {
                None => ReconnectKeep::default(),
                Some((_, text)) if text == "original" => ReconnectKeep::Original,
                Some((_, text)) if text == "newest" => ReconnectKeep::Newest,
                Some((n, text)) => {
                    let message = format!(
                        "`disconnect.keep` must be \"original\" or \"newest\", not \"{}\"",
                        printable(&text)
                    );
                    r.error(&n.span, Some("keep"), message);
                    ReconnectKeep::default()
                }
            };
            match f.get("lost_after") {
                Some(n) => r
                    .span("lost_after", n)
                    .map(|lost_after| DisconnectPolicy { lost_after, keep }),
                None => {
                    r.error(&node.span, None, "`disconnect` has no `lost_after`")
                        .hint = Some("for example lost_after = \"10m\"".into());
                    None
                }
            }
        })
    }
}

/// Validates the `update`, `after`, `release_command` and `disconnect` fields.
pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let UpdatePolicy {
        strategy,
        parallel,
        percent: _,
        deadline,
        min_ready,
        max_surge,
        max_unavailable,
        canary,
        steps,
        hold,
        auto_promote: _,
        auto_rollback: _,
        after,
        release,
    } = &spec.update;
    rules.require((1..=1000).contains(parallel), "update.parallel", || {
        "`update.parallel` must be from 1 to 1000".into()
    });
    rules.spans(
        "update",
        &[("deadline", *deadline), ("min_ready", *min_ready)],
    );
    rules.require(*deadline >= Span::secs(1), "update.deadline", || {
        "`update.deadline` must be at least 1s".into()
    });
    let percent_fits =
        |amount: &CountOrPercent| !matches!(amount, CountOrPercent::Percent(n) if *n > 100);
    for (field, amount) in [
        ("max_surge", max_surge),
        ("max_unavailable", max_unavailable),
        ("canary", &Some(*canary)),
    ] {
        let path = format!("update.{field}");
        rules.require(amount.as_ref().is_none_or(percent_fits), &path, || {
            format!("`{path}` must be at most 100%")
        });
    }
    let is_zero = |amount: &Option<CountOrPercent>| {
        amount.is_some_and(|a| a.resolve_floor(spec.replicas.unwrap_or(100).max(1)) == 0)
    };
    rules.require(!(is_zero(max_surge) && is_zero(max_unavailable)), "update.max_surge", || {
        "`update.max_surge` and `update.max_unavailable` both resolve to 0, so no replica could be updated".into()
    });
    rules.require(
        *strategy == Strategy::Rolling || spec.kind != Kind::Daemon,
        "update.strategy",
        || "a daemon is updated node by node: `update.strategy` can only be \"rolling\"".into(),
    );
    if *strategy == Strategy::Canary {
        rules.require(canary.resolve_ceil(100) > 0, "update.canary", || {
            "`update.canary` must be at least 1".into()
        });
        rules.require(
            spec.replicas
                .is_none_or(|copies| copies == 0 || canary.resolve_ceil(copies) <= copies),
            "update.canary",
            || {
                format!(
                    "`update.canary` exceeds the workload's replica count of {}",
                    spec.replicas.unwrap_or(0)
                )
            },
        );
    }
    rules.require(steps.len() <= STEPS_MAX, "update.steps", || {
        format!("at most {STEPS_MAX} steps are allowed")
    });
    rules.require(
        steps.iter().all(|s| s.weight <= 100),
        "update.steps",
        || "a step's `weight` must be at most 100".into(),
    );
    rules.require(steps.is_sorted_by_key(|s| s.weight), "update.steps", || {
        "a step's `weight` must not be lower than that of the previous step".into()
    });
    rules.require(
        steps.iter().all(|s| s.bake <= WAIT_MAX),
        "update.steps",
        || "a step's `bake` must be at most a week".into(),
    );
    rules.require(*hold <= WAIT_MAX, "update.hold", || {
        "`update.hold` must be at most a week".into()
    });
    rules.require(after.len() <= AFTER_MAX, "after", || {
        format!("`after` can list at most {AFTER_MAX} workloads")
    });
    if let Some(ReleaseStep {
        run,
        timeout,
        rehearse: _,
        lock_limit,
    }) = release
    {
        rules.require(
            lock_limit.is_none_or(|limit| limit <= DAY),
            "release_command",
            || "the `lock_limit` of `release_command` must be at most 24h".into(),
        );
        let has_program = match run {
            CommandLine::Argv(argv) => argv.first().is_some_and(|p| !p.is_empty()),
            CommandLine::Shell(line) => !line.trim().is_empty(),
        };
        rules.require(has_program, "release_command", || {
            "`release_command` must specify a program".into()
        });
        rules.require(
            (Span::secs(1)..=DAY).contains(timeout),
            "release_command",
            || "the timeout of `release_command` must be from 1s to 24h".into(),
        );
        rules.require(
            spec.kind == super::types::Kind::Service,
            "release_command",
            || "`release_command` is only valid for a service".into(),
        );
    }
    if let Some(DisconnectPolicy {
        lost_after,
        keep: _,
    }) = &spec.disconnect
    {
        rules.require(*lost_after <= WAIT_MAX, "disconnect.lost_after", || {
            "`disconnect.lost_after` must be at most a week".into()
        });
    }
}

/// Finds a cycle of `after` dependencies through `start` and returns the names along it.
pub fn find_after_cycle<'a>(
    after: impl Fn(&Name) -> &'a [Name],
    start: &Name,
) -> Option<Vec<Name>> {
    let mut path = vec![start.clone()];
    let mut seen = std::collections::BTreeSet::new();
    let mut pending: Vec<(usize, &Name)> = after(start).iter().map(|next| (1, next)).collect();
    while let Some((depth, next)) = pending.pop() {
        path.truncate(depth);
        path.push(next.clone());
        if next == start {
            return Some(path);
        }
        if seen.insert(next.clone()) {
            pending.extend(after(next).iter().map(|further| (depth + 1, further)));
        }
    }
    None
}
