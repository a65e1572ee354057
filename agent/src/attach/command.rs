//! Relays the I/O of an exec session between the client and the driver.

use optimus_common::attach::{AttachExit, Signal, Terminal, TerminalSize, channel};
use optimus_common::protocol::StreamChunk;
use tokio::sync::mpsc;

use super::{AttachChannels, CHUNK_QUEUE_MAX};
use crate::driver::Run;
use crate::driver::command::{Command, CommandExit, Input, Output};

pub(super) async fn serve(
    run: &dyn Run,
    argv: Vec<String>,
    terminal: Option<Terminal>,
    channels: AttachChannels,
) -> AttachExit {
    let AttachChannels {
        mut from_client,
        to_client,
    } = channels;
    let (input_tx, input) = mpsc::channel(CHUNK_QUEUE_MAX);
    let (output, mut output_rx) = mpsc::channel::<Output>(CHUNK_QUEUE_MAX);
    let forward_input = async {
        while let Some(chunk) = from_client.recv().await {
            let Some(chunk) = decode_input(chunk) else {
                continue;
            };
            if input_tx.send(chunk).await.is_err() {
                // The command has closed its input. Keep reading to detect a client disconnect.
                while from_client.recv().await.is_some() {}
            }
        }
    };
    let forward_output = async {
        while let Some(Output {
            is_stderr: is_error_output,
            bytes,
        }) = output_rx.recv().await
        {
            let channel = if is_error_output {
                channel::STDERR
            } else {
                channel::OUTPUT
            };
            if to_client
                .send(StreamChunk { channel, bytes })
                .await
                .is_err()
            {
                std::future::pending::<()>().await; // the client is gone, which `forward_input` detects
            }
        }
    };
    let command = async {
        let exit = run
            .exec(Command {
                argv,
                terminal,
                input,
                output,
            })
            .await;
        match exit {
            Ok(CommandExit::Code(code)) => AttachExit::Code(code),
            Ok(CommandExit::Signal(signal)) => AttachExit::Signal(signal),
            Err(why) => AttachExit::Error(why),
        }
    };
    tokio::select! {
        () = forward_input => AttachExit::Error("the client disconnected".to_owned()),
        (end, ()) = async { tokio::join!(command, forward_output) } => end,
    }
}

/// Decodes a chunk from the client. Unknown chunks are ignored, since they may come from a newer client.
fn decode_input(chunk: StreamChunk) -> Option<Input> {
    let StreamChunk { channel, bytes } = chunk;
    match channel {
        channel::INPUT if bytes.is_empty() => Some(Input::End),
        channel::INPUT => Some(Input::Bytes(bytes)),
        channel::RESIZE => serde_json::from_slice::<TerminalSize>(&bytes)
            .ok()
            .map(Input::Resize),
        channel::SIGNAL => std::str::from_utf8(&bytes)
            .ok()?
            .parse::<Signal>()
            .ok()
            .map(|signal| Input::Signal(signal.number())),
        _ => None,
    }
}
