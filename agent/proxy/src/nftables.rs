//! Loads the node's nftables table, and puts it back after another program has removed it.
//!
//! The agent decides the rules and saves them in the proxy's directory. The proxy restores them, because it also runs
//! while the agent is down.

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::process::Command;

/// The contents of the table. It exists only while a port is closed.
pub const RULES_FILE: &str = "ports.nft";
/// The proxy has no `PATH`, and that of a user often lacks the first two.
const PROGRAMS: [&str; 4] = [
    "/usr/sbin/nft",
    "/sbin/nft",
    "/usr/bin/nft",
    "/usr/local/sbin/nft",
];
const TIMEOUT: Duration = Duration::from_secs(10);
/// The netlink group of changes to the ruleset, `NFNLGRP_NFTABLES`, as a bit mask.
const RULESET_EVENTS: u32 = 1 << 6;
const EVENT_BYTES_MAX: usize = 64 << 10;

/// Replaces the contents of the table in one transaction.
pub async fn replace(dir: &Path, rules: &str) -> io::Result<()> {
    let table = table_name(dir);
    // Saved first, so that the proxy never restores older rules. A full disk must not keep a port open.
    let unfinished = dir.join(RULES_FILE).with_extension("new");
    let saved =
        fs::write(&unfinished, rules).and_then(|()| fs::rename(&unfinished, dir.join(RULES_FILE)));
    if let Err(error) = saved {
        tracing::warn!(%error, "failed to save the firewall rules");
    }
    run(&format!(
        "{}table inet {table} {{\n{rules}}}\n",
        deletion(&table)
    ))
    .await
}

/// Deletes the table, if the node has one.
pub async fn remove(dir: &Path) -> io::Result<()> {
    let path = dir.join(RULES_FILE);
    if !path.exists() {
        return Ok(());
    }
    // An empty file is not restored, and makes the next call repeat a removal that was interrupted.
    fs::write(&path, "")?;
    run(&deletion(&table_name(dir))).await?;
    fs::remove_file(path)
}

/// Restores the table whenever it disappears, as it does when `nftables.service` runs `flush ruleset`.
pub(crate) async fn keep_loaded(dir: &Path) -> Infallible {
    let table = table_name(dir);
    let watch = async || -> io::Result<Infallible> {
        let events = subscribe()?;
        loop {
            restore(dir, &table).await;
            wait_for_change(&events, &table).await?;
        }
    };
    let Err(error) = watch().await;
    // Without root there is no table either, which the agent reports.
    tracing::debug!(%error, "cannot watch the firewall rules");
    std::future::pending().await
}

/// Returns a name that differs between the agents of one host.
pub fn table_name(dir: &Path) -> String {
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    let hash = blake3::hash(dir.as_os_str().as_encoded_bytes());
    format!("optimus_{}", &hash.to_hex()[..8])
}

/// Returns commands that delete a table even if it does not exist. `destroy` needs Linux 6.3.
fn deletion(table: &str) -> String {
    format!("add table inet {table}\ndelete table inet {table}\n")
}

async fn restore(dir: &Path, table: &str) {
    let read = || fs::read_to_string(dir.join(RULES_FILE)).unwrap_or_default();
    let rules = read();
    if rules.is_empty() {
        return;
    }
    // `create` fails the transaction if the table exists, so this never overwrites the agent's newer rules.
    let script = format!("create table inet {table}\ntable inet {table} {{\n{rules}}}\n");
    if run(&script).await.is_err() {
        return;
    }
    if !read().is_empty() {
        tracing::info!("restored the firewall rules");
    } else if let Err(error) = run(&deletion(table)).await {
        tracing::warn!(%error, "failed to remove firewall rules that the agent has just withdrawn");
    }
}

fn subscribe() -> io::Result<AsyncFd<OwnedFd>> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(NETFILTER),
    )?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, RULESET_EVENTS))?;
    // SAFETY: the `OwnedFd` is moved in, so the descriptor stays open and nothing else closes it.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }.map_err(io::Error::from)
}

/// Waits for events that name `table`, or for the loss of events. Reads all that are queued.
async fn wait_for_change(events: &AsyncFd<OwnedFd>, table: &str) -> io::Result<()> {
    let mut buffer = vec![0; EVENT_BYTES_MAX];
    let mut has_changed = false;
    while !has_changed {
        let mut readable = events.readable().await?;
        loop {
            match rustix::net::recv(events.get_ref(), &mut buffer[..], RecvFlags::empty()) {
                Ok((length, _)) => {
                    let mut windows = buffer[..length].windows(table.len());
                    has_changed |= windows.any(|window| window == table.as_bytes());
                }
                Err(rustix::io::Errno::NOBUFS) => has_changed = true,
                Err(rustix::io::Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        readable.clear_ready();
    }
    Ok(())
}

/// Runs a script as one transaction.
async fn run(script: &str) -> io::Result<()> {
    let program = PROGRAMS.into_iter().find(|path| Path::new(path).exists());
    let program = program
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "nftables is not installed"))?;
    let mut child = Command::new(program)
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let input = child.stdin.take();
    let finish = async {
        if let Some(mut input) = input {
            let _ = input.write_all(script.as_bytes()).await; // the exit status has the cause
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(TIMEOUT, finish).await??;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let first_line = message.lines().next().unwrap_or_default();
    let cause = first_line.rsplit("Error: ").next().unwrap_or_default();
    Err(io::Error::other(format!("nft failed: {cause}")))
}
