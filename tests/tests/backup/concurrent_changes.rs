//! Backups and restores of a workload that is updated, stopped or removed meanwhile.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};
use serde_json::Value;

/// Makes a backup wait until its volume has the file `go`.
const GATE: &str =
    "backup.pre = 'cd $OPTIMUS_VOLUME_DATA; touch waiting; until test -e go; do sleep 0.1; done'";

/// A service that is stopped for its backups, and that ends only after `Shop::release`.
const SLOW_WORKER: &str =
    "run = 'trap \"\" TERM; cd $OPTIMUS_VOLUME_FILES; until rm end 2>/dev/null; do sleep 0.1; done'
    stop.grace = '5m'
    volumes = ['files']
    backup.consistency = 'stopped'";

struct Shop(Sandbox);

impl Shop {
    /// Starts a cluster in which a backup of `web` is under way.
    fn start() -> Self {
        Self::start_in(Sandbox::new())
    }

    fn start_in(mut sandbox: Sandbox) -> Self {
        sandbox.server();
        let ports = format!("{}-{}", sandbox.workload_ports, sandbox.workload_ports + 49);
        sandbox.another_agent("host", 1, &ports);
        let shop = Self(sandbox);
        shop.deploy(
            "web",
            &format!("run = 'exec sleep 6000'\nvolumes = ['data']\n{GATE}"),
        );
        shop.block_backups();
        shop
    }

    /// Starts a backup of `web` that occupies the repository until `finish`.
    fn block_backups(&self) {
        let data = self.0.path("host/volumes/shop/prod/data");
        for name in ["go", "waiting"] {
            let _ = fs::remove_file(data.join(name));
        }
        self.run("backup run web --no-wait");
        wait_for("the backup to start", || {
            data.join("waiting").exists().then_some(())
        });
    }

    fn run(&self, line: &str) -> CliOutput {
        self.0
            .run(&line.split_whitespace().collect::<Vec<_>>())
            .expect(0)
    }

    fn deploy(&self, name: &str, settings: &str) {
        self.deploy_with(name, settings, &[]);
    }

    fn deploy_with(&self, name: &str, settings: &str, flags: &[&str]) {
        let file = format!("project = 'shop'\n[service.{name}]\ncpu = 0.1\n{settings}");
        let dir = self.0.project(name, &[("optimus.toml", &file)]);
        self.0
            .run(&[&["deploy", dir.to_str().unwrap(), "--env", "prod"], flags].concat())
            .expect(0);
    }

    /// Lets the backups continue, and returns one of the workload's runs when it has ended.
    fn finish(&self, name: &str, number: u64) -> Value {
        fs::write(self.0.path("host/volumes/shop/prod/data/go"), "").unwrap();
        let request =
            format!("api /v1/projects/shop/envs/prod/workloads/{name}/backup-runs/{number}");
        wait_for("the backup to end", || {
            Some(self.run(&request).json()).filter(|run| !run["ended_at"].is_null())
        })
    }

    fn stack(&self) -> Value {
        self.run("api /v1/projects/shop/envs/prod/stack").json()["workloads"].clone()
    }

    fn worker(&self) -> Value {
        self.stack()[1].clone()
    }

    fn wait_for_mark(&self, mark: &str) {
        wait_for("the worker's release", || {
            let output = self.0.run(&["exec", "worker", "--", "printenv", "MARK"]);
            (output.stdout.trim() == mark).then_some(())
        });
    }

    /// Starts an operation, and waits until it stops `worker`.
    fn suspend(&self, operation: &str) {
        self.run(&format!("{operation} --no-wait"));
        wait_for("the worker to be stopped", || {
            (self.worker()["stopped"] == true).then_some(())
        });
    }

    fn release(&self) {
        fs::write(self.0.path("host/volumes/shop/prod/files/end"), "").unwrap();
    }
}

#[test]
fn restarted_server_does_not_record_a_backup_under_newer_settings() {
    let mut shop = Shop::start();
    let to = shop.0.path("elsewhere");
    fs::create_dir(&to).unwrap();
    shop.run("backup keys create");
    shop.deploy(
        "web",
        &format!(
            "run = 'exec sleep 6000'\nvolumes = ['data']\n{GATE}\nbackup.to = '{}'",
            to.display()
        ),
    );
    shop.0.process(0).kill();
    shop.0.server();
    let run = shop.finish("web", 1);
    assert_eq!(run["phase"], "failed", "{run}");
    assert!(run.to_string().contains("settings changed"), "{run}");
    shop.run("backup run web");
    shop.run("backup restore web --to-new-volume --yes");
}

#[test]
fn queued_backup_of_a_removed_workload_fails() {
    let shop = Shop::start();
    shop.deploy(
        "worker",
        "run = 'trap \"\" TERM; until test -e $OPTIMUS_VOLUME_FILES/end; do sleep 0.1; done'
        stop.grace = '5m'
        volumes = ['files']
        backup.dump = 'echo rows'
        backup.load = 'cat'",
    );
    shop.run("backup run worker --no-wait");
    shop.run("rm worker --yes");
    let run = shop.finish("worker", 1);
    shop.release();
    assert_eq!(run["phase"], "failed", "{run}");
    assert!(run.to_string().contains("was removed"), "{run}");
}

#[test]
fn queued_restore_of_a_dump_fails_once_its_load_command_is_gone() {
    let shop = Shop::start();
    let worker = "run = 'exec sleep 6000'\nvolumes = ['files']";
    shop.deploy(
        "worker",
        &format!("{worker}\nbackup.dump = 'echo rows'\nbackup.load = 'cat'"),
    );
    shop.run("backup run worker --no-wait");
    assert_eq!(shop.finish("worker", 1)["phase"], "succeeded");

    shop.block_backups();
    shop.run("backup restore worker --yes --no-wait");
    shop.deploy("worker", worker);
    let run = shop.finish("worker", 2);
    assert_eq!(run["phase"], "failed", "{run}");
    assert!(run.to_string().contains("is a dump"), "{run}");
}

fn shop_with_slow_worker() -> Shop {
    let shop = Shop::start();
    shop.finish("web", 1);
    shop.deploy("worker", SLOW_WORKER);
    shop
}

#[test]
fn workload_that_is_stopped_during_a_backup_or_a_restore_stays_stopped() {
    let shop = shop_with_slow_worker();
    for (number, operation, stop) in [
        (1, "backup run worker", "stop worker"),
        (2, "backup restore worker --yes", "stack stop shop/prod"),
    ] {
        shop.run("stack start shop/prod");
        shop.suspend(operation);
        shop.run(&format!("{stop} --no-wait"));
        shop.release();
        assert_eq!(shop.finish("worker", number)["phase"], "succeeded");
        assert_eq!(shop.worker()["stopped"], true, "{operation}");
    }
}

#[test]
fn stack_restore_starts_a_workload_that_a_backup_had_stopped() {
    let shop = shop_with_slow_worker();
    shop.suspend("backup run worker");
    assert_eq!(shop.worker()["suspended"], true);
    std::thread::scope(|scope| {
        scope.spawn(|| shop.run("stack restore shop/prod --yes"));
        wait_for("the stack to be stopped", || {
            (shop.stack()[0]["stopped"] == true).then_some(())
        });
        shop.release();
    });
    assert_eq!(shop.worker()["stopped"], false);
    shop.run("stop worker --no-wait");
    shop.release();
}

#[test]
fn stack_that_is_stopped_during_its_restore_stays_stopped() {
    let shop = shop_with_slow_worker();
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| shop.run("stack restore shop/prod --yes"));
        wait_for("web to stop", || {
            (shop.stack()[0]["running"] == 0).then_some(())
        });
        shop.run("stack stop shop/prod --no-wait");
        shop.release();
        let output = restore.join().unwrap().all();
        assert!(output.contains("left as they are: web, worker"), "{output}");
    });
    assert_eq!(shop.worker()["stopped"], true);
}

#[test]
fn deploy_fails_a_backup_that_is_stopping_its_workload() {
    let shop = shop_with_slow_worker();
    shop.suspend("backup run worker");
    shop.deploy_with(
        "worker",
        &format!("{SLOW_WORKER}\nenv.MARK = 'new'"),
        &["--no-wait"],
    );
    let run = shop.finish("worker", 1);
    assert!(
        run["phase"] == "failed" && run.to_string().contains("deployed or started"),
        "{run}"
    );

    let refused = shop
        .0
        .run(&["stack", "restore", "shop/prod", "--yes"])
        .expect(5)
        .all();
    assert!(
        refused.contains("a deployment of shop/prod/worker is in progress"),
        "{refused}"
    );
    shop.release();
    shop.wait_for_mark("new");
    let history = shop.run("history worker").stdout;
    assert!(!history.contains("cancelled"), "{history}");
    shop.release();
}

#[test]
fn stopped_backup_cancels_neither_a_rollback_nor_a_held_deployment() {
    let shop = Shop::start_in(Sandbox::with_full_startup_check());
    shop.finish("web", 1);
    let worker = |run: &str, mark: &str| {
        format!(
            "run = '{run}'\nenv.MARK = '{mark}'\nvolumes = ['files']\nbackup.consistency = 'stopped'"
        )
    };
    shop.deploy("worker", &worker("exec sleep 6000", "first"));
    shop.deploy_with("worker", &worker("exit 1", "broken"), &["--no-wait"]);
    let output = shop.run("backup run worker").all();
    assert!(output.contains("now starting worker again"), "{output}");
    shop.wait_for_mark("first");

    shop.run("env set shop/prod --freeze-until 2099-01-01T00:00:00Z");
    shop.deploy("worker", &worker("exec sleep 6000", "held"));
    shop.run("backup run worker");
    shop.run("stack restore shop/prod --yes");
    shop.wait_for_mark("first");
    shop.run("env set shop/prod --unfreeze");
    shop.wait_for_mark("held");
}

#[test]
fn retry_of_an_incomplete_load_keeps_the_original_data() {
    let shop = Shop::start();
    shop.finish("web", 1);
    shop.deploy(
        "worker",
        "run = 'exec sleep 6000'
        volumes = ['files']
        backup.dump = 'cat $OPTIMUS_VOLUME_FILES/rows'
        backup.load = 'cd $OPTIMUS_VOLUME_FILES; if rm broken; then head -c 1 >rows; exit 1; fi; cat >rows'",
    );
    let files = shop.0.path("host/volumes/shop/prod/files");
    fs::write(files.join("rows"), "123").unwrap();
    shop.run("backup run worker");
    let good = shop.run("backup ls worker --json").json()["items"][0]["id"].clone();
    fs::write(files.join("rows"), "1234").unwrap();
    fs::write(files.join("broken"), "").unwrap();
    let restore = || shop.0.run(&["backup", "restore", "worker", "--yes"]);
    let failed = restore().expect(1).all();
    assert!(failed.contains("partly loaded"), "{failed}");

    let warned = shop.run("backup run worker").all();
    assert!(warned.contains("backups may be incomplete"), "{warned}");
    let refused = restore().expect(5).all();
    let option = format!("--backup {:.8}", good.as_str().unwrap());
    assert!(refused.contains(&option), "{refused}");
    let status = || shop.0.run(&["status", "--json"]).stdout;
    let problems = status();
    assert!(
        problems.contains("restore_incomplete") && problems.contains(&option),
        "{problems}"
    );
    let retry = format!("backup restore worker --yes {option}");
    let output = shop.run(&retry).all();
    let earlier = shop.0.path("host/backups/shop/prod/before/worker/earlier");
    assert!(output.contains(earlier.to_str().unwrap()), "{output}");
    assert_eq!(fs::read_to_string(files.join("rows")).unwrap(), "123");
    assert_eq!(fs::read_to_string(earlier.join("dump-1")).unwrap(), "1234");
    assert!(!status().contains("restore_incomplete"));
    shop.run(&retry);
    // The retry has abandoned the backup of the partial data, which stays marked after its run is forgotten.
    for _ in 0..20 {
        shop.run("backup check worker");
    }
    let planned = shop.run("backup restore worker --dry-run --json").json();
    assert_eq!(planned["backup"]["id"], good);
    let newest = shop.run("backup ls worker --json").json()["items"][0]["id"].clone();
    let partial = newest.as_str().unwrap();
    let preview = format!("backup restore worker --dry-run --backup {partial:.8}");
    let warned = shop.run(&preview).all();
    assert!(warned.contains("partial or mixed data"), "{warned}");
    assert_eq!(fs::read_to_string(earlier.join("dump-1")).unwrap(), "1234");

    shop.run("backup run worker");
    shop.run("stop worker");
    let refused = shop
        .0
        .run(&["stack", "restore", "shop/prod", "--yes"])
        .expect(5)
        .all();
    assert!(refused.contains("only a running service"), "{refused}");
    assert_eq!(shop.stack()[0]["stopped"], false);
}

#[test]
fn retry_of_a_stack_restore_keeps_the_originals_of_its_finished_steps() {
    let shop = Shop::start();
    shop.finish("web", 1);
    let volume = |name: &str| shop.0.path(&format!("host/volumes/shop/prod/{name}"));
    for name in ["first", "second"] {
        let file = format!("$OPTIMUS_VOLUME_{}", name.to_uppercase());
        let settings = format!(
            "run = 'exec sleep 6000'
            volumes = ['{name}']
            backup.dump = 'cat {file}/rows'
            backup.load = 'cd {file}; test ! -e broken && cat >rows'"
        );
        shop.deploy(name, &settings);
    }
    let write_all = |rows: &str| {
        for name in ["data", "first", "second"] {
            fs::write(volume(name).join("rows"), rows).unwrap();
        }
    };
    write_all("backed up");
    shop.run("stack backup shop/prod");
    write_all("original");
    let restore = || shop.0.run(&["stack", "restore", "shop/prod", "--yes"]);
    // Either dump may be loaded first.
    for name in ["first", "second"] {
        fs::write(volume(name).join("broken"), "").unwrap();
        let failed = restore().expect(1).all();
        let advice = format!("`optimus backup restore shop/prod/{name} --backup ");
        assert!(failed.contains(&advice), "{failed}");
        fs::remove_file(volume(name).join("broken")).unwrap();
        fs::write(volume("data").join("written-after-the-start"), "").unwrap();
    }
    restore().expect(0);

    let is_original = |path| fs::read_to_string(path).is_ok_and(|rows| rows == "original");
    for name in ["first", "second"] {
        let saved = format!("host/backups/shop/prod/before/{name}/earlier/dump-1");
        assert!(is_original(shop.0.path(&saved)), "{name}");
        let rows = fs::read_to_string(volume(name).join("rows")).unwrap();
        assert_eq!(rows, "backed up");
    }
    let mut copies = fs::read_dir(volume("")).unwrap().flatten();
    assert!(copies.any(|copy| is_original(copy.path().join("data/rows"))));
}

#[test]
fn retry_of_a_stack_restore_does_not_select_a_backup_of_the_mixed_data() {
    let shop = Shop::start();
    shop.finish("web", 1);
    shop.deploy(
        "worker",
        "run = 'exec sleep 6000'
        volumes = ['files']
        backup.dump = 'cd $OPTIMUS_VOLUME_FILES; ! rm broken && cat rows'
        backup.load = 'cat >$OPTIMUS_VOLUME_FILES/rows'",
    );
    let rows = shop.0.path("host/volumes/shop/prod/files/rows");
    fs::write(&rows, "backed up").unwrap();
    shop.run("stack backup shop/prod");
    fs::write(&rows, "damaged").unwrap();
    // The current rows cannot be saved, so only `web` is restored.
    fs::write(rows.with_file_name("broken"), "").unwrap();
    let restore = || shop.0.run(&["stack", "restore", "shop/prod", "--yes"]);
    let failed = restore().expect(1).all();
    assert!(
        failed.contains("has not been loaded") && !failed.contains("next step"),
        "{failed}"
    );
    let warned = shop.run("stack backup shop/prod").all();
    assert!(
        warned.contains("continue it with") && !warned.contains("restore them with"),
        "{warned}"
    );

    let refused = restore().expect(5).all();
    assert!(refused.contains("did not reach this workload"), "{refused}");
    shop.0
        .run(&["backup", "restore", "worker", "--yes"])
        .expect(5);
    let status = || shop.0.run(&["status", "--json"]).stdout;
    let problems = status();
    assert!(problems.contains("but not of this one"), "{problems}");
    let (_, advice) = problems.split_once("continue it with `optimus ").unwrap();
    shop.run(&format!("{} --yes", advice.split('`').next().unwrap()));
    assert_eq!(fs::read_to_string(&rows).unwrap(), "backed up");
    assert!(!status().contains("restore_incomplete"), "{}", status());
    let refused = restore().expect(5).all();
    assert!(refused.contains("a restore was incomplete"), "{refused}");

    // The newest backup may also be older than a restore that selected an earlier one.
    let at = jiff::Timestamp::now();
    shop.run("stack backup shop/prod");
    fs::write(rows.with_file_name("broken"), "").unwrap();
    shop.0
        .run(&[
            "stack",
            "restore",
            "shop/prod",
            "--yes",
            "--at",
            &at.to_string(),
        ])
        .expect(1);
    restore().expect(5);
}

#[test]
fn interrupted_stack_restore_says_that_it_is_incomplete() {
    let shop = Shop::start();
    shop.finish("web", 1);
    let gate = shop.0.path("host/volumes/shop/prod/files");
    shop.deploy(
        "worker",
        "run = 'cd $OPTIMUS_VOLUME_FILES; trap \"touch stopping\" TERM; until test -e go; do sleep 0.1; done'
        volumes = ['files']
        stop.grace = '5m'",
    );
    shop.run("stack backup shop/prod");
    let mut command = shop.0.command(&["stack", "restore", "shop/prod", "--yes"]);
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the stop to begin", || {
        gate.join("stopping").exists().then_some(())
    });
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    fs::write(gate.join("go"), "").unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(130), "{errors}");
    assert!(errors.contains("is incomplete"), "{errors}");

    let status = || shop.0.run(&["status", "--json"]).stdout;
    assert!(
        status().contains("has not replaced its data"),
        "{}",
        status()
    );
    fs::remove_file(gate.join("stopping")).unwrap();
    wait_for("the worker to end", || {
        (shop.worker()["running"] == 0).then_some(())
    });
    shop.run("backup run worker");
    let refused = shop
        .0
        .run(&["stack", "restore", "shop/prod", "--yes"])
        .expect(5)
        .all();
    assert!(refused.contains("did not reach this workload"), "{refused}");

    fs::remove_file(gate.join("go")).unwrap();
    shop.run("stack start shop/prod");
    assert!(!status().contains("restore_incomplete"), "{}", status());
    fs::write(gate.join("go"), "").unwrap();
}

#[test]
fn restore_during_the_watch_period_is_undone_instead_of_the_release() {
    let shop = Shop::start();
    shop.finish("web", 1);
    let worker = |mark: &str| {
        format!(
            "run = 'test $MARK = old -o -e $OPTIMUS_VOLUME_FILES/migrated && exec sleep 6000'\nenv.MARK = '{mark}'\nvolumes = ['files']"
        )
    };
    shop.deploy("worker", &worker("old"));
    shop.run("backup run worker");
    fs::write(shop.0.path("host/volumes/shop/prod/files/migrated"), "").unwrap();
    shop.deploy("worker", &worker("new"));
    let failed = shop
        .0
        .run(&["backup", "restore", "worker", "--yes"])
        .expect(1)
        .all();
    assert!(
        failed.contains("the previous data was put back"),
        "{failed}"
    );
    shop.wait_for_mark("new");
    let releases = shop.run("releases worker").stdout;
    assert!(!releases.contains("rejected"), "{releases}");
}

#[test]
fn stack_restore_waits_for_a_server_that_restarts_while_the_stack_stops() {
    let mut shop = shop_with_slow_worker();
    let mut command = shop.0.command(&["stack", "restore", "shop/prod", "--yes"]);
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    wait_for("web to stop", || {
        (shop.stack()[0]["running"] == 0).then_some(())
    });
    shop.0.process(0).kill();
    assert!(lines.any(|line| line.contains("reconnecting")));
    shop.0.server();
    shop.release();
    let rest: Vec<_> = lines.collect();
    assert!(child.wait().unwrap().success(), "{rest:?}");
    shop.run("stop worker --no-wait");
    shop.release();
}

#[test]
fn half_restored_stack_can_return_to_consistent_data_or_be_accepted() {
    let shop = Shop::start();
    shop.finish("web", 1);
    shop.deploy(
        "worker",
        "run = 'exec sleep 6000'
        volumes = ['files']
        backup.dump = 'cat $OPTIMUS_VOLUME_FILES/rows'
        backup.load = 'cd $OPTIMUS_VOLUME_FILES; ! rm broken && cat >rows'",
    );
    let files =
        ["data", "files"].map(|name| shop.0.path(&format!("host/volumes/shop/prod/{name}/rows")));
    let back_up = |version: &str| {
        for file in &files {
            fs::write(file, version).unwrap();
        }
        shop.run("stack backup shop/prod");
    };
    let versions = || {
        files
            .each_ref()
            .map(|file| fs::read_to_string(file).unwrap())
    };
    back_up("first");
    let first = jiff::Timestamp::now().to_string();
    back_up("second");
    let restore = |flags: &[&str]| {
        shop.0
            .run(&[&["stack", "restore", "shop/prod", "--yes"], flags].concat())
    };
    let break_restore = || {
        fs::write(files[1].with_file_name("broken"), "").unwrap();
        restore(&["--at", &first]).expect(1);
        assert_eq!(versions(), ["first", "second"]);
        shop.run("stack backup shop/prod");
    };

    break_restore();
    // The restored workload does not match the others either.
    shop.0.run(&["backup", "restore", "web", "--yes"]).expect(5);
    let refused = restore(&[]).expect(5).all();
    let (_, advice) = refused.split_once("hint: `--at ").unwrap();
    restore(&["--at", advice.split('`').next().unwrap()]).expect(0);
    assert_eq!(versions(), ["second", "second"]);

    break_restore();
    let status = || shop.0.run(&["status", "--json"]).stdout;
    let accept = "backup run shop/prod/worker --force";
    assert!(status().contains(accept), "{}", status());
    shop.run(accept);
    assert!(!status().contains("restore_incomplete"), "{}", status());
    back_up("third");
    restore(&[]).expect(0);
}

#[test]
fn waiting_backup_names_the_workload_that_uses_the_repository() {
    let shop = Shop::start();
    shop.deploy("worker", "run = 'exec sleep 6000'\nvolumes = ['files']");
    let run = shop.run("backup run worker --no-wait --json").json();
    let message = run["message"].as_str().unwrap();
    assert!(message.contains("backup cancel shop/prod/web"), "{run}");
    shop.finish("web", 1);
}
