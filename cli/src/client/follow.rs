//! Follows deployments to completion. Deployments are long-polled; their replicas are polled
//! at a short interval.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use optimus_api_types::v1::{
    Allocation, Build, BuildPhase, Deployment, DeploymentPhase, LogRecord, Page,
};
use optimus_common::reason::{Reason, code};
use optimus_common::{BuildId, DeploymentId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Client, Session, target};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::short_id;
use crate::ui::output::now;
use crate::ui::progress::{Progress, ProgressView, headline};

/// Interval between polls of the replicas, and of a deployment whose server does not hold long polls.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Time the server may be unreachable (during a restart or leader change) before following fails.
pub const UNREACHABLE_MAX: Duration = Duration::from_secs(60);
/// Capacity of the channel from the watchers to the view.
const UPDATES_MAX: usize = 64;

/// Decides whether to stop following a deployment.
type HasEnded = fn(&Deployment) -> bool;

enum Update {
    Deployment(Box<Deployment>),
    Replicas(DeploymentId, Vec<Allocation>),
    /// A line of output from a build that a deployment is waiting for.
    BuildOutput(BuildId, String),
    /// The server is temporarily unreachable.
    Unreachable(String),
    Failed(Failure),
}

/// Follows all `deployments` until they have ended, `timeout` expires, or the user presses Ctrl-C.
///
/// # Errors
/// Exit code 7 on timeout, 130 on Ctrl-C, and 8 if the server stays unreachable. The deployments continue in each case.
pub async fn until_finished(
    session: &Session,
    deployments: Vec<Deployment>,
    index: u64,
    timeout: Option<Duration>,
) -> Result<BTreeMap<DeploymentId, Progress>, Failure> {
    let (states, result) = follow(session, deployments, index, timeout).await;
    // The live lines have been erased, so print the last state in their place.
    if session.terminal.stderr_tty {
        states
            .values()
            .for_each(|progress| session.terminal.note(&headline(&progress.deployment)));
    }
    print_rehearsals(session, &states);
    result.map(|()| states)
}

/// Prints the report of each deployment that was rehearsed.
pub fn print_rehearsals(session: &Session, states: &BTreeMap<DeploymentId, Progress>) {
    (states.values())
        .flat_map(|progress| crate::ui::rehearsal::report_lines(&progress.deployment))
        .for_each(|line| session.terminal.note(&line));
}

/// Like [`until_finished`], but also returns the last known states if following stops early, and leaves reporting them
/// to the caller.
pub async fn follow(
    session: &Session,
    deployments: Vec<Deployment>,
    index: u64,
    timeout: Option<Duration>,
) -> (BTreeMap<DeploymentId, Progress>, Result<(), Failure>) {
    let mut view = ProgressView::new(session.terminal);
    let (sender, mut updates) = mpsc::channel(UPDATES_MAX);
    // Dropping the set on return stops the watchers.
    let mut watchers = JoinSet::new();
    let mut states = BTreeMap::new();
    let mut builds = BTreeSet::new();
    let has_ended: HasEnded = if session.until_live {
        |deployment| deployment.phase.is_final()
    } else {
        Deployment::is_settled
    };
    for deployment in deployments {
        let stops_if_held = !session.until_live && deployment.phase == DeploymentPhase::Held;
        if let Some(build) = deployment
            .build
            .filter(|build| !deployment.phase.is_final() && builds.insert(*build))
        {
            watchers.spawn(watch_build(
                session.client.clone(),
                build,
                stops_if_held,
                sender.clone(),
            ));
        }
        if !has_ended(&deployment) || awaited_build(&deployment).is_some() {
            watchers.spawn(watch(
                session.client.clone(),
                deployment.clone(),
                index,
                has_ended,
                sender.clone(),
            ));
        }
        states.insert(
            deployment.id,
            Progress {
                deployment,
                replicas: Vec::new(),
                shows_build_log: false,
            },
        );
    }
    drop(sender);
    view.show(&states, now());
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    let result = loop {
        tokio::select! {
            // Biased, so that Ctrl-C is handled before the first replica is shown and a flood of updates cannot starve
            // the timeout.
            biased;
            interrupted = &mut interrupt => {
                drop(view);
                if interrupted.is_ok() {
                    session.terminal.note(&format!("detached; the deployment continues\n  hint: {}", resume_hint(&states)));
                }
                break Err(Failure::quiet(Exit::Interrupted));
            }
            () = sleep_until(deadline) => {
                drop(view);
                let limit = timeout.unwrap_or_default().as_secs();
                let failure = Failure::new(Exit::TimedOut, format!("timed out after {limit}s; the deployment continues"));
                break Err(failure.because(unfinished(&states)).hint(timeout_hint(&states)));
            }
            update = updates.recv() => match update {
                None => break Ok(()),
                Some(Update::Deployment(deployment)) => {
                    if let Some(progress) = states.get_mut(&deployment.id) {
                        if is_overdue(&deployment) && !is_overdue(&progress.deployment) {
                            let key = &deployment.key;
                            view.note(&format!("{key} has passed its deadline, and is left running because it may be migrating its data; `optimus abort {key}` stops it"));
                        }
                        progress.deployment = *deployment;
                    }
                }
                Some(Update::Replicas(id, replicas)) => {
                    if let Some(progress) = states.get_mut(&id) {
                        progress.replicas = keep_failed(std::mem::take(&mut progress.replicas), replicas);
                    }
                }
                Some(Update::BuildOutput(build, line)) => {
                    for progress in states.values_mut() {
                        progress.shows_build_log |= progress.deployment.build == Some(build);
                    }
                    view.print(&line);
                }
                Some(Update::Unreachable(cause)) => view.note(&format!("cannot reach the server, retrying: {}", escape_control(&cause))),
                Some(Update::Failed(failure)) => {
                    break Err(Failure { hint: Some(resume_hint(&states)), ..failure });
                }
            },
            _ = tick.tick() => {}
        }
        view.show(&states, now());
    };
    (states, result)
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns a hint with the command that resumes following.
fn resume_hint(states: &BTreeMap<DeploymentId, Progress>) -> String {
    let ids: Vec<String> = states
        .values()
        .filter(|progress| !progress.deployment.phase.is_final())
        .map(|progress| short_id(progress.deployment.id))
        .collect();
    format!(
        "resume following with `optimus deploy --resume {}`",
        ids.join(",")
    )
}

/// Returns whether a deployment continues after its deadline.
fn is_overdue(deployment: &Deployment) -> bool {
    let reason = deployment.reason.as_ref().map(|reason| &reason.detail);
    deployment.phase.is_forward() && matches!(reason, Some(Reason::DeadlinePassed { .. }))
}

/// Returns the commands that follow and abort the deployments. It names an overdue one first, because the others may be waiting for it.
fn timeout_hint(states: &BTreeMap<DeploymentId, Progress>) -> String {
    let running = states
        .values()
        .map(|progress| &progress.deployment)
        .filter(|deployment| deployment.phase.is_forward());
    match running.max_by_key(|deployment| (is_overdue(deployment), deployment.phase)) {
        Some(deployment) => format!(
            "{}, or cancel with `optimus abort {}`",
            resume_hint(states),
            deployment.key
        ),
        None => resume_hint(states),
    }
}

fn unfinished(states: &BTreeMap<DeploymentId, Progress>) -> String {
    let headlines: Vec<String> = states
        .values()
        .filter(|progress| !progress.deployment.phase.is_final())
        .map(Progress::status_line)
        .collect();
    headlines.join("; ")
}

/// Returns the new replica list plus the failed replicas that have dropped out of it, since they may explain a failure.
fn keep_failed(old: Vec<Allocation>, mut new: Vec<Allocation>) -> Vec<Allocation> {
    for replica in old {
        if let Some(current) = new.iter_mut().find(|other| other.id == replica.id) {
            // The attempt that a rollback stops, or one that has just started, is not the attempt that failed.
            let has_crash_lines = replica.last_exit.is_some() && !replica.last_lines.is_empty();
            if has_crash_lines && (!current.desired_run || current.last_lines.is_empty()) {
                current.last_lines = replica.last_lines;
            }
        } else if replica.reason.is_some() && !replica.ready {
            new.push(Allocation {
                desired_run: false,
                ..replica
            });
        }
    }
    new
}

/// Sends updates for one deployment until it has ended.
async fn watch(
    client: Client,
    deployment: Deployment,
    index: u64,
    has_ended: HasEnded,
    updates: mpsc::Sender<Update>,
) {
    let replicas_path = format!("{}/allocations", target::path(&deployment.key));
    let id = deployment.id;
    let poll_replicas = async {
        loop {
            let _ = send_replicas(&client, &replicas_path, id, &updates).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let settled = tokio::select! {
        settled = watch_with_build(&client, deployment, index, has_ended, &updates) => settled,
        () = poll_replicas => None,
    };
    if let Some(deployment) = settled {
        // Send the replicas first, so that they are reported as ready before the deployment is reported as succeeded.
        let _ = send_replicas(&client, &replicas_path, id, &updates).await;
        let _ = updates.send(Update::Deployment(Box::new(deployment))).await;
    }
}

/// Returns the build of a held deployment, which runs without waiting for the approval.
fn awaited_build(deployment: &Deployment) -> Option<BuildId> {
    deployment.build.filter(|_| deployment.is_held())
}

/// Returns whether a build cannot start, as one that uses secrets cannot until its deployment is approved.
fn is_blocked(build: &Build) -> bool {
    let reason = build.reason.as_ref().map(|reason| &reason.detail);
    build.phase == BuildPhase::Waiting && matches!(reason, Some(Reason::Missing { .. }))
}

/// Like [`watch_deployment`], but a held deployment has not settled while its build can still fail it.
async fn watch_with_build(
    client: &Client,
    mut deployment: Deployment,
    index: u64,
    has_ended: HasEnded,
    updates: &mpsc::Sender<Update>,
) -> Option<Deployment> {
    let id = deployment.id;
    if !has_ended(&deployment) {
        deployment = watch_deployment(client, id, index, has_ended, updates).await?;
    }
    let Some(build) = awaited_build(&deployment) else {
        return Some(deployment);
    };
    let path = format!("/v1/builds/{build}");
    let mut seen = 0;
    while let Ok(response) = client
        .long_poll::<Build>(&path, seen, "cannot follow the build")
        .await
    {
        seen = response.index.unwrap_or(seen);
        match response.value.phase {
            BuildPhase::Failed | BuildPhase::Cancelled => {
                let is_final: HasEnded = |deployment| deployment.phase.is_final();
                return watch_deployment(client, id, index, is_final, updates).await;
            }
            // The deployment may have been approved during the build.
            BuildPhase::Succeeded => {
                return watch_deployment(client, id, 0, has_ended, updates).await;
            }
            _ if is_blocked(&response.value) => break,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Some(deployment)
}

/// Forwards the whole output of a build. The deployment reports whether the build succeeded.
async fn watch_build(
    client: Client,
    id: BuildId,
    stops_if_held: bool,
    updates: mpsc::Sender<Update>,
) {
    let path = format!("/v1/builds/{id}");
    let mut index = 0;
    let mut shown = 0;
    loop {
        let build = match client
            .long_poll::<Build>(&path, index, "cannot follow the build")
            .await
        {
            Ok(response) => {
                index = response.index.unwrap_or(index);
                response.value
            }
            Err(failure) if failure.exit != Exit::Unreachable => return,
            Err(_) => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        if build.node.is_some()
            && let Ok(mut lines) = client
                .stream(
                    &format!("{path}/logs"),
                    &[("follow", "true".into())],
                    "cannot follow the build",
                )
                .await
        {
            let mut received = 0;
            while let Ok(Some(record)) = lines.next::<LogRecord>().await {
                received += 1;
                // The log of a failed build ends with its reason, which the deployment's error reports.
                let is_reason = (record.text.strip_prefix(code::BUILD_FAILED.title))
                    .is_some_and(|rest| rest.starts_with(": "));
                // A reopened stream starts from the beginning, so skip the lines already shown.
                if received > shown
                    && !is_reason
                    && updates
                        .send(Update::BuildOutput(id, record.text))
                        .await
                        .is_err()
                {
                    return;
                }
            }
            shown = shown.max(received);
        }
        if build.phase.is_final() || (stops_if_held && is_blocked(&build)) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn send_replicas(
    client: &Client,
    path: &str,
    id: DeploymentId,
    updates: &mpsc::Sender<Update>,
) -> Result<(), Failure> {
    let replicas: Page<Allocation> = client
        .list(path, &[("all", "true".into())], "cannot list the replicas")
        .await?;
    // The receiver is gone only once following has stopped.
    let _ = updates.send(Update::Replicas(id, replicas.items)).await;
    Ok(())
}

/// Sends the changes of a deployment until it has ended, and returns that last state without sending it.
async fn watch_deployment(
    client: &Client,
    id: DeploymentId,
    mut index: u64,
    has_ended: HasEnded,
    updates: &mpsc::Sender<Update>,
) -> Option<Deployment> {
    let path = format!("/v1/deployments/{id}");
    let mut unreachable_since: Option<Instant> = None;
    loop {
        let sent_at = Instant::now();
        match client
            .long_poll::<Deployment>(&path, index, "cannot follow the deployment")
            .await
        {
            Ok(response) => {
                unreachable_since = None;
                if has_ended(&response.value) {
                    return Some(response.value);
                }
                updates
                    .send(Update::Deployment(Box::new(response.value)))
                    .await
                    .ok()?;
                // An immediate response without a change means that the server does not hold long polls.
                let changed = response.index.is_some_and(|at| at > index);
                index = response.index.unwrap_or(index).max(index);
                if !changed && sent_at.elapsed() < POLL_INTERVAL {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            Err(failure) => {
                let since = *unreachable_since.get_or_insert(sent_at);
                if failure.exit != Exit::Unreachable || since.elapsed() > UNREACHABLE_MAX {
                    let _ = updates.send(Update::Failed(failure)).await;
                    return None;
                }
                if since == sent_at {
                    let _ = updates
                        .send(Update::Unreachable(failure.causes.join(": ")))
                        .await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
