//! Tests of joining with valid and invalid join tokens, and of the server's identity.

use std::os::unix::fs::PermissionsExt as _;

use optimus_agent::link::{AgentIdentity, JoinError, join, join_or_open};
use optimus_common::join_token::{JoinToken, JoinTokenError, Role};
use optimus_common::{Span, TokenId};
use optimus_control_plane::identity::join_tokens::JoinTokens;
use optimus_control_plane::identity::{Identity, IdentityError, ServerNames};
use optimus_control_plane::store::Store;

use super::support::*;

/// Extracts the code and message of a rejected join.
fn refusal(result: Result<AgentIdentity, JoinError>) -> (String, String) {
    match result {
        Err(JoinError::Refused { code, message }) => (code, message),
        other => panic!("expected a refusal, got {other:?}"),
    }
}

/// Modifies a token and re-encodes it with a valid checksum.
fn modify_token(text: &str, change: impl FnOnce(&mut JoinToken)) -> String {
    let mut token = JoinToken::decode(text).unwrap();
    change(&mut token);
    token.encode()
}

#[tokio::test]
async fn valid_token_admits_one_node_and_its_identity_is_private() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    let identity = join(&token, "host-1", node_dir.path(), &test.env)
        .await
        .unwrap();
    assert_eq!(identity.cluster, server.identity.cluster());
    let node = server.store.now().nodes[&identity.node].clone();
    assert_eq!(node.facts.name, "host-1");
    assert_eq!(
        node.certificate_expires_at.0 / 1000,
        identity.not_after.0 / 1000
    );
    let stored = AgentIdentity::open(node_dir.path()).unwrap().unwrap();
    assert_eq!(
        (stored.node, stored.servers),
        (identity.node, vec![server.address.to_string()])
    );
    let mode = |name: &str| {
        std::fs::metadata(node_dir.path().join(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!((mode("identity"), mode("identity/agent")), (0o700, 0o600));
    assert_eq!(
        std::fs::read_dir(node_dir.path().join("identity"))
            .unwrap()
            .count(),
        1,
        "the pending key is gone"
    );

    let second = tempfile::tempdir().unwrap();
    let (code, message) = refusal(join(&token, "host-2", second.path(), &test.env).await);
    assert_eq!(code, "OPT-1201");
    assert!(message.contains("used up"), "{message}");
    // A node that has joined needs no token, and ignores a used-up one.
    let reopened = join_or_open(Some(&token), "host-1", node_dir.path(), &test.env)
        .await
        .unwrap();
    assert_eq!(reopened.node, identity.node);
    server.stop().await;
}

#[tokio::test]
async fn lost_join_response_consumes_no_second_use_and_creates_no_second_node() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    let pending = node_dir.path().join("identity/pending-key");
    // Simulate a response lost after the server's commit: the key exists, but the identity does not.
    let probe = join("opt_join_x", "host-1", node_dir.path(), &test.env).await;
    assert!(matches!(probe, Err(JoinError::Token(_))));
    let wrong = modify_token(&token, |t| t.secret = "wrong".into());
    refusal(join(&wrong, "host-1", node_dir.path(), &test.env).await);
    let key = std::fs::read(&pending).unwrap();
    let first = join(&token, "host-1", node_dir.path(), &test.env)
        .await
        .unwrap();
    std::fs::remove_file(node_dir.path().join("identity/agent")).unwrap();
    optimus_host::files::write_private(&pending, &key).unwrap();
    let second = join(&token, "host-1", node_dir.path(), &test.env)
        .await
        .unwrap();
    assert_eq!(second.node, first.node);
    assert_eq!(server.store.now().nodes.len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn join_without_a_leader_succeeds_once_one_is_elected() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    server.store.lead(false);
    let proposals = || {
        server
            .store
            .proposals
            .load(std::sync::atomic::Ordering::Relaxed)
    };
    let before = proposals();
    let elected = async {
        until("the join was rejected for lack of a leader", || {
            proposals() > before
        })
        .await;
        server.store.lead(true);
    };
    let (joined, ()) = tokio::join!(
        join_or_open(Some(&token), "host-1", node_dir.path(), &test.env),
        elected
    );
    let node = joined.unwrap().node;
    let state = server.store.now();
    assert!(state.nodes.len() == 1 && state.nodes.contains_key(&node));
    server.stop().await;
}

#[tokio::test]
async fn wrong_secret_and_unknown_token_get_the_same_rejection() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    let secret = modify_token(&token, |t| t.secret = "d3Jvbmc".into());
    let unknown = modify_token(&token, |t| t.id = TokenId(uuid::Uuid::from_u128(9)));
    let a = refusal(join(&secret, "h", node_dir.path(), &test.env).await);
    let b = refusal(join(&unknown, "h", node_dir.path(), &test.env).await);
    assert_eq!(a, b);
    assert_eq!(a.0, "OPT-1201");
    assert!(server.store.now().nodes.is_empty());
    // The token is still usable.
    join(&token, "h", node_dir.path(), &test.env).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn expired_token_is_rejected_by_agent_and_server() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server
        .gateway
        .create(Role::Agent, Span::secs(60), 5)
        .await
        .unwrap()
        .token;
    let agent = TestEnv::new();
    agent.advance(Span::secs(61));
    let error = join(&token, "h", node_dir.path(), &agent.env)
        .await
        .unwrap_err();
    assert!(
        matches!(error, JoinError::Token(JoinTokenError::Expired { .. })),
        "{error}"
    );
    // If the agent's clock is behind, the server's clock decides.
    test.advance(Span::secs(61));
    let (code, message) = refusal(join(&token, "h", node_dir.path(), &TestEnv::new().env).await);
    assert_eq!(code, "OPT-1201");
    assert!(message.contains("expired"), "{message}");
    // A token with a forged expiry is checked against the stored one.
    let forged = modify_token(&token, |t| t.expires_at = t.expires_at + HOUR);
    let (code, _) = refusal(join(&forged, "h", node_dir.path(), &test.env).await);
    assert_eq!(code, "OPT-1201");
    server.stop().await;
}

#[tokio::test]
async fn tampered_token_is_rejected_before_any_packet_is_sent() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    let before = server
        .store
        .proposals
        .load(std::sync::atomic::Ordering::Relaxed);
    for bad in [
        token[..token.len() - 5].to_owned(),
        token.replace("opt_join_h", "opt_join_i"),
        format!("{token}0"),
        String::new(),
    ] {
        let error = join(&bad, "h", node_dir.path(), &test.env)
            .await
            .unwrap_err();
        assert!(matches!(error, JoinError::Token(_)), "{error}");
    }
    assert_eq!(
        server
            .store
            .proposals
            .load(std::sync::atomic::Ordering::Relaxed),
        before
    );
    assert!(
        !node_dir.path().join("identity").exists(),
        "an invalid token must not create any files"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_server_of_another_cluster_is_not_given_the_secret() {
    let test = TestEnv::new();
    let a_dir = tempfile::tempdir().unwrap();
    let b_dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let a = Server::start(&test, a_dir.path()).await;
    let b = Server::start(&test, b_dir.path()).await;
    let token = modify_token(&a.token(1).await, |t| {
        t.servers = vec![b.address.to_string()]
    });
    let error = join(&token, "h", node_dir.path(), &test.env)
        .await
        .unwrap_err();
    assert!(
        matches!(&error, JoinError::WrongCluster { server } if *server == b.address.to_string()),
        "{error}"
    );
    // The agent finds the right server in a list that includes a wrong one.
    let token = modify_token(&token, |t| {
        t.servers = vec![b.address.to_string(), a.address.to_string()]
    });
    let identity = join(&token, "h", node_dir.path(), &test.env).await.unwrap();
    assert_eq!(identity.cluster, a.identity.cluster());
    let other = join_or_open(Some(&b.token(1).await), "h", node_dir.path(), &test.env)
        .await
        .unwrap_err();
    assert!(matches!(other, JoinError::OtherCluster { .. }), "{other}");
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn token_guessing_is_rate_limited() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let token = server.token(1).await;
    let wrong = modify_token(&token, |t| t.secret = "guess".into());
    for _ in 0..10 {
        assert_eq!(
            refusal(join(&wrong, "h", node_dir.path(), &test.env).await).0,
            "OPT-1201"
        );
    }
    let (code, message) = refusal(join(&token, "h", node_dir.path(), &test.env).await);
    assert_eq!(code, "OPT-1113");
    assert!(message.contains("wait"), "{message}");
    assert!(server.store.now().nodes.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn token_ttl_and_uses_are_bounded() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    for (ttl, uses) in [
        (Span(0), 1),
        (Span(31 * 24 * HOUR.0), 1),
        (HOUR, 0),
        (HOUR, 10_001),
    ] {
        assert!(
            server.gateway.create(Role::Agent, ttl, uses).await.is_err(),
            "{ttl} {uses}"
        );
    }
    let created = server.gateway.create(Role::Agent, HOUR, 3).await.unwrap();
    let row = server.store.now().tokens[&created.id.parse::<TokenId>().unwrap()].clone();
    let secret = JoinToken::decode(&created.token).unwrap().secret;
    assert_eq!(
        row.secret_hash,
        optimus_host::tls::sha256(secret.as_bytes())
    );
    assert!(
        !format!("{:?}", server.store.now()).contains(&secret),
        "the state holds no secret"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_restarted_server_is_the_same_cluster_and_needs_its_root_key() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(TestStore::new(), test.env.clone());
    let names = ServerNames {
        server: 1,
        names: vec!["optimus.example.org".into()],
    };
    let first = Identity::bootstrap(dir.path(), &store, &names)
        .await
        .unwrap();
    let second = Identity::bootstrap(dir.path(), &store, &names)
        .await
        .unwrap();
    assert_eq!(
        (first.cluster(), first.ca_der()),
        (second.cluster(), second.ca_der())
    );
    assert!(first.ca_pem().starts_with("-----BEGIN CERTIFICATE-----\n"));
    assert!(!second.renew_if_due().unwrap());
    test.advance(Span(46 * 24 * HOUR.0));
    let before = second.certificate_expires_at();
    assert!(second.renew_if_due().unwrap() && second.certificate_expires_at() > before);

    let key = dir.path().join("root.key");
    let text = std::fs::read_to_string(&key).unwrap();
    assert!(
        !format!("{:?}", store.state()).contains(text.trim().rsplit(':').next().unwrap()),
        "the root key is not in the state"
    );
    std::fs::remove_file(&key).unwrap();
    let error = Identity::bootstrap(dir.path(), &store, &names)
        .await
        .err()
        .unwrap();
    assert!(error.to_string().contains("missing"), "{error}");
    assert!(
        !key.exists(),
        "a missing root key must not be replaced with a new one"
    );
    let elsewhere = tempfile::tempdir().unwrap();
    Identity::bootstrap(
        elsewhere.path(),
        &Store::new(TestStore::new(), test.env.clone()),
        &names,
    )
    .await
    .unwrap();
    std::fs::copy(elsewhere.path().join("root.key"), &key).unwrap();
    let error = Identity::bootstrap(dir.path(), &store, &names)
        .await
        .err()
        .unwrap();
    assert!(matches!(error, IdentityError::RootKey(_)), "{error}");
}

#[tokio::test]
async fn certificate_issued_under_a_fast_clock_is_replaced_after_correction() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(TestStore::new(), test.env.clone());
    test.advance(Span(10 * 24 * HOUR.0));
    let identity = Identity::bootstrap(
        dir.path(),
        &store,
        &ServerNames {
            server: 1,
            names: vec![],
        },
    )
    .await
    .unwrap();
    let before = identity.certificate_expires_at();
    test.shift(-10 * 24 * HOUR.0 as i64);
    assert!(identity.renew_if_due().unwrap() && identity.certificate_expires_at() < before);
    assert!(!identity.renew_if_due().unwrap());
}

/// Runs a TLS handshake in memory and returns the text of the first error.
fn handshake(
    server: std::sync::Arc<rustls::ServerConfig>,
    client: rustls::ClientConfig,
    name: &str,
) -> Result<(), String> {
    let name = rustls_pki_types::ServerName::try_from(name.to_owned()).unwrap();
    let mut client = rustls::ClientConnection::new(std::sync::Arc::new(client), name).unwrap();
    let mut server = rustls::ServerConnection::new(server).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets().map_err(|e| e.to_string())?;
        let mut wire = Vec::new();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets().map_err(|e| e.to_string())?;
    }
    Ok(())
}

#[tokio::test]
async fn api_certificate_is_valid_for_all_server_names() {
    use rustls_pki_types::pem::PemObject as _;
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(TestStore::new(), test.env.clone());
    let names = ServerNames {
        server: 1,
        names: vec!["optimus.example.org".into(), "10.1.2.3".into()],
    };
    let identity = Identity::bootstrap(dir.path(), &store, &names)
        .await
        .unwrap();
    let client = || {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(
                rustls_pki_types::CertificateDer::from_pem_slice(identity.ca_pem().as_bytes())
                    .unwrap(),
            )
            .unwrap();
        rustls::ClientConfig::builder_with_provider(optimus_host::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth()
    };
    for name in [
        "localhost",
        "127.0.0.1",
        "::1",
        "optimus.example.org",
        "10.1.2.3",
    ] {
        handshake(
            identity.api_tls(identity.api_certificate()).unwrap(),
            client(),
            name,
        )
        .unwrap_or_else(|e| panic!("{name}: {e}"));
    }
    assert!(
        handshake(
            identity.api_tls(identity.api_certificate()).unwrap(),
            client(),
            "example.org"
        )
        .unwrap_err()
        .contains("not valid for name")
    );
}
