//! Restores the volumes of the lost nodes with ordinary moves, so the restore planner selects their backups.

use std::time::{Duration, Instant};

use optimus_api_types::v1::{BucketCoverage, BucketVolume, Node, Volume, VolumeMoveRequest};
use optimus_cli::client::Client;
use optimus_cli::commands::backup::setup::overview;
use optimus_cli::ui::error::{Exit, Failure, escape_control};
use optimus_cli::ui::format::with_local_times;
use optimus_cli::ui::output::Terminal;
use optimus_cli::ui::wait::WaitNotice;
use optimus_common::Span;
use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};

use super::POLL_INTERVAL;

/// The size of the data and the bandwidth are unknown, and a restore that is cut off would start again.
const DEADLINE: Span = Span::secs(7 * 24 * 3600);

/// A node without any toolchain, and without downloads, never shows that its search has ended.
const SCAN_DEADLINE: Duration = Duration::from_secs(30);

/// Waits for the node's first search for toolchains. Until then, a move is refused because the node cannot run the workload.
async fn wait_for_toolchains(client: &Client, node: &str) -> Result<(), Failure> {
    let (path, started) = (format!("/v1/nodes/{node}"), Instant::now());
    while started.elapsed() < SCAN_DEADLINE {
        let node = client
            .get::<Node>(&path, &[], "cannot read the node")
            .await?;
        let mut attributes = node.value.attributes.keys();
        if attributes.any(|name| name.starts_with("toolchain.")) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Moves each lost volume to `node` if it has a backup, or is meant to have none.
pub async fn restore(client: &Client, node: &str, terminal: &Terminal) -> Result<(), Failure> {
    wait_for_toolchains(client, node).await?;
    let mut notice = WaitNotice::start();
    loop {
        let volumes = overview(client).await?.volumes;
        let lost = || volumes.iter().filter(|volume| volume.lost);
        if let Some(volume) = lost().find(|volume| volume.pending) {
            if let Some(error) = &volume.error {
                return Err(failure(volume, node, error));
            }
            notice.report(&format!("reading the backups of {}", volume.address()));
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        // Volumes that must stay together move together, so the empty ones come last.
        let backed_up = lost().find(|volume| volume.backup.is_some());
        let exempt = || lost().find(|volume| volume.coverage == BucketCoverage::Exempt);
        match backed_up.or_else(exempt) {
            Some(volume) => restore_volume(client, volume, node, terminal).await?,
            None => return Ok(()),
        }
    }
}

async fn restore_volume(
    client: &Client,
    volume: &BucketVolume,
    node: &str,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let address = volume.address();
    let headline = format!("cannot restore volume {address}");
    let path = format!(
        "/v1/projects/{}/envs/{}/volumes/{}",
        volume.project, volume.environment, volume.name
    );
    let read = async || {
        Ok::<_, Failure>(
            client
                .get::<Volume>(&path, &[], &headline)
                .await?
                .value
                .last_move,
        )
    };
    let is_running = |phase| {
        matches!(
            phase,
            VolumeMovePhase::Stopping | VolumeMovePhase::Copying | VolumeMovePhase::Restoring
        )
    };
    // An interrupted run may have begun the move.
    if !read().await?.is_some_and(|last| is_running(last.phase)) {
        let request = VolumeMoveRequest {
            to: node.to_owned(),
            source: match volume.backup {
                Some(_) => VolumeSource::Backup,
                None => VolumeSource::Target,
            },
            allow_empty: volume.backup.is_none(),
            deadline: Some(DEADLINE),
        };
        let begun = client
            .post::<Volume>(&format!("{path}:move"), &request, &headline)
            .await;
        begun.map_err(|refusal| failure(volume, node, &refusal.causes.join(": ")))?;
    }
    let mut notice = WaitNotice::start();
    let last = loop {
        match read().await? {
            Some(last) if is_running(last.phase) => {
                notice.report(&format!("restoring {address}: {}", last.message))
            }
            Some(last) if last.phase != VolumeMovePhase::Failed => break last,
            last => {
                return Err(failure(
                    volume,
                    node,
                    &last.map(|last| last.message).unwrap_or_default(),
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if volume.backup.is_none() {
        terminal.note(&format!("created {address} without data"));
        return Ok(());
    }
    terminal.note(&format!("restored {address}"));
    // The usual text only repeats what was shown before the restore.
    let is_notable = |text: &&String| {
        text.contains("Warning:") || text.contains("gap") || last.volumes.len() > 1
    };
    if let Some(loss) = last.data_loss.as_ref().filter(is_notable) {
        terminal.note_paragraph(&escape_control(&with_local_times(loss)));
    }
    Ok(())
}

fn failure(volume: &BucketVolume, node: &str, cause: &str) -> Failure {
    let address = volume.address();
    Failure::new(Exit::Failed, format!("cannot restore volume {address}, so no application has started and the bucket is unchanged"))
        .because(escape_control(cause))
        .hint(format!(
            "fix the cause and run this command again; to continue without this volume's data, first run `optimus volume move {address} --to {node} --adopt --allow-empty`"
        ))
}
