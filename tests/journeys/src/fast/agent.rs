//! The simulated node: the statuses of its replicas, and the request counts of its ingress.

use std::collections::{BTreeMap, BTreeSet};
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
use crate::driver::Stored;
use crate::model::{App, Flaw, Program};

const REQUESTS_PER_SECOND: u64 = 3;
/// This is longer than the startup check.
const CRASH_AFTER: Span = Span::secs(20);
const JOB_DURATION: Span = Span::secs(2);

#[derive(Default)]
pub(super) struct Agent {
    pub is_away: bool,
    /// When each replica next exits or starts again.
    pub timers: BTreeMap<AllocId, Timestamp>,
    /// The rows in each directory of `store`.
    directories: BTreeMap<String, BTreeSet<u32>>,
    has_had_two_writers: bool,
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

    pub fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    fn next_status(&mut self, state: &State, alloc: &Alloc, now: Timestamp) -> Option<AllocStatus> {
        let is_due = self.timers.get(&alloc.id).is_some_and(|at| *at <= now);
        if alloc.phase().is_terminal() || (alloc.run && alloc.status.is_some() && !is_due) {
            return None;
        }
        self.timers.remove(&alloc.id);
        let old = alloc.status.as_deref().cloned();
        let mut status = AllocStatus {
            seq: self.next_seq(),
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
        // A release command is a job that always succeeds.
        let (program, is_job) = match alloc.is_release_step() {
            true => (Program::default(), true),
            false => (program(state, release), release.spec.kind == Kind::Job),
        };
        if status.phase != Phase::Running {
            // A replica that has been told to stop still writes until its end is reported.
            let mut others = state.allocs_of(&alloc.key);
            self.has_had_two_writers |=
                alloc.key == key(App::Store) && others.any(|other| other.phase() == Phase::Running);
            let crashes_at_once = program.exits_at_once();
            let lifetime = match program.flaw {
                _ if is_job => Some(JOB_DURATION),
                _ if crashes_at_once => Some(Span::secs(1)),
                Flaw::CrashesLater => Some(CRASH_AFTER),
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

    /// Appends a row to the volume of the replica that serves `store`.
    pub fn append_row(&mut self, state: &State, row: u32, is_per_upload: bool) -> Option<Stored> {
        let (alloc, _) = endpoints::serving(state, &key(App::Store)).pop()?;
        let release = state.release(&alloc.key, alloc.release)?;
        let mut directory = release.spec.placement.volumes.first()?.to_string();
        if is_per_upload {
            directory += &program(state, release).upload.to_string();
        }
        let rows = self.directories.entry(directory).or_default();
        rows.insert(row);
        Some(Stored {
            rows: rows.clone(),
            has_had_two_writers: self.has_had_two_writers,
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
            let has_api = pick(&api).is_some_and(|(_, program)| !program.flaw.fails_requests());
            let status = match pick(&web).map(|(_, program)| program.flaw) {
                None => 503,
                Some(Flaw::BreaksOff) => 502,
                Some(Flaw::Hangs) => 504,
                Some(flaw) if flaw == Flaw::Errors || !has_api || outage => 500,
                Some(_) => 200,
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
