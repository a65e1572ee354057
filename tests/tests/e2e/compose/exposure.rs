//! Sends a stranger's requests to services whose Compose file restricts who may reach them.

use std::fs;
use std::process::Command;

use optimus_tests::harness::{Sandbox, free_tcp_port, wait_for};

use super::deploy;
use crate::engine::{Engine, IMAGE};
use crate::images::cluster;

/// Each service with its labels, in which `R.` and `M.` abbreviate the prefixes of its router and of middlewares.
const PROTECTED: [(&str, &str); 5] = [
    (
        "password",
        "R.middlewares=users, 'M.users.basicauth.users=ana:$$apr1$$salt$$hash'",
    ),
    (
        "listed",
        "R.middlewares=lan, M.lan.ipallowlist.sourcerange=192.0.2.0/24",
    ),
    (
        "forwarded",
        "R.middlewares=sso, 'M.sso.forwardauth.address=http://sso:9091'",
    ),
    ("certificate", "R.tls.options=clients@file"),
    ("unknown", "R.middlewares=bouncer@file"),
];

fn service(name: &str, labels: &str, rest: &str) -> String {
    let labels = format!("'R.rule=Host(`{name}.localhost`)', {labels}");
    let labels = labels
        .replace("R.", &format!("traefik.http.routers.{name}."))
        .replace("M.", "traefik.http.middlewares.");
    format!("  {name}: {{<<: *base, expose: [80], labels: [{labels}], {rest}}}\n")
}

/// Returns the status and the body of a request through the ingress.
fn request(sandbox: &Sandbox, host: &str, user: Option<&str>) -> (u16, String) {
    let port = wait_for("the ingress", || {
        sandbox.run(&["api", "/v1/ingress"]).json()["nodes"][0]["http_port"].as_u64()
    });
    let output = Command::new("curl")
        .args([
            "--silent",
            "--noproxy",
            "*",
            "--max-time",
            "30",
            "--write-out",
            "%{http_code}",
            "--header",
            &format!("Host: {host}"),
        ])
        .args(user.iter().flat_map(|user| ["--user", user]))
        .arg(format!("http://127.0.0.1:{port}/page"))
        .output()
        .unwrap();
    let mut body = String::from_utf8(output.stdout).unwrap();
    let status = body.split_off(body.len() - 3);
    (status.parse().unwrap(), body)
}

#[test]
fn protected_routes_refuse_a_stranger_and_each_domain_has_its_port() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 50);
    sandbox
        .run(&[
            "domains",
            "set",
            "--acme",
            "off",
            "--base-domain",
            "apps.localhost",
        ])
        .expect(0);
    let bound_port = free_tcp_port();
    let file = |password_settings: &str, site_labels: &str| {
        let mut text = format!(
            "x-base: &base\n  image: {IMAGE}\n  init: true\n  \
             command: sh -c 'echo main >/page; echo api >/tmp/page; httpd -p 81 -h /tmp; exec httpd -f -p 80 -h /'\nservices:\n"
        );
        for (name, labels) in PROTECTED {
            text += &service(
                name,
                labels,
                if name == "password" {
                    password_settings
                } else {
                    ""
                },
            );
        }
        let ports = "R.service=a, traefik.http.services.a.loadbalancer.server.port=80, 'traefik.http.routers.api.rule=Host(`api.localhost`)', \
            traefik.http.routers.api.service=b, traefik.http.services.b.loadbalancer.server.port=81";
        text += &service("site", &format!("{ports}, {site_labels}"), "");
        text + &format!(
            "  bound: {{<<: *base, ports: ['{}:{bound_port}:80']}}\n",
            engine.bridge_ip
        )
    };
    let dir = sandbox.project("shop", &[("compose.yaml", &file("", ""))]);

    let plan = sandbox
        .run(&["plan", dir.to_str().unwrap()])
        .expect(0)
        .stdout;
    let public: Vec<&str> = plan
        .lines()
        .filter(|line| line.starts_with("public "))
        .collect();
    assert_eq!(public.len(), 4, "{plan}");
    for text in [
        "site.localhost",
        "api.localhost",
        "from 192.0.2.0/24",
        &format!("port {bound_port}"),
    ] {
        assert!(
            public.iter().any(|line| line.contains(text)),
            "{text}: {plan}"
        );
    }
    let output = deploy(&sandbox, &dir).expect(0).stderr;
    assert!(output.contains("basic_auth: SITE_USERS"), "{output}");

    wait_for("the public site", || {
        (request(&sandbox, "site.localhost", None).0 == 200).then_some(())
    });
    // The second round reuses the connections of the first.
    for _ in 0..2 {
        assert_eq!(request(&sandbox, "api.localhost", None).1, "api\n");
        assert_eq!(request(&sandbox, "site.localhost", None).1, "main\n");
    }
    for name in PROTECTED.map(|(name, _)| name).into_iter().chain(["bound"]) {
        let expected = if name == "listed" { 403 } else { 404 };
        assert_eq!(
            request(&sandbox, &format!("{name}.localhost"), None).0,
            expected,
            "{name}"
        );
        assert_eq!(
            request(&sandbox, &format!("{name}.dev.shop.apps.localhost"), None).0,
            404,
            "{name}"
        );
    }

    // The line from the message opens a route.
    let set_users = |text: &str| {
        fs::write(dir.join("users"), text).unwrap();
        let mut set = sandbox.command(&["secret", "set", "SITE_USERS", "-p", "shop", "-e", "dev"]);
        let output = set
            .stdin(fs::File::open(dir.join("users")).unwrap())
            .output();
        assert!(output.unwrap().status.success());
    };
    let opened = "x-optimus: {ingress: {basic_auth: SITE_USERS}}";
    fs::write(dir.join("compose.yaml"), file(opened, "")).unwrap();
    set_users("ana:$apr1$salt$hash");
    let refusal = deploy(&sandbox, &dir).stderr;
    assert!(refusal.contains("would admit nobody"), "{refusal}");
    set_users("ana:wonderland");
    deploy(&sandbox, &dir).expect(0);
    wait_for("the opened route", || {
        (request(&sandbox, "password.localhost", Some("ana:wonderland")).0 == 200).then_some(())
    });
    assert_eq!(request(&sandbox, "password.localhost", None).0, 401);

    // A label that cannot be converted neither closes a live route nor leaves it open silently.
    fs::write(dir.join("compose.yaml"), file(opened, "R.middlewares=sso")).unwrap();
    let refusal = deploy(&sandbox, &dir).expect(2).stderr;
    assert!(refusal.contains("to keep it public, add"), "{refusal}");
    assert_eq!(request(&sandbox, "site.localhost", None).0, 200);
}
