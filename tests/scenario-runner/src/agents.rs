//! A model of the agents: it produces the status reports for each replica's scripted behaviour.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::reason::Exit;
use optimus_common::{AllocId, Bytes, NodeId, Reason, Span, Timestamp};
use optimus_core::state::Alloc;

/// The behaviour of a replica once it is placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    Ready,
    /// Runs, but its readiness check fails.
    NotReady,
    /// Runs, but its readiness check times out.
    Overloaded,
    /// Runs, but its readiness check gets status 404.
    PathMissing,
    /// The node is still downloading the image or artifact.
    Fetching,
    /// Exits with this status one second after each start.
    Exits(i32),
    /// An unrelated process holds the replica's port.
    PortTaken,
    /// Cannot be started on its node.
    Broken,
    /// No status is ever reported.
    Silent,
    /// Ready, but never exits when asked to stop.
    Stubborn,
}

/// The scenario keywords for behaviours: plural form, singular form, value and help text.
pub const BEHAVIOURS: &[(&str, &str, Behaviour, &str)] = &[
    (
        "are-ready",
        "is-ready",
        Behaviour::Ready,
        "runs and is ready at once; so is every copy unless told otherwise",
    ),
    (
        "are-not-ready",
        "is-not-ready",
        Behaviour::NotReady,
        "runs, but its readiness check fails (status 500)",
    ),
    (
        "are-overloaded",
        "is-overloaded",
        Behaviour::Overloaded,
        "runs, but its readiness check times out",
    ),
    (
        "lack-the-health-path",
        "lacks-the-health-path",
        Behaviour::PathMissing,
        "runs, but its readiness check gets status 404",
    ),
    (
        "fetch",
        "fetches",
        Behaviour::Fetching,
        "has not begun: its node still gets the image or the artifact",
    ),
    (
        "crash",
        "crashes",
        Behaviour::Exits(1),
        "ends with status 1 a second after each start; its agent starts it again",
    ),
    (
        "end-well",
        "ends-well",
        Behaviour::Exits(0),
        "the same with status 0",
    ),
    (
        "find-the-port-taken",
        "finds-the-port-taken",
        Behaviour::PortTaken,
        "fails because a stranger on the host holds its port",
    ),
    (
        "are-broken",
        "is-broken",
        Behaviour::Broken,
        "cannot be started on its node: its agent gives up at once",
    ),
    (
        "are-silent",
        "is-silent",
        Behaviour::Silent,
        "nothing is ever heard of it",
    ),
    (
        "are-stubborn",
        "is-stubborn",
        Behaviour::Stubborn,
        "is ready, but does not end when told to",
    ),
];

impl Behaviour {
    pub fn named(name: &str) -> anyhow::Result<Self> {
        match BEHAVIOURS
            .iter()
            .find(|(plural, singular, ..)| *plural == name || *singular == name)
        {
            Some((_, _, behaviour, _)) => Ok(*behaviour),
            None => bail!("copies do not `{name}`"),
        }
    }
}

/// The agents of all nodes. The most specific behaviour set for a replica applies.
#[derive(Debug, Default)]
pub struct Agents {
    seq: u64,
    pub by_alloc: BTreeMap<AllocId, Behaviour>,
    /// By workload, release and node.
    pub by_release_and_node: BTreeMap<(String, u64, NodeId), Behaviour>,
    /// By workload and release.
    pub by_release: BTreeMap<(String, u64), Behaviour>,
    /// By node, for every replica placed there.
    pub by_node: BTreeMap<NodeId, Behaviour>,
    /// Nodes that are connected but report no statuses.
    pub mute: BTreeSet<NodeId>,
    /// The run time and exit status of replicas, by job name.
    pub work: BTreeMap<String, (Span, i32)>,
    started_at: BTreeMap<AllocId, Timestamp>,
}

impl Agents {
    fn behaviour(&self, alloc: &Alloc) -> Behaviour {
        let name = alloc.key.workload.to_string();
        let scripted = self
            .by_alloc
            .get(&alloc.id)
            .or_else(|| {
                self.by_release_and_node
                    .get(&(name.clone(), alloc.release, alloc.node))
            })
            .or_else(|| self.by_release.get(&(name, alloc.release)))
            .or_else(|| self.by_node.get(&alloc.node));
        scripted.copied().unwrap_or(Behaviour::Ready)
    }

    /// Returns the final status of a job's replica once its run time has elapsed.
    fn job_exit_status(&mut self, alloc: &Alloc, now: Timestamp) -> Option<AllocStatus> {
        if !alloc.run {
            return None;
        }
        let name = if alloc.is_release_step() {
            alloc.name()
        } else {
            alloc.key.workload.to_string()
        };
        let began = *self.started_at.entry(alloc.id).or_insert(now);
        let (duration, code) = self.work.get(&name).copied().unwrap_or((Span::secs(5), 0));
        if now < began + duration {
            return None;
        }
        self.seq += 1;
        let exit = Exit {
            code: Some(code),
            signal: None,
            oom: None,
            at: now,
            ran_for: duration,
        };
        let old = alloc
            .status
            .as_deref()
            .cloned()
            .unwrap_or_else(|| AllocStatus::unknown(alloc.id));
        let phase = if code == 0 {
            Phase::Stopped
        } else {
            Phase::Failed
        };
        Some(AllocStatus {
            seq: self.seq,
            phase,
            ready: false,
            reason: Some(Reason::Exited { exit: exit.clone() }),
            last_exit: Some(exit),
            ..old
        })
    }

    /// Returns the allocation's next status, or `None` if nothing changed. `job` is true if the allocation runs to
    /// completion.
    pub fn next_status(&mut self, alloc: &Alloc, job: bool, now: Timestamp) -> Option<AllocStatus> {
        use Behaviour::*;
        if self.mute.contains(&alloc.node) {
            return None;
        }
        if job && alloc.phase().is_terminal() {
            return None; // a job runs only once
        }
        if job && let Some(end) = self.job_exit_status(alloc, now) {
            return Some(end);
        }
        let behaviour = self.behaviour(alloc);
        let old = alloc.status.as_deref();
        let exit_code = if let Exits(code) = behaviour {
            Some(code)
        } else {
            None
        };
        let exit = Exit {
            code: exit_code,
            signal: None,
            oom: None,
            at: now,
            ran_for: Span::secs(1),
        };
        let failed = |step: &str| Reason::StartFailed {
            step: step.into(),
            error: "no such device".into(),
        };
        let restarts = old.map_or(0, |s| s.restarts);
        let (phase, ready, restarts, reason) = match (alloc.run, behaviour) {
            (_, Silent) => return None,
            (false, Stubborn) => (Phase::Stopping, false, restarts, None),
            (false, _) => (Phase::Stopped, false, restarts, None),
            (true, Ready | Stubborn) => (Phase::Running, true, restarts, None),
            (true, NotReady | Overloaded | PathMissing) => {
                let last = match behaviour {
                    Overloaded => "timed out after 2s",
                    PathMissing => "HTTP 404",
                    _ => "status 500",
                };
                let reason = Reason::NotReady {
                    probe: "GET /healthz".into(),
                    last: last.into(),
                    listening: vec![],
                    port: None,
                };
                (Phase::Running, false, restarts, Some(reason))
            }
            (true, Fetching) => (
                Phase::Starting,
                false,
                restarts,
                Some(Reason::Fetching {
                    done: Bytes(0),
                    total: Bytes(0),
                }),
            ),
            (true, Exits(_)) => (
                Phase::Backoff,
                false,
                old.map_or(0, |s| s.restarts + 1),
                Some(Reason::Exited { exit: exit.clone() }),
            ),
            (true, PortTaken) => {
                let port = alloc.ports.first().map_or(0, |(_, port)| *port);
                (
                    Phase::Failed,
                    false,
                    restarts,
                    Some(Reason::PortTaken {
                        port,
                        holder: Some("nginx (pid 7)".into()),
                    }),
                )
            }
            (true, Broken) => (
                Phase::Failed,
                false,
                restarts,
                Some(failed("mount the volume")),
            ),
        };
        let crashed_now = old
            .and_then(|s| s.last_exit.as_ref())
            .is_some_and(|e| e.at == now);
        let unchanged = old.is_some_and(|s| s.phase == phase && s.ready == ready);
        if unchanged && (exit_code.is_none() || crashed_now || !alloc.run) {
            return None;
        }
        self.seq += 1;
        Some(AllocStatus {
            id: alloc.id,
            seq: self.seq,
            phase,
            ready,
            // The agent's clock is an hour ahead, to prove that nothing depends on it.
            ready_since: ready.then_some(now + Span::secs(3600)),
            reason,
            restarts,
            pid: ready.then_some(7),
            started_at: (phase == Phase::Running).then_some(now),
            last_exit: (exit_code.is_some() && alloc.run).then_some(exit),
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            volumes: vec![],
            child_oom_kills: None,
            uncovered_volumes: vec![],
            answer: None,
            killed_after: None,
            kept_data: false,
            full_host: None,
            image: None,
        })
    }
}
