//! Everyday care of data: protection, the disk, short restores and the repair after a power cut.

use std::io::Write as _;

use super::*;

#[test]
fn database_is_restored_copied_and_deleted_and_its_disk_is_explained() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let run = |line: &str| sandbox.run(&line.split_whitespace().collect::<Vec<_>>());
    let sql = |database: &str, query: &str| {
        let output = sandbox.run(&["db", "shell", database, "--", "-qAtc", query]);
        output.expect(0).stdout.trim().to_owned()
    };
    let used_by = |category: &str| {
        let usage = run("nodes disk --json").expect(0).json();
        let mut entries = usage["entries"].as_array().unwrap().iter();
        entries.any(|entry| entry["category"] == category && entry["name"] == "shop/dev/db")
    };
    let file = "[database.db]\nengine = 'postgres'\nversion = 17\ndriver = 'process'\n\
        backup = { restore_test = false, wal_retention = '14d' }";
    deploy(&sandbox, file).expect(0);
    wait_for_first_backup(&sandbox);
    for command in ["db", "backup"] {
        let listed = run(command).expect(0).stdout;
        assert!(listed.contains("no (local only)"), "{listed}");
    }
    let first = run("backup ls db --json").expect(0).json()["items"][0]["id"].clone();

    sql("dev/db", "create table notes as select 'old' as note");
    let logged = "select to_char(now() at time zone 'UTC' + '10 ms', 'YYYY-MM-DD HH24:MI:SS.MS \"UTC\"') from pg_sleep(0.1)";
    let before = sql("dev/db", logged);
    sql("dev/db", "update notes set note = 'new'");
    let refresh = "db restore shop/dev/db --as db --into staging";
    let mut args: Vec<&str> = refresh.split(' ').collect();
    args.extend(["--at", &before]);
    sandbox.run(&args).expect(0);
    assert_eq!(sql("staging/db", "table notes"), "old");
    assert_fails(&run(refresh), "--replace");
    assert_fails(
        &run(&format!("{refresh} --replace")),
        "confirmation required",
    );
    assert_fails(
        &run("db restore shop/dev/db --as db --replace --yes"),
        "its own copy",
    );
    let planned = run(&format!("{refresh} --replace --dry-run"))
        .expect(0)
        .stderr;
    assert!(planned.contains("will replace database"), "{planned}");
    // The preview reads no file contents, so only the restore finds this damage.
    let packs = fs::read_dir(sandbox.path("dev/agent/backups/shop/dev/data")).unwrap();
    let packs = packs.flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap());
    let pack = (packs.map(|pack| pack.unwrap().path()))
        .max_by_key(|pack| pack.metadata().unwrap().len())
        .unwrap();
    let intact = fs::read(&pack).unwrap();
    let overwrite = |content: &[u8]| {
        fs::remove_file(&pack).unwrap();
        fs::write(&pack, content).unwrap();
    };
    overwrite(&vec![0; intact.len()]);
    run(&format!("{refresh} --replace --yes")).expect(1);
    assert_eq!(sql("staging/db", "table notes"), "old");
    overwrite(&intact);
    run(&format!("{refresh} --replace --yes")).expect(0);
    assert_eq!(sql("staging/db", "table notes"), "new");
    wait_for("a backup of the refreshed database", || {
        let listed = run("backup ls shop/staging/db --json").expect(0).json();
        let mut points = listed["items"].as_array()?.iter();
        points.any(|point| point["abandoned"] != true).then_some(())
    });
    let planned = run("db restore shop/staging/db --at 0s --dry-run")
        .expect(0)
        .stderr;
    assert!(!planned.contains("removed"), "{planned}");

    assert_fails(&run("db restore shop/dev/db --yes"), "needs `--at`");

    // Neither a missing permission nor a missing approval may cost the data.
    run("access users add ana --no-password --role developer").expect(0);
    let key = run("access keys add laptop --user ana").expect(0).stdout;
    let mut removal = sandbox.command(&["db", "rm", "shop/staging/db", "--yes"]);
    let refused =
        CliOutput::from_output(removal.env("OPTIMUS_TOKEN", key.trim()).output().unwrap());
    assert_fails(&refused, "permission denied");
    run("env set shop/staging --protected").expect(0);
    assert_fails(
        &run(&format!("{refresh} --replace --yes")),
        "protected environment",
    );
    assert_eq!(sql("staging/db", "table notes"), "new");
    run("backup run shop/staging/db --no-wait").expect(0);
    run("db rm shop/staging/db --backups --yes").expect(0);
    assert!(
        !sandbox
            .path("dev/agent/volumes/shop/staging/db-data")
            .exists()
    );

    // A backup restores without its WAL, as it must once that has expired.
    assert!(used_by("wal") && run("backup usage db --json").json()["wal_bytes"].as_u64() > Some(0));
    let archive = fs::read_dir(sandbox.path("dev/agent/backups/shop/dev/wal/db")).unwrap();
    let systems: Vec<_> = archive
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .collect();
    let files = systems
        .iter()
        .flat_map(|system| fs::read_dir(system.path()).unwrap());
    let expired: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    sql("dev/db", "drop table notes");
    run("backup run db").expect(0);
    for file in expired {
        let _ = fs::remove_file(file); // the agent may have renamed it
    }
    run(&format!(
        "db restore db --backup {} --yes",
        first.as_str().unwrap()
    ))
    .expect(0);
    assert_eq!(
        sql(
            "db",
            "select count(*) from pg_tables where schemaname = 'public'"
        ),
        "0"
    );

    run("nodes prune").expect(0);
    assert!(used_by("previous_data"));
    run("nodes prune --previous-data shop/dev/db --yes").expect(0);
    assert!(!used_by("previous_data"));

    sql("db", "create table notes as select 'last' as note");
    run("db rm db --yes").expect(0);
    let copy = run("db restore shop/dev/db --at 0s --as other --yes").all();
    assert!(
        copy.contains("optimus db create db --engine postgres --version 17"),
        "{copy}"
    );
    let refused = run("db restore shop/dev/db --at 0s --yes").all();
    let advice = refused
        .split('`')
        .find_map(|text| text.strip_prefix("optimus db restore "))
        .expect(&refused);
    let deployed = deploy(&sandbox, file).expect(0).all();
    assert!(
        deployed.contains("the deleted database of this name has backups"),
        "{deployed}"
    );
    let (database, time) = advice.split_once(" --at ").unwrap();
    sandbox
        .run(&["db", "restore", database, "--at", time, "--yes"])
        .expect(0);
    assert_eq!(sql("db", "table notes"), "last");
}

#[test]
fn ctrl_c_does_not_interrupt_the_archiving_of_changes() {
    let mut sandbox = Sandbox::new();
    use_test_toolchains(&sandbox);
    let dev = sandbox.foreground_dev();
    let file = "[database.db]\nengine = 'postgres'\nversion = 17\ndriver = 'process'";
    deploy(&sandbox, file).expect(0);
    wait_for_first_backup(&sandbox);
    let dev = sandbox.process(dev);
    dev.press_ctrl_c();
    assert_eq!(dev.wait(), Some(0), "{}", dev.output());
    assert!(!dev.output().contains("backup worker"), "{}", dev.output());
}

#[test]
fn valkey_starts_with_a_log_that_ends_in_zeros_and_removed_backups_are_freed() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let run = |line: &str| sandbox.run(&line.split_whitespace().collect::<Vec<_>>());
    deploy(
        &sandbox,
        "[database.db]\nengine = 'valkey'\nversion = 9\ndriver = 'process'",
    )
    .expect(0);
    wait_for_first_backup(&sandbox);
    run("db shell db -- set order 1").expect(0);
    run("stop db").expect(0);
    let volume = sandbox.path("dev/agent/volumes/shop/dev/db-data");
    let lock = fs::File::open(&volume).unwrap();
    wait_for("the server to stop", || lock.try_lock().ok());
    drop(lock);
    let log = volume.join("data/appendonlydir/appendonly.aof.1.incr.aof");
    let mut file = fs::OpenOptions::new().append(true).open(&log).unwrap();
    file.write_all(b"*3\r\n$3\r\nset\r\n$5\r\nor").unwrap();
    file.write_all(&vec![0; 200_000]).unwrap();
    let torn = fs::read(&log).unwrap();
    run("restart db").expect(0);
    assert_eq!(run("db shell db -- get order").expect(0).stdout.trim(), "1");
    assert_eq!(fs::read(volume.join("torn-log.aof")).unwrap(), torn);
    assert!(
        run("logs db")
            .expect(0)
            .all()
            .contains("removed 200000 zero bytes")
    );

    let password = "shop/dev/OPTIMUS_DATABASE_DB_PASSWORD";
    run(&format!("secret show {password}")).expect(0);
    assert_fails(
        &run(&format!("secret rm {password} --force --yes")),
        "optimus db rm shop/dev/db",
    );
    let path = "/v1/projects/shop/envs/dev/secrets/OPTIMUS_DATABASE_DB_PASSWORD";
    assert_fails(
        &run(&format!(r#"api PUT {path} {{"value":"mine"}}"#)),
        "is set by Optimus",
    );
    let removed = run("db rm db --backups --yes").expect(0).all();
    let hint = removed
        .split('`')
        .find_map(|text| text.strip_prefix("optimus secret rm "));
    run(&format!("secret rm {} --yes", hint.expect(&removed))).expect(0);
    assert_eq!(
        run("secret --json").expect(0).json()["items"],
        serde_json::json!([])
    );
    let packs = || {
        let dirs = fs::read_dir(sandbox.path("dev/agent/backups/shop/dev/data")).unwrap();
        dirs.flatten()
            .flat_map(|dir| fs::read_dir(dir.path()).unwrap())
            .count()
    };
    assert_ne!(packs(), 0);
    wait_for("the data of the removed backups to be freed", || {
        run("nodes prune").expect(0);
        (packs() == 0).then_some(())
    });
}
