//! The extensions that the guide names survive a dump and an import.

use super::imports::shell;
use super::*;

/// Where `scripts/setup extensions` installs the newest PostgreSQL with PostGIS and pgvector.
const WITH_EXTENSIONS: &str = "/opt/optimus-test/extensions";

fn dump_and_import(sandbox: &Sandbox) -> String {
    let dump = sandbox.run(&["db", "dump", "db"]).expect(0);
    import(sandbox, dump.stdout.as_bytes()).expect(0);
    dump.stderr
}

#[test]
fn jobs_of_pg_cron_run_after_an_import() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let (_, version) = engines::debian_postgres();
    let extensions = "['pg_cron', 'pg_trgm', 'pg_stat_statements']";
    let file = format!(
        "[database.db]\nengine = 'postgres'\nversion = {version}\ndriver = 'process'\nbackup = false\nextensions = {extensions}"
    );
    deploy(&sandbox, &file).expect(0);
    let sql = |query: &str| shell(&sandbox, &["-qAtc", query]);
    sql(
        "create table ticks (n int); select cron.schedule('tick', '* * * * *', 'insert into ticks values (1)')",
    );
    let dump = sandbox.run(&["db", "dump", "db"]).expect(0);
    let imported = import(&sandbox, dump.stdout.as_bytes()).expect(0);
    if imported.stderr.contains("runs no jobs until you restart") {
        sandbox.run(&["restart", "db"]).expect(0);
    }
    sql("select cron.schedule('other', '0 3 * * *', 'select 1'); truncate ticks");
    assert_eq!(
        sql("select jobid, jobname from cron.job order by jobid"),
        "1|tick\n2|other"
    );
    wait_for("a run of the job", || {
        (sql("select count(*) from ticks") != "0").then_some(())
    });
}

#[test]
fn dump_names_what_it_omits_and_may_end_with_data() {
    let mut sandbox = Sandbox::new();
    let config = "[toolchains]\ndirs = [\"/opt/optimus-test/newest-postgres/installs\"]\n";
    sandbox.project("dev/agent", &[("node.toml", config)]);
    sandbox.dev(&[]);
    deploy(
        &sandbox,
        "[database.db]\nengine = 'postgres'\nversion = 18\ndriver = 'process'\nbackup = false",
    )
    .expect(0);
    let sql = |query: &str| shell(&sandbox, &["-qAtc", query]);
    sql("create table t as select 1 as n");
    assert!(!dump_and_import(&sandbox).contains("warning"));
    import(
        &sandbox,
        b"create table u (n int);\ncopy u from stdin;\n7\n\\.\n-- end\n",
    )
    .expect(0);
    assert_eq!(sql("select n from u"), "7");

    sql("create database reports");
    sql("grant select on u to public");
    sandbox
        .run(&[
            "db",
            "shell",
            "db",
            "--admin",
            "--",
            "-c",
            "create role reader",
        ])
        .expect(0);
    let warnings = dump_and_import(&sandbox);
    for omitted in ["databases: reports", "roles: reader", "privileges"] {
        assert!(warnings.contains(omitted), "{warnings}");
    }

    let slow = r"printf '%s\n' 'select pg_sleep(1.1), $1::text \bind s3cret \g' | sh $OPTIMUS_FILES/database shell app";
    sandbox
        .run(&["exec", "db", "--", "sh", "-c", slow])
        .expect(0);
    let logs = wait_for("the slow statement in the log", || {
        Some(sandbox.run(&["logs", "db"]).stdout).filter(|logs| logs.contains("pg_sleep(1.1)"))
    });
    assert!(!logs.contains("s3cret"), "{logs}");
}

#[test]
fn postgis_and_pgvector_import_their_own_dumps() {
    let mut sandbox = Sandbox::new();
    let config = format!("[toolchains]\ndirs = [\"{WITH_EXTENSIONS}/installs\"]\n");
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    sandbox.dev(&[]);
    let version = installed_version(
        &format!("{WITH_EXTENSIONS}/installs/postgres/bin/postgres"),
        ") ",
        1,
    );
    let extensions = "['postgis', 'postgis_topology', 'vector']";
    let file = format!(
        "[database.db]\nengine = 'postgres'\nversion = {version}\ndriver = 'process'\nbackup = false\nextensions = {extensions}"
    );
    deploy(&sandbox, &file).expect(0);
    let sql = |query: &str| shell(&sandbox, &["-qAtc", query]);
    sql("insert into spatial_ref_sys (srid) values (990001);
         create table places as select st_point(1, 2, 4326) as at, '[1,2]'::vector(2) as embedding;
         create index on places using hnsw (embedding vector_l2_ops)");
    dump_and_import(&sandbox);
    assert_eq!(
        sql("select st_x(at), embedding from places, spatial_ref_sys where srid = 990001"),
        "1|[1,2]"
    );
}
