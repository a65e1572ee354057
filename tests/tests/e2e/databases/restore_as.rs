//! `optimus backup restore --as` with point-in-time recovery. `engines` has the basic case for each engine.

use super::*;

const SOURCE: &str = "shop/dev/db";
const COPY: &str = "shop/staging/db";

#[track_caller]
fn sql(sandbox: &Sandbox, database: &str, query: &str) -> String {
    let output = sandbox.run(&["db", "shell", database, "--admin", "--", "-qAtc", query]);
    output.expect(0).stdout.trim().to_owned()
}

/// Inserts a row, and returns a time after its commit.
fn insert(sandbox: &Sandbox, database: &str, row: u32) -> String {
    sql(
        sandbox,
        database,
        &format!("insert into orders values ({row})"),
    );
    let now =
        r#"select to_char(now() + '10 ms', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') from pg_sleep(0.1)"#;
    sql(sandbox, database, now)
}

fn rows(sandbox: &Sandbox, database: &str) -> String {
    sql(
        sandbox,
        database,
        "select string_agg(id::text, ' ' order by id) from orders",
    )
}

fn wait_for_backups(sandbox: &Sandbox, database: &str, count: usize) {
    wait_for("an automatic backup", || {
        let listed = sandbox.run(&["backup", "ls", database, "--json"]);
        (listed.code == 0 && listed.json()["items"].as_array()?.len() >= count).then_some(())
    });
}

/// Lists the system identifiers that have WAL in a database's archive.
fn archived_systems(sandbox: &Sandbox, database: &str) -> Vec<String> {
    let archive = sandbox
        .path("dev/agent/backups")
        .join(database.replace("/db", "/wal/db"));
    let names = fs::read_dir(archive)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.parse::<u64>().is_ok()).collect()
}

#[test]
fn copy_of_a_past_moment_runs_in_another_environment_with_its_own_archive() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let run = |line: &str| sandbox.run(&line.split_whitespace().collect::<Vec<_>>());
    deploy(
        &sandbox,
        "[database.db]\nengine = 'postgres'\nversion = 17\ndriver = 'process'",
    )
    .expect(0);
    wait_for_backups(&sandbox, SOURCE, 1);
    sql(&sandbox, SOURCE, "create table orders (id int primary key)");
    let moments = [1, 2, 3].map(|row| insert(&sandbox, SOURCE, row));
    let started = sql(&sandbox, SOURCE, "select pg_postmaster_start_time()");
    let restore = |at: &str| format!("backup restore {SOURCE} --at {at} --as db --into staging");

    // Each key lacks one of the rights: reading the source's backups, deploying, and the target environment.
    run("access users add ci --no-password --role admin").expect(0);
    for (name, limits) in [
        ("a", "--only view,deploy"),
        ("b", "--only view,backup"),
        ("c", "--in shop/dev"),
    ] {
        let key = run(&format!("access keys add {name} --user ci {limits}"))
            .expect(0)
            .stdout;
        let body = r#"{"as": "db", "into": "staging"}"#;
        let path = "/v1/projects/shop/envs/dev/workloads/db:restore";
        let mut command = sandbox.command(&["api", "POST", path, body]);
        let output = command.env("OPTIMUS_TOKEN", key.trim()).output().unwrap();
        assert_fails(&CliOutput::from_output(output), "permission");
    }
    assert_fails(
        &run(&format!("backup restore {SOURCE} --as db")),
        "already exists",
    );

    // The second copy reuses the name, and so the archive, of the first.
    for (round, expected) in [(1, "1"), (2, "1 2")] {
        run(&restore(&moments[round - 1])).expect(0);
        assert_eq!(rows(&sandbox, COPY), expected);
        wait_for_backups(&sandbox, COPY, round);
        let kept = insert(&sandbox, COPY, 10 + round as u32);
        insert(&sandbox, COPY, 20);
        run(&format!("backup restore {COPY} --at {kept} --yes")).expect(0);
        assert_eq!(rows(&sandbox, COPY), format!("{expected} 1{round}"));

        run(&format!("rm {COPY} --yes")).expect(0);
        wait_for("the removal", || {
            let refused = run(&restore(&moments[0]));
            assert_ne!(refused.code, 0, "{}", refused.all());
            refused.all().contains("optimus volume rm").then_some(())
        });
        run("volume rm shop/staging/db-data --files --yes").expect(0);
    }

    assert_eq!(rows(&sandbox, SOURCE), "1 2 3");
    assert_eq!(
        sql(&sandbox, SOURCE, "select pg_postmaster_start_time()"),
        started
    );
    let system = sql(
        &sandbox,
        SOURCE,
        "select system_identifier from pg_control_system()",
    );
    assert_eq!(archived_systems(&sandbox, SOURCE), [system]);
}
