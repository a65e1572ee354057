//! Relays the I/O of an exec session between the client and the driver.

use optimus_common::attach::{End, Signal, Size, Terminal, channel};
use optimus_common::protocol::Piece;
use tokio::sync::mpsc;

use super::{PIECES_WAITING, Pieces};
use crate::driver::Run;

/// A command to execute inside a run, with the run's user, limits, environment, files and working directory.
pub struct Command {
    pub argv: Vec<String>,
    pub terminal: Option<Terminal>,
    /// Closed when the client disconnects.
    pub input: mpsc::Receiver<Input>,
    pub output: mpsc::Sender<Output>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    Bytes(Vec<u8>),
    /// End of input.
    End,
    Resize(Size),
    Signal(i32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub errors: bool,
    pub bytes: Vec<u8>,
}

/// Exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Left {
    Code(i32),
    Signal(i32),
}

pub(super) async fn serve(run: &dyn Run, argv: Vec<String>, terminal: Option<Terminal>, pieces: Pieces) -> End {
    let Pieces { mut from_client, to_client } = pieces;
    let (give, input) = mpsc::channel(PIECES_WAITING);
    let (output, mut take) = mpsc::channel::<Output>(PIECES_WAITING);
    let feed = async {
        while let Some(piece) = from_client.recv().await {
            let Some(piece) = read(piece) else { continue };
            if give.send(piece).await.is_err() {
                // The command has closed its input. Keep reading to detect a client disconnect.
                while from_client.recv().await.is_some() {}
            }
        }
    };
    let answer = async {
        while let Some(Output { errors, bytes }) = take.recv().await {
            let channel = if errors { channel::ERRORS } else { channel::OUTPUT };
            if to_client.send(Piece { channel, bytes }).await.is_err() {
                std::future::pending::<()>().await; // the client is gone, which `feed` detects
            }
        }
    };
    let command = async {
        let left = run.inside(Command { argv, terminal, input, output }).await;
        match left {
            Ok(Left::Code(code)) => End::Code(code),
            Ok(Left::Signal(signal)) => End::Signal(signal),
            Err(why) => End::Error(why),
        }
    };
    tokio::select! {
        () = feed => End::Error("nobody waits for it any more".to_owned()),
        (end, ()) = async { tokio::join!(command, answer) } => end,
    }
}

/// Decodes a chunk from the client. Unknown chunks are ignored, since they may come from a newer client.
fn read(piece: Piece) -> Option<Input> {
    let Piece { channel, bytes } = piece;
    match channel {
        channel::INPUT if bytes.is_empty() => Some(Input::End),
        channel::INPUT => Some(Input::Bytes(bytes)),
        channel::RESIZE => serde_json::from_slice::<Size>(&bytes).ok().map(Input::Resize),
        channel::SIGNAL => std::str::from_utf8(&bytes).ok()?.parse::<Signal>().ok().map(|signal| Input::Signal(signal.number())),
        _ => None,
    }
}
