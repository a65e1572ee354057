//! `optimus port-forward`: forwards local TCP ports to a replica.

use std::net::IpAddr;
use std::sync::Arc;

use optimus_api_types::v1::Allocation;
use optimus_common::attach::{AttachExit, STREAM_CHUNK_MAX, channel};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::client::Session;
use crate::client::socket::ReplicaMessage;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus port-forward db-0 5432        # Forward localhost:5432 to port 5432
  optimus port-forward web-0 8080:http  # Forward localhost:8080 to port `http`
  optimus port-forward web-0            # Forward a free port to the first port";

/// Maximum concurrent connections. Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 32;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Replica such as `web-0`, or a workload to use its first ready replica
    #[arg(value_name = "REPLICA")]
    copy: String,
    /// Local and remote port; the remote port is a number or a port name [default: any free port, to the replica's
    /// first]
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_port_mapping)]
    ports: Vec<PortMapping>,
    /// Local address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PortMapping {
    /// Local port; 0 picks any free port.
    local: u16,
    /// Remote port number or name; `None` selects the replica's first port.
    port: Option<String>,
}

fn parse_port_mapping(text: &str) -> Result<PortMapping, String> {
    let (local, port) = match text.split_once(':') {
        Some((local, port)) => (
            local
                .parse()
                .map_err(|_| format!("`{local}` is not a valid local port"))?,
            port,
        ),
        None => (text.parse().unwrap_or(0), text),
    };
    let is_valid =
        port.parse::<u16>().is_ok_and(|port| port != 0) || optimus_common::Name::new(port).is_ok();
    if is_valid {
        Ok(PortMapping {
            local,
            port: Some(port.to_owned()),
        })
    } else {
        Err(format!("`{port}` is not a port number or name"))
    }
}

/// The replica that connections are forwarded to.
struct Target {
    session: Session,
    path: String,
    /// The name to resolve again for each connection, because a database's primary can change.
    database: Option<String>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.resolve_replica(&args.copy).await?;
    let replica = session
        .client
        .get::<Allocation>(&path, &[], "cannot read the replica")
        .await;
    let has_role = replica.is_ok_and(|replica| replica.value.database_role.is_some());
    let target = Arc::new(Target {
        session,
        path,
        database: has_role.then(|| args.copy.clone()),
    });
    let first = [PortMapping::default()];
    let mut listeners = JoinSet::new();
    for PortMapping { local, port } in if args.ports.is_empty() {
        &first[..]
    } else {
        &args.ports
    } {
        let headline = format!("cannot listen on port {local}");
        let listener = TcpListener::bind((args.address, *local))
            .await
            .map_err(|error| {
                Failure::new(Exit::Failed, headline)
                    .because(error.to_string())
                    .hint("choose another local port with LOCAL:PORT, or any free port with 0:PORT")
            })?;
        let local_address = listener.local_addr().map_err(anyhow::Error::from)?;
        terminal.line(&format!(
            "{local_address} -> {name} port {}",
            port.as_deref().unwrap_or("(default)")
        ))?;
        let query = port.iter().map(|port| ("port", port.clone())).collect();
        listeners.spawn(listen(listener, target.clone(), query, terminal));
    }
    let interrupt = tokio::signal::ctrl_c();
    tokio::select! {
        _ = interrupt => Ok(()),
        _ = async { while listeners.join_next().await.is_some() {} } => Err(Failure::new(Exit::Failed, "cannot accept connections on any local port")),
    }
}

async fn listen(
    listener: TcpListener,
    target: Arc<Target>,
    query: Vec<(&'static str, String)>,
    terminal: Terminal,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new(); // aborted when this task ends
    while let Ok(permit) = permits.clone().acquire_owned().await {
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else {
            return;
        };
        let target = target.clone();
        let query = query.clone();
        connections.spawn(async move {
            if let Err(failure) = forward_connection(stream, &target, &query).await {
                failure.print(&terminal);
            }
            drop(permit);
        });
    }
}

async fn forward_connection(
    stream: TcpStream,
    target: &Target,
    query: &[(&str, String)],
) -> Result<(), Failure> {
    const HEADLINE: &str = "cannot forward a connection";
    let session = &target.session;
    let replica = match &target.database {
        Some(name) => session.resolve_replica(name).await?.0,
        None => target.path.clone(),
    };
    let path = format!("{replica}:forward");
    let (mut to_replica, mut from_replica) = session
        .client
        .open_websocket(&path, query, HEADLINE)
        .await?;
    let (mut from_client, mut to_client) = stream.into_split();
    let upstream = async {
        let mut buffer = vec![0; STREAM_CHUNK_MAX];
        loop {
            let n = from_client.read(&mut buffer).await.unwrap_or(0);
            if to_replica.send(channel::INPUT, &buffer[..n]).await.is_err() || n == 0 {
                std::future::pending::<()>().await; // keep waiting for the response
            }
        }
    };
    let downstream = async {
        loop {
            let forwarded = match from_replica.next().await {
                Ok(ReplicaMessage::Data(channel::OUTPUT, bytes)) if bytes.is_empty() => {
                    to_client.shutdown().await
                }
                Ok(ReplicaMessage::Data(channel::OUTPUT, bytes)) => {
                    to_client.write_all(&bytes).await
                }
                Ok(ReplicaMessage::Data(..)) => Ok(()),
                Ok(ReplicaMessage::End(AttachExit::Error(cause))) => {
                    return Err(Failure::new(Exit::Failed, HEADLINE).because(cause));
                }
                Ok(ReplicaMessage::End(_)) => return Ok(()),
                Err(cause) => return Err(Failure::new(Exit::Unreachable, HEADLINE).because(cause)),
            };
            if forwarded.is_err() {
                return Ok(()); // the local client has disconnected
            }
        }
    };
    tokio::select! {
        () = upstream => Ok(()),
        done = downstream => done,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn port_mappings_are_parsed() {
        let mapping = |local, port: &str| {
            Ok(PortMapping {
                local,
                port: Some(port.into()),
            })
        };
        assert_eq!(parse_port_mapping("5432"), mapping(5432, "5432"));
        assert_eq!(parse_port_mapping("8080:80"), mapping(8080, "80"));
        assert_eq!(parse_port_mapping("http"), mapping(0, "http"));
        assert_eq!(parse_port_mapping("8080:http"), mapping(8080, "http"));
        assert!(
            parse_port_mapping("x:80").is_err()
                && parse_port_mapping("80:").is_err()
                && parse_port_mapping("0").is_err()
                && parse_port_mapping("99999999").is_err()
        );
    }
}
