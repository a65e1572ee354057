//! Installs real applications from templates, and checks that their data survives a redeploy and a restore.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use super::{exec, fixture};
use crate::engine::Engine;
use crate::images::cluster;
use crate::pipelines::installed_gitea;

/// Imports an image of files of this host, which declares `/data` as a volume if `has_volume` is set.
fn import(engine: &Engine, name: &str, has_volume: bool, files: &[&str]) {
    let tar = engine.dir.path().join("image.tar");
    let output = Stdio::from(fs::File::create(&tar).unwrap());
    let status = Command::new(fixture("debian-image"))
        .args(files)
        .stdout(output)
        .status();
    assert!(
        status.unwrap().success(),
        "a file is missing; run scripts/setup applications"
    );
    let change = if has_volume {
        "VOLUME /data"
    } else {
        "WORKDIR /"
    };
    engine.docker(&["import", "--change", change, tar.to_str().unwrap(), name]);
}

/// A deployed template.
struct Application<'s> {
    sandbox: &'s Sandbox,
    url: String,
}

impl<'s> Application<'s> {
    fn install(sandbox: &'s Sandbox, template: &Path, web: &str) -> Self {
        sandbox
            .run(&[
                "domains",
                "set",
                "--base-domain",
                "apps.test",
                "--acme",
                "off",
            ])
            .expect(0);
        deploy_revision(sandbox, template, "1");
        let url = wait_for("the URL", || {
            let status = sandbox.run(&["status", "--json"]).json();
            let mut workloads = status["workloads"].as_array()?.iter();
            Some(
                workloads.find(|found| found["workload"] == web)?["urls"][0]
                    .as_str()?
                    .to_owned(),
            )
        });
        Application { sandbox, url }
    }

    /// Sends a request through the ingress.
    fn curl(&self, path: &str, args: &[&str]) -> CliOutput {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--show-error",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--connect-to",
            "::127.0.0.1:",
        ]);
        CliOutput::from_output(
            curl.args(args)
                .arg(format!("{}{path}", self.url))
                .output()
                .unwrap(),
        )
    }

    fn wait_for_text(&self, path: &str, text: &str) {
        wait_for(&format!("{text:?} at {path}"), || {
            self.curl(path, &[]).stdout.contains(text).then_some(())
        });
    }

    fn back_up(&self, workload: &str) {
        self.sandbox.run(&["backup", "run", workload]).expect(0);
    }

    fn restore(&self, workload: &str) {
        self.sandbox
            .run(&["backup", "restore", workload, "--yes"])
            .expect(0);
    }
}

/// Deploys the template with a value of `REVISION`, which restarts every service.
fn deploy_revision(sandbox: &Sandbox, template: &Path, revision: &str) {
    let mut deploy = sandbox.command(&["deploy", template.to_str().unwrap()]);
    CliOutput::from_output(deploy.env("REVISION", revision).output().unwrap()).expect(0);
}

#[test]
fn wordpress_keeps_its_data_through_a_redeploy_and_a_restore() {
    let engine = Engine::new();
    let php = [
        "/usr/bin/php",
        "/usr/lib/php",
        "/etc/php",
        "/usr/share/zoneinfo/UTC",
    ];
    let files = [&php[..], &["/opt/optimus-test/wordpress=/srv/wordpress"]].concat();
    import(&engine, "optimus-test/wordpress:1", false, &files);
    let programs = [
        "/usr/sbin/mariadbd",
        "/usr/bin/mariadb",
        "/usr/bin/mariadb-install-db",
        "/usr/bin/my_print_defaults",
    ];
    import(
        &engine,
        "optimus-test/database:1",
        true,
        &[&programs[..], &["/usr/share/mysql"]].concat(),
    );
    let sandbox = cluster(&engine, 50);
    let template = fixture("wordpress/wordpress.yaml");
    let site = Application::install(&sandbox, &template, "wordpress");

    let form = "weblog_title=Original&user_name=ana&admin_password=x&admin_password2=x&pw_weak=1&admin_email=ana@example.test";
    site.curl("/wp-admin/install.php?step=2", &["--data", form])
        .expect(0);
    site.wait_for_text("/?rest_route=/", "\"name\":\"Original\"");
    deploy_revision(&sandbox, &template, "2");
    assert_eq!(exec(&sandbox, "maria-db", "echo $REVISION"), "2\n");
    site.wait_for_text("/?rest_route=/", "\"name\":\"Original\"");

    site.back_up("maria-db");
    let rename =
        "update wordpress.wp_options set option_value = 'Defaced' where option_name = 'blogname'";
    exec(
        &sandbox,
        "maria-db",
        &format!("mariadb --socket=/tmp/sock -e \"{rename}\""),
    );
    site.wait_for_text("/?rest_route=/", "\"name\":\"Defaced\"");
    site.restore("maria-db");
    site.wait_for_text("/?rest_route=/", "\"name\":\"Original\"");
}

#[test]
fn gitea_keeps_its_data_through_a_redeploy_and_a_restore() {
    let engine = Engine::new();
    let gitea = format!("{}=/usr/bin/gitea", installed_gitea().display());
    import(
        &engine,
        "optimus-test/gitea:1",
        false,
        &[
            &gitea,
            "/usr/bin/git",
            "/usr/bin/git-upload-pack",
            "/usr/bin/git-receive-pack",
            "/bin/bash=/usr/bin/bash",
        ],
    );
    import(
        &engine,
        "optimus-test/database:1",
        true,
        &[
            "/usr/lib/postgresql",
            "/usr/share/postgresql",
            "/usr/share/zoneinfo",
        ],
    );
    let sandbox = cluster(&engine, 50);
    let template = fixture("gitea");
    let site = Application::install(&sandbox, &template, "gitea");

    site.wait_for_text("/api/v1/version", "version");
    let admin = "--admin --username ana --password long-password --email ana@example.test --must-change-password=false";
    exec(
        &sandbox,
        "gitea",
        &format!("gitea --config /tmp/app.ini admin user create {admin}"),
    );
    let login = ["--user", "ana:long-password"];
    let repository = [
        "--json",
        r#"{"name": "notes", "auto_init": true, "description": "first words"}"#,
    ];
    site.curl("/api/v1/user/repos", &[&login[..], &repository].concat())
        .expect(0);
    let readme = "/api/v1/repos/ana/notes/raw/README.md";
    deploy_revision(&sandbox, &template, "2");
    assert_eq!(exec(&sandbox, "db", "echo $REVISION"), "2\n");
    site.wait_for_text(readme, "first words");

    ["db", "gitea"]
        .into_iter()
        .for_each(|workload| site.back_up(workload));
    site.curl(
        "/api/v1/repos/ana/notes",
        &[&login[..], &["--request", "DELETE"]].concat(),
    )
    .expect(0);
    assert_ne!(site.curl(readme, &[]).code, 0);
    ["db", "gitea"]
        .into_iter()
        .for_each(|workload| site.restore(workload));
    site.wait_for_text(readme, "first words");
}
