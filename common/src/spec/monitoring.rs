//! A workload's own metrics endpoint and alert rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::Validator;
use super::error::{nearest, parse, printable};
use super::node::{Node, Value};
use super::read::{Fields, SpecReader};
use super::types::WorkloadSpec;
use crate::alert::{AlertRuleSpec, DEFAULT_WORKLOAD_RULES};
use crate::gauge::{Finite, Gauge, GaugeUnit};
use crate::ids::Name;
use crate::time::Span;

/// Maximum number of alert rules of one workload.
const RULES_MAX: usize = 20;
/// The highest series limit that a workload can set.
pub const SERIES_MAX: u32 = 20_000;
const PATH_MAX: usize = 1024;
const RULE_KEYS: [&str; 9] = [
    "metric",
    "above",
    "below",
    "condition",
    "search",
    "window",
    "for",
    "severity",
    "next_step",
];

/// The monitoring settings of a workload. Changing them restarts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Monitoring {
    /// The endpoint from which the agent scrapes Prometheus metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsEndpoint>,
    /// Alert rules by name. Each replaces any broader rule of the same name for this workload.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub alerts: BTreeMap<Name, AlertRuleSpec>,
}

impl Monitoring {
    pub fn is_default(&self) -> bool {
        *self == Monitoring::default()
    }
}

/// Where and how a workload serves Prometheus metrics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MetricsEndpoint {
    pub path: String,
    /// The name of the port. Defaults to the first port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<String>,
    /// The time between scrapes.
    pub interval: Span,
    /// The maximum number of series of one replica. A scrape that exceeds it fails.
    pub max_series: u32,
}

impl Default for MetricsEndpoint {
    fn default() -> Self {
        MetricsEndpoint {
            path: "/metrics".into(),
            port: None,
            interval: Span::secs(30),
            max_series: 5000,
        }
    }
}

impl SpecReader<'_> {
    pub(super) fn monitoring(&mut self, f: &Fields<'_>) -> Monitoring {
        let metrics = f
            .get("metrics")
            .and_then(|node| self.metrics_endpoint(node));
        let mut alerts = BTreeMap::new();
        for entry in f
            .get("alerts")
            .and_then(|node| self.table("alerts", node))
            .unwrap_or_default()
        {
            self.within("alerts", |r| match parse::<Name>(&entry.key) {
                Ok(name) => alerts.extend(r.alert_rule(&entry.key, &entry.node).map(|rule| (name, rule))),
                Err(error) => {
                    r.error(&entry.key_span, Some(&entry.key), format!("invalid rule name: {error}")).hint =
                        Some("a rule looks like this: alerts.high-cpu = { metric = \"cpu_percent\", above = 80 }".into());
                }
            });
        }
        Monitoring { metrics, alerts }
    }

    fn metrics_endpoint(&mut self, node: &Node) -> Option<MetricsEndpoint> {
        let default = MetricsEndpoint::default();
        if !matches!(node.value, Value::Table(_)) {
            return Some(MetricsEndpoint {
                path: self.text("metrics", node)?,
                ..default
            });
        }
        let f = self.nested("metrics", Some(node))?;
        Some(self.within("metrics", |r| {
            MetricsEndpoint {
                path: f
                    .get("path")
                    .and_then(|n| r.text("path", n))
                    .unwrap_or(default.path),
                port: f.get("port").and_then(|n| r.text("port", n)),
                interval: f
                    .get("interval")
                    .and_then(|n| r.span("interval", n))
                    .unwrap_or(default.interval),
                max_series: f
                    .get("max_series")
                    .and_then(|n| r.integer("max_series", n, 1, SERIES_MAX.into()))
                    .map_or(default.max_series, |n| n as u32),
            }
        }))
    }

    fn alert_rule(&mut self, name: &str, node: &Node) -> Option<AlertRuleSpec> {
        if node.value == Value::Bool(false) {
            return Some(AlertRuleSpec {
                disabled: true,
                ..AlertRuleSpec::default()
            });
        }
        let f = Fields {
            entries: self.table(name, node)?,
        };
        Some(self.within(name, |r| {
            r.reject_unknown_keys(f.entries, &RULE_KEYS, &format!("alerts.{name}"));
            let metric = f.get("metric").and_then(|n| r.gauge(n));
            AlertRuleSpec {
                metric,
                above: f.get("above").and_then(|n| r.threshold("above", n, metric)),
                below: f.get("below").and_then(|n| r.threshold("below", n, metric)),
                condition: f.get("condition").and_then(|n| r.word("condition", n)),
                search: f.get("search").and_then(|n| r.text("search", n)),
                window: f.get("window").and_then(|n| r.span("window", n)),
                duration: f
                    .get("for")
                    .and_then(|n| r.span("for", n))
                    .unwrap_or_default(),
                severity: f
                    .get("severity")
                    .and_then(|n| r.word("severity", n))
                    .unwrap_or_default(),
                next_step: f.get("next_step").and_then(|n| r.text("next_step", n)),
                disabled: false,
            }
        }))
    }

    fn gauge(&mut self, node: &Node) -> Option<Gauge> {
        let text = self.text("metric", node)?;
        let gauge = text.parse().ok();
        if gauge.is_none() {
            let known: Vec<_> = Gauge::ALL
                .iter()
                .filter(|gauge| gauge.applies_to_workloads())
                .map(|gauge| gauge.as_str())
                .collect();
            let hint = nearest(&text, &known).map_or_else(
                || format!("valid metrics: {}", known.join(", ")),
                |n| format!("did you mean `{n}`?"),
            );
            self.error(
                &node.span,
                Some("metric"),
                format!("unknown metric `{}`", printable(&text)),
            )
            .hint = Some(hint);
        }
        gauge
    }

    /// Reads a threshold. One in bytes may be written as a size, such as `"512M"`.
    fn threshold(&mut self, key: &str, node: &Node, metric: Option<Gauge>) -> Option<Finite> {
        match (&node.value, metric.map(Gauge::unit)) {
            (Value::Text(_), Some(GaugeUnit::Bytes)) => {
                self.size(key, node).map(|size| Finite::new(size.0 as f64))
            }
            _ => self.number(key, node),
        }
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let Monitoring { metrics, alerts } = &spec.monitoring;
    if let Some(MetricsEndpoint {
        path,
        port,
        interval,
        max_series,
    }) = metrics
    {
        let is_path = path.starts_with('/')
            && path.len() <= PATH_MAX
            && path.bytes().all(|byte| byte.is_ascii_graphic());
        rules.require(is_path, "metrics.path", || {
            "the metrics path must start with `/` and contain no spaces, such as \"/metrics\""
                .into()
        });
        let has_port = spec
            .port_names()
            .any(|name| port.as_ref().is_none_or(|port| port == name.as_str()));
        rules.require(has_port, "metrics.port", || match port {
            Some(port) => format!(
                "`metrics.port` is `{}`, but the workload has no port of that name",
                printable(port)
            ),
            None => "`metrics` needs a port: add `port = \"auto\"`".into(),
        });
        let is_usable = (Span::secs(1)..=Span::secs(300)).contains(interval);
        rules.require(is_usable, "metrics.interval", || {
            "`metrics.interval` must be from 1s to 5m".into()
        });
        rules.require(
            (1..=SERIES_MAX).contains(max_series),
            "metrics.max_series",
            || format!("`metrics.max_series` must be from 1 to {SERIES_MAX}"),
        );
    }
    rules.require(alerts.len() <= RULES_MAX, "alerts", || {
        format!("at most {RULES_MAX} alert rules are allowed")
    });
    for (name, rule) in alerts.iter().take(RULES_MAX) {
        let for_nodes = || {
            (!rule.applies_to_workloads())
                .then(|| "it applies to nodes; add it with `optimus alerts rules set`".to_owned())
        };
        if let Some(error) = rule.error().or_else(for_nodes) {
            rules.require_entry(false, "alerts", name.as_str(), || {
                format!("alert rule `{name}`: {error}")
            });
        }
    }
}

/// Warns about a disabled rule whose name looks like a misspelled default rule. Any other name may belong to a rule that
/// was set through the API, which the project file cannot know.
pub(super) fn warnings(workload: &Name, spec: &WorkloadSpec) -> Vec<String> {
    let disabled = spec
        .monitoring
        .alerts
        .iter()
        .filter(|(_, rule)| rule.disabled);
    let warning = |(name, _): (&Name, _)| {
        let default = nearest(name.as_str(), &DEFAULT_WORKLOAD_RULES)
            .filter(|default| *default != name.as_str())?;
        Some(format!(
            "{workload}: `alerts.{name} = false` does not disable a default rule; did you mean `{default}`?"
        ))
    };
    disabled.filter_map(warning).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::tests::read_workload as read;

    #[test]
    fn rules_merge_with_an_overlay_and_restart_nothing() {
        let lines = "port = 'auto'\nmetrics = '/stats'\nalerts.big = { metric = 'memory', above = '1G', for = '5m' }\n\
                     [env.staging]\nalerts.crash-loop = false";
        let spec = read(lines).unwrap();
        let rules: Vec<_> = spec
            .monitoring
            .alerts
            .values()
            .map(|rule| (rule.above.map(Finite::get), rule.duration, rule.disabled))
            .collect();
        assert_eq!(
            rules,
            [
                (Some(f64::from(1 << 30)), Span::secs(300), false),
                (None, Span(0), true)
            ]
        );
        assert_eq!(spec.monitoring.metrics.as_ref().unwrap().path, "/stats");
        assert!(!read("port = 'auto'").unwrap().must_restart_for(&spec));
    }

    #[test]
    fn search_rule_is_read() {
        let spec =
            read("alerts.a = { search = '@level:error', above = 5, window = '10m' }").unwrap();
        let rule = spec.monitoring.alerts.values().next().unwrap();
        assert_eq!(rule.search.as_deref(), Some("@level:error"));
        assert_eq!(
            rule.describe_search(),
            "more than 5 matching log lines in 10m"
        );
    }

    #[test]
    fn disabling_a_misspelled_default_rule_is_a_warning() {
        let lines = "alerts.crashloop = false\nalerts.out-of-memory = false\nalerts.slow = false\n\
                     alerts.crash-loops = { condition = 'crash_loop' }";
        assert_eq!(
            super::super::check::warnings(&"web".parse().unwrap(), &read(lines).unwrap()),
            [
                "web: `alerts.crashloop = false` does not disable a default rule; did you mean `crash-loop`?"
            ]
        );
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (lines, expected) in [
            ("metrics = '/metrics'", "needs a port"),
            ("port = 'auto'\nmetrics = 'metrics'", "must start with `/`"),
            (
                "port = 'auto'\nmetrics.port = 'admin'",
                "no port of that name",
            ),
            (
                "alerts.a = { metric = 'cpu_precent', above = 1 }",
                "did you mean `cpu_percent`?",
            ),
            ("alerts.a = { metric = 'cpu' }", "either `above` or `below`"),
            (
                "alerts.a = { metric = 'cpu', above = 1, severity = 'page' }",
                "info, warning, critical",
            ),
            ("alerts.a = { search = ' ' }", "one line of 1 to 500 bytes"),
            (
                "alerts.a = { search = 'x', window = '2h' }",
                "from 30s to 1h",
            ),
            ("alerts.a = { search = 'x', below = 1 }", "not `below`"),
            ("alerts.a = { search = 'x', above = 0.5 }", "whole number"),
            (
                "alerts.a = { search = 'x', above = -1 }",
                "must not be negative",
            ),
            (
                "alerts.a = { search = 'x', metric = 'cpu', above = 1 }",
                "only one of",
            ),
            (
                "alerts.a = { condition = 'crash_loop', window = '1m' }",
                "needs `search`",
            ),
            ("alerts.a = { condition = 'node_down' }", "applies to nodes"),
            (
                "alerts.a = { condition = 'crash_loop', fro = '1m' }",
                "unknown key `fro`",
            ),
        ] {
            let error = read(lines).unwrap_err();
            assert!(error.contains(expected), "{lines}: {error}");
        }
    }
}
