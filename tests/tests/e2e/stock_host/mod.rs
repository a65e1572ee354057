//! Deploys applications on hosts that have only what the README and the package require, with no toolchain settings.
//!
//! The runtimes' own sites are unreachable, so the node must fall back to conda-forge.

mod host;

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use optimus_tests::harness::{CliOutput, repo_root};
use serde_json::{Value, json};

use self::host::{StockHost, mirror, root_of};
use crate::support::cache_dir;

const FLASK: &str = "flask-postgres";
const NODE: &str = "hello";
const NODE_SERVER: &str = "const http = require('http')\n\
    http.createServer((_, reply) => reply.end(`first ${process.versions.node}`)).listen(process.env.PORT)\n";

fn append(file: &Path, text: &str) {
    let mut file = fs::File::options().append(true).open(file).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn applications_and_databases_deploy_and_update(suite: &str) {
    let host = StockHost::start(suite);
    let search = "for name in mise node npm cc docker podman psql valkey-server; do command -v $name; done; \
        find /opt /usr/local -type f";
    assert_eq!(host.run("sh", &["-c", search]).expect(0).stdout, "");

    let flask = host.sandbox.project(FLASK, &[]);
    for file in ["app.py", "optimus.toml", "requirements.txt"] {
        let example = repo_root().join("examples").join(FLASK);
        fs::copy(example.join(file), flask.join(file)).unwrap();
    }
    host.deploy(FLASK);
    let visit = |name: &str| -> Value {
        let body = host.request(FLASK, "web", &format!("/?name={name}"), &[]);
        serde_json::from_str(&body).unwrap()
    };
    assert_eq!(
        visit("ana"),
        json!({ "visits": { "ana": 1 }, "previous": null })
    );
    let row = "select name, current_setting('server_version_num')::int / 10000 from visits";
    assert_eq!(host.query(FLASK, row), "ana|17");

    let package = r#"{ "name": "hello", "scripts": { "start": "node index.js" } }"#;
    let files = [("package.json", package), ("index.js", NODE_SERVER)];
    let node = host.sandbox.project(NODE, &files);
    host.deploy(NODE);
    let first = host.request(NODE, NODE, "/", &[]);
    assert!(first.starts_with("first 24."), "{first}");

    fs::write(
        node.join("index.js"),
        NODE_SERVER.replace("first", "second"),
    )
    .unwrap();
    host.deploy(NODE);
    assert_eq!(
        host.request(NODE, NODE, "/", &[]),
        first.replace("first", "second")
    );
    append(&flask.join("app.py"), "app.get('/new')(lambda: 'new')\n");
    let before = host.provenance(FLASK, "web");
    assert_eq!(before["sources"]["python"], "conda-forge", "{before}");
    host.deploy(FLASK);
    let after = host.provenance(FLASK, "web");
    assert_ne!(after["source"], before["source"]);
    assert_eq!(after["tools"], before["tools"]);
    assert_eq!(after["sources"], before["sources"]);
    assert_eq!(host.request(FLASK, "web", "/new", &[]), "new");
    assert_eq!(
        visit("ben"),
        json!({ "visits": { "ana": 1, "ben": 1 }, "previous": "ana" })
    );
}

/// The root is Debian 12, unless this host's glibc is too new for that.
#[test]
fn flask_node_postgres_and_valkey_deploy_on_debian() {
    applications_and_databases_deploy_and_update("default");
}

#[test]
fn flask_node_postgres_and_valkey_deploy_on_debian_13() {
    applications_and_databases_deploy_and_update("trixie");
}

/// `.config/nextest.toml` shows this test's output even if it passes.
#[test]
fn flask_node_postgres_and_valkey_deploy_on_ubuntu_if_its_archive_is_reachable() {
    match fs::read_to_string(root_of("noble.unreachable")) {
        Ok(reason) => eprint!("{reason}"),
        Err(_) => applications_and_databases_deploy_and_update("noble"),
    }
}

const WAGTAIL: &str = "mysite";
const WAGTAIL_PROJECT: &str = r#"
[service.web]
build = "auto"
release_command = "python manage.py migrate"
run = "gunicorn mysite.wsgi"
port = "auto"
cpu = "0.1..2"
memory = "256M..512M"
env.DATABASE_URL = "{{ databases.db.url }}"

[database.db]
engine = "postgres"
version = 17
"#;

#[test]
fn wagtail_site_runs_on_postgres_and_its_administrator_logs_in() {
    let host = StockHost::start("default");
    let site = host.sandbox.project(WAGTAIL, &[]);
    let generated = Command::new(cache_dir().join("wagtail/bin/wagtail"))
        .args(["start", WAGTAIL])
        .arg(&site)
        .output()
        .expect("wagtail is missing; run scripts/setup applications");
    CliOutput::from_output(generated).expect(0);
    append(
        &site.join("requirements.txt"),
        "gunicorn\npsycopg[binary]\ndj-database-url\n",
    );
    let settings = "import dj_database_url\nDATABASES = {'default': dj_database_url.config()}\n\
        from .base import INSTALLED_APPS\nINSTALLED_APPS.append('django.contrib.postgres')\n";
    let files = [
        ("optimus.toml", WAGTAIL_PROJECT),
        (".python-version", "3.13\n"),
        ("mysite/settings/local.py", settings),
    ];
    host.sandbox.project(WAGTAIL, &files);
    host.deploy(WAGTAIL);
    let built = host.provenance(WAGTAIL, "web");
    assert!(
        built["tools"]["python"]
            .as_str()
            .is_some_and(|version| version.starts_with("3.13.")),
        "{built}"
    );
    let home = host.request(WAGTAIL, "web", "/", &[]);
    assert!(home.contains("Welcome to your new Wagtail site"), "{home}");

    let create = "DJANGO_SUPERUSER_PASSWORD=correct-horse python manage.py createsuperuser --noinput --username ana --email ana@example.com";
    host.sandbox
        .run(&["run", "web", "--", "sh", "-c", create])
        .expect(0);
    let cookies = host.sandbox.path("cookies").display().to_string();
    let browse = |path: &str, options: &[&str]| {
        let browser = ["--location", "--cookie", &cookies, "--cookie-jar", &cookies];
        host.request(WAGTAIL, "web", path, &[&browser, options].concat())
    };
    let form = browse("/admin/", &[]);
    let token = form
        .split_once(r#"name="csrfmiddlewaretoken" value=""#)
        .and_then(|(_, rest)| rest.split('"').next())
        .unwrap_or_else(|| panic!("no login form: {form}"));
    let login = format!("csrfmiddlewaretoken={token}&username=ana&password=correct-horse");
    let dashboard = browse("/admin/login/", &["--data", &login]);
    assert!(dashboard.contains("/admin/logout/"), "{dashboard}");
    let logged_in = "select username from auth_user where last_login is not null";
    assert_eq!(host.query(WAGTAIL, logged_in), "ana");
}

const RACK: &str = "counter";
const RACK_APPLICATION: &str = r#"require "nio"
extensions = $LOADED_FEATURES.grep(/vendor.*\.so$/).map { |path| File.basename(path) }.sort
run ->(_) { [200, {}, [[RUBY_VERSION, *extensions].join(" ")]] }
"#;

/// The root also has what `optimus setup --install-compiler` installs.
#[test]
fn rack_application_compiles_native_gems_on_a_downloaded_ruby() {
    let host = StockHost::start("compiler");
    let search = "for name in mise ruby bundle; do command -v $name; done; true";
    assert_eq!(host.run("sh", &["-c", search]).expect(0).stdout, "");

    let cache = host.sandbox.project(RACK, &[]).join("vendor/cache");
    fs::create_dir_all(&cache).unwrap();
    let mut specs = String::new();
    let gems = fs::read_dir(mirror().join("gems"));
    for gem in gems.expect("the gems are missing; run scripts/setup applications") {
        let gem = gem.unwrap();
        fs::copy(gem.path(), cache.join(gem.file_name())).unwrap();
        let file = gem.file_name().into_string().unwrap();
        let (name, version) = file.trim_end_matches(".gem").rsplit_once('-').unwrap();
        specs += &format!("    {name} ({version})\n");
        if name == "puma" {
            specs += "      nio4r (~> 2.0)\n";
        }
    }
    let lock = format!(
        "GEM\n  remote: https://rubygems.org/\n  specs:\n{specs}\nPLATFORMS\n  ruby\n\nDEPENDENCIES\n  puma\n  rack\n\n\
         RUBY VERSION\n   ruby 3.4.8\n"
    );
    let gemfile = "source 'https://rubygems.org'\nruby '3.4.8'\ngem 'puma'\ngem 'rack'\n";
    let files = [
        ("Gemfile", gemfile),
        ("Gemfile.lock", &lock),
        ("config.ru", RACK_APPLICATION),
    ];
    host.sandbox.project(RACK, &files);

    host.deploy(RACK);
    assert_eq!(
        host.request(RACK, RACK, "/", &[]),
        "3.4.8 nio4r_ext.so puma_http11.so"
    );
    let built = host.provenance(RACK, RACK);
    assert_eq!(built["sources"]["ruby"], "conda-forge", "{built}");
}
