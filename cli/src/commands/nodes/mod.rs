//! `optimus nodes`: lists and removes nodes, manages join tokens, and dispatches the other node subcommands.

mod disk;
mod impact;
pub(super) mod join_tokens;
pub(super) mod security;
pub(super) mod versions;

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{ActionResponse, BackupRepository, JoinTokenRequest, Node, Page};
use optimus_common::join_token::Role;
use optimus_common::{Bytes, Millicores, Name, Span, clock_skew};

use self::join_tokens::JoinTokenCommand;
use crate::client::Session;
use crate::client::short_id::NodeArg;
use crate::commands::node_actions;
use crate::commands::rolling::reboot;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::ago;
use crate::ui::output::{Terminal, now};

pub const EXAMPLES: &str = "Examples:
  optimus nodes                         # List nodes
  optimus nodes impact                  # Predict the loss of each host
  optimus nodes disk                    # Show what uses the disk
  optimus nodes drain host-1 --preview  # Preview a drain
  optimus nodes reboot --all            # Reboot the hosts one at a time
  optimus nodes join-token              # Create a token, valid for 1 hour
  optimus nodes join-token ls           # List active join tokens
  optimus nodes join-token --uses 10 --ttl 1d";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<NodesCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum NodesCommand {
    /// List nodes
    #[command(after_help = "Examples:\n  optimus nodes ls")]
    Ls,
    /// Show a node with its labels, open ports and drain progress
    #[command(after_help = "Examples:\n  optimus nodes show host-1")]
    Show {
        /// Name or ID of the node
        node: NodeArg,
    },
    /// Predict what losing a host would do now: pauses, outages and data loss
    #[command(after_help = "Examples:\n  optimus nodes impact\n  optimus nodes impact host-1")]
    Impact {
        /// Name or ID of the node [default: every host]
        node: Option<NodeArg>,
    },
    /// Show what uses a node's disk: volumes, WAL, backups, previous data, artifacts, images, caches and logs
    #[command(after_help = "Examples:\n  optimus nodes disk\n  optimus nodes disk host-1")]
    Disk {
        /// Name or ID of the node [default: the only one]
        node: Option<NodeArg>,
    },
    /// Free disk space: delete build caches, unused artifacts and images, and the data of removed local backups
    #[command(
        after_help = "The next build is slower, and a rollback downloads its release again.\n\nExamples:\n  optimus nodes prune\n  optimus nodes prune host-1 --previous-data shop/prod/db"
    )]
    Prune(disk::PruneArgs),
    /// Set labels on a node; they override the agent's labels
    #[command(
        after_help = "Examples:\n  optimus nodes label host-1 zone=b disk=ssd\n  optimus nodes label host-1 zone-"
    )]
    Label {
        /// Name or ID of the node
        node: NodeArg,
        /// NAME=VALUE sets a label; NAME- removes it
        #[arg(required = true, value_name = "LABEL")]
        labels: Vec<String>,
    },
    /// Move a node to a pool
    #[command(
        after_help = "Examples:\n  optimus nodes pool host-1 batch\n  optimus nodes pool host-1 default"
    )]
    Pool {
        /// Name or ID of the node
        node: NodeArg,
        pool: Name,
    },
    /// Stop scheduling new replicas on a node; existing replicas keep running
    #[command(after_help = "Examples:\n  optimus nodes cordon host-1")]
    Cordon {
        /// Name or ID of the node
        node: NodeArg,
    },
    /// Resume scheduling on a node; also ends a drain
    #[command(after_help = "Examples:\n  optimus nodes uncordon host-1")]
    Uncordon {
        /// Name or ID of the node
        node: NodeArg,
    },
    /// Drain a node: replace its replicas on other nodes, a few at a time
    Drain(node_actions::DrainArgs),
    /// Reboot hosts one at a time over SSH, with a drain and health checks; run it again to resume
    Reboot(reboot::Args),
    /// Remove a node permanently: revoke its certificate and reschedule its replicas
    #[command(after_help = "Examples:\n  optimus nodes rm host-7")]
    Rm {
        /// Name or ID of the node
        node: NodeArg,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Create a join token for agents; it is shown once
    #[command(
        after_help = "Examples:\n  optimus nodes join-token > token.txt\n  optimus nodes join-token --uses 10 --ttl 1d\n  optimus nodes join-token --reusable\n  optimus nodes join-token ls",
        args_conflicts_with_subcommands = true
    )]
    JoinToken {
        #[command(subcommand)]
        what: Option<JoinTokenCommand>,
        /// Lifetime of the token [default: 1h, at most 30d]
        #[arg(long, value_name = "TIME")]
        ttl: Option<Span>,
        /// Number of agents that can use the token [default: 1]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        /// No expiry and no limit of uses, for hosts that are added automatically; revoke it with `join-token rm`
        #[arg(long, conflicts_with_all = ["ttl", "uses"])]
        reusable: bool,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match &args.what {
        None | Some(NodesCommand::Ls) => list(session).await,
        Some(NodesCommand::Show { node }) => node_actions::show(&session, node).await,
        Some(NodesCommand::Impact { node }) => impact::run(&session, node.as_ref()).await,
        Some(NodesCommand::Disk { node }) => disk::show(&session, node.as_ref()).await,
        Some(NodesCommand::Prune(args)) => disk::prune(&session, args).await,
        Some(NodesCommand::Label { node, labels }) => {
            node_actions::label(&session, node, labels).await
        }
        Some(NodesCommand::Pool { node, pool }) => node_actions::pool(&session, node, pool).await,
        Some(NodesCommand::Cordon { node }) => node_actions::cordon(&session, node, true).await,
        Some(NodesCommand::Uncordon { node }) => node_actions::cordon(&session, node, false).await,
        Some(NodesCommand::Drain(args)) => node_actions::drain(&session, args).await,
        Some(NodesCommand::Reboot(args)) => Box::pin(reboot::run(&session, args)).await,
        Some(NodesCommand::Rm { node, yes }) => remove(&session, node, *yes).await,
        Some(NodesCommand::JoinToken {
            what: Some(command),
            ..
        }) => join_tokens::run(&session, command).await,
        Some(NodesCommand::JoinToken {
            what: None,
            ttl,
            uses,
            reusable,
        }) => {
            join_tokens::create(
                &session,
                JoinTokenRequest {
                    ttl: *ttl,
                    uses: *uses,
                    role: Role::Agent,
                },
                *reusable,
            )
            .await
        }
    }
}

async fn list(session: Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = "cannot list the nodes";
    let (session, status) = session.with_stale_fallback(headline).await?;
    let nodes: Page<Node> = session.client.list("/v1/nodes", &[], headline).await?;
    if terminal.json {
        terminal.json_document(&nodes)?;
        return Ok(());
    }
    if nodes.items.is_empty() {
        terminal.note(
            "no nodes yet\n  hint: `optimus nodes join-token` prints the command that adds one",
        );
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let rows = nodes
        .items
        .iter()
        .map(|node| {
            vec![
                node.name.clone(),
                node_actions::format_status(node, paint),
                node.replicas.to_string(),
                format!(
                    "{}/{}",
                    node.cpu_reserved,
                    Millicores(node.cpu.0.saturating_sub(node.host_reserve.cpu.0))
                ),
                format!(
                    "{}/{}",
                    node.memory_reserved.human(),
                    Bytes(node.memory.0.saturating_sub(node.host_reserve.memory.0)).human()
                ),
                match (node.cpu_used, node.memory_used) {
                    (Some(cpu), Some(memory)) => format!("{cpu} CPU, {}", memory.human()),
                    _ => "-".to_owned(),
                },
                node.pool.clone(),
                node.address.clone(),
                node.drivers.join(","),
                node.version.clone(),
                ago(node.last_seen, now),
            ]
        })
        .collect();
    terminal.table(
        &[
            "NODE",
            "STATUS",
            "REPLICAS",
            "CPU RESERVED",
            "MEMORY RESERVED",
            "IN USE",
            "POOL",
            "ADDRESS",
            "DRIVERS",
            "VERSION",
            "LAST SEEN",
        ],
        rows,
    )?;
    let mut name_counts = BTreeMap::<&str, usize>::new();
    for node in &nodes.items {
        *name_counts.entry(&node.name).or_default() += 1;
    }
    for node in nodes
        .items
        .iter()
        .filter(|node| name_counts[node.name.as_str()] > 1)
    {
        let warning = terminal.stderr_paint().busy("warning:");
        let status = node_actions::format_status(node, terminal.stderr_paint());
        terminal.note(&format!(
            "{warning} several nodes are named {}; refer to this one as {} ({status})",
            node.name, node.id
        ));
    }
    for (node, skew) in nodes
        .items
        .iter()
        .filter_map(|node| Some((node, node.clock_skew_ms?)))
    {
        let warning = terminal.stderr_paint().busy("warning:");
        terminal.note(&format!(
            "{warning} the clock of {} is {}",
            node.name,
            clock_skew::format_skew(skew)
        ));
    }
    for (node, condition) in nodes.items.iter().flat_map(|node| {
        node.conditions
            .iter()
            .map(move |condition| (node, condition))
    }) {
        terminal.note(&format!(
            "{} {}: {}",
            terminal.stderr_paint().busy("warning:"),
            node.name,
            condition.message
        ));
    }
    for node in nodes
        .items
        .iter()
        .filter(|node| !node.unenforced.is_empty())
    {
        terminal.note(&format!(
            "{} {} cannot enforce: {}",
            terminal.stderr_paint().busy("warning:"),
            node.name,
            node.unenforced.join(", ")
        ));
    }
    if status.leader.is_some() {
        versions::report_with_nodes(&session, &nodes.items).await;
    }
    Ok(())
}

/// Names the environments whose backups the removal of a node makes unreachable.
async fn warn_of_stored_backups(session: &Session, node: &Node) {
    let listed = session.client.list::<BackupRepository>(
        "/v1/backups/repositories",
        &[],
        "cannot list the repositories",
    );
    let destinations = [format!("node:{}", node.name), format!("node:{}", node.id)];
    let environments: BTreeSet<String> = (listed.await.into_iter().flat_map(|page| page.items))
        .filter(|repository| {
            repository.node_name.as_ref() == Some(&node.name)
                || repository
                    .to
                    .as_ref()
                    .is_some_and(|to| destinations.contains(to))
        })
        .map(|repository| format!("{}/{}", repository.project, repository.environment))
        .collect();
    if !environments.is_empty() {
        let names = Vec::from_iter(environments).join(", ");
        let warning = format!(
            "{} stores backups of {names}, which will become unreachable",
            node.name
        );
        crate::ui::change_report::warn(&session.terminal, &warning);
    }
}

async fn remove(session: &Session, node: &NodeArg, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning = format!(
        "This will permanently remove node {node}, revoke its certificate and reschedule its replicas. Replicas with a volume on it will wait for `optimus volume move`, except those of a database whose standby is in sync."
    );
    let path = format!("/v1/nodes/{node}");
    // A role may remove nodes without reading them, so a failed read does not stop the removal.
    let found = session
        .client
        .get::<Node>(&path, &[], "cannot read the node")
        .await;
    if let Ok(found) = &found {
        warn_of_stored_backups(session, &found.value).await;
    }
    let volumes = match found {
        Ok(found) if found.value.volumes.is_empty() => String::new(),
        Ok(found) => format!(
            " Volumes on the node: {}. After its removal, `optimus volume move` needs a backup (--from-backup) or the files (--adopt).",
            escape_control(&found.value.volumes.join(", "))
        ),
        Err(_) => " The node's volumes could not be listed; see `optimus volume ls`.".to_owned(),
    };
    confirm_if_interactive(&terminal, yes, &format!("{warning}{volumes}"))?;
    let response = session
        .client
        .delete::<ActionResponse>(&path, "cannot remove the node")
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
        return Ok(());
    }
    terminal.note(&format!(
        "removed node {node}\nIts workloads may still be running. Stop them on the node; stopping the agent does not stop them.{volumes}"
    ));
    Ok(())
}
