//! The job-specific parts of a spec: the schedule and the run policy.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, de};
use utoipa::ToSchema;

use crate::time::{Span, Timestamp};

/// Maximum number of active runs and of queued runs per job.
pub const ACTIVE_MAX: u32 = 1000;
pub const WAITING_MAX: u32 = 1000;
/// Maximum number of finished runs retained per job.
pub const KEEP_MAX: u32 = 200;
pub const RETRIES_MAX: u32 = 100;
/// Maximum size of a run's payload, in bytes.
pub const PAYLOAD_MAX: usize = 16 << 10;
/// Maximum number of parameters per run, and maximum size of each value in bytes.
pub const PARAMS_MAX: usize = 32;
pub const PARAM_MAX: usize = 1024;
/// Maximum number of missed runs that `run_all` catches up on. The newest ones are run.
pub const MISSED_MAX: usize = 50;

/// A cron schedule for running a job automatically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Schedule {
    /// Five fields: minute, hour, day of the month, month, day of the week.
    pub cron: String,
    /// The IANA time zone of the cron expression.
    pub timezone: String,
    pub overlap: OverlapPolicy,
    pub missed: MissedRunPolicy,
    /// The maximum start delay. Each run's delay is derived deterministically from the run.
    pub jitter: Span,
}

/// The action to take when a run is due while another run of the job is active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Overlap)]
pub enum OverlapPolicy {
    /// The new run is skipped.
    #[default]
    Forbid,
    /// The old run is cancelled, then the new one starts.
    Replace,
    /// Both run, up to `runs.active`.
    Allow,
}

/// The action to take for runs that were due while the cluster could not start them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Missed)]
pub enum MissedRunPolicy {
    Skip,
    /// Start only the newest missed run.
    #[default]
    RunOnce,
    /// Start all missed runs, up to 50. They run one at a time unless overlap is allowed.
    RunAll,
}

impl Schedule {
    /// Creates a schedule with default settings from a cron expression.
    pub fn from_cron(cron: impl Into<String>) -> Self {
        Schedule {
            cron: cron.into(),
            timezone: "UTC".into(),
            overlap: OverlapPolicy::default(),
            missed: MissedRunPolicy::default(),
            jitter: Span(0),
        }
    }
}

impl<'de> Deserialize<'de> for Schedule {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Table {
            cron: String,
            #[serde(default)]
            timezone: Option<String>,
            #[serde(default)]
            overlap: OverlapPolicy,
            #[serde(default)]
            missed: MissedRunPolicy,
            #[serde(default)]
            jitter: Span,
        }

        // Accept a bare cron expression too. An untagged enum would not work, because it reads binary formats as
        // human-readable.
        struct ScheduleVisitor;
        impl<'de> de::Visitor<'de> for ScheduleVisitor {
            type Value = Schedule;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a cron expression or a table with `cron`")
            }
            fn visit_str<E: de::Error>(self, cron: &str) -> Result<Schedule, E> {
                Ok(Schedule::from_cron(cron))
            }
            fn visit_map<M: de::MapAccess<'de>>(self, map: M) -> Result<Schedule, M::Error> {
                let Table {
                    cron,
                    timezone,
                    overlap,
                    missed,
                    jitter,
                } = Table::deserialize(de::value::MapAccessDeserializer::new(map))?;
                Ok(Schedule {
                    cron,
                    timezone: timezone.unwrap_or_else(|| "UTC".into()),
                    overlap,
                    missed,
                    jitter,
                })
            }
        }
        d.deserialize_any(ScheduleVisitor)
    }
}

/// The concurrency, retry and retention settings for a job's runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Runs)]
pub struct RunPolicy {
    /// The maximum number of concurrent runs.
    pub active: u32,
    /// The maximum number of queued runs. Further runs are rejected.
    pub waiting: u32,
    /// The number of replica failures that a run tolerates before it fails.
    pub retries: u32,
    /// The number of finished runs to retain.
    pub keep: u32,
    /// The trigger for runs, in addition to the schedule and explicit requests.
    pub on: RunOn,
    /// The names of the required parameters.
    #[serde(default)]
    pub params: Vec<String>,
    pub payload: PayloadRule,
    /// A run fails if its replicas are not placed within this time.
    pub start_within: Span,
    /// The input of one run. The control plane sets it in the spec sent to an agent, and users cannot set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub input: Option<Box<RunInput>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunOn {
    /// Each new release runs once.
    Deploy,
    /// Run only on request or on schedule.
    Request,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PayloadRule {
    #[default]
    Optional,
    Required,
    Forbidden,
}

impl RunPolicy {
    /// Returns the default policy for a job with the given schedule.
    pub fn default_for(schedule: Option<&Schedule>) -> Self {
        let one_at_a_time = schedule.is_some_and(|s| s.overlap != OverlapPolicy::Allow);
        RunPolicy {
            active: if one_at_a_time { 1 } else { 10 },
            waiting: 100,
            retries: 0,
            keep: 20,
            on: if schedule.is_some() {
                RunOn::Request
            } else {
                RunOn::Deploy
            },
            params: vec![],
            payload: PayloadRule::Optional,
            start_within: Span::secs(3600),
            input: None,
        }
    }

    /// Returns whether a run needs parameters or a payload, which only a request can supply.
    pub fn is_parameterised(&self) -> bool {
        !self.params.is_empty() || self.payload == PayloadRule::Required
    }
}

/// The identity, parameters and payload of one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunInput {
    pub run: String,
    pub number: u64,
    #[serde(default)]
    pub scheduled_for: Option<Timestamp>,
    #[serde(default)]
    pub params: BTreeMap<String, String>,
    #[serde(default)]
    pub payload: Option<Vec<u8>>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn schedule_round_trips_and_accepts_bare_cron_expression() {
        let mut schedule = Schedule::from_cron("0 3 * * *");
        schedule.jitter = Span::secs(5);
        schedule.missed = MissedRunPolicy::RunAll;
        schedule.timezone = "Europe/Berlin".into();
        let json = serde_json::to_string(&schedule).unwrap();
        assert_eq!(serde_json::from_str::<Schedule>(&json).unwrap(), schedule);
        let bytes = crate::codec::to_msgpack(&schedule);
        assert_eq!(
            crate::codec::from_msgpack::<Schedule>(&bytes).unwrap(),
            schedule
        );
        assert_eq!(
            serde_json::from_str::<Schedule>("\"0 3 * * *\"").unwrap(),
            Schedule::from_cron("0 3 * * *")
        );
    }
}
