//! Environment rules: the defaults, limits, approvals and freezes that apply to deployments in an environment.
//!
//! The same type is used in storage and in the API. Callers pass in the current time. Cron expressions depend on this
//! build's time zone data, so only the leader evaluates them, never `apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::spec::build::{ITEMS_MAX, is_passable_name};
use crate::spec::job::Schedule;
use crate::spec::{CronSchedule, InheritedFields, Resources, WorkloadSpec};
use crate::time::{Span, Timestamp};
use crate::units::{Bytes, Millicores};

/// Maximum number of initial variables, and the maximum size of one with its name.
const VARIABLES_MAX: usize = 100;
const VARIABLE_SIZE_MAX: usize = 4096;
/// Maximum number of freeze windows per environment.
pub const WINDOWS_MAX: usize = 20;
/// Maximum duration of a freeze window.
pub const WINDOW_MAX: Span = Span(31 * 24 * 3_600_000);
/// Maximum length of a description or freeze reason, in bytes.
pub const TEXT_MAX: usize = 500;
/// Default time that a deployment waits for approval.
pub const DEFAULT_APPROVAL_TIMEOUT: Span = Span(24 * 3_600_000);

/// The rules that apply to deployments in an environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnvironmentRules {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Default resources for replicas whose project file does not set them.
    #[serde(default)]
    pub defaults: ResourceDefaults,
    /// The maximum resources of one workload. Running workloads are not affected.
    #[serde(default)]
    pub maximum: ResourceMaximum,
    /// Whether every deployment needs approval.
    #[serde(default)]
    pub protected: bool,
    /// How long a deployment waits for approval before it is cancelled.
    #[serde(default = "approve_within")]
    pub approve_within: Span,
    /// Recurring freeze windows, during which a deployment starts only if it is approved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<FreezeWindow>,
    /// A one-off freeze that lasts until a given time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<FrozenUntil>,
    /// Whether every service requires login at the ingress, whatever its project file says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_login: bool,
    /// The path prefixes that are exempt from a required login.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub login_exempt: Vec<String>,
    /// The variables that each new workload from source code or an image starts with, as overrides. Existing workloads keep theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub initial_variables: BTreeMap<String, String>,
    /// The initial variables that are marked for the build.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub initial_build_variables: BTreeSet<String>,
}

fn variable_error(name: &str, value: &str) -> Option<String> {
    let is_invalid = name.len() + value.len() > VARIABLE_SIZE_MAX || value.contains('\0');
    crate::spec::variable_name_error(name).or_else(|| {
        is_invalid.then(|| {
            format!("`{name}` must have at most {VARIABLE_SIZE_MAX} bytes, and no NUL byte")
        })
    })
}

fn approve_within() -> Span {
    DEFAULT_APPROVAL_TIMEOUT
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Defaults)]
pub struct ResourceDefaults {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The CPU to reserve, if it is less than the limit in `cpu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Millicores>,
    /// The memory to reserve. Defaults to `memory_limit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_request: Option<Bytes>,
    /// The memory limit. Defaults to `memory_request`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<Bytes>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Maximum)]
pub struct ResourceMaximum {
    /// The maximum CPU limit per replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    /// The maximum memory limit per replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    #[serde(
        rename = "copies",
        default,
        alias = "replicas",
        skip_serializing_if = "Option::is_none"
    )]
    pub replicas: Option<u32>,
}

/// A recurring freeze that starts on a cron schedule and lasts for a fixed duration. Its text form is `0 18 * * 5 for
/// 62h in Europe/Berlin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FreezeWindow {
    /// Five fields: minute, hour, day of the month, month, day of the week.
    pub cron: String,
    /// The IANA time zone of the cron expression.
    #[serde(default = "utc")]
    pub timezone: String,
    /// At most 31 days.
    pub duration: Span,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

fn utc() -> String {
    "UTC".into()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FrozenUntil {
    pub until: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// A resource for which a workload exceeds its environment's maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaximumExceeded {
    Cpu {
        #[serde(rename = "asked")]
        requested: Millicores,
        #[serde(rename = "most")]
        limit: Millicores,
    },
    Memory {
        #[serde(rename = "asked")]
        requested: Bytes,
        #[serde(rename = "most")]
        limit: Bytes,
    },
    #[serde(rename = "Copies")]
    Replicas {
        #[serde(rename = "asked")]
        requested: u32,
        #[serde(rename = "most")]
        limit: u32,
    },
}

impl fmt::Display for MaximumExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MaximumExceeded::Cpu { requested, limit } => {
                write!(f, "cpu: requested {requested}, maximum {limit}")
            }
            MaximumExceeded::Memory { requested, limit } => {
                write!(
                    f,
                    "memory: requested {}, maximum {}",
                    requested.human(),
                    limit.human()
                )
            }
            MaximumExceeded::Replicas { requested, limit } => {
                write!(f, "replicas: requested {requested}, maximum {limit}")
            }
        }
    }
}

impl Default for EnvironmentRules {
    fn default() -> Self {
        EnvironmentRules {
            description: String::new(),
            defaults: ResourceDefaults::default(),
            maximum: ResourceMaximum::default(),
            protected: false,
            approve_within: DEFAULT_APPROVAL_TIMEOUT,
            windows: vec![],
            frozen: None,
            require_login: false,
            login_exempt: vec![],
            initial_variables: BTreeMap::new(),
            initial_build_variables: BTreeSet::new(),
        }
    }
}

impl EnvironmentRules {
    /// Returns whether any of these rules can delay a deployment.
    pub fn may_hold(&self) -> bool {
        self.protected || !self.windows.is_empty() || self.frozen.is_some()
    }

    /// Returns the end time and reason of the freeze that is active at `now`. Another freeze may start before it ends.
    pub fn frozen_at(&self, now: Timestamp) -> Option<FrozenUntil> {
        let one_off = self.frozen.clone().filter(|frozen| frozen.until > now);
        let active_freeze = |window: &FreezeWindow| {
            Some(FrozenUntil {
                until: window.last_end(now - window.duration, now)?,
                why: window.why.clone(),
            })
        };
        one_off
            .into_iter()
            .chain(self.windows.iter().filter_map(active_freeze))
            .max_by_key(|frozen| frozen.until)
    }

    /// Returns when the last freeze ended, or `since` if none ended after that. No freeze may be active at `now`.
    pub fn thawed_at(&self, since: Timestamp, now: Timestamp) -> Timestamp {
        let ends = self
            .windows
            .iter()
            .filter_map(|window| window.last_end(since - window.duration, now));
        let ends = ends.chain(self.frozen.as_ref().map(|frozen| frozen.until));
        ends.filter(|end| *end <= now).fold(since, Timestamp::max)
    }

    /// Applies the environment's defaults to the inherited fields of a spec.
    pub fn apply_defaults(&self, spec: &mut WorkloadSpec, inherited: InheritedFields) {
        let ResourceDefaults {
            cpu,
            cpu_request,
            memory_request,
            memory_limit,
        } = self.defaults;
        let Resources {
            cpu: own_cpu,
            cpu_request: own_cpu_request,
            memory_request: own_request,
            memory_limit: own_limit,
            pids: _,
            io: _,
        } = &mut spec.resources;
        if let Some(cpu) = cpu.filter(|_| inherited.cpu) {
            *own_cpu = cpu;
            *own_cpu_request = cpu_request.filter(|request| *request < cpu);
        } else if let Some(maximum) = self
            .maximum
            .cpu
            .filter(|maximum| inherited.cpu && own_cpu_request.is_some() && maximum.0 > 0)
        {
            // The user did not choose the limit of `cpu = "auto"`, so it must not get the deploy refused.
            *own_cpu = maximum.min(*own_cpu);
            *own_cpu_request = own_cpu_request.filter(|request| *request < maximum);
        }
        if let Some((request, limit)) = memory_request
            .or(memory_limit)
            .zip(memory_limit.or(memory_request))
            .filter(|_| inherited.memory)
        {
            *own_request = request;
            *own_limit = limit;
        } else if let Some(maximum) = (self.maximum.memory)
            .filter(|maximum| (inherited.memory || inherited.detected_memory) && maximum.0 > 0)
        {
            // The user did not choose this range either.
            *own_limit = maximum.min(*own_limit);
            *own_request = maximum.min(*own_request);
        }
        // A range that ends with `max` ends at the environment's maximum.
        if let Some(maximum) = self.maximum.cpu.filter(|maximum| {
            *own_cpu == Millicores::MAX && own_cpu_request.is_some() && maximum.0 > 0
        }) {
            *own_cpu = maximum;
            *own_cpu_request = own_cpu_request.filter(|request| *request < maximum);
        }
        if let Some(maximum) = self
            .maximum
            .memory
            .filter(|maximum| *own_limit == Bytes::MEMORY_MAX && *own_request <= *maximum)
        {
            *own_limit = maximum;
        }
    }

    /// Returns the first resource that exceeds the maximum, if any.
    pub fn exceeded_maximum(&self, resources: &Resources, copies: u32) -> Option<MaximumExceeded> {
        let ResourceMaximum {
            cpu,
            memory,
            replicas: limit,
        } = self.maximum;
        if let Some(limit) = cpu.filter(|limit| resources.cpu > *limit) {
            return Some(MaximumExceeded::Cpu {
                requested: resources.cpu,
                limit,
            });
        }
        if let Some(limit) = memory.filter(|limit| resources.memory_limit > *limit) {
            return Some(MaximumExceeded::Memory {
                requested: resources.memory_limit,
                limit,
            });
        }
        limit
            .filter(|limit| copies > *limit)
            .map(|limit| MaximumExceeded::Replicas {
                requested: copies,
                limit,
            })
    }

    /// Returns the rules' errors as (field, message) pairs.
    pub fn validation_errors(&self) -> Vec<(String, String)> {
        let mut errors = Vec::new();
        let mut add = |field: &str, why: String| errors.push((field.to_owned(), why));
        let texts = [
            ("description", Some(&self.description)),
            (
                "frozen/why",
                self.frozen.as_ref().and_then(|f| f.why.as_ref()),
            ),
        ];
        let windows = self
            .windows
            .iter()
            .enumerate()
            .map(|(n, window)| (format!("windows/{n}"), window));
        for (field, text) in texts
            .into_iter()
            .filter_map(|(field, text)| Some((field.to_owned(), text?)))
        {
            if !is_valid_line(text) {
                add(
                    &field,
                    format!("must be a single line of at most {TEXT_MAX} bytes"),
                );
            }
        }
        if let Err(why) = crate::spec::network::validate_exempt_paths(&self.login_exempt) {
            add("login_exempt", why);
        }
        if self.initial_variables.len() > VARIABLES_MAX {
            add(
                "initial_variables",
                format!("must have at most {VARIABLES_MAX} entries"),
            );
        }
        for (name, value) in self.initial_variables.iter().take(VARIABLES_MAX) {
            if let Some(why) = variable_error(name, value) {
                add("initial_variables", why);
            }
        }
        let marked = &self.initial_build_variables;
        let is_passable =
            |name: &String| self.initial_variables.contains_key(name) && is_passable_name(name);
        if marked.len() > ITEMS_MAX || !marked.iter().all(is_passable) {
            add(
                "initial_build_variables",
                format!(
                    "must name at most {ITEMS_MAX} of `initial_variables`, and not HOME, PATH or TMPDIR"
                ),
            );
        }
        if self.windows.len() > WINDOWS_MAX {
            add(
                "windows",
                format!("must have at most {WINDOWS_MAX} entries"),
            );
        }
        for (field, window) in windows.take(WINDOWS_MAX) {
            if let Err(why) = CronSchedule::parse(&window.schedule()) {
                add(&field, why.to_string());
            }
            if window.duration == Span(0) || window.duration > WINDOW_MAX {
                add(
                    &format!("{field}/duration"),
                    format!("must be greater than 0s and at most {WINDOW_MAX}"),
                );
            }
            if window.why.as_ref().is_some_and(|why| !is_valid_line(why)) {
                add(
                    &format!("{field}/why"),
                    format!("must be a single line of at most {TEXT_MAX} bytes"),
                );
            }
        }
        if self.approve_within == Span(0) {
            add("approve_within", "must be greater than 0s".into());
        }
        let ResourceDefaults {
            cpu,
            cpu_request,
            memory_request,
            memory_limit,
        } = self.defaults;
        if memory_request
            .zip(memory_limit)
            .is_some_and(|(request, limit)| request > limit)
        {
            add(
                "defaults/memory_request",
                "must not exceed the memory limit".into(),
            );
        }
        if cpu_request > cpu {
            add(
                "defaults/cpu_request",
                "needs a `cpu` limit that is at least as high".into(),
            );
        }
        let zero_checks = [
            ("cpu_request", cpu_request == Some(Millicores(0))),
            ("cpu", cpu == Some(Millicores(0))),
            (
                "memory_limit",
                memory_request.or(memory_limit) == Some(Bytes(0)),
            ),
        ];
        for (field, _) in zero_checks.iter().filter(|(_, is_zero)| *is_zero) {
            add(
                &format!("defaults/{field}"),
                "must be greater than 0".into(),
            );
        }
        let resources = Resources {
            cpu: cpu.unwrap_or(Millicores(0)),
            cpu_request: None,
            memory_request: Bytes(0),
            memory_limit: memory_limit.or(memory_request).unwrap_or(Bytes(0)),
            pids: 1,
            io: Default::default(),
        };
        if let Some(exceeded) = self.exceeded_maximum(&resources, 0) {
            add(
                "defaults",
                format!("exceeds the environment's own maximum: {exceeded}"),
            );
        }
        errors
    }
}

fn is_valid_line(text: &str) -> bool {
    text.len() <= TEXT_MAX && !text.contains(char::is_control)
}

impl FreezeWindow {
    fn schedule(&self) -> Schedule {
        Schedule {
            timezone: self.timezone.clone(),
            ..Schedule::from_cron(self.cron.clone())
        }
    }

    /// Returns the end of the latest window that started after `after` and no later than `now`.
    fn last_end(&self, after: Timestamp, now: Timestamp) -> Option<Timestamp> {
        // The rules were validated when they were set.
        let cron_schedule = CronSchedule::parse(&self.schedule()).ok()?;
        let (starts, _) = cron_schedule.between(after, now, 1);
        starts.last().map(|starts| starts.at + self.duration)
    }
}

impl fmt::Display for FreezeWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}", self.cron, self.duration)?;
        if self.timezone == "UTC" {
            Ok(())
        } else {
            write!(f, " in {}", self.timezone)
        }
    }
}

impl FromStr for FreezeWindow {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let syntax_error = || {
            "expected `CRON for DURATION`, followed by `in ZONE` if not UTC, such as `0 18 * * 5 for 62h in Europe/Berlin`".to_owned()
        };
        let (cron, rest) = text.split_once(" for ").ok_or_else(syntax_error)?;
        let (duration, timezone) = rest.split_once(" in ").unwrap_or((rest, "UTC"));
        let duration = duration
            .trim()
            .parse()
            .map_err(|error: crate::time::SpanError| error.to_string())?;
        let window = FreezeWindow {
            cron: cron.trim().to_owned(),
            timezone: timezone.trim().to_owned(),
            duration,
            why: None,
        };
        CronSchedule::parse(&window.schedule()).map_err(|error| error.to_string())?;
        Ok(window)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        serde_json::from_value(text.into()).unwrap()
    }

    /// From Friday evening to Monday morning in Berlin.
    fn weekend() -> EnvironmentRules {
        EnvironmentRules {
            windows: vec!["0 18 * * 5 for 62h in Europe/Berlin".parse().unwrap()],
            ..EnvironmentRules::default()
        }
    }

    #[test]
    fn window_freezes_for_its_duration_in_its_time_zone() {
        let rules = weekend();
        let until = |text: &str| rules.frozen_at(at(text)).map(|frozen| frozen.until);
        assert_eq!(
            until("2026-12-18T16:59:59Z"),
            None,
            "a second before 18:00 in Berlin"
        );
        let monday = Some(at("2026-12-21T07:00:00Z"));
        assert_eq!(until("2026-12-18T17:00:00Z"), monday);
        assert_eq!(until("2026-12-21T06:59:59Z"), monday);
        assert_eq!(until("2026-12-21T07:00:00Z"), None);
    }

    #[test]
    fn latest_freeze_is_reported_and_thaw_time_follows_it() {
        let frozen = Some(FrozenUntil {
            until: at("2027-01-04T00:00:00Z"),
            why: Some("holidays".into()),
        });
        let rules = EnvironmentRules {
            frozen,
            ..weekend()
        };
        assert_eq!(
            rules
                .frozen_at(at("2026-12-19T00:00:00Z"))
                .unwrap()
                .why
                .as_deref(),
            Some("holidays")
        );
        let requested_at = at("2026-12-20T00:00:00Z");
        assert_eq!(
            rules.thawed_at(requested_at, at("2027-01-05T01:00:00Z")),
            at("2027-01-04T07:00:00Z")
        );
        assert_eq!(
            weekend().thawed_at(requested_at, at("2026-12-21T08:00:00Z")),
            at("2026-12-21T07:00:00Z")
        );
        assert_eq!(
            weekend().thawed_at(at("2026-12-22T00:00:00Z"), at("2026-12-22T08:00:00Z")),
            at("2026-12-22T00:00:00Z")
        );
    }

    #[test]
    fn freeze_window_round_trips_through_text() {
        for valid in [
            "0 18 * * 5 for 2d14h in Europe/Berlin",
            "*/5 9-17 * * * for 5m",
        ] {
            assert_eq!(valid.parse::<FreezeWindow>().unwrap().to_string(), valid);
        }
        for bad in [
            "",
            "0 18 * * 5",
            "0 18 * * for 1h",
            "0 18 * * 5 for ever",
            "0 18 * * 5 for 1h in Atlantis",
        ] {
            assert!(bad.parse::<FreezeWindow>().is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_rules_are_reported_by_field() {
        let window = FreezeWindow {
            cron: "x".into(),
            timezone: "UTC".into(),
            duration: Span(0),
            why: Some("a\nb".into()),
        };
        let rules = EnvironmentRules {
            description: "x".repeat(TEXT_MAX + 1),
            defaults: ResourceDefaults {
                cpu: Some(Millicores(2000)),
                cpu_request: None,
                memory_request: Some(Bytes(2)),
                memory_limit: Some(Bytes(1)),
            },
            maximum: ResourceMaximum {
                cpu: Some(Millicores(1000)),
                ..ResourceMaximum::default()
            },
            approve_within: Span(0),
            windows: vec![window],
            ..EnvironmentRules::default()
        };
        let fields: Vec<String> = rules
            .validation_errors()
            .into_iter()
            .map(|(field, _)| field)
            .collect();
        let expected = [
            "description",
            "windows/0",
            "windows/0/duration",
            "windows/0/why",
            "approve_within",
            "defaults/memory_request",
            "defaults",
        ];
        assert_eq!(fields, expected);
        assert!(
            weekend().validation_errors().is_empty()
                && EnvironmentRules::default().validation_errors().is_empty()
        );
    }
}
