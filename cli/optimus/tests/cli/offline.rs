//! Tests of commands that need no server: help, completion, project files and argument parsing.

use std::time::Instant;

use crate::harness::TestEnv;

#[cfg(feature = "host")]
const COMMANDS: [&str; 73] = [
    "setup",
    "doctor",
    "healthcheck",
    "teardown",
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
    "errors",
    "requests",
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
    "nodes impact",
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
    "repo",
    "repo connect",
    "pipelines",
    "pipelines follow",
    "pipelines approve",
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

#[cfg(feature = "host")]
#[test]
fn help_of_every_command_ends_with_examples() {
    let cli = TestEnv::new();
    for verb in COMMANDS {
        let mut args: Vec<&str> = verb.split(' ').collect();
        args.push("--help");
        let output = cli.run(&args).expect(0);
        let (usage, _) = output
            .out
            .split_once("\nExamples:\n  ")
            .unwrap_or_else(|| panic!("{verb}: {}", output.out));
        assert!(usage.contains("\nUsage: optimus"), "{verb}: {}", output.out);
        assert!(
            output.out.contains(&format!("optimus {verb}")),
            "{verb}: {}",
            output.out
        );
        assert!(
            !output.out.contains('\x1b'),
            "{verb} must not print colours to a pipe"
        );
        let same = cli
            .run(&[&["help"], verb.split(' ').collect::<Vec<_>>().as_slice()].concat())
            .expect(0);
        assert_eq!(same.out, output.out, "help {verb}");
    }
    let output = cli.run(&["--help-all"]).expect(0);
    assert!(
        output.out.starts_with("Deploy and run workloads") && output.out.contains("\nExamples:\n"),
        "{}",
        output.out
    );
    for verb in COMMANDS
        .iter()
        .filter(|verb| !verb.contains(' ') && **verb != "serve")
    {
        assert!(
            output.out.contains(&format!("\n  {verb} ")),
            "{verb} is not listed: {}",
            output.out
        );
    }
}

#[test]
fn help_topics_exist() {
    let cli = TestEnv::new();
    let codes = cli.run(&["help", "exit-codes"]).expect(0).out;
    for code in ["0 ", "1 ", "2 ", "3 ", "4 ", "5 ", "6 ", "7 ", "8 ", "130 "] {
        assert!(codes.contains(&format!("\n  {code}")), "{code}: {codes}");
    }
    assert!(
        cli.run(&["help", "environment"])
            .expect(0)
            .out
            .contains("OPTIMUS_CA_FILE")
    );
    assert!(
        cli.run(&["help", "credentials"])
            .expect(0)
            .out
            .contains("contexts/NAME.json")
    );
    let output = cli.run(&["help", "exit-code"]).expect(2);
    assert!(
        output
            .err
            .contains("did you mean `optimus help exit-codes`?"),
        "{}",
        output.err
    );
}

#[test]
fn typos_are_usage_errors_with_a_suggestion() {
    let cli = TestEnv::new();
    let ran = cli.run(&["deplyo"]).expect(2);
    assert!(ran.err.contains("deploy") && ran.out.is_empty(), "{ran:?}");
    let ran = cli.run(&["deploy", "--timout", "3s"]).expect(2);
    assert!(ran.err.contains("--timeout"), "{ran:?}");
    cli.run(&["scale", "web", "many"]).expect(2);
    cli.run(&["deploy", "--timeout", "soon"]).expect(2);
    cli.run(&["logs", "--since", "recently"]).expect(2);
    cli.run(&[]).expect(2);
}

#[test]
fn completion_is_made_for_each_shell() {
    let cli = TestEnv::new();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = cli.run(&["completion", shell]).expect(0);
        assert!(
            output.out.contains("optimus") && output.out.contains("join-token"),
            "{shell}"
        );
    }
    let bash = cli.run(&["completion", "bash"]).out;
    let script = cli.write("complete.bash", &bash);
    let checked = std::process::Command::new("bash")
        .arg("-n")
        .arg(script)
        .status()
        .unwrap();
    assert!(checked.success());
}

#[test]
fn help_and_completion_need_no_server() {
    let cli = TestEnv::new();
    // Nothing listens at this address, so a request would fail or hang.
    cli.context("gone", "https://127.0.0.1:1", "not a certificate", "t");
    let started = Instant::now();
    cli.run(&["help", "deploy"]).expect(0);
    cli.run(&["completion", "bash"]).expect(0);
    cli.run(&["explain", "OPT-2201"]).expect(0);
    assert!(started.elapsed().as_secs() < 10, "{:?}", started.elapsed());
}

#[test]
fn every_code_is_explained() {
    let cli = TestEnv::new();
    for code in optimus_common::reason::CODES.iter().step_by(5) {
        let output = cli.run(&["explain", &code.code.to_lowercase()]).expect(0);
        assert!(
            output.out.contains(code.title) && output.out.contains(code.about),
            "{}",
            output.out
        );
    }
    assert_eq!(
        cli.run(&["explain", "OPT-2302", "--json"]).expect(0).json()["title"],
        "out of memory"
    );
    let output = cli.run(&["explain", "OPT-2399"]).expect(3);
    assert!(
        output.err.contains("unknown error code `OPT-2399`") && output.err.contains("did you mean"),
        "{}",
        output.err
    );
}

#[test]
fn fields_are_explained_without_a_server() {
    let cli = TestEnv::new();
    let output = cli.run(&["explain", "memory"]).expect(0);
    assert!(
        output.out.to_lowercase().contains("memory"),
        "{}",
        output.out
    );
    assert_eq!(
        cli.run(&["explain", "memory", "--json"]).expect(0).json()["field"],
        "memory"
    );
    // An unknown word, with no server to query.
    let output = cli.run(&["explain", "memroy"]).expect(4);
    assert!(output.err.contains("`memory`"), "{}", output.err);
}

#[test]
fn init_writes_a_valid_file_once() {
    let cli = TestEnv::new();
    assert_eq!(cli.run(&["init"]).expect(0).out, "optimus.toml\n");
    cli.run(&["validate"]).expect(0);
    let output = cli.run(&["init"]).expect(5);
    assert!(
        output.err.contains("the file already exists") && output.err.contains("hint:"),
        "{}",
        output.err
    );
    cli.run(&["init", "missing-folder"]).expect(1);
}

#[test]
fn job_can_be_appended_to_the_file_that_init_writes_from_app_json() {
    let cli = TestEnv::new();
    cli.write("work/Procfile", "web: ./serve\nworker: ./work\n");
    cli.write("work/app.json", r#"{"addons": ["heroku-postgresql",]}"#);
    assert!(
        cli.run(&["import"])
            .expect(2)
            .err
            .contains("not valid JSON")
    );
    cli.write("work/app.json", r#"{"addons": ["heroku-postgresql"]}"#);
    cli.run(&["init"]).expect(0);
    let text = std::fs::read_to_string(cli.dir.path().join("work/optimus.toml")).unwrap();
    cli.write(
        "work/optimus.toml",
        &format!("{text}[job.mail]\nextends = 'web'\nrun = './mail'\n"),
    );
    let table = cli.run(&["validate"]).expect(0).out;
    assert!(
        table.contains("./mail") && table.contains("PostgreSQL 17"),
        "{table}"
    );
}

#[test]
fn compose_file_for_development_gets_a_warning_unless_it_is_chosen() {
    let cli = TestEnv::new();
    cli.write("work/api/Dockerfile", "FROM busybox\n");
    cli.write("work/compose.yaml", "services: { api: { build: ./api } }\n");
    let is_reported = |args: &[&str]| cli.run(args).err.contains("meant for development");
    assert!(!is_reported(&["deploy"]));
    for setting in ["volumes: ['./api:/app']", "command: fastapi run --reload"] {
        let text = format!("services: {{ api: {{ {setting} }} }}\n");
        cli.write("work/compose.override.yaml", &text);
        assert!(is_reported(&["deploy"]), "{setting}");
        assert!(!is_reported(&["deploy", "--compose"]), "{setting}");
    }
}

#[test]
fn init_writes_the_detected_project() {
    let cli = TestEnv::new();
    cli.write(
        "work/server.js",
        "require('http').createServer(answer).listen(process.env.PORT)\n",
    );
    // Without a project file, the directory is detected.
    let ran = cli.run(&["validate"]).expect(0);
    assert!(ran.out.contains("node server.js"), "{ran:?}");
    let ran = cli.run(&["init", "--explain"]).expect(0);
    assert!(
        ran.out.contains("server.js reads $PORT") && ran.out.contains("change:"),
        "{ran:?}"
    );
    assert_eq!(
        cli.run(&["init", "--explain", "--json"]).expect(0).json()["processes"][0]["port"],
        "auto"
    );
    assert!(!cli.dir.path().join("work/optimus.toml").exists());
    cli.run(&["init"]).expect(0);
    assert!(
        std::fs::read_to_string(cli.dir.path().join("work/optimus.toml"))
            .unwrap()
            .contains("run = \"node server.js\"")
    );
    cli.run(&["validate"]).expect(0);

    // A misspelled file name is reported instead of guessed at.
    cli.write("work/other/requirments.txt", "flask\n");
    let ran = cli.run(&["init", "other"]).expect(2);
    assert!(
        ran.err.contains("mv requirments.txt requirements.txt") && ran.err.contains("--template"),
        "{ran:?}"
    );
    cli.run(&["init", "other", "--template"]).expect(0);
}

#[test]
fn init_writes_a_dockerfile_that_every_process_uses() {
    let cli = TestEnv::new();
    let read = |name: &str| std::fs::read_to_string(cli.dir.path().join("work").join(name));
    let init = |status| cli.run(&["init", "--dockerfile"]).expect(status);
    init(2);
    cli.write("work/requirements.txt", "gunicorn\n");
    cli.write(
        "work/Procfile",
        "web: gunicorn app:app\nworker: python work.py\nrelease: python migrate.py\n",
    );
    // One existing file prevents all of them.
    cli.write("work/.dockerignore", "mine\n");
    assert!(init(5).err.contains(".dockerignore"));
    assert_eq!(read(".dockerignore").unwrap(), "mine\n");
    assert!(read("Dockerfile").is_err() && read("optimus.toml").is_err());

    std::fs::remove_file(cli.dir.path().join("work/.dockerignore")).unwrap();
    assert_eq!(init(0).out, "optimus.toml\nDockerfile\n.dockerignore\n");
    assert!(read(".dockerignore").unwrap().contains("**/.env\n"));
    let project = read("optimus.toml").unwrap();
    assert_eq!(project.matches("dockerfile = \"Dockerfile\"").count(), 2);
    assert!(project.contains("python work.py") && project.contains("python migrate.py"));
    cli.run(&["validate"]).expect(0);
    assert!(init(5).err.contains("Dockerfile"));
}

#[test]
fn init_writes_a_dockerfile_for_an_existing_project_file() {
    let cli = TestEnv::new();
    let read = |name: &str| std::fs::read_to_string(cli.dir.path().join("work").join(name));
    let project = "[service.web]\nrun = 'gunicorn shop:app'\nport = 'auto'\n\
        build = { tools = ['python < 3.12', 'poppler'], secrets = ['TOKEN'] }\n\
        [service.mail]\nrun = 'node mail.js'\n";
    cli.write("work/optimus.toml", project);
    cli.write("work/requirements.txt", "gunicorn\n");
    cli.write("work/Procfile", "web: gunicorn app:app\n");
    let ran = cli.run(&["init", "--dockerfile"]).expect(0);
    assert_eq!(read("optimus.toml").unwrap(), project);
    let dockerfile = read("Dockerfile").unwrap();
    for expected in [
        "FROM python:3.11-slim",
        "poppler-utils",
        "COPY --from=node",
        "--mount=type=secret,id=TOKEN",
        "shop:app",
    ] {
        assert!(dockerfile.contains(expected), "{expected}\n{dockerfile}");
    }
    // Only the workload that leaves its build to detection finds the Dockerfile.
    assert!(
        ran.err.contains("for mail") && !ran.err.contains("for web"),
        "{ran:?}"
    );
}

#[test]
fn import_warns_about_unsupported_fields() {
    let cli = TestEnv::new();
    cli.write(
        "work/compose.yaml",
        "services:\n  web:\n    image: nginx\n    ports: ['8080:80']\n    privileged: true\n",
    );
    let ran = cli.run(&["import"]).expect(0);
    assert!(
        ran.out == "optimus.toml\n" && ran.err.contains("web.privileged"),
        "{ran:?}"
    );
    cli.run(&["validate"]).expect(0);
    assert!(
        cli.run(&["import"])
            .expect(5)
            .err
            .contains("the file already exists")
    );
    assert!(
        cli.run(&["import", "--print"])
            .expect(0)
            .out
            .contains("image = \"nginx\"")
    );
    cli.run(&["import", "nowhere.yaml"]).expect(2);
}

#[test]
fn validate_shows_the_resolved_spec() {
    let cli = TestEnv::new();
    cli.write(
        "work/shop/optimus.toml",
        "project = \"shop\"\nname = \"web\"\nrun = \"python3 app.py\"\nreplicas = 3\nport = \"auto\"\nmemory = \"64M..128M\"\n",
    );
    let output = cli.run(&["validate", "shop"]).expect(0);
    assert!(
        output.out.contains("/web")
            && output.out.contains("64M..128M")
            && output.out.contains("python3 app.py"),
        "{}",
        output.out
    );
    assert!(
        output
            .err
            .contains("shop/optimus.toml is valid: 1 workload"),
        "{}",
        output.err
    );
    let spec = cli
        .run(&["validate", "shop/optimus.toml", "--json"])
        .expect(0)
        .json();
    assert_eq!(spec["project"], "shop");
    assert_eq!(spec["workloads"]["web"]["copies"], 3);
}

#[test]
fn invalid_file_is_reported_with_its_location() {
    let cli = TestEnv::new();
    cli.write(
        "work/optimus.toml",
        "name = \"web\"\nrun = \"x\"\nmemmory = \"64M\"\n",
    );
    for subcommand in [["validate"].as_slice(), &["deploy"]] {
        let output = cli.run(subcommand).expect(2);
        assert!(output.out.is_empty());
        assert!(
            output
                .err
                .starts_with("error[OPT-1001]: optimus.toml is not valid\n"),
            "{}",
            output.err
        );
        assert!(
            output.err.contains("optimus.toml:3")
                && output.err.contains('^')
                && output.err.contains("memory"),
            "{}",
            output.err
        );
        assert!(
            output.err.contains("optimus explain OPT-1001"),
            "{}",
            output.err
        );
    }
    let output = cli.run(&["validate", "nowhere"]).expect(2);
    assert!(
        output.err.contains("cannot read nowhere") && output.err.contains("optimus init"),
        "{}",
        output.err
    );
}

#[cfg(not(feature = "host"))]
#[test]
fn host_commands_say_where_to_run_them() {
    let cli = TestEnv::new();
    for line in [
        "dev",
        "server --api-listen x",
        "agent",
        "doctor",
        "teardown",
        "cluster snapshot --to x",
        "audit verify",
    ] {
        let output = cli.run(&line.split(' ').collect::<Vec<_>>()).expect(2);
        assert!(
            output.err.contains("on a host of the cluster"),
            "{output:?}"
        );
    }
}

#[cfg(feature = "host")]
#[test]
fn server_and_agent_validate_their_flags() {
    let cli = TestEnv::new();
    let output = cli
        .run(&["server", "--agent-listen", "0.0.0.0:7601"])
        .expect(2);
    assert!(output.err.contains("--advertise"), "{}", output.err);
    cli.run(&["server", "--api-listen", "nowhere"]).expect(2);
    cli.run(&["agent", "--ports", "90-80"]).expect(2);
    cli.run(&["agent", "--name", "Not A Name"]).expect(2);
    let output = cli.run(&["agent", "--join-file", "missing.txt"]).expect(2);
    assert!(output.err.contains("missing.txt"), "{}", output.err);
}

#[test]
fn missing_context_error_explains_how_to_get_one() {
    let cli = TestEnv::new();
    let output = cli.run(&["status"]).expect(4);
    assert!(
        output.err.contains("error[OPT-1102]") && output.err.contains("optimus dev"),
        "{}",
        output.err
    );
    cli.context("a", "https://127.0.0.1:1", "x", "t");
    cli.context("b", "https://127.0.0.1:1", "x", "t");
    let output = cli.run(&["status"]).expect(4);
    assert!(
        output.err.contains("a, b") && output.err.contains("--context"),
        "{}",
        output.err
    );
    let output = cli.run(&["status", "--context", "c"]).expect(3);
    assert!(output.err.contains("no context `c`"), "{}", output.err);
}
