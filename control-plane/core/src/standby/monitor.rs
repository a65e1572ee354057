//! Decides a pair's next transition from its instances' reports. All times are on the leader's monotonic clock.

use std::time::Duration;

use optimus_common::backoff::Backoff;

use super::{Link, PendingCommit, Report, Role};
use crate::state::{HandoverCause, Pair, PairHealth, PairPhase, PairRequest, Transition};

/// Pause between two requests to an instance, normally and while a transition is expected.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_SHORT: Duration = Duration::from_millis(200);
/// Deadline for the standby's reply to a probe, which waits up to two seconds for the primary.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Silence of the primary after which the standby probes it, and the leader probes its agent.
const SUSPECT_AFTER: Duration = Duration::from_millis(1300);
/// Silence of both the primary and its agent after which the node counts as lost.
const NODE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time for a server to restart on a node that responds.
const SERVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Time after which a primary is replaced although the standby reaches it, because its agent stays away. It cannot be
/// backed up then, or be released from waiting for a lost standby.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which commits wait for a standby that flushes nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The same while the primary may be the cause, which the probe's commit or the other nodes must show.
const BLAME_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a standby that cannot reach the primary may be silent. Its probes are slow.
const CUT_OFF_SILENCE_MAX: Duration = Duration::from_secs(8);
/// Time without any flushed WAL after which a pending commit means that the primary's disk hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(12);
/// The same for a connection, which needs far more CPU than a commit, and so is slow on an overloaded server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a switchover goes ahead without a primary that does not respond, commit or replicate.
const UNASSISTED_AFTER: Duration = Duration::from_secs(10);
/// Deadline of the pause before a switchover's promotion.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Deadline for the proof of synchronous mode, and for a promotion if the old primary still works.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Deadline for the standby to replay its backlog before a switchover.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a complete copy to start streaming. It doubles with each rebuild, because the copy may need a long replay.
const STREAM_TIMEOUT: Backoff =
    Backoff::new(Duration::from_secs(30), Duration::from_secs(30 * 1024));
/// A report is not acted on once it is this old.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// The backlog of WAL, in bytes, that a standby works off without a noticeable pause.
const BACKLOG_MAX: u64 = 16 << 20;

/// What the cluster state knows about the instances.
#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions {
    /// The time for which a running backup may freeze the primary.
    pub freeze: Duration,
    /// Whether the primary passes its health check, on a node that is up.
    pub is_ready: bool,
    /// What the other nodes report, if there are any. It is read only while [`Monitor::is_stalled`].
    pub isolated: Option<Isolated>,
}

/// The instance whose node the other nodes cannot reach by TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolated {
    Primary,
    Standby,
    Neither,
}

#[derive(Debug, Clone)]
struct Observed {
    report: Report,
    requested_at: Duration,
    received_at: Duration,
}

/// The observations of one version of a pair. Create a new monitor when the version changes.
#[derive(Debug, Clone)]
pub struct Monitor {
    created_at: Duration,
    primary: Option<Observed>,
    standby: Option<Observed>,
    /// When the primary last accepted a connection, and when its agent last responded.
    served_at: Duration,
    agent_at: Duration,
    /// When the primary was last seen to flush WAL, or to answer the probe's commit.
    wrote_at: Duration,
    /// The start of an unbroken series of reports from the standby, which shows that the leader is not cut off.
    witnessed_since: Duration,
    /// When the last of the standby's probes began, and whether it reached the primary.
    probe: Option<(Duration, bool)>,
    /// The start of an unbroken series of reports in which the primary works and the standby makes no progress.
    stalled_since: Option<Duration>,
    /// Whether the standby has flushed all that the primary had written at the previous report.
    keeps_up: bool,
    /// Since when the standby has had its data and reached the primary, without streaming.
    stuck_since: Option<Duration>,
    switchover_since: Option<Duration>,
    /// The highest WAL position that the standby is known to have replayed.
    floor: u64,
}

impl Monitor {
    pub fn new(pair: &Pair, now: Duration) -> Self {
        Monitor {
            created_at: now,
            primary: None,
            standby: None,
            served_at: now,
            agent_at: now,
            wrote_at: now,
            witnessed_since: now,
            probe: None,
            stalled_since: None,
            keeps_up: false,
            stuck_since: None,
            switchover_since: None,
            floor: pair.floor,
        }
    }

    /// Records the reply to a request that was sent at `requested_at`.
    pub fn observe(
        &mut self,
        pair: &Pair,
        role: Role,
        report: Report,
        requested_at: Duration,
        now: Duration,
    ) {
        let observed = Observed {
            report,
            requested_at,
            received_at: now,
        };
        match role {
            Role::Primary => self.observe_primary(pair, observed),
            Role::Standby => self.observe_standby(pair, observed),
        }
        let wants_switchover = pair.request == Some(PairRequest::Switchover);
        self.switchover_since = wants_switchover.then(|| self.switchover_since.unwrap_or(now));
    }

    /// Records that the primary's agent has responded.
    pub fn observe_agent(&mut self, now: Duration) {
        self.agent_at = now;
    }

    fn observe_primary(&mut self, pair: &Pair, observed: Observed) {
        let now = observed.received_at;
        let report = &observed.report;
        let previous = self.recent(Role::Primary, now).cloned().unwrap_or_default();
        self.agent_at = now;
        self.keeps_up = false;
        let mut is_stalled = false;
        if self.serves(report, pair.primary.copy) {
            self.served_at = now;
            let before = self.primary.as_ref().and_then(|last| last.report.position);
            if before.is_some() && report.position > before {
                self.wrote_at = now;
            }
            is_stalled = true;
            if let Link::Streaming { flushed, replayed } = report.link {
                let is_current = Some(flushed) >= report.position;
                let has_advanced = matches!(previous.link, Link::Streaming { flushed: before, .. } if flushed > before);
                is_stalled = !is_current && !has_advanced;
                self.keeps_up =
                    is_current || previous.position.is_some_and(|before| flushed >= before);
                self.floor = self.floor.max(replayed.min(report.position.unwrap_or(0)));
                self.stuck_since = None;
            }
        }
        let since = self.stalled_since.filter(|_| previous.position.is_some());
        self.stalled_since = is_stalled.then(|| since.unwrap_or(now));
        self.primary = Some(observed);
    }

    fn observe_standby(&mut self, pair: &Pair, observed: Observed) {
        let now = observed.received_at;
        let report = &observed.report;
        if self.recent(Role::Standby, now).is_none() {
            self.witnessed_since = now;
        }
        if let Some(reaches) = report.reaches_primary {
            self.probe = Some((observed.requested_at, reaches));
            if reaches && report.commit.is_none() {
                self.wrote_at = now;
            }
            // A standby that was away needs time to reconnect, unless it is away because it keeps crashing.
            let had_failed = self
                .standby
                .as_ref()
                .is_some_and(|last| last.report.error.is_some());
            let was_away =
                self.recent(Role::Standby, now).is_none() && report.error.is_none() && !had_failed;
            let since = self.stuck_since.filter(|_| !was_away);
            let has_copy = pair
                .standby
                .is_some_and(|standby| standby.copy == report.copy);
            self.stuck_since = (reaches && has_copy).then(|| since.unwrap_or(now));
        }
        self.standby = Some(observed);
    }

    /// Returns whether a server accepts connections, with the right data.
    fn serves(&self, report: &Report, copy: u64) -> bool {
        report.copy == copy
            && report
                .position
                .is_some_and(|position| position >= self.floor)
    }

    fn recent(&self, role: Role, now: Duration) -> Option<&Report> {
        let observed = match role {
            Role::Primary => self.primary.as_ref(),
            Role::Standby => self.standby.as_ref(),
        };
        observed
            .filter(|observed| now < observed.received_at + REPORT_LIFETIME)
            .map(|observed| &observed.report)
    }

    /// Returns a recent report of an instance that has the current instruction and the right data.
    fn current(&self, pair: &Pair, role: Role, now: Duration) -> Option<&Report> {
        let copy = pair.instance(role)?.copy;
        self.recent(role, now)
            .filter(|report| report.version == pair.version && report.copy == copy)
    }

    /// Returns whether the primary's reply is overdue, so that its agent should be probed.
    pub fn suspects_primary(&self, now: Duration) -> bool {
        now >= self.served_at + SUSPECT_AFTER
    }

    /// Returns whether the standby's next instruction should request a probe.
    pub fn wants_probe(&self, pair: &Pair, now: Duration) -> bool {
        // A working database gets no probe, whose commit would make its archive grow.
        let is_blocked = now >= self.wrote_at + STALL_TIMEOUT
            && self
                .recent(Role::Primary, now)
                .is_some_and(|report| report.is_blocked);
        let is_in_doubt = match pair.phase {
            PairPhase::Alone => self.is_stalled(),
            PairPhase::InSync => self.is_stalled() || is_blocked || self.switchover_since.is_some(),
            _ => false,
        };
        pair.is_routed() && (is_in_doubt || self.suspects_primary(now))
    }

    /// Returns whether the standby made no progress at the primary's last report.
    pub fn is_stalled(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// Returns the pause between an instance's reply and the next request.
    pub fn poll_interval(&self, pair: &Pair, now: Duration) -> Duration {
        let is_urgent = match pair.phase {
            PairPhase::InSync => {
                self.stalled_since.is_some() || self.suspects_primary(now) || pair.request.is_some()
            }
            _ => now < self.created_at + STEP_TIMEOUT,
        };
        if is_urgent {
            POLL_INTERVAL_SHORT
        } else {
            POLL_INTERVAL
        }
    }

    /// Returns the amount of WAL, in bytes, that a streaming standby has not replayed.
    pub fn lag(&self, now: Duration) -> Option<u64> {
        let report = self.recent(Role::Primary, now)?;
        match report.link {
            Link::Streaming { replayed, .. } => Some(report.position?.saturating_sub(replayed)),
            Link::Down | Link::Lost => None,
        }
    }

    pub fn decide(&self, pair: &Pair, conditions: Conditions, now: Duration) -> Option<Transition> {
        let primary = self
            .current(pair, Role::Primary, now)
            .filter(|report| self.serves(report, pair.primary.copy));
        let done = primary.filter(|report| report.is_done);
        let standby = self.current(pair, Role::Standby, now);
        let age = now.saturating_sub(self.created_at);
        let floor = self.floor;
        match pair.phase {
            PairPhase::Starting => done.map(|report| Transition::Started {
                timeline: report.timeline,
            }),
            PairPhase::Alone => {
                let timeout = STREAM_TIMEOUT.delay(pair.rebuilds);
                let is_stuck = standby.is_some()
                    && self.stuck_since.is_some_and(|since| now >= since + timeout);
                let is_lost = done?.link == Link::Lost && self.recent(Role::Standby, now).is_some();
                if is_lost || is_stuck {
                    return Some(Transition::Rebuild {
                        node: pair.standby?.node,
                    });
                }
                (standby.is_some() && self.keeps_up && pair.request.is_none())
                    .then_some(Transition::Resync)
            }
            PairPhase::Syncing if done.is_some() && standby.is_some() => {
                Some(Transition::Synced { floor })
            }
            PairPhase::Syncing => {
                (self.has_stalled() || age >= STEP_TIMEOUT).then_some(Transition::Detach)
            }
            PairPhase::InSync => {
                if let Some(cause) = self.failure(conditions, now) {
                    return standby.map(|_| Transition::Promote { cause, floor });
                }
                let switchover_since = self.switchover_since.filter(|_| pair.request.is_some());
                if switchover_since.is_some_and(|since| self.is_unassisted(since, now))
                    && standby.is_some_and(|report| report.error.is_none())
                {
                    let cause = HandoverCause::Switchover;
                    return Some(Transition::Promote { cause, floor });
                }
                // Leaving this phase gives up the failover, so it needs a primary that has just responded.
                let primary = primary.filter(|_| now < self.served_at + POLL_INTERVAL_SHORT)?;
                if !primary.is_done
                    || (self.has_stalled() && !self.may_blame_primary(conditions, now))
                    || pair.request == Some(PairRequest::ReleaseStandby)
                {
                    return Some(Transition::Detach);
                }
                let since = switchover_since?;
                if standby.is_some()
                    && self.wrote_at > since
                    && self.keeps_up
                    && self.lag(now).is_some_and(|lag| lag <= BACKLOG_MAX)
                {
                    return Some(Transition::Drain);
                }
                (now >= since + SWITCHOVER_TIMEOUT).then_some(Transition::CancelSwitchover)
            }
            PairPhase::Draining if done.is_some() && standby.is_some() => {
                Some(Transition::Promote {
                    cause: HandoverCause::Switchover,
                    floor,
                })
            }
            PairPhase::Draining => (age >= DRAIN_TIMEOUT).then_some(Transition::CancelSwitchover),
            PairPhase::Promoting => match standby.filter(|report| report.is_done) {
                Some(report) if self.serves(report, report.copy) => Some(Transition::Confirm {
                    timeline: report.timeline,
                }),
                outdated => primary
                    .filter(|_| outdated.is_some() || age >= STEP_TIMEOUT)
                    .map(|_| Transition::Reinstate),
            },
            PairPhase::Recovering => self.recover(pair, now).ok(),
        }
    }

    /// Measures up to the primary's last reply, so that its own silence does not count against the standby.
    fn has_stalled(&self) -> bool {
        self.stalled_since
            .is_some_and(|since| self.served_at >= since + STALL_TIMEOUT)
    }

    /// Returns whether the standby has reached the primary since it stalled, or `None` if it has not tried.
    fn probe_since_stall(&self) -> Option<bool> {
        let (at, reaches) = self.probe?;
        (at >= self.stalled_since?).then_some(reaches)
    }

    /// Returns whether a stall may yet turn out to be the primary's fault. Letting it commit alone would then give up
    /// a safe failover.
    fn may_blame_primary(&self, conditions: Conditions, now: Duration) -> bool {
        let (Some(since), Some(standby)) = (self.stalled_since, &self.standby) else {
            return false;
        };
        if now >= since + BLAME_TIMEOUT || standby.report.error.is_some() {
            return false;
        }
        let is_present = self.recent(Role::Standby, now).is_some();
        let may_be_isolated = conditions
            .isolated
            .is_some_and(|isolated| isolated != Isolated::Standby);
        match self.probe_since_stall() {
            // The last report can expire while the first probe waits for a primary that drops its packets.
            None if may_be_isolated => now < standby.received_at + POLL_INTERVAL + PROBE_TIMEOUT,
            None => is_present,
            Some(true) => is_present && self.wrote_at <= since,
            Some(false) => may_be_isolated && now < standby.received_at + CUT_OFF_SILENCE_MAX,
        }
    }

    /// Returns whether the primary accepts connections, but neither flushes WAL nor answers the standby's commit.
    fn has_hung(&self, conditions: Conditions, now: Duration) -> bool {
        let Some(report) = self.recent(Role::Standby, now) else {
            return false;
        };
        let is_overdue = match report.commit {
            Some(PendingCommit::Connecting(time)) => time >= CONNECT_TIMEOUT,
            Some(PendingCommit::Committing(time)) => time >= HANG_TIMEOUT + conditions.freeze,
            None => false,
        };
        is_overdue && report.reaches_primary == Some(true) && now >= self.wrote_at + HANG_TIMEOUT
    }

    /// Returns whether the primary has been unable to help with a switchover that was requested at `since`.
    fn is_unassisted(&self, since: Duration, now: Duration) -> bool {
        let failing_since = self.served_at.min(self.wrote_at);
        let failing_since = failing_since.min(self.stalled_since.unwrap_or(now));
        now >= failing_since.max(since) + UNASSISTED_AFTER
    }

    /// Returns whether the primary runs on data that lacks WAL, as after a rollback of its disk.
    fn is_outdated(&self, role: Role, now: Duration) -> bool {
        self.recent(role, now)
            .and_then(|report| report.position)
            .is_some_and(|position| position < self.floor)
    }

    /// Returns whether the standby has reached the primary since it fell silent, or `None` if it has not tried.
    fn is_reachable(&self) -> Option<bool> {
        self.probe
            .filter(|(at, _)| *at > self.served_at)
            .map(|(_, reaches)| reaches)
    }

    /// Returns the reason to replace the primary. The standby is the witness that tells a lost node from a restart of
    /// its agent.
    fn failure(&self, conditions: Conditions, now: Duration) -> Option<HandoverCause> {
        if self.is_outdated(Role::Primary, now) || self.has_hung(conditions, now) {
            return Some(HandoverCause::ServerDown);
        }
        if self.has_stalled()
            && self.probe_since_stall() == Some(false)
            && conditions.isolated == Some(Isolated::Primary)
        {
            return Some(HandoverCause::NodeLost);
        }
        if self.is_reachable()? {
            let away_since = self.agent_at.max(self.witnessed_since);
            return (now >= away_since + AGENT_TIMEOUT).then_some(HandoverCause::NodeLost);
        }
        if now >= self.agent_at + NODE_TIMEOUT {
            return Some(HandoverCause::NodeLost);
        }
        (now >= self.served_at + SERVER_TIMEOUT + conditions.freeze)
            .then_some(HandoverCause::ServerDown)
    }

    /// Finds the instance that has every acknowledged commit, or returns the reason why none is known to.
    fn recover(&self, pair: &Pair, now: Duration) -> Result<Transition, &'static str> {
        let reply = |role| self.recent(role, now).ok_or("an instance does not respond");
        let primary = reply(Role::Primary)?;
        let standby = match pair.standby {
            Some(_) => reply(Role::Standby)?,
            None => primary,
        };
        if primary.version.max(standby.version) > pair.version {
            return Err("the instances have roles from another restore");
        }
        let epoch = pair.epoch.max(primary.epoch).max(standby.epoch);
        for (swap, report, other) in [(false, primary, standby), (true, standby, primary)] {
            if report.is_primary && report.epoch == epoch && report.copy != 0 {
                // Only the copy that a primary waits for can have replaced it.
                if report.awaits.is_some_and(|copy| copy != other.copy) {
                    return Err("its last standby was not found, and may have been promoted");
                }
                return Ok(Transition::Recovered {
                    swap,
                    copy: report.copy,
                });
            }
        }
        // Nothing can have followed an epoch of which its primary has not heard.
        let is_uninformed = epoch == pair.epoch
            && primary.epoch < epoch
            && primary.copy == pair.primary.copy
            && standby.version != 0;
        let is_unstarted = pair.timeline == 0
            && pair.epoch == pair.primary.copy
            && primary.copy == 0
            && primary.version <= pair.epoch;
        (is_uninformed || is_unstarted)
            .then_some(Transition::Recovered {
                swap: false,
                copy: primary.copy,
            })
            .ok_or("neither instance has the newest primary's data")
    }

    /// Returns the pair's health. Whatever no recent report covers keeps its stored value.
    pub fn health(&self, pair: &Pair, conditions: Conditions, now: Duration) -> PairHealth {
        let mut health = pair.health.clone();
        for (role, error) in [
            (Role::Primary, &mut health.primary_error),
            (Role::Standby, &mut health.standby_error),
        ] {
            if self.is_outdated(role, now)
                && (role == Role::Primary || pair.phase == PairPhase::Promoting)
            {
                *error = Some(
                    "its data lacks commits that it once had; its disk may have been rolled back"
                        .into(),
                );
            } else if let Some(report) = self.recent(role, now) {
                error.clone_from(&report.error);
            }
        }
        let serving = self
            .recent(Role::Primary, now)
            .filter(|report| self.serves(report, pair.primary.copy));
        if let Some(report) = serving {
            health.primary_down = false;
            health.primary_unreachable = pair.phase == PairPhase::Alone
                && self.is_stalled()
                && (self.probe_since_stall())
                    .map_or(health.primary_unreachable, |reaches| !reaches);
            health.has_async_commits = report.has_async_commits;
            health.has_unlogged_tables = report.has_unlogged_tables;
            if let Some(standby) = self.recent(Role::Standby, now) {
                health.has_unsynced_slots = report.logical_slots > standby.logical_slots;
            }
        } else if now >= self.served_at + SERVER_TIMEOUT + conditions.freeze
            && pair.phase != PairPhase::Starting
        {
            // Late replies alone may come from a busy host, and the alert suggests a promotion that loses data.
            let is_up = self.is_reachable().unwrap_or(conditions.is_ready);
            health.primary_down = !is_up || self.is_outdated(Role::Primary, now);
        }
        if pair.phase == PairPhase::Recovering
            && now >= self.created_at + STEP_TIMEOUT
            && let Err(reason) = self.recover(pair, now)
        {
            health.primary_error = Some(format!(
                "its role is unknown since the cluster was restored: {reason}"
            ));
        }
        health
    }
}
