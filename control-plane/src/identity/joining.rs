//! The client side of a server join: redeems a join token and stores the resulting identity.

use std::path::{Path, PathBuf};
use std::time::Duration;

use optimus_common::env::Env;
use optimus_common::join_token::{JoinToken, JoinTokenError, Role};
use optimus_common::protocol::{
    ALPN_JOIN, Blob, Message, PROTOCOL, PeerRejection, ServerJoinRequest, ServerJoinResponse,
};
use optimus_common::reason::code;
use optimus_core::state::{Cluster, ServerFacts, ServerRow};
use optimus_host::dial::{DialError, dial};
use optimus_host::files;
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::{self, PIN_MISMATCH, TlsError};
use optimus_host::transport::{self, FrameError, FrameReader, FrameWriter, SetupError, close};
use quinn::Connection;

use super::record::{self, IdentityRecord, RecordError};
use super::root_key::{RootKey, RootKeyError};
use crate::identity::admin_token::AdminToken;

/// Timeout for the response. The cluster commits the new server before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_MAX: usize = 64 << 10;
/// How long to keep retrying while the cluster has no leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Error from joining a cluster as a server.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Token(#[from] JoinTokenError),
    #[error(
        "the join token is for an {is}; create a server token with `optimus cluster join-token`"
    )]
    Role { is: Role },
    #[error("{} already contains a server's Raft log; a joining server needs an empty data directory", path.display())]
    Occupied { path: PathBuf },
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    RootKey(#[from] RootKeyError),
    #[error("failed to set up TLS")]
    Tls(#[from] TlsError),
    #[error("failed to set up QUIC")]
    Quic(#[from] SetupError),
    #[error("none of the servers in the join token is reachable: {}", tried.join("; "))]
    Unreachable { tried: Vec<String> },
    #[error("{server}: {PIN_MISMATCH} (its CA has another fingerprint)")]
    WrongCluster { server: String },
    #[error("{code} {message}")]
    Refused { code: String, message: String },
    #[error("invalid response from {server}: {what}")]
    Answer { server: String, what: String },
    #[error("failed to write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Joins the cluster of `token` as the server that `facts` describe. On success, the record, the root key and the admin
/// token are durable in `data_dir`. Retrying after a crash does not consume another use of the token.
pub async fn join(
    token: &str,
    facts: &ServerFacts,
    data_dir: &Path,
    env: &Env,
) -> Result<IdentityRecord, JoinError> {
    let token = JoinToken::decode(token)?;
    token.check_expiry(env.clock.now())?;
    if token.role != Role::Server {
        return Err(JoinError::Role { is: token.role });
    }
    let log = data_dir.join("raft");
    if log.exists() {
        return Err(JoinError::Occupied { path: log });
    }
    let key = record::pending_key(data_dir)?;
    let request = ServerJoinRequest {
        versions: PROTOCOL,
        token_id: token.id.to_string(),
        secret: token.secret.clone(),
        csr: key.signing_request()?,
        server: Blob::encode(facts),
    };
    let (server, response) = request_with_retries(&token, &request, env).await?;
    let malformed = |what: &str| JoinError::Answer {
        server: server.clone(),
        what: what.to_owned(),
    };
    let cluster: Cluster = response
        .cluster
        .decode()
        .map_err(|_| malformed("failed to decode the cluster record"))?;
    let servers: Vec<ServerRow> = response
        .servers
        .decode()
        .map_err(|_| malformed("failed to decode the server list"))?;
    // The pinned handshake has authenticated the server, but a faulty response must still not be stored.
    if !cluster
        .roots()
        .iter()
        .any(|root| tls::sha256(root) == token.ca_sha256)
    {
        return Err(malformed("the CA does not match the pinned fingerprint"));
    }
    let admin = AdminToken::parse(&response.admin_token)
        .ok_or_else(|| malformed("malformed admin token"))?;
    let root = RootKey::adopt(data_dir, &response.root_key)?;
    let path = data_dir.join(crate::identity::admin_token::TOKEN_FILE);
    files::write_private(&path, format!("{}\n", admin.expose()).as_bytes())
        .map_err(|source| JoinError::Write { path, source })?;
    let record = IdentityRecord::new(response.server, cluster, &key, servers, &root, env);
    // Store the record last, because it makes this server a member.
    record.store(data_dir)?;
    record::remove_pending_key(data_dir);
    tracing::info!(cluster = %record.cluster.id, server = record.server, through = server, "joined the cluster");
    Ok(record)
}

/// Tries the token's servers until one responds, for at most `JOIN_TIMEOUT`.
async fn request_with_retries(
    token: &JoinToken,
    request: &ServerJoinRequest,
    env: &Env,
) -> Result<(String, ServerJoinResponse), JoinError> {
    let config =
        transport::client_config(tls::pinned_client(token.ca_sha256, ALPN_JOIN, &env.clock)?)?;
    let endpoint = transport::client_endpoint()?;
    let deadline = env.clock.monotonic() + JOIN_TIMEOUT;
    loop {
        let mut tried = Vec::new();
        let mut pin_mismatch = None;
        for server in &token.servers {
            let connection = match dial(&endpoint, config.clone(), server, CONNECT_TIMEOUT).await {
                Ok(connection) => connection,
                Err(DialError::NotTrusted(reason)) if reason.contains(PIN_MISMATCH) => {
                    pin_mismatch = Some(server.clone());
                    continue;
                }
                Err(error) => {
                    tried.push(format!("{server}: {error}"));
                    continue;
                }
            };
            let response =
                tokio::time::timeout(RESPONSE_TIMEOUT, send_request(&connection, request)).await;
            connection.close(close::DONE.into(), b"");
            match response {
                Ok(Ok(Message::ServerJoinResponse(response))) => {
                    return Ok((server.clone(), response));
                }
                Ok(Ok(Message::PeerRejection(PeerRejection { code, message })))
                    if code == code::NO_LEADER.code =>
                {
                    tried.push(format!("{server}: {message}"));
                }
                Ok(Ok(Message::PeerRejection(PeerRejection { code, message }))) => {
                    return Err(JoinError::Refused { code, message });
                }
                Ok(Ok(_)) => {
                    return Err(JoinError::Answer {
                        server: server.clone(),
                        what: "unexpected message type".into(),
                    });
                }
                Ok(Err(error)) if error.is_violation() => {
                    return Err(JoinError::Answer {
                        server: server.clone(),
                        what: ErrorChain(&error).to_string(),
                    });
                }
                Ok(Err(error)) => {
                    let why = error.connection().map_or_else(
                        || ErrorChain(&error).to_string(),
                        transport::describe_connection_error,
                    );
                    tried.push(format!("{server}: {why}"));
                }
                Err(_) => tried.push(format!(
                    "{server}: timed out after {} s",
                    RESPONSE_TIMEOUT.as_secs()
                )),
            }
        }
        match pin_mismatch {
            // If no server had another error, the pin mismatch (an impostor or a reused address) is the best
            // explanation.
            Some(server) if tried.is_empty() => return Err(JoinError::WrongCluster { server }),
            _ if env.clock.monotonic() >= deadline => return Err(JoinError::Unreachable { tried }),
            _ => {
                tracing::info!(
                    tried = tried.join("; "),
                    "no server in the cluster has responded yet; retrying"
                );
                env.clock.sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn send_request(
    connection: &Connection,
    request: &ServerJoinRequest,
) -> Result<Message, FrameError> {
    let (send, receive) = connection
        .open_bi()
        .await
        .map_err(quinn::ReadError::ConnectionLost)?;
    let mut writer = FrameWriter::new(send);
    writer.send(request.clone()).await?;
    writer.finish()?;
    FrameReader::new(receive, RESPONSE_MAX)
        .next()
        .await?
        .ok_or(FrameError::CutOff)
}
