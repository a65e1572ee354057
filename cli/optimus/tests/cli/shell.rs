//! Tests of `optimus open`, and of the completion of names from the cluster.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, finish, key, page, workload};

fn cluster() -> FakeApi {
    FakeApi::start(|request| match request.path() {
        "/v1/workloads" => Reply::json(page(
            ["shop/prod/web", "shop/dev/worker", "blog/prod/api"]
                .map(key)
                .to_vec(),
        )),
        "/v1/envs" => Reply::json(page(vec![
            json!({"project": "shop", "name": "prod"}),
            json!({"project": "blog", "name": "preview"}),
        ])),
        "/v1/nodes" => Reply::json(page(vec![
            json!({"name": "fra-1"}),
            json!({"name": "f; reboot"}),
        ])),
        path => {
            let urls: &[&str] = match path.rsplit('/').next() {
                Some("web") => &["https://shop.example.com", "https://web.example.com"],
                Some("api") => &["file:///etc/passwd"],
                Some("worker") => &[],
                _ => return Reply::problem(404, "OPT-1104", "not found"),
            };
            let mut found = workload("shop/prod/web");
            found.urls = urls.iter().map(ToString::to_string).collect();
            found.endpoints.clear();
            Reply::json(found)
        }
    })
}

#[test]
fn open_passes_only_web_addresses_to_the_browser() {
    let fake = cluster();
    let cli = TestEnv::with(&fake);
    let browser = cli.write("browser", "#!/bin/sh\necho \"$1\" >>\"$0.log\"\n");
    std::fs::set_permissions(&browser, std::fs::Permissions::from_mode(0o755)).unwrap();
    let open = |args: &[&str]| {
        let mut command = cli.command(&[&["open"], args].concat());
        command.env("BROWSER", &browser);
        finish(command)
    };
    assert_eq!(
        open(&["web", "--print"]).expect(0).out,
        "https://shop.example.com\n"
    );
    assert!(open(&["worker"]).expect(5).err.contains("has no URL"));
    assert!(open(&["api"]).expect(1).err.contains("not a web address"));
    open(&["web"]).expect(0);
    open(&["web", "--console"]).expect(0);
    assert_eq!(
        std::fs::read_to_string(browser.with_extension("log")).unwrap(),
        format!(
            "https://shop.example.com/\n{}/services/shop/prod/web\n",
            fake.url()
        )
    );
    std::fs::remove_file(&browser).unwrap();
    assert!(open(&["web"]).expect(1).err.contains("--print"));
}

/// Returns what Bash offers at the end of `line`, whose words are separated by single spaces.
fn complete_in_bash(cli: &TestEnv, line: &str) -> String {
    let script = cli.write("complete.bash", &cli.run(&["completion", "bash"]).out);
    let optimus = cli.command(&[]);
    let mut bash = Command::new("bash");
    bash.env_clear()
        .envs(optimus.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .arg("-c")
        .arg(r#". "$0"; COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)); _optimus "$1" "${@: -1}" "${@: -2:1}"; echo "${COMPREPLY[*]}""#)
        .arg(script)
        .arg(optimus.get_program())
        .args(line.split(' '));
    let output = finish(bash).expect(0);
    assert_eq!(output.err, "");
    output.out.trim_end().to_owned()
}

#[test]
fn bash_completes_names_from_the_cluster() {
    let fake = cluster();
    let cli = TestEnv::with(&fake);
    for (line, expected) in [
        ("logs ", "api web worker"),
        ("logs -f -n 5 w", "web worker"),
        ("-p shop scale --env prod ", "web"),
        ("restart shop/p", "shop/prod/web"),
        ("deployments ", "api list show web worker"),
        ("deploy -p shop -e ", "prod"),
        ("ps --env = pre", "preview"),
        ("status --project ", "blog shop"),
        ("nodes drain f", "fra-1"),
        ("rollb", "rollback"),
    ] {
        // Completion gives up after a second, which a busy machine can exceed.
        let offers = std::iter::repeat_with(|| complete_in_bash(&cli, line));
        assert!(
            offers.take(20).any(|offered| offered == expected),
            "{line}: {}",
            complete_in_bash(&cli, line)
        );
    }
}

#[test]
fn completion_does_not_wait_for_a_cluster_that_hangs() {
    let fake = FakeApi::start(|_| {
        Reply::json(page(vec![key("shop/prod/web")])).after(Duration::from_secs(10))
    });
    let test_env = TestEnv::with(&fake);
    let output = test_env
        .run(&["complete-names", "--", "logs", "w"])
        .expect(0);
    assert_eq!(output.out + &output.err, "");

    // The request goes on in a subprocess, which must end once it has its reply.
    let dir = test_env.dir.path().to_str().unwrap();
    let is_subprocess = |process: std::fs::DirEntry| {
        let environment = std::fs::read(process.path().join("environ")).unwrap_or_default();
        String::from_utf8_lossy(&environment).contains(dir)
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .any(is_subprocess)
    {
        assert!(Instant::now() < deadline, "the subprocess is still running");
        std::thread::sleep(Duration::from_millis(100));
    }
}
