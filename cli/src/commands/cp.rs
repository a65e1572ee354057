//! `optimus cp`: copies files between this machine and a replica.

use std::io::BufWriter;
use std::path::{Path, PathBuf};

use optimus_common::attach::{AttachExit, STREAM_CHUNK_MAX, channel};
use optimus_host::safe_tar::{CallbackReader, CallbackWriter, ConfinedDir};
use tokio::sync::mpsc;

use crate::client::Session;
use crate::client::socket::ReplicaMessage;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus cp web-0:/var/log/app.log .  # Download a file
  optimus cp web-0:data backup         # Download a directory as ./backup
  optimus cp fixtures db-0:/tmp        # Upload a directory into /tmp";

/// Maximum number of archive chunks queued locally.
const CHUNK_QUEUE_LEN: usize = 4;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// File or directory to copy: a local PATH, or REPLICA:PATH
    #[arg(value_name = "SOURCE")]
    from: String,
    /// Destination: an existing directory to copy into, or a new name
    #[arg(value_name = "TARGET")]
    to: String,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, PartialEq, Eq)]
enum Location {
    Local(PathBuf),
    Replica { replica: String, path: String },
}

/// Parses a source or target. `web-0:/x` is in a replica; a local path that contains a colon must start with `./` or
/// `/`.
fn parse_location(text: &str) -> Location {
    match text.split_once(':') {
        Some((copy, path)) if !copy.is_empty() && !copy.starts_with(['/', '.']) => {
            Location::Replica { replica: copy.to_owned(), path: if path.is_empty() { "." } else { path }.to_owned() }
        }
        _ => Location::Local(text.into()),
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let what = format!("cannot copy {} to {}", args.from, args.to);
    let entries = match (parse_location(&args.from), parse_location(&args.to)) {
        (Location::Replica { replica: copy, path }, Location::Local(local_path)) => {
            download(&session, &copy, path, &local_path, &what).await?
        }
        (Location::Local(local_path), Location::Replica { replica: copy, path }) => {
            upload(&session, &copy, path, &local_path, &what).await?
        }
        _ => {
            return Err(Failure::usage(what)
                .because("exactly one of the paths must be in a replica")
                .hint("use REPLICA:PATH, such as web-0:/tmp"));
        }
    };
    if let Some(entries) = entries {
        terminal.note(&format!("copied {}", pluralize(entries, "file", "files and directories")));
    }
    Ok(())
}

/// Opens `/` as the root, so that local symlinks resolve as usual, and makes `path` absolute.
fn open_local(path: &Path) -> std::io::Result<(ConfinedDir, PathBuf)> {
    Ok((ConfinedDir::open(Path::new("/"))?, std::path::absolute(path)?))
}

async fn download(session: &Session, copy: &str, path: String, local_path: &Path, what: &str) -> Result<Option<u64>, Failure> {
    let failed = |why: String| Failure::new(Exit::Failed, what).because(why);
    let (root, local_path) = open_local(local_path).map_err(|e| failed(e.to_string()))?;
    let (target, _) = session.resolve_replica(copy).await?;
    let (_to_copy, mut from_replica) = session.client.open_websocket(&format!("{target}:download"), &[("path", path)], what).await?;
    let (give, mut take) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let unpack = tokio::task::spawn_blocking(move || root.unpack(&local_path, CallbackReader::new(|| take.blocking_recv())));
    let end = loop {
        match from_replica.next().await {
            Ok(ReplicaMessage::Data(channel::OUTPUT, bytes)) if !bytes.is_empty() => {
                if give.send(bytes.to_vec()).await.is_err() {
                    break AttachExit::Code(0); // unpacking failed; its error is reported below
                }
            }
            Ok(ReplicaMessage::Data(..)) => {}
            Ok(ReplicaMessage::End(end)) => break end,
            Err(why) => return Err(Failure::new(Exit::Unreachable, what).because(why)),
        }
    };
    if let AttachExit::Error(why) = end {
        return Err(failed(why));
    }
    let _ = give.send(vec![]).await; // end of the archive
    drop(give);
    let unpacked = unpack.await.map_err(|e| failed(e.to_string()))?;
    Ok(Some(unpacked.map_err(|e| failed(e.to_string()))?))
}

async fn upload(session: &Session, copy: &str, path: String, local_path: &Path, what: &str) -> Result<Option<u64>, Failure> {
    let failed = |why: String| Failure::new(Exit::Failed, what).because(why);
    let (root, local_path) = open_local(local_path).map_err(|e| failed(e.to_string()))?;
    std::fs::symlink_metadata(&local_path).map_err(|e| failed(format!("{}: {e}", local_path.display())))?;
    let (target, _) = session.resolve_replica(copy).await?;
    let (mut to_replica, mut from_replica) = session.client.open_websocket(&format!("{target}:upload"), &[("path", path)], what).await?;
    let (give, mut take) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let pack = tokio::task::spawn_blocking(move || {
        let give = |bytes| give.blocking_send(bytes).is_ok();
        root.pack(&local_path, BufWriter::with_capacity(STREAM_CHUNK_MAX, CallbackWriter { chunk_max: STREAM_CHUNK_MAX, send: give }))
    });
    let send = async {
        while let Some(chunk) = take.recv().await {
            if to_replica.send(channel::INPUT, &chunk).await.is_err() {
                break; // the receiving half reports the cause
            }
        }
        drop(take);
        match pack.await {
            Ok(Ok(())) => {
                let _ = to_replica.send(channel::INPUT, &[]).await;
                std::future::pending().await
            }
            // The send failed, so let the receiving half report the replica's error.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => std::future::pending().await,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        }
    };
    let answer = async {
        loop {
            match from_replica.next().await {
                Ok(ReplicaMessage::Data(..)) => {}
                Ok(ReplicaMessage::End(AttachExit::Error(why))) => return Err(failed(why)),
                Ok(ReplicaMessage::End(_)) => return Ok(None),
                Err(why) => return Err(Failure::new(Exit::Unreachable, what).because(why)),
            }
        }
    };
    tokio::select! {
        why = send => Err(failed(why)),
        answer = answer => answer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_local_or_in_a_replica() {
        let copy = |copy: &str, path: &str| Location::Replica { replica: copy.into(), path: path.into() };
        assert_eq!(parse_location("web-0:/x"), copy("web-0", "/x"));
        assert_eq!(parse_location("shop/prod/web-0:a:b"), copy("shop/prod/web-0", "a:b"));
        assert_eq!(parse_location("web-0:"), copy("web-0", "."));
        for local_path in ["x", "./a:b", "/a:b", ":"] {
            assert_eq!(parse_location(local_path), Location::Local(local_path.into()));
        }
    }
}
