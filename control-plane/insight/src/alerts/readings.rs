//! The result of checking one rule against one subject, and the check of a metric against its threshold.

use optimus_common::alert::AlertRuleSpec;
use optimus_common::gauge::{Finite, Gauge, GaugeUnit, Gauges};
use optimus_common::{Name, Span};
use optimus_core::state::Node;

use crate::alert_rules::{describe_breach, has_default};

/// A firing alert resolves only when its metric is this share of the threshold away from it.
const HYSTERESIS: f64 = 0.05;
/// Below this many requests a second, the error rate of one interval is mostly chance. [`optimus_core::request_failures`]
/// covers lower rates.
const ERROR_RATE_MIN_REQUESTS: f64 = 0.5;
/// The time for which a metric must be missing before an alert has no data.
pub(super) const NO_DATA_AFTER: Span = Span::secs(60);

/// What a rule finds now, without regard to its duration.
#[derive(Debug)]
pub(super) enum Reading<'a> {
    /// The condition holds.
    Breach(Finding<'a>),
    /// Starts no alert, but keeps one firing.
    Borderline,
    Clear,
    /// The metric is not reported. If `is_explained`, the subject is down, which another rule reports.
    Missing {
        finding: Finding<'a>,
        is_explained: bool,
    },
    /// This server has no observation yet, so nothing may change.
    Unknown,
    /// The rule does not apply to the subject now. Its alert resolves immediately.
    Inapplicable,
}

/// The kind of a [`Reading`]. Every delay is measured from the last change of the trend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trend {
    Breach,
    Clear,
    Missing,
    Other,
}

/// The description of a breach or of missing data.
#[derive(Debug)]
pub(super) struct Finding<'a> {
    pub summary: String,
    /// Used unless the rule has its own.
    pub next_step: String,
    /// The dead node that is the cause.
    pub dead_node: Option<&'a Node>,
}

impl<'a> Reading<'a> {
    pub fn breach(summary: String, next_step: String) -> Self {
        Reading::Breach(Finding {
            summary,
            next_step,
            dead_node: None,
        })
    }

    pub fn trend(&self) -> Trend {
        match self {
            Reading::Breach(_) => Trend::Breach,
            Reading::Clear => Trend::Clear,
            Reading::Missing { .. } => Trend::Missing,
            Reading::Borderline | Reading::Unknown | Reading::Inapplicable => Trend::Other,
        }
    }

    /// Returns whether the reading may start an alert of a rule. A default rule applies to every subject, so missing
    /// metrics would start one alert for each of them.
    pub fn may_start(&self, rule: &Name) -> bool {
        match self {
            Reading::Breach(_) => true,
            Reading::Missing { is_explained, .. } => !is_explained && !has_default(rule),
            _ => false,
        }
    }
}

/// Compares a metric with a rule's threshold. `next_step` is called only for a breach. Returns `None` if the subject
/// reports no metrics at all.
pub(super) fn compare<'a>(
    spec: &AlertRuleSpec,
    metric: Gauge,
    gauges: Option<&Gauges>,
    next_step: impl FnOnce() -> String,
) -> Option<Reading<'a>> {
    let gauges = gauges?;
    // Some metrics do not always exist: there is no latency without requests, for example. Memory usage does.
    let Some(value) = gauges.get(metric) else {
        return gauges.get(Gauge::Memory).map(|_| Reading::Clear);
    };
    if metric == Gauge::ErrorPercent
        && gauges
            .get(Gauge::RequestRate)
            .is_none_or(|rate| rate < ERROR_RATE_MIN_REQUESTS)
    {
        return Some(Reading::Clear);
    }
    Some(compare_value(spec, metric, value, next_step))
}

pub(super) fn compare_value<'a>(
    spec: &AlertRuleSpec,
    metric: Gauge,
    value: f64,
    next_step: impl FnOnce() -> String,
) -> Reading<'a> {
    let Some(threshold) = spec.above.or(spec.below).map(Finite::get) else {
        return Reading::Inapplicable;
    };
    // A margin on a count would keep `ready_replicas` below 3 firing with 3 replicas.
    let margin = if metric.unit() == GaugeUnit::Count {
        0.0
    } else {
        threshold * HYSTERESIS
    };
    match describe_breach(spec, value) {
        Some(summary) => Reading::breach(summary, next_step()),
        None if (value - threshold).abs() < margin => Reading::Borderline,
        None => Reading::Clear,
    }
}
