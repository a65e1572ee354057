//! Tests of the `container` settings for ports, capabilities, ulimits and uploaded files.

use std::fs;
use std::net::{TcpStream, UdpSocket};

use optimus_common::AllocId;
use optimus_common::artifact::Digest;
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::protocol::Phase;
use optimus_common::spec::{
    Container, Driver, Mount, MountSource, PortProtocol, Ulimit, Upload, WorkloadSpec,
};
use optimus_common::time::Span;
use optimus_test_support::wait_for;

use super::engine::Engine;
use super::{container_spec, container_spec_with, node, replica, web};
use crate::support::Node;

fn output_of(node: &Node, id: AllocId, line: &str) -> String {
    let argv = ["/bin/sh", "-c", line].map(str::to_owned).to_vec();
    let (end, output) = node.attach(
        id,
        AttachRequest::Exec {
            argv,
            terminal: None,
        },
        b"",
    );
    let output = String::from_utf8(output).unwrap();
    assert_eq!(end, AttachExit::Code(0), "{line}: {output}");
    output
}

fn web_with(change: impl FnOnce(&mut Container)) -> WorkloadSpec {
    let mut spec = web();
    if let Driver::Container(container) = &mut spec.driver {
        change(container);
    }
    spec
}

fn refusal(node: &mut Node, n: u128, spec: &WorkloadSpec) -> String {
    let alloc = replica(n, spec, None);
    node.add_desired([alloc.clone()]);
    node.until(alloc.id, "refused", |s| s.phase == Phase::Backoff)
        .reason
        .unwrap()
        .root_cause()
        .to_string()
}

#[test]
fn ports_are_published_on_the_chosen_address_and_protocols() {
    let engine = Engine::new();
    let mut node = node(&engine);
    node.config.address = engine.bridge_ip.clone();
    node.configure("[container]\nbind = \"node\"");
    let by_node = node.ports.0;
    let by_spec = node.ports.0 + 1;
    let spec = web_with(|container| {
        container.bind = Some("127.0.0.2".into());
        container
            .protocols
            .insert("http".into(), PortProtocol::TcpAndUdp);
    });
    let allocs = [
        replica(1, &web(), Some(by_node)),
        replica(2, &spec, Some(by_spec)),
    ];
    node.add_desired(allocs.clone());
    for alloc in &allocs {
        node.ready(alloc.id);
    }
    let reachable = |port: u16| {
        ["127.0.0.1", "127.0.0.2", &engine.bridge_ip]
            .map(|address| TcpStream::connect((address, port)).is_ok())
    };
    assert_eq!(
        [by_node, by_spec].map(reachable),
        [[true, false, true], [true, true, false]]
    );

    // Nothing listens for UDP in the container, so its kernel counts each datagram under `NoPorts`.
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    wait_for("a datagram reaches the container", || {
        client.send_to(b"ping", ("127.0.0.2", by_spec)).unwrap();
        (output_of(
            &node,
            allocs[1].id,
            "busybox awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp",
        ) != "0\n")
            .then_some(())
    });
}

#[test]
fn capabilities_need_the_permission_of_the_node_and_ulimits_apply() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let line = "busybox ip addr add 127.0.0.9/32 dev lo && echo $(ulimit -Sn) $(ulimit -Hn); exec sleep 1000";
    let admin = container_spec_with(line, |container| {
        container.capabilities = vec!["NET_ADMIN".into()];
        container.ulimits.insert(
            "nofile".into(),
            Ulimit {
                soft: 500,
                hard: 600,
            },
        );
    });
    let text = refusal(&mut node, 1, &admin);
    assert!(
        text.contains("NET_ADMIN") && text.contains("node.toml"),
        "{text}"
    );
    node.drop_all();
    node.configure("[container]\ncapabilities = [\"NET_ADMIN\"]");
    let plain =
        container_spec("busybox ip addr add 127.0.0.9/32 dev lo || echo denied; exec sleep 1000");
    let admin = replica(2, &admin, None);
    let plain = replica(3, &plain, None);
    node.add_desired([admin.clone(), plain.clone()]);
    node.logged(admin.id, "500 600");
    node.logged(plain.id, "denied");
}

#[test]
fn each_replica_mounts_its_own_copy_of_an_upload() {
    let engine = Engine::new();
    let mut node = node(&engine);
    // The node has no server, so put the bundles into its cache.
    let directory = Digest([1; 32]);
    let file = Digest([2; 32]);
    for (digest, path) in [
        (directory, format!("{}/app.conf", Upload::ENTRY)),
        (file, Upload::ENTRY.to_owned()),
    ] {
        let path = node
            .config
            .data_dir
            .join("artifacts/trees")
            .join(digest.to_string())
            .join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "given\n").unwrap();
    }
    let mount = |digest, target: &str, read_only| Mount {
        source: MountSource::Upload(Upload {
            path: "./conf".into(),
            digest,
        }),
        target: target.into(),
        read_only,
    };
    let mounts = vec![
        mount(Some(directory), "/conf", false),
        mount(Some(file), "/one.conf", true),
    ];
    let mut spec = container_spec_with("exec sleep 1000", |container| container.mounts = mounts);
    spec.user = Some("1234".into());
    spec.stop.grace = Span::millis(100);
    let allocs = [replica(1, &spec, None), replica(2, &spec, None)];
    node.add_desired(allocs.clone());
    for alloc in &allocs {
        node.until(alloc.id, "running", |s| s.phase == Phase::Running);
        assert_eq!(
            output_of(
                &node,
                alloc.id,
                "cat /conf/app.conf /one.conf && echo changed > /conf/app.conf"
            ),
            "given\ngiven\n"
        );
    }
    let copy = node
        .config
        .data_dir
        .join("allocs")
        .join(allocs[0].id.to_string())
        .join("1/mounts");
    assert!(copy.is_dir());
    node.stop(allocs[0].id);
    wait_for("the copy is deleted", || (!copy.exists()).then_some(()));

    let missing = container_spec_with("true", |container| {
        container.mounts = vec![mount(None, "/conf", true)]
    });
    let text = refusal(&mut node, 3, &missing);
    assert!(
        text.contains("./conf") && text.contains("not uploaded"),
        "{text}"
    );
}
