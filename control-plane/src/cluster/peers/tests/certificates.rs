//! Tests of peer authentication at both ends of a connection.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_another_id_is_rejected() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let three = fixture.start(3, echo.clone());
    let one = fixture.caller(1);
    fixture.server(2);
    let reason = expect_refusal(
        &one,
        &Peer {
            id: 2,
            addr: three.addr.to_string(),
        },
    )
    .await;
    assert!(
        reason.contains("server/3") && reason.contains("expected server/2"),
        "{reason}"
    );
    assert_eq!(echo.calls(), 0);
    append(&one, &three.peer(), "the right one").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_cannot_call_as_a_server() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let agent = QuicPeers::new(fixture.settings(1, fixture.agent())).unwrap();
    let reason = expect_refusal(&agent, &two.peer()).await;
    assert!(reason.contains("not to a server"), "{reason}");
    assert_eq!(echo.calls(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_without_a_certificate_or_with_the_callees_is_refused() {
    #[derive(Debug)]
    struct Nothing;
    impl ResolvesClientCert for Nothing {
        fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            None
        }
        fn has_certs(&self) -> bool {
            false
        }
    }
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let anonymous = QuicPeers::new(PeerSettings {
        certificate: Arc::new(Nothing),
        ..fixture.settings(1, fixture.server(1))
    })
    .unwrap();
    let reason = expect_refusal(&anonymous, &two.peer()).await;
    assert!(reason.contains("must present a certificate"), "{reason}");
    let itself = QuicPeers::new(two.settings.clone()).unwrap();
    let reason = expect_refusal(&itself, &two.peer()).await;
    assert!(reason.contains("this server's own ID"), "{reason}");
    assert_eq!(echo.calls(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_another_cluster_are_refused_by_both_ends() {
    let fixture = Fixture::new();
    let other = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let one = fixture.caller(1);
    append(&one, &two.peer(), "of this cluster").await.unwrap();

    // The caller refuses a foreign server's certificate.
    let foreign = other.server(2);
    let settings = PeerSettings {
        roots: other.roots.clone(),
        ..fixture.settings(2, foreign)
    };
    let impostor = TestServer::start(settings, echo.clone(), None);
    let fresh = fixture.caller(3);
    let reason = expect_refusal(&fresh, &impostor.peer()).await;
    println!("{reason}");
    // The callee refuses a foreign caller, even one that trusts this cluster's CA.
    let foreigner = QuicPeers::new(fixture.settings(1, other.server(1))).unwrap();
    let reason = expect_refusal(&foreigner, &two.peer()).await;
    assert!(reason.contains("a different cluster"), "{reason}");

    // A certificate from this cluster's CA that names another cluster.
    let key = Key::generate().unwrap();
    let secret = Key::generate().unwrap();
    let ca_key = secret.to_pkcs8();
    let mut fixture = fixture;
    let twin_cluster = ClusterId(HostEnv::new().new_id());
    let self_signed = {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        params.self_signed(secret.pair()).unwrap().der().to_vec()
    };
    let twin = Ca::open(
        twin_cluster,
        &self_signed,
        Key::from_pkcs8(&ca_key).unwrap(),
    )
    .unwrap();
    fixture.ca = Ca::open(
        fixture.cluster,
        &self_signed,
        Key::from_pkcs8(&ca_key).unwrap(),
    )
    .unwrap();
    fixture.roots = TrustRoots::new(&[&self_signed]).unwrap();
    let two = fixture.start(2, echo.clone());
    append(&fixture.caller(1), &two.peer(), "under the same authority")
        .await
        .unwrap();
    let certificate = fixed_certificate(
        twin.issue_server(&key, 1, &[], &fixture.env)
            .unwrap()
            .certificate,
        &key,
    );
    fixture.pins.set(1, key.fingerprint());
    let reason = expect_refusal(
        &QuicPeers::new(fixture.settings(1, certificate)).unwrap(),
        &two.peer(),
    )
    .await;
    assert!(reason.contains("belongs to cluster"), "{reason}");
    assert_eq!(echo.calls(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_after_a_hundred_days_offline() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    fixture.advance_days(100);
    append(&one, &two.peer(), "both certificates have expired")
        .await
        .unwrap();
}

/// One host's clock is hours ahead, and the host issues its own certificate with that time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_yet_valid_certificate_is_accepted_only_with_a_pinned_key() {
    let fixture = Fixture::new();
    fixture.advance_days(1);
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    fixture.clock.0.store(0, Ordering::Relaxed);
    append(&one, &two.peer(), "both certificates are not valid yet")
        .await
        .unwrap();
    fixture.pins.set(1, [0; 32]);
    let refused = append(
        &QuicPeers::new(one.settings.clone()).unwrap(),
        &two.peer(),
        "another key",
    )
    .await;
    assert!(
        matches!(
            refused,
            Err(PeerError::Unreachable(_) | PeerError::NotSent(_))
        ),
        "{refused:?}"
    );
}

/// Calls with expired certificates, while the verifying end has `key` pinned for the caller (`ours`) or the callee.
async fn call_with_expired_certificates(
    ours: bool,
    key: Option<[u8; 32]>,
) -> Result<Bytes, PeerError> {
    let fixture = Fixture::new();
    let first = fixture.server(1);
    let second = fixture.server(2);
    let pins = |server: u64| {
        let table = PinTable::new([]);
        for n in 1..=2 {
            use optimus_host::tls::PinnedKeys as _;
            let pinned = if n == server {
                key
            } else {
                fixture.pins.server_key(n)
            };
            pinned.into_iter().for_each(|key| table.set(n, key));
        }
        table
    };
    let (their_pins, our_pins) = if ours {
        (pins(1), fixture.pins.clone())
    } else {
        (fixture.pins.clone(), pins(2))
    };
    let two = TestServer::start(
        PeerSettings {
            pins: their_pins,
            ..fixture.settings(2, second)
        },
        Arc::new(Echo::default()),
        None,
    );
    let one = QuicPeers::new(PeerSettings {
        pins: our_pins,
        ..fixture.settings(1, first)
    })
    .unwrap();
    fixture.advance_days(100);
    append(&one, &two.peer(), "?").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_is_accepted_only_with_a_pinned_key() {
    for ours in [true, false] {
        for key in [Some([0; 32]), None] {
            let refused = call_with_expired_certificates(ours, key).await;
            assert!(
                matches!(
                    refused,
                    Err(PeerError::Unreachable(_) | PeerError::NotSent(_))
                ),
                "ours: {ours}, record: {key:?}: {refused:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_differs_from_the_pin_is_refused() {
    let fixture = Fixture::new();
    let two = fixture.start(2, Arc::new(Echo::default()));
    let one = fixture.caller(1);
    for server in 1..=2 {
        fixture.pins.set(server, [0; 32]);
    }
    let refused = append(&one, &two.peer(), "under a known number").await;
    assert!(
        matches!(
            refused,
            Err(PeerError::Unreachable(_) | PeerError::NotSent(_))
        ),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_server_is_refused_from_its_next_call_on() {
    let fixture = Fixture::new();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let one = fixture.caller(1);
    append(&one, &two.peer(), "a member").await.unwrap();
    fixture.pins.remove(1);
    let before = echo.calls();
    let reason = expect_refusal(&one, &two.peer()).await;
    println!("{reason}");
    assert_eq!(
        echo.calls(),
        before,
        "a removed server's request must not reach the handler"
    );
    let reconnected = QuicPeers::new(one.settings.clone()).unwrap();
    let reason = expect_refusal(&reconnected, &two.peer()).await;
    assert!(reason.contains("revoked"), "{reason}");
    // In the other direction, no server calls a removed one.
    fixture.pins.set(1, [1; 32]);
    fixture.pins.remove(2);
    let fresh = fixture.caller(3);
    let reason = expect_refusal(&fresh, &two.peer()).await;
    println!("{reason}");
    assert_eq!(echo.calls(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_is_rotated_without_downtime() {
    let mut fixture = Fixture::new();
    let old = fixture.ca.certificate().to_vec();
    let echo = Arc::new(Echo::default());
    let two = fixture.start(2, echo.clone());
    let one = fixture.caller(1);
    append(&one, &two.peer(), "under the old one")
        .await
        .unwrap();

    let (next, _) = Ca::create(fixture.cluster, &fixture.env).unwrap();
    let next_der = next.certificate().to_vec();
    fixture.roots.replace(&[&old, &next_der]).unwrap();
    fixture.ca = next;
    let three = fixture.start(3, echo.clone());
    let four = fixture.caller(4);
    append(&one, &three.peer(), "old calls new").await.unwrap();
    append(&four, &two.peer(), "new calls old").await.unwrap();

    fixture.roots.replace(&[&next_der]).unwrap();
    append(&one, &two.peer(), "what is connected stays")
        .await
        .unwrap();
    let late = QuicPeers::new(one.settings.clone()).unwrap();
    let reason = expect_refusal(&late, &three.peer()).await;
    assert!(reason.contains("a different cluster"), "{reason}");
    append(&four, &three.peer(), "under the new one")
        .await
        .unwrap();
}
