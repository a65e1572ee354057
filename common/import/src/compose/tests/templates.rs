//! Tests of Coolify's and Dokploy's template formats.

use serde_json::json;

use super::*;
use crate::compose::Format;

const COOLIFY: &str = "# slogan: A wiki.
# tags: wiki, notes
# port: 3000
services:
  wiki:
    image: wiki
    environment:
      - SERVICE_URL_WIKI
      - ORIGIN=https://${SERVICE_FQDN_WIKI}
      - DB=postgres://$SERVICE_USER_DB:$SERVICE_PASSWORD_64_DB@db/${DB_NAME}
      - SMTP_PASSWORD=${SMTP_PASSWORD}
    volumes:
      - { type: bind, source: ./start.sh, target: /start.sh, content: 'echo $HOME {{ x }}' }
      - { type: bind, source: ./cache.d1, target: /cache, is_directory: true }
  db:
    image: postgres
    ports: ['8000:8000']
    environment: [POSTGRES_USER=$SERVICE_USER_DB, POSTGRES_PASSWORD=$SERVICE_PASSWORD_64_DB, 'POSTGRES_DB=${DB_NAME:-wiki}']
    healthcheck: { test: [CMD, pg_isready, -U, $POSTGRES_USER] }
  worker: { image: wiki, ports: ['8001:8001'] }
  setup: { image: wiki, exclude_from_hc: true }";

const DOKPLOY: &str = r#"
[variables]
main_domain = "${domain}"
db_password = "${password:24}"
key = "${base64:48}"
[config]
env = ["HOST=${main_domain}", "API=http://api.${main_domain}/v1", 'DB_PASSWORD="${db_password}"', "KEY=${key}", "ID=${uuid}", "THEME=dark"]
mounts = []
[[config.domains]]
serviceName = "web"
port = 3_000
host = "${main_domain}"
[[config.domains]]
serviceName = "api_v1"
port = 9000
host = "api.${main_domain}"
[[config.mounts]]
filePath = "/conf/app.ini"
content = "url = http://${main_domain}/\npassword = {${db_password}}\nhome = ${HOME}"
"#;

const DOKPLOY_COMPOSE: &str = "services:
  web: { image: x, ports: [3000], env_file: .env, volumes: ['../files/conf:/etc/app:ro', '../files/app.db:/app.db'] }
  api_v1: { image: x, environment: { PASSWORD: $DB_PASSWORD } }";

#[test]
fn coolify_variables_become_generated_secrets_and_urls() {
    let result = convert(COOLIFY, &[]);
    let wiki = result.service("wiki");
    assert_eq!(
        result.file["secret"],
        json!({ "SERVICE_PASSWORD_64_DB": { "generate": 64 }, "SERVICE_USER_DB": { "generate": 16 } })
    );
    assert!(result.imported.secrets.is_empty());
    assert_eq!(
        json!([wiki["expose"], wiki["ingress"]]),
        json!([3000, { "port": "main" }])
    );
    let env = &wiki["env"];
    assert_eq!(
        json!([
            env["SERVICE_URL_WIKI"],
            env["ORIGIN"],
            env["DB"],
            env["SMTP_PASSWORD"]
        ]),
        json!([
            "{{ services.wiki.public_url }}",
            "{{ services.wiki.public_url }}",
            "postgres://{{ secret.SERVICE_USER_DB }}:{{ secret.SERVICE_PASSWORD_64_DB }}@db/wiki",
            ""
        ])
    );
    assert_eq!(
        wiki["files"]["start.sh"],
        json!({ "text": "echo $HOME {{ '{' }}{ x }}", "at": "/start.sh" })
    );
    assert_eq!(wiki["volumes"], json!(["cache-d1 at /cache"]));
    let db = result.service("db");
    assert_eq!(
        db["health"]["command"][2],
        "exec pg_isready -U \"$SERVICE_USER_DB\""
    );
    assert_eq!(db["container"]["bind"], "127.0.0.1");
    assert!(!result.workload("db").is_web_service());
    assert_eq!(result.service("worker")["ingress"]["default_url"], false);
    assert_eq!(result.service("worker")["env"]["DB_NAME"], "wiki");
    assert_eq!(
        json!([
            result.service("worker")["restart"],
            result.service("setup")["restart"]
        ]),
        json!([null, { "when": "on-failure" }])
    );
}

#[test]
fn values_from_an_existing_coolify_installation_are_kept() {
    let result = convert(
        COOLIFY,
        &[(
            ".env",
            "SERVICE_PASSWORD_64_DB=hunter2\nSERVICE_FQDN_WIKI=wiki.example",
        )],
    );
    assert_eq!(result.secret("SERVICE_PASSWORD_64_DB"), Some("hunter2"));
    assert!(
        !result
            .imported
            .generated
            .contains_key("SERVICE_PASSWORD_64_DB")
    );
    assert_eq!(result.service("wiki")["domain"], json!(["wiki.example"]));
}

#[test]
fn plain_file_with_similar_variables_stays_private() {
    for environment in [
        "[SERVICE_URL_AUTH]",
        "[SERVICE_URL_WEB]",
        "['A=$SERVICE_URL_AUTH', 'B=$SERVICE_PASSWORD_AUTH']",
    ] {
        let compose = format!(
            "services: {{ web: {{ image: x, expose: [80], environment: {environment} }} }}"
        );
        let result = convert(
            &compose,
            &[("template.toml", "[template]\nname = 'other tool'")],
        );
        assert!(
            result.service("web")["ingress"].is_null() && result.imported.generated.is_empty(),
            "{}",
            result.text
        );
        let stated = convert(&format!("x-optimus: {{ format: coolify }}\n{compose}"), &[]);
        assert_eq!(stated.service("web")["ingress"]["port"], "main");
    }
    let own = convert(
        "services: { web: { image: x, environment: [SERVICE_FQDN_WEB_8080] } }",
        &[],
    );
    assert_eq!(own.service("web")["expose"], 8080);
}

#[test]
fn dokploy_template_gives_variables_domains_and_files() {
    let result = convert(DOKPLOY_COMPOSE, &[("template.toml", DOKPLOY)]);
    let web = result.service("web");
    assert_eq!(
        web["env"],
        json!({
            "APP_NAME": "shop", "HOST": "{{ services.web.public_host }}", "API": "{{ services.api-v1.public_url }}/v1",
            "DB_PASSWORD": "{{ secret.DB_PASSWORD }}", "KEY": "{{ secret.KEY }}", "THEME": "dark",
            "ID": "{{ secret.ID }}-0000-4000-8000-{{ secret.ID2 }}", "PUBLIC_URL_WEB": "{{ services.web.public_url }}",
        })
    );
    assert_eq!(
        result.file["secret"]["KEY"],
        json!({ "generate": 48, "format": "base64" })
    );
    assert_eq!(
        json!([web["expose"], web["port"], web["volumes"]]),
        json!([3000, null, ["files-app-db at /app.db"]])
    );
    assert_eq!(
        web["files"]["app.ini"],
        json!({
            "text": "url = {{ env.PUBLIC_URL_WEB }}/\npassword = {{ '{' }}{{ secret.DB_PASSWORD }}}\nhome = ${HOME}",
            "at": "/etc/app/app.ini",
        })
    );
    assert_eq!(
        result.service("api-v1")["env"]["PASSWORD"],
        "{{ secret.DB_PASSWORD }}"
    );
    let mut spec = result.workload("web");
    spec.bindings.public_urls.insert(
        "web".parse().unwrap(),
        "https://shop.example:8443/app".into(),
    );
    let env = spec.env_with_public_urls();
    assert_eq!(
        [&*env["HOST"], &env["PUBLIC_URL_WEB"], &env["KEY"]],
        [
            "shop.example:8443",
            "https://shop.example:8443/app",
            "{{ secret.KEY }}"
        ]
    );
    let variables = &result.imported.variables;
    assert!(
        variables.len() == 1 && variables[0].default.as_deref() == Some("dark"),
        "{variables:?}"
    );
}

#[test]
fn generated_value_can_be_a_compose_secret_and_other_ports_do_not_replace_the_routed_one() {
    let compose = "
services: { web: { image: x, ports: [3000, 3001], secrets: [key] }, api_v1: { image: x } }
secrets: { key: { environment: KEY } }";
    let result = convert(compose, &[("template.toml", DOKPLOY)]);
    let web = result.service("web");
    assert_eq!(
        json!([
            web["files"]["key"]["text"],
            web["env"]["PORT"],
            web["health"]
        ]),
        json!(["{{ secret.KEY }}", "3000", "none"])
    );
    let second = convert(
        &COOLIFY.replace(
            "- SERVICE_URL_WIKI\n",
            "- SERVICE_URL_WIKI_3000\n      - A=$SERVICE_URL_WIKI_3001\n",
        ),
        &[],
    );
    second.assert_warns("wiki", "port 3001 gets no URL");
}

#[test]
fn templates_that_cannot_work_are_refused_with_the_reason() {
    for (from, to, expected) in [
        (
            "${base64:48}",
            "${jwt:db_password}",
            "does not generate signed tokens",
        ),
        ("port = 9000", "port = 'x'", "no valid `port`"),
        ("port = 9000", "port = ", "template.toml: line"),
    ] {
        let template = DOKPLOY.replace(from, to).replace("mounts = []\n", "");
        let files = [
            ("compose.yaml", DOKPLOY_COMPOSE),
            ("template.toml", &template),
        ];
        let error = try_convert(&files, &Options::default()).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
    let signed = COOLIFY.replace("${SMTP_PASSWORD}", "$SERVICE_SUPABASEANON_KEY");
    let error = try_convert(&[("compose.yaml", &signed)], &Options::default())
        .err()
        .unwrap();
    assert!(error.contains("signed tokens"), "{error}");
}

#[test]
fn repository_is_listed_in_both_layouts_without_following_links() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path();
    for (path, text) in [
        ("templates/compose/wiki.yaml", COOLIFY),
        ("templates/compose/old.yaml", "# ignore: true\nservices: {}"),
        ("blueprints/app/docker-compose.yml", DOKPLOY_COMPOSE),
        ("blueprints/app/template.toml", DOKPLOY),
        (
            "blueprints/app/meta.json",
            r#"{"description": "An app.", "tags": ["web"]}"#,
        ),
    ] {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }
    std::os::unix::fs::symlink("wiki.yaml", root.join("templates/compose/link.yaml")).unwrap();
    std::os::unix::fs::symlink("app", root.join("blueprints/link")).unwrap();
    let templates = crate::templates::list(root);
    let summary: Vec<_> = templates
        .iter()
        .map(|t| (&*t.name, &*t.description, t.tags.join(" "), t.format))
        .collect();
    assert_eq!(
        summary,
        [
            ("app", "An app.", "web".into(), Format::Dokploy),
            ("wiki", "A wiki.", "wiki notes".into(), Format::Coolify)
        ]
    );
    for template in &templates {
        let files: Vec<(&str, &str)> = template
            .files
            .iter()
            .map(|(name, text)| (&**name, &**text))
            .collect();
        assert!(
            !try_convert(&files, &Options::default())
                .unwrap()
                .imported
                .generated
                .is_empty()
        );
    }
}
