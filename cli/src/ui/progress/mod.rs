//! Displays the progress of deployments: one redrawn line per workload on a terminal, otherwise a timestamped line for
//! each change.

pub mod heartbeat;
pub mod summary;

use std::collections::BTreeMap;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use optimus_api_types::v1::{Allocation, Deployment, DeploymentPhase, ReasonView};
use optimus_common::protocol::{ONE_OFF_SLOT, Phase, RELEASE_SLOT};
use optimus_common::time::Timestamp;
use optimus_common::{AllocId, DeploymentId, Reason};

use self::heartbeat::{SILENCE_MAX, still_waiting, whole_seconds};
use super::output::{Paint, Terminal, clock_time, now};
use super::remote_text::{clean_line, escaped_line, reason_text};

/// The last observed state of a deployment and its replicas.
#[derive(Debug, Clone)]
pub struct Progress {
    pub deployment: Deployment,
    /// Replicas of the new release, and the remaining replicas of the old one.
    pub replicas: Vec<Allocation>,
}

impl Progress {
    /// Returns the replicas of the release being deployed, in order.
    pub fn new_replicas(&self) -> impl Iterator<Item = &Allocation> {
        self.replicas
            .iter()
            .filter(|replica| replica.release == self.deployment.release)
    }

    /// Returns the replicas to display: those of the new release, or of the rollback target.
    fn visible_replicas(&self) -> Vec<&Allocation> {
        let release = match (self.deployment.phase, self.deployment.from_release) {
            (DeploymentPhase::RollingBack | DeploymentPhase::RolledBack, Some(from)) => from,
            _ => self.deployment.release,
        };
        let mut shown: Vec<&Allocation> = self
            .replicas
            .iter()
            .filter(|replica| replica.release == release && replica.desired_run)
            .collect();
        shown.sort_by_key(|replica| (replica.index, replica.created_at));
        shown
    }

    /// Formats the deployment's status and the replica that it is waiting for, preferring one with a problem.
    pub fn status_line(&self) -> String {
        let headline = headline(&self.deployment);
        let unready = self
            .visible_replicas()
            .into_iter()
            .filter(|replica| !replica.ready && !self.deployment.phase.is_final());
        // Once the new replicas are ready, a deployment waits for the replaced ones to exit.
        let stopping = self.replicas.iter().filter(|replica| {
            replica.phase == Phase::Stopping && !self.deployment.phase.is_final()
        });
        match blocking_replica(unready).or_else(|| blocking_replica(stopping)) {
            Some(blocker) => format!("{headline}; {blocker}"),
            None => headline,
        }
    }
}

/// Names the replica that holds up a wait, with its state. A replica with a problem is preferred.
pub fn blocking_replica<'a>(awaited: impl Iterator<Item = &'a Allocation>) -> Option<String> {
    let replica = awaited.min_by_key(|replica| problem(replica).is_none())?;
    let state = match &replica.reason {
        _ if !replica.desired_run && problem(replica).is_none() => {
            format!("release {} is stopping", replica.release)
        }
        Some(reason) => wait_text(reason),
        None => step(replica).to_owned(),
    };
    Some(format!("{}: {state}", replica.name))
}

/// Returns a one-word status of a replica.
pub fn stage(replica: &Allocation) -> &'static str {
    match replica.phase {
        _ if !replica.current => "unknown",
        Phase::Pending if replica.node.is_none() => "pending",
        Phase::Pending => "placed",
        Phase::Starting => "starting",
        Phase::Running if matches!(replica.index, RELEASE_SLOT | ONE_OFF_SLOT) => "running",
        Phase::Running if replica.ready => "ready",
        Phase::Running => "checking",
        Phase::Backoff => "restarting",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "failed",
    }
}

/// Returns the status of a replica, coloured by its meaning.
pub fn colored_stage(replica: &Allocation, paint: Paint) -> String {
    match stage(replica) {
        text @ "ready" => paint.good(text),
        text @ ("failed" | "restarting" | "unknown") => paint.bad(text),
        text @ "stopped" => paint.dim(text),
        text => paint.busy(text),
    }
}

/// Returns why a replica is not ready, if the reason indicates a problem.
fn problem(replica: &Allocation) -> Option<String> {
    let reason = replica.reason.as_ref().filter(|_| !replica.ready)?;
    (!reason.detail.is_benign()).then(|| wait_text(reason))
}

/// Describes a wait. A check that fails while a program starts is normal, and a failed deployment reports it in full.
fn wait_text(reason: &ReasonView) -> String {
    match &reason.detail {
        Reason::NotReady {
            port: Some(port),
            listening,
            ..
        } if !listening.contains(port) => match listening.first() {
            None => format!("waiting for it to listen on port {port}"),
            Some(other) => {
                format!("waiting for it to listen on port {port}; it listens on {other}")
            }
        },
        Reason::NotReady { probe, .. } if probe.starts_with("GET ") => {
            format!("waiting for its health check ({})", escaped_line(probe))
        }
        Reason::NotReady { .. } => "waiting for its health check".to_owned(),
        Reason::Baking { until } => format!(
            "checking that it stays healthy until {}",
            clock_time(*until)
        ),
        _ => reason_text(reason),
    }
}

/// Names the step that a new replica has reached.
fn step(replica: &Allocation) -> &'static str {
    match stage(replica) {
        "placed" => "scheduled",
        "checking" => "started",
        other => other,
    }
}

/// Formats the status line of a deployment.
pub fn headline(deployment: &Deployment) -> String {
    let Deployment {
        key,
        release,
        ready,
        wanted,
        phase,
        from_release,
        reason,
        weight,
        ..
    } = deployment;
    let progress_text = match phase {
        // The API reports the workload's present replica counts, which say nothing about a finished deployment.
        DeploymentPhase::Succeeded => "succeeded".to_owned(),
        DeploymentPhase::Failed => "failed".to_owned(),
        DeploymentPhase::RollingBack => match from_release {
            Some(from) => format!("failed, rolling back to release {from}"),
            None => "failed, rolling back".to_owned(),
        },
        DeploymentPhase::RolledBack => match from_release {
            Some(from) => format!("rolled back to release {from}"),
            None => "rolled back".to_owned(),
        },
        DeploymentPhase::Superseded => "superseded by a newer deployment".to_owned(),
        DeploymentPhase::Cancelled => "cancelled".to_owned(),
        DeploymentPhase::Building => reason
            .as_ref()
            .map_or_else(|| "building".to_owned(), reason_text),
        forward => {
            // A job has no replicas. While replicas are placed, started and checked, their own status says more.
            let count = format!("{ready}/{wanted} ready");
            let status = match forward {
                DeploymentPhase::Held => "waiting".to_owned(),
                DeploymentPhase::Preparing => "preparing".to_owned(),
                _ if *wanted == 0 => "preparing".to_owned(),
                DeploymentPhase::Shifting => format!("switching traffic, {count}"),
                DeploymentPhase::Promoting if deployment.promoted && from_release.is_some() => {
                    format!("replacing the old replicas, {count}")
                }
                _ => count,
            };
            let share = weight
                .map(|weight| format!(", {weight}% of traffic"))
                .unwrap_or_default();
            let wait_reason = reason
                .as_ref()
                .map(|reason| format!("; {}", wait_text(reason)))
                .unwrap_or_default();
            format!("{status}{share}{wait_reason}")
        }
    };
    format!("{key} release {release}: {progress_text}")
}

/// Shows progress on stderr until it is dropped.
pub enum ProgressView {
    Lines(PlainRenderer),
    Redrawn(TtyRenderer),
}

impl ProgressView {
    pub fn new(terminal: Terminal) -> Self {
        if terminal.stderr_tty {
            ProgressView::Redrawn(TtyRenderer::new(terminal))
        } else {
            ProgressView::Lines(PlainRenderer::new(terminal))
        }
    }

    pub fn show(&mut self, states: &BTreeMap<DeploymentId, Progress>, now: Timestamp) {
        match self {
            ProgressView::Lines(lines) => {
                for line in lines.changes(states, now) {
                    lines.terminal.note(&line);
                }
            }
            ProgressView::Redrawn(redrawn) => redrawn.draw(states, now),
        }
    }

    /// Prints a line of build output above the progress.
    pub fn print(&mut self, text: &str) {
        match self {
            ProgressView::Lines(lines) => {
                lines.terminal.note(&format!(
                    "  | {}",
                    clean_line(text, lines.terminal.stderr_paint())
                ));
                lines.last_output = now();
            }
            ProgressView::Redrawn(redrawn) => drop(
                redrawn
                    .multi_progress
                    .println(format!("  | {}", clean_line(text, redrawn.paint))),
            ),
        }
    }

    /// Prints a message alongside the progress.
    pub fn note(&self, text: &str) {
        match self {
            ProgressView::Lines(lines) => lines
                .terminal
                .note(&format!("{} {text}", clock_time(now()))),
            // Fails only if stderr is closed.
            ProgressView::Redrawn(redrawn) => drop(redrawn.multi_progress.println(text)),
        }
    }
}

/// Renderer for non-terminals, which prints a line for each change, and repeats the status when nothing changes.
pub struct PlainRenderer {
    terminal: Terminal,
    deployments: BTreeMap<DeploymentId, String>,
    replicas: BTreeMap<AllocId, String>,
    last_output: Timestamp,
}

impl PlainRenderer {
    fn new(terminal: Terminal) -> Self {
        PlainRenderer {
            terminal,
            deployments: BTreeMap::new(),
            replicas: BTreeMap::new(),
            last_output: now(),
        }
    }

    fn changes(
        &mut self,
        states: &BTreeMap<DeploymentId, Progress>,
        now: Timestamp,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let time = clock_time(now);
        for (id, progress) in states {
            let headline = headline(&progress.deployment);
            if self.deployments.get(id) != Some(&headline) {
                lines.push(format!("{time} {headline}"));
                self.deployments.insert(*id, headline);
            }
            for replica in progress.visible_replicas() {
                let node = replica
                    .node_name
                    .as_deref()
                    .map(|node| format!(" on {node}"))
                    .unwrap_or_default();
                let code = replica
                    .reason
                    .as_ref()
                    .map_or("", |reason| reason.code.as_str());
                let state = format!("{}{node} {} {code}", stage(replica), replica.restarts);
                if self.replicas.insert(replica.id, state.clone()).as_ref() != Some(&state) {
                    let cause = problem(replica)
                        .map(|cause| format!(": {cause}"))
                        .unwrap_or_default();
                    lines.push(format!(
                        "{time}   {} {}{node}{cause}",
                        replica.name,
                        step(replica)
                    ));
                }
            }
        }
        if lines.is_empty() && now.since(self.last_output).as_duration() >= SILENCE_MAX {
            for progress in states
                .values()
                .filter(|progress| !progress.deployment.is_settled())
            {
                lines.push(format!(
                    "{time} {}",
                    still_waiting(
                        now.since(progress.deployment.created_at),
                        &progress.status_line()
                    )
                ));
            }
        }
        if !lines.is_empty() {
            self.last_output = now;
        }
        lines
    }
}

/// Renderer for terminals, which redraws its lines in place and erases them when dropped.
pub struct TtyRenderer {
    paint: Paint,
    multi_progress: MultiProgress,
    bars: BTreeMap<DeploymentId, ProgressBar>,
    style: ProgressStyle,
}

impl TtyRenderer {
    fn new(terminal: Terminal) -> Self {
        let style =
            ProgressStyle::with_template("{prefix} {wide_msg}").expect("a constant template");
        TtyRenderer {
            paint: terminal.stderr_paint(),
            multi_progress: MultiProgress::new(),
            bars: BTreeMap::new(),
            style,
        }
    }

    fn draw(&mut self, states: &BTreeMap<DeploymentId, Progress>, now: Timestamp) {
        for (id, progress) in states {
            let bar = self.bars.entry(*id).or_insert_with(|| {
                self.multi_progress
                    .add(ProgressBar::new_spinner().with_style(self.style.clone()))
            });
            // Only the prefix is coloured, because the message is cut to the width of the terminal.
            let prefix = elapsed(&progress.deployment, now, self.paint);
            let message = progress.status_line();
            if bar.message() != message {
                bar.set_message(message);
            }
            if bar.prefix() != prefix {
                bar.set_prefix(prefix);
            }
        }
    }
}

impl Drop for TtyRenderer {
    fn drop(&mut self) {
        self.bars.values().for_each(ProgressBar::finish_and_clear);
    }
}

/// Formats the duration of a deployment, coloured by its state. It counts seconds to show that the command is alive.
fn elapsed(deployment: &Deployment, now: Timestamp, paint: Paint) -> String {
    let text = format!(
        "{:>6}",
        whole_seconds(
            deployment
                .ended_at
                .unwrap_or(now)
                .since(deployment.created_at)
        )
        .to_string()
    );
    match deployment.phase {
        DeploymentPhase::Succeeded => paint.good(&text),
        phase if phase.is_forward() => paint.busy(&text),
        _ => paint.bad(&text),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use optimus_common::{Name, NodeId, WorkloadKey};
    use uuid::Uuid;

    fn key() -> WorkloadKey {
        WorkloadKey {
            project: Name::new("shop").unwrap(),
            environment: Name::new("dev").unwrap(),
            workload: Name::new("web").unwrap(),
        }
    }

    fn deployment(phase: DeploymentPhase, ready: u32) -> Deployment {
        Deployment {
            id: DeploymentId(Uuid::from_u128(1)),
            key: key(),
            release: 2,
            from_release: Some(1),
            phase,
            ready,
            wanted: 2,
            created_at: Timestamp(1_000),
            ended_at: None,
            deadline_at: None,
            reason: None,
            trigger: "deploy".into(),
            since: None,
            strategy: "rolling".into(),
            weight: None,
            steps: vec![],
            paused: false,
            release_step: None,
            build: None,
            asked_by: None,
            change: None,
            approved_by: None,
            promoted_from: None,
            commit: None,
            traffic: None,
            way: vec![],
            also_rolled_back: vec![],
            not_rolled_back: vec![],
            promoted: true,
        }
    }

    fn allocation(index: u32, release: u64, phase: Phase, ready: bool) -> Allocation {
        Allocation {
            run: None,
            database_role: None,
            id: AllocId(Uuid::from_u128(
                u128::from(index) + 10 * u128::from(release),
            )),
            key: key(),
            name: format!("web-{index}"),
            index,
            release,
            node: Some(NodeId(Uuid::from_u128(9))),
            node_name: Some("host-1".into()),
            desired_run: true,
            phase,
            ready,
            current: true,
            restarts: 0,
            pid: None,
            ports: BTreeMap::new(),
            endpoint: None,
            created_at: Timestamp(2_000),
            started_at: None,
            reason: None,
            last_exit: None,
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            devices: vec![],
            volumes: vec![],
        }
    }

    #[test]
    fn summary_does_not_call_a_workload_deployed_that_was_rolled_back() {
        let mut job = deployment(DeploymentPhase::Succeeded, 0);
        job.key.workload = Name::new("migrate").unwrap();
        let web = Deployment {
            also_rolled_back: vec!["migrate".into()],
            ..deployment(DeploymentPhase::RolledBack, 2)
        };
        let lines = summary::summary_lines(&[job, web], &[], &[], Paint(false));
        assert!(
            lines[0].ends_with("migrate release 2: rolled back with web"),
            "{lines:?}"
        );
        assert!(!lines[0].contains("deployed"), "{lines:?}");
    }

    #[test]
    fn status_line_names_the_new_replica_that_is_not_ready() {
        let progress = Progress {
            deployment: deployment(DeploymentPhase::Starting, 1),
            replicas: vec![
                allocation(1, 2, Phase::Starting, false),
                allocation(0, 2, Phase::Running, true),
                allocation(1, 1, Phase::Running, true),
            ],
        };
        assert_eq!(
            progress.status_line(),
            "shop/dev/web release 2: 1/2 ready; web-1: starting"
        );
        assert_eq!(
            elapsed(&progress.deployment, Timestamp(5_400), Paint(false)),
            "    4s"
        );
    }

    #[test]
    fn status_line_names_an_old_replica_that_is_slow_to_stop() {
        let old = Allocation {
            desired_run: false,
            ..allocation(0, 1, Phase::Stopping, false)
        };
        let progress = Progress {
            deployment: deployment(DeploymentPhase::Health, 2),
            replicas: vec![allocation(0, 2, Phase::Running, true), old],
        };
        assert_eq!(
            progress.status_line(),
            "shop/dev/web release 2: 2/2 ready; web-0: release 1 is stopping"
        );
    }

    #[test]
    fn status_line_prefers_a_replica_with_a_problem() {
        let mut replicas: Vec<Allocation> = (0..30)
            .map(|index| allocation(index, 2, Phase::Starting, false))
            .collect();
        replicas[29].reason = Some(
            (&optimus_common::Reason::CommandNotFound {
                command: "pyhton".into(),
            })
                .into(),
        );
        let line = Progress {
            deployment: deployment(DeploymentPhase::Starting, 0),
            replicas,
        }
        .status_line();
        assert!(
            line.contains("; web-29: ") && line.contains("pyhton"),
            "{line}"
        );
    }

    #[test]
    fn plain_output_repeats_the_status_after_a_silence() {
        let mut plain = PlainRenderer::new(Terminal::detect(
            crate::ui::output::ColorChoice::Never,
            false,
        ));
        let progress = Progress {
            deployment: deployment(DeploymentPhase::Starting, 0),
            replicas: vec![allocation(0, 2, Phase::Starting, false)],
        };
        let states = BTreeMap::from([(progress.deployment.id, progress)]);
        plain.changes(&states, Timestamp(1_000));
        assert!(plain.changes(&states, Timestamp(8_000)).is_empty());
        let lines = plain.changes(&states, Timestamp(10_000));
        assert!(
            lines[0].ends_with(
                "still waiting (9s): shop/dev/web release 2: 0/2 ready; web-0: starting"
            ),
            "{lines:?}"
        );
        assert!(plain.changes(&states, Timestamp(11_000)).is_empty());
        assert_eq!(plain.changes(&states, Timestamp(19_000)).len(), 1);
    }

    #[test]
    fn plain_lines_appear_once_for_each_change() {
        let mut plain = PlainRenderer::new(Terminal::detect(
            crate::ui::output::ColorChoice::Never,
            false,
        ));
        let id = DeploymentId(Uuid::from_u128(1));
        let mut states = BTreeMap::from([(
            id,
            Progress {
                deployment: deployment(DeploymentPhase::Starting, 0),
                replicas: vec![allocation(0, 2, Phase::Starting, false)],
            },
        )]);
        assert_eq!(plain.changes(&states, Timestamp(0)).len(), 2);
        assert!(plain.changes(&states, Timestamp(1)).is_empty());
        if let Some(progress) = states.get_mut(&id) {
            progress.replicas[0].phase = Phase::Running;
            progress.replicas[0].ready = true;
        }
        let lines = plain.changes(&states, Timestamp(2));
        assert!(
            lines.len() == 1 && lines[0].ends_with("web-0 ready on host-1"),
            "{lines:?}"
        );
    }

    #[test]
    fn check_that_fails_during_a_start_does_not_look_like_an_error() {
        for (probe, port, listening, expected) in [
            (
                "connect to 127.0.0.1:80",
                Some(80),
                vec![],
                "waiting for it to listen on port 80",
            ),
            (
                "connect to 127.0.0.1:80",
                Some(80),
                vec![3000],
                "waiting for it to listen on port 80; it listens on 3000",
            ),
            (
                "command /bin/sh -c exec database",
                None,
                vec![],
                "waiting for its health check",
            ),
        ] {
            let reason = Reason::NotReady {
                probe: probe.into(),
                last: "connection refused".into(),
                listening,
                port,
            };
            let replica = Allocation {
                reason: Some((&reason).into()),
                ..allocation(0, 2, Phase::Running, false)
            };
            assert_eq!(problem(&replica).unwrap(), expected);
        }
    }
}
