//! Tests that a server with a full disk or a corrupted log reports the problem and loses no data.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use optimus_tests::api_client::ApiClient;
use optimus_tests::harness::{Sandbox, wait_for};
use optimus_tests::loop_image::{LoopImage, remove_stale};
use serde_json::{Value, json};

use crate::CLUSTER_LOCK;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of padding per write.
const BULK: usize = 200 << 10;
/// Number of padded writes. Together they fit in the journal, but not in the free pages of the log file.
const WRITES: u64 = 15;

pub(crate) fn start(sandbox: &mut Sandbox, data: &Path) -> usize {
    let api = format!("127.0.0.1:{}", sandbox.api_port);
    let agents = format!("127.0.0.1:{}", sandbox.agent_port);
    let data = data.display().to_string();
    sandbox.start(
        "server",
        &[
            "server",
            "--data-dir",
            &data,
            "--api-listen",
            &api,
            "--agent-listen",
            &agents,
        ],
    )
}

pub(crate) fn ready(sandbox: &mut Sandbox, server: usize) -> ApiClient {
    wait_for("the server to be ready", || {
        assert!(
            sandbox.process(server).is_running(),
            "the server exited:\n{}",
            sandbox.process(server).output()
        );
        (sandbox.run(&["status", "--json"]).code == 0).then_some(())
    });
    ApiClient::new(
        &sandbox.path("config"),
        vec![SocketAddr::from(([127, 0, 0, 1], sandbox.api_port))],
    )
    .expect("credentials")
}

fn deploy(value: u64, source: &str) -> Value {
    let spec = optimus_common::spec::parse_toml(
        "disk",
        &format!(
            "project = \"disk\"\n[service.register]\nrun = \"true\"\nreplicas = 0\nenv = {{ VALUE = \"{value}\" }}\n"
        ),
        &optimus_common::spec::ParseContext {
            default_project: None,
            base_dir: "/".into(),
            environment: None,
        },
    );
    let mut body = json!(spec.unwrap_or_else(|e| panic!("{e:?}")).spec);
    body["source"] = json!(source);
    body
}

async fn write(api: &ApiClient, value: u64, source: &str) -> bool {
    let response = api
        .post(
            0,
            "/v1/deploy",
            &format!("write-{value}"),
            &deploy(value, source),
            REQUEST_TIMEOUT,
        )
        .await;
    response.is_ok_and(|response| response.is_success())
}

async fn read(api: &ApiClient) -> u64 {
    let response = api
        .get(
            0,
            "/v1/projects/disk/envs/dev/workloads/register",
            REQUEST_TIMEOUT,
        )
        .await
        .expect("an answer");
    response.body["spec"]["env"]["VALUE"]
        .as_str()
        .and_then(|v| v.parse().ok())
        .unwrap_or_else(|| panic!("{}", response.body))
}

/// Appends to a ballast file until the file system has no block left.
pub(crate) fn fill(dir: &Path) {
    let mut file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join("ballast"))
        .expect("a file");
    for size in [1 << 20, 1 << 10] {
        let block = vec![7u8; size];
        while file.write_all(&block).is_ok() {}
        file.sync_all().expect("the ballast file must sync");
    }
}

async fn assert_write_is_refused(api: &ApiClient, value: u64) {
    let response = api
        .post(
            0,
            "/v1/deploy",
            &format!("write-{value}"),
            &deploy(value, ""),
            REQUEST_TIMEOUT,
        )
        .await
        .expect("a response");
    assert!(
        response.body.to_string().contains("OPT-1116"),
        "{}",
        response.body
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_refuses_writes_serves_reads_and_recovers() {
    let _guard = CLUSTER_LOCK.lock().await;
    remove_stale();
    let disk = LoopImage::new().expect("a loop image");
    let data = disk.path().join("server");
    let reserve = || {
        fs::metadata(data.join("reserve"))
            .expect("the reserve file")
            .len()
    };
    let mut sandbox = Sandbox::new();
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    let full_reserve = reserve();
    let bulk = "x".repeat(BULK);
    for value in 1..=WRITES {
        assert!(
            write(&api, value, &bulk).await,
            "a write must succeed on an empty disk"
        );
    }
    fill(&disk.path());
    assert_write_is_refused(&api, WRITES + 1).await;
    assert_eq!(read(&api).await, WRITES);

    // At startup the journal moves into the log file, which needs space that only the reserve has.
    sandbox.process(server).kill();
    fill(&disk.path());
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    assert!(
        reserve() < full_reserve,
        "the restart must have used the reserve"
    );
    assert_eq!(
        read(&api).await,
        WRITES,
        "acknowledged writes must survive, and refused ones must have no effect"
    );
    assert_write_is_refused(&api, WRITES + 1).await;

    fs::remove_file(disk.path().join("ballast")).expect("the ballast file must be removable");
    // The file system may count the blocks as free only after its next commit.
    wait_for("the reserve to be refilled", || {
        (reserve() == full_reserve).then_some(())
    });
    assert!(
        write(&api, WRITES + 1, "").await,
        "writes must succeed after space is freed"
    );
    assert_eq!(read(&api).await, WRITES + 1);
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
    let offsets: Vec<usize> = original
        .windows(marker.len())
        .enumerate()
        .filter(|(_, w)| *w == marker.as_bytes())
        .map(|(at, _)| at)
        .collect();
    assert!(!offsets.is_empty(), "the marker is in the log");
    offsets.iter().for_each(|at| corrupted[*at] ^= 0x20);
    fs::write(&file, &corrupted).expect("the log can be changed");

    let server = start(&mut sandbox, &data);
    let code = sandbox.process(server).wait();
    let said = sandbox.process(server).output();
    println!(
        "exit code {code:?}: {}",
        said.lines().last().unwrap_or_default()
    );
    assert_eq!(code, Some(1), "{said}");
    for expected in [
        "corrupt record in file raft.redb",
        "table ",
        "key ",
        "replace this server",
    ] {
        assert!(
            said.contains(expected),
            "`{expected}` is missing in: {said}"
        );
    }
    assert_eq!(
        fs::read(&file).expect("the corrupt log must be left unchanged"),
        corrupted,
        "it is left as it was found"
    );

    fs::write(&file, &original).expect("the log is put back");
    let server = start(&mut sandbox, &data);
    let api = ready(&mut sandbox, server);
    assert_eq!(read(&api).await, 2);
}
