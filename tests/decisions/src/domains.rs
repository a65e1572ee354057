//! Tests of domain ownership, URLs and certificate selection.

use optimus_api_types::v1::{CertificateState, UpdateIngressRequest};
use optimus_common::protocol::ProxyFacts;
use optimus_common::spec::network::NetworkSpec;
use optimus_core::ingress::{
    certificates_in_use, published_ports_of, routes_of, updated_settings, urls_of,
};

use super::*;

fn key_in(project: &str, name: &str) -> WorkloadKey {
    WorkloadKey {
        project: Name::new(project).unwrap(),
        ..key(name)
    }
}

pub(super) fn web(domains: &[&str]) -> WorkloadSpec {
    let domains = domains.iter().map(|route| route.parse().unwrap()).collect();
    WorkloadSpec {
        replicas: Some(1),
        network: NetworkSpec {
            domains,
            ..NetworkSpec::default()
        },
        ..spec()
    }
}

fn publishing(port: u16) -> WorkloadSpec {
    let mut spec = web(&[]);
    spec.network
        .publish
        .insert(Name::new("http").unwrap(), port);
    spec
}

fn refusal(result: ApplyResult) -> Result<(), String> {
    match result {
        ApplyResult::Refused(error) => Err(error.to_string()),
        _ => Ok(()),
    }
}

pub(super) fn deploy_all(
    world: &mut World,
    specs: Vec<(WorkloadKey, WorkloadSpec)>,
) -> Result<(), String> {
    let item = |(key, spec)| DeployItem {
        key,
        spec: Arc::new(spec),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
        provenance: Default::default(),
    };
    let items = specs.into_iter().map(item).collect();
    let result = refusal(world.apply(Command::Deploy { items }));
    let reloaded = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert!(reloaded.has_same_claims(&world.state));
    result
}

fn deploy(world: &mut World, project: &str, name: &str, spec: WorkloadSpec) -> Result<(), String> {
    deploy_all(world, vec![(key_in(project, name), spec)])
}

fn change(world: &mut World, change: IngressChange) -> Result<(), String> {
    refusal(world.apply(Command::Ingress(change)))
}

pub(super) fn configure(world: &mut World, request: serde_json::Value) -> Result<(), String> {
    let request: UpdateIngressRequest = serde_json::from_value(request).unwrap();
    let settings = updated_settings(&world.state.ingress.settings, &request)?;
    change(world, IngressChange::SetSettings(settings))
}

pub(super) fn routes(world: &World, name: &str) -> Vec<String> {
    routes_of(&world.state, &key(name))
        .into_iter()
        .map(|route| route.host + route.path.as_str())
        .collect()
}

fn certificate(world: &World, host: &str, lifetime: u64) -> StoredCertificate {
    let not_before = world.now;
    let not_after = world.now + Span::secs(lifetime);
    let hosts = vec![host.to_owned()];
    let issuer = "Test CA".to_owned();
    StoredCertificate {
        chain: vec![vec![1]],
        key_sealed: vec![2],
        hosts,
        issuer,
        not_before,
        not_after,
        directory: None,
    }
}

fn vault() -> WrappedDataKey {
    WrappedDataKey {
        id: vec![1],
        key_sealed: vec![2],
        root_key: vec![],
    }
}

#[test]
fn network_features_need_cluster_version_5() {
    let mut world = World::new(1);
    world.state.cluster.as_mut().unwrap().version = 4;
    let not_yet = ApplyResult::Refused(CommandError::ClusterVersionTooLow {
        cluster: 4,
        needed: 5,
    });
    assert_eq!(world.deploy("web", web(&["shop.test"])), not_yet);
    assert_eq!(
        world.apply(Command::Ingress(IngressChange::ClearAccount)),
        not_yet
    );
    let item = DeployItem {
        key: key("web"),
        spec: Arc::new(publishing(8000)),
        source: None,
        file: None,
        deployment: DeploymentId(id(9)),
        provenance: Default::default(),
    };
    assert_eq!(
        world.apply(Command::Promote {
            items: vec![item],
            origins: BTreeMap::new(),
            revision: 0
        }),
        not_yet
    );
    deploy(&mut world, "shop", "web", web(&[])).unwrap();
    assert!(
        !world
            .state
            .to_bytes()
            .windows(7)
            .any(|bytes| bytes == b"ingress"),
        "version 4 state must keep its encoding"
    );
}

#[test]
fn host_belongs_to_one_project() {
    let mut world = World::new(1);
    deploy(
        &mut world,
        "shop",
        "web",
        web(&["www.shop.test", "*.apps.test"]),
    )
    .unwrap();
    for taken in [
        "www.shop.test",
        "www.shop.test/blog",
        "*.shop.test",
        "one.apps.test",
        "*.apps.test/x",
    ] {
        let error = deploy(&mut world, "blog", "site", web(&[taken])).unwrap_err();
        assert!(
            error.contains("another project") && !error.contains("shop/dev"),
            "{taken}: {error}"
        );
    }
    deploy(
        &mut world,
        "blog",
        "site",
        web(&["blog.shop.test", "deep.one.apps.test"]),
    )
    .unwrap();
    deploy(
        &mut world,
        "shop",
        "api",
        web(&["www.shop.test/api", "one.apps.test"]),
    )
    .unwrap();
    assert!(
        deploy(&mut world, "shop", "other", web(&["www.shop.test/api"]))
            .unwrap_err()
            .contains("routed to shop/dev/api")
    );
    let twins = vec![
        (key("one"), web(&["twin.test"])),
        (key("two"), web(&["twin.test"])),
    ];
    assert!(
        deploy_all(&mut world, twins)
            .unwrap_err()
            .contains("routed to shop/dev/two")
    );

    world.apply(Command::RemoveWorkload {
        key: key_in("blog", "site"),
    });
    deploy(&mut world, "shop", "other", web(&["blog.shop.test"])).unwrap();
}

#[test]
fn published_port_belongs_to_one_workload() {
    let mut world = World::new(1);
    deploy(&mut world, "shop", "db", publishing(15432)).unwrap();
    assert!(
        deploy(&mut world, "shop", "cache", publishing(15432))
            .unwrap_err()
            .contains("published by shop/dev/db")
    );
    assert!(
        deploy(&mut world, "blog", "db", publishing(15432))
            .unwrap_err()
            .contains("published by another project")
    );
    assert_eq!(
        published_ports_of(&world.state, &key("db"))
            .iter()
            .map(|port| port.number)
            .collect::<Vec<_>>(),
        [15432]
    );
}

#[test]
fn old_domain_is_kept_until_the_deployment_succeeds_and_no_rollback_takes_it_back() {
    let mut world = World::new(1);
    deploy(&mut world, "shop", "web", web(&["old.test"])).unwrap();
    world.run(60);
    deploy(&mut world, "shop", "web", web(&["new.test"])).unwrap();
    assert_eq!(routes(&world, "web"), ["new.test", "old.test"]);
    assert!(deploy(&mut world, "blog", "site", web(&["old.test"])).is_err());
    world.run(60);
    assert_eq!(routes(&world, "web"), ["new.test"]);

    deploy(&mut world, "blog", "site", web(&["old.test"])).unwrap();
    let action = DeploymentAction::RollBack { to: Some(1) };
    let rollback = Command::ControlDeployment {
        key: key("web"),
        action,
        reason: None,
        deployment: DeploymentId(world.next_id()),
    };
    world.apply(rollback);
    world.run(60);
    assert_eq!(routes(&world, "web"), ["new.test"]);
}

#[test]
fn one_deploy_moves_a_domain_between_workloads() {
    let mut world = World::new(1);
    deploy(&mut world, "shop", "blue", web(&["shop.test"])).unwrap();
    world.run(60);
    deploy_all(
        &mut world,
        vec![(key("blue"), web(&[])), (key("green"), web(&["shop.test"]))],
    )
    .unwrap();
    assert!(routes(&world, "blue").is_empty());
    assert_eq!(routes(&world, "green"), ["shop.test"]);
}

#[test]
fn api_domain_and_default_hosts_are_reserved() {
    let mut world = World::new(1);
    configure(
        &mut world,
        serde_json::json!({"base_domain": "Apps.Test", "api_domain": "api.test"}),
    )
    .unwrap();
    assert!(
        deploy(&mut world, "shop", "web", web(&["api.test/x"]))
            .unwrap_err()
            .contains("API domain")
    );
    for reserved in [
        "site.prod.blog.apps.test",
        "api.dev.shop.apps.test",
        "*.prod.blog.apps.test",
    ] {
        assert!(
            deploy(&mut world, "shop", "web", web(&[reserved]))
                .unwrap_err()
                .contains("default URLs"),
            "{reserved}"
        );
    }
    deploy(
        &mut world,
        "shop",
        "web",
        web(&[
            "web.dev.shop.apps.test",
            "a.b.c.other.test",
            "a.b.c.d.apps.test",
        ]),
    )
    .unwrap();
    assert_eq!(
        routes(&world, "web"),
        [
            "web.dev.shop.apps.test",
            "a.b.c.other.test",
            "a.b.c.d.apps.test"
        ]
    );
    assert!(
        configure(&mut world, serde_json::json!({"base_domain": "other.test"}))
            .unwrap_err()
            .contains("default URLs")
    );
    assert!(
        configure(
            &mut world,
            serde_json::json!({"api_domain": "a.b.c.other.test"})
        )
        .unwrap_err()
        .contains("API domain")
    );
}

#[test]
fn invalid_settings_are_refused() {
    let mut world = World::new(1);
    for request in [
        serde_json::json!({"base_domain": "*.apps.test"}),
        serde_json::json!({"base_domain": "apps.test", "api_domain": "a.b.c.apps.test"}),
        serde_json::json!({"acme_directory": "http://ca.test/directory"}),
        serde_json::json!({"acme_email": "ops"}),
        serde_json::json!({"acme_ca": "not PEM"}),
        serde_json::json!({"ingress_label": "edge"}),
        serde_json::json!({"proxy_protocol": true}),
    ] {
        assert!(configure(&mut world, request.clone()).is_err(), "{request}");
    }
    configure(&mut world, serde_json::json!({"acme_directory": "https://ca.test/directory", "ingress_label": "role=edge"})).unwrap();
    assert!(view::ingress(&world.state, world.now).nodes.is_empty());
    configure(
        &mut world,
        serde_json::json!({"acme_directory": "", "ingress_label": ""}),
    )
    .unwrap();
    assert!(world.state.ingress.is_default());
}

#[test]
fn urls_follow_certificates_and_ingress_ports() {
    let mut world = World::new(1);
    let urls = |world: &World| urls_of(&world.state, &key("web"));
    configure(&mut world, serde_json::json!({"base_domain": "localhost"})).unwrap();
    deploy(
        &mut world,
        "shop",
        "web",
        web(&["shop.test/api", "*.shop.test"]),
    )
    .unwrap();
    assert_eq!(
        urls(&world)[0],
        "http://shop.test/api",
        "Let's Encrypt issues nothing for a reserved name"
    );
    configure(
        &mut world,
        serde_json::json!({"acme_directory": "https://ca.test/directory"}),
    )
    .unwrap();
    assert_eq!(
        urls(&world),
        ["https://shop.test/api", "http://web.dev.shop.localhost"]
    );

    let proxy = Some(ProxyFacts {
        http_port: Some(7680),
        https_port: Some(7643),
        ..ProxyFacts::default()
    });
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: NodeFingerprint {
            proxy,
            ..facts("host-0")
        },
    });
    assert_eq!(
        urls(&world),
        [
            "https://shop.test:7643/api",
            "http://web.dev.shop.localhost:7680"
        ]
    );

    configure(
        &mut world,
        serde_json::json!({"acme": false, "base_domain": ""}),
    )
    .unwrap();
    assert_eq!(urls(&world), ["http://shop.test:7680/api"]);
    let certificate = certificate(&world, "shop.test", 60);
    change(
        &mut world,
        IngressChange::SetCertificate {
            name: Name::new("own").unwrap(),
            certificate,
            data_key: vault(),
        },
    )
    .unwrap();
    assert_eq!(urls(&world), ["https://shop.test:7643/api"]);
}

#[test]
fn certificate_state_follows_orders_and_supplied_certificates() {
    let mut world = World::new(1);
    let host = || "www.shop.test".to_owned();
    let status = |world: &World, host: &str| {
        view::domain(&world.state, host, world.now)
            .unwrap()
            .certificate
    };
    let serving = |world: &World| {
        let mut in_use = certificates_in_use(&world.state, world.now)
            .into_iter()
            .filter(|used| used.hosts.contains(&host()));
        let name = in_use.next().unwrap().name;
        assert_eq!(in_use.next(), None);
        name
    };
    deploy(
        &mut world,
        "shop",
        "web",
        web(&["www.shop.test", "*.shop.test"]),
    )
    .unwrap();
    assert!(
        status(&world, &host())
            .reason
            .unwrap()
            .contains("reserved name")
    );
    configure(
        &mut world,
        serde_json::json!({"acme_directory": "https://ca.test/directory"}),
    )
    .unwrap();
    assert_eq!(status(&world, &host()).state, CertificateState::Pending);
    assert_eq!(
        status(&world, "*.shop.test").state,
        CertificateState::Missing
    );
    assert!(
        change(
            &mut world,
            IngressChange::Renew {
                host: "*.shop.test".into()
            }
        )
        .unwrap_err()
        .contains("wildcard")
    );
    assert!(
        change(
            &mut world,
            IngressChange::Renew {
                host: "other.test".into()
            }
        )
        .unwrap_err()
        .contains("no domain")
    );

    let next_attempt = world.now + Span::secs(600);
    change(
        &mut world,
        IngressChange::OrderFailed {
            host: host(),
            error: "connection refused".into(),
            next_attempt,
        },
    )
    .unwrap();
    let failed = status(&world, &host());
    assert_eq!(
        (failed.state, failed.next_attempt),
        (CertificateState::Failed, Some(next_attempt))
    );
    assert_eq!(failed.reason.as_deref(), Some("connection refused"));
    change(&mut world, IngressChange::Renew { host: host() }).unwrap();
    assert_eq!(status(&world, &host()).state, CertificateState::Pending);

    let issued = certificate(&world, &host(), 100);
    change(
        &mut world,
        IngressChange::Issued {
            host: host(),
            certificate: issued,
            data_key: vault(),
        },
    )
    .unwrap();
    assert_eq!(status(&world, &host()).state, CertificateState::Issued);
    assert!(world.state.ingress.orders.is_empty());

    let wildcard = certificate(&world, "*.shop.test", 50);
    change(
        &mut world,
        IngressChange::SetCertificate {
            name: Name::new("own").unwrap(),
            certificate: wildcard,
            data_key: vault(),
        },
    )
    .unwrap();
    assert_eq!(
        (status(&world, &host()).state, serving(&world).as_str()),
        (CertificateState::Custom, "own")
    );
    world.now = world.now + Span::secs(50);
    assert_eq!(
        (status(&world, &host()).state, serving(&world).as_str()),
        (CertificateState::Issued, "acme:www.shop.test")
    );
    world.now = world.now + Span::secs(50);
    assert_eq!(status(&world, &host()).state, CertificateState::Expired);
}

#[test]
fn blocked_tunnel_is_listed_only_while_both_nodes_are_up() {
    let from = NodeId(id(100));
    let to = NodeId(id(101));
    for lost in [from, to] {
        let mut world = World::new(2);
        for (node, name, unreachable_nodes) in [(from, "host-0", vec![to]), (to, "host-1", vec![])]
        {
            let proxy = Some(ProxyFacts {
                tunnel_port: Some(7602),
                unreachable_nodes,
                ..ProxyFacts::default()
            });
            let facts = NodeFingerprint {
                proxy,
                ..facts(name)
            };
            world.apply(Command::NodeUp { node, facts });
        }
        let firing = super::alerts::Monitor::new().watch(&mut world, 70);
        assert_eq!(firing, ["firing tunnel-unreachable node/host-1"]);
        let blocked = optimus_core::ingress::blocked_tunnels(&world.state);
        assert_eq!(blocked.len(), 1);
        assert!(
            blocked[0]
                .summary
                .starts_with("host-0 cannot reach host-1 on its tunnel port (TCP 7602")
        );
        world.apply(Command::NodeDown { node: lost });
        assert!(optimus_core::ingress::blocked_tunnels(&world.state).is_empty());
    }
}

#[test]
fn cluster_ports_and_reserved_ports_are_refused_but_existing_ones_stay() {
    let mut world = World::new(1);
    world.state.cluster.as_mut().unwrap().version = 6;
    deploy(&mut world, "shop", "old", publishing(7601)).unwrap();
    let reserve = || serde_json::json!({"reserve_ports": [25]});
    assert!(configure(&mut world, reserve()).is_err());
    world.state.cluster.as_mut().unwrap().version = 7;
    configure(&mut world, reserve()).unwrap();
    let proxy = Some(ProxyFacts {
        tunnel_port: Some(9002),
        configured_ports: vec![8080],
        ..ProxyFacts::default()
    });
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: NodeFingerprint {
            proxy,
            ..facts("host-0")
        },
    });
    for (port, cause) in [
        (7600, "own ports"),
        (7604, "own ports"),
        (9002, "own ports"),
        (8080, "own ports"),
        (22, "reserved"),
        (25, "reserved"),
    ] {
        let error = deploy(&mut world, "shop", "db", publishing(port)).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    let mut fixed = web(&[]);
    fixed.ports[0].fixed = Some(7600);
    assert!(deploy(&mut world, "shop", "db", fixed).is_err());

    let changed = WorkloadSpec {
        replicas: Some(2),
        ..publishing(7601)
    };
    deploy(&mut world, "shop", "old", changed).unwrap();
    assert!(configure(&mut world, serde_json::json!({"release_ports": [7600]})).is_err());
    configure(&mut world, serde_json::json!({"release_ports": [22]})).unwrap();
    deploy(&mut world, "shop", "git", publishing(22)).unwrap();
}

#[test]
fn only_forwarding_headers_can_be_trusted() {
    let mut world = World::new(1);
    let trust = |name: &str| serde_json::json!({"trusted_headers": [name]});
    for name in [
        "Cookie",
        "X-Optimus-Proxy",
        "X-Real-IP",
        "X-Forwarded-*",
        "",
    ] {
        assert!(configure(&mut world, trust(name)).is_err(), "{name}");
    }
    configure(&mut world, trust("X-Forwarded-Host")).unwrap();
    assert_eq!(
        optimus_core::routing_table::settings(&world.state, None).trusted_headers,
        ["x-forwarded-host"]
    );
}

#[test]
fn flat_hosts_are_reserved_and_lead_to_their_workloads() {
    let mut world = World::new(1);
    let flat = serde_json::json!({"base_domain": "apps.test", "flat_urls": true});
    configure(&mut world, flat.clone()).unwrap();
    for name in ["web", "ui", "a--b", &"a".repeat(62), &"a".repeat(63)] {
        deploy(&mut world, "shop", name, web(&[])).unwrap();
        let hosts = routes(&world, name);
        assert_eq!(hosts[1], format!("{name}.dev.shop.apps.test"));
        assert_eq!(
            urls_of(&world.state, &key(name)),
            [format!("http://{}", hosts[0])]
        );
        for host in &hosts {
            assert_eq!(
                optimus_core::ingress::host_routes(&world.state, host)[""],
                key(name)
            );
            let error = deploy(&mut world, "blog", "web", web(&[host.as_str()])).unwrap_err();
            assert!(error.contains("default URLs"), "{error}");
            assert!(configure(&mut world, serde_json::json!({"api_domain": host})).is_err());
        }
    }
    assert_eq!(routes(&world, "ui")[0], "ui-dev--shop.apps.test");
    deploy(&mut world, "blog", "web", web(&["my-blog.apps.test"])).unwrap();

    configure(&mut world, serde_json::json!({"flat_urls": false})).unwrap();
    deploy(&mut world, "blog", "web", web(&["*.apps.test"])).unwrap();
    assert!(
        configure(&mut world, flat)
            .unwrap_err()
            .contains("default URLs")
    );
}

#[test]
fn staging_and_default_urls_send_noindex_but_real_sites_do_not() {
    let mut world = World::new(1);
    configure(&mut world, serde_json::json!({"base_domain": "apps.test"})).unwrap();
    let noindex = |world: &World, key: &WorkloadKey| {
        let service = optimus_core::routing_table::service(&world.state, key);
        service.unwrap().noindex_hosts
    };
    let site = |environment: &str, name: &str| WorkloadKey {
        environment: Name::new(environment).unwrap(),
        ..key_in("shop", name)
    };
    for (key, domains, expected) in [
        (site("prod", "web"), vec![], vec![]),
        (
            site("prod", "api"),
            vec!["shop.test"],
            vec!["api.prod.shop.apps.test"],
        ),
        (site("live", "web"), vec![], vec!["web.live.shop.apps.test"]),
        (
            site("dev", "web"),
            vec!["real.test"],
            vec!["web.dev.shop.apps.test"],
        ),
        (
            site("eu", "web"),
            vec!["eu.test"],
            vec!["web.eu.shop.apps.test"],
        ),
        (
            site("staging-eu", "web"),
            vec!["next.test"],
            vec!["next.test", "web.staging-eu.shop.apps.test"],
        ),
        (
            site("qa2", "web"),
            vec!["*.qa.test"],
            vec!["*.qa.test", "web.qa2.shop.apps.test"],
        ),
    ] {
        deploy_all(&mut world, vec![(key.clone(), web(&domains))]).unwrap();
        assert_eq!(noindex(&world, &key), expected, "{key}");
    }

    let live = site("live", "web");
    let before = world.state.clone();
    world.apply(Command::SetEnvironment {
        key: SecretScope::for_workload(&live),
        rules: optimus_common::environment::EnvironmentRules {
            protected: true,
            ..Default::default()
        },
        if_revision: None,
    });
    assert!(noindex(&world, &live).is_empty());
    let affected = optimus_core::routing_table::affected(&before, &world.state);
    assert!(affected.services.contains(&live));
}

#[test]
fn login_page_is_on_https_and_a_loopback_console_is_reported() {
    use optimus_core::ingress::gates::{is_login_unreachable, login_settings};

    let mut world = World::new(1);
    deploy(&mut world, "shop", "web", web(&["shop.test"])).unwrap();
    deploy(&mut world, "shop", "local", web(&["shop.localhost"])).unwrap();
    let is_unreachable =
        |world: &World, name: &str| is_login_unreachable(&world.state, &key_in("shop", name));
    assert!(!is_unreachable(&world, "web"));
    for (id, row) in world.state.servers.clone() {
        let mut row = ServerRow::clone(&row);
        row.api = "127.0.0.1:7600".into();
        world.state.servers.insert(id, Arc::new(row));
    }
    assert!(is_unreachable(&world, "web"));
    assert!(!is_unreachable(&world, "local"));

    let console = |world: &World| login_settings(&world.state, None, vec![], None).console_url;
    configure(
        &mut world,
        serde_json::json!({"api_domain": "console.test", "acme": false}),
    )
    .unwrap();
    assert_eq!(console(&world).as_deref(), Some("https://console.test"));
    assert!(!is_unreachable(&world, "web"));
    configure(
        &mut world,
        serde_json::json!({"fallback_certificate": "off"}),
    )
    .unwrap();
    assert_eq!(console(&world), None);
}

fn private_web() -> WorkloadSpec {
    let mut spec = web(&[]);
    spec.network.ingress.basic_auth = Some("USERS".to_owned());
    spec
}

#[test]
fn site_stays_private_until_its_private_release_is_replaced() {
    let mut world = World::new(1);
    deploy(&mut world, "shop", "web", private_web()).unwrap();
    world.run(120);
    let public = WorkloadSpec {
        replicas: Some(1),
        ..spec_version(2)
    };
    deploy(&mut world, "shop", "web", public).unwrap();
    assert!(optimus_core::ingress::gates::gate_of(&world.state, &key("web")).is_some());
    world.run(300);
    assert!(optimus_core::ingress::gates::gate_of(&world.state, &key("web")).is_none());
}

#[test]
fn private_site_with_https_has_no_plain_http_alias() {
    let mut world = World::new(1);
    let flat = serde_json::json!({"base_domain": "apps.test", "flat_urls": true});
    configure(&mut world, flat).unwrap();
    deploy(&mut world, "shop", "web", private_web()).unwrap();
    assert_eq!(routes(&world, "web").len(), 2);
    let before = world.state.clone();
    let wildcard = IngressChange::SetCertificate {
        name: Name::new("own").unwrap(),
        certificate: certificate(&world, "*.apps.test", 60),
        data_key: vault(),
    };
    change(&mut world, wildcard).unwrap();
    assert_eq!(routes(&world, "web"), ["web--dev--shop.apps.test"]);
    let affected = optimus_core::routing_table::affected(&before, &world.state);
    assert!(affected.services.contains(&key("web")));
}
