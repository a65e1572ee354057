//! `optimus pool`: lists node pools and sets their placement strategy.

use optimus_api_types::v1::{Page, Pool, PoolLayout, PoolSettings, RemoveResponse};
use optimus_common::Name;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus pool                            # List pools
  optimus pool set gpu --layout bin-pack  # Fill nodes one at a time
  optimus nodes pool host-1 gpu           # Move a node to a pool";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<PoolCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum PoolCommand {
    /// List pools
    #[command(after_help = "Examples:\n  optimus pool ls")]
    Ls,
    /// Show one pool and its nodes
    #[command(after_help = "Examples:\n  optimus pool show gpu")]
    Show { pool: Name },
    /// Set the placement strategy of a pool; running replicas are not moved
    #[command(
        after_help = "Examples:\n  optimus pool set gpu --layout bin-pack\n  optimus pool set default --layout spread"
    )]
    Set {
        pool: Name,
        /// `spread` picks the node with the most free capacity; `bin-pack` picks the fullest node that fits, keeping
        /// others free
        #[arg(long, value_name = "LAYOUT", value_parser = ["spread", "bin-pack"])]
        layout: String,
    },
    /// Reset the settings of a pool; its nodes stay in the pool
    #[command(after_help = "Examples:\n  optimus pool rm gpu")]
    Rm {
        pool: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let path = |pool: &Name| format!("/v1/pools/{pool}");
    match &args.what {
        None | Some(PoolCommand::Ls) => list(&session).await,
        Some(PoolCommand::Show { pool }) => {
            let pool = session
                .client
                .get::<Pool>(&path(pool), &[], "cannot read the pool")
                .await?
                .value;
            show(&session, &pool)
        }
        Some(PoolCommand::Set { pool, layout }) => {
            let layout = if layout == "bin-pack" {
                PoolLayout::BinPack
            } else {
                PoolLayout::Spread
            };
            let pool = session
                .client
                .put::<Pool>(&path(pool), &PoolSettings { layout }, "cannot set the pool")
                .await?
                .value;
            show(&session, &pool)
        }
        Some(PoolCommand::Rm { pool, yes }) => {
            let warning = format!(
                "This will delete the settings of pool {pool}. Its nodes will stay in the pool and use the default layout."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let response = session
                .client
                .delete::<RemoveResponse>(&path(pool), "cannot reset the pool")
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&response)?;
                return Ok(());
            }
            terminal.note(&format!(
                "reset the settings of pool {pool}; its nodes stay in the pool"
            ));
            Ok(())
        }
    }
}

fn layout_label(layout: PoolLayout) -> &'static str {
    match layout {
        PoolLayout::Spread => "spread",
        PoolLayout::BinPack => "bin-pack",
    }
}

fn show(session: &Session, pool: &Pool) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(pool)?;
        return Ok(());
    }
    let mut names: Vec<String> = pool
        .node_names
        .iter()
        .map(|name| escape_control(name))
        .collect();
    if pool.nodes as usize > names.len() {
        names.push(format!("and {} more", pool.nodes as usize - names.len()));
    }
    for (key, value) in [
        ("pool", escape_control(&pool.name)),
        (
            "layout",
            format!(
                "{}{}",
                layout_label(pool.layout),
                if pool.set { "" } else { " (default)" }
            ),
        ),
        (
            "nodes",
            format!("{}, {} up: {}", pool.nodes, pool.nodes_up, names.join(", ")),
        ),
        ("replicas", pool.replicas.to_string()),
        (
            "cpu",
            format!("{} of {} reserved", pool.cpu_reserved, pool.cpu),
        ),
        (
            "memory",
            format!(
                "{} of {} reserved",
                pool.memory_reserved.human(),
                pool.memory.human()
            ),
        ),
    ] {
        terminal.paragraph(&format!("{key:<8} {value}"))?;
    }
    if pool.nodes == 0 {
        terminal.note(&format!(
            "the pool has no nodes\n  hint: optimus nodes pool NODE {}",
            escape_control(&pool.name)
        ));
    }
    Ok(())
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let pools: Page<Pool> = session
        .client
        .list("/v1/pools", &[], "cannot list the pools")
        .await?;
    if terminal.json {
        terminal.json_document(&pools)?;
        return Ok(());
    }
    let rows = pools.items.iter().map(|pool| {
        vec![
            escape_control(&pool.name),
            layout_label(pool.layout).to_owned(),
            pluralize(pool.nodes.into(), "node", "nodes"),
            pool.nodes_up.to_string(),
            pool.replicas.to_string(),
            format!("{}/{}", pool.cpu_reserved, pool.cpu),
            format!("{}/{}", pool.memory_reserved.human(), pool.memory.human()),
        ]
    });
    terminal.table(
        &["POOL", "LAYOUT", "NODES", "UP", "REPLICAS", "CPU", "MEMORY"],
        rows.collect(),
    )?;
    Ok(())
}
