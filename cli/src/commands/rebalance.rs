//! `optimus rebalance`: moves replicas to balance the nodes, or configures automatic rebalancing.

use optimus_api_types::v1::{RebalanceRequest, RebalanceResponse, RebalanceSettings};
use optimus_common::Span;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus rebalance --dry-run  # Show which replicas would move, and why
  optimus rebalance            # Move them, within the budget
  optimus rebalance --auto on --moves 2 --every 10m";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show what would move without moving anything
    #[arg(long)]
    dry_run: bool,
    /// Turn automatic rebalancing on or off
    #[arg(long, value_name = "ON_OR_OFF", value_parser = ["on", "off"], conflicts_with = "dry_run")]
    auto: Option<String>,
    /// Maximum number of replicas moved per interval
    #[arg(long, value_name = "N", conflicts_with = "dry_run")]
    moves: Option<u32>,
    /// Length of the interval
    #[arg(long, value_name = "TIME", conflicts_with = "dry_run")]
    every: Option<Span>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let headline = "cannot rebalance";
    let path = "/v1/rebalance";
    let Args {
        dry_run,
        auto,
        moves,
        every,
    } = args;
    let changes_settings = auto.is_some() || moves.is_some() || every.is_some();
    let response = if changes_settings {
        let current = session
            .client
            .get::<RebalanceResponse>(path, &[], headline)
            .await?
            .value
            .settings;
        let settings = RebalanceSettings {
            automatic: auto.as_ref().map_or(current.automatic, |on| on == "on"),
            moves: moves.unwrap_or(current.moves),
            every: every.unwrap_or(current.every),
        };
        session
            .client
            .put::<RebalanceResponse>(path, &settings, headline)
            .await?
            .value
    } else {
        session
            .client
            .post::<RebalanceResponse>(path, &RebalanceRequest { dry_run: *dry_run }, headline)
            .await?
            .value
    };
    if terminal.json {
        terminal.json_document(&response)?;
        return Ok(());
    }
    let RebalanceSettings {
        automatic,
        moves,
        every,
    } = response.settings;
    if changes_settings {
        let state = if automatic { "on" } else { "off" };
        terminal.note(&format!(
            "automatic rebalancing is {state}; the budget is {} every {every}",
            pluralize(moves.into(), "replica", "replicas")
        ));
        return Ok(());
    }
    if response.moves.is_empty() {
        terminal.note(
            "nothing to move: the nodes are balanced, or the budget for this interval is used up",
        );
        return Ok(());
    }
    let rows = response
        .moves
        .iter()
        .map(|m| {
            vec![
                m.replica.clone(),
                escape_control(&m.from),
                escape_control(&m.to),
                m.reason.clone(),
            ]
        })
        .collect();
    terminal.table(&["REPLICA", "FROM", "TO", "REASON"], rows)?;
    if !dry_run {
        terminal.note(&format!(
            "moving {}; the scheduler may choose different target nodes\n  hint: `optimus ps` shows the progress",
            pluralize(response.moves.len() as u64, "replica", "replicas")
        ));
    }
    Ok(())
}
