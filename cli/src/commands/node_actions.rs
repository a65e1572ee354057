//! Subcommands of `optimus nodes` that act on one node: show, label, pool, cordon and drain.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_api_types::v1::{
    DrainPreview, DrainRequest, LabelRequest, Node, NodeDevice, NodePhase, PoolRequest,
};
use optimus_common::protocol::ProxyFacts;
use optimus_common::{Name, Span};

use crate::client::Session;
use crate::client::short_id::NodeArg;
use crate::commands::nodes::security;
use crate::flags::WaitArgs;
use crate::ui::change_report::warn;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::local_time;
use crate::ui::output::{Paint, format_elapsed, pluralize};
use crate::ui::wait::WaitNotice;

/// Interval between polls of a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  optimus nodes drain host-1 --preview  # Show where replicas would move\n  optimus nodes drain host-1 --reboot  # Workloads with volumes stay and pause\n  optimus nodes drain host-1 --away 2h\n  optimus nodes drain host-1 --deadline 10m\n  optimus nodes drain host-1 --move-volumes\n  optimus nodes drain host-1 --cancel"
)]
pub struct DrainArgs {
    /// Name or ID of the node
    node: NodeArg,
    /// Show what would happen without draining
    #[arg(long, conflicts_with_all = ["cancel", "force", "deadline"])]
    preview: bool,
    /// Stop any remaining replicas after this time
    #[arg(long, value_name = "TIME", conflicts_with = "force")]
    deadline: Option<Span>,
    /// Stop all replicas now, even if there is no capacity elsewhere
    #[arg(long)]
    force: bool,
    /// Leave daemons running on the node
    #[arg(long)]
    keep_daemons: bool,
    /// Also move the node's volumes; their workloads are stopped while the data is copied
    #[arg(long, conflicts_with_all = ["preview", "cancel"])]
    move_volumes: bool,
    /// Drain for a reboot: daemons and the replicas that cannot move, such as those with volumes, stay and pause
    #[arg(long, conflicts_with_all = ["move_volumes", "cancel"])]
    reboot: bool,
    /// How long the host may be off after the drain without an alert or a failover from a backup; the default is 30m
    #[arg(long, value_name = "TIME", conflicts_with = "cancel")]
    away: Option<Span>,
    /// Cancel the drain; replicas still on the node stay there
    #[arg(long, conflicts_with_all = ["force", "deadline", "keep_daemons"])]
    cancel: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

async fn post_node_action(
    session: &Session,
    node: &NodeArg,
    action: &str,
    body: &impl serde::Serialize,
    headline: &str,
) -> Result<Node, Failure> {
    Ok(session
        .client
        .post::<Node>(&format!("/v1/nodes/{node}:{action}"), body, headline)
        .await?
        .value)
}

fn print_result(session: &Session, node: &Node, message: &str) -> Result<(), Failure> {
    if session.terminal.json {
        session.terminal.json_document(node)?;
        return Ok(());
    }
    session
        .terminal
        .note(&format!("{} {message}", escape_control(&node.name)));
    Ok(())
}

pub async fn cordon(session: &Session, node: &NodeArg, on: bool) -> Result<(), Failure> {
    let (action, message) = if on {
        (
            "cordon",
            "is cordoned; no new replicas will be scheduled on it",
        )
    } else {
        ("uncordon", "is uncordoned and accepts new replicas")
    };
    let row = post_node_action(
        session,
        node,
        action,
        &serde_json::json!({}),
        &format!("cannot {action} the node"),
    )
    .await?;
    print_result(session, &row, message)
}

pub async fn pool(session: &Session, node: &NodeArg, pool: &Name) -> Result<(), Failure> {
    let row = post_node_action(
        session,
        node,
        "pool",
        &PoolRequest {
            pool: Some(pool.clone()),
        },
        "cannot set the pool of the node",
    )
    .await?;
    print_result(session, &row, &format!("is in pool {}", row.pool))
}

/// Changes the labels of a node: `zone=b` sets a label and `zone-` removes it.
pub async fn label(session: &Session, node: &NodeArg, changes: &[String]) -> Result<(), Failure> {
    let mut labels = BTreeMap::new();
    for change in changes {
        let (key, value) = match (change.split_once('='), change.strip_suffix('-')) {
            (Some((key, value)), _) => (key, Some(value.to_owned())),
            (None, Some(key)) => (key, None),
            (None, None) => {
                let failure = Failure::new(Exit::Usage, format!("invalid label `{change}`"));
                return Err(failure.hint("use NAME=VALUE to set a label, or NAME- to remove it"));
            }
        };
        let mut addresses = value.iter().flat_map(|value| value.split(','));
        if key == "public-address"
            && addresses.any(|text| text.trim().parse::<std::net::IpAddr>().is_err())
        {
            warn(
                &session.terminal,
                "public-address is not a list of IP addresses, so managed DNS records will omit this node",
            );
        }
        labels.insert(key.to_owned(), value);
    }
    let row = post_node_action(
        session,
        node,
        "label",
        &LabelRequest { labels },
        "cannot label the node",
    )
    .await?;
    let shown: Vec<String> = row.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    print_result(
        session,
        &row,
        &format!(
            "has {}",
            if shown.is_empty() {
                "no labels".to_owned()
            } else {
                format!("labels {}", shown.join(" "))
            }
        ),
    )
}

/// Formats the status of a node as one word.
pub fn format_status(node: &Node, paint: Paint) -> String {
    match (node.phase, &node.drain, node.cordoned) {
        (NodePhase::Down, ..) => paint.bad("down"),
        (NodePhase::Up, Some(drain), _) if drain.done_at.is_none() => paint.busy("draining"),
        (NodePhase::Up, Some(_), _) => paint.dim("drained"),
        (NodePhase::Up, None, true) => paint.dim("cordoned"),
        (NodePhase::Up, None, false) => paint.good("up"),
    }
}

/// Returns one line with the proxy's ports, and one for each of its problems.
fn describe_proxy(proxy: &ProxyFacts) -> Vec<String> {
    let port =
        |port: Option<u16>| port.map_or_else(|| "closed".to_owned(), |port| port.to_string());
    let http = port(proxy.http_port);
    let https = port(proxy.https_port);
    let tunnel = port(proxy.tunnel_port);
    let names = if proxy.service_names {
        "available"
    } else {
        "unavailable"
    };
    let summary = format!("http {http}, https {https}, tunnel {tunnel}; service names {names}");
    std::iter::once(summary)
        .chain(
            proxy
                .problems
                .iter()
                .map(|problem| format!("problem: {}", escape_control(problem))),
        )
        .collect()
}

pub async fn show(session: &Session, node: &NodeArg) -> Result<(), Failure> {
    let row = session
        .client
        .get::<Node>(&format!("/v1/nodes/{node}"), &[], "cannot read the node")
        .await?
        .value;
    let terminal = session.terminal;
    let report = security::fetch(session, &row).await;
    if terminal.json {
        let mut document = serde_json::json!(row);
        document["security"] = serde_json::json!(report.ok());
        return Ok(terminal.json_document(&document)?);
    }
    let labels: Vec<String> = row
        .labels
        .iter()
        .map(|(k, v)| format!("{k}={}", escape_control(v)))
        .collect();
    let reserve = row.host_reserve;
    for (key, value) in [
        ("node", escape_control(&row.name)),
        ("id", row.id.to_string()),
        ("address", escape_control(&row.address)),
        ("pool", row.pool.clone()),
        ("labels", labels.join(" ")),
        ("status", format_status(&row, terminal.stdout_paint())),
        ("replicas", row.replicas.to_string()),
        (
            "cpu",
            format!("{} of {} reserved", row.cpu_reserved, row.cpu),
        ),
        (
            "memory",
            format!(
                "{} of {} reserved",
                row.memory_reserved.human(),
                row.memory.human()
            ),
        ),
        (
            "disk",
            format!(
                "{} of {} reserved, {} free",
                row.disk_reserved.human(),
                row.disk.human(),
                row.disk_free.human()
            ),
        ),
        (
            "system",
            format!(
                "{} CPU, {} memory, {} disk reserved for the host",
                reserve.cpu,
                reserve.memory.human(),
                reserve.disk.human()
            ),
        ),
    ] {
        terminal.paragraph(&format!("{key:<8} {value}"))?;
    }
    let holders = |device: &NodeDevice| {
        device.holder.as_ref().map_or_else(
            || "free".to_owned(),
            |holder| format!("used by {}", escape_control(holder)),
        )
    };
    let devices = row.devices.iter().map(|d| {
        format!(
            "{} {} {}",
            escape_control(&d.kind),
            escape_control(&d.id),
            holders(d)
        )
    });
    let attributes = row
        .attributes
        .iter()
        .map(|(k, v)| format!("{k} = {}", escape_control(v)));
    let proxy = row.proxy.as_ref().map(describe_proxy).unwrap_or_default();
    let groups: [(&str, Vec<String>); 6] = [
        ("proxy", proxy),
        ("ports", security::describe_ports(&report)),
        ("security", security::describe_checks(&report)),
        ("devices", devices.collect()),
        ("volumes", row.volumes.clone()),
        ("facts", attributes.collect()),
    ];
    for (key, lines) in groups {
        for (n, line) in lines.iter().enumerate() {
            terminal.paragraph(&format!("{:<8} {line}", if n == 0 { key } else { "" }))?;
        }
    }
    if let Some(drain) = &row.drain {
        let state = match (drain.done_at, drain.deadline) {
            (Some(at), _) => format!("drained at {}", local_time(at)),
            (None, Some(at)) => format!(
                "draining since {}, deadline {}",
                local_time(drain.started_at),
                local_time(at)
            ),
            (None, None) => format!("draining since {}", local_time(drain.started_at)),
        };
        terminal.paragraph(&format!("{:<8} {state}", "drain"))?;
        if let Some(until) = drain.away_until {
            let until = local_time(until);
            terminal.paragraph(&format!("{:<8} planned maintenance until {until}", ""))?;
        }
        for replica in drain.pinned.iter().filter(|_| drain.reboot) {
            let replica = escape_control(replica);
            terminal.paragraph(&format!("{:<8} {replica}: stays for the reboot", ""))?;
        }
        for remaining in &drain.left {
            terminal.paragraph(&format!(
                "{:<8} {}: {}",
                "",
                escape_control(&remaining.replica),
                escape_control(&remaining.reason)
            ))?;
        }
    }
    Ok(())
}

pub async fn drain(session: &Session, args: &DrainArgs) -> Result<(), Failure> {
    let DrainArgs {
        node,
        preview: preview_only,
        deadline,
        force,
        keep_daemons,
        move_volumes,
        reboot,
        away,
        cancel,
        wait,
    } = args;
    if *preview_only {
        return preview(session, args).await;
    }
    if *cancel {
        let row = post_node_action(
            session,
            node,
            "cancel-drain",
            &serde_json::json!({}),
            "cannot cancel the drain",
        )
        .await?;
        return print_result(
            session,
            &row,
            if row.cordoned {
                "is no longer draining; it stays cordoned"
            } else {
                "is no longer draining"
            },
        );
    }
    let request = DrainRequest {
        deadline: *deadline,
        force: *force,
        keep_daemons: *keep_daemons,
        move_volumes: *move_volumes,
        reboot: *reboot,
        away: *away,
    };
    for warning in fetch_preview(session, args, "cannot drain the node")
        .await?
        .warnings
    {
        warn(&session.terminal, &warning);
    }
    let row = post_node_action(session, node, "drain", &request, "cannot drain the node").await?;
    let waits_in_vain = !(*reboot || *move_volumes || *force);
    if let Some(pinned) = pinned_replicas(&row).filter(|_| waits_in_vain) {
        session.terminal.note(&format!(
            "the drain will wait for {pinned}, which cannot move\n  hint: to let such replicas stay and pause during a reboot, run `optimus nodes drain {} --reboot`",
            escape_control(&row.name)
        ));
    }
    match wait.limit() {
        Some(limit) => wait_until_drained(session, row, limit).await,
        None => print_drain(session, &row, "is draining"),
    }
}

fn pinned_replicas(node: &Node) -> Option<String> {
    let pinned = &node.drain.as_ref()?.pinned;
    (!pinned.is_empty()).then(|| escape_control(&pinned.join(", ")))
}

/// Prints the result of a drain, with what will pause and how long the host may be off.
fn print_drain(session: &Session, node: &Node, message: &str) -> Result<(), Failure> {
    print_result(session, node, message)?;
    let Some(drain) = node.drain.as_ref().filter(|_| !session.terminal.json) else {
        return Ok(());
    };
    if let Some(pinned) = pinned_replicas(node).filter(|_| drain.reboot) {
        session.terminal.note(&format!(
            "these replicas stay, and will pause while the host is off: {pinned}"
        ));
    }
    if let Some(until) = drain.away_until {
        session.terminal.note(&format!(
            "until {}, the host may be off without an alert or a failover from a backup\n  hint: when it is back, run `optimus nodes uncordon {}`",
            local_time(until),
            escape_control(&node.name)
        ));
    }
    Ok(())
}

async fn wait_until_drained(
    session: &Session,
    mut row: Node,
    limit: Duration,
) -> Result<(), Failure> {
    let started = tokio::time::Instant::now();
    let resume = format!("optimus nodes show {}", row.name);
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let mut last_status = String::new();
    let mut notice = WaitNotice::start();
    loop {
        let Some(drain) = &row.drain else {
            return Err(Failure::new(Exit::Failed, "the drain was cancelled"));
        };
        if let Some(at) = drain.done_at {
            let message = format!("drained in {}", format_elapsed(at.since(drain.started_at)));
            return print_drain(session, &row, &message);
        }
        let status = match drain.left.as_slice() {
            [] => "finishing the drain".to_owned(),
            [first, ..] if first.replica.starts_with("volume ") => {
                format!("{}: {}", first.replica, first.reason)
            }
            [first, ..] => format!(
                "{} left; {}: {}",
                pluralize(drain.left.len() as u64, "replica", "replicas"),
                first.replica,
                first.reason
            ),
        };
        if status != last_status {
            session.terminal.note(&escape_control(&status));
            last_status = status.clone();
        }
        notice.report(&escape_control(&format!(
            "waiting for {} to drain: {status}",
            row.name
        )));
        if started.elapsed() >= limit {
            let failure = Failure::new(
                Exit::TimedOut,
                format!(
                    "timed out after {}s waiting for {} to drain; the drain continues",
                    limit.as_secs(),
                    row.name
                ),
            );
            return Err(failure.because(status).hint(resume));
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL.min(limit)) => {}
            _ = &mut interrupt => {
                session.terminal.note(&format!("stopped waiting; the drain continues\n  hint: {resume}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
        row = session
            .client
            .get::<Node>(
                &format!("/v1/nodes/{}", row.id),
                &[],
                "cannot follow the drain",
            )
            .await?
            .value;
    }
}

async fn fetch_preview(
    session: &Session,
    args: &DrainArgs,
    headline: &str,
) -> Result<DrainPreview, Failure> {
    let query = [
        ("keep_daemons", args.keep_daemons.to_string()),
        ("reboot", args.reboot.to_string()),
    ];
    let path = format!("/v1/nodes/{}:preview-drain", args.node);
    let response = session.client.get::<DrainPreview>(&path, &query, headline);
    Ok(response.await?.value)
}

async fn preview(session: &Session, args: &DrainArgs) -> Result<(), Failure> {
    let node = &args.node;
    let preview = fetch_preview(session, args, "cannot preview the drain").await?;
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(&preview)?;
        return Ok(());
    }
    for warning in &preview.warnings {
        warn(&terminal, warning);
    }
    if preview.replicas.is_empty() {
        terminal.note(&format!(
            "{node} has no replicas; it would drain immediately"
        ));
        return Ok(());
    }
    let outcome = |entry: &optimus_api_types::v1::DrainPreviewEntry| match (
        entry.outcome.as_str(),
        &entry.to,
        &entry.reason,
    ) {
        ("moves", Some(to), _) => format!("moves to {}", escape_control(to)),
        ("waits", _, Some(reason)) => format!("waits: {}", escape_control(&reason.message)),
        ("finishes", ..) => "finishes its run".to_owned(),
        ("stops_last", ..) => "stops last".to_owned(),
        ("pauses", Some(to), _) => format!("stops, and then starts on {}", escape_control(to)),
        ("pauses", ..) => "stays, and pauses while the host is off".to_owned(),
        ("switches_over", ..) => "hands over to its standby".to_owned(),
        (other, ..) => escape_control(other),
    };
    terminal.table(
        &["REPLICA", "OUTCOME"],
        preview
            .replicas
            .iter()
            .map(|entry| vec![entry.replica.clone(), outcome(entry)])
            .collect(),
    )?;
    if preview.waves == 0 {
        terminal.note("no replica would be replaced; nothing was changed");
        return Ok(());
    }
    terminal.note(&format!(
        "the drain would take at most {}; nothing was changed",
        pluralize(preview.waves.into(), "wave", "waves")
    ));
    Ok(())
}
