//! Backups of databases that keep serving their clients.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// Moves money between two accounts. It also creates, shrinks and drops files, and recycles WAL segments.
const POSTGRES_WRITES: &str = "
    update accounts set balance = balance + case id when 1 then 1 else -1 end where id in (1, 20000);
    insert into scratch select generate_series(1, 20000);
    delete from scratch;
    vacuum scratch;
    create table passing as select generate_series(1, 1000);
    drop table passing;
    select pg_switch_wal();
    checkpoint;";
const MARIADB_WRITES: &str = "
    begin; update accounts set balance = balance + 1 where id = 1;
    update app_other.accounts set balance = balance - 1 where id = 1; commit;
    create table passing (i int); drop table passing;";

fn shell(sandbox: &Sandbox, arguments: &[&str]) -> String {
    let output = sandbox.run(&[&["db", "shell", "db", "--admin", "--"], arguments].concat());
    output.expect(0).stdout.trim().to_owned()
}

fn psql(sandbox: &Sandbox, statements: &str) -> String {
    let mut arguments = vec!["-qAt"];
    arguments.extend(statements.split_terminator(';').flat_map(|one| ["-c", one]));
    shell(sandbox, &arguments)
}

fn mariadb(sandbox: &Sandbox, statements: &str) -> String {
    shell(sandbox, &["-Ne", statements])
}

fn newest_backup(sandbox: &Sandbox) -> Value {
    let listed = sandbox.run(&["backup", "ls", "--json"]).expect(0).json();
    // The list is sorted by name, and `db` is first.
    listed["items"][0]["newest"].clone()
}

fn restore_newest_backup(sandbox: &Sandbox) {
    let backup = newest_backup(sandbox);
    let id = backup["id"].as_str().unwrap();
    sandbox
        .run(&["backup", "restore", "db", "--backup", id, "--yes"])
        .expect(0);
}

/// Takes a backup while `write` is repeated, and checks that the database was not frozen.
fn back_up_during(sandbox: &Sandbox, write: impl Fn() + Sync) {
    write();
    let is_done = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                write();
            }
        });
        let output = sandbox.run(&["backup", "run", "db"]);
        is_done.store(true, Ordering::Relaxed);
        output
    });
    let output = output.expect(0).all();
    let newest = newest_backup(sandbox);
    assert!(
        newest["id"].is_string() && newest.get("frozen").is_none(),
        "{newest}: {output}"
    );
}

/// Restores the newest backup with restic, and runs a query on it in a server that Optimus did not start.
fn query_without_optimus(sandbox: &Sandbox, recovery_key: &str, query: &str) -> String {
    let script = r#"set -e
        restic -q --no-lock --no-cache -r "$1" restore latest --tag shop/dev/db --target "$2" >&2
        chown -R nobody "$2"
        cd "$2/db-data/data"
        echo "$4" | setpriv --reuid nobody --regid nogroup --clear-groups "$3/bin/postgres" --single -D . app
        rm -r "$2""#;
    let target = tempfile::tempdir().unwrap();
    let output = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(sandbox.path("dev/agent/backups/shop/dev"))
        .arg(target.path())
        .args([engines::debian_postgres().0.as_str(), query])
        .env("RESTIC_PASSWORD", recovery_key)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn exercise_postgres(sandbox: &Sandbox, policy: &str) {
    let (_, version) = engines::debian_postgres();
    let file = format!(
        "[database.db]\nengine = 'postgres'\nversion = {version}\ndriver = 'process'\n\
         extensions = ['amcheck']\nbackup.restore_test = false\n{policy}"
    );
    deploy(sandbox, &file).expect(0);
    let key = sandbox.run(&["backup", "keys", "create", "--yes"]);
    let key = key.expect(0).stdout;
    wait_for_first_backup(sandbox);
    psql(
        sandbox,
        "create table accounts (id int primary key, balance int, pad char(900)); create table scratch (i int);
         insert into accounts select id, 0, '' from generate_series(1, 20000) id",
    );
    back_up_during(sandbox, || drop(psql(sandbox, POSTGRES_WRITES)));

    let check = "select sum(balance) || ' ' || count(*) || ' ' || (max(balance) > 0) \
        from accounts, bt_index_parent_check('accounts_pkey', true)";
    let found = query_without_optimus(sandbox, key.trim(), check);
    assert!(found.contains("\"0 20000 true\""), "{found}");
    psql(sandbox, "delete from accounts");
    restore_newest_backup(sandbox);
    assert_eq!(psql(sandbox, check), "0 20000 true");
    assert_eq!(
        psql(sandbox, "select count(*) from pg_replication_slots"),
        "0"
    );
}

#[test]
fn postgres_is_backed_up_under_writes_unless_it_has_data_elsewhere() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    exercise_postgres(&sandbox, "");

    let create = r#"mkdir "$TMPDIR/space" && echo "$TMPDIR/space""#;
    let outside = sandbox.run(&["exec", "db", "--", "sh", "-c", create]);
    let outside = outside.expect(0).stdout;
    psql(
        &sandbox,
        &format!("create tablespace s location '{}'", outside.trim()),
    );
    assert_fails(
        &sandbox.run(&["backup", "run", "db"]),
        "move that tablespace",
    );
    psql(&sandbox, "drop tablespace s");
    sandbox.run(&["backup", "run", "db"]).expect(0);

    // A copy finds a tablespace in the WAL, and after the next backup in the data directory.
    let inside = psql(&sandbox, "show data_directory") + "/../space";
    psql(
        &sandbox,
        &format!("copy (select where false) to program 'mkdir {inside}'"),
    );
    psql(
        &sandbox,
        &format!("create tablespace s location '{inside}'"),
    );
    psql(&sandbox, "create table kept tablespace s as select 7 as id");
    for _ in 0..2 {
        let copy = sandbox.run(&["backup", "restore", "db", "--at", "0s", "--as", "old"]);
        assert_fails(&copy, "would overwrite the current files");
        sandbox.run(&["backup", "run", "db"]).expect(0);
    }
    restore_newest_backup(&sandbox);
    assert_eq!(psql(&sandbox, "select id from kept"), "7");
}

#[test]
fn postgres_without_an_archive_keeps_its_wal_for_the_backup() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    exercise_postgres(&sandbox, "backup.continuous = false");
}

/// Starts MariaDB with two databases. A file `no-tool` in its volume hides `mariadb-backup`. Returns the directory
/// of its programs.
fn start_mariadb(sandbox: &mut Sandbox) -> tempfile::TempDir {
    let version = installed_version("/usr/sbin/mariadbd", "Ver ", 2);
    // The agent ignores toolchains below /tmp.
    let programs = tempfile::tempdir_in("/opt/optimus-test").unwrap();
    let installs = programs.path();
    fs::set_permissions(installs, fs::Permissions::from_mode(0o755)).unwrap();
    let bin = installs.join("mariadb/bin");
    fs::create_dir_all(&bin).unwrap();
    // The agent prefers the highest release of a version.
    let server = format!(
        "#!/bin/sh\n[ \"$1\" != --version ] || exec echo 'mariadbd  Ver {version}.999-MariaDB'\nexec /usr/sbin/mariadbd \"$@\"\n"
    );
    let tool = "#!/bin/sh\n[ ! -e \"$OPTIMUS_VOLUME_DB_DATA/no-tool\" ] && exec /usr/bin/mariadb-backup \"$@\"\n";
    for (name, script) in [("mariadbd", server.as_str()), ("mariadb-backup", tool)] {
        fs::write(bin.join(name), script).unwrap();
        fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let config = format!("[toolchains]\ndirs = [{installs:?}]\n");
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    sandbox.dev(&[]);
    let file =
        format!("[database.db]\nengine = 'mariadb'\nversion = '{version}'\ndriver = 'process'");
    deploy(sandbox, &file).expect(0);
    wait_for_first_backup(sandbox);
    mariadb(
        sandbox,
        "create table accounts (id int primary key, balance int) select seq id, 0 balance from seq_1_to_20000;
         create database app_other; create table app_other.accounts (primary key (id)) select * from accounts;
         create user reader@'%'; create view balances as select balance from accounts",
    );
    programs
}

/// Backs up under writes and restores. The snapshot must have the backup in `file`.
fn exercise_mariadb(sandbox: &Sandbox, file: &str) {
    back_up_during(sandbox, || drop(mariadb(sandbox, MARIADB_WRITES)));
    let id = newest_backup(sandbox)["id"].as_str().unwrap().to_owned();
    let listed = sandbox
        .run(&["backup", "show", "db", &id, "/db-data"])
        .expect(0)
        .stdout;
    assert!(listed.contains(file), "{listed}");
    mariadb(sandbox, "drop database app_other; drop user reader@'%'");
    sandbox.run(&["backup", "restore", "db", "--yes"]).expect(0);
    let check =
        "select sum(balance) > 0, sum(balance) + (select sum(balance) from app_other.accounts),
        (select count(*) from mysql.user where user = 'reader') from balances";
    assert_eq!(mariadb(sandbox, check), "1\t0\t1");
}

#[test]
fn mariadb_is_backed_up_under_writes() {
    let mut sandbox = Sandbox::new();
    let _programs = start_mariadb(&mut sandbox);
    exercise_mariadb(&sandbox, "optimus-backup.xbstream");
}

#[test]
fn mariadb_without_its_tool_is_dumped_if_a_dump_is_exact() {
    let mut sandbox = Sandbox::new();
    let _programs = start_mariadb(&mut sandbox);
    let volume = sandbox.path("dev/agent/volumes/shop/dev/db-data");
    fs::write(volume.join("no-tool"), "").unwrap();
    exercise_mariadb(&sandbox, "optimus-backup.sql");
    let copy = ["backup", "restore", "db", "--as", "second", "--yes"];
    sandbox.run(&copy).expect(0);

    mariadb(&sandbox, "create table inexact (f float)");
    let output = sandbox.run(&["backup", "run", "db"]).expect(0).all();
    assert!(output.contains("install mariadb-backup"), "{output}");
    assert!(newest_backup(&sandbox).get("frozen").is_some());
    symlink("/srv", volume.join("data/elsewhere")).unwrap();
    assert_fails(&sandbox.run(&["backup", "run", "db"]), "outside its volume");
}
