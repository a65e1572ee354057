//! A database that is created again after its volume was deleted.

use super::imports::shell;
use super::*;

/// `write` stores a value, and `read` prints it.
fn recreate(engine: &str, version: &str, write: fn(&Sandbox, &str), read: &[&str]) {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let run = |line: &str| sandbox.run(&line.split_whitespace().collect::<Vec<_>>());
    let create = || {
        run(&format!(
            "db create db -p shop -e dev --driver process --engine {engine} --version {version}"
        ))
    };
    let remove_volume = || run("volume rm shop/dev/db-data --files --yes");
    create().expect(0);
    assert_fails(&create(), "already exists");
    write(&sandbox, "old");
    run("backup run db").expect(0);

    // A suspended replica keeps the removal in progress.
    let replica = pid_of(&sandbox.ready_replicas("db", 1)[0]);
    send_signal(replica, libc::SIGSTOP);
    run("rm db --yes").expect(0);
    assert_fails(&remove_volume(), "is being removed");
    assert_fails(&create(), "is being removed");
    send_signal(replica, libc::SIGCONT);
    wait_for("the removal", || {
        (workload(&sandbox, "db").code != 0).then_some(())
    });
    assert_fails(
        &run("backup restore shop/dev/db --as old --yes"),
        "is not deployed",
    );
    remove_volume().expect(0);

    let file = format!(
        "[database.db]\ndriver = 'process'\nbackup = false\nengine = '{engine}'\nversion = {version}"
    );
    deploy(&sandbox, &file).expect(0);
    write(&sandbox, "new");
    assert_eq!(database(&sandbox).get("recovery_point"), None);
    for options in ["", "--at 0s"] {
        assert_fails(
            &run(&format!("backup restore db --yes {options}")),
            "is of an earlier volume",
        );
    }

    deploy(&sandbox, &file.replace("backup = false", "")).expect(0);
    wait_for_first_backup(&sandbox);
    let restore = |options: &str| {
        run(&format!("backup restore db --yes {options}"))
            .expect(0)
            .all()
    };
    let preview = restore("--dry-run");
    assert!(
        preview.contains("is of the new volume") && preview.contains("will fail"),
        "{preview}"
    );
    for options in ["--as copy", "--to-new-volume"] {
        let refused = run(&format!("backup restore db {options}"));
        assert_fails(&refused, "needs `--backup` or `--at`");
    }
    assert_fails(
        &run("stack restore -p shop -e dev --yes"),
        "choose its data with `--at`",
    );
    let refused = run("backup restore db --yes");
    assert_fails(&refused, "needs `--backup` or `--at`");
    let output = refused.all();
    let advice = |index| {
        let command = output
            .split("`optimus backup restore shop/dev/db ")
            .nth(index);
        command.expect(&output).split('`').next().unwrap()
    };
    restore(advice(2));
    assert_eq!(shell(&sandbox, read), "new");
    let output = restore(advice(1));
    assert!(output.contains("is of an earlier volume"), "{output}");
    assert_eq!(shell(&sandbox, read), "old");

    // The restored data is now the current data.
    wait_for_first_backup(&sandbox);
    restore("");
    assert_eq!(shell(&sandbox, read), "old");

    // The volume looks like this until the database is initialized.
    run("stop db").expect(0);
    let volume = sandbox.path("dev/agent/volumes/shop/dev/db-data");
    let lock = fs::File::open(&volume).unwrap();
    wait_for("the server to stop", || lock.try_lock().ok());
    fs::rename(&volume, volume.with_file_name("aside")).unwrap();
    fs::create_dir_all(volume.join("data.new")).unwrap();
    fs::write(volume.join("data.new/file"), "partial").unwrap();
    assert_fails(&run("backup run db"), "is not initialized");
}

#[test]
fn valkey_does_not_inherit_the_backups_of_a_deleted_volume() {
    let write = |sandbox: &Sandbox, value: &str| {
        shell(sandbox, &["set", "note", value]);
    };
    recreate("valkey", "9", write, &["get", "note"]);
}

#[test]
fn postgres_does_not_inherit_the_backups_of_a_deleted_volume() {
    let write = |sandbox: &Sandbox, value: &str| {
        shell(
            sandbox,
            &["-c", &format!("create table t as select '{value}'")],
        );
    };
    recreate("postgres", "17", write, &["-Atc", "table t"]);
}
