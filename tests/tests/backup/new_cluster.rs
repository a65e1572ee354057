//! Recovery on a new cluster from a bucket and the recovery key, after every host was lost.

use std::fs;
use std::path::Path;
use std::process::Command;

use optimus_tests::harness::*;

use crate::bucket::{self, BUCKET, KEY, KEY_ID};

/// Where `scripts/setup` puts the tutorial's Python packages, and its database servers.
const WHEELS: &str = "/opt/optimus-test/django";
const INSTALLS: &str = "/opt/optimus-test/databases/installs";
/// The destination in the guide's commands.
const EXAMPLE_DESTINATION: &str = "s3://acme/optimus";
const QUICK_START: &str = "getting-started/first-deploy.md";
const DOMAIN: &str = "shop.example.com";

/// What survives the loss of the hosts: the bucket, and a directory with the project's source and the recovery key.
struct Offsite {
    bucket: bucket::Server,
    dir: tempfile::TempDir,
}

impl Offsite {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("shop")).unwrap();
        Offsite {
            bucket: bucket::Server::new(),
            dir,
        }
    }

    fn destination(&self) -> String {
        format!("s3://{BUCKET}/optimus?endpoint={}", self.bucket.endpoint())
    }

    fn write_project(&self, text: &str) {
        fs::write(self.dir.path().join("shop/optimus.toml"), text).unwrap();
    }

    /// Runs shell commands in the project's directory, with the placeholders of the guide replaced.
    fn sh(&self, cluster: &Sandbox, script: &str) -> CliOutput {
        let script = script
            .replace(EXAMPLE_DESTINATION, &format!("'{}'", self.destination()))
            .replace("=ID", &format!("={KEY_ID}"))
            .replace("=SECRET", &format!("={KEY}"));
        let client = cluster.command(&[]);
        let variables = client
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?)));
        let path = format!(
            "{}:{}",
            cluster.bin.display(),
            std::env::var("PATH").unwrap()
        );
        let output = Command::new("sh")
            .args(["-ec", &script])
            .current_dir(self.dir.path().join("shop"))
            .env_clear()
            .envs(variables)
            .env("PATH", path)
            .env("HOME", self.dir.path())
            .output();
        CliOutput::from_output(output.unwrap())
    }

    fn store_credentials(&self, cluster: &Sandbox) {
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", KEY),
        ] {
            self.sh(
                cluster,
                &format!("printf %s {value} | optimus secret set shop/dev/{name}"),
            )
            .expect(0);
        }
    }

    fn attach_bucket(&self, cluster: &Sandbox) {
        let script = format!(
            "export AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=SECRET
            optimus backup attach {EXAMPLE_DESTINATION} < ~/recovery-key.txt"
        );
        self.sh(cluster, &script).expect(0);
    }

    /// Creates the recovery key, which must open the existing repositories at once.
    fn create_recovery_key(&self, cluster: &Sandbox) {
        self.sh(cluster, "optimus backup keys create > ~/recovery-key.txt")
            .expect(0);
        let verified = self
            .sh(
                cluster,
                "optimus backup verify-recovery-key < ~/recovery-key.txt",
            )
            .expect(0);
        assert!(
            verified.stderr.contains("it opens") && !verified.stderr.contains("opens 0"),
            "{}",
            verified.stderr
        );
    }
}

fn new_cluster() -> Sandbox {
    let mut sandbox = Sandbox::new();
    let config = format!(
        "[toolchains]\ndirs = [\"{INSTALLS}\"]\n[build.env]\nPIP_NO_INDEX = \"1\"\nPIP_FIND_LINKS = \"{WHEELS}\"\n"
    );
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    sandbox.dev(&[]);
    sandbox
}

/// Kills a cluster without a shutdown, and deletes its disks.
fn destroy(mut cluster: Sandbox) {
    cluster.process(0).kill();
}

/// Returns the first code block of a language below a heading of a page.
fn code_block(page: &str, heading: &str, language: &str) -> String {
    let text = fs::read_to_string(repo_root().join("docs").join(page)).unwrap();
    let (_, section) = text.split_once(&format!("# {heading}\n")).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0.to_owned()
}

fn backup_count(cluster: &Sandbox, workload: &str) -> usize {
    let listed = cluster.run(&["backup", "ls", &format!("shop/dev/{workload}"), "--json"]);
    listed.expect(0).json()["items"].as_array().unwrap().len()
}

fn wait_for_backups(cluster: &Sandbox, workload: &str, count: usize) {
    wait_for(&format!("backup {count} of {workload}"), || {
        (backup_count(cluster, workload) >= count).then_some(())
    });
}

fn sql(cluster: &Sandbox, query: &str) -> String {
    let output = cluster.run(&["db", "shell", "db", "--admin", "--", "-qAtc", query]);
    output.expect(0).stdout.trim().to_owned()
}

/// Waits until the bucket has all commits so far. If a backup has just switched segments, the position is the first of the next one.
fn ship_wal(offsite: &Offsite, cluster: &Sandbox) {
    let segment = sql(cluster, "select pg_walfile_name(pg_switch_wal() - 1)");
    wait_for("the WAL to reach the bucket", || {
        offsite
            .bucket
            .objects()
            .contains(&format!("{segment}.zst.age"))
            .then_some(())
    });
}

/// Returns a time between the previous and the next commit.
fn now(cluster: &Sandbox) -> String {
    let query =
        "select to_char(now() + '10 ms', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"') from pg_sleep(0.02)";
    sql(cluster, query)
}

fn create_user(cluster: &Sandbox, name: &str) {
    let command = format!(
        "run web --no-volumes -- python manage.py createsuperuser --noinput --username {name} --email a@example.com"
    );
    cluster
        .run(&command.split(' ').collect::<Vec<_>>())
        .expect(0);
}

/// Returns the number of users that the application shows.
fn users(cluster: &Sandbox) -> u64 {
    let request = "import os, urllib.request as r; host = os.environ['SITE_URL'].split('/')[2]; \
        print(r.urlopen(r.Request('http://127.0.0.1:' + os.environ['PORT'], headers={'Host': host})).read().decode())";
    let page = wait_for("the application to respond", || {
        Some(cluster.run(&["exec", "web", "--", "python3", "-c", request]))
            .inspect(|output| eprint!("{}", output.stderr))
            .filter(|output| output.code == 0)
    });
    page.json()["users"].as_u64().unwrap()
}

fn upload(cluster: &Sandbox) -> std::path::PathBuf {
    cluster.path("dev/agent/volumes/shop/dev/uploads/photo")
}

/// Supplies a certificate for the quick start's domain, because a test cannot order one.
fn supply_certificate(offsite: &Offsite, cluster: &Sandbox) {
    let script = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={DOMAIN} \
            -addext subjectAltName=DNS:{DOMAIN} -addext basicConstraints=CA:FALSE -out ~/cert.pem -keyout ~/key.pem
        optimus domains cert add site --cert ~/cert.pem --key ~/key.pem"
    );
    offsite.sh(cluster, &script).expect(0);
}

/// Runs the quick start's `curl` command against the ingress, and expects the response that the page shows.
fn expect_documented_response(offsite: &Offsite, cluster: &Sandbox) {
    let shown = code_block(QUICK_START, "4. Deploy", "console");
    let (curl, response) = shown.trim().split_once('\n').unwrap();
    let curl = curl.strip_prefix("$ ").unwrap();
    let settings = cluster.run(&["domains", "settings", "--json"]).expect(0);
    let port = &settings.json()["nodes"][0]["https_port"];
    let request = format!("{curl} --cacert ~/cert.pem --connect-to ::127.0.0.1:{port}");
    assert_eq!(offsite.sh(cluster, &request).expect(0).stdout, response);
}

/// Follows the quick start from its second step, and returns its project file. The packaging checks run the first step.
fn follow_quick_start(offsite: &Offsite, cluster: &Sandbox) -> String {
    let commands = |step| code_block(QUICK_START, step, "sh");
    let create = commands("2. Create the application").replace("mkdir shop && cd shop", "");
    let create = format!("export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}\n{create}\nrm -r .venv");
    offsite.sh(cluster, &create).expect(0);
    let project = code_block(QUICK_START, "3. Write the project file", "toml");
    offsite.write_project(&project);
    supply_certificate(offsite, cluster);
    offsite.sh(cluster, &commands("4. Deploy")).expect(0);
    expect_documented_response(offsite, cluster);

    // `whole_cluster` runs this step. This test recovers a project that has its own destination instead.
    assert_eq!(
        commands("5. Send the backups off the server").replace("~/", ""),
        code_block("guides/protect.md", "Back up the cluster", "sh")
    );
    let project = format!("{project}backup.to = \"{}\"\n", offsite.destination());
    offsite.write_project(&project);
    offsite.store_credentials(cluster);
    offsite
        .sh(cluster, "optimus deploy && optimus backup run db")
        .expect(0);
    offsite.create_recovery_key(cluster);
    offsite
        .sh(cluster, &commands("6. Change it, and undo the change"))
        .expect(0);
    expect_documented_response(offsite, cluster);
    project
}

/// Gives `web` a volume with backups, as the guide to disaster recovery assumes.
fn add_uploads(offsite: &Offsite, cluster: &Sandbox, project: &str) {
    let to = offsite.destination();
    let web = format!(
        "[service.web]\nvolumes = [\"uploads\"]\nbackup = {{ schedule = \"0 3 1 1 *\", to = \"{to}\" }}"
    );
    offsite.write_project(&project.replace("[service.web]", &web));
    offsite.sh(cluster, "optimus deploy").expect(0);
}

#[test]
fn django_tutorial_and_its_files_are_recovered_with_the_commands_of_the_guide() {
    assert!(Path::new(WHEELS).is_dir(), "run scripts/setup test");
    let offsite = Offsite::new();
    let old = new_cluster();
    let project = follow_quick_start(&offsite, &old);
    add_uploads(&offsite, &old, &project);
    fs::write(upload(&old), "a photo").unwrap();
    old.run(&["backup", "run", "web"]).expect(0);

    // The newest backup has a mistake that a restore has undone. Only the cluster knows that it must not be used.
    let before_mistake = now(&old);
    sql(&old, "delete from auth_user");
    old.run(&["backup", "run", "db"]).expect(0);
    old.run(&["backup", "restore", "db", "--at", &before_mistake, "--yes"])
        .expect(0);
    let with_one_user = now(&old);
    create_user(&old, "ben");
    ship_wal(&offsite, &old);
    destroy(old);

    let new = new_cluster();
    let guide = code_block(
        "operations/disaster-recovery.md",
        "Recovering data on a new cluster",
        "sh",
    );
    let commands: Vec<&str> = guide.lines().collect();
    assert!(commands.len() <= 5, "{guide}");
    let (export, commands) = commands.split_first().unwrap();
    let left_behind = offsite.bucket.objects();
    let mut printed = String::new();
    for command in commands {
        printed += &offsite
            .sh(&new, &format!("{export}\n{command}"))
            .expect(0)
            .all();
        if !command.starts_with("optimus backup restore") {
            assert_eq!(offsite.bucket.objects(), left_behind, "`{command}` wrote");
        }
    }
    assert!(
        printed.contains("optimus backup restore shop/dev/db --at 0s"),
        "{printed}"
    );
    assert_eq!(users(&new), 2);
    assert_eq!(fs::read_to_string(upload(&new)).unwrap(), "a photo");

    // New backups and WAL go to the same repository, and both clusters' points restore.
    wait_for("a backup by the new cluster", || {
        let listed = new.run(&["backup", "ls", "db", "--json"]).expect(0).json();
        let newest: optimus_common::Timestamp =
            serde_json::from_value(listed["items"][0]["at"].clone()).unwrap();
        let lost_at: optimus_common::Timestamp =
            serde_json::from_value(with_one_user.clone().into()).unwrap();
        (newest > lost_at).then_some(())
    });
    sql(&new, "delete from auth_user");
    let without_users = now(&new);
    ship_wal(&offsite, &new);
    for (at, expected) in [(&with_one_user, 1), (&without_users, 0)] {
        new.run(&["backup", "restore", "db", "--at", at, "--yes"])
            .expect(0);
        assert_eq!(users(&new), expected, "at {at}");
    }
    offsite
        .sh(
            &new,
            "optimus backup verify-recovery-key < ~/recovery-key.txt",
        )
        .expect(0);
}

#[test]
fn deploy_names_the_attach_command_and_a_read_only_attachment_writes_nothing() {
    let offsite = Offsite::new();
    let to = offsite.destination();
    offsite.write_project(&format!(
        "name = \"web\"\nrun = \"exec sleep 6000\"\nvolumes = [\"uploads\"]\nbackup = {{ schedule = \"0 3 1 1 *\", to = \"{to}\" }}\n"
    ));
    let old = new_cluster();
    offsite.store_credentials(&old);
    let first = offsite.sh(&old, "optimus deploy").expect(0);
    assert!(
        !first.all().contains("does not use the backups"),
        "{}",
        first.all()
    );
    wait_for_backups(&old, "web", 1);
    fs::write(upload(&old), "a photo").unwrap();
    old.run(&["backup", "run", "web"]).expect(0);
    offsite.create_recovery_key(&old);
    destroy(old);

    let new = new_cluster();
    let left_behind = offsite.bucket.objects();
    let fails = |script: &str, expected: &str| {
        let output = offsite.sh(&new, script);
        assert!(
            output.code != 0 && output.all().contains(expected),
            "{script}: {}",
            output.all()
        );
    };
    let attach = format!("optimus backup attach {EXAMPLE_DESTINATION}");
    fails(
        &format!("{attach} < ~/recovery-key.txt"),
        "export AWS_ACCESS_KEY_ID",
    );
    offsite.store_credentials(&new);
    // On a busy host, the deploy stops waiting for the bucket and says so.
    let deployed = offsite.sh(&new, "optimus deploy").expect(0).all();
    assert!(
        (deployed.contains("does not use the backups of another cluster")
            || deployed.contains("did not respond in time"))
            && deployed.contains("optimus backup attach"),
        "{deployed}"
    );
    fails("optimus backup run web", "optimus backup attach");
    fails(&format!("echo abcd-efgh | {attach}"), "does not open");
    assert_eq!(backup_count(&new, "web"), 0);

    wait_for("the attachment", || {
        (offsite
            .sh(&new, &format!("{attach} --read-only < ~/recovery-key.txt"))
            .code
            == 0)
            .then_some(())
    });
    fails("optimus backup run web", "has not been restored");
    new.run(&["backup", "restore", "web", "--yes"]).expect(0);
    assert_eq!(fs::read_to_string(upload(&new)).unwrap(), "a photo");
    fails("optimus backup run web --force", "read-only");
    fails("optimus backup rm web --all --yes", "read-only");
    assert_eq!(offsite.bucket.objects(), left_behind);

    offsite
        .sh(&new, &format!("{attach} < ~/recovery-key.txt"))
        .expect(0);
    wait_for_backups(&new, "web", 3);
    new.run(&["backup", "check", "web", "--read-data"])
        .expect(0);
    let objects = offsite.bucket.objects();
    let mut kept = left_behind
        .lines()
        .filter(|object| !object.contains("/locks/"));
    assert!(kept.all(|object| objects.contains(object)), "{objects}");

    // Verification reads the bucket, and does not trust the cluster's record.
    offsite
        .sh(
            &new,
            "printf wrong | optimus secret set shop/dev/AWS_SECRET_ACCESS_KEY",
        )
        .expect(0);
    fails(
        "optimus backup verify-recovery-key < ~/recovery-key.txt",
        "did not open 1 of 1",
    );
}

#[test]
fn recovery_after_a_rehearsal_has_the_rows_of_the_original_cluster() {
    let offsite = Offsite::new();
    let to = offsite.destination();
    offsite.write_project(&format!(
        "[database.db]\nengine = \"postgres\"\nversion = 17\nbackup.to = \"{to}\"\n"
    ));
    let old = new_cluster();
    offsite.store_credentials(&old);
    offsite.sh(&old, "optimus deploy").expect(0);
    wait_for_backups(&old, "db", 1);
    sql(&old, "create table t as select 1 as n");
    offsite.create_recovery_key(&old);
    ship_wal(&offsite, &old);

    let new = new_cluster();
    let attach = format!(
        "AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=SECRET optimus backup attach {EXAMPLE_DESTINATION} < ~/recovery-key.txt"
    );
    let restore = ["backup", "restore", "db", "--at", "0s", "--yes"];
    offsite
        .sh(&new, &format!("{attach} --read-only && optimus deploy"))
        .expect(0);
    new.run(&restore).expect(0);
    sql(&new, "insert into t values (99)");

    sql(&old, "insert into t values (2)");
    ship_wal(&offsite, &old);
    destroy(old);
    offsite.sh(&new, &attach).expect(0);
    new.run(&["backup", "run", "db"]).expect(5);
    let restored = new.run(&restore).expect(0).all();
    assert!(restored.contains("since its last restore"), "{restored}");
    assert_eq!(sql(&new, "select n from t order by n"), "1\n2");
}

#[test]
fn new_cluster_does_not_select_the_backup_of_an_incomplete_restore() {
    let offsite = Offsite::new();
    // The new cluster has only the copies.
    offsite.write_project(&format!(
        "name = 'web'
        run = 'exec sleep 6000'
        volumes = ['uploads']
        [backup]
        schedule = '0 3 1 1 *'
        secondary_destinations = ['{}']
        dump = 'cd $OPTIMUS_VOLUME_UPLOADS; test -e rows || echo new >rows; cat rows'
        load = 'cd $OPTIMUS_VOLUME_UPLOADS; if rm broken; then head -c 1 >rows; exit 1; fi; cat >rows'",
        offsite.destination()
    ));
    let file = |cluster: &Sandbox, name: &str| upload(cluster).with_file_name(name);
    let list = |cluster: &Sandbox| {
        let listed = cluster.run(&["backup", "ls", "web", "--json"]).expect(0);
        listed.json()["items"].as_array().unwrap().clone()
    };
    let old = new_cluster();
    offsite.store_credentials(&old);
    offsite.sh(&old, "optimus deploy").expect(0);
    wait_for_backups(&old, "web", 2);
    fs::write(file(&old, "rows"), "123").unwrap();
    old.run(&["backup", "run", "web"]).expect(0);
    fs::write(file(&old, "broken"), "").unwrap();
    old.run(&["backup", "restore", "web", "--yes"]).expect(1);
    old.run(&["backup", "run", "web"]).expect(0);
    wait_for_backups(&old, "web", 6);
    offsite.create_recovery_key(&old);
    destroy(old);

    let new = new_cluster();
    offsite.attach_bucket(&new);
    offsite.sh(&new, "optimus deploy").expect(0);
    let refused = new.run(&["backup", "restore", "web", "--yes"]).expect(5);
    new.run(&["stack", "restore", "shop/dev", "--yes"])
        .expect(5);
    let backups = list(&new);
    let marks: Vec<_> = backups.iter().map(|item| item["suspect"] == true).collect();
    assert_eq!(marks, [true, false, false]);
    let table = new.run(&["backup", "ls", "web"]).expect(0).stdout;
    assert_eq!(table.matches("(suspect)").count(), 1, "{table}");
    let tested = new.run(&["backup", "test-restore", "web"]).expect(0).all();
    assert!(tested.contains("partial or mixed data"), "{tested}");
    let sound = &backups[1]["id"].as_str().unwrap()[..8];
    assert!(refused.all().contains(sound), "{}", refused.all());
    new.run(&["backup", "restore", "web", "--yes", "--backup", sound])
        .expect(0);
    assert_eq!(fs::read_to_string(file(&new, "rows")).unwrap(), "123");

    fs::write(file(&new, "rows"), "later").unwrap();
    let at = backups[1]["at"].as_str().unwrap();
    new.run(&["stack", "restore", "shop/dev", "--yes", "--at", at])
        .expect(0);
    assert_eq!(fs::read_to_string(file(&new, "rows")).unwrap(), "123");
}

#[test]
fn new_cluster_does_not_write_to_a_primary_destination_that_is_not_attached() {
    let offsite = Offsite::new();
    let disk = offsite.dir.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let write_project = |copies: &str| {
        offsite.write_project(&format!(
            "name = 'web'\nrun = 'exec sleep 6000'\nvolumes = ['uploads']
            backup = {{ schedule = '0 3 1 1 *', to = '{}', secondary_destinations = [{copies}] }}",
            disk.display()
        ));
    };
    let old = new_cluster();
    let back_up = |content: &str| {
        fs::write(upload(&old), content).unwrap();
        old.run(&["backup", "run", "web"]).expect(0);
    };
    write_project(&format!("'{}'", offsite.destination()));
    offsite.store_credentials(&old);
    offsite.sh(&old, "optimus deploy").expect(0);
    wait_for_backups(&old, "web", 2);
    back_up("copied");
    wait_for_backups(&old, "web", 4);
    offsite.create_recovery_key(&old);
    write_project("");
    offsite.sh(&old, "optimus deploy").expect(0);
    back_up("only on the disk");
    destroy(old);

    let new = new_cluster();
    offsite.attach_bucket(&new);
    let deployed = offsite.sh(&new, "optimus deploy").expect(0).all();
    let restore = || {
        new.run(&["backup", "restore", "web", "--yes"]).expect(0);
        fs::read_to_string(upload(&new)).unwrap()
    };
    assert_eq!(restore(), "copied", "{deployed}");
    let refused = new.run(&["backup", "run", "web"]).expect(1).all();
    assert!(refused.contains("optimus backup attach"), "{refused}");
    let attach = format!(
        "optimus backup attach {} < ~/recovery-key.txt",
        disk.display()
    );
    wait_for("the attachment", || {
        (offsite.sh(&new, &attach).code == 0).then_some(())
    });
    assert_eq!(restore(), "only on the disk");
    new.run(&["backup", "run", "web"]).expect(0);
}
