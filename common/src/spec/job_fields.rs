//! Parsing and validation of the job-specific fields.

use std::str::FromStr;

use super::check::{Validator, is_variable_name};
use super::cron::{CronError, CronSchedule};
use super::error::{nearest, printable};
use super::job::*;
use super::node::{Node, Value};
use super::read::SpecReader;
use super::types::Kind;
use crate::time::{SPAN_MAX, Span};

/// Maximum jitter of a schedule.
const JITTER_MAX: Span = Span::secs(3600);

/// Implements `FromStr` and a list of keywords for an enum.
macro_rules! words {
    ($type:ident { $($word:literal = $variant:ident),+ }) => {
        impl $type {
            const WORDS: &[&str] = &[$($word),+];
        }
        impl FromStr for $type {
            type Err = ();
            fn from_str(text: &str) -> Result<Self, ()> {
                match text { $($word => Ok($type::$variant),)+ _ => Err(()) }
            }
        }
    };
}
words! { OverlapPolicy { "forbid" = Forbid, "replace" = Replace, "allow" = Allow } }
words! { MissedRunPolicy { "skip" = Skip, "run_once" = RunOnce, "run_all" = RunAll } }
words! { RunOn { "deploy" = Deploy, "request" = Request } }
words! { PayloadRule { "optional" = Optional, "required" = Required, "forbidden" = Forbidden } }

impl SpecReader<'_> {
    pub fn schedule(&mut self, node: &Node) -> Option<Schedule> {
        if matches!(node.value, Value::Text(_)) {
            return self.text("schedule", node).map(Schedule::from_cron);
        }
        let f = self.nested("schedule", Some(node))?;
        self.within("schedule", |r| {
            let Some(cron) = f.get("cron") else {
                r.error(&node.span, None, "`schedule` has no `cron`").hint =
                    Some("for example schedule = { cron = \"0 3 * * *\" }".into());
                return None;
            };
            let mut schedule = Schedule::from_cron(r.text("cron", cron)?);
            if let Some(zone) = f.get("timezone").and_then(|n| r.text("timezone", n)) {
                schedule.timezone = zone;
            }
            schedule.overlap = f
                .get("overlap")
                .and_then(|n| r.keyword("overlap", n, OverlapPolicy::WORDS))
                .unwrap_or_default();
            schedule.missed = f
                .get("missed")
                .and_then(|n| r.keyword("missed", n, MissedRunPolicy::WORDS))
                .unwrap_or_default();
            schedule.jitter = f
                .get("jitter")
                .and_then(|n| r.span("jitter", n))
                .unwrap_or_default();
            Some(schedule)
        })
    }

    /// Parses the run policy. Returns `None` if the workload is not a job and has no `runs` table.
    pub fn runs(
        &mut self,
        kind: Kind,
        node: Option<&Node>,
        schedule: Option<&Schedule>,
    ) -> Option<RunPolicy> {
        let mut runs = RunPolicy::default_for(schedule);
        let Some(f) = self.nested("runs", node) else {
            return (kind == Kind::Job).then_some(runs);
        };
        self.within("runs", |r| {
            let mut number = |key: &str, min: i64, max: u32, default: u32| {
                f.get(key)
                    .and_then(|n| r.integer(key, n, min, i64::from(max)))
                    .map_or(default, |n| n as u32)
            };
            runs.active = number("active", 1, ACTIVE_MAX, runs.active);
            runs.waiting = number("waiting", 0, WAITING_MAX, runs.waiting);
            runs.retries = number("retries", 0, RETRIES_MAX, runs.retries);
            runs.keep = number("keep", 1, KEEP_MAX, runs.keep);
            runs.params = f
                .get("params")
                .map(|n| r.list("params", n))
                .unwrap_or_default();
            runs.payload = f
                .get("payload")
                .and_then(|n| r.keyword("payload", n, PayloadRule::WORDS))
                .unwrap_or_default();
            runs.start_within = f
                .get("start_within")
                .and_then(|n| r.span("start_within", n))
                .unwrap_or(runs.start_within);
            if runs.is_parameterised() {
                runs.on = RunOn::Request;
            }
            runs.on = f
                .get("on")
                .and_then(|n| r.keyword("on", n, RunOn::WORDS))
                .unwrap_or(runs.on);
        });
        Some(runs)
    }

    pub(super) fn keyword<T: FromStr>(
        &mut self,
        key: &str,
        node: &Node,
        known: &[&str],
    ) -> Option<T> {
        let label = self.label(key);
        let text = self.text(key, node)?;
        text.parse().ok().or_else(|| {
            let suggestion =
                nearest(&text.replace('-', "_"), known).map(|k| format!("did you mean \"{k}\"?"));
            self.error(
                &node.span,
                Some(key),
                format!("`{label}` cannot be \"{}\"", printable(&text)),
            )
            .hint = suggestion.or_else(|| Some(format!("valid values: {}", known.join(", "))));
            None
        })
    }
}

impl Validator {
    pub(super) fn job(
        &mut self,
        kind: Kind,
        schedule: Option<&Schedule>,
        runs: Option<&RunPolicy>,
    ) {
        if let Some(schedule) = schedule {
            match CronSchedule::parse(schedule) {
                Ok(_) => {}
                Err(CronError::Line(error)) => {
                    self.require(false, "schedule.cron", || format!("`schedule`: {error}"))
                }
                Err(CronError::Zone(error)) => self.require(false, "schedule.timezone", || {
                    format!("`schedule.timezone`: {error}")
                }),
            }
            self.require(schedule.jitter <= JITTER_MAX, "schedule.jitter", || {
                "`schedule.jitter` must be at most 1h".into()
            });
        }
        let Some(runs) = runs else { return };
        let RunPolicy {
            active,
            waiting,
            retries,
            keep,
            on,
            params,
            payload: _,
            start_within,
            input,
        } = runs;
        self.require(kind == Kind::Job, "runs", || {
            "`runs` is only valid for a job: [job.NAME]".into()
        });
        self.require((1..=ACTIVE_MAX).contains(active), "runs.active", || {
            format!("`runs.active` must be from 1 to {ACTIVE_MAX}")
        });
        self.require(*waiting <= WAITING_MAX, "runs.waiting", || {
            format!("`runs.waiting` must be at most {WAITING_MAX}")
        });
        self.require(*retries <= RETRIES_MAX, "runs.retries", || {
            format!("`runs.retries` must be at most {RETRIES_MAX}")
        });
        self.require((1..=KEEP_MAX).contains(keep), "runs.keep", || {
            format!("`runs.keep` must be from 1 to {KEEP_MAX}")
        });
        self.require(
            (Span::secs(1)..=SPAN_MAX).contains(start_within),
            "runs.start_within",
            || "`runs.start_within` must be from 1s to a year".into(),
        );
        self.require(params.len() <= PARAMS_MAX, "runs.params", || {
            format!("at most {PARAMS_MAX} parameters are allowed")
        });
        for name in params.iter().take(PARAMS_MAX) {
            self.require(is_variable_name(name) && name.len() <= 64, "runs.params", || {
                format!(
                    "`{}` is not a valid parameter name: use at most 64 letters, digits or _, and do not start with a digit",
                    printable(name)
                )
            });
        }
        let is_automatic = schedule.is_some() || *on == RunOn::Deploy;
        self.require(!(is_automatic && runs.is_parameterised()), "runs", || {
            "a job that requires parameters or a payload can only be started on request; remove `schedule` and set on = \"request\"".into()
        });
        self.require(input.is_none(), "runs.input", || {
            "`runs.input` is set by Optimus".into()
        });
    }
}
