//! Checks that labels and port addresses never make a service more reachable than it was.

use optimus_common::spec::OpenRoutes;
use serde_json::json;

use super::{Converted, Options, convert, try_convert};

/// Returns a service with a Traefik router for a.example. `labels` are separated by `;`, and `R.` and `M.` abbreviate
/// the prefixes of that router and of middlewares.
fn service(labels: &str, rest: &str) -> String {
    let labels = format!("R.rule=Host(`a.example`);{labels}")
        .replace("R.", "traefik.http.routers.a.")
        .replace("M.", "traefik.http.middlewares.");
    let labels: Vec<&str> = labels
        .split(';')
        .filter(|label| !label.is_empty())
        .collect();
    format!(
        "services:\n  web:\n    image: app\n    expose: [80]\n    labels: {}\n{rest}",
        json!(labels)
    )
}

fn domains(converted: &Converted) -> String {
    let spec = converted.workload("web");
    assert!(!spec.network.ingress.default_url, "{}", converted.text);
    let domains: Vec<String> = spec
        .network
        .domains
        .iter()
        .map(ToString::to_string)
        .collect();
    domains.join(" ")
}

#[test]
fn labels_that_are_not_known_to_be_harmless_close_the_route() {
    for labels in [
        "R.middlewares=x;M.x.basicauth.users=ana:hash",
        "R.middlewares=x;M.x.basicauth.users=${SITE_PASSWORD}",
        "M.x.basicauth.users=ana:hash",
        "R.middlewares=x;M.x.forwardauth.address=http://auth",
        "R.middlewares=authelia@docker",
        "R.middlewares=x@file;M.x.compress=true",
        "R.middlewares=x;M.x.plugin.bouncer.enabled=true",
        "R.middlewares=x;M.x.addprefix.prefix=/public",
        "R.middlewares=x;M.x.chain.middlewares=x",
        "R.middlewares=x;M.x.chain.middlewares=y;M.y.digestauth.users=a",
        "R.middlewares=x;M.x.ipallowlist.sourcerange=",
        "R.middlewares=x;M.x.ipallowlist.sourcerange=10.0.0.0/8;M.x.ipallowlist.ipstrategy.depth=1",
        "R.tls.options=mtls@file",
        "R.entrypoints=vpn",
        "coolify.traefik.middlewares=sso@file",
        "traefik.frontend.auth.basic.users=ana:hash",
        "traefik.http.routers.b.rule=Host(`a.example`) && Path(`/admin`);traefik.http.routers.b.middlewares=sso@file",
        "caddy=a.example;caddy.basic_auth.ana=hash",
        "caddy=a.example;caddy.tls.client_auth.mode=require",
        "caddy=a.example;caddy.reverse_proxy=@lan {{upstreams}}",
        "caddy=a.example;caddy.import=sso",
    ] {
        for rest in ["", "    x-optimus: {domain: b.example, ingress: true}\n"] {
            let converted = convert(
                &service(labels, rest),
                &[(".env", "SITE_PASSWORD=ana:hash")],
            );
            assert_eq!(domains(&converted), "", "{labels}");
            assert!(
                converted.workload("web").network.ingress.is_private(),
                "{labels}"
            );
            assert!(
                converted
                    .imported
                    .lost
                    .iter()
                    .any(|note| note.why.contains("x-optimus: {ingress:")),
                "{labels}"
            );
        }
        let opened = convert(
            &service(labels, "    x-optimus: {ingress: {auth: login}}\n"),
            &[],
        );
        assert_eq!(domains(&opened), "a.example", "{labels}");
    }
}

#[test]
fn harmless_labels_keep_the_route() {
    for labels in [
        "R.entrypoints=websecure;R.tls.certresolver=le;R.priority=2",
        "R.middlewares=x,y@docker;M.x.compress=true;M.y.headers.stsSeconds=1",
        "traefik.http.routers.b.rule=Host(`b.example`);traefik.http.routers.b.middlewares=sso@file",
        "caddy_0=a.example;caddy_0.handle_path=/*;caddy_0.handle_path.0_reverse_proxy={{upstreams}};caddy_0.encode=gzip",
    ] {
        assert_eq!(
            domains(&convert(&service(labels, ""), &[])),
            "a.example",
            "{labels}"
        );
    }
}

#[test]
fn protection_that_another_service_defines_applies() {
    let proxy = "  proxy:\n    image: traefik\n    labels: [traefik.http.middlewares.lan.ipwhitelist.sourcerange=10.0.0.0/8]\n";
    let listed = convert(&service("R.middlewares=lan@docker", proxy), &[]);
    assert_eq!(
        listed.service("web")["ingress"]["allow"],
        json!(["10.0.0.0/8"])
    );
    let proxy = "  proxy:\n    image: traefik\n    command: [--entryPoints.websecure.http.middlewares=sso@file]\n";
    assert_eq!(domains(&convert(&service("", proxy), &[])), "");
}

#[test]
fn allow_list_of_one_host_closes_it_if_another_host_is_public() {
    let labels = "R.middlewares=x;M.x.ipallowlist.sourcerange=10.0.0.0/8;traefik.http.routers.b.rule=Host(`b.example`)";
    let converted = convert(&service(labels, ""), &[]);
    assert_eq!(domains(&converted), "b.example");
    assert!(converted.workload("web").network.ingress.allow.is_empty());
}

#[test]
fn conversion_that_would_close_a_live_route_is_refused_with_the_line_that_keeps_it() {
    let mut options = Options::default();
    let routes = OpenRoutes {
        domains: vec!["a.example".into()],
        default_url: true,
    };
    (options.storage.open_routes).insert("web".parse().unwrap(), routes);
    let bound = "services:\n  web:\n    image: app\n    ports: ['10.0.0.5:8080:80']\n".to_owned();
    for (file, line) in [
        (
            service("R.middlewares=sso@file", ""),
            "x-optimus: {ingress: {auth: none}}",
        ),
        (bound, "x-optimus: {ingress: true}"),
    ] {
        let Err(refusal) = try_convert(&[("compose.yaml", &file)], &options) else {
            panic!("{file} was converted");
        };
        assert!(
            format!("{refusal:?}").contains(&format!("to keep it public, add `{line}`")),
            "{refusal:?}"
        );
        let kept = try_convert(
            &[("compose.yaml", &format!("{file}    {line}\n"))],
            &options,
        )
        .unwrap();
        let network = kept.workload("web").network;
        let has_route = network.ingress.default_url || !network.domains.is_empty();
        assert!(has_route && !network.ingress.is_private(), "{}", kept.text);
    }
}

#[test]
fn port_on_one_address_gets_no_default_url() {
    let has_url = |rest: &str| {
        let spec =
            convert(&format!("services:\n  web: {{image: app, {rest}}}\n"), &[]).workload("web");
        spec.is_web_service() && spec.network.ingress.default_url
    };
    assert!(has_url("ports: ['8080:80']"));
    assert!(!has_url("ports: ['127.0.0.1:8080:80']"));
    assert!(!has_url("ports: ['10.0.0.5:8080:80']"));
    assert!(has_url(
        "ports: ['10.0.0.5:8080:80'], x-optimus: {ingress: true}"
    ));
}

#[test]
fn each_router_leads_to_its_own_port() {
    let labels = "R.service=one;traefik.http.services.one.loadbalancer.server.port=80;traefik.http.routers.b.rule=Host(`b.example`);\
        traefik.http.routers.b.service=two@docker;traefik.http.services.two.loadbalancer.server.port=9001";
    let converted = convert(&service(labels, ""), &[]);
    assert_eq!(
        converted.service("web")["ingress"]["ports"],
        json!({ "b.example": "p9001" })
    );
}

#[test]
fn protected_port_stays_closed_for_a_service_with_udp() {
    let converted = convert(
        &service("R.middlewares=sso@file", "    ports: ['51820:51820/udp']\n"),
        &[],
    );
    assert_eq!(
        converted.workload("web").ports.len(),
        2,
        "{}",
        converted.text
    );
    let web = converted.workload("web");
    let is_protected = web.is_protected(false);
    assert!(
        web.ports
            .iter()
            .all(|port| !web.is_port_open(port, is_protected))
    );
    converted.assert_warns("web.ports", "open_ports: true");
}
