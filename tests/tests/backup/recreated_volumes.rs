//! Restores after a service's volume was removed and created again.

use std::fs;
use std::path::PathBuf;

use optimus_tests::harness::{Sandbox, wait_for};

const SCHEDULE: &str = "backup.schedule = '0 3 29 2 *'";

struct Shop(Sandbox);

impl Shop {
    fn start() -> Self {
        let mut sandbox = Sandbox::new();
        sandbox.dev(&[]);
        Self(sandbox)
    }

    fn run(&self, line: &str, code: i32) -> String {
        let args: Vec<_> = line.split_whitespace().collect();
        self.0.run(&args).expect(code).all()
    }

    fn newest_backup(&self, name: &str) -> Option<String> {
        let output = self
            .0
            .run(&["backup", "ls", &format!("shop/dev/{name}"), "--json"]);
        let page = (output.code == 0).then(|| output.json())?;
        page["items"][0]["id"].as_str().map(str::to_owned)
    }

    fn update(&self, names: &[&str], settings: &str) {
        let services: Vec<_> = names
            .iter()
            .map(|name| {
                format!(
                    "[service.{name}]\nrun = 'exec sleep 6000'\ncpu = 0.1\n{SCHEDULE}\n{settings}"
                )
            })
            .collect();
        let file = format!("project = 'shop'\n{}", services.join("\n"));
        let dir = self.0.project("shop", &[("optimus.toml", &file)]);
        self.0.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    }

    /// Deploys new services, and waits for their first backups.
    fn create(&self, names: &[&str], settings: &str) {
        let before: Vec<_> = names.iter().map(|name| self.newest_backup(name)).collect();
        self.update(names, settings);
        for (name, before) in names.iter().zip(before) {
            wait_for("the first backup", || {
                self.newest_backup(name)
                    .filter(|id| Some(id) != before.as_ref())
            });
        }
    }

    fn file(&self) -> PathBuf {
        self.0.path("dev/agent/volumes/shop/dev/data/file")
    }

    fn read(&self) -> String {
        fs::read_to_string(self.file()).unwrap()
    }

    fn back_up(&self, name: &str, text: &str) {
        fs::write(self.file(), text).unwrap();
        self.run(&format!("backup run {name}"), 0);
    }

    /// Returns the commands that a refused restore recommends.
    fn choices(&self, options: &str) -> Vec<String> {
        let refusal = self.run(&format!("backup restore {options} --yes"), 5);
        let (_, hint) = refusal.rsplit_once("hint:").expect(&refusal);
        hint.split('`')
            .filter_map(|text| Some(format!("{} --yes", text.strip_prefix("optimus ")?)))
            .collect()
    }
}

#[test]
fn dump_of_the_removed_volume_is_restored() {
    let shop = Shop::start();
    let settings = "volumes = ['data']
        backup.dump = 'echo header; cat $OPTIMUS_VOLUME_DATA/file || true'
        backup.load = 'tail -n +2 > $OPTIMUS_VOLUME_DATA/file'";
    shop.create(&["web"], settings);
    shop.back_up("web", "old");
    shop.run("stack rm shop/dev -v --yes", 0);
    shop.create(&["web"], settings);
    for _ in 0..2 {
        shop.run("backup restore web --yes", 0);
        assert_eq!(shop.read(), "old");
    }
}

#[test]
fn backups_that_other_workloads_took_of_the_volume_count() {
    let shop = Shop::start();
    let settings = "volumes = ['shared data']";
    shop.create(&["web", "worker"], settings);
    shop.back_up("web", "older");
    shop.back_up("worker", "old");
    shop.run("stack rm shop/dev -v --yes", 0);
    shop.create(&["web", "worker", "added"], settings);
    let refusal = shop.run("stack restore shop/dev --yes", 5);
    assert!(
        refusal.contains("web: ") && refusal.contains("worker: "),
        "{refusal}"
    );
    let recover = &shop.choices("web")[0];
    assert_eq!(&shop.choices("added")[0], recover);
    shop.run(recover, 0);
    for options in ["web", "added", "web --at 0s"] {
        assert_eq!(&shop.choices(options)[0], recover);
    }
    // That restore has abandoned the empty backups of the other users, so only its own backup is left.
    shop.run("stack restore shop/dev --at 0s --yes", 0);
    assert_eq!(shop.read(), "old");

    shop.back_up("web", "new");
    shop.run("backup restore web --yes", 0);
    assert_eq!(shop.read(), "new");
}

#[test]
fn files_that_outlived_their_volume_are_not_taken_for_empty() {
    let shop = Shop::start();
    shop.create(&["web"], "volumes = ['data']");
    shop.back_up("web", "old");
    fs::write(shop.file(), "new").unwrap();
    shop.run("stack rm shop/dev --yes", 0);
    shop.run("volume rm shop/dev/data --yes", 0);
    shop.create(&["web"], "volumes = ['data']");
    shop.run(&shop.choices("web")[1], 0);
    assert_eq!(shop.read(), "new");
}

#[test]
fn volume_that_a_rollback_recreates_is_not_skipped() {
    let shop = Shop::start();
    shop.create(&["web"], "volumes = ['data', 'cache']");
    shop.back_up("web", "old");
    shop.update(&["web"], "volumes = ['cache']");
    shop.run("backup run web", 0);
    shop.run("volume rm shop/dev/data --files --yes", 0);
    shop.run("rollback web", 0);
    let refusal = shop.run("backup restore web --yes", 5);
    assert!(refusal.contains("also replaces volume cache"), "{refusal}");
    shop.run(&shop.choices("web")[0], 0);
    assert_eq!(shop.read(), "old");
}

#[test]
fn renamed_service_does_not_default_to_a_volume_that_was_empty() {
    let shop = Shop::start();
    shop.create(&["web"], "volumes = ['data']");
    shop.back_up("web", "old");
    for _ in 0..2 {
        shop.run("stack rm shop/dev -v --yes", 0);
        shop.create(&["app"], "volumes = ['data']");
        shop.run("backup restore app --yes", 5);
    }
    shop.run("stop app", 0);
    let old = shop.newest_backup("web").unwrap();
    let restore = [
        "backup",
        "restore",
        "shop/dev/web",
        "--backup",
        &old,
        "--yes",
    ];
    wait_for("the volume to be free", || {
        (shop.0.run(&restore).code == 0).then_some(())
    });
    assert_eq!(shop.read(), "old");
}
