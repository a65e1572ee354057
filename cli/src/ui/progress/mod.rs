//! Displays the progress of deployments: one redrawn line per workload on a terminal, otherwise a timestamped line for
//! each change.

pub mod heartbeat;
pub mod summary;

use std::collections::BTreeMap;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use optimus_api_types::v1::{Allocation, Deployment, DeploymentPhase, ReasonView};
use optimus_common::protocol::{ONE_OFF_SLOT, Phase, RELEASE_SLOT};
use optimus_common::time::Timestamp;
use optimus_common::{AllocId, BuildId, DeploymentId, Reason};

use self::heartbeat::{SILENCE_MAX, still_waiting, whole_seconds};
use super::deploy_cause::{closest_node, workload_list};
use super::output::{Paint, Terminal, clock_time, now};
use super::remote_text::{clean_line, escaped_line, reason_text};

/// The last observed state of a deployment and its replicas.
#[derive(Debug, Clone)]
pub struct Progress {
    pub deployment: Deployment,
    /// Replicas of the new release, and the remaining replicas of the old one.
    pub replicas: Vec<Allocation>,
    /// Whether the log of the deployment's build has been printed.
    pub shows_build_log: bool,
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
        format!("{}: {}", subject(&[&self.deployment]), self.status())
    }

    fn status(&self) -> String {
        let headline = phase_text(&self.deployment);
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
        // Capacity is often only waiting for a replica to stop, and a failed deployment reports the lack in full.
        Reason::NoNodeFits { need: None, .. } => match closest_node(&reason.detail) {
            Some(closest) => escaped_line(&format!("waiting for a node: {}", closest.reason)),
            None => "waiting for a node".to_owned(),
        },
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
    format!("{}: {}", subject(&[deployment]), phase_text(deployment))
}

/// Names deployments of one environment: `shop/dev/web release 2`, or `shop/dev/web and worker`.
fn subject(deployments: &[&Deployment]) -> String {
    match deployments {
        [only] => format!("{} release {}", only.key, only.release),
        _ => workload_list(deployments.iter().map(|deployment| &deployment.key)),
    }
}

/// Returns one line for each distinct text in an environment, with the deployments that share it.
fn merge<'a>(
    rows: impl IntoIterator<Item = (&'a Deployment, String)>,
) -> Vec<(Vec<&'a Deployment>, String)> {
    let mut merged: Vec<(Vec<&Deployment>, String)> = Vec::new();
    for (deployment, text) in rows {
        let is_same = |(others, known): &&mut (Vec<&Deployment>, String)| {
            let (other, key) = (&others[0].key, &deployment.key);
            *known == text
                && (&other.project, &other.environment) == (&key.project, &key.environment)
        };
        match merged.iter_mut().find(is_same) {
            Some((others, _)) => others.push(deployment),
            None => merged.push((vec![deployment], text)),
        }
    }
    merged
}

/// Returns the build that a deployment is waiting for, or that has failed it.
fn deciding_build(deployment: &Deployment) -> Option<BuildId> {
    let reason = deployment.reason.as_ref().map(|reason| &reason.detail);
    let is_deciding = (deployment.phase == DeploymentPhase::Building
        && !matches!(
            reason,
            Some(Reason::Rehearsing { .. } | Reason::BackingUp { .. })
        ))
        || matches!(reason, Some(Reason::BuildFailed { .. }));
    deployment.build.filter(|_| is_deciding)
}

/// Returns each deployment with a text about it. Deployments that share a build report its steps at slightly different
/// times, so the first speaks for all of them.
fn with_texts(
    states: &BTreeMap<DeploymentId, Progress>,
    text: impl Fn(&Progress) -> String,
) -> impl Iterator<Item = (&Deployment, String)> {
    states.values().map(move |progress| {
        let build = deciding_build(&progress.deployment);
        let shares_build =
            |other: &&Progress| build.is_some() && deciding_build(&other.deployment) == build;
        let speaker = states.values().find(shares_build).unwrap_or(progress);
        (&progress.deployment, text(speaker))
    })
}

fn phase_text(deployment: &Deployment) -> String {
    let Deployment {
        ready,
        desired: wanted,
        phase,
        from_release,
        reason,
        weight,
        ..
    } = deployment;
    match phase {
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
    }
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
        let mut changed = Vec::new();
        for (deployment, text) in with_texts(states, |progress| phase_text(&progress.deployment)) {
            if self.deployments.get(&deployment.id) != Some(&text) {
                self.deployments.insert(deployment.id, text.clone());
                changed.push((deployment, text));
            }
        }
        for (deployments, text) in merge(changed) {
            lines.push(format!("{time} {}: {text}", subject(&deployments)));
        }
        for progress in states.values() {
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
            let waiting = with_texts(states, Progress::status)
                .filter(|(deployment, _)| !deployment.is_settled());
            for (deployments, text) in merge(waiting) {
                let waited = now.since(deployments[0].created_at);
                let status = format!("{}: {text}", subject(&deployments));
                lines.push(format!("{time} {}", still_waiting(waited, &status)));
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
    bars: Vec<ProgressBar>,
    style: ProgressStyle,
}

impl TtyRenderer {
    fn new(terminal: Terminal) -> Self {
        let style =
            ProgressStyle::with_template("{prefix} {wide_msg}").expect("a constant template");
        TtyRenderer {
            paint: terminal.stderr_paint(),
            multi_progress: MultiProgress::new(),
            bars: Vec::new(),
            style,
        }
    }

    fn draw(&mut self, states: &BTreeMap<DeploymentId, Progress>, now: Timestamp) {
        let lines = merge(with_texts(states, Progress::status));
        for bar in self.bars.drain(lines.len().min(self.bars.len())..) {
            bar.finish_and_clear();
            self.multi_progress.remove(&bar);
        }
        while self.bars.len() < lines.len() {
            let bar = ProgressBar::new_spinner().with_style(self.style.clone());
            self.bars.push(self.multi_progress.add(bar));
        }
        for (bar, (deployments, text)) in self.bars.iter().zip(lines) {
            // Only the prefix is coloured, because the message is cut to the width of the terminal.
            let prefix = elapsed(deployments[0], now, self.paint);
            let message = format!("{}: {text}", subject(&deployments));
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
        self.bars.iter().for_each(ProgressBar::finish_and_clear);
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
            desired: 2,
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
            triggered_by: None,
            change: None,
            approved_by: None,
            promoted_from: None,
            commit: None,
            traffic: None,
            way: vec![],
            also_rolled_back: vec![],
            not_rolled_back: vec![],
            rehearsal: None,
            promoted: true,
            first_visit: None,
            hazards: vec![],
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
            shows_build_log: false,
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
            shows_build_log: false,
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
            shows_build_log: false,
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
            shows_build_log: false,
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
                shows_build_log: false,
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
    fn workloads_that_share_a_build_share_its_lines() {
        let terminal = Terminal::detect(crate::ui::output::ColorChoice::Never, false);
        let mut plain = PlainRenderer::new(terminal);
        let mut states = BTreeMap::new();
        for (id, name) in [(1, "web"), (2, "worker")] {
            let mut deployment = deployment(DeploymentPhase::Building, 0);
            deployment.id = DeploymentId(Uuid::from_u128(id));
            deployment.key.workload = Name::new(name).unwrap();
            deployment.build = Some(BuildId(Uuid::from_u128(7)));
            let progress = Progress {
                deployment,
                replicas: vec![],
                shows_build_log: false,
            };
            states.insert(progress.deployment.id, progress);
        }
        let mut lines = plain.changes(&states, Timestamp(0));
        let step = Reason::Building {
            node: Some("host-1".into()),
            step: 1,
            total: 2,
            command: "make".into(),
        };
        for id in [1, 2] {
            let progress = states.get_mut(&DeploymentId(Uuid::from_u128(id))).unwrap();
            progress.deployment.reason = Some((&step).into());
            lines.extend(plain.changes(&states, Timestamp(1)));
        }
        let texts: Vec<&str> = lines.iter().map(|line| &line[9..]).collect();
        assert_eq!(
            texts,
            [
                "shop/dev/web and worker: building",
                "shop/dev/web and worker: building on host-1: step 1 of 2: make"
            ]
        );
    }

    #[test]
    fn wait_for_a_node_does_not_look_like_an_error() {
        use optimus_common::reason::{InfeasibleNode, InfeasibleReason};
        let reason = Reason::NoNodeFits {
            nodes: vec![InfeasibleNode {
                node: "host-1".into(),
                reason: InfeasibleReason::PortReserved { port: 80 },
            }],
            counts: vec![],
            need: None,
        };
        assert_eq!(
            wait_text(&(&reason).into()),
            "waiting for a node: port 80 is reserved by another replica"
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
