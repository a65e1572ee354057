//! Tests of how services become workloads.

use serde_json::json;

use super::*;

#[test]
fn unpublished_services_are_reachable_but_stay_private() {
    let compose = "services: { db: { image: 'pgvector/pgvector:pg16' }, api: { image: custom, environment: { PORT: 81 } } }";
    let result = convert(compose, &[]);
    for (name, expose) in [("db", json!(5432)), ("api", Value::Null)] {
        let service = result.service(name);
        assert_eq!(
            json!([
                service["all_ports"],
                service["expose"],
                service["port"],
                service["ports"]
            ]),
            json!([true, expose, null, null])
        );
    }
    assert_eq!(result.service("api")["env"]["PORT"], "81");
}

#[test]
fn other_names_of_a_service_become_aliases() {
    let compose = "
services:
  web: { image: x, environment: { URL: 'postgres://my_db/shop' }, links: ['my_db:linked'], container_name: pg }
  my_db: { image: postgres, container_name: PG, hostname: store, networks: { default: { aliases: [db.example] } } }";
    let result = convert(compose, &[]);
    let web = result.service("web");
    assert_eq!(
        json!([web["env"]["URL"], web["after"]]),
        json!(["postgres://my_db/shop", ["my-db"]])
    );
    assert_eq!(
        result.service("my-db")["aliases"],
        json!(["my_db", "pg", "store", "db.example", "linked"])
    );
    result.assert_warns("web.container_name", "resolves only to my-db");
}

#[test]
fn published_ports_keep_their_protocol_and_address() {
    let compose = "
services:
  dns: { image: x, ports: ['53:53', '53:53/udp', '80:80', '7000-7001:8000-8001/udp'] }
  db: { image: postgres, ports: ['127.0.0.1:15432:5432'] }
  web: { image: x, environment: { PORT: 3000 }, ports: [9000, { target: 3000, published: 8080 }, '[::1]:9229:9229'] }";
    let result = convert(compose, &[]);
    let dns = result.service("dns");
    let db = result.service("db");
    let web = result.service("web");
    assert_eq!(
        dns["ports"],
        json!({ "http": "auto", "p53": 53, "udp8000": 7000, "udp8001": 7001 })
    );
    assert_eq!(dns["container"]["ports"]["p53"], "53/tcp+udp");
    assert_eq!(
        json!([db["ports"], db["container"]["bind"]]),
        json!([{ "p5432": 15432 }, "127.0.0.1"])
    );
    assert_eq!(
        json!([web["ports"], web["expose"], web["env"]]),
        json!([{ "http": 8080, "p9000": "auto" }, 9229, { "PORT": "3000" }])
    );
    result.assert_warns("dns.ports", "belongs to the ingress");
}

#[test]
fn database_port_without_an_address_is_not_opened() {
    let compose = "
services:
  db: { image: postgres, ports: ['5432:5432'] }
  moved: { image: 'redis:8', ports: ['7000:7000'] }
  custom: { image: x, ports: [{ target: 3306, published: 13306 }] }
  search: { image: elasticsearch, ports: ['9200:9200'] }
  mixed: { image: x, ports: ['8080:8080', '27017:27017'] }
  open: { image: postgres, ports: ['0.0.0.0:5433:5432'] }";
    let result = convert(compose, &[]);
    for name in ["db", "moved", "custom", "search"] {
        assert_eq!(
            result.service(name)["container"]["bind"],
            "127.0.0.1",
            "{name}"
        );
        assert!(!result.workload(name).is_web_service(), "{name}");
    }
    result.assert_warns("db.ports", "write \"0.0.0.0:5432:5432\"");
    result.assert_warns("custom.ports", "write \"0.0.0.0:13306:3306\"");
    let mixed = result.service("mixed");
    assert_eq!(
        json!([mixed["port"], mixed["expose"]]),
        json!([8080, 27017])
    );
    let open = result.service("open");
    assert_eq!(
        json!([open["ports"], open["container"]["bind"]]),
        json!([{ "p5432": 5433 }, null])
    );
}

#[test]
fn variable_names_with_dots_are_kept() {
    let result = convert(
        "services: { search: { image: 'elasticsearch:8', environment: [discovery.type=single-node] } }",
        &[],
    );
    assert_eq!(
        result.service("search")["env"],
        json!({ "discovery.type": "single-node" })
    );
}

#[test]
fn routing_labels_become_domains() {
    let compose = "
services:
  web:
    image: x
    labels: ['traefik.http.routers.web.rule=Host(`shop.example`)', traefik.http.services.web.loadbalancer.server.port=8000, team=shop]";
    let result = convert(compose, &[]);
    let web = result.service("web");
    assert_eq!(
        json!([web["domain"], web["expose"], web["ingress"]["port"]]),
        json!([["shop.example"], 8000, "main"])
    );
    assert_eq!(web["labels"], json!({ "team": "shop" }));
}

#[test]
fn data_becomes_volumes_and_project_files_are_uploaded() {
    let compose = "
services:
  db: { image: postgres, volumes: ['pg_data:/var/lib/postgresql/data', './init-db:/docker-entrypoint-initdb.d:ro', 'files:/files'] }
  web: { image: x, volumes: ['./conf:/etc/shop:ro', '~/saves:/saves', './data:/srv/state', 'files:/files', 'inner:/files/inner'] }
volumes: { pg_data: , files: , inner: }";
    let result = convert(
        compose,
        &[
            ("conf/shop.ini", "colour = green"),
            ("init-db/1.sql", ""),
            ("data/app.db", ""),
        ],
    );
    let db = result.service("db");
    let web = result.service("web");
    assert_eq!(
        db["volumes"],
        json!([
            "shared files at /files",
            "pg-data at /var/lib/postgresql/data"
        ])
    );
    assert_eq!(
        db["container"]["mounts"],
        json!(["./init-db:/docker-entrypoint-initdb.d:ro"])
    );
    assert_eq!(
        web["volumes"],
        json!([
            "shared files at /files",
            "inner at /files/inner",
            "saves at /saves",
            "data at /srv/state"
        ])
    );
    assert_eq!(web["container"]["mounts"], json!(["./conf:/etc/shop:ro"]));
    result.assert_warns("web.volumes.2", "starts empty");
}

#[test]
fn awaited_service_becomes_a_job_and_shares_the_build() {
    let compose = "
services:
  web:
    image: shop
    build: { context: ., target: live, args: [VERSION=1] }
    depends_on: { migrate: { condition: service_completed_successfully } }
  migrate: { image: shop, command: ./migrate, restart: 'on-failure:5', depends_on: { db: { condition: service_healthy } } }
  db: { image: 'mysql:8', healthcheck: { test: mysqladmin ping, interval: 1.5s, start_period: 10m } }";
    let result = convert(
        compose,
        &[(
            "Dockerfile",
            "FROM scratch AS live\nFROM scratch AS tools\n",
        )],
    );
    let web = result.service("web");
    let migrate = &result.file["job"]["migrate"];
    let db = result.service("db");
    assert_eq!(
        web["build"],
        json!({ "dockerfile": "Dockerfile", "target": "live", "args": { "VERSION": "1" } })
    );
    assert_eq!(
        json!([
            web["after"],
            migrate["after"],
            migrate["runs"],
            migrate["build"]
        ]),
        json!([["migrate"], ["db"], { "retries": 5 }, web["build"]])
    );
    assert_eq!(
        json!([db["health"]["command"], db["health"]["timeout"]]),
        json!([["/bin/sh", "-c", "mysqladmin ping"], "30s"])
    );
    assert_eq!(
        json!([db["memory"], db["pids"]]),
        json!(["128M..max", 32_768])
    );
}

#[test]
fn secret_in_a_command_reaches_the_program_unchanged() {
    let compose = r#"services: { a: { image: x, entrypoint: printf, command: ["%s|", "it's $$HOME", "-p${DB_PASSWORD:?}", ""] } }"#;
    let result = convert(compose, &[]);
    let service = result.service("a");
    assert_eq!(
        service["env"],
        json!({ "SECRET_DB_PASSWORD": "{{ secret.DB_PASSWORD }}" })
    );
    let argv: Vec<String> =
        serde_json::from_value(service["container"]["entrypoint"].clone()).unwrap();
    let output = std::process::Command::new(&argv[0])
        .args(&argv[1..])
        .env("SECRET_DB_PASSWORD", "a 'b' $c")
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "it's $HOME|-pa 'b' $c||"
    );
}

#[test]
fn secrets_and_configs_become_files() {
    let compose = "
services:
  a: { image: x, secrets: [db-password, token], configs: [{ source: inline, target: /etc/a.conf }, site] }
secrets: { db-password: { file: password.txt }, token: { external: true } }
configs: { inline: { content: '{{ x }} ${API_KEY:?}' }, site: { file: site.conf } }";
    let result = convert(compose, &[("password.txt", "hunter1\n"), ("site.conf", "")]);
    let service = result.service("a");
    assert_eq!(
        service["files"]["db-password"],
        json!({ "secret": "DB_PASSWORD", "at": "/run/secrets/db-password" })
    );
    assert_eq!(
        service["files"]["inline"]["text"],
        "{{ '{' }}{ x }} {{ secret.API_KEY }}"
    );
    assert_eq!(
        service["container"]["mounts"],
        json!(["./site.conf:/site:ro"])
    );
    assert_eq!(
        (result.secret("DB_PASSWORD"), result.secret("TOKEN")),
        (Some("hunter1\n"), None)
    );
}

#[test]
fn services_reserve_little_cpu_unless_they_set_a_reservation() {
    for (settings, cpu) in [
        ("", json!("0.02..max")),
        ("cpus: 1.5", json!("0.02..1.5")),
        ("cpus: 0.02", json!(0.02)),
        (
            "deploy: {resources: {reservations: {cpus: 3}}}",
            json!("3..max"),
        ),
        (
            "deploy: {resources: {reservations: {cpus: 0.5}, limits: {cpus: 4}}}",
            json!("0.5..4"),
        ),
    ] {
        let result = convert(
            &format!("services:\n  a:\n    image: base:1\n    {settings}\n"),
            &[],
        );
        assert_eq!(result.service("a")["cpu"], cpu, "{settings}");
    }
}

#[test]
fn gpu_requests_become_devices() {
    let reserve = |request: &str| {
        format!("deploy: {{resources: {{reservations: {{devices: [{request}]}}}}}}")
    };
    for (settings, count, note) in [
        ("gpus: all".to_owned(), 1, Some("instead of all")),
        ("gpus: [{count: 2}]".to_owned(), 2, None),
        ("runtime: nvidia".to_owned(), 1, Some("instead of all")),
        (
            "devices: [nvidia.com/gpu=0]".to_owned(),
            1,
            Some("scheduler chooses"),
        ),
        (
            reserve("{driver: nvidia, count: 3, capabilities: [gpu]}"),
            3,
            None,
        ),
        (
            reserve("{device_ids: ['0', '3'], capabilities: [gpu]}"),
            2,
            Some("scheduler chooses"),
        ),
        (reserve("{capabilities: [tpu]}"), 0, Some("only NVIDIA")),
    ] {
        let result = convert(
            &format!("services:\n  a:\n    image: base:1\n    restart: always\n    {settings}\n"),
            &[],
        );
        let expected = (count > 0).then(|| vec![format!("{count} nvidia/gpu")]);
        assert_eq!(
            result.service("a")["devices"],
            json!(expected),
            "{settings}"
        );
        let mut notes = result.imported.lost.iter();
        let found = notes.find(|lost| lost.why.contains("GPU"));
        assert_eq!(found.is_some(), note.is_some(), "{settings}");
        assert!(
            found
                .zip(note)
                .is_none_or(|(lost, why)| lost.why.contains(why))
        );
    }

    let gpus = "image: base:1, gpus: [{count: 1, capabilities: [gpu, video]}]";
    let result = convert(
        &format!("services:\n  a: {{{gpus}}}\n  b: {{{gpus}}}\n"),
        &[],
    );
    assert_eq!(
        result.workload("a").env["NVIDIA_DRIVER_CAPABILITIES"],
        "video"
    );
    let mut notes = result.imported.lost.iter();
    assert!(notes.any(|lost| lost.why.contains("needs another one than a")));
}
