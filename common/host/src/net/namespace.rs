//! Isolated networks for builds and for workloads with private ports.
//!
//! The processes live in a network namespace that has only a loopback interface. All addresses are routed to it, and
//! every outbound connection is [steered](super::steering) to one socket, whose owner decides whether to relay it. This
//! needs no interfaces, packet forwarding or firewall rules.
//!
//! The namespace is destroyed when its last process has exited and this value is dropped.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use super::dns;
pub use super::dns::RESOLVER;
use super::steering::{self, Destinations};

/// The namespace's own non-loopback address.
pub const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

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
        let handle = std::thread::Builder::new()
            .name("network".into())
            .spawn(move || {
                // SAFETY: this affects only the current thread, which exits at the end of this closure.
                if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
                    return Err(io::Error::last_os_error());
                }
                let namespace = NetworkNamespace::current()?;
                bring_loopback_up()?;
                let egress = with_egress
                    .then(|| set_up_egress(&namespace, None))
                    .transpose()?;
                Ok((namespace, egress))
            })?;
        handle.join().map_err(|_| {
            io::Error::other("the thread that creates the network namespace panicked")
        })?
    }

    /// Opens the namespace of the calling thread.
    pub fn current() -> io::Result<Self> {
        Ok(NetworkNamespace {
            namespace: File::open("/proc/thread-self/ns/net")?,
        })
    }

    /// Opens the namespace of a process or thread.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        Ok(NetworkNamespace {
            namespace: File::open(format!("/proc/{pid}/ns/net"))?,
        })
    }

    /// Returns a number that identifies the namespace while it exists.
    pub fn id(&self) -> io::Result<u64> {
        Ok(self.namespace.metadata()?.ino())
    }

    /// Sets up egress in a namespace that has only a loopback interface. Connections to `127.SUBNET.0.0/16` are
    /// steered too, if `loopback_subnet` is set. It can be repeated; the oldest open sockets receive the connections.
    pub fn egress(&self, loopback_subnet: Option<u8>) -> io::Result<EgressSockets> {
        self.run(|| {
            let sockets = set_up_egress(self, loopback_subnet)?;
            if let Err(error) = super::ping::refuse_outside() {
                tracing::warn!(%error, "failed to add routing rules, so every address will reply to ping in this network");
            }
            Ok(sockets)
        })
    }

    /// Runs `work` with the calling thread in this namespace. Sockets that it creates stay in the namespace.
    pub fn run<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        struct Restore(NetworkNamespace);
        impl Drop for Restore {
            fn drop(&mut self) {
                // A thread that stayed behind would create other workloads' sockets in this one's network.
                if self.0.enter().is_err() {
                    std::process::abort();
                }
            }
        }
        let original = NetworkNamespace::current()?;
        self.enter()?;
        let _restore = Restore(original);
        work()
    }

    /// Steers TCP connections in this namespace to `listener` until the returned link is closed.
    pub fn steer(&self, listener: impl AsFd, destinations: Destinations) -> io::Result<OwnedFd> {
        steering::attach(self.namespace.as_fd(), listener.as_fd(), destinations)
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
    if done == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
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
        let address = libc::in_addr {
            s_addr: u32::from_ne_bytes(OWN_ADDRESS.octets()),
        };
        let address = libc::sockaddr_in {
            sin_family: libc::AF_INET as u16,
            sin_port: 0,
            sin_addr: address,
            sin_zero: [0; 8],
        };
        request.ifr_ifru.ifru_addr =
            std::mem::transmute::<libc::sockaddr_in, libc::sockaddr>(address);
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFADDR, &raw const request)
    };
    if done == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn set_up_egress(
    namespace: &NetworkNamespace,
    loopback_subnet: Option<u8>,
) -> io::Result<EgressSockets> {
    add_address()?;
    match route_all_to_loopback() {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // Any port works, because nothing connects to this address directly.
    let connections = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let dns_socket = dns::bind(RESOLVER)?;
    let steering = namespace.steer(
        &connections,
        Destinations {
            loopback_subnet,
            outbound: true,
        },
    )?;
    connections.set_nonblocking(true)?;
    Ok(EgressSockets {
        connections,
        dns: dns_socket,
        steering,
    })
}

/// Performs `ip route add local default dev lo` over netlink.
fn route_all_to_loopback() -> io::Result<()> {
    const LOOPBACK: u32 = 1; // the first interface of every namespace
    // This is `struct rtmsg`, followed by one attribute.
    let mut body = vec![
        libc::AF_INET as u8,
        0,
        0,
        0,
        libc::RT_TABLE_LOCAL,
        libc::RTPROT_BOOT,
        libc::RT_SCOPE_HOST,
        libc::RTN_LOCAL,
        0,
        0,
        0,
        0,
    ];
    body.extend(8u16.to_ne_bytes());
    body.extend(libc::RTA_OIF.to_ne_bytes());
    body.extend(LOOPBACK.to_ne_bytes());
    netlink_request(libc::RTM_NEWROUTE, libc::NLM_F_CREATE, &body)
}

/// Sends one routing request to the kernel, and waits for its acknowledgement.
pub(super) fn netlink_request(kind: u16, flags: i32, body: &[u8]) -> io::Result<()> {
    let length = (size_of::<libc::nlmsghdr>() + body.len()) as u32;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK | flags) as u16;
    // The sequence number and the sender's ID are 0.
    let request = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        body,
    ]
    .concat();
    // SAFETY: a fresh socket, owned from here on.
    let socket = unsafe {
        let socket = libc::socket(
            libc::AF_NETLINK,
            libc::SOCK_RAW | libc::SOCK_CLOEXEC,
            libc::NETLINK_ROUTE,
        );
        if socket < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(socket)
    };
    let mut reply = [0u8; 256];
    // SAFETY: both buffers live through the calls, with their sizes.
    let received = unsafe {
        if libc::send(
            socket.as_raw_fd(),
            request.as_ptr().cast(),
            request.len(),
            0,
        ) < 0
        {
            return Err(io::Error::last_os_error());
        }
        libc::recv(
            socket.as_raw_fd(),
            reply.as_mut_ptr().cast(),
            reply.len(),
            0,
        )
    };
    // The reply header is followed by 0 or a negated errno.
    let code = reply
        .get(16..20)
        .and_then(|bytes| bytes.try_into().ok())
        .map(i32::from_ne_bytes);
    match code.filter(|_| received >= 20) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::Error::last_os_error()),
    }
}
