//! Tests of how output looks: tables on terminals of several widths, the top-level help, and notices during a wait.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use optimus_api_types::v1::{ClusterStatus, ReasonView};
use optimus_common::ClusterId;
use optimus_common::protocol::Phase;
use optimus_common::reason::Reason;
use serde_json::Value;

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, allocation, id, page, workload};

const WORKLOAD: &str = "storefront/production/checkout-api";
const NODE: &str = "frankfurt-worker-12";
const MESSAGE: &str = "the readiness check failed three times in a row because the connection to the database was refused";

/// A cluster whose `status` and `ps` tables are wider than 120 columns.
fn cluster() -> FakeApi {
    FakeApi::start(|request| {
        let reason = Some(ReasonView {
            message: MESSAGE.into(),
            ..ReasonView::from(&Reason::CommandNotFound {
                command: "app".into(),
            })
        });
        match request.path() {
            "/v1/status" => Reply::json(ClusterStatus {
                cluster: ClusterId(id(5)),
                index: 7,
                leader: Some(1),
                term: 1,
                servers: 1,
                nodes_up: 1,
                nodes_down: 0,
                workloads: 1,
                replicas_desired: 2,
                replicas_ready: 2,
                summary: "1 workload".into(),
            }),
            "/v1/problems" => Reply::json(optimus_api_types::problems::ProblemList::default()),
            "/v1/workloads" => {
                let mut workload = workload(WORKLOAD);
                workload.reason = reason;
                Reply::json(page(vec![workload]))
            }
            "/v1/allocations" => {
                let mut replica = allocation(WORKLOAD, 0, Phase::Running, false);
                replica.node_name = Some(NODE.into());
                replica.reason = reason;
                Reply::json(page(vec![replica]))
            }
            _ => Reply::json(page(Vec::<Value>::new())),
        }
    })
}

/// Removes colour codes, and fails if one is incomplete or a line ends with a colour still on.
fn without_colour(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let mut plain = parts.next().unwrap().to_owned();
    let mut last_style = "0";
    for part in parts {
        let (style, text) = part
            .strip_prefix('[')
            .and_then(|part| part.split_once('m'))
            .unwrap_or_else(|| panic!("broken code: {line:?}"));
        assert!(
            style.chars().all(|c| c.is_ascii_digit() || c == ';'),
            "broken code: {line:?}"
        );
        last_style = style;
        plain.push_str(text);
    }
    assert!(
        last_style == "0" && !plain.contains("[0m"),
        "unbalanced codes: {line:?}"
    );
    plain
}

#[test]
fn tables_fit_the_terminal_and_keep_names_whole() {
    let fake = cluster();
    let cli = TestEnv::with(&fake);
    for columns in [80, 100, 120] {
        for (command, names) in [
            ("status", [WORKLOAD].as_slice()),
            ("ps", &["checkout-api-0", NODE]),
        ] {
            let out = cli
                .run_on_a_terminal_of_width(&[command], "", columns)
                .expect(0)
                .out;
            assert!(out.contains('\x1b'), "no colour: {out}");
            let is_header = |line: &str| !line.is_empty() && !line.contains(char::is_lowercase);
            let lines: Vec<String> = out
                .lines()
                .map(without_colour)
                .skip_while(|line| !is_header(line))
                .collect();
            assert!(lines.len() >= 2, "no table: {out}");
            for line in &lines {
                assert!(
                    line.chars().count() <= usize::from(columns),
                    "{command} is wider than {columns}:\n{out}"
                );
            }
            let cells: Vec<&str> = lines[1..]
                .iter()
                .flat_map(|line| line.split_whitespace())
                .collect();
            assert!(
                command != "status" || cells.contains(&"http://127.0.0.1:20000"),
                "{out}"
            );
            assert!(
                names.iter().all(|name| cells.contains(name)),
                "{command} at {columns}:\n{out}"
            );
            assert!(
                cells
                    .iter()
                    .all(|cell| !cell.starts_with("http") || *cell == "http://127.0.0.1:20000"),
                "{out}"
            );
            assert!(
                columns > 80 || lines.iter().any(|line| line.contains("--wide")),
                "no hint: {out}"
            );
        }
    }
}

#[test]
fn wide_and_pipes_show_everything() {
    let fake = cluster();
    let cli = TestEnv::with(&fake);
    for ran in [
        cli.run_on_a_terminal_of_width(&["ps", "--wide"], "", 80)
            .expect(0),
        cli.run(&["ps"]).expect(0),
    ] {
        let is_complete = |line: &str| {
            ["checkout-api-0", NODE, "127.0.0.1:20000", MESSAGE]
                .iter()
                .all(|cell| line.contains(cell))
        };
        assert!(ran.out.lines().any(is_complete), "{ran:?}");
        assert!(
            !ran.out.contains("--wide") && !ran.err.contains("--wide"),
            "{ran:?}"
        );
    }
}

#[test]
fn top_level_help_is_grouped_and_fits_80_columns() {
    let cli = TestEnv::new();
    let help = cli.run(&["--help-all"]).expect(0).out;
    let sections = [
        "\nUsage: optimus",
        "\nGet started:\n",
        "\nDeploy:\n",
        "\nDebug:\n",
        "\nOptions:\n",
        "\nExamples:\n",
    ];
    assert!(
        sections
            .map(|section| help
                .find(section)
                .unwrap_or_else(|| panic!("no {section:?}: {help}")))
            .is_sorted(),
        "{help}"
    );
    let short = cli.run(&["--help"]).expect(0).out;
    assert!(
        short.lines().count() < 24 && short.contains("--help-all"),
        "{short}"
    );
    for line in short.lines().filter_map(|line| line.strip_prefix("  ")) {
        let name = line.split(' ').next().unwrap();
        assert!(help.contains(&format!("\n  {name} ")), "{name}");
    }
    for line in help.lines().chain(short.lines()) {
        assert!(
            line.chars().count() <= 80 && !line.contains('\x1b'),
            "{line:?}"
        );
    }
    assert_eq!(cli.run(&["help"]).expect(0).out, short);
    assert_eq!(
        cli.run(&["help", "secrets", "list"]).expect(0).out,
        cli.run(&["help", "secret", "ls"]).out
    );
}

#[test]
fn internal_commands_work_but_are_never_offered() {
    let cli = TestEnv::new();
    let help = cli.run(&["--help-all"]).out;
    let completion = cli.run(&["completion", "fish"]).out;
    assert!(completion.contains("-a \"deploy\""), "{completion}");
    // In fish, `-f` turns off the completion of file names.
    assert!(completion.contains("-l env -d 'Environment to use' -r -f"));
    for (name, typo) in [
        ("wal", "wall"),
        ("serve", "serv"),
        ("backup-worker", "backup-workr"),
        ("pick-jar", "pick-ja"),
    ] {
        cli.run(&[name, "--help"]).expect(0);
        assert!(
            !help.contains(&format!("\n  {name} "))
                && !completion.contains(&format!("-a \"{name}\"")),
            "{name} is listed"
        );
        let errors = cli.run(&[typo]).expect(2).err + &cli.run(&["help", typo]).expect(2).err;
        assert!(
            !errors.contains(&format!("'{name}'")) && !errors.contains(&format!("help {name}`")),
            "{errors}"
        );
    }
}

#[test]
fn slow_request_reports_what_it_is_waiting_for() {
    // The server never responds, so without a notice the first line would be the timeout error.
    let fake = FakeApi::start(|_| Reply::json(()).after(Duration::from_secs(3600)));
    let cli = TestEnv::with(&fake);
    let mut child = cli
        .command(&["jobs"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(
        line.starts_with(&format!(
            "waiting for {} to respond to GET /v1/jobs",
            fake.url()
        )),
        "{line}"
    );
}

#[test]
fn quiet_suppresses_wait_notices() {
    let fake =
        FakeApi::start(|_| Reply::json(page(Vec::<Value>::new())).after(Duration::from_secs(10)));
    let ran = TestEnv::with(&fake).run(&["jobs", "--quiet"]).expect(0);
    assert!(!ran.err.contains("waiting for"), "{ran:?}");
}
