//! Runs thousands of simulated agents in one process. See `tests/src/sim_agents`.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use optimus_common::{Bytes, Millicores, Span};
use optimus_host::env::HostEnv;
use optimus_tests::sim_agents::{Fleet, FleetConfig, ReplacementTimes, Totals, raise_file_limit};
use serde_json::json;
use tokio::sync::mpsc;

const USAGE: &str = "usage: agents-sim --join TOKEN [OPTIONS]

  --agents N        how many (100)
  --dir DIR         where their identities are kept (a temporary directory, removed at the end)
  --prefix NAME     hosts are called NAME-0 and so on (sim)
  --cpu CORES       of each host (8)
  --memory SIZE     of each host (32G)
  --zones N         label hosts zone=z0 to zone=zN-1 in turn (0: no label)
  --proxies BOOL    whether hosts run a proxy that receives and acknowledges routing tables (false)
  --at-once N       how many join at the same time (32)
  --play FILE       commands, a line each, before those of standard input

Copies do what the variable MOCK of their spec says: `start=200ms ready=1s crash=5s code=3 crashes=2 fail stop=never`.

Commands, on standard input; HOST is a name or a number:
  status                     counts, as one line of JSON
  wait N running|connected   waits until there are so many, then says after how long
  wait N peers               waits until every proxy's table has N nodes
  lose HOST                  kills it and says when its copies ran elsewhere
  kill|restart HOST          without power; back with nothing but its identity
  disconnect|reconnect HOST  no packet gets through; its copies run on
  freeze|thaw HOST           nothing happens on it
  route DOMAIN PROGRAM ARG…  runs the program, and reports when a route for DOMAIN reached the proxies
  sleep SPAN                 before the next command
  quit                       says goodbye to the servers; so does the end of the input
Every answer is one line of JSON.";

/// Timeout of the `wait`, `lose` and `route` commands.
const WAIT_TIMEOUT: Duration = Duration::from_secs(900);

struct Options {
    fleet: FleetConfig,
    play: Option<PathBuf>,
    /// Held so that the directory is removed on exit.
    _temporary: Option<tempfile::TempDir>,
}

fn parse_options(args: &[String]) -> anyhow::Result<Options> {
    let mut dir = None;
    let mut play = None;
    let mut fleet = FleetConfig {
        token: String::new(),
        agents: 100,
        prefix: "sim".into(),
        dir: PathBuf::new(),
        join_concurrency: 32,
        cpu: Millicores(8000),
        memory: Bytes(32 << 30),
        zones: 0,
        proxies: false,
    };
    let mut args = args.iter();
    while let Some(flag) = args.next() {
        let value = args
            .next()
            .with_context(|| format!("{flag} needs a value"))?;
        match flag.as_str() {
            "--join" => fleet.token = value.clone(),
            "--agents" => fleet.agents = value.parse()?,
            "--dir" => dir = Some(PathBuf::from(value)),
            "--prefix" => fleet.prefix = value.clone(),
            "--cpu" => fleet.cpu = value.parse()?,
            "--memory" => fleet.memory = value.parse()?,
            "--zones" => fleet.zones = value.parse()?,
            "--proxies" => fleet.proxies = value.parse()?,
            "--at-once" => fleet.join_concurrency = value.parse()?,
            "--play" => play = Some(PathBuf::from(value)),
            other => bail!("there is no `{other}`"),
        }
    }
    if fleet.token.is_empty() {
        bail!("--join is needed");
    }
    let temporary = if dir.is_none() {
        Some(tempfile::tempdir()?)
    } else {
        None
    };
    fleet.dir = dir
        .or_else(|| temporary.as_ref().map(|t| t.path().to_owned()))
        .context("a directory")?;
    Ok(Options {
        fleet,
        play,
        _temporary: temporary,
    })
}

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.is_empty() || args.iter().any(|a| a == "--help") {
        println!("{USAGE}");
        return Ok(());
    }
    let options = match parse_options(&args) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("agents-sim: {error:#}\n\n{USAGE}");
            std::process::exit(2);
        }
    };
    raise_file_limit().context("failed to raise the limit of open files")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(run(options))
}

async fn run(options: Options) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut fleet = Fleet::start(&options.fleet, &HostEnv::new()).await?;
    print_json(&json!({ "joined": fleet.agents.len(), "ms": millis(started_at.elapsed()) }));
    if let Some(file) = &options.play {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("failed to read {}", file.display()))?;
        for line in text.lines() {
            handle_line(&mut fleet, line).await;
        }
    }
    let mut lines = stdin_lines();
    while let Some(line) = lines.recv().await {
        if line.trim() == "quit" {
            break;
        }
        handle_line(&mut fleet, &line).await;
    }
    fleet.stop().await;
    Ok(())
}

/// Reads standard input line by line on a dedicated thread.
fn stdin_lines() -> mpsc::Receiver<String> {
    let (lines, received) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if lines.blocking_send(line).is_err() {
                return;
            }
        }
    });
    received
}

async fn handle_line(fleet: &mut Fleet, line: &str) {
    let line = line.split('#').next().unwrap_or_default().trim();
    if line.is_empty() {
        return;
    }
    match run_command(fleet, line).await {
        Ok(response) => print_json(&response),
        Err(error) => print_json(&json!({ "error": format!("{line}: {error:#}") })),
    }
}

async fn run_command(fleet: &mut Fleet, line: &str) -> anyhow::Result<serde_json::Value> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let started_at = Instant::now();
    match words[..] {
        ["status"] => return Ok(status(&fleet.totals())),
        ["sleep", span] => tokio::time::sleep(span.parse::<Span>()?.as_duration()).await,
        ["wait", count, condition] => {
            let count: usize = count.parse()?;
            match condition {
                "running" => fleet.wait(WAIT_TIMEOUT, |t| t.running == count).await?,
                "connected" => fleet.wait(WAIT_TIMEOUT, |t| t.connected == count).await?,
                "peers" => {
                    let proxies = || fleet.agents.iter().map(|agent| agent.host().proxy());
                    let is_complete = |_: &Totals| {
                        proxies().all(|proxy| proxy.with_table(|table| table.peers.len() == count))
                    };
                    fleet.wait(WAIT_TIMEOUT, is_complete).await?
                }
                other => bail!("nobody waits for `{other}`"),
            }
        }
        ["route", domain, program, ref args @ ..] => {
            return time_route(fleet, domain, program, args).await;
        }
        ["lose", host] => {
            let host = fleet.find(host)?;
            let name = fleet.agents[host].name.clone();
            let missing = fleet.kill_and_list_slots(host);
            let since = Instant::now();
            print_json(&json!({ "killed": name, "copies": missing.len() }));
            let ReplacementTimes {
                replicas: copies,
                first,
                last,
            } = fleet
                .wait_replaced(host, missing, since, WAIT_TIMEOUT)
                .await?;
            return Ok(
                json!({ "lost": name, "copies": copies, "first_ms": millis(first), "last_ms": millis(last) }),
            );
        }
        [command, host] => {
            let host = fleet.find(host)?;
            match command {
                "kill" => fleet.kill(host),
                "restart" => fleet.restart(host),
                "disconnect" => fleet.disconnect(host),
                "reconnect" => fleet.reconnect(host),
                "freeze" => fleet.freeze(host),
                "thaw" => fleet.thaw(host),
                _ => bail!("no such command"),
            }
        }
        _ => bail!("no such command"),
    }
    Ok(json!({ "done": line, "ms": millis(started_at.elapsed()) }))
}

/// Runs a program that adds a route, and measures from its start until the route has reached each proxy.
async fn time_route(
    fleet: &Fleet,
    domain: &str,
    program: &str,
    args: &[&str],
) -> anyhow::Result<serde_json::Value> {
    let proxies = || fleet.agents.iter().map(|agent| agent.host().proxy());
    ensure!(
        proxies().any(|proxy| proxy.with_table(|table| table.updates > 0)),
        "no host has a routing table; pass `--proxies true`"
    );
    ensure!(
        proxies().all(|proxy| proxy.route_arrival(domain).is_none()),
        "{domain} already has a route"
    );
    let mut command = std::process::Command::new(program);
    command.args(args).stdin(std::process::Stdio::null());
    let began = Instant::now();
    let output = tokio::task::spawn_blocking(move || command.output())
        .await?
        .with_context(|| format!("failed to run {program}"))?;
    let command_time = began.elapsed();
    ensure!(
        output.status.success(),
        "{program} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let arrivals = fleet.wait_route(domain, WAIT_TIMEOUT).await?;
    let at = |share: f64| {
        millis(
            arrivals[((arrivals.len() - 1) as f64 * share) as usize]
                .saturating_duration_since(began),
        )
    };
    Ok(json!({
        "route": domain, "proxies": arrivals.len(), "command_ms": millis(command_time),
        "first_ms": at(0.0), "p50_ms": at(0.5), "p99_ms": at(0.99), "last_ms": at(1.0),
    }))
}

fn status(totals: &Totals) -> serde_json::Value {
    let Totals {
        agents,
        connected,
        held,
        running,
        ready,
        starts,
        sets,
        set_copies,
    } = totals;
    json!({
        "agents": agents, "connected": connected, "held": held, "running": running, "ready": ready,
        "starts": starts, "sets": sets, "set_copies": set_copies,
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn print_json(value: &serde_json::Value) {
    println!("{value}");
    let _ = std::io::stdout().flush(); // the reader may have closed the pipe
}
