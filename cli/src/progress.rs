//! Displays the progress of deployments: one redrawn line per replica on a terminal, otherwise a timestamped line for
//! each change.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use optimus_common::api::v1::{Allocation, Deployment, DeploymentPhase};
use optimus_common::protocol::{Phase, RELEASE_SLOT};
use optimus_common::time::Timestamp;
use optimus_common::{AllocId, DeploymentId};

use crate::error::escape_control;
use crate::output::{Paint, Terminal, clock_time, format_age};

/// Maximum number of replicas shown per deployment on a terminal. Replicas that are not ready come first.
const REPLICAS_SHOWN_MAX: usize = 12;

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
        self.replicas.iter().filter(|replica| replica.release == self.deployment.release)
    }

    /// Returns the replicas to display: those of the new release, or of the rollback target.
    fn visible_replicas(&self) -> Vec<&Allocation> {
        let release = match (self.deployment.phase, self.deployment.from_release) {
            (DeploymentPhase::RollingBack | DeploymentPhase::RolledBack, Some(from)) => from,
            _ => self.deployment.release,
        };
        let mut shown: Vec<&Allocation> =
            self.replicas.iter().filter(|replica| replica.release == release && replica.desired_run).collect();
        shown.sort_by_key(|replica| (replica.index, replica.created_at));
        shown
    }
}

/// Returns a one-word status of a replica.
pub fn stage(replica: &Allocation) -> &'static str {
    match replica.phase {
        _ if !replica.current => "unknown",
        Phase::Pending if replica.node.is_none() => "unplaced",
        Phase::Pending => "placed",
        Phase::Starting => "starting",
        Phase::Running if replica.index == RELEASE_SLOT => "running",
        Phase::Running if replica.ready => "ready",
        Phase::Running => "checking",
        Phase::Backoff => "restarting",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "failed",
    }
}

/// Returns the status of a replica, padded to `width` and coloured by its meaning.
pub fn colored_stage(replica: &Allocation, paint: Paint, width: usize) -> String {
    let text = format!("{:<width$}", stage(replica));
    match stage(replica) {
        "ready" => paint.good(&text),
        "failed" | "restarting" | "unknown" => paint.bad(&text),
        "stopped" => paint.dim(&text),
        _ => paint.busy(&text),
    }
}

/// Returns why a replica is not ready, if the reason indicates a problem.
fn problem(replica: &Allocation) -> Option<String> {
    let reason = replica.reason.as_ref().filter(|_| !replica.ready)?;
    (!reason.detail.is_benign()).then(|| escape_control(&reason.message))
}

/// Formats the status line of a deployment.
pub fn headline(deployment: &Deployment) -> String {
    let Deployment { key, release, ready, wanted, phase, from_release, reason, weight, .. } = deployment;
    let doing = match phase {
        DeploymentPhase::Succeeded if *wanted == 0 => "succeeded".to_owned(),
        DeploymentPhase::Succeeded => format!("succeeded, {ready}/{wanted} ready"),
        DeploymentPhase::Failed => "failed".to_owned(),
        DeploymentPhase::RollingBack => match from_release {
            Some(from) => format!("failed, going back to release {from}"),
            None => "failed, going back".to_owned(),
        },
        DeploymentPhase::RolledBack => match from_release {
            Some(from) => format!("rolled back to release {from}"),
            None => "rolled back".to_owned(),
        },
        DeploymentPhase::Superseded => "superseded by a newer deployment".to_owned(),
        DeploymentPhase::Cancelled => "cancelled".to_owned(),
        DeploymentPhase::Building => reason.as_ref().map_or_else(|| "building".to_owned(), |reason| escape_control(&reason.message)),
        forward => {
            // A job has no replicas. While placing, starting and checking, the replica lines already show the phase.
            let status = match forward {
                _ if *wanted == 0 => forward.as_str().to_owned(),
                DeploymentPhase::Placing | DeploymentPhase::Starting | DeploymentPhase::Health => format!("{ready}/{wanted} ready"),
                other => format!("{}, {ready}/{wanted} ready", other.as_str()),
            };
            let share = weight.map(|weight| format!(", {weight} % of the traffic")).unwrap_or_default();
            let waits = reason.as_ref().map(|reason| format!(", waiting: {}", escape_control(&reason.message))).unwrap_or_default();
            format!("{status}{share}{waits}")
        }
    };
    format!("{key} release {release}: {doing}")
}

/// Formats the status line of a replica.
fn replica_line(replica: &Allocation, now: Timestamp, paint: Paint) -> String {
    let node = replica.node_name.as_deref().map(|node| format!("  on {node}")).unwrap_or_default();
    let restarts = if replica.restarts > 0 { format!("  restarts {}", replica.restarts) } else { String::new() };
    let why = problem(replica).map(|why| format!("  {}", paint.dim(&why))).unwrap_or_default();
    format!(
        "  {:<12} {} {:>4}{node}{restarts}{why}",
        replica.name,
        colored_stage(replica, paint, 10),
        format_age(now.since(replica.created_at))
    )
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

    pub fn show(&mut self, all: &BTreeMap<DeploymentId, Progress>, now: Timestamp) {
        match self {
            ProgressView::Lines(lines) => {
                for line in lines.changes(all, now) {
                    lines.terminal.note(&line);
                }
            }
            ProgressView::Redrawn(redrawn) => redrawn.draw(all, now),
        }
    }

    /// Prints a line of external output, such as a build log, above the progress.
    pub fn print(&self, text: &str) {
        match self {
            ProgressView::Lines(lines) => lines.terminal.note(&format!("  | {text}")),
            ProgressView::Redrawn(redrawn) => drop(redrawn.all.println(format!("  | {text}"))),
        }
    }

    /// Prints a message alongside the progress.
    pub fn note(&self, text: &str) {
        match self {
            ProgressView::Lines(lines) => lines.terminal.note(&format!("{} {text}", clock_time(crate::output::now()))),
            // Fails only if stderr is closed.
            ProgressView::Redrawn(redrawn) => drop(redrawn.all.println(text)),
        }
    }
}

/// Renderer for non-terminals, which prints a line for each change.
pub struct PlainRenderer {
    terminal: Terminal,
    deployments: BTreeMap<DeploymentId, String>,
    replicas: BTreeMap<AllocId, String>,
}

impl PlainRenderer {
    fn new(terminal: Terminal) -> Self {
        PlainRenderer { terminal, deployments: BTreeMap::new(), replicas: BTreeMap::new() }
    }

    fn changes(&mut self, all: &BTreeMap<DeploymentId, Progress>, now: Timestamp) -> Vec<String> {
        let mut lines = Vec::new();
        let time = clock_time(now);
        for (id, progress) in all {
            let headline = headline(&progress.deployment);
            if self.deployments.get(id) != Some(&headline) {
                lines.push(format!("{time} {headline}"));
                self.deployments.insert(*id, headline);
            }
            for replica in progress.visible_replicas() {
                let node = replica.node_name.as_deref().map(|node| format!(" on {node}")).unwrap_or_default();
                let code = replica.reason.as_ref().map_or("", |reason| reason.code.as_str());
                let state = format!("{}{node} {} {code}", stage(replica), replica.restarts);
                if self.replicas.insert(replica.id, state.clone()).as_ref() != Some(&state) {
                    let why = problem(replica).map(|why| format!(": {why}")).unwrap_or_default();
                    lines.push(format!("{time}   {} {}{node}{why}", replica.name, stage(replica)));
                }
            }
        }
        lines
    }
}

/// Renderer for terminals, which redraws its lines in place.
pub struct TtyRenderer {
    paint: Paint,
    all: MultiProgress,
    bars: Vec<ProgressBar>,
    style: ProgressStyle,
}

impl TtyRenderer {
    fn new(terminal: Terminal) -> Self {
        let style = ProgressStyle::with_template("{wide_msg}").expect("a constant template");
        TtyRenderer { paint: terminal.stderr_paint(), all: MultiProgress::new(), bars: Vec::new(), style }
    }

    fn draw(&mut self, all: &BTreeMap<DeploymentId, Progress>, now: Timestamp) {
        let lines: Vec<String> = all.values().flat_map(|progress| render_lines(progress, now, self.paint)).collect();
        while self.bars.len() > lines.len() {
            if let Some(bar) = self.bars.pop() {
                bar.finish_and_clear();
                self.all.remove(&bar);
            }
        }
        while self.bars.len() < lines.len() {
            let bar = self.all.add(ProgressBar::new_spinner().with_style(self.style.clone()));
            bar.enable_steady_tick(Duration::from_secs(1));
            self.bars.push(bar);
        }
        for (bar, line) in self.bars.iter().zip(lines) {
            bar.set_message(line);
        }
    }
}

impl Drop for TtyRenderer {
    fn drop(&mut self) {
        for bar in &self.bars {
            bar.abandon(); // leave the final state on the screen
        }
    }
}

/// Returns the lines to draw for one deployment.
fn render_lines(progress: &Progress, now: Timestamp, paint: Paint) -> Vec<String> {
    let deployment = &progress.deployment;
    let time = format_age(deployment.ended_at.unwrap_or(now).since(deployment.created_at));
    let mut lines = vec![format!("{}  {}", paint.bold(&headline(deployment)), paint.dim(&time))];
    let mut shown = progress.visible_replicas();
    let hidden = shown.len().saturating_sub(REPLICAS_SHOWN_MAX);
    if hidden > 0 {
        shown.sort_by_key(|replica| (replica.ready, replica.index));
        shown.truncate(REPLICAS_SHOWN_MAX);
    }
    lines.extend(shown.into_iter().map(|replica| replica_line(replica, now, paint)));
    if hidden > 0 {
        lines.push(format!("  and {hidden} more"));
    }
    lines
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use optimus_common::{Name, NodeId, WorkloadKey};
    use uuid::Uuid;

    fn key() -> WorkloadKey {
        WorkloadKey { project: Name::new("shop").unwrap(), environment: Name::new("dev").unwrap(), workload: Name::new("web").unwrap() }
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
            approved_by: None,
            promoted_from: None,
            traffic: None,
            way: vec![],
            promoted: true,
        }
    }

    fn allocation(index: u32, release: u64, phase: Phase, ready: bool) -> Allocation {
        Allocation {
            id: AllocId(Uuid::from_u128(u128::from(index) + 10 * u128::from(release))),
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
    fn screen_has_a_line_for_each_new_replica() {
        let progress = Progress {
            deployment: deployment(DeploymentPhase::Starting, 1),
            replicas: vec![
                allocation(1, 2, Phase::Starting, false),
                allocation(0, 2, Phase::Running, true),
                allocation(1, 1, Phase::Running, true),
            ],
        };
        assert_eq!(
            render_lines(&progress, Timestamp(5_000), Paint(false)),
            [
                "shop/dev/web release 2: 1/2 ready  4s",
                "  web-0        ready        3s  on host-1",
                "  web-1        starting     3s  on host-1",
            ]
        );
    }

    #[test]
    fn large_deployment_shows_unready_replicas_first() {
        let mut copies: Vec<Allocation> = (0..30).map(|index| allocation(index, 2, Phase::Running, true)).collect();
        copies[29].ready = false;
        let lines = render_lines(
            &Progress { deployment: deployment(DeploymentPhase::Starting, 1), replicas: copies },
            Timestamp(5_000),
            Paint(false),
        );
        assert_eq!(lines.len(), 1 + REPLICAS_SHOWN_MAX + 1);
        assert!(lines[1].contains("web-29") && lines[1].contains("checking"), "{lines:?}");
        assert_eq!(lines.last().unwrap(), "  and 18 more");
    }

    #[test]
    fn plain_lines_appear_once_for_each_change() {
        let mut plain = PlainRenderer::new(Terminal::detect(crate::output::ColorChoice::Never, false));
        let id = DeploymentId(Uuid::from_u128(1));
        let mut all = BTreeMap::from([(
            id,
            Progress { deployment: deployment(DeploymentPhase::Starting, 0), replicas: vec![allocation(0, 2, Phase::Starting, false)] },
        )]);
        assert_eq!(plain.changes(&all, Timestamp(0)).len(), 2);
        assert!(plain.changes(&all, Timestamp(1)).is_empty());
        if let Some(progress) = all.get_mut(&id) {
            progress.replicas[0].phase = Phase::Running;
            progress.replicas[0].ready = true;
        }
        let lines = plain.changes(&all, Timestamp(2));
        assert!(lines.len() == 1 && lines[0].ends_with("web-0 ready on host-1"), "{lines:?}");
    }
}
