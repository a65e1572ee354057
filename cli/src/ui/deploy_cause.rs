//! Words the cause of a failed deployment, and chooses its next step.

use optimus_api_types::diagnosis::{Cause, Confidence, Diagnosis, Finding};
use optimus_api_types::v1::ReasonView;
use optimus_common::model::diagnosis::{NODE_TOO_SMALL, Remedy};
use optimus_common::reason::{HostMemory, InfeasibleNode, InfeasibleReason, Oom};
use optimus_common::signal::signal_name;
use optimus_common::{Bytes, Reason, Span, WorkloadKey};

use super::next_step::NextStep;
use super::remote_text::{plain_text, reason_text};

/// Maximum length of a log line that is quoted as the cause, in characters. Frameworks often name the fix in a second
/// sentence.
const QUOTE_MAX: usize = 300;

/// What is known about a failure. All of it is about one release.
pub struct Evidence<'a> {
    pub key: &'a WorkloadKey,
    /// The reason of the deployment, or of the replica or release command that failed it.
    pub reason: &'a Reason,
    pub is_release_command: bool,
    pub memory_request: Option<Bytes>,
    pub diagnosis: Option<&'a Diagnosis>,
    pub has_log: bool,
}

/// The cause of a failure, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// Whether `cause` continues a sentence that starts with the names of the workloads.
    pub needs_subject: bool,
    pub cause: String,
    pub next: NextStep,
}

/// Names workloads of one environment: `shop/dev/web, worker and beat`.
pub fn workload_list<'a>(keys: impl IntoIterator<Item = &'a WorkloadKey>) -> String {
    let names = keys.into_iter().enumerate().map(|(position, key)| {
        if position == 0 {
            key.to_string()
        } else {
            key.workload.to_string()
        }
    });
    name_list(names.collect())
}

/// Joins names as in a sentence: `web, worker and beat`.
pub fn name_list(mut names: Vec<String>) -> String {
    match names.pop() {
        Some(last) if !names.is_empty() => format!("{} and {last}", names.join(", ")),
        last => last.unwrap_or_default(),
    }
}

/// Returns the node that came closest to fitting. One that the workload may never use says least about the cause.
pub fn closest_node(reason: &Reason) -> Option<&InfeasibleNode> {
    let Reason::NoNodeFits { nodes, counts, .. } = reason else {
        return None;
    };
    let all = nodes
        .iter()
        .chain(counts.iter().map(|count| &count.nearest));
    all.min_by_key(|node| {
        use InfeasibleReason::{Architecture, Constraint, Cordoned, Pool, VolumeElsewhere};
        matches!(
            node.reason,
            Architecture { .. }
                | Constraint { .. }
                | Cordoned
                | Pool { .. }
                | VolumeElsewhere { .. }
        )
    })
}

impl Evidence<'_> {
    pub fn explain(&self) -> Explanation {
        let root = self.reason.root_cause();
        let of_workload = |cause: String, next| match self.is_release_command {
            true => statement(format!("the release command failed: it {cause}"), next),
            false => Explanation {
                needs_subject: true,
                cause,
                next,
            },
        };
        match root {
            Reason::BuildFailed { why, cause, .. } => {
                let why = format!("the build failed: {}", plain_text(why));
                match cause {
                    Some(cause) => statement(
                        format!("{why}; {}", plain_text(&cause.message())),
                        NextStep::Build(cause.fix()),
                    ),
                    None if self.has_log => statement(why, NextStep::FixError),
                    None => statement(why, advice("correct the cause, then deploy again")),
                }
            }
            Reason::NotBackedUp { .. } => statement(
                format!("held for no-backup: {}", plain_text(&root.to_string())),
                advice(
                    "repair the backup and repeat the command, or go ahead without one with `--accept no-backup`",
                ),
            ),
            Reason::RehearsalStopped { fault } => {
                statement(fault.to_string(), super::rehearsal::next_step(*fault))
            }
            Reason::NoNodeFits {
                need: Some(need), ..
            } => statement(need.message(), NextStep::Provide(need.fix.clone())),
            Reason::NoNodeFits { .. } => match closest_node(root) {
                Some(InfeasibleNode { node, reason }) => of_workload(
                    format!("did not fit on {node}: {reason}"),
                    placement_step(reason),
                ),
                None => of_workload("did not fit on any node".into(), advice("add a node")),
            },
            Reason::OverQuota { scope, .. } => statement(root.to_string(), quota_step(scope)),
            Reason::OutOfMemory { oom, .. } if oom.by_host => of_workload(
                "was killed because its node ran out of memory".to_owned(),
                advice(HostMemory::FIX),
            ),
            Reason::OutOfMemory { oom, .. } => of_workload(
                format!("ran out of memory at its limit of {}", oom.limit.human()),
                self.memory_step(oom),
            ),
            Reason::Exited { exit } => {
                let end = match (exit.code, exit.signal) {
                    (Some(0), _) => "exited with status 0 instead of staying up".to_owned(),
                    (Some(code), _) => format!("exited with status {code}"),
                    (None, Some(signal)) => format!("got {}", signal_name(signal)),
                    (None, None) => "ended".to_owned(),
                };
                of_workload(self.with_error(end), self.next_step(root))
            }
            Reason::NotReady {
                probe,
                last,
                listening,
                port,
            } => {
                let within =
                    (self.deadline().map(|span| format!(" within {span}"))).unwrap_or_default();
                let cause = match (port, listening.first()) {
                    (Some(port), None) if probe.starts_with("GET ") => {
                        format!("did not listen on port {port}{within}, so {probe} failed")
                    }
                    (Some(port), None) => format!("did not listen on port {port}{within}"),
                    (Some(port), Some(other)) if !listening.contains(port) => {
                        format!("listened on port {other}, but PORT is {port}")
                    }
                    _ => format!(
                        "did not pass the health check{within}: {probe}: {}",
                        quote(last)
                    ),
                };
                of_workload(self.with_error(plain_text(&cause)), self.next_step(root))
            }
            Reason::TimedOut { .. } if self.is_release_command => of_workload(
                root.to_string(),
                advice("raise `release_command.timeout`, then deploy again"),
            ),
            Reason::CommandNotFound { .. }
            | Reason::NotExecutable { .. }
            | Reason::DirMissing { .. }
            | Reason::UserUnknown { .. }
            | Reason::PortTaken { .. }
            | Reason::LimitNotEnforceable { .. }
            | Reason::StartFailed { .. } => of_workload(
                format!("could not start: {}", plain_text(&root.to_string())),
                self.next_step(root),
            ),
            // A wait says nothing without the deadline that ended it.
            _ if root.is_benign() => statement(text_of(self.reason), self.next_step(root)),
            _ => statement(self.with_error(text_of(root)), self.next_step(root)),
        }
    }

    fn finding(&self) -> Option<&Finding> {
        self.diagnosis?.findings.first()
    }

    fn deadline(&self) -> Option<Span> {
        match self.reason {
            Reason::DeadlinePassed { deadline, .. } => Some(*deadline),
            _ => None,
        }
    }

    /// Appends the logged error that the diagnosis rests on, unless the diagnosis doubts it.
    fn with_error(&self, cause: String) -> String {
        let is_certain =
            (self.finding()).is_some_and(|finding| finding.confidence > Confidence::Low);
        match self.diagnosis.and_then(|found| found.error.as_deref()) {
            Some(error) if is_certain => format!("{cause}: {}", quote(error)),
            _ => cause,
        }
    }

    fn memory_step(&self, oom: &Oom) -> NextStep {
        let raise = |limit| NextStep::RaiseMemory {
            key: self.key.clone(),
            request: self.memory_request.unwrap_or(oom.limit),
            limit,
        };
        let doubled = Bytes(oom.limit.0.saturating_mul(2));
        // The diagnosis knows how much memory the node has.
        let is_about_memory =
            |found: &&Finding| matches!(found.cause, Cause::MemoryLeak | Cause::OutOfMemory);
        match self.finding().filter(is_about_memory) {
            Some(Finding {
                remedy: Some(Remedy::RaiseMemory { limit }),
                ..
            }) => raise(doubled.min(*limit)),
            // A finding without a remedy can also be about a release that has been rolled back.
            Some(finding)
                if finding.cause == Cause::MemoryLeak
                    || finding.subcause.as_deref() == Some(NODE_TOO_SMALL) =>
            {
                advice(&finding.fix)
            }
            _ => raise(doubled),
        }
    }

    fn next_step(&self, root: &Reason) -> NextStep {
        let diagnosed = (self.diagnosis).and_then(|diagnosis| diagnosed_step(self.key, diagnosis));
        let is_program = matches!(
            root,
            Reason::Exited { .. } | Reason::ReleaseCommand { .. } | Reason::AnalysisFailed { .. }
        );
        match (root, diagnosed) {
            (Reason::DirMissing { .. }, _) => advice("correct `dir`, which is a path on the node"),
            (Reason::UserUnknown { .. }, _) => {
                advice("create the user on the node, or remove `user`")
            }
            (_, Some(NextStep::FixError) | None) if self.has_log && is_program => {
                NextStep::FixError
            }
            (Reason::NotReady { .. }, Some(NextStep::FixError)) if self.has_log => {
                NextStep::FixError
            }
            (_, Some(step)) if step != NextStep::FixError => step,
            (Reason::NotReady { .. }, _) => {
                advice("make the program pass its health check, or correct `health`")
            }
            (Reason::Exited { .. }, _) => advice("check `run`; the program has logged nothing"),
            (Reason::Aborted { .. } | Reason::Cancelled | Reason::Superseded { .. }, _) => {
                advice("deploy again if you still want this release")
            }
            _ => advice("correct the cause, then deploy again"),
        }
    }
}

/// Returns the step of a diagnosis that has found a cause.
pub fn diagnosed_step(key: &WorkloadKey, diagnosis: &Diagnosis) -> Option<NextStep> {
    let finding = diagnosis.findings.first()?;
    match (&diagnosis.missing_variable, finding.subcause.as_deref()) {
        (Some(name), _) => Some(NextStep::SetVariable {
            key: key.clone(),
            name: name.clone(),
        }),
        (_, Some("application_error")) => Some(NextStep::FixError),
        (_, None) if finding.cause == Cause::Unknown => None,
        _ if finding.cause == Cause::WrongHealthCheck => {
            Some(advice(&format!("correct `health`: {}", finding.fix)))
        }
        _ => Some(advice(&finding.fix)),
    }
}

fn placement_step(reason: &InfeasibleReason) -> NextStep {
    use InfeasibleReason::*;
    match reason {
        Cpu { .. } => NextStep::Lower("cpu"),
        Memory { .. } => NextStep::Lower("memory"),
        Disk { .. } => NextStep::Lower("disk"),
        DistinctHosts | NoFreePort => NextStep::Lower("replicas"),
        Quota { scope, .. } => quota_step(scope),
        PortReserved { .. } => advice("set `port = \"auto\"`, and listen on $PORT"),
        Constraint { .. } => advice("correct `constraints`, or add a node that meets them"),
        Pool { .. } => advice("correct `pool`, or add a node to that pool"),
        VolumeInUse { volume, .. } => NextStep::Advice(format!(
            "write `shared {volume}` in `volumes` of every workload that uses it"
        )),
        Cordoned => advice("run `optimus nodes uncordon NODE`, then deploy again"),
        NodeDown | DiskFull | EngineDown => advice("run `sudo optimus doctor` on the node"),
        DriverMissing { .. }
        | Architecture { .. }
        | Devices { .. }
        | VolumeMissing { .. }
        | VolumeElsewhere { .. } => advice("add a node that has what the workload needs"),
    }
}

fn quota_step(scope: &str) -> NextStep {
    NextStep::Advice(format!("raise the quota with `optimus quota set {scope}`"))
}

fn statement(cause: String, next: NextStep) -> Explanation {
    Explanation {
        needs_subject: false,
        cause,
        next,
    }
}

fn advice(text: &str) -> NextStep {
    NextStep::Advice(plain_text(text))
}

fn text_of(reason: &Reason) -> String {
    reason_text(&ReasonView::from(reason))
}

fn quote(line: &str) -> String {
    let line = plain_text(line);
    match line.char_indices().nth(QUOTE_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}
