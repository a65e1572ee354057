//! Tests of `optimus healthcheck`, and of the parts of `optimus doctor` that need a misbehaving server or bad input.

use serde_json::Value;

use crate::fake::{FakeApi, Reply};
use crate::harness::TestEnv;

#[test]
fn healthcheck_reports_readiness_and_liveness_without_credentials() {
    let fake = FakeApi::start(|request| match request.path() {
        "/healthz" => Reply::json("ok"),
        _ => Reply::problem(503, "OPT-1110", "no leader"),
    });
    let cli = TestEnv::with(&fake);
    let address = fake.address.to_string();
    assert_eq!(
        cli.run(&["healthcheck", "--live", "--api", &address])
            .expect(0)
            .out,
        "alive\n"
    );
    let output = cli
        .run(&["healthcheck", "--api", &format!("https://{address}/")])
        .expect(1);
    assert!(
        output.err.contains("is not ready") && output.err.contains("no leader"),
        "{output:?}"
    );
    let requests = fake.requests();
    assert_eq!(
        requests
            .iter()
            .map(|request| request.path())
            .collect::<Vec<_>>(),
        ["/healthz", "/readyz"]
    );
    assert!(
        requests
            .iter()
            .all(|request| request.header("authorization").is_none())
    );
    cli.run(&["healthcheck", "--api", "not an address"])
        .expect(2);
}

#[test]
fn doctor_reports_a_wrong_clock_and_a_rejected_credential() {
    let fake = FakeApi::start(|_| {
        Reply::problem(401, "OPT-1102", "the token has expired")
            .header("date", "Sun, 06 Nov 1994 08:49:37 GMT")
    });
    let cli = TestEnv::with(&fake);
    let report = cli
        .run(&[
            "doctor",
            "--context",
            "fake",
            "--server-data-dir",
            "server",
            "--json",
        ])
        .expect(1)
        .json();
    let check = |id: &str| -> &Value {
        report["checks"]
            .as_array()
            .unwrap()
            .iter()
            .find(|check| check["id"] == id)
            .unwrap()
    };
    for (id, message, fix) in [
        ("clock", " h ahead", "timedatectl"),
        ("api", "the token has expired", "optimus login"),
    ] {
        let check = check(id);
        assert_eq!(check["status"], "failed", "{check}");
        assert!(
            check["message"].as_str().unwrap().contains(message)
                && check["fix"].as_str().unwrap().contains(fix),
            "{check}"
        );
    }
    assert!(
        !cli.dir.path().join("work/server").exists(),
        "doctor must not create the data directory"
    );
    let anonymous: Vec<_> = fake
        .requests()
        .into_iter()
        .filter(|request| request.path() == "/healthz")
        .collect();
    assert!(
        anonymous.len() == 1 && anonymous[0].header("authorization").is_none(),
        "{anonymous:?}"
    );
}

#[test]
fn doctor_rejects_bad_input_before_it_checks_anything() {
    let cli = TestEnv::new();
    cli.write("work/token.txt", "nonsense\n");
    for (args, code, error) in [
        (["--join-file", "token.txt"], 2, "not a join token"),
        (["--join-file", "missing.txt"], 2, "missing.txt"),
        (["--server", "host:port"], 2, "is not a port"),
        (["--context", "missing"], 3, "there is no context"),
    ] {
        let output = cli.run(&["doctor", args[0], args[1]]).expect(code);
        assert!(
            output.err.contains(error) && output.out.is_empty(),
            "{output:?}"
        );
    }
}
