//! Tests that an imported project runs.

use optimus_tests::harness::{Sandbox, http_get, port_of, wait_for};

const NOMAD_JOB: &str = r#"job "web" {
  group "web" {
    count = 2
    network {
      port "http" {}
    }
    task "web" {
      driver = "raw_exec"
      config {
        command = "/usr/bin/python3"
        args    = ["-m", "http.server", "${NOMAD_PORT_http}"]
      }
    }
  }
}
"#;

#[test]
fn imported_nomad_job_serves_requests() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project("web", &[("web.nomad", NOMAD_JOB)]);
    sandbox
        .run(&["import", dir.join("web.nomad").to_str().unwrap()])
        .expect(0);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    for replica in sandbox.ready_replicas("web", 2) {
        let (status, body) = wait_for("the replica to respond", || {
            http_get(port_of(&replica), "/").ok()
        });
        assert_eq!(status, 200, "{body}");
    }
}
