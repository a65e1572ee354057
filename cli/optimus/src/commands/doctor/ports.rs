//! Checks which program holds each port that this host needs.
//!
//! The ports are looked up in `/proc`. Binding them as a test could make a server or proxy fail that starts at that moment.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use super::process::{self, is_optimus};
use super::report::{Check, Verdict};
use super::roles::{Host, Instance};

/// States in `/proc/net`: a listening TCP socket, and a UDP socket that is bound but not connected.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

struct Port<'a> {
    instance: &'a Instance,
    protocol: &'static str,
    address: SocketAddr,
    /// The key that sets the address in the role's configuration file.
    key: &'static str,
    /// What happens if another program holds the port.
    consequence: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Holder {
    Nobody,
    Program {
        pid: u32,
        name: String,
    },
    /// The socket belongs to another user or to another PID namespace.
    Hidden,
}

pub fn check(host: &Host) -> Vec<Check> {
    let mut ports = Vec::new();
    if let Some(server) = &host.server {
        let port = |protocol, address, key| Port {
            instance: &server.instance,
            protocol,
            address,
            key,
            consequence: "the server cannot start",
        };
        ports.extend([
            port("tcp", server.api_listen, "api_listen"),
            port("udp", server.agent_listen, "agent_listen"),
        ]);
    }
    if let Some(agent) = &host.agent {
        let port = |address, key, consequence| Port {
            instance: &agent.instance,
            protocol: "tcp",
            address,
            key,
            consequence,
        };
        ports.extend([
            port(
                agent.listen.http,
                "http_listen",
                "this node cannot serve HTTP",
            ),
            port(
                agent.listen.https,
                "https_listen",
                "this node cannot serve HTTPS",
            ),
            port(
                agent.listen.tunnel,
                "tunnel_listen",
                "the proxy uses a random port, which a firewall may block",
            ),
        ]);
    }
    let check = |port: &Port<'_>| {
        let verdict = match find_holder(port.protocol, port.address) {
            Ok(holder) => judge(port, &holder),
            Err(error) => {
                Verdict::skipped(format!("cannot read /proc/net/{}: {error}", port.protocol))
            }
        };
        verdict.about("port", format!("{}/{}", port.address.port(), port.protocol))
    };
    // Port 0 selects any free port.
    ports
        .iter()
        .filter(|port| port.address.port() != 0)
        .map(check)
        .collect()
}

fn judge(port: &Port<'_>, holder: &Holder) -> Verdict {
    let Port {
        instance,
        protocol,
        address,
        key,
        consequence,
    } = port;
    let role = instance.role;
    let is_server = instance.role == "server";
    let taken = |program: &str, stop: &str| {
        let fix = format!("{stop}, or set {key} in /etc/optimus/{role}.toml");
        Verdict::failed(format!("held by {program}, so {consequence}"), fix)
            .fails_only_if(is_server)
    };
    match holder {
        Holder::Nobody => Verdict::ok("free"),
        Holder::Program { pid, name } if is_optimus(name) => {
            // The proxy outlives its agent, so only a server's ports can be matched to a process.
            let is_own = instance.is_set_up
                && (!is_server
                    || instance
                        .running()
                        .is_some_and(|process| process.pid == *pid));
            if is_own {
                Verdict::ok(format!("held by Optimus (pid {pid})"))
            } else {
                taken(
                    &format!("another Optimus process (pid {pid})"),
                    "stop that process",
                )
            }
        }
        Holder::Program { pid, name } => {
            taken(&format!("{name} (pid {pid})"), &format!("stop {name}"))
        }
        Holder::Hidden if instance.is_set_up && !matches!(instance.process, Ok(None)) => {
            Verdict::skipped("in use by a process that this user cannot inspect")
        }
        Holder::Hidden => taken(
            "another program",
            &format!(
                "stop the program that `sudo ss -lnp --{protocol} sport = :{}` shows",
                address.port()
            ),
        ),
    }
}

fn find_holder(protocol: &str, address: SocketAddr) -> io::Result<Holder> {
    let state = if protocol == "tcp" {
        TCP_LISTEN
    } else {
        UDP_UNCONNECTED
    };
    // The second table is missing on a host without IPv6.
    let tables = [
        Some(File::open(format!("/proc/net/{protocol}"))?),
        File::open(format!("/proc/net/{protocol}6")).ok(),
    ];
    for line in tables
        .into_iter()
        .flatten()
        .flat_map(|table| BufReader::new(table).lines())
    {
        if let Some((bound, inode)) = parse_socket(&line?, state)
            && conflicts(bound, address)
        {
            return Ok(socket_owner(inode).unwrap_or(Holder::Hidden));
        }
    }
    Ok(Holder::Nobody)
}

/// Parses the local address and the inode from a line of `/proc/net/tcp` or its siblings, if the socket is in `state`.
fn parse_socket(line: &str, state: &str) -> Option<(SocketAddr, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    fields.get(3).filter(|found| **found == state)?;
    let (ip, port) = fields[1].split_once(':')?;
    // The address is printed as 32-bit words in the host's byte order.
    let word = |at: usize| {
        u32::from_str_radix(ip.get(at..at + 8)?, 16)
            .ok()
            .map(u32::to_ne_bytes)
    };
    let bytes = (0..ip.len())
        .step_by(8)
        .map(word)
        .collect::<Option<Vec<_>>>()?
        .concat();
    let ip = <[u8; 4]>::try_from(&bytes[..])
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from))
        .ok()?;
    Some((
        SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?),
        fields.get(9)?.parse().ok()?,
    ))
}

/// Returns whether two sockets cannot both be bound. The IPv6 wildcard is assumed to cover IPv4, as it does by default.
fn conflicts(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |wide: SocketAddr, other: SocketAddr| {
        wide.ip().is_unspecified() && (wide.is_ipv6() || other.is_ipv4())
    };
    a.port() == b.port() && (a.ip() == b.ip() || covers(a, b) || covers(b, a))
}

fn socket_owner(inode: u64) -> Option<Holder> {
    let link = format!("socket:[{inode}]");
    let holds_socket = |pid: &u32| {
        let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        descriptors.any(|descriptor| {
            fs::read_link(descriptor.path()).is_ok_and(|target| target == Path::new(&link))
        })
    };
    let pid = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .find(holds_socket)?;
    Some(Holder::Program {
        pid,
        name: process::name(pid)?,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::super::process::Process;
    use super::super::report::Status;
    use super::*;

    fn verdict(role: &'static str, running: Option<u32>, holder: &Holder) -> Verdict {
        let process = Ok(running.map(|pid| Process {
            pid,
            ..Process::default()
        }));
        let instance = Instance {
            role,
            data_dir: "/data".into(),
            is_set_up: true,
            is_default: true,
            process,
        };
        let address = "0.0.0.0:7600".parse().unwrap();
        judge(
            &Port {
                instance: &instance,
                protocol: "tcp",
                address,
                key: "api_listen",
                consequence: "it fails",
            },
            holder,
        )
    }

    #[test]
    fn a_taken_port_fails_a_server_and_warns_an_agent() {
        let nginx = Holder::Program {
            pid: 7,
            name: "nginx".into(),
        };
        let expected = Verdict::failed(
            "held by nginx (pid 7), so it fails",
            "stop nginx, or set api_listen in /etc/optimus/server.toml",
        );
        assert_eq!(verdict("server", None, &nginx), expected);
        assert_eq!(verdict("agent", None, &nginx).status, Status::Warning);
        assert_eq!(
            verdict("server", None, &Holder::Hidden).status,
            Status::Failed
        );
        assert_eq!(
            verdict("server", Some(7), &Holder::Hidden).status,
            Status::Skipped
        );
        assert_eq!(
            verdict("server", None, &Holder::Nobody),
            Verdict::ok("free")
        );
    }

    #[test]
    fn another_optimus_process_is_a_conflict() {
        let optimus = Holder::Program {
            pid: 7,
            name: "optimus".into(),
        };
        assert_eq!(verdict("server", Some(7), &optimus).status, Status::Ok);
        assert_eq!(verdict("server", None, &optimus).status, Status::Failed);
        assert_eq!(verdict("agent", None, &optimus).status, Status::Ok);
    }

    #[test]
    fn wildcards_conflict_with_the_addresses_that_they_cover() {
        for (a, b, expected) in [
            ("[::]:80", "127.0.0.1:80", true),
            ("10.0.0.1:80", "0.0.0.0:80", true),
            ("0.0.0.0:80", "[::1]:80", false),
            ("10.0.0.1:80", "127.0.0.1:80", false),
            ("[::]:80", "[::]:81", false),
        ] {
            assert_eq!(
                conflicts(a.parse().unwrap(), b.parse().unwrap()),
                expected,
                "{a} {b}"
            );
        }
    }

    #[test]
    fn holders_of_real_sockets_are_found() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (protocol, address) in [
            ("tcp", tcp.local_addr().unwrap()),
            ("udp", udp.local_addr().unwrap()),
        ] {
            let holder = find_holder(protocol, address).unwrap();
            assert!(
                matches!(holder, Holder::Program { pid, .. } if pid == std::process::id()),
                "{protocol}: {holder:?}"
            );
        }
    }
}
