//! Tests that a server with a full disk or a corrupted log reports the problem, exits and loses no data.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use optimus_tests::api_client::ApiClient;
use optimus_tests::harness::{Sandbox, WAIT_TIMEOUT, wait_for};
use optimus_tests::loop_image::{LoopImage, remove_stale};
use serde_json::{Value, json};

use crate::CLUSTER_LOCK;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of padding per write, to fill the disk quickly.
const BULK: usize = 200 << 10;
/// The disk must be full within this many writes.
const WRITES_MAX: u64 = 2_000;

fn start(sandbox: &mut Sandbox, data: &Path) -> usize {
    let (api, agents) = (format!("127.0.0.1:{}", sandbox.api_port), format!("127.0.0.1:{}", sandbox.agent_port));
    let data = data.display().to_string();
    sandbox.start("server", &["server", "--data-dir", &data, "--api-listen", &api, "--agent-listen", &agents])
}

fn ready(sandbox: &mut Sandbox, server: usize) -> ApiClient {
    wait_for("the server to be ready", || {
        assert!(sandbox.process(server).is_running(), "the server exited:\n{}", sandbox.process(server).output());
        (sandbox.run(&["status", "--json"]).code == 0).then_some(())
    });
    ApiClient::new(&sandbox.path("config"), vec![SocketAddr::from(([127, 0, 0, 1], sandbox.api_port))]).expect("credentials")
}

fn deploy(value: u64, source: &str) -> Value {
    let spec = optimus_common::spec::parse_toml(
        "disk",
        &format!("project = \"disk\"\n[service.register]\nrun = \"true\"\ncopies = 0\nenv = {{ VALUE = \"{value}\" }}\n"),
        &optimus_common::spec::ParseContext { default_project: None, base_dir: "/".into(), environment: None },
    );
    let mut body = json!(spec.unwrap_or_else(|e| panic!("{e:?}")).spec);
    body["source"] = json!(source);
    body
}

async fn write(api: &ApiClient, value: u64, source: &str) -> bool {
    let response = api.post(0, "/v1/deploy", &format!("write-{value}"), &deploy(value, source), REQUEST_TIMEOUT).await;
    response.is_ok_and(|response| response.is_success())
}

async fn read(api: &ApiClient) -> u64 {
    let response = api.get(0, "/v1/projects/disk/envs/dev/workloads/register", REQUEST_TIMEOUT).await.expect("an answer");
    response.body["spec"]["env"]["VALUE"].as_str().and_then(|v| v.parse().ok()).unwrap_or_else(|| panic!("{}", response.body))
}

/// Fills a file system until about `leave` bytes are free.
fn fill(dir: &Path, leave: u64) {
    let path = dir.join("ballast");
    let mut file = fs::File::create(&path).expect("a file");
    let block = vec![7u8; 1 << 20];
    while file.write_all(&block).is_ok() {}
    let length = file.metadata().expect("its length").len();
    file.set_len(length - leave).expect("the ballast file must be truncatable");
    file.sync_all().expect("the ballast file must sync");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_stops_the_server_with_a_clear_error_and_loses_nothing() {
    let _guard = CLUSTER_LOCK.lock().await;
    remove_stale();
    let disk = LoopImage::new().expect("a loop image");
    let data = disk.path().join("server");
    let mut sandbox = Sandbox::new();
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    assert!(write(&api, 1, "").await, "a write must succeed on an empty disk");
    fill(&disk.path(), 12 << 20);
    let bulk: String = "x".repeat(BULK);
    // A write may time out on a disk that is only slow. It is retried with the same idempotency key.
    let (mut last, mut last_accepted) = (1, Instant::now());
    while sandbox.process(server).is_running() {
        if write(&api, last + 1, &bulk).await {
            (last, last_accepted) = (last + 1, Instant::now());
        }
        assert!(last < WRITES_MAX, "the disk never fills");
        assert!(last_accepted.elapsed() < WAIT_TIMEOUT, "the server neither accepts writes nor exits");
    }
    let code = sandbox.process(server).wait();
    let said = sandbox.process(server).output();
    println!("after {last} writes, exit code {code:?}: {}", said.lines().last().unwrap_or_default());
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("no space left on the disk") && said.contains("raft.redb"), "{said}");

    // Once space is freed, the server starts with every acknowledged write.
    fs::remove_file(disk.path().join("ballast")).expect("the ballast file must be removable");
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    let stored = read(&api).await;
    assert!(stored == last || stored == last + 1, "write {last} was acknowledged, but the stored value is {stored}");
    assert!(write(&api, last + 2, "").await, "writes must succeed after space is freed");
    assert_eq!(read(&api).await, last + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupted_log_is_rejected_with_its_file_location_and_advice() {
    let _guard = CLUSTER_LOCK.lock().await;
    let mut sandbox = Sandbox::new();
    let data = sandbox.path("server");
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    let marker = "a text that is easy to find again";
    assert!(write(&api, 1, marker).await && write(&api, 2, "").await);
    sandbox.process(server).signal(libc::SIGTERM);
    assert_eq!(sandbox.process(server).wait(), Some(0));

    let file = data.join("raft/raft.redb");
    let original = fs::read(&file).expect("the log");
    let mut corrupted = original.clone();
    let offsets: Vec<usize> =
        original.windows(marker.len()).enumerate().filter(|(_, w)| *w == marker.as_bytes()).map(|(at, _)| at).collect();
    assert!(!offsets.is_empty(), "the marker is in the log");
    offsets.iter().for_each(|at| corrupted[*at] ^= 0x20);
    fs::write(&file, &corrupted).expect("the log can be changed");

    let server = start(&mut sandbox, &data);
    let code = sandbox.process(server).wait();
    let said = sandbox.process(server).output();
    println!("exit code {code:?}: {}", said.lines().last().unwrap_or_default());
    assert_eq!(code, Some(1), "{said}");
    for expected in ["corrupt record in file raft.redb", "table ", "key ", "replace this server"] {
        assert!(said.contains(expected), "`{expected}` is missing in: {said}");
    }
    assert_eq!(fs::read(&file).expect("the corrupt log must be left unchanged"), corrupted, "it is left as it was found");

    fs::write(&file, &original).expect("the log is put back");
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    assert_eq!(read(&api).await, 2);
}
