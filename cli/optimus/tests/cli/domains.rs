//! Domains, certificates and ingress settings, and the URLs that other commands show.

use optimus_api_types::v1::Workload;
use serde_json::{Value, json};

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::{TestEnv, id, page, workload};

const DNS_ERROR: &str = "DNS points to 203.0.113.9";

fn failed_domain() -> Value {
    json!({
        "host": "shop.example.com", "project": "shop", "url": "http://shop.example.com",
        "routes": [{"path": "/api", "project": "shop", "environment": "prod", "workload": "web"}],
        "certificate": {"state": "failed", "reason": DNS_ERROR, "failures": 2},
    })
}

fn ingress(api_url: &str) -> Value {
    json!({
        "api_domain": "optimus.example.com", "api_url": api_url, "trusted_proxies": [], "proxy_protocol": false,
        "acme": true, "acme_directory": "https://ca.example/dir", "acme_challenge": "auto",
        "nodes": [{"id": id(1), "name": "host-1", "address": "192.0.2.1", "up": true, "https_port": 443, "problems": ["port 80 is in use"]}],
    })
}

fn certificate() -> Value {
    json!({
        "name": "wildcard", "source": "custom", "hosts": ["*.example.com"], "issuer": "CN=Test", "expired": false,
        "not_before": "2026-01-01T00:00:00Z", "not_after": "2036-01-01T00:00:00Z",
    })
}

fn cluster(request: &RecordedRequest) -> Reply {
    let web = Workload {
        urls: vec!["https://shop.example.com".into()],
        ..workload("shop/prod/web")
    };
    match request.path() {
        "/v1/domains" => Reply::json(page(vec![failed_domain()])),
        "/v1/domains/shop.example.com" | "/v1/domains/shop.example.com:renew" => {
            Reply::json(failed_domain())
        }
        "/v1/ingress" => Reply::json(ingress("https://optimus.example.com")),
        "/v1/certificates" => Reply::json(page(vec![certificate()])),
        "/v1/certificates/wildcard" => Reply::json(certificate()),
        "/v1/login-codes" => {
            Reply::json(json!({"code": "abc", "expires_at": "2036-01-01T00:00:00Z"}))
        }
        "/v1/workloads" => Reply::json(page(vec![web])),
        "/v1/projects/shop/envs/prod/workloads/web" => Reply::json(web),
        "/v1/projects/shop/envs/prod/workloads/web/logs" => Reply::lines(&[]),
        "/v1/deployments" => Reply::json(page(Vec::<Value>::new())),
        _ => crate::commands::shop(request),
    }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no `{part}` in: {text}");
    }
}

#[test]
fn failed_certificate_is_listed_explained_and_renewed() {
    let fake = FakeApi::start(cluster);
    let cli = TestEnv::with(&fake);
    assert_contains(
        &cli.run(&["domains"]).expect(0).out,
        &["shop.example.com/api", "shop/prod/web", "failed", DNS_ERROR],
    );
    assert_eq!(
        cli.run(&["domains", "list", "--json"]).expect(0).json()["items"][0]["host"],
        "shop.example.com"
    );

    let shown = cli.run(&["domains", "show", "Shop.Example.com"]).expect(0);
    assert_contains(&shown.out, &[DNS_ERROR, "must point to 192.0.2.1"]);
    assert_contains(&shown.err, &["optimus domains renew shop.example.com"]);

    cli.run(&["domains", "renew", "shop.example.com"]).expect(0);
    assert_eq!(
        fake.requests_to("POST", "/v1/domains/shop.example.com:renew")
            .len(),
        1
    );
    cli.run(&["domains", "show", "https://shop.example.com/"])
        .expect(2);
}

#[test]
fn set_sends_only_the_given_settings() {
    let fake = FakeApi::start(cluster);
    let cli = TestEnv::with(&fake);
    cli.run(&["domains", "set"]).expect(2);
    cli.run(&["domains", "set", "--trusted-proxy", "nonsense"])
        .expect(2);
    let output = cli
        .run(&[
            "domains",
            "set",
            "--base-domain",
            "",
            "--acme",
            "off",
            "--trusted-proxy",
            "10.0.0.0/8",
        ])
        .expect(0);
    assert_contains(
        &output.out,
        &["optimus.example.com", "host-1", "port 80 is in use"],
    );
    cli.run(&["domains", "set", "--trusted-proxy", ""])
        .expect(0);
    let bodies: Vec<Value> = fake
        .requests_to("PATCH", "/v1/ingress")
        .into_iter()
        .map(|request| request.body)
        .collect();
    assert_eq!(
        bodies,
        [
            json!({"base_domain": "", "acme": false, "trusted_proxies": ["10.0.0.0/8"]}),
            json!({"trusted_proxies": []})
        ]
    );
}

#[test]
fn certificate_is_uploaded_from_files_and_listed() {
    let fake = FakeApi::start(cluster);
    let cli = TestEnv::with(&fake);
    cli.write("work/cert.pem", "CHAIN");
    let add = [
        "domains", "cert", "add", "wildcard", "--cert", "cert.pem", "--key", "key.pem",
    ];
    assert_contains(&cli.run(&add).expect(2).err, &["cannot read key.pem"]);
    cli.write("work/key.pem", "KEY");
    assert_contains(&cli.run(&add).expect(0).err, &["*.example.com"]);
    assert_eq!(
        fake.requests_to("PUT", "/v1/certificates/wildcard")[0].body,
        json!({"certificate": "CHAIN", "key": "KEY"})
    );
    assert_contains(
        &cli.run(&["domains", "cert", "list"]).expect(0).out,
        &["wildcard", "valid", "*.example.com"],
    );
}

#[test]
fn status_shows_public_urls() {
    let fake = FakeApi::start(cluster);
    let out = TestEnv::with(&fake).run(&["status"]).expect(0).out;
    assert_contains(&out, &["https://shop.example.com"]);
    assert!(!out.contains("127.0.0.1:20000"), "{out}");
}

#[test]
fn access_log_is_requested_for_one_workload() {
    let fake = FakeApi::start(cluster);
    let cli = TestEnv::with(&fake);
    cli.run(&["logs", "--access"]).expect(2);
    cli.run(&["logs", "--access", "shop/prod/web"]).expect(0);
    assert_contains(
        &fake.requests_to("GET", "/v1/projects/shop/envs/prod/workloads/web/logs")[0].target,
        &["access=true"],
    );
}

#[test]
fn console_links_to_the_api_domain_once_it_has_a_certificate() {
    let fake = FakeApi::start(cluster);
    let cli = TestEnv::with(&fake);
    assert_eq!(
        cli.run(&["console"]).expect(0).out,
        "https://optimus.example.com/#code=abc\n"
    );
    assert_eq!(
        cli.run(&["console", "--direct"]).expect(0).out,
        format!("{}/#code=abc\n", fake.url())
    );
    let for_any_server = |request: &RecordedRequest| request.target.contains("any_server=true");
    assert_eq!(
        fake.requests_to("POST", "/v1/login-codes")
            .iter()
            .map(for_any_server)
            .collect::<Vec<_>>(),
        [true, false]
    );

    let fake = FakeApi::start(|request| match request.path() {
        "/v1/ingress" => Reply::json(ingress("http://optimus.example.com")),
        _ => cluster(request),
    });
    assert_eq!(
        TestEnv::with(&fake).run(&["console"]).expect(0).out,
        format!("{}/#code=abc\n", fake.url())
    );
}
