//! Tests of image pulls from a registry with a password and certificate, of image garbage collection, and of GPU requests.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::{Duration, Instant};

use optimus_agent::driver::container::images::ImageGcWatermarks;
use optimus_common::protocol::{DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{AssignedDevice, Driver, PullPolicy, ResolvedImage};
use optimus_common::time::Span;
use optimus_test_support::wait_for;

use super::engine::{Engine, Registry};
use super::{container_spec_with, node, replica};
use crate::support::Node;

fn replica_with_image(n: u128, image: &str, login: Option<&str>) -> DesiredAlloc {
    let mut spec = container_spec_with("cat /mark; echo; exec sleep 1000", |c| {
        c.image = image.to_owned();
        c.auth = login.map(str::to_owned);
    });
    spec.resources.pids = 16;
    replica(n, &spec, None)
}

fn login(node: &Node, name: &str, password: &str) {
    let dir = node.config.data_dir.join("registry-auth");
    fs::create_dir_all(&dir).unwrap();
    let path = dir.join(format!("{name}.json"));
    fs::write(
        &path,
        format!(
            r#"{{"username":"{}","password":"{password}"}}"#,
            Registry::USER
        ),
    )
    .unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// Returns the reason of a failed start. Skips engine-down reasons, since an engine that has just restarted is not
/// detected at once.
fn start_failure(node: &mut Node, alloc: &DesiredAlloc) -> String {
    node.add_desired([alloc.clone()]);
    let down = |reason: &Reason| matches!(reason.root_cause(), Reason::EngineDown { .. });
    let status = node.until(alloc.id, "refused", |s| {
        s.phase == Phase::Backoff && !s.reason.as_ref().is_some_and(down)
    });
    status.reason.unwrap().root_cause().to_string()
}

/// Returns an engine and a registry that it trusts.
fn engine_and_registry() -> (Engine, Registry) {
    let mut engine = Engine::new();
    let registry = Registry::new(&engine.bridge_ip);
    engine.stop();
    engine.trust = Some(registry.ca.clone());
    engine.start();
    (engine, registry)
}

#[test]
fn images_are_pulled_with_a_secret_or_a_credential_helper() {
    let (engine, registry) = engine_and_registry();
    let one = registry.push(&engine, "shop/one:1", "first");
    let two = registry.push(&engine, "shop/two:1", "second");
    let mut node = node(&engine);
    let mut spec = container_spec_with("echo $(cat /mark) ${LOGIN-unset}; exec sleep 1000", |c| {
        c.image = one;
        c.auth_secret = Some("LOGIN".into());
    });
    spec.secret_values.insert(
        "LOGIN".into(),
        SecretValue::new(format!("{}:{}", Registry::USER, Registry::PASSWORD)).unwrap(),
    );
    let with_secret = replica(1, &spec, None);
    node.add_desired([with_secret.clone()]);
    node.logged(with_secret.id, "first unset");

    let helper = node.dir.path().join("helper");
    fs::write(
        &helper,
        format!(
            "#!/bin/sh\necho '{{\"Username\":\"{}\",\"Secret\":\"{}\"}}'\n",
            Registry::USER,
            Registry::PASSWORD
        ),
    )
    .unwrap();
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    optimus_test_support::wait_until_executable(&helper);
    node.configure(&format!(
        "[container.registries]\n{:?} = {{ helper = {helper:?} }}",
        registry.address
    ));
    let with_helper = replica_with_image(2, &two, None);
    node.add_desired([with_helper.clone()]);
    node.logged(with_helper.id, "second");
}

#[test]
fn images_are_pulled_with_login_and_only_pulled_ones_are_deleted() {
    let (mut engine, registry) = engine_and_registry();
    let one = registry.push(&engine, "shop/one:1", "first");
    let two = registry.push(&engine, "shop/two:1", "second");
    engine.import_with("foreign:1", "not fetched by us");
    let mut node = node(&engine);
    login(&node, "good", Registry::PASSWORD);
    login(&node, "wrong", "guess");
    // The client's own login must not help.
    fs::remove_dir_all(engine.dir.path().join("client")).unwrap();

    let text = start_failure(&mut node, &replica_with_image(1, &one, None));
    assert!(text.contains("auth") && text.contains(&one), "{text}");
    let text = start_failure(&mut node, &replica_with_image(2, &one, Some("wrong")));
    assert!(
        text.contains("unauthorized") && !text.contains("guess"),
        "{text}"
    );
    let text = start_failure(&mut node, &replica_with_image(3, &one, Some("none-such")));
    assert!(text.contains("none-such.json"), "{text}");
    assert!(!engine.has_image(&one));
    // Several replicas share one pull.
    let allocs: Vec<_> = (4..8)
        .map(|n| replica_with_image(n, &one, Some("good")))
        .collect();
    node.add_desired(allocs.clone());
    for alloc in &allocs {
        wait_for("the replica runs the pulled image", || {
            node.logs(alloc.id, None)
                .contains(&"first".to_owned())
                .then_some(())
        });
    }
    let mut always = replica_with_image(8, &two, Some("good"));
    let mut spec: optimus_common::spec::WorkloadSpec = always.spec().unwrap();
    if let Driver::Container(container) = &mut spec.driver {
        container.pull = PullPolicy::Always;
    }
    always.spec = optimus_common::protocol::Blob::encode(&spec);
    node.add_desired([always.clone()]);
    wait_for("the replica runs the pulled image", || {
        node.logs(always.id, None)
            .contains(&"second".to_owned())
            .then_some(())
    });

    // Disk usage is always above a watermark of zero. Images in use, and those the agent did not pull, are kept.
    let everything = ImageGcWatermarks {
        high: 0,
        low: 0,
        unused_for: Duration::ZERO,
    };
    node.stop(always.id);
    node.until(always.id, "stopped", |s| s.phase == Phase::Stopped);
    wait_for("its container is gone", || {
        (!engine
            .containers()
            .iter()
            .any(|c| c.contains(&always.id.to_string())))
        .then_some(())
    });
    let watermarks = ImageGcWatermarks {
        high: 101,
        ..everything
    };
    assert_eq!(
        node.block_on(node.agent().collect_images(watermarks)),
        0,
        "no image must be deleted below the high watermark"
    );
    assert_eq!(node.block_on(node.agent().collect_images(everything)), 1);
    assert!(
        engine.has_image(&one)
            && !engine.has_image(&two)
            && engine.has_image("foreign:1")
            && engine.has_image(super::engine::IMAGE)
    );

    // An untrusted CA.
    engine.stop();
    engine.trust = None;
    engine.start();
    let text = start_failure(&mut node, &replica_with_image(9, &two, Some("good")));
    assert!(text.contains("certificate"), "{text}");
}

#[test]
fn stalled_pull_times_out_without_blocking_other_starts() {
    let engine = Engine::new();
    let mut node = node(&engine);
    // Accepts connections but never responds.
    let silent = TcpListener::bind((engine.bridge_ip.as_str(), 0)).unwrap();
    let image = format!("{}/shop/slow:1", silent.local_addr().unwrap());
    let mut slow = container_spec_with("sleep 1000", |c| {
        c.image = image;
        c.pull_timeout = Span::secs(2);
    });
    slow.restart.delay = Span::secs(30);
    let slow = replica(1, &slow, None);
    let other = replica(2, &super::container_spec("sleep 1000"), None);
    let started = Instant::now();
    node.add_desired([slow.clone(), other.clone()]);
    node.until(other.id, "running", |s| s.phase == Phase::Running);
    let status = node.until(slow.id, "given up", |s| s.phase == Phase::Backoff);
    let text = status.reason.unwrap().root_cause().to_string();
    assert!(text.contains("timed out after 2s"), "{text}");
    assert!(
        started.elapsed() < Duration::from_secs(25),
        "{:?}",
        started.elapsed()
    );
}

/// Relays connections to a registry, and limits its responses to about 100 kB per second. Returns the relay's address.
fn throttle(registry: &Registry, ip: &str) -> String {
    const CONNECTIONS_MAX: usize = 100;
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = registry.address.clone();
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(&target)?;
        let mut from_client = client.try_clone()?;
        let mut to_server = server.try_clone()?;
        thread::spawn(move || io::copy(&mut from_client, &mut to_server));
        thread::spawn(move || -> io::Result<()> {
            let mut chunk = [0; 10_000];
            while let length @ 1.. = server.read(&mut chunk)? {
                client.write_all(&chunk[..length])?;
                thread::sleep(Duration::from_millis(100));
            }
            Ok(())
        });
        Ok(())
    };
    thread::spawn(move || {
        let mut clients = listener.incoming().take(CONNECTIONS_MAX);
        clients.try_for_each(|client| relay(client?))
    });
    address
}

#[test]
fn slow_pull_completes_and_its_image_is_found_by_digest_after_the_tag_moves() {
    let (engine, registry) = engine_and_registry();
    let tag = registry.push(&engine, "shop/app:1", "first");
    let slow = format!("{}/shop/app:1", throttle(&registry, &engine.bridge_ip));
    let mut node = node(&engine);
    login(&node, "good", Registry::PASSWORD);
    let replica_of = |n, image: &str, recorded: Option<ResolvedImage>| {
        let spec = container_spec_with("cat /mark; echo; exec sleep 1000", |c| {
            c.image = image.to_owned();
            c.auth = Some("good".to_owned());
            c.pull_timeout = Span::secs(6); // the pull takes about twice as long
            c.resolved = recorded.map(Box::new);
        });
        replica(n, &spec, None)
    };
    let first = replica_of(1, &slow, None);
    node.add_desired([first.clone()]);
    node.until(
        first.id,
        "pulling",
        |s| matches!(s.reason, Some(Reason::Fetching { total, .. }) if total.0 > 0),
    );
    let status = node.ready(first.id);
    assert_eq!(status.restarts, 0);

    // The node then resembles another one, which has an image of its own under the tag, and other IDs.
    let recorded = ResolvedImage {
        reference: tag.clone(),
        id: format!("sha256:{}", "0".repeat(64)),
        content: None,
        ..*status.image.unwrap()
    };
    registry.push(&engine, "shop/app:1", "second");
    engine.import_with(&tag, "local");
    let second = replica_of(2, &tag, Some(recorded.clone()));
    node.add_desired([second.clone()]);
    node.logged(second.id, "first");

    let lost = ResolvedImage {
        digests: vec![recorded.id.clone()],
        ..recorded
    };
    let text = start_failure(&mut node, &replica_of(3, &tag, Some(lost)));
    assert!(
        text.contains("the release runs image 000000000000") && text.contains("the pull failed"),
        "{text}"
    );
}

/// No GPU is needed to see that Docker looks for NVIDIA's toolkit, which the test host must therefore lack.
#[test]
fn assigned_gpu_is_requested_from_the_engine() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let groups = r#"[{"vendor": "nvidia", "type": "gpu", "name": "t4", "ids": ["GPU-0"], "paths": {"GPU-0": ["/dev/full"]}}]"#;
    node.configure(&format!(
        "nvidia = false\ndevices = [[\"echo\", '{groups}']]"
    ));
    let mut spec = super::container_spec("sleep 1000");
    spec.placement.assigned_devices = vec![AssignedDevice {
        kind: "nvidia/gpu/t4".into(),
        id: "GPU-0".into(),
    }];
    let text = start_failure(&mut node, &replica(1, &spec, None));
    assert!(
        text.contains("[[gpu]]") && text.contains("NVIDIA Container Toolkit"),
        "{text}"
    );
}
