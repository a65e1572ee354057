//! `optimus cp`: copies files between this machine and a replica.

use std::io::BufWriter;
use std::path::{Path, PathBuf};

use optimus_common::attach::{AttachExit, STREAM_CHUNK_MAX, channel};
use optimus_host::safe_tar::{CallbackReader, CallbackWriter, ConfinedDir};
use tokio::sync::mpsc;

use super::cp_kept;
use crate::client::Session;
use crate::client::socket::ReplicaMessage;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus cp web-0:/var/log/app.log .  # Download a file
  optimus cp web-0:data backup         # Download a directory as ./backup
  optimus cp fixtures db-0:/tmp        # Upload a directory into /tmp
  optimus cp uploads/. web:/data       # Upload the contents of a directory
  optimus cp --kept web                # List the files of replicas that have ended
  optimus cp --kept web:shop.db .      # Download one of them";

/// Maximum number of archive chunks queued locally.
const CHUNK_QUEUE_LEN: usize = 4;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// File or directory to copy: a local PATH, or REPLICA:PATH
    #[arg(value_name = "SOURCE")]
    from: String,
    /// Destination: an existing directory to copy into, or a new name
    #[arg(value_name = "TARGET", required_unless_present = "kept")]
    to: Option<String>,
    /// Use the files that an ended replica wrote outside its volumes: those with this ID, or the newest. Without TARGET,
    /// list them
    #[arg(long, value_name = "ID", require_equals = true, num_args = 0..=1, default_missing_value = "")]
    kept: Option<String>,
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
        Some((replica_name, path))
            if !replica_name.is_empty() && !replica_name.starts_with(['/', '.']) =>
        {
            Location::Replica {
                replica: replica_name.to_owned(),
                path: if path.is_empty() { "." } else { path }.to_owned(),
            }
        }
        _ => Location::Local(text.into()),
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let Some(to) = &args.to else {
        if args.from.contains(':') {
            return Err(Failure::usage(format!("cannot copy {}", args.from))
                .because("TARGET is missing")
                .hint("add `.` to copy into the current directory"));
        }
        return cp_kept::list(&session, &args.from).await;
    };
    let headline = format!("cannot copy {} to {to}", args.from);
    let entries = match (parse_location(&args.from), parse_location(to)) {
        (Location::Replica { replica, path }, Location::Local(local_path)) => {
            let source = match args.kept.as_deref() {
                Some("") => cp_kept::select(&session, &replica, None).await?,
                Some(id) => cp_kept::select(&session, &replica, Some(id)).await?,
                None => session.resolve_replica(&replica).await?.0,
            };
            download(&session, &source, path, &local_path, &headline).await?
        }
        _ if args.kept.is_some() => {
            return Err(Failure::usage(headline)
                .because("kept files can only be copied to this machine")
                .hint("use `optimus cp --kept WORKLOAD:PATH TARGET`"));
        }
        (
            Location::Local(local_path),
            Location::Replica {
                replica: replica_name,
                path,
            },
        ) => upload(&session, &replica_name, path, &local_path, &headline).await?,
        _ => {
            return Err(Failure::usage(headline)
                .because("exactly one of the paths must be in a replica")
                .hint("use REPLICA:PATH, such as web-0:/tmp"));
        }
    };
    if let Some(entries) = entries {
        terminal.note(&format!(
            "copied {}",
            pluralize(entries, "file", "files and directories")
        ));
    }
    Ok(())
}

/// Opens `/` as the root, so that local symlinks resolve as usual, and makes `path` absolute.
fn open_local(path: &Path) -> std::io::Result<(ConfinedDir, PathBuf)> {
    let mut absolute = std::path::absolute(path)?;
    // This suffix selects the contents of a directory, and `absolute` removes it.
    if path.as_os_str().as_encoded_bytes().ends_with(b"/.") {
        absolute.push(".");
    }
    Ok((ConfinedDir::open(Path::new("/"))?, absolute))
}

/// Downloads from `source`, the API path of a replica or of kept files.
async fn download(
    session: &Session,
    source: &str,
    path: String,
    local_path: &Path,
    headline: &str,
) -> Result<Option<u64>, Failure> {
    let failed = |cause: String| Failure::new(Exit::Failed, headline).because(cause);
    let (root, local_path) = open_local(local_path).map_err(|e| failed(e.to_string()))?;
    let (_to_replica, mut from_replica) = session
        .client
        .open_websocket(&format!("{source}:download"), &[("path", path)], headline)
        .await?;
    let (chunk_tx, mut chunk_rx) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let unpack = tokio::task::spawn_blocking(move || {
        root.unpack(
            &local_path,
            CallbackReader::new(|| chunk_rx.blocking_recv()),
        )
    });
    let end = loop {
        match from_replica.next().await {
            Ok(ReplicaMessage::Data(channel::OUTPUT, bytes)) if !bytes.is_empty() => {
                if chunk_tx.send(bytes.to_vec()).await.is_err() {
                    break AttachExit::Code(0); // unpacking failed; its error is reported below
                }
            }
            Ok(ReplicaMessage::Data(..)) => {}
            Ok(ReplicaMessage::End(end)) => break end,
            Err(cause) => return Err(Failure::new(Exit::Unreachable, headline).because(cause)),
        }
    };
    if let AttachExit::Error(cause) = end {
        return Err(failed(cause));
    }
    let _ = chunk_tx.send(vec![]).await; // end of the archive
    drop(chunk_tx);
    let unpacked = unpack.await.map_err(|e| failed(e.to_string()))?;
    Ok(Some(unpacked.map_err(|e| failed(e.to_string()))?))
}

async fn upload(
    session: &Session,
    replica: &str,
    path: String,
    local_path: &Path,
    headline: &str,
) -> Result<Option<u64>, Failure> {
    let failed = |cause: String| Failure::new(Exit::Failed, headline).because(cause);
    let (root, local_path) = open_local(local_path).map_err(|e| failed(e.to_string()))?;
    std::fs::symlink_metadata(&local_path)
        .map_err(|e| failed(format!("{}: {e}", local_path.display())))?;
    let (target, _) = session.resolve_replica(replica).await?;
    let (mut to_replica, mut from_replica) = session
        .client
        .open_websocket(&format!("{target}:upload"), &[("path", path)], headline)
        .await?;
    let (chunk_tx, mut chunk_rx) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let pack = tokio::task::spawn_blocking(move || {
        let chunk_tx = |bytes| chunk_tx.blocking_send(bytes).is_ok();
        root.pack(
            &local_path,
            BufWriter::with_capacity(
                STREAM_CHUNK_MAX,
                CallbackWriter {
                    chunk_max: STREAM_CHUNK_MAX,
                    send: chunk_tx,
                },
            ),
        )
    });
    let send = async {
        while let Some(chunk) = chunk_rx.recv().await {
            if to_replica.send(channel::INPUT, &chunk).await.is_err() {
                break; // the receiving half reports the cause
            }
        }
        drop(chunk_rx);
        match pack.await {
            Ok(Ok(())) => {
                let _ = to_replica.send(channel::INPUT, &[]).await;
                std::future::pending().await
            }
            // The send failed, so let the receiving half report the replica's error.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
                std::future::pending().await
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        }
    };
    let outcome = async {
        loop {
            match from_replica.next().await {
                Ok(ReplicaMessage::Data(..)) => {}
                Ok(ReplicaMessage::End(AttachExit::Error(cause))) => return Err(failed(cause)),
                Ok(ReplicaMessage::End(_)) => return Ok(None),
                Err(cause) => return Err(Failure::new(Exit::Unreachable, headline).because(cause)),
            }
        }
    };
    tokio::select! {
        cause = send => Err(failed(cause)),
        outcome = outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_local_or_in_a_replica() {
        let in_replica = |in_replica: &str, path: &str| Location::Replica {
            replica: in_replica.into(),
            path: path.into(),
        };
        assert_eq!(parse_location("web-0:/x"), in_replica("web-0", "/x"));
        assert_eq!(
            parse_location("shop/prod/web-0:a:b"),
            in_replica("shop/prod/web-0", "a:b")
        );
        assert_eq!(parse_location("web-0:"), in_replica("web-0", "."));
        for local_path in ["x", "./a:b", "/a:b", ":"] {
            assert_eq!(
                parse_location(local_path),
                Location::Local(local_path.into())
            );
        }
    }
}
