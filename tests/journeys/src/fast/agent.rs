//! The simulated node: the statuses of its replicas, and the request counts of its ingress.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::reason::Exit;
use optimus_common::routing::{RequestCounts, Traffic};
use optimus_common::spec::Kind;
use optimus_common::{AllocId, Reason, Span, Timestamp};
use optimus_core::state::{Alloc, State};
use optimus_core::{endpoints, reconciler};

use super::commands::program;
use super::{NODE, key};
use crate::model::{App, CRASH_AFTER, Flaw, Program};

const REQUESTS_PER_SECOND: u64 = 3;
const JOB_DURATION: Span = Span::secs(2);

#[derive(Default)]
pub(super) struct Agent {
    pub is_away: bool,
    /// When each replica next exits or starts again.
    pub timers: BTreeMap<AllocId, Timestamp>,
    seq: u64,
    requests: u64,
}

impl Agent {
    pub fn report(&mut self, state: &State, now: Timestamp) -> Vec<AllocStatus> {
        if self.is_away {
            return Vec::new();
        }
        self.timers
            .retain(|id, _| state.allocs.get(id).is_some_and(|alloc| alloc.run));
        let allocs = reconciler::desired_allocs(state, NODE);
        allocs
            .filter_map(|alloc| self.next_status(state, alloc, now))
            .collect()
    }

    fn next_status(&mut self, state: &State, alloc: &Alloc, now: Timestamp) -> Option<AllocStatus> {
        let is_due = self.timers.get(&alloc.id).is_some_and(|at| *at <= now);
        if alloc.phase().is_terminal() || (alloc.run && alloc.status.is_some() && !is_due) {
            return None;
        }
        self.timers.remove(&alloc.id);
        self.seq += 1;
        let old = alloc.status.as_deref().cloned();
        let mut status = AllocStatus {
            seq: self.seq,
            ready: false,
            ready_since: None,
            reason: None,
            ..old.unwrap_or_else(|| AllocStatus::unknown(alloc.id))
        };
        if !alloc.run {
            return Some(AllocStatus {
                phase: Phase::Stopped,
                ..status
            });
        }
        let release = state.release(&alloc.key, alloc.release)?;
        let program = program(state, release);
        let is_job = release.spec.kind == Kind::Job;
        if status.phase != Phase::Running {
            let crashes_at_once = program.flaw == Flaw::CrashesAtOnce || program.rejects_secret;
            let lifetime = match program.flaw {
                _ if is_job => Some(JOB_DURATION),
                _ if crashes_at_once => Some(Span::secs(1)),
                Flaw::CrashesLater => Some(Span::secs(CRASH_AFTER)),
                _ => None,
            };
            self.timers
                .extend(lifetime.map(|span| (alloc.id, now + span)));
            status.restarts += u32::from(status.phase == Phase::Backoff);
            status.ready = is_job || !crashes_at_once;
            status.ready_since = status.ready.then_some(now);
            return Some(AllocStatus {
                phase: Phase::Running,
                started_at: Some(now),
                ..status
            });
        }
        let exit = Exit {
            code: Some(i32::from(!program.is_sound())),
            signal: None,
            oom: None,
            at: now,
            ran_for: now.since(status.started_at?),
        };
        status.phase = match (is_job, program.is_sound()) {
            (true, true) => Phase::Stopped,
            (true, false) => Phase::Failed,
            (false, _) => Phase::Backoff,
        };
        if !is_job {
            let restart = &release.spec.restart;
            let delay = (restart.delay.0 << status.restarts.min(16)).min(restart.delay_max.0);
            self.timers.insert(alloc.id, now + Span(delay));
        }
        Some(AllocStatus {
            reason: Some(Reason::Exited { exit: exit.clone() }),
            last_exit: Some(exit),
            ..status
        })
    }

    /// Sends requests to `web` for some seconds. As in a real cluster, its calls to `api` by name are not counted.
    pub fn serve(&mut self, state: &State, seconds: u64, outage: bool) -> Vec<Traffic> {
        let service = key(App::Web);
        if state.workload(&service).is_none_or(|row| row.stopped) {
            return Vec::new();
        }
        let (web, api) = (endpoints_of(state, App::Web), endpoints_of(state, App::Api));
        let mut counts = BTreeMap::<Option<AllocId>, RequestCounts>::new();
        for _ in 0..seconds * REQUESTS_PER_SECOND {
            self.requests += 1;
            let pick = |all: &[(AllocId, Program)]| {
                all.get(self.requests as usize % all.len().max(1)).copied()
            };
            let answers = |all| pick(all).is_some_and(|(_, program)| program.flaw != Flaw::Errors);
            let status = if answers(&web) && answers(&api) && !outage {
                200
            } else {
                500
            };
            let alloc = pick(&web).map(|(id, _)| id);
            counts
                .entry(alloc)
                .or_default()
                .record(status, Duration::from_millis(2));
        }
        counts
            .into_iter()
            .map(|(alloc, counts)| Traffic {
                service: service.clone(),
                alloc,
                counts,
            })
            .collect()
    }
}

/// Returns the replicas that get requests. They share them equally, which approximates a canary's weight of 50%.
fn endpoints_of(state: &State, app: App) -> Vec<(AllocId, Program)> {
    let serving = endpoints::serving(state, &key(app)).into_iter();
    serving
        .filter(|(_, weight)| *weight > 0)
        .filter_map(|(alloc, _)| {
            Some((
                alloc.id,
                program(state, state.release(&alloc.key, alloc.release)?),
            ))
        })
        .collect()
}
