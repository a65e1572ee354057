//! `optimus cp`: copies files between this machine and a replica.

use std::io::BufWriter;
use std::path::{Path, PathBuf};

use optimus_common::attach::{End, PIECE_MAX, channel};
use optimus_host::tree::{Root, Sink, Source};
use tokio::sync::mpsc;

use crate::args::Global;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Exit, Failure};
use crate::output::{Terminal, count};
use crate::socket::Out;

pub const EXAMPLES: &str = "Examples:
  optimus cp web-0:/var/log/app.log .     a file of the copy, here
  optimus cp web-0:data backup            a directory of its working directory, as `backup` if there is none yet
  optimus cp fixtures db-0:/tmp           a directory of this machine, into /tmp of the copy";

/// Maximum number of archive chunks queued locally.
const PIECES_WAITING: usize = 4;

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
enum Place {
    Here(PathBuf),
    Copy { copy: String, path: String },
}

/// Parses a source or target. `web-0:/x` is in a replica; a local path that contains a colon must start with `./` or
/// `/`.
fn place(text: &str) -> Place {
    match text.split_once(':') {
        Some((copy, path)) if !copy.is_empty() && !copy.starts_with(['/', '.']) => {
            Place::Copy { copy: copy.to_owned(), path: if path.is_empty() { "." } else { path }.to_owned() }
        }
        _ => Place::Here(text.into()),
    }
}

pub async fn run(args: &Args, global: &Global, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let what = format!("cannot copy {} to {}", args.from, args.to);
    let entries = match (place(&args.from), place(&args.to)) {
        (Place::Copy { copy, path }, Place::Here(here)) => download(&session, &copy, path, &here, &what).await?,
        (Place::Here(here), Place::Copy { copy, path }) => upload(&session, &copy, path, &here, &what).await?,
        _ => return Err(Failure::usage(what).because("one of them must be in a copy, the other here").hint("a copy's path is COPY:PATH")),
    };
    if let Some(entries) = entries {
        terminal.note(&format!("copied {}", count(entries, "file", "files and directories")));
    }
    Ok(())
}

/// Opens `/` as the root, so that local symlinks resolve as usual, and makes `path` absolute.
fn local(path: &Path) -> std::io::Result<(Root, PathBuf)> {
    Ok((Root::open(Path::new("/"))?, std::path::absolute(path)?))
}

async fn download(session: &Session, copy: &str, path: String, here: &Path, what: &str) -> Result<Option<u64>, Failure> {
    let failed = |why: String| Failure::new(Exit::Failed, what).because(why);
    let (root, here) = local(here).map_err(|e| failed(e.to_string()))?;
    let (target, _) = session.copy(copy).await?;
    let (_to_copy, mut from_copy) = session.client.socket(&format!("{target}:download"), &[("path", path)], what).await?;
    let (give, mut take) = mpsc::channel::<Vec<u8>>(PIECES_WAITING);
    let unpack = tokio::task::spawn_blocking(move || root.unpack(&here, Source::new(|| take.blocking_recv())));
    let end = loop {
        match from_copy.next().await {
            Ok(Out::Piece(channel::OUTPUT, bytes)) if !bytes.is_empty() => {
                if give.send(bytes.to_vec()).await.is_err() {
                    break End::Code(0); // unpacking failed; its error is reported below
                }
            }
            Ok(Out::Piece(..)) => {}
            Ok(Out::End(end)) => break end,
            Err(why) => return Err(Failure::new(Exit::Unreachable, what).because(why)),
        }
    };
    if let End::Error(why) = end {
        return Err(failed(why));
    }
    let _ = give.send(vec![]).await; // end of the archive
    drop(give);
    let unpacked = unpack.await.map_err(|e| failed(e.to_string()))?;
    Ok(Some(unpacked.map_err(|e| failed(e.to_string()))?))
}

async fn upload(session: &Session, copy: &str, path: String, here: &Path, what: &str) -> Result<Option<u64>, Failure> {
    let failed = |why: String| Failure::new(Exit::Failed, what).because(why);
    let (root, here) = local(here).map_err(|e| failed(e.to_string()))?;
    std::fs::symlink_metadata(&here).map_err(|e| failed(format!("{}: {e}", here.display())))?;
    let (target, _) = session.copy(copy).await?;
    let (mut to_copy, mut from_copy) = session.client.socket(&format!("{target}:upload"), &[("path", path)], what).await?;
    let (give, mut take) = mpsc::channel::<Vec<u8>>(PIECES_WAITING);
    let pack = tokio::task::spawn_blocking(move || {
        let give = |bytes| give.blocking_send(bytes).is_ok();
        root.pack(&here, BufWriter::with_capacity(PIECE_MAX, Sink { piece_max: PIECE_MAX, give }))
    });
    let send = async {
        while let Some(piece) = take.recv().await {
            if to_copy.send(channel::INPUT, &piece).await.is_err() {
                break; // the receiving half reports the cause
            }
        }
        drop(take);
        match pack.await {
            Ok(Ok(())) => {
                let _ = to_copy.send(channel::INPUT, &[]).await;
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
            match from_copy.next().await {
                Ok(Out::Piece(..)) => {}
                Ok(Out::End(End::Error(why))) => return Err(failed(why)),
                Ok(Out::End(_)) => return Ok(None),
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
    fn a_place_is_here_or_in_a_copy() {
        let copy = |copy: &str, path: &str| Place::Copy { copy: copy.into(), path: path.into() };
        assert_eq!(place("web-0:/x"), copy("web-0", "/x"));
        assert_eq!(place("shop/prod/web-0:a:b"), copy("shop/prod/web-0", "a:b"));
        assert_eq!(place("web-0:"), copy("web-0", "."));
        for here in ["x", "./a:b", "/a:b", ":"] {
            assert_eq!(place(here), Place::Here(here.into()));
        }
    }
}
