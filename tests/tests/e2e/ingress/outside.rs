//! What a machine outside the cluster can reach on a node.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use optimus_tests::cluster::Cluster;
use optimus_tests::harness::{CliOutput, wait_for};

use super::support::{IngressCluster, NodeOptions, on_node};

/// The kernel answers for an open or unused port at once, even if the program is busy.
const SILENCE: Duration = Duration::from_millis(250);
const SCAN_THREADS: usize = 8;

/// Accepts TCP connections and echoes datagrams on `$PORT`, over IPv4 and IPv6.
const ECHO: &str = "import os, socket
address = ('::', int(os.environ['PORT']))
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.bind(address)
tcp = socket.create_server(address, family=socket.AF_INET6, dualstack_ipv6=True, backlog=1024)
while True:
    udp.sendto(*udp.recvfrom(64))
";

fn accepts(address: impl Into<IpAddr>, port: u16) -> bool {
    TcpStream::connect_timeout(&SocketAddr::new(address.into(), port), SILENCE).is_ok()
}

fn echoes(address: IpAddr, port: u16) -> bool {
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).unwrap();
    socket.set_read_timeout(Some(SILENCE)).unwrap();
    socket.send_to(b"ping", (address, port)).is_ok() && socket.recv(&mut [0; 64]).is_ok()
}

/// Returns all TCP ports of a node that accept a connection.
pub fn scan(address: Ipv4Addr) -> BTreeSet<u16> {
    std::thread::scope(|scope| {
        let start = |first: usize| {
            let ports = (1..=u16::MAX).skip(first).step_by(SCAN_THREADS);
            scope.spawn(move || Vec::from_iter(ports.filter(|port| accepts(address, *port))))
        };
        let threads: Vec<_> = (0..SCAN_THREADS).map(start).collect();
        let found = threads.into_iter().map(|thread| thread.join().unwrap());
        found.flatten().collect()
    })
}

/// Runs a shell line on a node, outside any replica.
#[track_caller]
pub fn on_host(cluster: &IngressCluster, node: usize, line: &str) -> String {
    let output = cluster.command_on(node, "sh").args(["-ec", line]).output();
    CliOutput::from_output(output.unwrap()).expect(0).stdout
}

/// Returns the first host port of a workload's only replica.
pub fn host_port(cluster: &IngressCluster, key: &str) -> u16 {
    let replica = &cluster.ready_replicas(key, 1)[0];
    let port = replica["ports"].as_object().unwrap().values().next();
    port.unwrap().as_u64().unwrap().try_into().unwrap()
}

fn echo(name: &str, fields: &str) -> String {
    format!(
        "[service.{name}]\nrun = '/usr/bin/python3 echo.py'\ncpu = '0.01..1'\n\
         health = {{ tcp = true, interval = '200ms' }}\n{}\n{fields}\n",
        on_node(0)
    )
}

#[test]
fn replica_ports_are_closed_to_the_outside_even_without_the_agent() {
    // The network's spare host is the visitor, because it can be given an IPv6 address.
    let servers = Cluster::single_on_shared_hosts(2);
    let mut cluster = IngressCluster::start_on(servers, 1, NodeOptions::default());
    let visitor = cluster.network().open(1).unwrap();
    on_host(&cluster, 0, "ip address add fd00::10/64 dev eth0 nodad");
    on_host(&cluster, 1, "ip address add fd00::99/64 dev eth0 nodad");
    let addresses: [IpAddr; 2] = [cluster.address(0).into(), "fd00::10".parse().unwrap()];
    let answers = |port: u16| {
        let probe = || addresses.map(|address| [accepts(address, port), echoes(address, port)]);
        visitor.run(probe).unwrap().concat()
    };
    cluster.write("shop/echo.py", ECHO);
    let tables = [
        echo("closed", "port = 'auto'"),
        echo("open", "port = 'auto'\nopen_ports = true"),
        format!(
            "[service.worker]\nrun = 'env PORT=5555 /usr/bin/python3 echo.py'\ncpu = '0.01..1'\nupdate.min_ready = '1s'\n{}\n",
            on_node(0)
        ),
        echo("private", "port = 8080\ningress.auth = 'login'"),
    ];
    cluster.deploy("shop", &tables.concat());
    let [closed, open] =
        ["closed", "open"].map(|name| host_port(&cluster, &format!("shop/prod/{name}")));
    wait_for("the open port to answer", || {
        (answers(open) == [true; 4]).then_some(())
    });
    assert_eq!(answers(closed), [false; 4]);
    assert_eq!(answers(8080), [false; 4]);
    wait_for("the undeclared port to be closed", || {
        let rules = on_host(&cluster, 0, "nft list ruleset");
        (rules.matches("5555").count() >= 2).then_some(())
    });
    assert_eq!(answers(5555), [false; 4]);
    let from_host = cluster.namespace(0).run(|| accepts(addresses[0], closed));
    assert!(from_host.unwrap());

    cluster.cluster.agents[0].kill();
    on_host(&cluster, 0, "nft flush ruleset");
    wait_for("the proxy to restore the rules", || {
        on_host(&cluster, 0, "nft list tables")
            .contains("optimus")
            .then_some(())
    });
    assert!(!accepts(addresses[0], closed));
    assert!(accepts(addresses[0], open));
}

#[test]
fn nodes_reach_closed_ports_and_changes_need_no_restart() {
    let mut cluster = IngressCluster::start(1, 2);
    let address = cluster.address(0);
    let wait_until = |port: u16, is_open: bool| {
        wait_for(&format!("port {port} to be open: {is_open}"), || {
            (accepts(address, port) == is_open).then_some(())
        });
    };
    cluster.write("shop/echo.py", ECHO);
    let deploy = |fields: &str| {
        let tables =
            echo("web", &format!("port = 'auto'\n{fields}")) + &echo("fixed", "port = 8080");
        cluster.deploy("shop", &tables)
    };
    let output = deploy("");
    assert!(
        output
            .stderr
            .contains("web is reachable only inside the cluster"),
        "{}",
        output.all()
    );
    let web = host_port(&cluster, "shop/prod/web");
    let pid = || cluster.ready_replicas("shop/prod/web", 1)[0]["pid"].clone();
    let first_pid = pid();
    assert!(!accepts(address, web));
    assert!(cluster.namespace(1).run(|| accepts(address, web)).unwrap());
    wait_until(8080, true);

    deploy("open_ports = true");
    wait_until(web, true);
    cluster
        .cli(&["env", "set", "shop/prod", "--require-login"])
        .expect(0);
    wait_until(web, false);
    wait_until(8080, false);
    cluster
        .cli(&["env", "set", "shop/prod", "--no-require-login"])
        .expect(0);
    wait_until(web, true);
    deploy("");
    wait_until(web, false);
    assert_eq!(pid(), first_pid);

    // A private site that asks for the port of another program must not close it.
    let other = cluster
        .namespace(0)
        .run(|| std::net::TcpListener::bind("0.0.0.0:2222"));
    let _other = other.unwrap().unwrap();
    cluster.write("rival/echo.py", ECHO);
    let rival = echo(
        "web",
        "port = 2222\ningress.auth = 'login'\nupdate.deadline = '5s'",
    );
    std::thread::scope(|scope| {
        let deploying = scope.spawn(|| cluster.try_deploy("rival", &rival));
        while !deploying.is_finished() {
            assert!(!on_host(&cluster, 0, "nft list ruleset").contains("2222"));
        }
        assert_ne!(deploying.join().unwrap().code, 0);
    });
    assert!(accepts(address, 2222));

    // A reboot ends the replicas and the rules.
    cluster.cluster.power_off_agent(0);
    on_host(&cluster, 0, "nft flush ruleset");
    cluster
        .network()
        .plug_in(cluster.cluster.agent_host(0))
        .unwrap();
    cluster.cluster.start_agent(0, None);
    wait_until(8080, true);
    let port = wait_for("the replica to listen again", || {
        let port = host_port(&cluster, "shop/prod/web");
        let is_listening = cluster.namespace(0).run(|| accepts(address, port));
        is_listening.unwrap().then_some(port)
    });
    assert!(!accepts(address, port));

    cluster.cli(&["down", "shop/prod", "--yes"]).expect(0);
    wait_for("the table to be removed", || {
        on_host(&cluster, 0, "nft list tables")
            .is_empty()
            .then_some(())
    });
}
