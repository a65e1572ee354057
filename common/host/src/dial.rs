//! Resolves a `host:port` address and opens a QUIC connection to it.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quinn::{Connection, ConnectionError, Endpoint};

use crate::resolve::resolve;
use crate::tls::SERVER_NAME;
use crate::transport;

/// How long an attempt waits for a name that has never resolved. The lookup continues, and a later attempt uses it.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between the attempts at the addresses of one name.
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// An error from connecting to a server.
#[derive(Debug)]
pub enum DialError {
    /// No QUIC endpoint responded at the address.
    Unreachable(String),
    /// The peer's certificate failed verification.
    NotTrusted(String),
    /// The peer responded and then closed the connection.
    Closed(ConnectionError),
}

impl std::fmt::Display for DialError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DialError::Unreachable(text) | DialError::NotTrusted(text) => f.write_str(text),
            DialError::Closed(error) => f.write_str(&transport::describe_connection_error(error)),
        }
    }
}

/// Connects to the server at `address`. Races its resolved addresses and returns the first connection. The timeout
/// applies to each attempt.
pub async fn dial(
    endpoint: &Endpoint,
    config: quinn::ClientConfig,
    address: &str,
    attempt_timeout: Duration,
) -> Result<Connection, DialError> {
    let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolve(address)).await;
    let addresses: Vec<SocketAddr> = match resolved {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => {
            return Err(DialError::Unreachable(format!(
                "failed to resolve {address}: {error}"
            )));
        }
        Err(_) => {
            return Err(DialError::Unreachable(format!(
                "failed to resolve {address}: timed out after {} s",
                RESOLVE_TIMEOUT.as_secs()
            )));
        }
    };
    let mut attempts: FuturesUnordered<_> = addresses
        .iter()
        .enumerate()
        .map(|(n, &to)| {
            let config = config.clone();
            async move {
                tokio::time::sleep(ATTEMPT_DELAY * u32::try_from(n).unwrap_or(0)).await;
                let connecting = endpoint
                    .connect_with(config, to, SERVER_NAME)
                    .map_err(|e| DialError::Unreachable(e.to_string()))?;
                match tokio::time::timeout(attempt_timeout, connecting).await {
                    Ok(Ok(connection)) => Ok(connection),
                    Ok(Err(error)) => Err(to_dial_error(error)),
                    Err(_) => Err(DialError::Unreachable(format!(
                        "no response from {to} (UDP)"
                    ))),
                }
            }
        })
        .collect();
    let mut best_error = None;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(connection) => return Ok(connection),
            // An error from a peer that responded is more useful to report than a timeout.
            Err(error @ (DialError::NotTrusted(_) | DialError::Closed(_))) => {
                best_error = Some(error)
            }
            Err(error) => best_error = best_error.or(Some(error)),
        }
    }
    Err(best_error.unwrap_or_else(|| {
        DialError::Unreachable(format!("{address} did not resolve to any address"))
    }))
}

fn to_dial_error(error: ConnectionError) -> DialError {
    match error {
        // Codes from 0x100 are TLS alerts. A locally raised alert means that we rejected the server.
        ConnectionError::TransportError(e) if (0x100..0x200).contains(&u64::from(e.code)) => {
            DialError::NotTrusted(e.reason)
        }
        ConnectionError::TimedOut => DialError::Unreachable("connection timed out (UDP)".into()),
        other => DialError::Closed(other),
    }
}
