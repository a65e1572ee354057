//! Private sites: logins, tokens, passwords and exempt paths.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Response;
use optimus_common::Timestamp;
use optimus_common::gate::{
    Gate, LoginSettings, SiteClaims, Visitors, login_state, password_digests,
};
use optimus_common::routing::{Entry, Service, Settings};
use ring::signature::{Ed25519KeyPair, KeyPair};

use crate::backend::echo;
use crate::client::{fetch, request};
use crate::harness::{HOST, Proxy, name, service, web};

const NONCE: &str = "0123456789abcdef0123456789abcdef";
const YEAR_2100: Timestamp = Timestamp(4_102_444_800_000);

fn key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn settings(seed: u8) -> Entry {
    settings_with(seed, None)
}

pub fn settings_with(seed: u8, visitors: Option<Visitors>) -> Entry {
    Entry::Settings(Settings {
        login: Some(LoginSettings {
            console_url: Some("https://console.test".into()),
            server_url: Some("https://192.0.2.1:7600".into()),
            public_key: key(seed).public_key().as_ref().to_vec(),
            visitors: visitors.map(Into::into),
        }),
        trusted_proxies: vec!["127.0.0.0/8".parse().unwrap()],
        ..Settings::default()
    })
}

/// Returns a valid browser token after `change`.
pub fn token(change: impl FnOnce(&mut SiteClaims)) -> String {
    let mut claims = SiteClaims {
        host: HOST.into(),
        project: name("shop"),
        environment: name("prod"),
        user: "ana".into(),
        expires_at: YEAR_2100,
        state: Some(login_state(NONCE)),
        source: Default::default(),
    };
    change(&mut claims);
    claims.encode(|message| key(1).sign(message).as_ref().to_vec())
}

fn session(token: &str) -> String {
    format!("optimus_site_session_prod={NONCE}.{token}")
}

fn basic(credentials: &str) -> String {
    format!("Basic {}", STANDARD.encode(credentials))
}

/// Serves a private site, and a public service under `/public`.
async fn start() -> Proxy {
    let mut proxy = Proxy::start().await;
    let site = web(vec![proxy.replica(echo("web").await)]);
    let gate = Gate {
        routes: site.routes.clone(),
        login: true,
        basic_auth: Some("USERS".into()),
        passwords: password_digests(
            &site.key,
            "#old:gone\r\nbob:pä:ss\r\nempty:\nhash:$apr1$x\n",
        ),
        exempt: vec!["/hooks".into()],
    };
    let site = Service {
        routes: vec![],
        gate: Some(Box::new(gate)),
        ..site
    };
    let public = service(
        "public",
        HOST,
        "/public",
        vec![proxy.replica(echo("public").await)],
    );
    proxy
        .put([settings(1), Entry::Service(site), Entry::Service(public)])
        .await;
    proxy
}

async fn visit(proxy: &Proxy, target: &str, headers: &[(&str, &str)]) -> Response<String> {
    let mut builder = request(HOST, target);
    for (header, value) in headers {
        builder = builder.header(*header, *value);
    }
    fetch(proxy.http(), builder).await
}

#[tokio::test]
async fn expired_altered_and_foreign_tokens_are_refused() {
    let mut proxy = start().await;
    let valid = token(|_| {});
    let cookie = session(&valid);
    assert_eq!(
        visit(&proxy, "/", &[("cookie", &cookie)]).await.status(),
        200
    );
    let renamed = token(|claims| claims.user = "root".into());
    let payload = renamed.split_once('.').unwrap().0;
    let nonce = format!("optimus_site_nonce={NONCE}");
    for (case, token) in [
        (
            "expired",
            token(|claims| claims.expires_at = Timestamp(1000)),
        ),
        ("host", token(|claims| claims.host = "other.test".into())),
        ("project", token(|claims| claims.project = name("blog"))),
        (
            "environment",
            token(|claims| claims.environment = name("dev")),
        ),
        (
            "browser",
            token(|claims| claims.state = Some(login_state("other"))),
        ),
        ("script", token(|claims| claims.state = None)),
        (
            "altered",
            format!("{payload}.{}", valid.split_once('.').unwrap().1),
        ),
        ("unsigned", format!("{payload}.")),
    ] {
        assert_eq!(
            visit(&proxy, "/", &[("cookie", &session(&token))])
                .await
                .status(),
            401,
            "{case}"
        );
        let callback = format!("/.optimus-login?next=/&token={token}");
        assert_eq!(
            visit(&proxy, &callback, &[("cookie", &nonce)])
                .await
                .status(),
            403,
            "{case}"
        );
    }
    // A token from a URL is useless without its browser's nonce.
    assert_eq!(
        visit(&proxy, "/", &[("x-optimus-site-token", &valid)])
            .await
            .status(),
        401
    );
    for (origin, status) in [
        ("http://web.test", 200),
        ("http://pr.web.test", 401),
        ("null", 401),
    ] {
        assert_eq!(
            visit(&proxy, "/", &[("cookie", &cookie), ("origin", origin)])
                .await
                .status(),
            status
        );
    }
    proxy.put([settings(2)]).await;
    assert_eq!(
        visit(&proxy, "/", &[("cookie", &cookie)]).await.status(),
        401
    );
}

#[tokio::test]
async fn login_sets_a_host_only_cookie_and_stays_on_the_site() {
    let proxy = start().await;
    let nonce = format!("__Host-optimus_site_nonce={NONCE}");
    let headers = [
        ("cookie", nonce.as_str()),
        ("accept", "text/html"),
        ("x-forwarded-proto", "https"),
    ];
    assert_eq!(
        visit(&proxy, "/a?b", &headers).await.headers()["location"],
        format!(
            "https://console.test/site-login?url=https%3A%2F%2Fweb.test%2Fa%3Fb&state={}",
            login_state(NONCE)
        )
    );
    let token = token(|_| {});
    let callback = |next: &str| format!("/.optimus-login?token={token}&next={next}");
    for next in [
        "https://foreign.test",
        "@foreign.test",
        ".foreign.test",
        "/%0d%0aa:b",
    ] {
        assert_eq!(
            visit(&proxy, &callback(next), &headers).await.status(),
            400,
            "{next}"
        );
    }
    let response = visit(&proxy, &callback("//foreign.test"), &headers).await;
    assert_eq!(
        response.headers()["location"],
        "https://web.test//foreign.test"
    );
    assert_eq!(
        response.headers()["set-cookie"],
        format!(
            "__Host-{}; Path=/; Max-Age=3600; HttpOnly; SameSite=Lax; Secure",
            session(&token)
        )
    );
}

#[tokio::test]
async fn login_of_a_second_tab_restarts_with_the_surviving_nonce() {
    let proxy = start().await;
    let first_tab = token(|claims| claims.state = Some(login_state("replaced")));
    let callback = format!("/.optimus-login?token={first_tab}&next=/a");
    let nonce = format!("optimus_site_nonce={NONCE}");
    let headers = [("accept", "text/html"), ("cookie", nonce.as_str())];
    let response = visit(&proxy, &callback, &headers).await;
    assert_eq!(
        response.headers()["location"],
        format!(
            "https://console.test/site-login?url=http%3A%2F%2Fweb.test%2Fa&state={}",
            login_state(NONCE)
        )
    );
    let cookie = response.headers()["set-cookie"].to_str().unwrap();
    assert!(cookie.starts_with(&nonce), "{cookie}");
    // A browser that rejects cookies would be redirected for ever.
    assert_eq!(visit(&proxy, &callback, &headers[..1]).await.status(), 403);
}

#[tokio::test]
async fn login_behind_a_load_balancer_stays_on_https() {
    let mut proxy = start().await;
    for (configured, scheme, expected) in [
        ("http://console.test:7680", "https", "https://console.test/"),
        (
            "https://console.test:7643",
            "https",
            "https://console.test/",
        ),
        (
            "https://console.test:7643",
            "http",
            "https://console.test:7643/",
        ),
        ("http://localhost:7680", "https", "http://localhost:7680/"),
    ] {
        let mut entry = settings(1);
        if let Entry::Settings(settings) = &mut entry {
            settings.login.as_mut().unwrap().console_url = Some(configured.into());
        }
        proxy.put([entry]).await;
        let headers = [("accept", "text/html"), ("x-forwarded-proto", scheme)];
        let response = visit(&proxy, "/", &headers).await;
        let location = response.headers()["location"].to_str().unwrap();
        assert!(location.starts_with(expected), "{configured}: {location}");
    }
}

#[tokio::test]
async fn login_without_an_api_domain_uses_a_server_or_stays_closed() {
    let mut proxy = start().await;
    for (server_url, client, status) in [
        (Some("https://192.0.2.1:7600"), "198.51.100.1", 303),
        (Some("https://127.0.0.1:7600"), "127.0.0.1", 303),
        (Some("https://127.0.0.1:7600"), "198.51.100.1", 403),
        (Some("https://[::1]:7600"), "198.51.100.1", 403),
        (None, "127.0.0.1", 403),
    ] {
        let mut entry = settings(1);
        if let Entry::Settings(settings) = &mut entry {
            let login = settings.login.as_mut().unwrap();
            login.console_url = None;
            login.server_url = server_url.map(str::to_owned);
        }
        proxy.put([entry]).await;
        let headers = [
            ("accept", "text/html"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-for", client),
        ];
        let response = visit(&proxy, "/", &headers).await;
        assert_eq!(response.status().as_u16(), status);
        let location = response.headers().get("location");
        let console = location.and_then(|url| url.to_str().ok()?.split("/site-login?").next());
        assert_eq!(console, server_url.filter(|_| status == 303));
    }
}

#[tokio::test]
async fn application_sees_the_visitor_but_no_credential_or_forged_name() {
    let proxy = start().await;
    let cookie = format!("a=1; {}; b=2", session(&token(|_| {})));
    let script = token(|claims| claims.state = None);
    for (path, header, value, user) in [
        ("/", "cookie", cookie.clone(), Some("ana")),
        ("/", "x-optimus-site-token", script.clone(), Some("ana")),
        (
            "/",
            "authorization",
            basic(&format!("any:{script}")),
            Some("ana"),
        ),
        ("/", "authorization", basic("bob:pä:ss"), Some("guest:bob")),
        ("/public", "cookie", cookie, None),
        ("/hooks", "x-forwarded-auth", "login".to_owned(), None),
    ] {
        let headers = [
            (header, value.as_str()),
            ("x-forwarded-user", "root"),
            ("x_forwarded_user", "root"),
        ];
        let response = visit(&proxy, path, &headers).await;
        let get = |name: &str| {
            response
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap())
        };
        assert_eq!(response.status(), 200, "{path} {header}");
        assert_eq!(get("seen-x-forwarded-user"), user);
        assert_eq!(get("seen-x_forwarded_user"), None);
        assert_eq!(
            get(&format!("seen-{header}")),
            (header == "cookie").then_some("a=1; b=2")
        );
        assert_eq!(
            get("cache-control"),
            (path != "/public").then_some("private")
        );
    }
}

#[tokio::test]
async fn only_unambiguous_paths_are_exempt() {
    let proxy = start().await;
    for path in ["/hooks", "/hooks/", "/hooks/git.json?to=../%2e"] {
        assert_eq!(visit(&proxy, path, &[]).await.status(), 200, "{path}");
    }
    for path in [
        "/hooksx",
        "/Hooks",
        "//hooks",
        "/hooks/./a",
        "/hooks/%61",
        "/hooks//a",
        "/hooks;/a",
        "/a?/hooks",
    ] {
        assert_eq!(visit(&proxy, path, &[]).await.status(), 401, "{path}");
    }
    for path in [
        "/hooks/..",
        "/hooks/../a",
        "/hooks/%2e%2e/a",
        "/hooks/%252e%252e/a",
        "/hooks/..;/a",
        "/hooks/x%2f..%2f..",
        "/hooks/x\\..\\..",
        "/a/../hooks",
        "/public/../a",
    ] {
        assert_eq!(visit(&proxy, path, &[]).await.status(), 400, "{path}");
    }
    assert_eq!(
        visit(&proxy, "/hooks", &[("x_original_url", "/a")])
            .await
            .status(),
        401
    );
}

#[tokio::test]
async fn wrong_passwords_throttle_only_their_client() {
    let proxy = start().await;
    let status = async |client: &str, credentials: &str| {
        visit(
            &proxy,
            "/",
            &[
                ("x-forwarded-for", client),
                ("authorization", &basic(credentials)),
            ],
        )
        .await
        .status()
    };
    for credentials in ["#old:gone", "empty:", "hash:$apr1$x", "bob:pä", ""] {
        assert_eq!(status("192.0.2.1", credentials).await, 401, "{credentials}");
    }
    let mut guesses = 0;
    while status("192.0.2.1", "bob:guess").await != 429
        || status("192.0.2.1", "bob:pä:ss").await != 429
    {
        guesses += 1;
        assert!(guesses < 100, "the client was never throttled");
    }
    for _ in 0..30 {
        assert_eq!(status("192.0.2.2", "bob:pä:ss").await, 200);
    }
}
