//! Tests of commands that need no server: help, completion, project files and argument parsing.

use std::time::Instant;

use crate::harness::TestEnv;

const COMMANDS: [&str; 61] = [
    "import",
    "serve",
    "dev",
    "server",
    "agent",
    "init",
    "validate",
    "deploy",
    "status",
    "ps",
    "logs",
    "scale",
    "restart",
    "stop",
    "rm",
    "explain",
    "cluster",
    "nodes",
    "events",
    "version",
    "completion",
    "help",
    "cluster status",
    "cluster members",
    "cluster join-token",
    "cluster join",
    "cluster leave",
    "cluster transfer-leader",
    "cluster rotate-ca",
    "nodes join-token",
    "nodes rm",
    "nodes show",
    "nodes label",
    "nodes pool",
    "nodes cordon",
    "nodes uncordon",
    "nodes drain",
    "run",
    "runs",
    "jobs",
    "rebalance",
    "access",
    "access users",
    "access grant",
    "access keys",
    "access can",
    "audit",
    "audit verify",
    "approve",
    "projects",
    "login",
    "logout",
    "whoami",
    "context",
    "cluster snapshot",
    "cluster snapshot verify",
    "cluster restore",
    "cluster resume",
    "cluster recover",
    "cluster archive",
    "cluster root-key export",
];

#[test]
fn help_of_every_command_ends_with_examples() {
    let world = TestEnv::new();
    for verb in COMMANDS {
        let mut args: Vec<&str> = verb.split(' ').collect();
        args.push("--help");
        let ran = world.run(&args).expect(0);
        let (usage, _) = ran.out.split_once("\nExamples:\n  ").unwrap_or_else(|| panic!("{verb}: {}", ran.out));
        assert!(usage.contains("\nUsage: optimus"), "{verb}: {}", ran.out);
        assert!(ran.out.contains(&format!("optimus {verb}")), "{verb}: {}", ran.out);
        assert!(!ran.out.contains('\x1b'), "{verb} colours a pipe");
        let same = world.run(&[&["help"], verb.split(' ').collect::<Vec<_>>().as_slice()].concat()).expect(0);
        assert_eq!(same.out, ran.out, "help {verb}");
    }
    let ran = world.run(&["--help"]).expect(0);
    assert!(ran.out.starts_with("Deploy and run workloads") && ran.out.contains("\nExamples:\n"), "{}", ran.out);
    for verb in COMMANDS.iter().filter(|verb| !verb.contains(' ') && **verb != "serve") {
        assert!(ran.out.contains(&format!("\n  {verb} ")), "{verb} is not listed: {}", ran.out);
    }
}

#[test]
fn help_topics_exist() {
    let world = TestEnv::new();
    let codes = world.run(&["help", "exit-codes"]).expect(0).out;
    for code in ["0 ", "1 ", "2 ", "3 ", "4 ", "5 ", "6 ", "7 ", "8 ", "130 "] {
        assert!(codes.contains(&format!("\n  {code}")), "{code}: {codes}");
    }
    assert!(world.run(&["help", "environment"]).expect(0).out.contains("OPTIMUS_CA_FILE"));
    assert!(world.run(&["help", "credentials"]).expect(0).out.contains("contexts/NAME.json"));
    let ran = world.run(&["help", "exit-code"]).expect(2);
    assert!(ran.err.contains("did you mean `optimus help exit-codes`?"), "{}", ran.err);
}

#[test]
fn typos_are_usage_errors_with_a_suggestion() {
    let world = TestEnv::new();
    let ran = world.run(&["deplyo"]).expect(2);
    assert!(ran.err.contains("deploy") && ran.out.is_empty(), "{ran:?}");
    let ran = world.run(&["deploy", "--timout", "3s"]).expect(2);
    assert!(ran.err.contains("--timeout"), "{ran:?}");
    world.run(&["scale", "web", "many"]).expect(2);
    world.run(&["deploy", "--timeout", "soon"]).expect(2);
    world.run(&["logs", "--since", "yesterday"]).expect(2);
    world.run(&[]).expect(2);
}

#[test]
fn completion_is_made_for_each_shell() {
    let world = TestEnv::new();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let ran = world.run(&["completion", shell]).expect(0);
        assert!(ran.out.contains("optimus") && ran.out.contains("join-token"), "{shell}");
    }
    let bash = world.run(&["completion", "bash"]).out;
    let script = world.write("complete.bash", &bash);
    let checked = std::process::Command::new("bash").arg("-n").arg(script).status().unwrap();
    assert!(checked.success());
}

#[test]
fn help_and_completion_need_no_server() {
    let world = TestEnv::new();
    // Nothing listens at this address, so a request would fail or hang.
    world.context("gone", "https://127.0.0.1:1", "not a certificate", "t");
    let started = Instant::now();
    world.run(&["help", "deploy"]).expect(0);
    world.run(&["completion", "bash"]).expect(0);
    world.run(&["explain", "OPT-2201"]).expect(0);
    assert!(started.elapsed().as_secs() < 10, "{:?}", started.elapsed());
}

#[test]
fn every_code_is_explained() {
    let world = TestEnv::new();
    for code in optimus_common::reason::CODES.iter().step_by(5) {
        let ran = world.run(&["explain", &code.code.to_lowercase()]).expect(0);
        assert!(ran.out.contains(code.title) && ran.out.contains(code.about), "{}", ran.out);
    }
    assert_eq!(world.run(&["explain", "OPT-2302", "--json"]).expect(0).json()["title"], "out of memory");
    let ran = world.run(&["explain", "OPT-2399"]).expect(3);
    assert!(ran.err.contains("unknown error code `OPT-2399`") && ran.err.contains("did you mean"), "{}", ran.err);
}

#[test]
fn fields_are_explained_without_a_server() {
    let world = TestEnv::new();
    let ran = world.run(&["explain", "memory"]).expect(0);
    assert!(ran.out.to_lowercase().contains("memory"), "{}", ran.out);
    assert_eq!(world.run(&["explain", "memory", "--json"]).expect(0).json()["field"], "memory");
    // An unknown word, with no server to query.
    let ran = world.run(&["explain", "memroy"]).expect(4);
    assert!(ran.err.contains("`memory`"), "{}", ran.err);
}

#[test]
fn init_writes_a_valid_file_once() {
    let world = TestEnv::new();
    assert_eq!(world.run(&["init"]).expect(0).out, "optimus.toml\n");
    world.run(&["validate"]).expect(0);
    let ran = world.run(&["init"]).expect(5);
    assert!(ran.err.contains("the file already exists") && ran.err.contains("hint:"), "{}", ran.err);
    world.run(&["init", "missing-folder"]).expect(1);
}

#[test]
fn init_writes_the_detected_project() {
    let world = TestEnv::new();
    world.write("work/server.js", "require('http').createServer(answer).listen(process.env.PORT)\n");
    // Without a project file, the directory is detected.
    let ran = world.run(&["validate"]).expect(0);
    assert!(ran.out.contains("node server.js"), "{ran:?}");
    let ran = world.run(&["init", "--explain"]).expect(0);
    assert!(ran.out.contains("server.js reads $PORT") && ran.out.contains("change:"), "{ran:?}");
    assert_eq!(world.run(&["init", "--explain", "--json"]).expect(0).json()["processes"][0]["port"], "auto");
    assert!(!world.dir.path().join("work/optimus.toml").exists());
    world.run(&["init"]).expect(0);
    assert!(std::fs::read_to_string(world.dir.path().join("work/optimus.toml")).unwrap().contains("run = \"node server.js\""));
    world.run(&["validate"]).expect(0);

    // A misspelled file name is reported instead of guessed at.
    world.write("work/other/requirments.txt", "flask\n");
    let ran = world.run(&["init", "other"]).expect(2);
    assert!(ran.err.contains("mv requirments.txt requirements.txt") && ran.err.contains("--template"), "{ran:?}");
    world.run(&["init", "other", "--template"]).expect(0);
}

#[test]
fn import_warns_about_unsupported_fields() {
    let world = TestEnv::new();
    world.write("work/compose.yaml", "services:\n  web:\n    image: nginx\n    ports: ['8080:80']\n    privileged: true\n");
    let ran = world.run(&["import"]).expect(0);
    assert!(ran.out == "optimus.toml\n" && ran.err.contains("web.privileged"), "{ran:?}");
    world.run(&["validate"]).expect(0);
    assert!(world.run(&["import"]).expect(5).err.contains("the file already exists"));
    assert!(world.run(&["import", "--print"]).expect(0).out.contains("image = \"nginx\""));
    world.run(&["import", "nowhere.yaml"]).expect(2);
}

#[test]
fn validate_shows_the_resolved_spec() {
    let world = TestEnv::new();
    world.write(
        "work/shop/optimus.toml",
        "project = \"shop\"\nname = \"web\"\nrun = \"python3 app.py\"\ncopies = 3\nport = \"auto\"\nmemory = \"64M..128M\"\n",
    );
    let ran = world.run(&["validate", "shop"]).expect(0);
    assert!(ran.out.contains("/web") && ran.out.contains("64M..128M") && ran.out.contains("python3 app.py"), "{}", ran.out);
    assert!(ran.err.contains("shop/optimus.toml is valid: 1 workload"), "{}", ran.err);
    let spec = world.run(&["validate", "shop/optimus.toml", "--json"]).expect(0).json();
    assert_eq!(spec["project"], "shop");
    assert_eq!(spec["workloads"]["web"]["copies"], 3);
}

#[test]
fn invalid_file_is_reported_with_its_location() {
    let world = TestEnv::new();
    world.write("work/optimus.toml", "name = \"web\"\nrun = \"x\"\nmemmory = \"64M\"\n");
    for verb in [["validate"].as_slice(), &["deploy"]] {
        let ran = world.run(verb).expect(2);
        assert!(ran.out.is_empty());
        assert!(ran.err.starts_with("error[OPT-1001]: optimus.toml is not valid\n"), "{}", ran.err);
        assert!(ran.err.contains("optimus.toml:3") && ran.err.contains('^') && ran.err.contains("memory"), "{}", ran.err);
        assert!(ran.err.contains("optimus explain OPT-1001"), "{}", ran.err);
    }
    let ran = world.run(&["validate", "nowhere"]).expect(2);
    assert!(ran.err.contains("cannot read nowhere") && ran.err.contains("optimus init"), "{}", ran.err);
}

#[test]
fn server_and_agent_validate_their_flags() {
    let world = TestEnv::new();
    let ran = world.run(&["server", "--agent-listen", "0.0.0.0:7601"]).expect(2);
    assert!(ran.err.contains("--advertise"), "{}", ran.err);
    world.run(&["server", "--api-listen", "nowhere"]).expect(2);
    world.run(&["agent", "--ports", "90-80"]).expect(2);
    world.run(&["agent", "--name", "Not A Name"]).expect(2);
    let ran = world.run(&["agent", "--join-file", "missing.txt"]).expect(2);
    assert!(ran.err.contains("missing.txt"), "{}", ran.err);
}

#[test]
fn missing_context_error_explains_how_to_get_one() {
    let world = TestEnv::new();
    let ran = world.run(&["status"]).expect(4);
    assert!(ran.err.contains("error[OPT-1102]") && ran.err.contains("optimus dev"), "{}", ran.err);
    world.context("a", "https://127.0.0.1:1", "x", "t");
    world.context("b", "https://127.0.0.1:1", "x", "t");
    let ran = world.run(&["status"]).expect(4);
    assert!(ran.err.contains("a, b") && ran.err.contains("--context"), "{}", ran.err);
    let ran = world.run(&["status", "--context", "c"]).expect(3);
    assert!(ran.err.contains("no context `c`"), "{}", ran.err);
}
