//! `optimus volume move`: previews, confirms and follows the move of a volume to another node.

use std::time::Duration;

use optimus_api_types::v1::{Volume, VolumeMove, VolumeMovePhase, VolumeMoveRequest, VolumeSource};
use optimus_common::Span;

use crate::client::Session;
use crate::client::short_id::NodeArg;
use crate::flags::WaitArgs;
use crate::ui::confirm::{confirm_if_interactive, confirm_required, is_interactive};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::with_local_times;
use crate::ui::wait::WaitNotice;

/// Interval between polls of a move.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  optimus volume move shop/prod/data --to host-2
  optimus volume move shop/prod/data --to host-2 --from-backup
  optimus volume move shop/prod/data --to host-2 --adopt
  optimus volume move shop/prod/data --cancel")]
pub struct MoveArgs {
    /// `project/env/volume`
    pub volume: String,
    /// Name or ID of the new node
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<NodeArg>,
    /// Restore the latest backup, because the old node is down or removed
    #[arg(long, conflicts_with = "adopt")]
    from_backup: bool,
    /// Copy nothing, and use the files that are already on the new node
    #[arg(long)]
    adopt: bool,
    /// With --adopt, start a volume empty if the new node has none of its files
    #[arg(long, requires = "adopt")]
    allow_empty: bool,
    /// Give up and keep the volume on its node after this time [default: 6h]
    #[arg(long, value_name = "TIME")]
    deadline: Option<Span>,
    /// Show what would happen without moving the volume
    #[arg(long)]
    dry_run: bool,
    /// Cancel the move; the volume stays on its node
    #[arg(long, conflicts_with_all = ["to", "from_backup", "adopt", "deadline", "dry_run"])]
    cancel: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs the command. `path` is the API path of the volume.
pub async fn run(session: &Session, path: &str, args: &MoveArgs) -> Result<(), Failure> {
    let client = &session.client;
    let name = &args.volume;
    let Some(to) = args.to.as_ref().filter(|_| !args.cancel) else {
        let volume = client
            .post::<Volume>(
                &format!("{path}:cancel-move"),
                &serde_json::json!({}),
                "cannot cancel the move",
            )
            .await?
            .value;
        return print_result(
            session,
            &volume,
            &format!(
                "cancelled the move; volume {name} stays on {}",
                volume.node_name
            ),
        );
    };
    let headline = format!("cannot move volume {name}");
    let source = select_source(
        args,
        !args.yes && is_interactive(&session.terminal),
        &client.get::<Volume>(path, &[], &headline).await?.value,
    );
    let action = format!("{path}:move");
    let request = VolumeMoveRequest {
        to: to.to_string(),
        source,
        allow_empty: args.allow_empty,
        deadline: args.deadline,
    };
    let preview = client
        .post_query::<Volume>(
            &action,
            &[("dry_run", "true".to_owned())],
            &request,
            &headline,
        )
        .await?
        .value;
    let mut warning = describe(last_move(&preview)?);
    if source == VolumeSource::Backup && !args.from_backup {
        warning.push_str(
            " If the host has joined again with the volume's files, use --adopt instead. \
             Any such files are kept in a `.before-*` directory.",
        );
    }
    if args.dry_run {
        return print_result(
            session,
            &preview,
            &format!("{warning} Nothing was changed."),
        );
    }
    if source == VolumeSource::Node {
        confirm_if_interactive(&session.terminal, args.yes, &warning)?;
    } else if args.yes {
        session.terminal.note(&escape_control(&warning));
    } else {
        confirm_required(&session.terminal, false, &warning)?;
    }
    let volume = client
        .post::<Volume>(&action, &request, &headline)
        .await?
        .value;
    match args.wait.limit() {
        Some(limit) => follow(session, path, name, volume, limit).await,
        None => print_result(
            session,
            &volume,
            &format!("volume {name} is moving to {to}"),
        ),
    }
}

fn select_source(args: &MoveArgs, prompts: bool, volume: &Volume) -> VolumeSource {
    // The API shows the ID as the name of a removed node.
    let is_removed = volume.node_name == volume.node.to_string();
    // A node that is merely down may return, so only the flag or an answer to the prompt gives up its data.
    if args.adopt {
        VolumeSource::Target
    } else if args.from_backup || is_removed || (!volume.node_up && prompts) {
        VolumeSource::Backup
    } else {
        VolumeSource::Node
    }
}

fn last_move(volume: &Volume) -> Result<&VolumeMove, Failure> {
    volume
        .last_move
        .as_ref()
        .ok_or_else(|| Failure::new(Exit::Failed, format!("volume {} has no move", volume.name)))
}

/// Describes the effects of a move that has not started.
fn describe(planned: &VolumeMove) -> String {
    let volumes: Vec<&str> = planned.volumes.iter().map(|name| name.as_str()).collect();
    let workloads: Vec<String> = planned.workloads.iter().map(ToString::to_string).collect();
    let mut text = format!(
        "This will move {} to {}.",
        volumes.join(", "),
        planned.to_name
    );
    if !workloads.is_empty() {
        text += &format!(" {} will be stopped meanwhile.", workloads.join(", "));
    }
    if let Some(loss) = &planned.data_loss {
        text += &format!(" {}", with_local_times(loss));
    }
    text
}

fn print_result(session: &Session, volume: &Volume, message: &str) -> Result<(), Failure> {
    if session.terminal.json {
        session.terminal.json_document(volume)?;
        return Ok(());
    }
    session.terminal.note(&escape_control(message));
    Ok(())
}

async fn follow(
    session: &Session,
    path: &str,
    name: &str,
    mut volume: Volume,
    limit: Duration,
) -> Result<(), Failure> {
    let started = tokio::time::Instant::now();
    let id = last_move(&volume)?.id;
    let resume = format!("optimus volume inspect {name}");
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let mut last_status = String::new();
    let mut notice = WaitNotice::start();
    loop {
        let current = last_move(&volume)?;
        let status = escape_control(&current.message);
        match current.phase {
            _ if current.id != id => {
                return Err(Failure::new(
                    Exit::Failed,
                    format!("another move of {name} has started"),
                )
                .because("this move had ended; `optimus events` has its result")
                .hint(resume));
            }
            VolumeMovePhase::Succeeded => {
                return print_result(
                    session,
                    &volume,
                    &format!("volume {name} {}", with_local_times(&current.message)),
                );
            }
            VolumeMovePhase::Failed => {
                let headline = format!(
                    "volume {name} was not moved; it stays on {}",
                    escape_control(&volume.node_name)
                );
                return Err(Failure::new(Exit::Failed, headline).because(status));
            }
            _ => {}
        }
        if status != last_status {
            session.terminal.note(&status);
            last_status.clone_from(&status);
        }
        notice.report(&status);
        if started.elapsed() >= limit {
            let headline = format!(
                "timed out after {}s waiting for volume {name}; the move continues",
                limit.as_secs()
            );
            return Err(Failure::new(Exit::TimedOut, headline)
                .because(status)
                .hint(resume));
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL.min(limit)) => {}
            _ = &mut interrupt => {
                session.terminal.note(&format!("stopped waiting; the move continues\n  hint: {resume}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
        volume = session
            .client
            .get::<Volume>(path, &[], "cannot follow the move")
            .await?
            .value;
    }
}
