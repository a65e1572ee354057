//! Rehearsals of real Django migrations, and of commands that try to leave their network.

use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;

use super::*;
use crate::engine::Engine;
use crate::ingress::support::curl;

const DJANGO_FILE: &str = r#"
[database.db]
engine = 'postgres'
version = 17
driver = 'process'
cpu = "0.25..2"
backup.restore_test = false

[service.web]
build = "auto"
run = "gunicorn site_:application --bind 0.0.0.0:$PORT"
port = "auto"
cpu = "0.25..2"
stop.grace = "1s"
env.DATABASE_URL = "{{ databases.db.url }}"
release_command = { run = "python site_.py migrate", rehearse = true, lock_limit = "LIMIT" }
"#;

const SITE: &str = r#"
import os, sys, django, dj_database_url
from django.conf import settings
settings.configure(SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, INSTALLED_APPS=["shop"],
    DATABASES={"default": dj_database_url.config()}, DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    LOGGING={"version": 1, "handlers": {"out": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["out"]}})
django.setup()
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from shop.models import Order
urlpatterns = [path("", lambda _: HttpResponse("shop")), path("orders/<int:pk>", lambda _, pk: HttpResponse(Order.objects.get(pk=pk).total))]
application = get_wsgi_application()
if __name__ == "__main__":
    execute_from_command_line(sys.argv)
"#;

const NOTE: &str = "    note = models.TextField(null=True)\n";
const CREATE: &str = "migrations.CreateModel('Order', [('id', models.AutoField(primary_key=True)), \
    ('total', models.IntegerField()), ('note', models.TextField(null=True))])";
const COLUMNS: &str = "select string_agg(concat_ws(' ', column_name, data_type, is_nullable), ', ' order by ordinal_position) \
    from information_schema.columns where table_name = 'shop_order'";

fn sql(sandbox: &Sandbox, query: &str) -> String {
    let output = sandbox.run(&["db", "shell", "db", "--", "-qAtc", query]);
    output.expect(0).stdout.trim().to_owned()
}

/// Deploys the site with a migration for each operation. `note` is the model's line for that column.
fn deploy_django(
    sandbox: &Sandbox,
    note: &str,
    operations: &[&str],
    limit: &str,
    flags: &[&str],
) -> CliOutput {
    let _ = fs::remove_dir_all(sandbox.path("shop"));
    fs::create_dir_all(sandbox.path("shop/shop/migrations")).unwrap();
    let mut files = vec![
        (
            "optimus.toml".to_owned(),
            DJANGO_FILE.replace("LIMIT", limit),
        ),
        (
            "requirements.txt".into(),
            "Django\ngunicorn\npsycopg[binary]\ndj-database-url\n".into(),
        ),
        ("site_.py".into(), SITE.into()),
        ("shop/__init__.py".into(), String::new()),
        ("shop/migrations/__init__.py".into(), String::new()),
        (
            "shop/models.py".into(),
            format!(
                "from django.db import models\nclass Order(models.Model):\n    total = models.IntegerField()\n{note}"
            ),
        ),
    ];
    for (n, operation) in [CREATE].iter().chain(operations).enumerate() {
        let after = n
            .checked_sub(1)
            .map(|previous| format!("('shop', 'm{previous}')"))
            .unwrap_or_default();
        let text = format!(
            "from django.db import migrations, models\nclass Migration(migrations.Migration):\n    dependencies = [{after}]\n    operations = [{operation}]\n"
        );
        files.push((format!("shop/migrations/m{n}.py"), text));
    }
    let files: Vec<_> = files
        .iter()
        .map(|(name, text)| (name.as_str(), text.as_str()))
        .collect();
    let dir = sandbox.project("shop", &files);
    let output = sandbox.run(&[&["deploy", dir.to_str().unwrap()], flags].concat());
    println!("{}", output.all());
    output
}

#[track_caller]
fn assert_says(output: &CliOutput, code: i32, texts: &[&str]) {
    let all = output
        .all()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert!(
        output.code == code && texts.iter().all(|text| all.contains(text)),
        "{code}, {texts:?}: {}, {all}",
        output.code
    );
}

/// Returns the scratch environments of the agent.
fn copies(sandbox: &Sandbox) -> Vec<String> {
    let entries = fs::read_dir(sandbox.path("dev/agent/volumes/shop")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("drill-")).collect()
}

#[test]
fn bad_django_migrations_are_stopped_before_they_reach_production() {
    let mut sandbox = Sandbox::new();
    let config = format!(
        "[toolchains]\ndirs = ['{INSTALLS}']\n[build.env]\nPIP_NO_INDEX = '1'\nPIP_FIND_LINKS = '/opt/optimus-test/django'\n"
    );
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    let port = free_tcp_port();
    sandbox.dev(&["--http-listen", &format!("127.0.0.1:{port}")]);
    deploy_django(&sandbox, NOTE, &[], "1h", &[]).expect(0);
    wait_for_first_backup(&sandbox);
    // These rows are only in the WAL.
    sql(
        &sandbox,
        "insert into shop_order (total, note) select n, nullif(n, 499999) from generate_series(1, 500000) n",
    );
    let get = |path: &str| {
        curl(
            Ipv4Addr::LOCALHOST,
            &format!("http://web.dev.shop.localhost:{port}{path}"),
            &["--fail"],
        )
    };
    for path in ["/", "/orders/1", "/orders/2"] {
        wait_for("the site", || (get(path).code == 0).then_some(()));
    }
    let schema = sql(&sandbox, COLUMNS);

    let not_null = "migrations.AlterField('order', 'note', models.TextField())";
    let output = deploy_django(&sandbox, NOTE, &[not_null], "1h", &[]);
    assert_says(
        &output,
        6,
        &[
            "rehearsal of shop/dev/web: stopped",
            "contains null values",
            "Release 1 is still live",
        ],
    );
    let widen = "migrations.AlterField('order', 'total', models.BigIntegerField())";
    let output = deploy_django(&sandbox, NOTE, &[widen], "1ms", &[]);
    assert_says(
        &output,
        6,
        &[
            "on shop_order, blocking reads and writes",
            "rewritten: shop_order",
            "still works: 2 paths checked",
        ],
    );
    // Django removes the default, so the old code can still read but no longer insert.
    let require = "migrations.AddField('order', 'paid', models.BooleanField(default=False)), \
        migrations.RunSQL('delete from shop_order where id > 499990')";
    assert_says(
        &deploy_django(&sandbox, NOTE, &[require], "1h", &["--rehearse-only"]),
        0,
        &[
            "rehearsal of shop/dev/web: unknown",
            "now required by every INSERT: shop_order.paid",
            "rows deleted: shop_order (10)",
        ],
    );
    let drop = "migrations.RemoveField('order', 'note')";
    let output = deploy_django(&sandbox, "", &[drop], "1h", &["--rehearse-only"]);
    assert_says(
        &output,
        6,
        &[
            "dropped or renamed: shop_order.note",
            "1 of 2 paths failed",
            "GET /orders/2",
            "--accept data-change,breaking-schema",
        ],
    );
    assert_eq!(
        (sql(&sandbox, COLUMNS), get("/orders/7").stdout),
        (schema, "7".into())
    );

    sandbox
        .run(&[
            "access",
            "users",
            "add",
            "ana",
            "--no-password",
            "--role",
            "viewer",
        ])
        .expect(0);
    let key = sandbox
        .run(&["access", "keys", "add", "laptop", "--user", "ana"])
        .expect(0)
        .stdout;
    for path in ["/v1/deployments", "/v1/changes"] {
        let read = sandbox
            .command(&["api", "GET", path])
            .env("OPTIMUS_TOKEN", key.trim())
            .output()
            .unwrap();
        let text = CliOutput::from_output(read).expect(0).stdout;
        assert!(
            text.contains("1 of 2 paths failed")
                && !text.contains("/orders/")
                && !text.contains("null values"),
            "{text}"
        );
    }

    let add = "migrations.AddField('order', 'paid', models.BooleanField(null=True))";
    assert_says(
        &deploy_django(&sandbox, NOTE, &[add], "1h", &[]),
        0,
        &["rehearsal of shop/dev/web: passed"],
    );
    assert!(sql(&sandbox, COLUMNS).ends_with("paid boolean YES"));
    let output = deploy_django(&sandbox, "", &[add, drop], "1h", &["--accept-breaking"]);
    assert_says(&output, 0, &["rehearsal of shop/dev/web: accepted"]);
    assert_says(
        &sandbox.run(&["rollback", "web", "--dry-run"]),
        0,
        &["broke on the migrated schema"],
    );
    assert_eq!(copies(&sandbox), [""; 0]);
}

/// Returns a script that succeeds only if it can write to the database at `$URL` and reach none of `targets`.
fn escape_script(psql: &str, targets: &[String]) -> String {
    let attempts = targets.iter().map(|target| format!("if {psql} '{target} connect_timeout=2' -c select 2>&1 | grep -v 'refused\\|unreachable\\|Is the server' | grep .; then exit 9; fi"));
    format!(
        "set -e; {}; test ! -e $OPTIMUS_VOLUME_FILES/kept; touch $OPTIMUS_VOLUME_FILES/new; {psql} $URL -c 'drop table orders'",
        attempts.collect::<Vec<_>>().join("; ")
    )
}

#[test]
fn rehearsal_reaches_only_its_copy_and_is_removed_after_a_crash() {
    let mut sandbox = Sandbox::new();
    let cluster = dev(&mut sandbox);
    let mail = TcpListener::bind("127.0.0.1:0").unwrap();
    // The path of a socket is limited, and a process has a private /tmp.
    let sockets = tempfile::tempdir_in("/var/tmp").unwrap();
    let socket = UnixListener::bind(sockets.path().join(".s.PGSQL.5432")).unwrap();
    for path in [
        sockets.path().to_owned(),
        sockets.path().join(".s.PGSQL.5432"),
    ] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let rehearse = |sandbox: &Sandbox, script: &str, flag: &str| {
        let file = "[database.db]\nengine = 'postgres'\nversion = 17\ndriver = 'process'\nbackup.restore_test = false\n\
            [service.web]\nrun = 'sleep 9999'\nstop.grace = '1s'\nvolumes = ['files']\nenv.URL = '{{ databases.db.url }}'\n\
            release_command = { run = 'sh migrate.sh', rehearse = true }";
        let dir = sandbox.project("shop", &[("optimus.toml", file), ("migrate.sh", script)]);
        sandbox.run(&["deploy", dir.to_str().unwrap(), flag])
    };
    rehearse(&sandbox, "touch $OPTIMUS_VOLUME_FILES/kept", "--yes").expect(0);
    sql(&sandbox, "create table orders (n int)");
    let live = in_client(&sandbox, "getent hosts db", "").expect(0).stdout;
    let targets = [
        format!("host=127.0.0.1 port={}", mail.local_addr().unwrap().port()),
        format!("host={}", sockets.path().display()),
        format!("host={} user=app", live.split_whitespace().next().unwrap()),
    ];
    let script = escape_script(&format!("{INSTALLS}/postgres/bin/psql"), &targets);
    assert_says(
        &rehearse(&sandbox, &script, "--rehearse-only"),
        6,
        &[
            "unknown whether",
            "dropped or renamed: orders",
            "--accept data-change",
        ],
    );
    mail.set_nonblocking(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    assert!(mail.accept().is_err() && socket.accept().is_err());
    assert_eq!(sql(&sandbox, "select count(*) from orders"), "0");
    assert_eq!(
        in_client(&sandbox, "ls $OPTIMUS_VOLUME_FILES", "")
            .stdout
            .trim(),
        "kept"
    );

    // `approve` reports the deploy that it approves, and not the one that is live.
    let protect = |flag: &str| sandbox.run(&["env", "set", "shop/dev", flag]).expect(0);
    protect("--protected");
    rehearse(&sandbox, "exit 3", "--no-wait").expect(0);
    let approved = sandbox.run(&["approve", "shop/dev/web"]);
    assert_says(&approved, 6, &["rehearsal of shop/dev/web: stopped"]);
    protect("--unprotected");

    let marker = format!("sleep 7{}", std::process::id());
    let is_running = || {
        Command::new("pgrep")
            .args(["-fx", &marker])
            .output()
            .unwrap()
            .status
            .success()
    };
    rehearse(&sandbox, &marker, "--no-wait").expect(0);
    wait_for("the command", || is_running().then_some(()));
    sandbox.process(cluster).kill();
    let left = copies(&sandbox);
    assert_eq!(left.len(), 2);
    dev(&mut sandbox);
    wait_for("the rehearsal to be repeated on a new copy", || {
        let now = copies(&sandbox);
        (now.len() == 2 && now.iter().all(|name| !left.contains(name))).then_some(())
    });
    sandbox.run(&["abort", "web"]).expect(0);
    wait_for("the copy to be removed", || {
        (!is_running() && copies(&sandbox).is_empty()).then_some(())
    });
}

#[test]
fn container_is_rehearsed_on_a_copy_in_a_container() {
    let engine = Engine::new();
    let sandbox = crate::images::cluster(&engine, 4);
    let (postgres, version) = engines::debian_postgres();
    engines::import_postgres_image(&[&engine], &sandbox.path("image.tar"));
    let file = format!(
        "[database.db]\nengine = 'postgres'\nversion = {version}\nbackup.restore_test = false\n\
         [service.web]\nimage = 'postgres:{version}-trixie'\ncontainer.entrypoint = ['/usr/bin/env']\n\
         run = 'sleep 9999'\nstop.grace = '1s'\nvolumes = ['files at /files']\n\
         env.URL = '{{{{ databases.db.url }}}}'\n"
    );
    deploy(&sandbox, &file).expect(0);
    sql(&sandbox, "create table orders (n int)");
    let mail = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = format!("host=127.0.0.1 port={}", mail.local_addr().unwrap().port());
    let script = escape_script(&format!("{postgres}/bin/psql"), &[target]).replace("touch ", ": >");
    let command =
        format!("release_command = '''test $(ls /sys/class/net) = lo || exit 8; {script}'''");
    let dir = sandbox.project("shop", &[("optimus.toml", &(file + &command))]);
    let output = sandbox.run(&["deploy", dir.to_str().unwrap(), "--rehearse-only"]);
    assert_says(&output, 6, &["dropped or renamed: orders"]);
    assert_eq!(sql(&sandbox, "select count(*) from orders"), "0");
    assert_eq!(
        engine.docker(&["ps", "--all", "--quiet"]).lines().count(),
        2
    );
}
