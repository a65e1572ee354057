//! Tests for network settings and references in `env`.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::secret::SecretValue;
use crate::spec::{self, Check, ParseContext, ParsedProject, WorkloadSpec, promote_spec};

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn file(lines: &str) -> String {
    format!("name = 'web'\nrun = 'x'\n{lines}\n")
}

fn parse(lines: &str) -> Result<ParsedProject, String> {
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/srv".into(),
        environment: Some(name("staging")),
    };
    spec::parse_toml("optimus.toml", &file(lines), &context).map_err(|errors| errors.to_string())
}

fn workload(lines: &str) -> WorkloadSpec {
    parse(lines)
        .unwrap()
        .spec
        .workloads
        .remove(&name("web"))
        .unwrap()
}

fn promoted(release: &WorkloadSpec, lines: Option<&str>, to: &str) -> spec::PromotedSpec {
    let key = WorkloadKey {
        project: name("shop"),
        environment: name("staging"),
        workload: name("web"),
    };
    promote_spec(release, &key, lines.map(file).as_deref(), &name(to)).unwrap()
}

#[test]
fn overlay_keeps_login_unless_it_sets_authentication() {
    let is_public = |overlay: &str| {
        let base = "port = 'auto'\ndomain = 'shop.example.com'\ningress.auth = 'login'";
        let spec = workload(&format!("{base}\n[env.staging]\n{overlay}"));
        spec.network.ingress.auth.is_none()
    };
    assert!(!is_public("ingress.compress = true"));
    assert!(!is_public("ingress = false"));
    assert!(is_public("ingress.auth = 'none'"));
}

#[test]
fn routes_round_trip_and_invalid_ones_are_rejected() {
    for text in [
        "localhost",
        "*.localhost",
        "*.example.com",
        "xn--bcher-kva.example/api/v1",
    ] {
        assert_eq!(text.parse::<Route>().unwrap().to_string(), text);
    }
    let long_label = format!("{}.example", "a".repeat(64));
    for text in [
        "",
        "a..b",
        "a.b.",
        "-a.b",
        "a_b.c",
        "*.com",
        "a.*.com",
        "10.0.0.1",
        "::1",
        "a.b//c",
        "a.b/../c",
        "a.b/c?d",
        &long_label,
    ] {
        assert!(text.parse::<Route>().is_err(), "{text}");
    }
}

#[test]
fn service_ports_start_with_the_default() {
    for (lines, expected) in [
        ("", ""),
        ("domain = 'a.example'", "80=http"),
        ("port = 8080", "8080=http 80=http"),
        ("expose = [5432, 9187]", "5432=main 9187=p9187"),
        ("expose = 3000\ndomain = 'a.example'", "3000=main 80=main"),
        (
            "ports = { admin = 9000, http = 'auto' }",
            "80=http 9000=admin",
        ),
        (
            "ports = { grpc = 'auto', admin = 'auto' }\nexpose = 9187",
            "80=grpc 9187=main",
        ),
        ("port = 8080\nexpose = 80", "8080=http 80=main"),
        (
            "image = 'app:1'\nport = 'auto'\ncontainer.ports.http = 3000",
            "3000=http 80=http",
        ),
    ] {
        let ports: Vec<String> = workload(lines)
            .service_ports()
            .iter()
            .map(|port| format!("{}={}", port.number, port.name))
            .collect();
        assert_eq!(ports.join(" "), expected, "{lines}");
    }
}

#[test]
fn exposed_port_is_health_checked_and_stays_private() {
    let db = workload("expose = { http = 8080, admin = 9000 }");
    assert_eq!(db.health.readiness.as_ref().unwrap().check, Check::Tcp);
    assert_eq!(
        (db.is_web_service(), db.exposed_port(None).unwrap().port),
        (false, 8080)
    );
    let web = workload(
        "port = 'auto'\nexpose = { admin = 9000 }\nhealth = { tcp = true, port = 'admin' }",
    );
    assert_eq!(
        (
            web.exposed_port(None),
            web.exposed_port(Some(&name("admin"))).unwrap().port
        ),
        (None, 9000)
    );
}

#[test]
fn only_expose_needs_a_restart() {
    let before = workload("expose = 5432");
    for more in [
        "domain = 'a.example'",
        "allow_from = 'ops'",
        "publish = 15432",
        "ingress = false",
        "ingress.allow = ['10.0.0.0/8']",
    ] {
        let after = workload(&format!("expose = 5432\n{more}"));
        assert!(
            after != before && !before.must_restart_for(&after),
            "{more}"
        );
    }
    assert!(before.must_restart_for(&workload("expose = 5433")));
}

#[test]
fn one_off_commands_keep_references_but_no_network_settings() {
    let spec = workload(
        "expose = 80\ndomain = 'a.example'\nenv.DB = '{{ services.db }}'\nrelease_command = 'a'\nafter_stop = 'b'",
    );
    for command in [
        spec.release_step().unwrap(),
        spec.after_stop_spec().unwrap(),
    ] {
        assert_eq!(
            (command.network.is_default(), command.env_services()),
            (true, vec![name("db")])
        );
    }
}

#[test]
fn limits_are_enforced() {
    let domains: Vec<String> = (0..101).map(|n| format!("d{n}.example")).collect();
    let domains = format!("domain = {domains:?}");
    let references = format!("env.A = '{}'", "{{ secret.A }}".repeat(33));
    for (lines, why) in [
        (domains.as_str(), "at most 100"),
        (references.as_str(), "more than 32 references"),
        ("ingress.timeout = '0s'", "from 100ms to 24h"),
        ("ingress.hold = '1h'", "at most 5m"),
        ("ingress.rate_limit = '0/s'", "must allow 1 to"),
        (
            "ingress.allow = ['office']",
            "neither an address nor a network",
        ),
        (
            "expose = [1, 2]\npublish = { main = 7, p2 = 7 }",
            "published twice",
        ),
    ] {
        let error = parse(lines).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn server_check_reports_pointers_into_the_spec() {
    let lines = "expose = 5432\ndomain = 'a.example'\npublish = 15432\nallow_from = 'ops'\nenv.A = '{{ secret.A }}'";
    let mut project = parse(lines).unwrap().spec;
    let spec = project.workloads.get_mut(&name("web")).unwrap();
    spec.network.expose[0].port = 0;
    spec.network.domains[0].path = "/api/".into();
    spec.network.allow_from[0].workload = Some(name("exporter"));
    spec.network.publish.insert(name("main"), 80);
    spec.network.ingress.timeout = Span(0);
    spec.runtime.env_references.insert("A".into(), vec![]);
    let json = serde_json::to_value(&project).unwrap();
    let errors = spec::check(&project);
    assert_eq!(errors.len(), 6, "{errors:?}");
    assert!(
        errors
            .iter()
            .all(|error| json.pointer(&error.pointer).is_some()),
        "{errors:?}"
    );
}

#[test]
fn promotion_uses_the_target_environment_routes() {
    let base = "expose = 80\ndomain = 'staging.example'\npublish = 8000\nallow_from = 'ops'";
    let lines = format!("{base}\n[env.prod]\ndomain = 'shop.example'");
    let release = workload(&lines);
    let prod = promoted(&release, Some(&lines), "prod");
    assert_eq!(
        prod.spec.network,
        workload("expose = 80\ndomain = 'shop.example'\nallow_from = 'ops'").network
    );
    assert_eq!(
        prod.warnings,
        [
            "published port 8000 belongs to environment staging and was not promoted; set it for prod under [env.prod]"
        ]
    );
    assert!(
        promoted(&release, Some(base), "prod")
            .spec
            .network
            .domains
            .is_empty()
    );
    assert_eq!(
        promoted(&release, Some(&lines), "staging").spec.network,
        release.network
    );

    let mut without_file = promoted(&release, None, "prod");
    assert_eq!(
        (&without_file.spec.network, without_file.warnings.len()),
        (&workload("expose = 80").network, 3)
    );
    without_file.keep_network_of(&prod.spec);
    assert_eq!(without_file.spec.network, prod.spec.network);
}

#[test]
fn references_are_resolved_and_other_braces_stay_text() {
    let db = |service: &Name| (service.as_str() == "my-db").then(|| ("my-db".to_owned(), 5432));
    let resolve = |value: &str| {
        let mut spec = workload(&format!("env.A = '{value}'"));
        spec.secret_values.insert(
            "KEY".into(),
            SecretValue::new("p@ss {{ services.my-db }}".to_owned()).unwrap(),
        );
        spec.resolve_env(&db).map(|env| env["A"].clone())
    };
    for (value, expected) in [
        ("{{ secret.KEY }}!", "p@ss {{ services.my-db }}!"),
        (
            "{{secret.KEY|urlencode}}",
            "p%40ss%20%7B%7B%20services.my-db%20%7D%7D",
        ),
        (
            "{{ services.my-db }}/{{ services.my_db.host }}/{{{ services.my-db.port }}}",
            "my-db:5432/my-db/{5432}",
        ),
        (
            "{{ .Name }} {{ secret.KEY | upper }} }} {{ {{ services.my-db.port }} {{",
            "{{ .Name }} {{ secret.KEY | upper }} }} {{ 5432 {{",
        ),
    ] {
        assert_eq!(resolve(value).unwrap(), expected);
    }
    assert_eq!(
        resolve("{{ secret.KEY }}{{ secret.OTHER }}").unwrap_err(),
        "variable `A` refers to secret `OTHER`, which is not set"
    );
    assert!(
        resolve("{{ services.cache }}")
            .unwrap_err()
            .contains("service `cache`")
    );
    assert!(
        parse("env.A = '{{ secrets.KEY }}'").unwrap().warnings[0].contains("not a valid reference")
    );
    assert!(
        parse("env.A = '{{ .Name }} {{ secret.KEY }}'")
            .unwrap()
            .warnings
            .is_empty()
    );
}

#[test]
fn referenced_secret_restarts_replicas_without_being_exported() {
    let spec = workload("env.URL = 'a:{{ secret.KEY }}'");
    assert_eq!(spec.all_secrets().into_iter().collect::<Vec<_>>(), ["KEY"]);
    assert!(
        spec.secrets.is_empty() && spec.restarts_for_secret("KEY") && spec.uses_network_features()
    );
}

#[test]
fn release_stored_without_references_keeps_its_literal_text() {
    let lines = "env.A = '{{ secret.KEY }}'\n[env.prod]\nsandbox = 'strict'";
    let mut release = workload(lines);
    release.runtime.env_references.clear();
    for spec in [promoted(&release, Some(lines), "prod").spec, release] {
        assert_eq!(spec.resolve_env(&|_| None).unwrap(), spec.env);
        assert!(spec.all_secrets().is_empty() && !spec.uses_network_features());
    }
}

#[test]
fn invalid_site_settings_name_the_cause() {
    for (setting, cause) in [
        ("redirect_from = 'a.test'", "also in `domain`"),
        ("redirect_from = 'b.test/old'", "has a path"),
        ("redirect_from = '*.a.test'", "is a wildcard"),
        ("redirect_from = 'https://B.test'", "write \"b.test\""),
        (
            "headers = { Content-Length = 1 }",
            "only be set by the application",
        ),
        ("headers = { 'A: b' = 'c' }", "not a valid header name"),
        ("headers = { A = 'b', a = 'c' }", "listed twice"),
        ("headers = { A = \"b\\r\\nC: d\" }", "one line"),
        ("error_page = '../a.html'", "inside the project directory"),
        ("error_page = '<h1>Sorry</h1>'", "a table with `html`"),
        ("maintenance_page.html = ' '", "is empty"),
    ] {
        let error = parse(&format!("domain = 'a.test'\ningress.{setting}"))
            .map(drop)
            .expect_err(setting);
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn promotion_keeps_pages_and_leaves_redirects_behind() {
    let lines =
        "domain = 'a.test'\ningress = { redirect_from = 'b.test', error_page = '503.html' }";
    let mut release = workload(lines);
    release
        .network
        .ingress
        .read_pages(|_| Ok("Sorry".into()))
        .unwrap();
    let ingress = promoted(&release, Some(lines), "prod").spec.network.ingress;
    assert_eq!(ingress.error_page.unwrap().html(), Some("Sorry"));
    assert!(ingress.redirect_from.is_empty());
}

#[test]
fn uploads_need_a_path_prefix_and_a_directory_of_an_own_volume() {
    let lines = |entry: &str| {
        format!("port = 'auto'\nvolumes = ['media', 'http']\ningress.uploads = {{ {entry} }}")
    };
    let policy = workload(&lines("'/files/' = 'media/public/'"))
        .network
        .ingress;
    let file = policy.uploaded_file("/files/a/b.png").unwrap();
    assert_eq!(
        (file.volume.as_str(), file.path.as_str()),
        ("media", "/public/a/b.png")
    );
    assert_eq!(policy.uploaded_file("/filestore/b.png"), None);
    for (entry, expected) in [
        ("'media' = 'media'", "not a path prefix"),
        ("'/' = 'media'", "not a path prefix"),
        ("'/media' = 'other'", "the name of a volume"),
        ("'/media' = '/etc'", "the name of a volume"),
        ("'/media' = 'media/../other'", "not a plain directory"),
        ("'/media' = 'http'", "rename the port"),
    ] {
        let error = parse(&lines(entry)).unwrap_err();
        assert!(error.contains(expected), "{entry}: {error}");
    }
}
