//! Port forwarding to an allocation.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::attach::{STREAM_CHUNK_MAX, channel};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{AttachChannels, namespaces, output_chunk};
use crate::driver::Run;
use crate::network::ports;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Relays data in both directions until the workload closes the connection or the client disconnects.
///
/// Only ports that the allocation itself listens on are allowed, because the host network has other listeners.
pub(super) async fn forward(
    run: &Arc<dyn Run>,
    port: u16,
    channels: AttachChannels,
) -> Result<(), String> {
    let pid = run.pid();
    let listener = Arc::clone(run);
    let connected = namespaces::in_network_namespace(pid, move || {
        let listening = ports::listening(&listener.pids());
        if !listening.contains(&port) {
            return Ok(Err(listening));
        }
        let connect = |address: IpAddr| {
            TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT)
        };
        let stream =
            connect(Ipv4Addr::LOCALHOST.into()).or_else(|_| connect(Ipv6Addr::LOCALHOST.into()))?;
        stream.set_nonblocking(true)?;
        Ok(Ok(stream))
    });
    let stream = match connected.await {
        Ok(Ok(stream)) => tokio::net::TcpStream::from_std(stream).map_err(|e| e.to_string())?,
        Ok(Err(listening)) if listening.is_empty() => {
            return Err(format!(
                "the replica is not listening on port {port} or any other port"
            ));
        }
        Ok(Err(listening)) => {
            let ports: Vec<String> = listening.iter().map(u16::to_string).collect();
            return Err(format!(
                "the replica is not listening on port {port}; it listens on {}",
                ports.join(", ")
            ));
        }
        Err(error) => {
            return Err(format!(
                "failed to connect to port {port} of the replica: {error}"
            ));
        }
    };
    let _ = stream.set_nodelay(true); // failure only adds latency
    let (mut from_workload, mut to_workload) = stream.into_split();
    let AttachChannels {
        mut from_client,
        to_client,
    } = channels;
    let upstream = async {
        let mut open = true;
        while let Some(chunk) = from_client.recv().await {
            if chunk.channel != channel::INPUT || !open {
                continue;
            }
            let sent = if chunk.bytes.is_empty() {
                to_workload.shutdown().await
            } else {
                to_workload.write_all(&chunk.bytes).await
            };
            open = sent.is_ok() && !chunk.bytes.is_empty();
        }
    };
    let downstream = async {
        let mut buffer = vec![0; STREAM_CHUNK_MAX];
        loop {
            // Treat a reset like a normal close: the client's connection is closed either way.
            let n = from_workload.read(&mut buffer).await.unwrap_or(0);
            if to_client
                .send(output_chunk(buffer[..n].to_vec()))
                .await
                .is_err()
                || n == 0
            {
                return;
            }
        }
    };
    // A client that has half-closed may still wait for a response. Once the workload closes its side, the session ends.
    tokio::select! {
        () = upstream => {}
        () = downstream => {}
    }
    Ok(())
}
