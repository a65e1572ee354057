//! Tests that alerts and events reach a real Alertmanager, a real mail server and webhooks, also after a leader change.

use std::fs;
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::*;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Starts a server that may send to loopback addresses, and trusts the mail server's certificate.
fn start_server(sandbox: &mut Sandbox) {
    let api = format!("--api-listen=127.0.0.1:{}", sandbox.api_port);
    let agent = format!("--agent-listen=127.0.0.1:{}", sandbox.agent_port);
    let data = format!("--data-dir={}", sandbox.path("server").display());
    let mut command = sandbox.command(&["server", &data, &api, &agent, "--local-webhooks"]);
    command.env("SSL_CERT_FILE", sandbox.path("mail.crt"));
    sandbox.start_command("server", command);
    wait_for("the server to be ready", || {
        (sandbox.run(&["status", "--json"]).code == 0).then_some(())
    });
}

/// Returns the process, and its ports for STARTTLS, implicit TLS and plain SMTP.
fn start_mail_server(sandbox: &mut Sandbox) -> (usize, [u16; 3]) {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(sandbox.path("mail.crt"), identity.cert.pem()).unwrap();
    fs::write(
        sandbox.path("mail.key"),
        identity.signing_key.serialize_pem(),
    )
    .unwrap();
    let ports = [free_tcp_port(), free_tcp_port(), free_tcp_port()];
    let mut command = Command::new("/usr/bin/python3");
    command
        .args(["-c", include_str!("mail_server.py")])
        .args([sandbox.path("mail.crt"), sandbox.path("mail.key")]);
    command.args(ports.map(|port| port.to_string()));
    let index = sandbox.start_command("mail", command);
    wait_for("the mail server to be ready", || {
        let process = sandbox.process(index);
        assert!(process.is_running(), "{}", process.output());
        process
            .output()
            .lines()
            .any(|line| line == "ready")
            .then_some(())
    });
    (index, ports)
}

fn start_alertmanager(sandbox: &mut Sandbox) -> u16 {
    // JSON is valid YAML.
    fs::write(
        sandbox.path("alertmanager.yml"),
        json!({"route": {"receiver": "none"}, "receivers": [{"name": "none"}]}).to_string(),
    )
    .unwrap();
    let port = free_tcp_port();
    let mut command = Command::new("prometheus-alertmanager");
    command.arg(format!(
        "--config.file={}",
        sandbox.path("alertmanager.yml").display()
    ));
    command.arg(format!(
        "--storage.path={}",
        sandbox.path("alertmanager").display()
    ));
    command.args([
        &format!("--web.listen-address=127.0.0.1:{port}"),
        "--cluster.listen-address=",
    ]);
    let index = sandbox.start_command("alertmanager", command);
    wait_for("Alertmanager to be ready", || {
        assert!(
            sandbox.process(index).is_running(),
            "{}",
            sandbox.process(index).output()
        );
        http_get(port, "/-/ready")
            .ok()
            .filter(|(status, _)| *status == 200)
    });
    port
}

#[test]
fn dead_node_fires_and_resolves_in_alertmanager_and_by_mail() {
    let mut sandbox = Sandbox::with_short_intervals();
    let (mail, [starttls, tls, plain]) = start_mail_server(&mut sandbox);
    let manager = start_alertmanager(&mut sandbox);
    start_server(&mut sandbox);
    let agent = sandbox.agent();
    // A new cluster rejects rules until its leader has raised the cluster version.
    let shorten_rule = [
        "alerts",
        "rules",
        "set",
        "node-down",
        "--nodes",
        "--for",
        "10s",
    ];
    wait_for("the cluster to accept the rule", || {
        (sandbox.run(&shorten_rule).code == 0).then_some(())
    });

    let url_file = sandbox.path("url").display().to_string();
    let add = |name: &str, url: String, flags: &str| {
        fs::write(&url_file, url).unwrap();
        let args: Vec<&str> = ["notifications", "add", name, "--url-file", &url_file]
            .into_iter()
            .chain(flags.split(' '))
            .collect();
        sandbox.run(&args).expect(0);
    };
    let email = |to: &str| {
        format!("--kind=email --group-wait=0s --from=optimus@example.com --to={to}@example.com")
    };
    add(
        "manager",
        format!("http://127.0.0.1:{manager}"),
        "--kind=alertmanager",
    );
    add(
        "starttls",
        format!("smtp://optimus:p%40ss@127.0.0.1:{starttls}"),
        &email("starttls"),
    );
    add("tls", format!("smtps://127.0.0.1:{tls}"), &email("tls"));
    add(
        "plain",
        format!("smtp://127.0.0.1:{plain}?tls=none"),
        &(email("plain") + " --to=unknown@example.com"),
    );
    for (url, expected) in [
        (
            format!("smtp://optimus:wrong@127.0.0.1:{starttls}"),
            "returned 535",
        ),
        (
            format!("smtp://127.0.0.1:{plain}"),
            "STARTTLS is not supported",
        ),
    ] {
        add("broken", url, &email("broken"));
        let tested = sandbox
            .run(&["notifications", "test", "broken"])
            .expect(1)
            .all();
        assert!(tested.contains(expected), "{tested}");
    }

    let node_alert = || {
        let alerts: Vec<Value> =
            serde_json::from_str(&http_get(manager, "/api/v2/alerts").unwrap().1).unwrap();
        alerts
            .into_iter()
            .find(|alert| alert["labels"]["alertname"] == "node-down")
    };
    let wait_for_mails = |sandbox: &mut Sandbox, subject: &str| {
        for to in ["starttls", "tls", "plain"] {
            let message = wait_for(&format!("the mail {subject} to {to}"), || {
                let output = sandbox.process(mail).output();
                let mut messages = output
                    .lines()
                    .filter_map(|line| serde_json::from_str::<Value>(line).ok());
                messages.find(|message| {
                    message["to"][0] == format!("{to}@example.com")
                        && message["subject"].as_str().unwrap().contains(subject)
                })
            });
            assert!(
                message["body"]
                    .as_str()
                    .unwrap()
                    .contains(&format!("https://127.0.0.1:{}/", sandbox.api_port)),
                "{message}"
            );
        }
    };

    sandbox.process(agent).kill();
    let alert = wait_for("the alert in Alertmanager", node_alert);
    assert!(
        alert["labels"]["node"].is_string() && alert["annotations"]["next_step"].is_string(),
        "{alert}"
    );
    wait_for_mails(&mut sandbox, "[CRITICAL] node-down");

    // The wait is shorter than the alert's validity, so only the resolution can end it.
    sandbox.restart_agent();
    wait_for("the alert to resolve in Alertmanager", || {
        node_alert().is_none().then_some(())
    });
    wait_for_mails(&mut sandbox, "[RESOLVED] node-down");
    let listed = sandbox.run(&["notifications", "--wide"]).expect(0).all();
    assert!(listed.contains("failing for"), "{listed}");
    for command in ["status", "doctor"] {
        let output = sandbox.run(&[command]).all();
        assert!(output.contains("receiver broken"), "{command}: {output}");
    }
    let status = sandbox
        .run(&["notifications", "show", "plain", "--json"])
        .expect(0)
        .json();
    assert!(
        status["dropped"]["last_reason"]
            .as_str()
            .unwrap()
            .contains("unknown@example.com"),
        "{status}"
    );
}

/// An HTTP server that refuses every request until it is opened.
#[derive(Default)]
pub struct Endpoint {
    pub is_open: AtomicBool,
    pub accepted: Mutex<Vec<Value>>,
}

impl Endpoint {
    /// Returns the endpoint's URL.
    pub async fn serve(self: Arc<Self>, address: IpAddr) -> String {
        let listener = tokio::net::TcpListener::bind((address, 0)).await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let endpoint = self.clone();
                let service =
                    hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
                        let is_open = endpoint.is_open.load(Ordering::SeqCst);
                        let endpoint = endpoint.clone();
                        async move {
                            let body = request.into_body().collect().await?.to_bytes();
                            if is_open {
                                endpoint
                                    .accepted
                                    .lock()
                                    .push(serde_json::from_slice(&body).unwrap());
                            }
                            let response =
                                hyper::Response::builder().status(if is_open { 200 } else { 503 });
                            Ok::<_, hyper::Error>(response.body(Empty::<Bytes>::new()).unwrap())
                        }
                    });
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        url
    }
}

// The test's own thread blocks while it waits, so the endpoint needs worker threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notification_arrives_although_the_leader_dies_while_the_receiver_refuses() {
    let mut cluster = Cluster::in_namespaces(3, 1).await;
    cluster.add_agent().await;
    let endpoint = Arc::new(Endpoint::default());
    let url_file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &url_file,
        endpoint
            .clone()
            .serve(cluster.network().client().into())
            .await,
    )
    .unwrap();
    let url_flag = format!("--url-file={}", url_file.path().display());
    cluster
        .cli(
            0,
            &[
                "notifications",
                "add",
                "pager",
                "--kind=webhook",
                "--group-wait=0s",
                &url_flag,
            ],
        )
        .expect(0);

    cluster.agents[0].kill();
    wait_for("the delivery to fail", || {
        let status = cluster
            .cli(0, &["notifications", "show", "pager", "--json"])
            .expect(0)
            .json();
        status["failure_reason"]
            .as_str()?
            .contains("503")
            .then_some(())
    });
    let leader = cluster.leader().await;
    cluster.servers[leader].kill();
    endpoint.is_open.store(true, Ordering::SeqCst);

    wait_for("the new leader to deliver the notification", || {
        let accepted = endpoint.accepted.lock();
        let mut alerts = accepted
            .iter()
            .flat_map(|body| body["alerts"].as_array().unwrap());
        alerts
            .any(|alert| alert["subject"] == "node/host-0" && alert["state"] == "firing")
            .then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_receives_the_end_of_a_deployment() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let endpoint = Arc::new(Endpoint::default());
    endpoint.is_open.store(true, Ordering::SeqCst);
    let url = endpoint.clone().serve(IpAddr::from([127, 0, 0, 1])).await;
    fs::write(sandbox.path("url"), format!("{url}\n")).unwrap();
    wait_for("the cluster to accept the webhook", || {
        let input = fs::File::open(sandbox.path("url")).unwrap();
        sandbox
            .command(&["webhooks", "set", "pager"])
            .stdin(input)
            .status()
            .unwrap()
            .success()
            .then_some(())
    });

    let dir = sandbox.project(
        "web",
        &[(
            "optimus.toml",
            "name = \"web\"\nproject = \"shop\"\nrun = \"exec sleep 1000\"\n",
        )],
    );
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--env", "prod"])
        .expect(0);
    wait_for("the event to arrive", || {
        let accepted = endpoint.accepted.lock();
        let mut events = accepted
            .iter()
            .flat_map(|body| body["events"].as_array().unwrap());
        events
            .any(|event| event["kind"] == "deployment_ended" && event["subject"] == "shop/prod/web")
            .then_some(())
    });
}
