//! End-to-end tests with the real binary, real processes and kernel limits. They need root and cgroups.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use optimus_tests::harness::*;

#[test]
fn dev_deploys_the_example_and_ctrl_c_leaves_nothing_behind() {
    let mut sandbox = Sandbox::new();
    let example = repo_root()
        .join("examples/python-web")
        .display()
        .to_string();
    let dev = sandbox.dev(&[&example]);
    let items = sandbox.ready_replicas("web", 3);
    for replica in &items {
        let (status, body) = http_get(port_of(replica), "/").unwrap();
        assert_eq!(status, 200, "{body}");
    }
    wait_for("dev to print the URL", || {
        sandbox
            .process(dev)
            .output()
            .contains("http://web.dev.python-web.localhost:")
            .then_some(())
    });

    let status = sandbox.run(&["status"]).expect(0);
    assert!(
        status.stdout.contains("all 3 replicas"),
        "{}",
        status.stdout
    );
    wait_for("request lines in the logs", || {
        let logs = sandbox.run(&["logs", "web"]).expect(0).stdout;
        ["web-0", "web-1", "web-2", "GET /"]
            .iter()
            .all(|c| logs.contains(c))
            .then_some(())
    });
    let explain = sandbox.run(&["explain", "web-0"]).expect(0);
    assert!(explain.stdout.contains("ready"), "{}", explain.stdout);
    sandbox.run(&["events"]).expect(0);
    sandbox.run(&["nodes"]).expect(0);

    // The kernel enforces the limits from the project file.
    assert_eq!(Cgroup::of(pid_of(&items[0])).memory_limit(), 128 << 20);

    let pids: Vec<i32> = items.iter().map(pid_of).collect();
    let groups: Vec<_> = pids
        .iter()
        .map(|&pid| Cgroup::of(pid).dir("memory"))
        .collect();
    sandbox.process(dev).signal(libc::SIGINT);
    assert_eq!(
        sandbox.process(dev).wait(),
        Some(0),
        "{}",
        sandbox.process(dev).output()
    );
    for pid in pids {
        assert!(!alive(pid), "replica {pid} outlived dev");
    }
    for group in groups {
        assert!(!group.exists(), "{} was left behind", group.display());
        let owner = group.parent().unwrap();
        assert!(!owner.exists(), "{} was left behind", owner.display());
    }
    let root = sandbox.dir.path().display().to_string();
    assert_eq!(pids_with(&root), Vec::<i32>::new(), "processes left behind");
}

#[test]
fn dev_keep_leaves_replicas_running_and_readopts_them() {
    let mut sandbox = Sandbox::new();
    let example = repo_root()
        .join("examples/python-web")
        .display()
        .to_string();
    let dev = sandbox.dev(&["--keep", &example]);
    let before: Vec<i32> = sandbox
        .ready_replicas("web", 3)
        .iter()
        .map(pid_of)
        .collect();
    sandbox.process(dev).signal(libc::SIGINT);
    assert_eq!(sandbox.process(dev).wait(), Some(0));
    assert!(
        before.iter().all(|&pid| alive(pid)),
        "--keep must leave the replicas running"
    );

    let dev = sandbox.dev(&["--keep"]);
    let after = sandbox.ready_replicas("web", 3);
    assert_eq!(after.iter().map(pid_of).collect::<Vec<_>>(), before);
    assert!(after.iter().all(|c| c["restarts"] == 0));
    sandbox.run(&["rm", "web", "--yes"]).expect(0);
    wait_for("the copies to end", || {
        before.iter().all(|&pid| !alive(pid)).then_some(())
    });
    sandbox.process(dev).signal(libc::SIGINT);
    assert_eq!(sandbox.process(dev).wait(), Some(0));

    // Forgetting the flag once must not delete the data.
    let dev = sandbox.dev(&[]);
    sandbox.process(dev).signal(libc::SIGINT);
    assert_eq!(sandbox.process(dev).wait(), Some(0));
    assert!(sandbox.process(dev).output().contains("is kept"));
    assert!(sandbox.path("dev/server/admin.token").exists());
}

#[test]
fn a_directory_without_a_project_file_is_deployed() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let source = "import http.server, os\nport = int(os.environ['PORT'])\nhttp.server.HTTPServer(('', port), http.server.SimpleHTTPRequestHandler).serve_forever()\n";
    let app = sandbox.project("hello", &[("main.py", source), ("up.txt", "from main.py")]);
    let site = sandbox.project(
        "pages",
        &[("index.html", "<h1>home</h1>"), (".env", "SECRET=1")],
    );
    for (dir, name, path, body) in [
        (&app, "hello", "/up.txt", "from main.py"),
        (&site, "pages", "/", "<h1>home</h1>"),
    ] {
        let out = sandbox
            .run(&["deploy", &dir.display().to_string()])
            .expect(0);
        assert!(
            out.all().contains("no optimus.toml: detected"),
            "{}",
            out.all()
        );
        let port = port_of(&sandbox.ready_replicas(name, 1)[0]);
        assert_eq!(http_get(port, path).unwrap(), (200, body.to_owned()));
    }
    let pages = port_of(&sandbox.ready_replicas("pages", 1)[0]);
    assert_eq!(http_get(pages, "/.env").unwrap().0, 404);
    // The node reports its toolchains shortly after it starts.
    let python = wait_for("the node's toolchains", || {
        let nodes = sandbox.run(&["nodes", "--json"]).expect(0).json();
        nodes["items"][0]["attributes"]["toolchain.python"]
            .as_str()
            .map(str::to_owned)
    });
    assert!(python.starts_with("3."), "{python}");
}

#[test]
fn replica_waits_for_a_volume_whose_directory_has_disappeared() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "project = 'shop'\n[service.files]\nrun = 'sleep 1000'\nvolumes = ['data']\n";
    let dir = sandbox.project("shop", &[("optimus.toml", file)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    sandbox.run(&["stop", "files"]).expect(0);
    let volume = sandbox.path("dev/agent/volumes/shop/dev/data");
    fs::rename(&volume, sandbox.path("unmounted")).unwrap();
    sandbox.run(&["restart", "files", "--no-wait"]).expect(0);
    wait_for("the diagnosis of the missing directory", || {
        let diagnosis = sandbox.run(&["diagnose", "files"]).all();
        diagnosis.contains("mount its disk").then_some(())
    });
    assert!(!volume.exists());
    fs::rename(sandbox.path("unmounted"), &volume).unwrap();
    sandbox.ready_replicas("files", 1);
}

#[test]
fn job_run_receives_its_params_and_payload_and_a_daemon_runs() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let jobs = r#"project = "jobs"
[job.invoice]
run = ["sh", "-c", "echo for $OPTIMUS_PARAM_CUSTOMER: $(cat $OPTIMUS_PAYLOAD_FILE)"]
runs = { params = ["CUSTOMER"], payload = "required" }
[daemon.logger]
run = "sleep 1000"
"#;
    let dir = sandbox.project(
        "jobs",
        &[("optimus.toml", jobs), ("order.txt", "eleven hammers")],
    );
    sandbox
        .run(&["deploy", &dir.display().to_string()])
        .expect(0);
    assert_eq!(sandbox.ready_replicas("logger", 1)[0]["desired_run"], true);
    let payload = dir.join("order.txt").display().to_string();
    sandbox
        .run(&["run", "invoice", "-p", "CUSTOMER=7", "--payload", &payload])
        .expect(0);
    wait_for("what the run printed", || {
        sandbox
            .run(&["logs", "invoice"])
            .stdout
            .contains("for 7: eleven hammers")
            .then_some(())
    });
}

#[test]
fn a_memory_hog_is_shown_as_out_of_memory_with_limit_and_peak() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let example = repo_root()
        .join("examples/memory-hog")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example, "--no-wait"]).expect(0);
    let replica = wait_for("an out-of-memory end", || {
        let items = sandbox.replicas("memory-hog");
        items
            .into_iter()
            .find(|c| c["last_exit"]["oom"].is_object())
    });
    let oom = &replica["last_exit"]["oom"];
    assert_eq!(oom["limit"], 64 << 20);
    let peak = oom["peak"].as_u64().unwrap();
    assert!(peak <= 64 << 20 && peak > 60 << 20, "peak {peak}");
    let explain = sandbox.run(&["explain", "memory-hog-0"]).expect(0).all();
    assert!(
        explain.contains("out of memory") && explain.contains("64 MiB"),
        "{explain}"
    );
    let events = sandbox.run(&["events"]).expect(0).stdout;
    assert!(
        events.contains("replica_exited")
            && events.contains("out of memory: killed at its limit of 64 MiB"),
        "{events}"
    );
}

#[test]
fn cpu_limit_throttles_a_replica_to_half_a_core() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let example = repo_root()
        .join("examples/cpu-burner")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example]).expect(0);
    let replica = &sandbox.ready_replicas("cpu-burner", 1)[0];
    let group = Cgroup::of(pid_of(replica));
    group.maximize_cpu_weight();
    let at = Instant::now();
    let before = group.cpu_time();
    std::thread::sleep(Duration::from_secs(10)); // the measurement interval, not a wait for a condition
    let cores = (group.cpu_time() - before).div_duration_f64(at.elapsed());
    // A busy machine may give the replica less.
    assert!(
        (0.25..=0.55).contains(&cores),
        "used {cores:.3} cores, limit 0.5"
    );
}

#[test]
fn top_shows_replica_and_node_usage() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let example = repo_root()
        .join("examples/cpu-burner")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example]).expect(0);
    Cgroup::of(pid_of(&sandbox.ready_replicas("cpu-burner", 1)[0])).maximize_cpu_weight();
    let row = wait_for("the burner's use of CPU", || {
        let top = sandbox.run(&["top", "--json"]).expect(0).json();
        let row = top["items"].as_array()?.first()?.clone();
        (row["cpu"].as_f64()? > 0.3).then_some(row)
    });
    assert_eq!(row["cpu_limit"].as_f64(), Some(0.5), "{row}");
    assert!(
        row["allocation"]["name"]
            .as_str()
            .unwrap()
            .starts_with("cpu-burner-"),
        "{row}"
    );
    assert!(
        row["memory"].as_u64().unwrap() > 0 && row["pids"].as_u64().unwrap() > 0,
        "{row}"
    );
    let table = sandbox.run(&["top"]).expect(0).stdout;
    assert!(
        table.contains("REPLICA") && table.contains("burner-0"),
        "{table}"
    );
    let hosts = sandbox.run(&["top", "--nodes", "--json"]).expect(0).json();
    assert!(
        hosts["items"][0]["memory"].as_u64().unwrap() > 1 << 20,
        "{hosts}"
    );
}

#[test]
fn the_server_and_the_agent_may_be_killed_and_nothing_is_lost() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    let agent = sandbox.agent();
    let example = repo_root()
        .join("examples/python-web")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example]).expect(0);
    let before: Vec<i32> = sandbox
        .ready_replicas("web", 3)
        .iter()
        .map(pid_of)
        .collect();

    // Acknowledged writes survive the kill.
    let revision = sandbox
        .run(&["scale", "web", "2", "--json", "--no-wait"])
        .expect(0)
        .json()["index"]
        .as_u64()
        .unwrap();
    sandbox.process(server).kill();
    assert!(
        before.iter().filter(|&&pid| alive(pid)).count() >= 2,
        "replicas must survive a server kill"
    );
    let down = sandbox.run(&["status"]);
    assert_eq!(down.code, 8, "{}", down.all());
    sandbox.server();
    let status = sandbox.run(&["status", "--json"]).expect(0).json();
    assert!(status["status"]["index"].as_u64().unwrap() >= revision);
    let after = sandbox.ready_replicas("web", 2);
    assert_eq!(after.iter().map(pid_of).collect::<Vec<_>>(), before[..2]);

    // While the agent is down, one replica dies. The restarted agent adopts the other unchanged.
    sandbox.process(agent).kill();
    assert!(before[..2].iter().all(|&pid| alive(pid)));
    kill(before[1]);
    wait_for("the killed copy to be gone", || {
        (!alive(before[1])).then_some(())
    });
    sandbox.agent();
    let found = wait_for("one old and one new copy", || {
        let items = sandbox.replicas("web");
        let ready = items.iter().filter(|c| c["ready"] == true).count() == 2;
        (ready && pid_of(&items[0]) == before[0] && pid_of(&items[1]) != before[1]).then_some(items)
    });
    assert_eq!(found[0]["restarts"], 0);
    assert_eq!(
        found[1]["last_exit"]["signal"], 9,
        "an exit while the agent was down must be recorded: {}",
        found[1]
    );
    sandbox.run(&["rm", "web", "--yes"]).expect(0);
    wait_for("the copies to end", || {
        sandbox.run(&["ps", "--json"]).json()["items"]
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(())
    });
}

/// Simulates an agent upgrade and its rollback, with two different pairs of agent and runner binaries.
#[test]
fn replicas_survive_an_agent_upgrade_and_rollback() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let old = sandbox.agent();
    let file = "name = \"count\"\nreplicas = 2\nmemory = \"32M\"\nrun = 'n=0; while :; do n=$((n+1)); echo $n; sleep 0.05; done'\n";
    let dir = sandbox
        .project("count", &[("optimus.toml", file)])
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir]).expect(0);
    let before: Vec<i32> = sandbox
        .ready_replicas("count", 2)
        .iter()
        .map(pid_of)
        .collect();
    let other = sandbox.path("other-binaries");
    fs::create_dir(&other).unwrap();
    for name in ["optimus", "optimus-runner"] {
        fs::copy(bin_dir().join(name), other.join(name)).unwrap();
        // Appending bytes changes the file but not its behaviour.
        fs::File::options()
            .append(true)
            .open(other.join(name))
            .unwrap()
            .write_all(b"of another release")
            .unwrap();
    }

    // Stop the agent gracefully, as an upgrade does. New replicas use the new runner, and running ones are untouched.
    sandbox.process(old).signal(libc::SIGTERM);
    assert_eq!(
        sandbox.process(old).wait(),
        Some(0),
        "{}",
        sandbox.process(old).output()
    );
    let new = sandbox.restart_agent_with_bin(&other);
    kill(before[1]);
    let mixed = wait_for("the killed copy to be back", || {
        let pids: Vec<i32> = sandbox
            .replicas("count")
            .iter()
            .filter(|c| c["ready"] == true && c["pid"].is_number())
            .map(pid_of)
            .collect();
        (pids.len() == 2 && !pids.contains(&before[1])).then_some(pids)
    });
    assert_eq!(mixed[0], before[0]);
    let runner = |pid: i32| fs::read_link(format!("/proc/{}/exe", parent_of(pid))).unwrap();
    let runner_of = |bin: &Path| bin.join("optimus-runner").canonicalize().unwrap();
    assert_eq!(
        [runner(mixed[0]), runner(mixed[1])],
        [runner_of(&bin_dir()), runner_of(&other)]
    );

    // Roll back with a kill. Each agent thus has to adopt a runner of the other version.
    sandbox.process(new).kill();
    sandbox.restart_agent();
    wait_for("the node to be heard again", || {
        let items = sandbox.replicas("count");
        let exec_works = sandbox.run(&["exec", "count-1", "--", "true"]).code == 0;
        (exec_works && items.iter().map(pid_of).collect::<Vec<_>>() == mixed).then_some(())
    });
    let out = sandbox
        .run(&["logs", "count-0", "--tail", "all"])
        .expect(0)
        .stdout;
    let numbers: Vec<u64> = out
        .lines()
        .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
        .collect();
    assert!(
        numbers.len() > 10
            && numbers
                .iter()
                .zip(1..)
                .all(|(found, wanted)| *found == wanted),
        "{out}"
    );
    sandbox.run(&["rm", "count", "--yes"]).expect(0);
    wait_for("both to end", || {
        mixed.iter().all(|&pid| !alive(pid)).then_some(())
    });
}

#[test]
fn agent_that_lost_its_ledger_readopts_running_replicas() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let agent = sandbox.agent();
    let example = repo_root()
        .join("examples/python-web")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example]).expect(0);
    let before: Vec<i32> = sandbox
        .ready_replicas("web", 3)
        .iter()
        .map(pid_of)
        .collect();
    sandbox.process(agent).kill();
    for file in ["ledger.redb", "ledger.key"] {
        fs::remove_file(sandbox.path("agent").join(file)).unwrap();
    }
    sandbox.agent();
    // Only an agent that has adopted the replicas can stop the right one and start another.
    sandbox.run(&["scale", "web", "2"]).expect(0);
    wait_for("the third copy to end", || {
        (!alive(before[2])).then_some(())
    });
    sandbox.run(&["scale", "web", "3"]).expect(0);
    let after: Vec<i32> = sandbox
        .ready_replicas("web", 3)
        .iter()
        .map(pid_of)
        .collect();
    assert_eq!(after[..2], before[..2]);
    assert!(!before.contains(&after[2]));
    sandbox.run(&["rm", "web", "--yes"]).expect(0);
    wait_for("the copies to end", || {
        sandbox.run(&["ps", "--json"]).json()["items"]
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(())
    });
}

#[test]
fn killed_replica_is_restarted() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let example = repo_root()
        .join("examples/python-web")
        .display()
        .to_string();
    sandbox.run(&["deploy", &example]).expect(0);
    let victim = pid_of(&sandbox.ready_replicas("web", 3)[1]);
    kill(victim);
    let replica = wait_for("the copy to be back", || {
        sandbox.replicas("web").into_iter().find(|c| {
            c["name"] == "web-1" && c["ready"] == true && c["pid"] != victim && c["pid"].is_number()
        })
    });
    assert_eq!(replica["restarts"], 1);
    assert_eq!(replica["last_exit"]["signal"], 9);
    assert!(
        sandbox
            .run(&["events"])
            .expect(0)
            .stdout
            .contains("SIGKILL")
    );
}

/// Each failure mode gives one clear reason in `deploy`, `status`, `explain` and the API.
#[test]
fn failures_report_their_reason() {
    // On a busy machine, the report of an exit can take longer than the shortened check.
    let mut sandbox = Sandbox::with_full_startup_check();
    sandbox.dev(&[]);
    let taken = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    // Only a replica that never becomes ready uses the whole deadline. It is long enough for the fault to show on a
    // busy machine.
    let rest =
        "restart = { delay = \"100ms\", delay_max = \"100ms\" }\n[update]\ndeadline = \"15s\"\n";
    let silent = "import time\nprint('up', flush=True)\ntime.sleep(600)\n";
    let cases = [
        (
            "missing-binary",
            "run = \"no-such-program --flag\"".to_owned(),
            "OPT-2101",
            "no-such-program",
        ),
        (
            "gone-dir",
            format!(
                "run = \"sleep 600\"\ndir = \"{}/nowhere\"",
                sandbox.dir.path().display()
            ),
            "OPT-2103",
            "nowhere",
        ),
        (
            "port-taken",
            format!("run = \"python3 app.py\"\nport = {port}"),
            "OPT-2105",
            "port",
        ),
        (
            "never-ready",
            "run = \"python3 app.py\"\nport = \"auto\"\nhealth = \"/healthz\"".to_owned(),
            "OPT-2201",
            "/healthz",
        ),
        (
            "exits",
            "run = \"false\"".to_owned(),
            "OPT-2301",
            "status 1",
        ),
    ];
    for (name, body, code, detail) in cases {
        let text = format!("name = \"{name}\"\n{body}\n{rest}");
        let dir = sandbox.project(name, &[("optimus.toml", &text), ("app.py", silent)]);
        let out = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(6);
        assert!(
            out.stderr.contains(code) && out.stderr.contains(detail),
            "{name}: deploy\n{}",
            out.all()
        );
        // The reason is also shown between restarts. Poll, because it is absent during the moment the replica runs.
        let replica = format!("{name}-0");
        for (args, expected) in [
            (vec!["status"], [name, code]),
            (vec!["explain", replica.as_str()], [code, detail]),
            (vec!["ps", "--json"], [name, detail]),
        ] {
            wait_for(&format!("{expected:?} in the answer of {args:?}"), || {
                let out = sandbox.run(&args).expect(0).all();
                expected
                    .iter()
                    .all(|detail| out.contains(detail))
                    .then_some(())
            });
        }
        sandbox.run(&["rm", name, "--yes"]).expect(0);
    }
    drop(taken);
}

#[test]
fn broken_update_is_rolled_back() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let app = fs::read_to_string(repo_root().join("examples/python-web/app.py")).unwrap();
    let working = "name = \"web\"\nrun = \"python3 app.py\"\nreplicas = 2\nport = \"auto\"\nhealth = \"/healthz\"\n";
    let dir = sandbox.project("web", &[("optimus.toml", working), ("app.py", &app)]);
    let dir = dir.to_str().unwrap().to_owned();
    sandbox.run(&["deploy", &dir]).expect(0);
    let before: Vec<i32> = sandbox
        .ready_replicas("web", 2)
        .iter()
        .map(pid_of)
        .collect();

    let redeploy = sandbox.run(&["deploy", &dir]).expect(0);
    assert!(
        redeploy.all().contains("already up to date"),
        "{}",
        redeploy.all()
    );

    let broken = working.replace("python3 app.py", "python3 nothing-here.py")
        + "[update]\ndeadline = \"15s\"\n";
    fs::write(format!("{dir}/optimus.toml"), broken).unwrap();
    let out = sandbox.run(&["deploy", &dir]).expect(6);
    assert!(
        out.stderr.contains("nothing-here.py"),
        "the error must include the last log lines:\n{}",
        out.stderr
    );
    let after = sandbox.ready_replicas("web", 2);
    assert_eq!(
        after.iter().map(pid_of).collect::<Vec<_>>(),
        before,
        "the old replicas must keep running throughout"
    );
}

#[test]
fn full_log_disk_is_reported_and_the_replica_keeps_running() {
    let mut sandbox = Sandbox::new();
    let data = sandbox.path("dev");
    fs::create_dir_all(data.join("agent")).unwrap();
    let mount = SmallDisk::mount(&data.join("agent"), "24m");
    sandbox.dev(&[]);
    let chatty =
        "import sys,time\nline='x'*1000\nwhile True:\n    print(line)\n    time.sleep(0.0002)\n";
    let dir = sandbox.project(
        "chatty",
        &[
            (
                "optimus.toml",
                "name = \"chatty\"\nrun = \"python3 app.py\"\nlogs = { size = \"200M\" }\n",
            ),
            ("app.py", chatty),
        ],
    );
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    fs::write(data.join("agent/ballast"), vec![0u8; 18 << 20]).ok();
    let copy = wait_for("the full disk to be told", || {
        sandbox
            .replicas("chatty")
            .into_iter()
            .find(|c| c["reason"].to_string().contains("OPT-2108"))
    });
    assert_eq!(
        copy["phase"], "running",
        "the replica must keep running: {copy}"
    );
    let explain = sandbox.run(&["explain", "chatty-0"]).expect(0).all();
    assert!(explain.contains("OPT-2108"), "{explain}");
    assert!(
        sandbox
            .run(&["status"])
            .expect(0)
            .all()
            .contains("OPT-2108")
    );
    fs::remove_file(data.join("agent/ballast")).ok();
    sandbox.run(&["rm", "chatty", "--yes"]).expect(0);
    wait_for("the copy to end", || (!alive(pid_of(&copy))).then_some(()));
    drop(sandbox);
    drop(mount);
}

#[test]
fn rootless_mode_runs_workloads_and_reports_unenforced_limits() {
    let mut sandbox = Sandbox::new();
    let app = sandbox.path("app");
    fs::create_dir_all(&app).unwrap();
    for file in ["app.py", "optimus.toml"] {
        fs::copy(
            repo_root().join("examples/python-web").join(file),
            app.join(file),
        )
        .unwrap();
    }
    let dev = sandbox.rootless_dev(&[app.to_str().unwrap()]);
    let items = sandbox.ready_replicas("web", 3);
    assert_eq!(http_get(port_of(&items[0]), "/").unwrap().0, 200);
    assert!(
        !items[0]["unenforced"].as_array().unwrap().is_empty(),
        "{}",
        items[0]
    );
    wait_for("dev to say what is not enforced", || {
        sandbox
            .process(dev)
            .output()
            .contains("not enforced")
            .then_some(())
    });
    sandbox.process(dev).signal(libc::SIGINT);
    assert_eq!(sandbox.process(dev).wait(), Some(0));
    assert!(items.iter().all(|c| !alive(pid_of(c))));
}

// ---- kernel helpers ----

fn kill(pid: i32) {
    // SAFETY: plain kill(2) on a replica that this test started.
    assert_eq!(unsafe { libc::kill(pid, libc::SIGKILL) }, 0);
}

/// A tmpfs of a fixed size.
pub(crate) struct SmallDisk(std::path::PathBuf);
impl SmallDisk {
    pub(crate) fn mount(at: &std::path::Path, size: &str) -> Self {
        let done = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "optimus-test"])
            .arg(at)
            .status()
            .unwrap();
        assert!(done.success(), "mounting a tmpfs needs root");
        SmallDisk(at.to_owned())
    }
}
impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg("-l")
            .arg(&self.0)
            .status();
    }
}
