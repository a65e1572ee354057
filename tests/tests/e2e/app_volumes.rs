//! End-to-end tests of volumes inside a process's working directory. They need root and cgroups.

use std::fs;
use std::path::PathBuf;

use optimus_tests::harness::*;

use crate::deploy_output::screen::run_typing;

const WEB: &str =
    "project = 'shop'\n[service.web]\nrun = 'sleep 6000'\ncpu = 0.1\nupdate.min_ready = '100ms'\n";
const MEDIA: &str = "volumes = ['media at ./public/media']\n";

struct Shop {
    sandbox: Sandbox,
    dir: PathBuf,
}

impl Shop {
    /// Creates a project whose source has `public/index.html` and `public/media/logo`.
    fn new(sandbox: Sandbox) -> Self {
        sandbox.project("shop/public/media", &[("logo", "first")]);
        sandbox.project("shop/public", &[("index.html", "")]);
        let dir = sandbox.path("shop");
        Shop { sandbox, dir }
    }

    fn submit(&self, command: &str, settings: &str) -> String {
        fs::write(self.dir.join("optimus.toml"), format!("{WEB}{settings}")).unwrap();
        let output = self.sandbox.run(&[command, self.dir.to_str().unwrap()]);
        output.expect(0).all()
    }

    fn run(&self, line: &str) {
        let args: Vec<&str> = line.split(' ').collect();
        self.sandbox.run(&args).expect(0);
    }

    fn exec(&self, script: &str) -> String {
        self.sandbox.ready_replicas("web", 1);
        let args = ["exec", "web", "--", "sh", "-c", script];
        self.sandbox.run(&args).expect(0).stdout
    }

    fn media(&self) -> String {
        self.exec("echo $(ls public/media)").trim().to_owned()
    }

    /// Checks that replicas, release commands and one-off commands see one volume, which is seeded once.
    fn upload_update_and_roll_back(&self, settings: &str) {
        let release =
            "release_command = 'cat public/media/* >/dev/null && touch public/media/migrated'";
        let settings = format!("{MEDIA}{release}\n{settings}");
        self.submit("deploy", &settings);
        assert_eq!(self.media(), "logo migrated");
        self.exec("cd public/media && echo edited >>logo && rm logo migrated && echo x >photo");

        fs::write(self.dir.join("public/media/icon"), "").unwrap();
        self.submit("deploy", &settings);
        assert_eq!(self.media(), "migrated photo");

        let script = "rm public/media/migrated && cat $OPTIMUS_VOLUME_MEDIA/photo";
        let args = ["run", "web", "--", "sh", "-c", script];
        assert_eq!(self.sandbox.run(&args).expect(0).stdout, "x\n");
        self.run("rollback web");
        assert_eq!(self.media(), "photo");
    }
}

#[test]
fn uploads_survive_and_the_source_seeds_only_a_new_volume() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let shop = Shop::new(sandbox);
    shop.upload_update_and_roll_back("user = 'nobody'\nbackup.schedule = '0 3 29 2 *'");

    shop.exec("rm public/media/photo");
    shop.run("backup run web");
    shop.exec("touch public/media/later");
    shop.run("backup restore web --yes");
    assert_eq!(shop.media(), "");
}

#[test]
fn uploads_survive_without_root() {
    let mut sandbox = Sandbox::new();
    sandbox.rootless_dev(&[]);
    Shop::new(sandbox).upload_update_and_roll_back("");
}

#[test]
fn volume_that_moved_without_its_files_stays_empty() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let ports = format!(
        "{0}-{1}",
        sandbox.workload_ports,
        sandbox.workload_ports + 9
    );
    sandbox.another_agent("old", 1, &ports);
    let mut shop = Shop::new(sandbox);
    shop.submit("deploy", MEDIA);
    assert_eq!(shop.media(), "logo");

    // The service has no port, so the nodes can have the same range.
    shop.sandbox.another_agent("new", 2, &ports);
    let adopt = "volume move shop/dev/media --to new --adopt --yes";
    let refused = shop.sandbox.run(&Vec::from_iter(adopt.split(' ')));
    let refused = refused.expect(5).all();
    assert!(
        refused.contains("has no files of volume media"),
        "{refused}"
    );
    assert_eq!(shop.media(), "logo");
    shop.run(&format!("{adopt} --allow-empty"));
    assert_eq!(shop.media(), "");
}

#[test]
fn change_that_would_lose_files_is_held_until_it_is_accepted() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let shop = Shop::new(sandbox);
    let dir = shop.dir.to_str().unwrap();
    shop.submit("deploy", "");
    shop.exec("mkdir __pycache__ tmp && touch __pycache__/app.pyc tmp/session server.pid");
    shop.submit("deploy", "env.EDITION = '1'");

    let upload = "mkdir -p public/media/2027 && echo x >public/media/2027/photo";
    shop.exec(upload);
    let output = shop.submit("plan", "env.EDITION = '1'");
    assert!(!output.contains("lost-files"), "{output}");
    let output = shop.submit("plan", "env.EDITION = '2'");
    for expected in [
        "lost-files",
        "written: public/media/",
        r#"volumes = ["media at public/media"]"#,
    ] {
        assert!(output.contains(expected), "{output}");
    }

    shop.run("access users add ci --no-password --role developer");
    let add_key = "access keys add ci --user ci --only view,deploy";
    let token = shop.sandbox.run(&add_key.split(' ').collect::<Vec<_>>());
    let mut deploy = shop.sandbox.command(&["deploy", dir]);
    deploy.env("OPTIMUS_TOKEN", token.expect(0).stdout.trim());
    let without_logs = CliOutput::from_output(deploy.output().unwrap());
    let output = without_logs.expect(5).all();
    assert!(
        output.contains("lost-files") && !output.contains("media"),
        "{output}"
    );

    for line in [
        &format!("deploy {dir} --yes"),
        "set web LEVEL=debug",
        "restart web",
        "restart web --accept downtime",
        "rollback web --yes",
        "stack restart shop/dev",
    ] {
        let output = shop
            .sandbox
            .run(&Vec::from_iter(line.split(' ')))
            .expect(5)
            .all();
        assert!(output.contains("--accept lost-files"), "{line}: {output}");
    }
    let answer = |keys| run_typing(shop.sandbox.command(&["deploy", dir, "--yes"]), Some(keys));
    let (code, screen) = answer("n\n");
    assert_eq!(code, 5, "{screen:#?}");
    assert_eq!(shop.media(), "2027 logo");

    let (code, screen) = answer("y\n");
    assert_eq!(code, 0, "{screen:#?}");
    assert_eq!(shop.media(), "logo");
    shop.exec(upload);
    let output = shop
        .sandbox
        .run(&["restart", "web", "--accept", "lost-files"]);
    let output = output.expect(0).all();
    assert!(
        output.contains("optimus cp --kept shop/dev/web"),
        "{output}"
    );
    assert_eq!(shop.media(), "logo");
}

#[test]
fn written_files_survive_a_crash_and_seed_a_new_volume() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let shop = Shop::new(sandbox);
    let deploy = |settings: &str| {
        let run = "trap 'echo last >>public/media/photo; exit' TERM; sleep 6000 & wait";
        let service = WEB.replace("'sleep 6000'", &format!("{run:?}"));
        fs::write(
            shop.dir.join("optimus.toml"),
            format!("{service}user = 'nobody'\n{settings}"),
        )
        .unwrap();
        shop.run(&format!("deploy {}", shop.dir.display()));
    };
    deploy("");
    shop.exec("echo draft >report.txt; echo rows >shop.db");
    shop.run("signal web USR1");
    wait_for("the files of the crashed run", || {
        let listed = shop.sandbox.run(&["cp", "--kept", "web"]).expect(0).stdout;
        listed.contains("report.txt").then_some(())
    });
    wait_for("the status and the events to name the kept files", || {
        let says_so = |command| {
            shop.sandbox
                .run(&[command])
                .all()
                .contains("optimus cp --kept")
        };
        ["status", "events"].into_iter().all(says_so).then_some(())
    });
    let saved = shop.sandbox.path("saved.txt");
    shop.run(&format!("cp --kept web:report.txt {}", saved.display()));
    assert_eq!(fs::read_to_string(saved).unwrap(), "draft\n");

    shop.run("access users add ci --no-password --role developer");
    let add_key = "access keys add ci --user ci --only view,deploy,logs";
    let token = shop.sandbox.run(&Vec::from_iter(add_key.split(' ')));
    let mut list = shop.sandbox.command(&["cp", "--kept", "web"]);
    list.env("OPTIMUS_TOKEN", token.expect(0).stdout.trim());
    let refused = CliOutput::from_output(list.output().unwrap()).all();
    assert!(
        refused.contains("`files`") && !refused.contains("report.txt"),
        "{refused}"
    );

    shop.exec("echo first >public/media/photo");
    deploy(&format!(
        "{MEDIA}release_command = 'echo migrated >>public/media/photo'"
    ));
    assert_eq!(shop.media(), "logo photo");
    assert_eq!(
        shop.exec("cat public/media/photo"),
        "first\nlast\nmigrated\n"
    );
}

#[test]
fn worker_that_waits_for_an_unshared_volume_is_told_to_share_it() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let shop = Shop::new(sandbox);
    shop.submit("deploy", MEDIA);
    let both = format!("{MEDIA}[service.worker]\nrun = 'sleep 6000'\ncpu = 0.1\n{MEDIA}");
    for command in ["validate", "plan"] {
        let output = shop.submit(command, &both);
        assert!(output.contains("web also uses volume media"), "{output}");
    }
    shop.run(&format!("deploy {} --no-wait", shop.dir.display()));
    wait_for("the advice to share the volume", || {
        let output = shop.sandbox.run(&["diagnose", "worker", "--json"]).stdout;
        output.contains("shared media").then_some(())
    });
}
