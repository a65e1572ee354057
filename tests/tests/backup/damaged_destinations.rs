//! One of two destinations is damaged, and the user follows the advice.

use std::fs;
use std::path::{Path, PathBuf};

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};
use serde_json::Value;

struct Shop(Sandbox);

impl Shop {
    /// Starts a workload that backs up to `primary`, and copies its backups to `secondary`.
    fn start() -> Self {
        let mut sandbox = Sandbox::new();
        sandbox.server();
        let ports = format!("{}-{}", sandbox.workload_ports, sandbox.workload_ports + 9);
        sandbox.another_agent("host", 1, &ports);
        let shop = Self(sandbox);
        fs::create_dir(shop.0.path("secondary")).unwrap();
        shop.deploy("primary");
        fs::write(shop.rows(), "backed up").unwrap();
        shop.run("backup run web").expect(0);
        shop.wait_for_copy();
        shop
    }

    fn deploy(&self, primary: &str) {
        let [to, secondary] = [primary, "secondary"].map(|name| self.0.path(name));
        fs::create_dir(&to).unwrap();
        let file = format!(
            "project = 'shop'
            [service.web]
            cpu = 0.1
            run = 'exec sleep 6000'
            volumes = ['data']
            backup = {{ to = {to:?}, secondary_destinations = [{secondary:?}] }}"
        );
        let dir = self.0.project("web", &[("optimus.toml", &file)]);
        self.run(&format!("deploy {} --env prod", dir.display()))
            .expect(0);
    }

    fn run(&self, line: &str) -> CliOutput {
        self.0.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn rows(&self) -> PathBuf {
        self.0.path("host/volumes/shop/prod/data/rows")
    }

    fn in_secondary(&self, command: &str) -> CliOutput {
        let secondary = self.0.path("secondary");
        self.run(&format!("{command} --destination {}", secondary.display()))
    }

    fn overview(&self) -> Value {
        self.run("api /v1/backups").expect(0).json()["items"][0].clone()
    }

    fn wait_for_copy(&self) {
        wait_for("the replication", || {
            (self.overview()["secondary_destinations"][0]["missing"] == 0).then_some(())
        });
    }

    fn wait_for_failed_copy(&self) {
        wait_for("the replication to fail", || {
            let run = &self.overview()["last_run"];
            (run["task"] == "copy" && run["phase"] == "failed").then_some(())
        });
    }

    /// Returns the commands that `status` advises.
    fn advice(&self) -> Vec<String> {
        let status = self.run("api /v1/problems").expect(0).json();
        let problems = status["problems"].as_array().unwrap().iter();
        problems
            .flat_map(|problem| problem["next_step"].as_str().unwrap().split('`'))
            .filter_map(|text| Some(text.strip_prefix("optimus ")?.to_owned()))
            .collect()
    }

    fn follow_advice(&self) {
        let commands = self.advice();
        assert!(!commands.is_empty());
        for command in commands {
            self.run(&command).expect(0);
        }
    }

    /// Changes a byte in each pack of a destination. A second call repairs them.
    fn flip_bytes(&self, destination: &str) {
        self.packs(destination)
            .iter()
            .for_each(|pack| flip_byte(pack));
    }

    fn packs(&self, destination: &str) -> Vec<PathBuf> {
        let directories = files_in(&self.0.path(destination).join("shop/prod/data"));
        directories.iter().flat_map(|path| files_in(path)).collect()
    }

    /// Returns the pack with the file's content, which a preview does not read. It is smaller than that of the trees.
    fn content_pack(&self, destination: &str) -> PathBuf {
        let packs = self.packs(destination).into_iter();
        packs
            .min_by_key(|pack| pack.metadata().unwrap().len())
            .unwrap()
    }

    /// Checks that a command returns the changed data to the backup.
    fn expect_restore(&self, line: &str) -> String {
        fs::write(self.rows(), "changed").unwrap();
        let output = self.run(line).expect(0).all();
        assert_eq!(fs::read_to_string(self.rows()).unwrap(), "backed up");
        output
    }
}

fn flip_byte(pack: &Path) {
    let mut bytes = fs::read(pack).unwrap();
    bytes[20] ^= 1;
    fs::write(pack, bytes).unwrap();
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn removal_of_a_lost_backup_keeps_it_in_the_other_destination() {
    let shop = Shop::start();
    for destination in ["secondary", "primary"] {
        let check = || match destination {
            "primary" => shop.run("backup check web"),
            _ => shop.in_secondary("backup check web"),
        };
        let lost = files_in(&shop.0.path(destination).join("shop/prod/snapshots")).remove(0);
        fs::remove_file(&lost).unwrap();
        let failed = check().expect(1).stderr;
        let (_, advice) = failed.split_once("lost ones with `optimus ").unwrap();
        let (command, _) = advice.split_once('`').unwrap();
        let id = lost.file_name().unwrap().display();
        shop.run(&format!("{command} web {id} --yes")).expect(0);
        shop.wait_for_copy();
        shop.in_secondary("backup check web").expect(0);
        fs::write(shop.rows(), "changed").unwrap();
        shop.run("backup restore web --yes").expect(0);
        assert_eq!(fs::read_to_string(shop.rows()).unwrap(), "backed up");
    }
}

#[test]
fn problems_of_a_secondary_destination_end_with_their_next_steps() {
    let shop = Shop::start();
    shop.flip_bytes("secondary");
    shop.in_secondary("backup test-restore web").expect(1);
    shop.run("backup test-restore web").expect(0);
    let secondary = shop.0.path("secondary").display().to_string();
    assert_eq!(
        shop.advice(),
        [
            format!("backup check shop/prod/web --read-data --destination {secondary}"),
            format!("backup test-restore --destination {secondary} shop/prod/web"),
        ]
    );
    shop.in_secondary("backup check web --read-data").expect(1);
    shop.flip_bytes("secondary");
    shop.follow_advice();
    assert_eq!(shop.advice(), [""; 0]);

    let [mounted, unmounted] = ["secondary", "unmounted"].map(|name| shop.0.path(name));
    fs::rename(&mounted, &unmounted).unwrap();
    shop.run("backup run web").expect(0);
    shop.wait_for_failed_copy();
    fs::rename(&unmounted, &mounted).unwrap();
    shop.follow_advice();
    shop.wait_for_copy();
    assert_eq!(shop.advice(), [""; 0]);
}

#[test]
fn replaced_primary_holds_up_no_copies_and_is_reported_after_a_rollback() {
    let shop = Shop::start();
    let [mounted, unmounted] = ["secondary", "unmounted"].map(|name| shop.0.path(name));
    fs::rename(&mounted, &unmounted).unwrap();
    fs::write(shop.rows(), "never copied").unwrap();
    shop.run("backup run web").expect(0);
    shop.wait_for_failed_copy();
    fs::rename(&unmounted, &mounted).unwrap();
    shop.flip_bytes("primary");
    shop.run("backup check web --read-data").expect(1);

    shop.deploy("fresh");
    shop.run("backup run web").expect(0);
    shop.wait_for_failed_copy();
    shop.run("backup check web").expect(0);
    shop.follow_advice();
    shop.wait_for_copy();
    assert_eq!(shop.advice(), [""; 0]);

    shop.run("rollback web --yes").expect(0);
    let status = shop.run("status").all();
    assert!(status.contains("the backups may not restore"), "{status}");
    let concern = shop.overview()["concern"].to_string();
    assert!(concern.contains("corrupt"), "{concern}");
}

#[test]
fn restore_from_a_hung_destination_advises_its_copy() {
    let shop = Shop::start();
    // Reading a pipe without a writer blocks, like a hung network mount.
    let config = shop.0.path("primary/shop/prod/config");
    fs::remove_file(&config).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&config)
            .status()
            .unwrap()
            .success()
    );
    fs::write(shop.rows(), "changed").unwrap();
    let output = shop.run("backup restore web --yes");
    let failed = output.all();
    assert!(
        output.code != 0 && failed.contains("restore a copy"),
        "{failed}"
    );
    assert!(!failed.contains("cannot reach the server"), "{failed}");
    let listed = shop.run("backup ls web --json").expect(0).json();
    let mut backups = listed["items"].as_array().unwrap().iter();
    let copy = backups
        .find(|backup| backup["original_id"].is_string())
        .unwrap();
    shop.run(&format!(
        "backup restore web --yes --backup {}",
        copy["id"].as_str().unwrap()
    ))
    .expect(0);
    assert_eq!(fs::read_to_string(shop.rows()).unwrap(), "backed up");
}

#[test]
fn corruption_that_a_restore_finds_fails_backups_and_leads_to_the_copy() {
    let shop = Shop::start();
    let file =
        "project = 'shop'\n[service.api]\ncpu = 0.1\nrun = 'exec sleep 6000'\nvolumes = ['files']";
    let dir = shop.0.project("api", &[("optimus.toml", file)]);
    shop.run(&format!("deploy {} --env prod", dir.display()))
        .expect(0);
    shop.run("backup run api").expect(0);
    flip_byte(&shop.content_pack("primary"));
    let failed = shop.run("stack restore shop/prod --yes").expect(1).all();
    assert!(
        failed.contains("another destination has this backup"),
        "{failed}"
    );
    assert!(!failed.contains("For more infor"), "{failed}");
    let advice = shop.advice();
    let step = advice
        .iter()
        .find(|command| command.starts_with("backup restore shop/prod/web"));
    shop.expect_restore(&format!("{} --yes", step.unwrap()));
    let status = shop.run("status").all();
    assert!(
        status.contains("has replaced the data of other workloads"),
        "{status}"
    );
    let output = shop.expect_restore("stack restore shop/prod --yes");
    assert!(output.contains("this is a copy"), "{output}");

    // The next backup refers to the same corrupt data.
    let refused = shop.run("backup run web").expect(1).stderr;
    assert!(refused.contains("may not restore"), "{refused}");
    flip_byte(&shop.content_pack("primary"));
    shop.run("backup check web --read-data").expect(0);
    shop.run("backup run web").expect(0);
}

#[test]
fn restore_uses_the_copy_while_the_primary_cannot_be_read() {
    let shop = Shop::start();
    let (pack, aside) = (shop.content_pack("primary"), shop.0.path("aside"));
    fs::rename(&pack, &aside).unwrap();
    shop.run("backup restore web --yes").expect(1);
    shop.expect_restore("backup restore web --yes");
    // The fault may pass, so it does not count as corruption.
    fs::rename(&aside, &pack).unwrap();
    shop.run("backup run web").expect(0);
    shop.wait_for_copy();

    fs::remove_dir_all(shop.0.path("primary/shop")).unwrap();
    for command in ["backup restore web --yes", "stack restore shop/prod --yes"] {
        let output = shop.expect_restore(command);
        assert!(output.contains("this is a copy"), "{output}");
    }
}

#[test]
fn emptied_secondary_is_not_in_sync_after_a_check() {
    let shop = Shop::start();
    let [repository, aside] = ["secondary/shop", "aside"].map(|name| shop.0.path(name));
    let is_in_sync = || {
        shop.run("backup ls --wide")
            .expect(0)
            .stdout
            .contains("in sync")
    };
    fs::rename(&repository, &aside).unwrap();
    shop.in_secondary("backup check web").expect(1);
    assert!(!is_in_sync() && shop.overview()["secondary_destinations"][0]["damaged"].is_string());
    fs::rename(&aside, &repository).unwrap();
    shop.follow_advice();
    assert!(is_in_sync());
}

#[test]
fn corruption_that_a_read_without_a_run_finds_fails_backups() {
    let shop = Shop::start();
    let download = shop.0.path("download");
    for (read, code) in [
        ("restore web --dry-run", 0),
        (&format!("get web ID /data/rows {}", download.display()), 5),
        ("show web ID /data", 5),
    ] {
        let listed = shop.run("backup ls web --json").expect(0).json();
        let read = format!("backup {read}").replace(
            " ID ",
            &format!(" {} ", listed["items"][0]["id"].as_str().unwrap()),
        );
        let packs = shop.packs("primary");
        let intact: Vec<_> = packs.iter().map(|pack| fs::read(pack).unwrap()).collect();
        for (pack, bytes) in packs.iter().zip(&intact) {
            fs::write(pack, vec![0; bytes.len()]).unwrap();
        }
        shop.run(&read).expect(code);
        for (pack, bytes) in packs.iter().zip(&intact) {
            fs::write(pack, bytes).unwrap();
        }
        let refused = shop.run("backup run web").expect(1).stderr;
        assert!(refused.contains("may not restore"), "{read}: {refused}");
        shop.wait_for_copy();
        shop.follow_advice();
        shop.run("backup run web").expect(0);
        shop.wait_for_copy();
    }
}

#[test]
fn corruption_that_a_replication_finds_fails_backups() {
    let shop = Shop::start();
    flip_byte(&shop.content_pack("primary"));
    // Only a destination that lacks the content makes the replication read it.
    let file = shop.0.path("web/optimus.toml");
    let policy = fs::read_to_string(&file).unwrap();
    fs::create_dir(shop.0.path("third")).unwrap();
    fs::write(&file, policy.replace("/secondary\"", "/third\"")).unwrap();
    shop.run(&format!(
        "deploy {} --env prod",
        shop.0.path("web").display()
    ))
    .expect(0);
    shop.wait_for_failed_copy();
    let refused = shop.run("backup run web").expect(1).stderr;
    assert!(refused.contains("may not restore"), "{refused}");
}
