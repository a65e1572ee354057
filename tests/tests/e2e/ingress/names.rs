//! Tests of service names across nodes.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use optimus_tests::harness::{pid_of, send_signal, wait_for};
use rustix::net::{AddressFamily, RecvFlags, SocketType};

use super::support::{CLI_TIMEOUT, IngressCluster, app, on_node};

const DB: &str = "shop/prod/db";
const CLIENT: &str = "shop/prod/client";
/// Text that only the database's responses contain.
const ROW: &str = "eleven-hammers-and-a-saw";
const QUERY: &str = "busybox wget -qO- http://db:5432/";
const CAPTURE_BUFFER: usize = 64 << 20;

fn db(node: usize) -> String {
    app("db", ROW, &format!("expose = 5432\n{}", on_node(node)))
}

/// Returns a service on the first node that connects as its first action. If that fails, it exits and is restarted.
fn client(name: &str, fields: &str) -> String {
    format!(
        "[service.{name}]\nrun = \"{QUERY} && exec sleep 3600\"\nafter = [\"db\"]\n{}\n{fields}\n",
        on_node(0)
    )
}

#[test]
fn name_works_from_the_start_and_survives_restarts_and_moves() {
    let cluster = IngressCluster::start(1, 2);
    // The second client has a network namespace of its own.
    let clients =
        client("client", "") + &client("private-client", "expose = 9000\nhealth = \"none\"");
    cluster.deploy("shop", &(db(1) + &clients));
    let expect_reachable = |step: &str| {
        for key in [CLIENT, "shop/prod/private-client"] {
            let output = cluster.exec(
                key,
                &format!("{QUERY} && busybox wget -qO- http://db.prod.shop.internal:5432/"),
            );
            assert_eq!(
                output.stdout,
                format!("{ROW} {ROW} "),
                "{key} after {step}: {}",
                output.stderr
            );
            let replica = cluster.ready_replicas(key, 1).remove(0);
            assert!(
                replica["restarts"] == 0 && replica["release"] == 1,
                "after {step}: {replica}"
            );
        }
    };
    expect_reachable("the start");

    let crashed = pid_of(&cluster.ready_replicas(DB, 1)[0]);
    send_signal(crashed, libc::SIGKILL);
    wait_for("db to restart", || {
        (cluster.ready_replicas(DB, 1)[0]["pid"] != crashed).then_some(())
    });
    expect_reachable("a crash");

    cluster.cli(&["restart", DB, CLI_TIMEOUT]).expect(0);
    expect_reachable("a restart");

    cluster.deploy("shop", &(db(0) + &clients));
    assert_eq!(cluster.ready_replicas(DB, 1)[0]["node_name"], "host-0");
    expect_reachable("a move");
}

#[test]
fn traffic_between_nodes_is_encrypted_and_an_exposed_workload_can_connect_out() {
    let cluster = IngressCluster::start(1, 2);
    cluster.deploy("shop", &(db(1) + &client("client", "")));
    cluster.ready_replicas(CLIENT, 1);

    let capture = cluster.namespace(0).run(open_capture).unwrap();
    assert_eq!(
        cluster
            .exec(CLIENT, &format!("{QUERY} | wc -c"))
            .expect(0)
            .stdout
            .trim(),
        (ROW.len() + 1).to_string()
    );
    // A last datagram proves that plain text would have been seen, and that the capture is complete.
    let sender = UdpSocket::bind((cluster.network().client(), 0)).unwrap();
    let control = "end of the capture";
    sender
        .send_to(control.as_bytes(), (cluster.address(0), 9))
        .unwrap();
    let mut tunnelled = Vec::new();
    wait_for("the last datagram", || {
        let mut packet = vec![0; 1 << 16];
        while let Ok((length, _)) =
            rustix::net::recv(&capture, &mut packet[..], RecvFlags::DONTWAIT)
        {
            tunnelled.extend_from_slice(
                tcp_payload_from(cluster.address(1), &packet[..length]).unwrap_or_default(),
            );
            if contains(&packet[..length], control) {
                return Some(());
            }
        }
        None
    });
    assert!(
        tunnelled.len() > ROW.len(),
        "the response did not come from the other node"
    );
    assert!(
        !contains(&tunnelled, ROW) && !contains(&tunnelled, "HTTP/1.1"),
        "{}",
        tunnelled.escape_ascii()
    );

    let outside = TcpListener::bind((cluster.network().client(), 0)).unwrap();
    let url = format!("http://{}/", outside.local_addr().unwrap());
    let serving = std::thread::spawn(move || respond_once(&outside));
    assert_eq!(
        cluster
            .exec(DB, &format!("busybox wget -qO- {url}"))
            .expect(0)
            .stdout,
        "outside"
    );
    serving.join().unwrap().unwrap();
}

/// Opens a socket that receives every incoming IPv4 packet of the calling thread's network namespace.
fn open_capture() -> OwnedFd {
    let socket = rustix::net::socket(
        AddressFamily::PACKET,
        SocketType::DGRAM,
        Some(rustix::net::eth::IP),
    )
    .unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, CAPTURE_BUFFER).unwrap();
    socket
}

/// Returns the payload of an IPv4 packet, if it is a TCP segment from `source`.
fn tcp_payload_from(source: Ipv4Addr, packet: &[u8]) -> Option<&[u8]> {
    if i32::from(*packet.get(9)?) != libc::IPPROTO_TCP || packet.get(12..16)? != source.octets() {
        return None;
    }
    let segment = packet.get(usize::from(packet[0] & 0xf) * 4..)?;
    segment.get(usize::from(segment.get(12)? >> 4) * 4..)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}

fn respond_once(listener: &TcpListener) -> io::Result<()> {
    let (mut stream, _) = listener.accept()?;
    BufReader::new(&stream)
        .lines()
        .map_while(Result::ok)
        .find(String::is_empty);
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\noutside")
}
