//! Creates and redeems join tokens.
//!
//! The command that admits a node also consumes one use of the token. A joining host that lost the response retries
//! with the same key and gets a certificate for its existing node, without consuming another use.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_api_types::v1::JoinTokenResponse;
pub use optimus_common::join_token::NEVER;
use optimus_common::join_token::{JoinToken, Role, is_host_port};
use optimus_common::protocol::{
    Blob, JoinRequest, JoinResponse, Message, PROTOCOL, PeerRejection, ServerJoinRequest,
    ServerJoinResponse,
};
use optimus_common::reason::{Code, code};
use optimus_common::{NodeId, Span, Timestamp, TokenId};
use optimus_core::state::command::CommandError;
use optimus_core::state::{
    ApplyResult, Command, JoinToken as TokenRow, ServerFacts, ServerRow, State,
};
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls;
use optimus_host::transport::{self, FrameReader, FrameWriter, HANDSHAKE_TIMEOUT, close};
use quinn::{Connection, VarInt};
use subtle::ConstantTimeEq as _;

use super::admission::AdmissionPermit;
use super::{Gateway, Shared};
use crate::identity::VerifiedCsr;
use crate::identity::ca::AGENT_LIFETIME;
use crate::identity::join_tokens::{JoinTokenError, JoinTokens};

/// Maximum lifetime and number of uses of a token.
pub const TTL_MAX: Span = Span(30 * 24 * 3_600_000);
pub const USES_MAX: u32 = 10_000;
/// The lifetime and number of uses that request a reusable token, which is valid until it is revoked.
pub const REUSABLE: (Span, u32) = (Span(u64::MAX), u32::MAX);
const SECRET_BYTES: usize = 32;
/// Maximum size of a join request.
const REQUEST_MAX: usize = 16 << 10;
/// Maximum length of a host name.
const NAME_MAX: usize = 253;
/// Timeout for delivering the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl JoinTokens for Gateway {
    fn create(
        &self,
        role: Role,
        ttl: Span,
        uses: u32,
    ) -> Pin<Box<dyn Future<Output = Result<JoinTokenResponse, JoinTokenError>> + Send + '_>> {
        Box::pin(create(&self.shared, role, ttl, uses))
    }

    fn next_ca(&self, overlap: Span) -> Result<Command, JoinTokenError> {
        self.shared
            .identity
            .next_ca(&self.shared.store.state(), overlap)
            .map_err(|e| JoinTokenError::Refused(ErrorChain(&e).to_string()))
    }
}

async fn create(
    shared: &Shared,
    role: Role,
    ttl: Span,
    uses: u32,
) -> Result<JoinTokenResponse, JoinTokenError> {
    let is_reusable = (ttl, uses) == REUSABLE;
    if !is_reusable && (ttl.0 == 0 || ttl > TTL_MAX) {
        return Err(JoinTokenError::Refused(format!(
            "the join token TTL must be greater than zero and at most {TTL_MAX}"
        )));
    }
    if !is_reusable && (uses == 0 || uses > USES_MAX) {
        return Err(JoinTokenError::Refused(format!(
            "a join token must allow 1 to {USES_MAX} uses"
        )));
    }
    let env = &shared.store.env;
    let mut random = [0u8; SECRET_BYTES];
    env.entropy.fill(&mut random);
    let secret = URL_SAFE_NO_PAD.encode(random);
    let id = TokenId(env.new_id());
    let expires_at = if is_reusable {
        NEVER
    } else {
        env.clock.now() + ttl
    };
    let command = Command::CreateToken {
        id,
        secret_hash: tls::sha256(secret.as_bytes()).to_vec(),
        expires_at,
        uses,
        role,
    };
    if let ApplyResult::Refused(refusal) = shared.store.propose(command).await? {
        return Err(JoinTokenError::Refused(refusal.to_string()));
    }
    let servers = super::servers::addresses(shared);
    let token = JoinToken {
        servers,
        ca_sha256: shared.identity.ca_fingerprint(),
        role,
        id,
        secret,
        expires_at,
    };
    tracing::info!(token = %id, %expires_at, uses, "join token created");
    Ok(JoinTokenResponse {
        token: token.encode(),
        id: id.to_string(),
        expires_at,
        uses,
    })
}

/// The reason for refusing a join.
struct Rejection {
    code: &'static Code,
    message: String,
}

impl Rejection {
    fn token(message: impl Into<String>) -> Self {
        Rejection {
            code: &code::TOKEN_REFUSED,
            message: message.into(),
        }
    }
}

/// Serves one join request.
pub(super) async fn serve(shared: &Arc<Shared>, connection: Connection, _permit: AdmissionPermit) {
    let address = connection.remote_address();
    let request = async {
        let (send, receive) = connection.accept_bi().await?;
        let first = FrameReader::new(receive, REQUEST_MAX).next().await;
        Ok::<_, quinn::ConnectionError>((FrameWriter::new(send), first))
    };
    let (mut writer, request) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, request).await {
        Ok(Ok((writer, Ok(Some(Message::JoinRequest(request)))))) => {
            (writer, Joiner::Agent(request))
        }
        Ok(Ok((writer, Ok(Some(Message::ServerJoinRequest(request)))))) => {
            (writer, Joiner::Server(request))
        }
        Ok(Ok((_, other))) => {
            let got = match &other {
                Ok(_) => "unexpected message".to_owned(),
                Err(error) => ErrorChain(error).to_string(),
            };
            tracing::warn!(%address, got, "the joining client did not send a join request");
            return connection.close(
                VarInt::from_u32(close::PROTOCOL),
                b"a join request was expected",
            );
        }
        Ok(Err(_)) | Err(_) => {
            return connection.close(
                VarInt::from_u32(close::PROTOCOL),
                b"no join request in time",
            );
        }
    };
    let now = shared.store.env.clock.monotonic();
    let response = match shared.admission.retry_after(address.ip(), now) {
        Some(wait) => Err(Rejection {
            code: &code::OVERLOADED,
            message: format!(
                "too many failed joins from this address; wait {} s",
                wait.as_secs() + 1
            ),
        }),
        None => {
            let response = match &request {
                Joiner::Agent(request) => redeem_agent(shared, request)
                    .await
                    .map(|a| (format!("node {}", a.node), Message::from(a))),
                Joiner::Server(request) => redeem_server(shared, request)
                    .await
                    .map(|a| (format!("server {}", a.server), Message::from(a))),
            };
            if matches!(&response, Err(rejection) if rejection.code.code == code::TOKEN_REFUSED.code)
            {
                shared.admission.record_failure(address.ip(), now);
            }
            response
        }
    };
    let token = sanitize(request.token());
    match response {
        Ok((who, response)) => {
            tracing::info!(%address, who, token, "joined");
            let sent = async {
                writer.send(response).await?;
                writer.finish()?;
                writer.stopped().await;
                Ok::<_, transport::FrameError>(())
            };
            if !matches!(
                tokio::time::timeout(RESPONSE_TIMEOUT, sent).await,
                Ok(Ok(()))
            ) {
                tracing::warn!(%address, "the join response may not have been delivered; the client can retry with the same key");
            }
            connection.close(VarInt::from_u32(close::DONE), b"");
        }
        Err(Rejection { code, message }) => {
            tracing::warn!(%address, token, code = code.code, reason = message, "join refused");
            transport::refuse(
                &connection,
                Some(&mut writer),
                PeerRejection {
                    code: code.code.into(),
                    message,
                },
            )
            .await;
        }
    }
}

/// A join request from an agent or a server.
enum Joiner {
    Agent(JoinRequest),
    Server(ServerJoinRequest),
}

impl Joiner {
    fn token(&self) -> &str {
        match self {
            Joiner::Agent(request) => &request.token_id,
            Joiner::Server(request) => &request.token_id,
        }
    }
}

/// Sanitizes and truncates untrusted text for logging.
fn sanitize(text: &str) -> String {
    text.chars()
        .filter(|c| c.is_ascii_graphic())
        .take(40)
        .collect()
}

/// Verifies a token's secret. A wrong secret and an unknown token give the same result in the same time.
fn verify_secret<'a>(state: &'a State, id: Option<TokenId>, secret: &str) -> Option<&'a TokenRow> {
    let row = id.and_then(|id| state.tokens.get(&id));
    let stored = row.map_or([0u8; 32].as_slice(), |row| row.secret_hash.as_slice());
    let same: bool = tls::sha256(secret.as_bytes())
        .as_slice()
        .ct_eq(stored)
        .into();
    row.filter(|_| same).map(|row| &**row)
}

/// Validates the presented token, and returns it with the state in which it was found.
async fn validate_token(
    shared: &Shared,
    versions: (u16, u16),
    token_id: &str,
    secret: &str,
    wanted: Role,
) -> Result<(Arc<State>, TokenRow), Rejection> {
    if super::handshake::negotiate(PROTOCOL, versions).is_none() {
        return Err(Rejection {
            code: &code::PROTOCOL_MISMATCH,
            message: super::handshake::version_mismatch_message(versions),
        });
    }
    let id: Option<TokenId> = token_id.parse().ok();
    // Use a linearizable read: another server may have just created the token, or admitted this host in a response that
    // was lost.
    let state = shared.store.read().await.map_err(unavailable)?;
    let Some(row) = verify_secret(&state, id, secret) else {
        return Err(Rejection::token(
            "unknown join token: it is incorrect, revoked, or belongs to another cluster",
        ));
    };
    if row.role != wanted {
        return Err(Rejection::token(
            CommandError::TokenRole {
                is: row.role,
                wanted,
            }
            .to_string(),
        ));
    }
    if shared.store.env.clock.now() >= row.expires_at {
        return Err(Rejection::token(format!(
            "the join token expired at {}",
            row.expires_at
        )));
    }
    let row = row.clone();
    Ok((state, row))
}

async fn redeem_agent(shared: &Shared, request: &JoinRequest) -> Result<JoinResponse, Rejection> {
    let JoinRequest {
        versions,
        token_id,
        secret,
        csr,
        name,
    } = request;
    let (state, row) = validate_token(shared, *versions, token_id, secret, Role::Agent).await?;
    let now = shared.store.env.clock.now();
    if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
        return Err(Rejection {
            code: &code::BAD_REQUEST,
            message: format!("the host name must have 1 to {NAME_MAX} printable characters"),
        });
    }
    let key = VerifiedCsr::parse(csr).map_err(|e| Rejection {
        code: &code::BAD_REQUEST,
        message: ErrorChain(&e).to_string(),
    })?;
    let existing_node = state
        .nodes
        .values()
        .find(|n| n.key_fingerprint == key.key_fingerprint)
        .map(|n| n.id);
    let expires_at: Timestamp = now + AGENT_LIFETIME;
    let (node, command) = match existing_node {
        Some(node) => (
            node,
            Command::NodeCertificate {
                node,
                key_fingerprint: key.key_fingerprint.to_vec(),
                expires_at,
            },
        ),
        None if row.uses_left == 0 => {
            return Err(Rejection::token("the join token has been used up"));
        }
        None => {
            let node = NodeId(shared.store.env.new_id());
            let key_fingerprint = key.key_fingerprint.to_vec();
            (
                node,
                Command::AdmitNode {
                    token: row.id,
                    node,
                    name: name.clone(),
                    key_fingerprint,
                    certificate_expires_at: expires_at,
                },
            )
        }
    };
    // Sign before committing, so that a failed signature does not consume the token.
    let issued = shared.identity.issue_agent(&key, node).map_err(|e| {
        tracing::error!(error = %ErrorChain(&e), "failed to issue a certificate");
        Rejection {
            code: &code::INTERNAL,
            message: "the server failed to issue a certificate; see the server's log".into(),
        }
    })?;
    match shared.store.propose(command).await.map_err(unavailable)? {
        // Another host used the token first, or it has just expired.
        ApplyResult::Refused(
            refusal @ (CommandError::TokenUnknown
            | CommandError::TokenExpired
            | CommandError::TokenUsedUp
            | CommandError::TokenRole { .. }),
        ) => Err(Rejection::token(refusal.to_string())),
        ApplyResult::Refused(refusal) => Err(Rejection {
            code: &code::CONFLICT,
            message: refusal.to_string(),
        }),
        _ => Ok(JoinResponse {
            cluster: shared.identity.cluster(),
            node,
            certificate: issued.certificate,
            ca: issued.issuer,
        }),
    }
}

/// Admits a server and returns the credentials and membership that it needs.
async fn redeem_server(
    shared: &Shared,
    request: &ServerJoinRequest,
) -> Result<ServerJoinResponse, Rejection> {
    let ServerJoinRequest {
        versions,
        token_id,
        secret,
        csr,
        server,
    } = request;
    let (state, row) = validate_token(shared, *versions, token_id, secret, Role::Server).await?;
    let bad_request = |message: String| Rejection {
        code: &code::BAD_REQUEST,
        message,
    };
    let server: ServerFacts = server
        .decode()
        .map_err(|_| bad_request("failed to decode the joining server's facts".into()))?;
    let printable = |text: &str| {
        !text.is_empty() && text.len() <= NAME_MAX && !text.chars().any(char::is_control)
    };
    if !printable(&server.name) || !printable(&server.version) {
        return Err(bad_request(format!(
            "the host name and the version must have 1 to {NAME_MAX} printable characters"
        )));
    }
    if let Some(address) = [&server.address, &server.api]
        .into_iter()
        .find(|a| !is_host_port(a))
    {
        return Err(bad_request(format!(
            "`{}` is not an address of the form host:port",
            sanitize(address)
        )));
    }
    let key = VerifiedCsr::parse(csr).map_err(|e| bad_request(ErrorChain(&e).to_string()))?;
    let find_server = |state: &State| {
        state
            .servers
            .values()
            .find(|s| s.key_fingerprint == key.key_fingerprint)
            .map(|s| s.id)
    };
    if find_server(&state).is_none() && row.uses_left == 0 {
        return Err(Rejection::token("the join token has been used up"));
    }
    let command = Command::AdmitServer {
        token: Some(row.id),
        server,
        key_fingerprint: key.key_fingerprint.to_vec(),
    };
    match shared.store.propose(command).await.map_err(unavailable)? {
        ApplyResult::Refused(
            refusal @ (CommandError::TokenUnknown
            | CommandError::TokenExpired
            | CommandError::TokenUsedUp
            | CommandError::TokenRole { .. }),
        ) => {
            return Err(Rejection::token(refusal.to_string()));
        }
        ApplyResult::Refused(refusal) => {
            return Err(Rejection {
                code: &code::CONFLICT,
                message: refusal.to_string(),
            });
        }
        _ => {}
    }
    let mut state = shared.store.state();
    if find_server(&state).is_none() {
        // The command was committed through another server and is not yet applied here.
        state = shared.store.read().await.map_err(unavailable)?;
    }
    let internal = |message: &str| Rejection {
        code: &code::INTERNAL,
        message: message.into(),
    };
    let id = find_server(&state)
        .ok_or_else(|| internal("the server was admitted but is missing from the state"))?;
    let cluster = state
        .cluster
        .as_ref()
        .ok_or_else(|| internal("the cluster has not been created yet"))?;
    let servers: Vec<&ServerRow> = state.servers.values().map(|row| &**row).collect();
    let rotating = || Rejection {
        code: &code::NO_LEADER,
        message: "the root key is being rotated; try again".into(),
    };
    let root_key = shared
        .identity
        .root_key_text(cluster)
        .ok_or_else(rotating)?;
    Ok(ServerJoinResponse {
        server: id,
        cluster: Blob::encode(&cluster.without_recovery_hold()),
        root_key: root_key.as_bytes().to_vec(),
        admin_token: shared.admin.expose().to_owned(),
        servers: Blob::encode(&servers),
    })
}

fn unavailable(error: crate::store::ProposeError) -> Rejection {
    Rejection {
        code: &code::NO_LEADER,
        message: error.to_string(),
    }
}
