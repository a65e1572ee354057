//! The life of a database, for each engine.

use super::*;
use crate::engine::Engine;

/// How to talk to an engine.
struct Dialect {
    /// A shell line that sends `$1` to the database, as an application would.
    client: &'static str,
    create: &'static str,
    /// Stores the value that replaces `VALUE`.
    write: &'static str,
    read: &'static str,
    /// Arguments with which the engine's shell runs `read`.
    shell: &'static [&'static str],
    /// An input that has the right format, but cannot be loaded.
    invalid: &'static str,
    /// A request with which the application can turn persistence off.
    disable_persistence: Option<&'static str>,
}

const POSTGRES: Dialect = Dialect {
    client: r#"psql -At "$URL" -c "$1""#,
    create: "create table notes (body text); insert into notes values (''); create index on notes using gin (body gin_trgm_ops)",
    write: "update notes set body = 'VALUE'",
    read: "select body from notes",
    shell: &["-At", "-c", "select body from notes"],
    invalid: "create table notes (body text); insert into missing values (1);",
    disable_persistence: None,
};

const MARIADB: Dialect = Dialect {
    client: r#"mariadb -N -h "$HOST" -P "$DB_PORT" -u "$DB_USER" "$NAME" -e "$1""#,
    create: "create table notes (body text); insert into notes values (''); create view all_notes as select * from notes",
    shell: &["-N", "-e", "select body from all_notes"],
    ..POSTGRES
};

const VALKEY: Dialect = Dialect {
    client: r#"redis-cli -e --no-auth-warning -u "$URL" $1"#,
    create: "ping",
    write: "set note VALUE",
    read: "get note",
    shell: &["get", "note"],
    invalid: "REDIS0009 but nothing else",
    disable_persistence: Some("config set appendonly no"),
};

/// Creates, writes, restarts, backs up, restores, dumps, imports and rotates.
fn exercise(sandbox: &Sandbox, section: &str, dialect: &Dialect) {
    let file = format!("[database.db]\n{section}\n{CLIENT}");
    deploy(sandbox, &file).expect(0);
    let send = |request: &str| in_client(sandbox, dialect.client, request).expect(0).stdout;
    let write = |value: &str| send(&dialect.write.replace("VALUE", value));
    let read = || send(dialect.read).trim().to_owned();
    let disable_persistence = || {
        if let Some(request) = dialect.disable_persistence {
            send(request);
        }
    };
    send(dialect.create);
    disable_persistence();
    write("first");
    assert!(
        deploy(sandbox, &file)
            .expect(0)
            .all()
            .contains("up to date")
    );
    sandbox.run(&["restart", "db"]).expect(0);
    assert_eq!(read(), "first");
    let shell = sandbox.run(&[&["db", "shell", "db", "--"], dialect.shell].concat());
    assert_eq!(shell.expect(0).stdout.trim(), "first");
    wait_for_first_backup(sandbox);
    let listed = database(sandbox);
    assert!(
        listed["usage"]["bytes"].as_u64() > Some(0) && listed["clients"][0] == "web",
        "{listed}"
    );

    write("stale");
    disable_persistence();
    write("first");
    sandbox.run(&["backup", "run", "db"]).expect(0);
    write("second");
    let path = sandbox.path("dump");
    sandbox
        .run(&["db", "dump", "db", "--file", path.to_str().unwrap()])
        .expect(0);
    let dump = fs::read(&path).unwrap();
    write("third");
    assert_fails(
        &import(sandbox, &dump[..dump.len() - 150.min(dump.len() / 4)]),
        "cannot import",
    );
    assert_fails(
        &import(sandbox, dialect.invalid.as_bytes()),
        "cannot import",
    );
    assert_eq!(read(), "third");
    assert!(Command::new("gzip").arg(&path).status().unwrap().success());
    let compressed = fs::read(path.with_extension("gz")).unwrap();
    assert_fails(
        &import(sandbox, &compressed[..compressed.len() - 4]),
        "cannot read the input",
    );
    assert_eq!(read(), "third");
    import(sandbox, &compressed).expect(0);
    assert_eq!(read(), "second");

    let password = || {
        in_client(sandbox, "echo $MYSQL_PWD", "")
            .expect(0)
            .stdout
            .trim()
            .to_owned()
    };
    let old = password();
    let server = pid_of(&sandbox.ready_replicas("db", 1)[0]);
    sandbox.run(&["db", "rotate-password", "db"]).expect(0);
    let new = password();
    assert_ne!(new, old);
    assert_eq!(read(), "second");
    assert_eq!(
        pid_of(&sandbox.ready_replicas("db", 1)[0]),
        server,
        "the database restarted"
    );
    assert!(
        sandbox
            .run(&["db", "url", "db"])
            .expect(0)
            .stdout
            .contains(&format!(":{new}@db:"))
    );
    let with_old = format!(
        "URL=$(echo $URL | sed s/$MYSQL_PWD/{old}/) MYSQL_PWD={old}; {}",
        dialect.client
    );
    assert!(
        !in_client(sandbox, &with_old, dialect.read)
            .stdout
            .contains("second")
    );
    sandbox.run(&["restart", "db"]).expect(0);
    assert_eq!(read(), "second");

    // A second database gets the backup's data, and accepts only its own password.
    let backups = sandbox
        .run(&["backup", "ls", "db", "--json"])
        .expect(0)
        .json();
    let backup = backups["items"][0]["id"].as_str().unwrap();
    sandbox
        .run(&["backup", "restore", "db", "--backup", backup, "--as", "old"])
        .expect(0);
    let shell = sandbox.run(&[&["db", "shell", "old", "--"], dialect.shell].concat());
    assert_eq!(shell.expect(0).stdout.trim(), "first");
    let url = sandbox.run(&["db", "url", "old"]).expect(0).stdout;
    let own = url.split([':', '@']).nth(2).unwrap();
    // Events record a command's arguments, so the source's current password comes from the client's environment.
    for (password, is_accepted) in [(own, true), (old.as_str(), false), ("${MYSQL_PWD}", false)] {
        let client = format!(
            "URL={} HOST=old MYSQL_PWD={password}; {}",
            url.trim().replace(own, password),
            dialect.client
        );
        let output = in_client(sandbox, &client, dialect.read);
        assert_eq!(
            output.stdout.contains("first"),
            is_accepted,
            "{}",
            output.all()
        );
    }
    assert_eq!(read(), "second");
    sandbox.run(&["rm", "old", "--yes"]).expect(0);

    let preview = sandbox.run(&["backup", "restore", "db", "--at", "0s", "--dry-run"]);
    let preview = preview.expect(0).all();
    let has_wal = preview.contains("the WAL will be replayed");
    assert!(preview.contains("will be lost"), "{preview}");
    assert_ne!(preview.contains("has no point-in-time recovery"), has_wal);

    // The backup has the old password.
    sandbox
        .run(&["backup", "restore", "db", "--backup", backup, "--yes"])
        .expect(0);
    assert_eq!(read(), "first");
    for args in [
        &["api", "GET", "/v1/workloads"][..],
        &["logs", "db"],
        &["events", "--json"],
        &["audit", "--json"],
    ] {
        let shown = sandbox.run(args).expect(0).all();
        assert!(!shown.contains(&new), "{args:?} shows the password");
    }
}

fn exercise_process(section: &str, dialect: &Dialect) {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    exercise(&sandbox, &format!("{section}\ndriver = 'process'"), dialect);
}

/// Returns the directory of Debian's PostgreSQL, and its version.
pub(crate) fn debian_postgres() -> (String, String) {
    let dir = fs::read_dir("/usr/lib/postgresql")
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .max()
        .unwrap();
    (
        dir.display().to_string(),
        dir.file_name().unwrap().display().to_string(),
    )
}

#[test]
fn postgres_as_a_process() {
    exercise_process(
        "engine = 'postgres'\nversion = 17\nextensions = ['pg_trgm', 'pg_stat_statements']",
        &POSTGRES,
    );
}

#[test]
fn mariadb_as_a_process() {
    let version = installed_version("/usr/sbin/mariadbd", "Ver ", 2);
    exercise_process(
        &format!("engine = 'mariadb'\nversion = '{version}'"),
        &MARIADB,
    );
}

#[test]
fn valkey_as_a_process() {
    exercise_process("engine = 'valkey'\nversion = 9", &VALKEY);
}

#[test]
fn redis_as_a_process() {
    let version = installed_version("redis-server", "v=", 1);
    exercise_process(&format!("engine = 'redis'\nversion = {version}"), &VALKEY);
}

#[test]
fn valkey_keeps_earlier_writes_when_killed_after_appendonly_no() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let file =
        format!("[database.db]\nengine = 'valkey'\nversion = 9\ndriver = 'process'\n{CLIENT}");
    deploy(&sandbox, &file).expect(0);
    wait_for_first_backup(&sandbox);
    let send = |request: &str| in_client(&sandbox, VALKEY.client, request);
    for (value, awaits_rewrite) in [("first", false), ("second", true)] {
        let server = pid_of(&sandbox.ready_replicas("db", 1)[0]);
        send(&format!("set note {value}")).expect(0);
        // Saving a key takes ten minutes, so the rewrite that turns the log back on cannot finish.
        send("config set rdb-key-save-delay 600000000 appendonly no").expect(0);
        if awaits_rewrite {
            wait_for("the rewrite", || {
                send("info")
                    .stdout
                    .contains("aof_rewrite_in_progress:1")
                    .then_some(())
            });
        }
        send_signal(server, libc::SIGKILL);
        wait_for("a new server", || {
            (pid_of(&sandbox.ready_replicas("db", 1)[0]) != server).then_some(())
        });
        wait_for("the earlier write", || {
            (send(VALKEY.read).stdout.trim() == value).then_some(())
        });
        assert!(send("info").expect(0).stdout.contains("aof_enabled:1"));
    }
}

/// Gives the engines an image under the official image's name. `tar` is a path for its files.
pub(crate) fn import_postgres_image(engines: &[&Engine], tar: &std::path::Path) {
    let (dir, version) = debian_postgres();
    let built = Command::new(repo_root().join("tests/tests/e2e/databases/image"))
        .arg(&dir)
        .stdout(fs::File::create(tar).unwrap())
        .status();
    assert!(built.unwrap().success());
    let path = format!("ENV PATH=/usr/bin:/bin:{dir}/bin");
    let image = format!("postgres:{version}-trixie");
    let settings = [
        &path,
        "VOLUME /var/lib/postgresql/data",
        "ENTRYPOINT [\"docker-entrypoint.sh\"]",
        "CMD [\"postgres\"]",
    ];
    let settings = settings.into_iter().flat_map(|line| ["--change", line]);
    let arguments: Vec<_> = ["import"]
        .into_iter()
        .chain(settings)
        .chain([tar.to_str().unwrap(), &image])
        .collect();
    for engine in engines {
        engine.docker(&arguments);
    }
}

#[test]
fn postgres_as_a_container() {
    let engine = Engine::new();
    let sandbox = crate::images::cluster(&engine, 4);
    let (_, version) = debian_postgres();
    import_postgres_image(&[&engine], &sandbox.path("image.tar"));
    exercise(
        &sandbox,
        &format!("engine = 'postgres'\nversion = {version}\nextensions = ['pg_trgm']"),
        &POSTGRES,
    );
    assert_eq!(database(&sandbox)["driver"], "container");
    super::postgres::restore_to_a_point_in_time(&sandbox);

    // A minor release arrives under the same tag. If it cannot be pulled, the database keeps running.
    let (official, own) = (format!("postgres:{version}-trixie"), "127.0.0.1:1/postgres");
    engine.docker(&["tag", &official, own]);
    let update = |setting: &str| {
        let section = format!(
            "[database.db]\nengine = 'postgres'\nversion = {version}\nextensions = ['pg_trgm']"
        );
        deploy(&sandbox, &format!("{section}\n{setting}\n{CLIENT}")).expect(0);
        import_postgres_image(&[&engine], &sandbox.path("image.tar"));
        let before = pid_of(&sandbox.ready_replicas("db", 1)[0]);
        let output = sandbox.run(&["db", "upgrade", "db", "--yes"]);
        (
            output,
            before != pid_of(&sandbox.ready_replicas("db", 1)[0]),
        )
    };
    let (refused, has_restarted) = update(&format!("image = '{own}'"));
    assert!(
        refused.stderr.contains("cannot be pulled") && !has_restarted,
        "{}",
        refused.stderr
    );
    update("container.pull = 'never'").0.expect(0);
    let running = engine.docker(&["ps", "--quiet", "--filter", &format!("ancestor={official}")]);
    assert_ne!(running.trim(), "", "no container runs the new image");
    assert_eq!(
        engine.docker(&["volume", "ls", "-q"]).trim(),
        "",
        "data is in an anonymous volume"
    );
}
