//! `optimus db history`, and restores to just before one of its transactions.

use serde_json::json;

use super::*;

const FILE: &str = r#"
[database.db]
engine = 'postgres'
version = 17
driver = 'process'
backup.restore_test = false

[service.web]
run = "sleep 9999"
stop.grace = "1s"
env.URL = "{{ databases.db.url }}"
"#;

#[test]
fn bad_delete_is_found_and_undone_exactly() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let run = |line: &str| sandbox.run(&line.split_whitespace().collect::<Vec<_>>());
    let sql = |database: &str, query: &str| {
        let output = sandbox.run(&["db", "shell", database, "--", "-qAtc", query]);
        output.expect(0).stdout.trim().to_owned()
    };
    let history = |options: &str| {
        run(&format!("db history db --json {options}"))
            .expect(0)
            .json()["items"]
            .clone()
    };
    deploy(&sandbox, FILE).expect(0);
    wait_for_first_backup(&sandbox);
    sql(
        "db",
        "create table orders as select n, 'card number' as note from generate_series(1, 500) n; \
         create schema billing; create table billing.invoices as select 1 as n; create table queue (n int)",
    );
    let psql = format!("{INSTALLS}/postgres/bin/psql");
    let migration = format!(
        "release_command = \"{psql} $URL -c 'alter table orders drop note; drop table billing.invoices'\""
    );
    deploy(&sandbox, &format!("{FILE}{migration}")).expect(0);
    sandbox
        .run(&[
            "run",
            "web",
            "--",
            "sh",
            "-c",
            &format!("{psql} $URL -c 'delete from orders where n > 100'"),
        ])
        .expect(0);
    // Many of these commits share a millisecond.
    sql(
        "db",
        "do $$ begin for i in 1..60 loop set local synchronous_commit = off; delete from orders where n = i; commit; end loop; end $$",
    );
    sql("db", "begin; delete from orders; rollback; truncate queue");
    let all = wait_for("the last change to be archived", || {
        Some(history("--limit 100")).filter(|items| items.as_array().unwrap().len() == 63)
    });
    let changes = |index: usize| {
        (
            all[index]["tables"].clone(),
            all[index]["during"][0]["kind"].clone(),
        )
    };
    let table = |name: &str, field: &str, value: Value| {
        let mut change = json!({ "database": "app", "table": name, "deleted": 0, "updated": 0 });
        change[field] = value;
        change
    };
    let migrated = json!([
        table("orders", "dropped_columns", json!(["note"])),
        table("billing.invoices", "dropped", json!(true))
    ]);
    assert_eq!(changes(0), (migrated, json!("release_command")));
    assert_eq!(
        changes(1),
        (
            json!([table("orders", "deleted", json!(400))]),
            json!("one_off")
        )
    );
    assert_eq!(
        changes(62),
        (
            json!([table("queue", "truncated", json!(true))]),
            json!("shell")
        )
    );
    assert_eq!(history("--table invoices").as_array().unwrap().len(), 1);
    let listed = run("db history db --limit 1").expect(0).all();
    println!("{listed}");
    assert!(
        listed.contains("400 rows deleted")
            && !listed.contains("1 row deleted")
            && !listed.contains("card")
    );
    // The database is older than its first backup.
    assert!(listed.contains("begins with the backup") && !listed.contains("is that old"));
    let listed = run("db history db --since 1h").expect(0).all();
    assert!(listed.contains("is that old"), "{listed}");

    let id = |index: usize| all[index]["id"].as_str().unwrap();
    run(&format!("db restore db --before {} --as old", id(32))).expect(0);
    assert_eq!(sql("old", "select min(n) from orders"), "31");
    assert_fails(
        &run(&format!("db restore db --before {}0 --yes", id(1))),
        "is not in the WAL",
    );
    run(&format!("db restore db --before {} --yes", id(1))).expect(0);
    assert_eq!(sql("db", "select count(*) from orders"), "500");

    // The undone transactions leave the list, but their IDs still work.
    sql("db", "update orders set n = -n");
    let after = wait_for("the update to be archived", || {
        Some(history("")).filter(|items| items[1]["rows"] == 500)
    });
    assert_eq!((&after[0], &after[2]), (&all[0], &Value::Null));
    run(&format!("db restore db --before {} --yes", id(12))).expect(0);
    assert_eq!(sql("db", "select min(n), count(*) from orders"), "11|90");

    run("access users add ana --no-password --role viewer").expect(0);
    let key = run("access keys add laptop --user ana").expect(0).stdout;
    let mut command = sandbox.command(&["db", "history", "db"]);
    let refused = command.env("OPTIMUS_TOKEN", key.trim()).output().unwrap();
    assert_fails(&CliOutput::from_output(refused), "permission denied");
}
