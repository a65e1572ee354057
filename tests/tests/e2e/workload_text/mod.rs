//! Text from a workload reaches only users who have the `logs` permission, and receivers that opt in.

mod failures;
mod reader;

use std::fs;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use optimus_common::workload_text::{HIDDEN, MARK};
use optimus_core::access::Permission;
use optimus_test_support::until_some;
use optimus_tests::harness::{Sandbox, free_tcp_port, wait_for};
use reqwest::Method;
use serde_json::json;

use self::failures::{MARKER, SECRET, SOURCES};
use self::reader::{Reader, Texts};
use crate::monitoring::notifications::Endpoint;
use crate::monitoring::otlp::{start_collector, wait_for_output};

/// The commands that add a receiver or webhook without the opt-in, and those that add one with it.
const CLOSED_RECEIVERS: [&str; 6] = [
    "notifications add json --kind=webhook --group-wait=0s",
    "notifications add slack --kind=slack --group-wait=0s",
    "notifications add discord --kind=discord --group-wait=0s",
    "notifications add manager --kind=alertmanager",
    "webhooks set json --filter=index>0",
    "webhooks set text --text",
];
const OPEN_RECEIVERS: [&str; 2] = [
    "notifications add open --kind=slack --group-wait=0s --include-logs",
    "webhooks set open --include-logs",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn markers_reach_only_readers_with_the_logs_permission() {
    let mut sandbox = Sandbox::with_short_intervals();
    sandbox.dev(&[]);
    let mut endpoints = Vec::new();
    for command in OPEN_RECEIVERS.into_iter().chain(CLOSED_RECEIVERS) {
        endpoints.push((command, add_receiver(&sandbox, command).await));
    }
    let port = free_tcp_port();
    let collector = start_collector(&mut sandbox, port);
    let url = format!("http://127.0.0.1:{port}");
    sandbox.run(&["otlp", "set", &url, "--metrics"]).expect(0);
    failures::provoke(&sandbox);

    let admin = Reader::create(&sandbox, "ada", &["admin"]);
    wait_for_markers(&admin).await;
    for (command, endpoint) in &endpoints {
        let expected = if OPEN_RECEIVERS.contains(command) {
            MARKER
        } else {
            HIDDEN
        };
        wait_for(&format!("`{expected}` at `{command}`"), || {
            received(endpoint).contains(expected).then_some(())
        });
    }

    let mut role = vec!["access", "roles", "set", "all-but-logs"];
    let grantable = Permission::ALL
        .iter()
        .filter(|permission| permission.rank().is_some());
    role.extend(
        grantable
            .map(|permission| permission.as_str())
            .filter(|name| *name != "logs"),
    );
    sandbox.run(&role).expect(0);
    let restricted = [
        Reader::create(&sandbox, "vic", &["viewer"]),
        Reader::create(
            &sandbox,
            "stan",
            &["viewer --in shop", "developer --in shop/staging"],
        ),
        Reader::create(&sandbox, "nola", &["all-but-logs"]),
    ];
    let permitted = [
        Reader::create(&sandbox, "dev", &["viewer", "developer --in shop/prod"]),
        Reader::create(&sandbox, "otto", &["operator"]),
        admin,
    ];
    let requests = permitted[2].requests().await;
    let deployments = permitted[2].get("/v1/deployments").await;
    for reader in &permitted {
        let mut texts = reader.call(&requests).await;
        // The logs themselves would prove nothing about the other fields.
        texts.retain(|(source, _)| !source.ends_with("/logs"));
        assert_eq!(missing_markers(&texts), [""; 0]);
        let frames = reader.subscribe(&deployments).await;
        assert!(contains(&frames, "LEAKED-migrate"));
        texts.extend(frames);
        assert_absent(&texts, &[MARK]);
        assert_absent(&reader.support_bundle(&[]), &[MARKER, SECRET]);
        assert!(contains(
            &reader.support_bundle(&["--include-logs"]),
            "LEAKED-exec"
        ));
    }
    for reader in &restricted {
        let bundle = reader.support_bundle(&["--include-logs"]);
        for texts in [
            reader.call(&requests).await,
            reader.subscribe(&deployments).await,
            bundle,
        ] {
            assert_absent(&texts, &[MARKER, SECRET, MARK]);
            assert!(contains(&texts, HIDDEN));
        }
    }
    // These come last, because some tools change workloads.
    for reader in &restricted {
        let results = reader.call_tools();
        assert_absent(&results, &[MARKER, SECRET]);
        assert!(contains(&results, HIDDEN), "{results:?}");
    }
    for reader in &permitted {
        assert!(contains(&reader.call_tools(), MARKER));
    }

    wait_for_output(&mut sandbox, collector, &["shop"]);
    let mut sent = vec![("OTLP".to_owned(), sandbox.process(collector).output())];
    for (command, endpoint) in &endpoints[OPEN_RECEIVERS.len()..] {
        sent.push(((*command).to_owned(), received(endpoint)));
    }
    assert_absent(&sent, &[MARKER, SECRET]);
}

async fn add_receiver(sandbox: &Sandbox, command: &str) -> Arc<Endpoint> {
    let endpoint = Arc::new(Endpoint::default());
    endpoint.is_open.store(true, Ordering::SeqCst);
    let url = endpoint.clone().serve(IpAddr::from([127, 0, 0, 1])).await;
    fs::write(sandbox.path("url"), format!("{url}\n")).unwrap();
    // A new cluster refuses receivers until its leader has raised the cluster version.
    wait_for(&format!("`{command}` to succeed"), || {
        let mut add = sandbox.command(&command.split(' ').collect::<Vec<_>>());
        add.stdin(fs::File::open(sandbox.path("url")).unwrap());
        add.output().unwrap().status.success().then_some(())
    });
    endpoint
}

fn received(endpoint: &Endpoint) -> String {
    json!(*endpoint.accepted.lock()).to_string()
}

/// Waits until every marker is stored in an event, a deployment, a replica or a run.
async fn wait_for_markers(admin: &Reader<'_>) {
    let lists = [
        "events?page_size=1000",
        "deployments",
        "allocations?all=true",
        "projects/shop/envs/prod/workloads/job/runs",
    ];
    let requests = lists.map(|list| (Method::GET, format!("/v1/{list}")));
    for source in SOURCES {
        let marker = format!("{MARKER}{source}");
        until_some(&marker, async || {
            contains(&admin.call(&requests).await, &marker).then_some(())
        })
        .await;
    }
}

fn missing_markers(texts: &Texts) -> Vec<&'static str> {
    let is_missing = |source: &&str| !contains(texts, &format!("{MARKER}{source}"));
    SOURCES.into_iter().filter(is_missing).collect()
}

fn contains(texts: &Texts, wanted: &str) -> bool {
    texts.iter().any(|(_, text)| text.contains(wanted))
}

#[track_caller]
fn assert_absent(texts: &Texts, forbidden: &[&str]) {
    let excerpt = |(source, text): &(String, String)| {
        let at = forbidden.iter().find_map(|word| text.find(word))?;
        let start = text.floor_char_boundary(at.saturating_sub(200));
        Some(format!(
            "{source}: {}",
            &text[start..text.floor_char_boundary(at + 40)]
        ))
    };
    let leaks: Vec<String> = texts.iter().filter_map(excerpt).collect();
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
}
