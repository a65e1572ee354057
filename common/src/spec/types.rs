//! The types of a workload spec.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::autoscale::Autoscale;
use super::backup::BackupPolicy;
use super::build::BuildPlan;
use super::container::Container;
use super::job::{RunPolicy, Schedule};
use super::monitoring::Monitoring;
use super::network::NetworkSpec;
use super::placement::Placement;
use super::runtime::RuntimeSpec;
pub use super::update::{
    CanaryStep, CountOrPercent, DisconnectPolicy, ReconnectKeep, ReleaseStep, Strategy,
    UpdatePolicy,
};
use crate::artifact::Digest;
use crate::first_answer::FirstRequest;
use crate::ids::Name;
use crate::secret::SecretValue;
use crate::time::Span;
use crate::units::{Bytes, CpuRange, Millicores};

/// One workload, resolved for one environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadSpec {
    pub kind: Kind,
    pub driver: Driver,
    /// The command to start.
    pub run: CommandLine,
    /// The artifact to run from. Each replica gets its own directory with the artifact's contents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<Digest>,
    /// The working directory: an absolute path on the node or in the container, or a path inside the artifact. Defaults
    /// to the image's working directory or the root of the artifact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Environment variables, in addition to those that the agent sets (`PORT`, `OPTIMUS_*`).
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The user to run as. In a container, this is a user of the image or `UID:GID`. Defaults to the node's workload
    /// user or the image's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The number of replicas. If unset, the current number is kept, starting at 1 for a new workload.
    #[serde(
        rename = "copies",
        default,
        alias = "replicas",
        skip_serializing_if = "Option::is_none"
    )]
    pub replicas: Option<u32>,
    /// The named ports, in file order. The first one is passed as `PORT`.
    #[serde(default)]
    pub ports: Vec<Port>,
    /// Exposed ports, access grants, domains, published ports and the ingress policy.
    #[serde(default, skip_serializing_if = "NetworkSpec::is_default")]
    pub network: NetworkSpec,
    pub resources: Resources,
    pub health: Health,
    pub restart: Restart,
    pub stop: Stop,
    pub update: UpdatePolicy,
    pub logs: Logs,
    /// Names of secrets given to the process as environment variables.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// The secrets' values. They are set only in the spec sent to the replica's agent, and are rejected in a project
    /// file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(ignore)]
    #[serde(serialize_with = "crate::secret::sent")]
    pub secret_values: BTreeMap<String, SecretValue>,
    /// Runtime settings: actions, sidecars, lifecycle hooks, sandbox, config files and workload identity.
    #[serde(
        rename = "inside",
        default,
        alias = "runtime",
        skip_serializing_if = "RuntimeSpec::is_default"
    )]
    pub runtime: RuntimeSpec,
    /// Arbitrary labels, for display and filtering.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The placement constraints and preferences.
    #[serde(default, skip_serializing_if = "Placement::is_default")]
    pub placement: Placement,
    /// The schedule of a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The timeout for one attempt of a job run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    /// The handling of replicas on an unreachable node. If unset, they are replaced immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disconnect: Option<DisconnectPolicy>,
    /// The concurrency, retry and retention settings for a job's runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunPolicy>,
    /// The plan for building the workload from source. Unset if the program is already on the node or is an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<BuildPlan>,
    /// The backup policy for the workload's volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupPolicy>>,
    /// The workload's metrics endpoint and alert rules.
    #[serde(default, skip_serializing_if = "Monitoring::is_default")]
    pub monitoring: Monitoring,
    /// The autoscaling policy. A spec that has one has no fixed number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Box<Autoscale>>,
    /// The settings of a managed database, if the workload is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<Box<super::database::Database>>,
    /// The secrets that a deploy generates if they do not exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generated_secrets: BTreeMap<String, super::SecretGenerator>,
    /// What the references in `env` stood for when the release was created. The server replaces any value in a request.
    #[serde(default, skip_serializing_if = "super::Bindings::is_empty")]
    pub bindings: super::Bindings,
}

impl WorkloadSpec {
    /// Returns the job's run policy, or the default if it has none.
    pub fn job_runs(&self) -> RunPolicy {
        self.runs
            .clone()
            .unwrap_or_else(|| RunPolicy::default_for(self.schedule.as_ref()))
    }
}

/// The kind of workload. A service keeps running, a job runs to completion, and a daemon runs once on every matching
/// node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Service,
    Job,
    Daemon,
}

impl Kind {
    /// Returns the name used in a project file: `service`, `job` or `daemon`.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Service => "service",
            Kind::Job => "job",
            Kind::Daemon => "daemon",
        }
    }
}

/// The driver that runs the workload on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// A plain process in its own cgroup.
    Process,
    /// A container of an image.
    Container(Box<Container>),
}

/// A command to run. Optimus never interpolates values into a shell line, so the shell sees only the user's own text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Run)]
pub enum CommandLine {
    /// An argument list that is executed directly, using the workload's `PATH`.
    Argv(Vec<String>),
    /// A line that is run as `/bin/sh -c LINE` inside the workload's sandbox. Used when the line has shell syntax (`$`,
    /// `|`, `;`, `&`, `<`, `>`, `*`, `` ` ``, ...).
    Shell(String),
}

impl CommandLine {
    /// Formats the command as one line, for display.
    pub fn display(&self) -> String {
        match self {
            CommandLine::Argv(argv) => argv.join(" "),
            CommandLine::Shell(line) => line.clone(),
        }
    }

    /// The argument list to execute.
    pub fn argv(&self) -> Vec<String> {
        match self {
            CommandLine::Argv(argv) => argv.clone(),
            CommandLine::Shell(line) => vec!["/bin/sh".into(), "-c".into(), line.clone()],
        }
    }
}

/// A named host port of the workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Port {
    pub name: Name,
    /// A fixed host port. If unset, one is assigned from the node's dynamic range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed: Option<u16>,
}

/// CPU, memory, process and disk I/O limits. All limits are hard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Resources {
    /// The CPU limit. A replica that reaches it is throttled.
    pub cpu: Millicores,
    /// The CPU reserved during placement, and the replica's weight under contention. Defaults to `cpu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Millicores>,
    /// The memory reserved during placement. The kernel protects it from reclaim where possible.
    pub memory_request: Bytes,
    /// The memory limit. The process is OOM-killed if it exceeds this.
    pub memory_limit: Bytes,
    /// The maximum number of processes and threads.
    pub pids: u32,
    /// I/O limits on the disk that holds the agent's data, or the engine's data for a container.
    #[serde(default, skip_serializing_if = "Io::is_unlimited")]
    pub io: Io,
}

impl Resources {
    /// The request and limit of a workload that sets no `cpu`.
    pub const DEFAULT_CPU: Millicores = Millicores(250);

    pub fn cpu_range(&self) -> CpuRange {
        CpuRange::new(self.cpu_request, self.cpu)
    }

    /// Returns the CPU that placement and quotas count.
    pub fn reserved_cpu(&self) -> Millicores {
        self.cpu_request.unwrap_or(self.cpu)
    }

    pub fn set_cpu(&mut self, range: CpuRange) {
        self.cpu = range.limit;
        self.cpu_request = range.request;
    }
}

/// Disk I/O limits per second. An unset field means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Io {
    /// Bytes read per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read: Option<Bytes>,
    /// Bytes written per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write: Option<Bytes>,
    /// Read operations per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_ops: Option<u32>,
    /// Write operations per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_ops: Option<u32>,
}

impl Io {
    pub fn is_unlimited(&self) -> bool {
        *self == Io::default()
    }
}

/// The readiness and liveness checks of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// Determines whether the replica is ready, so that it receives traffic and counts in a deployment. If unset, a
    /// running replica is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness: Option<Probe>,
    /// Restarts the replica when it fails. If unset, a running replica is never restarted for being unresponsive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub liveness: Option<Probe>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Probe {
    pub check: Check,
    /// The name of the port to probe. Defaults to the first port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<Name>,
    /// The `Host` header of an HTTP probe. Defaults to `127.0.0.1` with the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub interval: Span,
    pub timeout: Span,
    /// Failures during this time after the start are ignored.
    pub grace: Span,
    /// The number of consecutive successes needed to pass.
    pub healthy_after: u32,
    /// The number of consecutive failures needed to fail.
    pub unhealthy_after: u32,
    /// Whether the readiness check was set to `tcp`. By default, a web service must also answer one HTTP request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub connect_only: bool,
    /// Set only in the spec that is sent to the replica's agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub first_request: Option<Box<FirstRequest>>,
}

impl Probe {
    /// Returns whether this is the readiness check of a service that sets none.
    pub fn is_default(&self) -> bool {
        let default = Probe {
            port: self.port.clone(),
            ..super::values::default_probe(Check::Tcp)
        };
        *self == default
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    /// `GET path` returns a status from 200 to 399. Redirects are not followed.
    Http { path: String },
    /// Like `http`, over TLS. The certificate is not verified, because the request uses loopback.
    Https { path: String },
    /// The port accepts a connection.
    Tcp,
    /// The gRPC health service returns SERVING.
    Grpc { service: String },
    /// A command run inside the replica exits with status 0.
    Command { argv: Vec<String> },
}

/// The restart backoff after a replica exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Restart {
    /// The delay before the second consecutive restart. The first restart is immediate, and each later delay doubles.
    pub delay: Span,
    pub delay_max: Span,
    /// The backoff resets after the replica has run for this long.
    pub reset_after: Span,
    #[serde(default, skip_serializing_if = "RestartCondition::is_always")]
    pub when: RestartCondition,
}

/// The exits after which a service is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    #[default]
    Always,
    /// A replica that exits with status 0 is complete.
    OnFailure,
}

impl RestartCondition {
    pub fn is_always(&self) -> bool {
        *self == RestartCondition::Always
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Stop {
    /// Signal that asks the process to stop: `TERM`, `INT`, `QUIT`, `HUP`, `USR1`, `USR2`.
    pub signal: String,
    /// Time between the signal and SIGKILL for the whole group.
    pub grace: Span,
}

/// The retention of a replica's logs on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Logs {
    /// The maximum size per replica. The oldest segment is deleted first.
    pub size: Bytes,
    /// The maximum age, on the node and in the log history. If unset, the node limits logs only by size, and the history
    /// keeps them for 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age: Option<Span>,
    /// Whether the replica's secrets are masked in its logs and in the output of its health checks.
    #[serde(
        default = "super::update::yes",
        skip_serializing_if = "super::update::is_yes"
    )]
    pub mask: bool,
}

/// A project file after parsing: several workloads of one project, resolved for one environment.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProjectSpec {
    pub project: Name,
    pub environment: Name,
    pub workloads: BTreeMap<Name, WorkloadSpec>,
}
