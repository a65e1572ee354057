//! An isolated network for processes that may reach the internet but nothing in the cluster.
//!
//! The processes live in a network namespace that has only a loopback interface. All addresses are routed to it, and a
//! small eBPF program steers every connection to one agent socket, which still sees the original destination. This
//! needs no interfaces, packet forwarding or firewall rules. The kernel handles TCP, and
//! [`crate::builds::egress_proxy`] decides which connections are allowed.
//!
//! The namespace is destroyed when its last process has exited and this value is dropped.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use super::bpf::{self, ADD, AND, CALL, COPY, EXIT, IF_EQUAL, Instruction, LOAD_MAP, LOAD_WORD, SET, STORE_WORD, UNLESS_EQUAL, op};

/// Address of the DNS resolver inside the namespace. From a range that no real host uses (RFC 2544).
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 53);
const DNS_PORT: u16 = 53;
/// The namespace's own non-loopback address.
const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// A network namespace.
#[derive(Debug)]
pub struct NetworkNamespace {
    namespace: File,
}

/// Sockets that receive the outbound traffic of a namespace.
#[derive(Debug)]
pub struct EgressSockets {
    /// Accepts every connection. The local address of each is its original destination.
    pub connections: TcpListener,
    /// Receives DNS queries.
    pub dns: UdpSocket,
    /// The eBPF link. Connections are steered to the listener as long as it is open.
    pub steering: OwnedFd,
}

impl NetworkNamespace {
    /// Creates a namespace and, with `with_egress`, its egress sockets. Blocking.
    pub fn new(with_egress: bool) -> io::Result<(NetworkNamespace, Option<EgressSockets>)> {
        // Use a separate thread, so that the caller stays in its own namespace.
        let handle = std::thread::Builder::new().name("network".into()).spawn(move || {
            // SAFETY: this affects only the current thread, which exits at the end of this closure.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
                return Err(io::Error::last_os_error());
            }
            let namespace = File::open("/proc/thread-self/ns/net")?;
            bring_loopback_up()?;
            let egress = with_egress.then(|| set_up_egress(&namespace)).transpose()?;
            Ok((NetworkNamespace { namespace }, egress))
        })?;
        handle.join().map_err(|_| io::Error::other("the thread that creates the network namespace panicked"))?
    }

    /// Sets up egress in the network namespace of a container, given one of its processes. The namespace must be
    /// otherwise empty. Blocking.
    pub fn egress_for_pid(pid: u32) -> io::Result<EgressSockets> {
        let handle = std::thread::Builder::new().name("network".into()).spawn(move || {
            let network = NetworkNamespace { namespace: File::open(format!("/proc/{pid}/ns/net"))? };
            network.enter()?;
            set_up_egress(&network.namespace)
        })?;
        handle.join().map_err(|_| io::Error::other("the thread that sets up network egress panicked"))?
    }

    /// Moves the calling thread, and any process it starts afterwards, into the namespace.
    pub fn enter(&self) -> io::Result<()> {
        // SAFETY: the descriptor is open and refers to a network namespace.
        match unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn bring_loopback_up() -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: all zero is a valid request; its fields are set as SIOCSIFFLAGS reads them.
    let done = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[0] = b'l' as libc::c_char;
        request.ifr_name[1] = b'o' as libc::c_char;
        request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Adds a second address to the loopback. With only 127.0.0.1, the C library assumes that the host has no IPv4 and
/// resolves no names.
fn add_address() -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: all zero is a valid request; its fields are set as SIOCSIFADDR reads them.
    let done = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(b"lo:1") {
            *to = *from as libc::c_char;
        }
        let address = libc::in_addr { s_addr: u32::from_ne_bytes(OWN_ADDRESS.octets()) };
        let address = libc::sockaddr_in { sin_family: libc::AF_INET as u16, sin_port: 0, sin_addr: address, sin_zero: [0; 8] };
        request.ifr_ifru.ifru_addr = std::mem::transmute::<libc::sockaddr_in, libc::sockaddr>(address);
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFADDR, &raw const request)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn set_up_egress(namespace: &File) -> io::Result<EgressSockets> {
    add_address()?;
    route_all_to_loopback()?;
    // Any port works, because nothing connects to this address directly.
    let connections = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let dns_socket = UdpSocket::bind((RESOLVER, DNS_PORT))?;
    let steering = steer(namespace, &connections)?;
    connections.set_nonblocking(true)?;
    dns_socket.set_nonblocking(true)?;
    Ok(EgressSockets { connections, dns: dns_socket, steering })
}

/// Performs `ip route add local default dev lo` over netlink.
fn route_all_to_loopback() -> io::Result<()> {
    #[repr(C)]
    struct Request {
        head: libc::nlmsghdr,
        family: u8,
        destination_length: u8,
        source_length: u8,
        service: u8,
        table: u8,
        protocol: u8,
        scope: u8,
        kind: u8,
        flags: u32,
        attribute: libc::nlattr,
        interface: u32,
    }
    const LOOPBACK: u32 = 1; // the first interface of every namespace
    let request = Request {
        head: libc::nlmsghdr {
            nlmsg_len: size_of::<Request>() as u32,
            nlmsg_type: libc::RTM_NEWROUTE,
            nlmsg_flags: (libc::NLM_F_REQUEST | libc::NLM_F_CREATE | libc::NLM_F_ACK) as u16,
            nlmsg_seq: 1,
            nlmsg_pid: 0,
        },
        family: libc::AF_INET as u8,
        destination_length: 0,
        source_length: 0,
        service: 0,
        table: libc::RT_TABLE_LOCAL,
        protocol: libc::RTPROT_BOOT,
        scope: libc::RT_SCOPE_HOST,
        kind: libc::RTN_LOCAL,
        flags: 0,
        attribute: libc::nlattr { nla_len: 8, nla_type: libc::RTA_OIF },
        interface: LOOPBACK,
    };
    // SAFETY: a fresh socket, owned from here on.
    let socket = unsafe {
        let socket = libc::socket(libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_CLOEXEC, libc::NETLINK_ROUTE);
        if socket < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(socket)
    };
    let mut reply = [0u8; 256];
    // SAFETY: both buffers live through the calls, with their sizes.
    let received = unsafe {
        if libc::send(socket.as_raw_fd(), (&raw const request).cast(), size_of::<Request>(), 0) < 0 {
            return Err(io::Error::last_os_error());
        }
        libc::recv(socket.as_raw_fd(), reply.as_mut_ptr().cast(), reply.len(), 0)
    };
    // The reply header is followed by 0 or a negated errno.
    let code = reply.get(16..20).and_then(|bytes| bytes.try_into().ok()).map(i32::from_ne_bytes);
    match code.filter(|_| received >= 20) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::Error::last_os_error()),
    }
}

#[repr(C)]
struct MapCreate {
    kind: u32,
    key_size: u32,
    value_size: u32,
    entries: u32,
    flags: u32,
}

#[repr(C)]
struct MapUpdate {
    map: u32,
    key: u64,
    value: u64,
    flags: u64,
}

#[repr(C)]
struct LinkCreate {
    program: u32,
    target: u32,
    kind: u32,
    flags: u32,
}

const MAP_CREATE: libc::c_int = 0;
const MAP_UPDATE: libc::c_int = 2;
const LINK_CREATE: libc::c_int = 28;
const SOCKET_MAP: u32 = 15;
const TYPE_SOCKET_LOOKUP: u32 = 30;
const ATTACH_SOCKET_LOOKUP: u32 = 36;
// eBPF helper function ids.
const MAP_LOOKUP: i32 = 1;
const SOCKET_RELEASE: i32 = 86;
const SOCKET_ASSIGN: i32 = 124;
// Field offsets in `struct bpf_sk_lookup`.
const PROTOCOL: i16 = 12;
const LOCAL_ADDRESS: i16 = 40;

/// Steers every TCP connection in the namespace to `listener`, except those to loopback addresses, until the returned
/// link is closed.
fn steer(namespace: &File, listener: &TcpListener) -> io::Result<OwnedFd> {
    let map = bpf::bpf_fd(MAP_CREATE, &MapCreate { kind: SOCKET_MAP, key_size: 4, value_size: 8, entries: 1, flags: 0 })?;
    let (key, value) = (0u32, listener.as_raw_fd() as u64);
    let update = MapUpdate { map: map.as_raw_fd() as u32, key: (&raw const key) as u64, value: (&raw const value) as u64, flags: 0 };
    bpf::bpf(MAP_UPDATE, &update)?;
    let program = bpf::load(TYPE_SOCKET_LOOKUP, ATTACH_SOCKET_LOOKUP, &program(map.as_raw_fd()))?;
    let link =
        LinkCreate { program: program.as_raw_fd() as u32, target: namespace.as_raw_fd() as u32, kind: ATTACH_SOCKET_LOOKUP, flags: 0 };
    bpf::bpf_fd(LINK_CREATE, &link)
}

/// Builds the program that selects the map's socket for TCP to any address outside 127.0.0.0/8. Other traffic is
/// unaffected.
fn program(map: i32) -> [Instruction; 22] {
    [
        op(COPY, 0x16, 0, 0), // r6: the lookup context
        op(LOAD_WORD, 0x62, PROTOCOL, 0),
        op(UNLESS_EQUAL, 2, 17, libc::IPPROTO_TCP),
        op(LOAD_WORD, 0x62, LOCAL_ADDRESS, 0),
        op(AND, 2, 0, 0xff), // first octet, in network byte order
        op(IF_EQUAL, 2, 14, 127),
        op(STORE_WORD, 10, -4, 0), // the key, on the stack
        op(LOAD_MAP, 0x11, 0, map),
        op(0, 0, 0, 0),
        op(COPY, 0xa2, 0, 0),
        op(ADD, 2, 0, -4),
        op(CALL, 0, 0, MAP_LOOKUP),
        op(IF_EQUAL, 0, 7, 0),
        op(COPY, 0x07, 0, 0), // r7: the socket
        op(COPY, 0x61, 0, 0),
        op(COPY, 0x72, 0, 0),
        op(SET, 3, 0, 0),
        op(CALL, 0, 0, SOCKET_ASSIGN),
        op(COPY, 0x71, 0, 0),
        op(CALL, 0, 0, SOCKET_RELEASE),
        op(SET, 0, 0, 1),
        op(EXIT, 0, 0, 0),
    ]
}
