//! The autoscaling policy of a service.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::Validator;
use super::cron::{CronError, CronSchedule};
use super::error::printable;
use super::job::Schedule;
use super::node::{Node, Value};
use super::read::{Fields, SpecReader};
use super::types::{Kind, WorkloadSpec};
use super::window::DailyWindow;
use crate::gauge::Finite;
use crate::text::counted;
use crate::time::{Span, Timestamp};

const REPLICAS_MAX: u32 = 10_000;
const SCHEDULES_MAX: usize = 20;
const DEFAULT_CPU_TARGET: u32 = 70;
/// Usage cannot exceed 100% of a limit, so a higher target would never be exceeded by the scaler's tolerance.
const PERCENT_TARGET_MAX: u32 = 85;
const DAY: Span = Span::secs(24 * 3600);

/// Scales a service between `min` and `max` replicas, to the highest count that any target needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Autoscale {
    /// With 0, the service stops when it is idle, and the ingress holds the next request while it starts.
    pub min: u32,
    pub max: u32,
    /// The target CPU usage, in percent of the request. The parser sets it if the file names no target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u32>,
    /// The target memory usage, in percent of the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u32>,
    /// The target requests per second of each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_rate: Option<Finite>,
    /// The target concurrent requests of each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<Finite>,
    /// How long the load must stay low before replicas are removed.
    pub down_after: Span,
    /// How long a service with a minimum of 0 must have no request before it stops.
    pub idle_after: Span,
    /// Times at which the minimum is higher.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScaleSchedule>,
}

/// A higher minimum for part of the day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScaleSchedule {
    pub window: DailyWindow,
    /// The days on which the window opens, in cron syntax, such as `mon-fri`.
    pub days: String,
    pub timezone: String,
    pub min: u32,
}

impl Autoscale {
    /// Returns the default policy for a range, which scales on CPU.
    pub fn new(min: u32, max: u32) -> Self {
        Autoscale {
            min,
            max,
            cpu: Some(DEFAULT_CPU_TARGET),
            memory: None,
            request_rate: None,
            concurrency: None,
            down_after: Span::secs(5 * 60),
            idle_after: Span::secs(15 * 60),
            schedules: Vec::new(),
        }
    }

    /// Returns the minimum number of replicas at `now`, including the schedules.
    pub fn min_at(&self, now: Timestamp) -> u32 {
        self.schedules
            .iter()
            .filter(|schedule| schedule.is_open(now))
            .map(|schedule| schedule.min)
            .fold(self.min, u32::max)
            .min(self.max)
    }

    fn has_target(&self) -> bool {
        self.cpu.is_some()
            || self.memory.is_some()
            || self.request_rate.is_some()
            || self.concurrency.is_some()
    }
}

impl ScaleSchedule {
    /// Returns the times at which the window opens.
    fn openings(&self) -> Result<CronSchedule, CronError> {
        let (hour, minute) = self.window.start();
        CronSchedule::parse(&Schedule {
            timezone: self.timezone.clone(),
            ..Schedule::from_cron(format!("{minute} {hour} * * {}", self.days))
        })
    }

    fn is_open(&self, now: Timestamp) -> bool {
        let Ok(openings) = self.openings() else {
            return false;
        };
        let (latest, _) = openings.between(Timestamp(now.0.saturating_sub(2 * DAY.0)), now, 1);
        latest
            .first()
            .is_some_and(|opening| openings.closes(self.window, opening.at) > now)
    }
}

impl SpecReader<'_> {
    /// Reads `replicas` and `autoscale`. Returns either a fixed count or a policy.
    pub(super) fn replicas(&mut self, f: &Fields<'_>) -> (Option<u32>, Option<Box<Autoscale>>) {
        let replicas = f.entry("replicas");
        if let Some(entry) = replicas
            && let Value::Text(text) = &entry.node.value
            && let Some((min, max)) = text.split_once("..")
        {
            let (Ok(min), Ok(max)) = (min.trim().parse(), max.trim().parse()) else {
                let message = format!(
                    "`replicas` is \"{}\"; a range needs two whole numbers, such as \"2..10\"",
                    printable(text)
                );
                self.error(&entry.node.span, Some(&entry.key), message);
                return (None, None);
            };
            return (
                None,
                Some(Box::new(
                    self.autoscale(f.get("autoscale"), Autoscale::new(min, max)),
                )),
            );
        }
        // An overlay may fix the count of a service that scales in other environments.
        if let Some(table) = f.entries.iter().find(|entry| entry.key == "autoscale")
            && (table.overlay.is_some() || replicas.is_none_or(|entry| entry.overlay.is_none()))
        {
            self.error(
                &table.key_span,
                Some("autoscale"),
                "`autoscale` needs a range of replicas",
            )
            .hint = Some("set `replicas = \"2..10\"`".into());
        }
        (
            replicas
                .and_then(|entry| self.integer(&entry.key, &entry.node, 0, REPLICAS_MAX.into()))
                .map(|n| n as u32),
            None,
        )
    }

    fn autoscale(&mut self, node: Option<&Node>, default: Autoscale) -> Autoscale {
        let Some(f) = self.nested("autoscale", node) else {
            return default;
        };
        let policy = self.within("autoscale", |r| Autoscale {
            cpu: f
                .get("cpu")
                .and_then(|n| r.integer("cpu", n, 1, PERCENT_TARGET_MAX.into()))
                .map(|n| n as u32),
            memory: f
                .get("memory")
                .and_then(|n| r.integer("memory", n, 1, PERCENT_TARGET_MAX.into()))
                .map(|n| n as u32),
            request_rate: f
                .get("request_rate")
                .and_then(|n| r.number("request_rate", n)),
            concurrency: f
                .get("concurrency")
                .and_then(|n| r.number("concurrency", n)),
            down_after: f
                .get("down_after")
                .and_then(|n| r.span("down_after", n))
                .unwrap_or(default.down_after),
            idle_after: f
                .get("idle_after")
                .and_then(|n| r.span("idle_after", n))
                .unwrap_or(default.idle_after),
            schedules: match f.get("schedules") {
                Some(Node {
                    value: Value::List(items),
                    ..
                }) => items
                    .iter()
                    .filter_map(|item| r.scale_schedule(item))
                    .collect(),
                node => node
                    .and_then(|node| r.scale_schedule(node))
                    .into_iter()
                    .collect(),
            },
            ..default
        });
        if policy.has_target() {
            policy
        } else {
            Autoscale {
                cpu: default.cpu,
                ..policy
            }
        }
    }

    fn scale_schedule(&mut self, node: &Node) -> Option<ScaleSchedule> {
        let f = Fields {
            entries: self.table("schedules", node)?,
        };
        self.within("schedules", |r| {
            r.reject_unknown_keys(
                f.entries,
                &["window", "days", "timezone", "min"],
                "autoscale.schedules",
            );
            let (Some(window), Some(min)) = (f.get("window"), f.get("min")) else {
                r.error(&node.span, None, "a schedule needs `window` and `min`")
                    .hint = Some("{ window = \"08:00-18:00\", min = 4 }".into());
                return None;
            };
            Some(ScaleSchedule {
                window: r.word("window", window)?,
                days: f
                    .get("days")
                    .map_or(Some("*".into()), |n| r.text("days", n))?,
                timezone: f
                    .get("timezone")
                    .map_or(Some("UTC".into()), |n| r.text("timezone", n))?,
                min: r.integer("min", min, 1, REPLICAS_MAX.into())? as u32,
            })
        })
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let Some(policy) = spec.autoscale.as_deref() else {
        return;
    };
    let Autoscale {
        min,
        max,
        cpu,
        memory,
        request_rate,
        concurrency,
        down_after,
        idle_after,
        schedules,
    } = policy;
    rules.require(spec.kind == Kind::Service, "replicas", || {
        "only a service can have a range of replicas".into()
    });
    rules.require(spec.replicas.is_none(), "replicas", || {
        "an autoscaled service cannot also have a fixed number of replicas".into()
    });
    rules.require(min < max && *max <= REPLICAS_MAX, "replicas", || {
        format!("`replicas` is \"{min}..{max}\"; the minimum must be less than the maximum, which is at most {REPLICAS_MAX}")
    });
    let has_requests = spec.kind != Kind::Service || spec.is_web_service();
    rules.require(*min > 0 || has_requests, "replicas", || {
        "only a web service can scale to 0, because a request starts it again".into()
    });
    rules.require(policy.has_target(), "autoscale", || {
        "`autoscale` needs a target".into()
    });
    for (path, percent) in [("autoscale.cpu", cpu), ("autoscale.memory", memory)] {
        rules.require(
            percent.is_none_or(|percent| (1..=PERCENT_TARGET_MAX).contains(&percent)),
            path,
            || format!("`{path}` must be from 1 to {PERCENT_TARGET_MAX}"),
        );
    }
    for (path, target) in [
        ("autoscale.request_rate", request_rate),
        ("autoscale.concurrency", concurrency),
    ] {
        rules.require(
            target.is_none_or(|target| target.get() >= 0.01),
            path,
            || format!("`{path}` must be at least 0.01"),
        );
        rules.require(target.is_none() || has_requests, path, || {
            format!("`{path}` needs a web service: add `port` or `domain`")
        });
    }
    for (path, span) in [
        ("autoscale.down_after", down_after),
        ("autoscale.idle_after", idle_after),
    ] {
        rules.require((Span::secs(10)..=DAY).contains(span), path, || {
            format!("`{path}` must be from 10s to 24h")
        });
    }
    let path = "autoscale.schedules";
    rules.require(schedules.len() <= SCHEDULES_MAX, path, || {
        format!("at most {SCHEDULES_MAX} schedules are allowed")
    });
    for schedule in schedules.iter().take(SCHEDULES_MAX) {
        rules.require(schedule.min <= *max, path, || {
            format!(
                "a schedule's `min` is {}, above the maximum of {}",
                schedule.min,
                counted(max, "replica")
            )
        });
        if let Err(error) = schedule.openings() {
            rules.require(false, path, || match error {
                CronError::Zone(message) => message,
                CronError::Line(_) => format!(
                    "invalid `days` \"{}\"; write them as \"mon-fri\" or \"sat,sun\"",
                    printable(&schedule.days)
                ),
            });
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::tests::read_workload as read;

    #[test]
    fn range_scales_on_cpu_unless_another_target_is_set() {
        let spec = read("replicas = '2..10'").unwrap();
        assert_eq!(
            (spec.replicas, spec.autoscale.as_deref()),
            (None, Some(&Autoscale::new(2, 10)))
        );
        assert_eq!(
            read("replicas = '2..10'\nautoscale.down_after = '1m'")
                .unwrap()
                .autoscale
                .unwrap()
                .cpu,
            Some(70)
        );
        let by_requests =
            read("port = 'auto'\nreplicas = '0..3'\nautoscale.request_rate = 2.5").unwrap();
        let policy = by_requests.autoscale.as_deref().unwrap();
        assert_eq!(
            (policy.cpu, policy.request_rate),
            (None, Some(Finite::new(2.5)))
        );
        assert!(
            !read("port = 'auto'")
                .unwrap()
                .must_restart_for(&by_requests)
        );
    }

    #[test]
    fn overlay_can_fix_the_count() {
        let spec =
            read("replicas = '2..10'\nautoscale.cpu = 50\n[env.staging]\nreplicas = 1").unwrap();
        assert_eq!((spec.replicas, spec.autoscale), (Some(1), None));
    }

    #[test]
    fn schedule_raises_the_minimum_from_its_day_until_the_window_closes() {
        let schedule =
            "{ window = '22:00-02:00', days = 'fri', timezone = 'Europe/Berlin', min = 4 }";
        let policy = read(&format!(
            "replicas = '1..10'\nautoscale.schedules = [{schedule}]"
        ))
        .unwrap()
        .autoscale
        .unwrap();
        let min_at = |time: &str| {
            policy.min_at(Timestamp(
                time.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64,
            ))
        };
        let times = [
            "2026-01-01T22:00Z",
            "2026-01-02T20:59Z",
            "2026-01-02T21:00Z",
            "2026-01-03T00:59Z",
            "2026-01-03T01:00Z",
            "2026-01-03T22:00Z",
        ];
        assert_eq!(times.map(min_at), [1, 1, 4, 4, 1, 1]);
    }

    #[test]
    fn invalid_policies_are_rejected() {
        for (lines, expected) in [
            ("replicas = '2..'", "two whole numbers"),
            ("replicas = '5..2'", "less than the maximum"),
            ("replicas = '0..2'", "only a web service"),
            ("replicas = 2\nautoscale.cpu = 50", "needs a range"),
            (
                "replicas = '1..2'\nautoscale.request_rate = 5",
                "needs a web service",
            ),
            (
                "replicas = '1..2'\nautoscale.concurrency = nan",
                "finite number",
            ),
            (
                "replicas = '1..2'\nautoscale.schedules = [{ window = '08:00-09:00', min = 3 }]",
                "above the maximum",
            ),
            (
                "replicas = '1..2'\nautoscale.schedules = [{ window = '08:00-09:00', min = 2, days = 'weekdays' }]",
                "invalid `days`",
            ),
        ] {
            let error = read(lines).unwrap_err();
            assert!(error.contains(expected), "{lines}: {error}");
        }
    }
}
