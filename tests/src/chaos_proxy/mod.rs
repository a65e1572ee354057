//! A UDP proxy that injects seeded, configurable network faults.
//!
//! The proxy sits in front of one server. Clients are given the proxy's address, and it forwards in both directions. It
//! exists because netem is not available in every kernel. The outcome for the nth datagram in a direction depends only
//! on the seed and the configured faults, not on timing, so a seed reproduces the same faults. All queues are bounded.
//! As in a router, datagrams that do not fit are dropped and counted.
//!
//! ```text
//! client --> listen --rng--> delay queue --> upstream socket (one per client) --> server
//! client <-- listen <-- delay queue <--rng-- upstream socket <-- server
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::rng::TestRng;

/// Maximum number of clients. The one that has been idle longest is evicted.
pub const MAX_FLOWS: usize = 64;
/// Maximum number of delayed datagrams, in both directions together.
pub const MAX_HELD: usize = 8192;
/// Largest datagram.
const MTU: usize = 65_535;
/// Capacity of the queue of server replies that await processing.
const QUEUE: usize = 1024;

/// The direction of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From a client to the server behind the proxy.
    ToServer,
    /// From the server to a client.
    FromServer,
}

/// The faults injected in one direction. The default injects none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Faults {
    /// Delay added to every datagram.
    pub delay: Duration,
    /// Maximum extra delay, uniformly distributed. Jitter above the interval between datagrams reorders them.
    pub jitter: Duration,
    /// Fraction of datagrams dropped, from 0.0 to 1.0.
    pub loss: f64,
    /// Fraction of datagrams delivered twice. The duplicate gets its own jitter.
    pub duplicate: f64,
    /// Fraction of datagrams delayed by `hold`, so that later ones overtake them.
    pub reorder: f64,
    /// Extra delay of a reordered datagram.
    pub hold: Duration,
    /// Drops everything.
    pub blackhole: bool,
}

impl Faults {
    /// Drops everything.
    pub fn blackhole() -> Self {
        Self {
            blackhole: true,
            ..Self::default()
        }
    }
}

/// Datagram counters for one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub received: u64,
    pub delivered: u64,
    pub lost: u64,
    pub duplicated: u64,
    pub reordered: u64,
    /// Dropped because [`MAX_HELD`] was reached.
    pub overflow: u64,
}

/// The delays after which one datagram is delivered: none if it is lost, two if it is duplicated.
#[derive(Clone, Debug, Default, PartialEq)]
struct DeliveryPlan {
    after: Vec<Duration>,
    reordered: bool,
}

impl DeliveryPlan {
    /// Consumes the same amount of randomness for every datagram, so that changing the faults does not shift later
    /// outcomes.
    fn draw(rng: &mut TestRng, faults: &Faults) -> Self {
        let [lose, twice, hold, first, second] = std::array::from_fn(|_| rng.fraction());
        if faults.blackhole || lose < faults.loss {
            return Self::default();
        }
        let reordered = hold < faults.reorder;
        let mut after = vec![
            faults.delay
                + faults.jitter.mul_f64(first)
                + if reordered {
                    faults.hold
                } else {
                    Duration::ZERO
                },
        ];
        if twice < faults.duplicate {
            after.push(faults.delay + faults.jitter.mul_f64(second));
        }
        Self { after, reordered }
    }
}

struct Control {
    faults: BTreeMap<Direction, Faults>,
    counts: BTreeMap<Direction, Counts>,
    upstream: SocketAddr,
}

/// A running proxy. Dropping the handle stops it.
pub struct ChaosProxy {
    addr: SocketAddr,
    control: Arc<Mutex<Control>>,
    task: JoinHandle<()>,
}

impl ChaosProxy {
    /// Listens on a free port of 127.0.0.1 and forwards to `upstream`.
    ///
    /// # Errors
    /// Fails if the socket cannot be bound.
    pub async fn start(seed: u64, upstream: SocketAddr) -> io::Result<Self> {
        Self::start_on(
            seed,
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
            upstream,
        )
        .await
    }

    /// Like [`start`](Self::start), but listens on the given address.
    ///
    /// # Errors
    /// Fails if the socket cannot be bound.
    pub async fn start_on(seed: u64, listen: SocketAddr, upstream: SocketAddr) -> io::Result<Self> {
        let socket = Arc::new(UdpSocket::bind(listen).await?);
        let addr = socket.local_addr()?;
        let control = Arc::new(Mutex::new(Control {
            faults: BTreeMap::new(),
            counts: BTreeMap::new(),
            upstream,
        }));
        let (answers, incoming) = mpsc::channel(QUEUE);
        let proxy = Proxy {
            socket,
            control: control.clone(),
            to_server: TestRng(seed),
            from_server: TestRng(seed ^ 0x5851_f42d_4c95_7f2d),
            flows: BTreeMap::new(),
            delayed: BinaryHeap::new(),
            sequence: 0,
            replies: answers,
        };
        Ok(Self {
            addr,
            control,
            task: tokio::spawn(proxy.run(incoming)),
        })
    }

    /// The address that clients send to.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The address that new clients are forwarded to.
    pub fn upstream(&self) -> SocketAddr {
        self.control.lock().upstream
    }

    /// Sets the faults for one direction. Datagrams that are already queued are not affected.
    pub fn set(&self, direction: Direction, faults: Faults) {
        self.control.lock().faults.insert(direction, faults);
    }

    /// Sets the faults for both directions.
    pub fn set_both(&self, faults: Faults) {
        self.set(Direction::ToServer, faults);
        self.set(Direction::FromServer, faults);
    }

    /// Clears all faults.
    pub fn heal(&self) {
        self.set_both(Faults::default());
    }

    /// Forwards new clients to another address, as if the server had moved.
    pub fn redirect(&self, upstream: SocketAddr) {
        self.control.lock().upstream = upstream;
    }

    /// Returns the counters for one direction.
    pub fn counts(&self, direction: Direction) -> Counts {
        self.control
            .lock()
            .counts
            .get(&direction)
            .copied()
            .unwrap_or_default()
    }
}

impl Drop for ChaosProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A queued datagram, ordered by delivery time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedDatagram {
    at: Instant,
    /// Breaks ties in order of arrival.
    sequence: u64,
    direction: Direction,
    client: SocketAddr,
    bytes: Vec<u8>,
}

/// One client's upstream socket and the task that reads from it.
struct Flow {
    upstream: Arc<UdpSocket>,
    reader: AbortHandle,
    last_used: Instant,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

struct Proxy {
    socket: Arc<UdpSocket>,
    control: Arc<Mutex<Control>>,
    to_server: TestRng,
    from_server: TestRng,
    flows: BTreeMap<SocketAddr, Flow>,
    delayed: BinaryHeap<Reverse<DelayedDatagram>>,
    sequence: u64,
    replies: mpsc::Sender<(SocketAddr, Vec<u8>)>,
}

impl Proxy {
    async fn run(mut self, mut reply_rx: mpsc::Receiver<(SocketAddr, Vec<u8>)>) {
        let mut buffer = vec![0; MTU];
        loop {
            let due = self.delayed.peek().map(|Reverse(datagram)| datagram.at);
            tokio::select! {
                received = self.socket.recv_from(&mut buffer) => {
                    // An error here reports an earlier send to a closed port.
                    if let Ok((len, client)) = received {
                        self.enqueue(Direction::ToServer, client, &buffer[..len]);
                    }
                }
                Some((client, bytes)) = reply_rx.recv() => self.enqueue(Direction::FromServer, client, &bytes),
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
            self.deliver().await;
        }
    }

    /// Applies the faults to a datagram and queues it for delivery.
    fn enqueue(&mut self, direction: Direction, client: SocketAddr, bytes: &[u8]) {
        let rng = match direction {
            Direction::ToServer => &mut self.to_server,
            Direction::FromServer => &mut self.from_server,
        };
        let mut control = self.control.lock();
        let faults = control.faults.get(&direction).copied().unwrap_or_default();
        let counts = control.counts.entry(direction).or_default();
        let plan = DeliveryPlan::draw(rng, &faults);
        counts.received += 1;
        counts.reordered += u64::from(plan.reordered);
        match plan.after.len() {
            0 => counts.lost += 1,
            1 => {}
            _ => counts.duplicated += 1,
        }
        for after in plan.after {
            if self.delayed.len() >= MAX_HELD {
                counts.overflow += 1;
                continue;
            }
            self.sequence += 1;
            let datagram = DelayedDatagram {
                at: Instant::now() + after,
                sequence: self.sequence,
                direction,
                client,
                bytes: bytes.to_vec(),
            };
            self.delayed.push(Reverse(datagram));
        }
    }

    /// Sends all datagrams that are due.
    async fn deliver(&mut self) {
        let now = Instant::now();
        while self
            .delayed
            .peek()
            .is_some_and(|Reverse(datagram)| datagram.at <= now)
        {
            let Some(Reverse(datagram)) = self.delayed.pop() else {
                break;
            };
            let sent = match datagram.direction {
                Direction::ToServer => match self.upstream_of(datagram.client).await {
                    Ok(upstream) => upstream.send(&datagram.bytes).await,
                    Err(e) => Err(e),
                },
                Direction::FromServer => {
                    self.socket.send_to(&datagram.bytes, datagram.client).await
                }
            };
            // A failed send (full buffer, server down) counts as loss, as on any network.
            let mut control = self.control.lock();
            let counts = control.counts.entry(datagram.direction).or_default();
            match sent {
                Ok(_) => counts.delivered += 1,
                Err(_) => counts.lost += 1,
            }
        }
    }

    /// Returns the upstream socket for `client`, creating it on the first datagram.
    async fn upstream_of(&mut self, client: SocketAddr) -> io::Result<Arc<UdpSocket>> {
        if let Some(flow) = self.flows.get_mut(&client) {
            flow.last_used = Instant::now();
            return Ok(flow.upstream.clone());
        }
        if self.flows.len() >= MAX_FLOWS
            && let Some(oldest) = self
                .flows
                .iter()
                .min_by_key(|(_, flow)| flow.last_used)
                .map(|(client, _)| *client)
        {
            self.flows.remove(&oldest);
        }
        let target = self.control.lock().upstream;
        let any = SocketAddr::new(
            if target.is_ipv4() {
                IpAddr::V4(Ipv4Addr::UNSPECIFIED)
            } else {
                [0u16; 8].into()
            },
            0,
        );
        let upstream = Arc::new(UdpSocket::bind(any).await?);
        upstream.connect(target).await?;
        let reader = tokio::spawn(read_replies(client, upstream.clone(), self.replies.clone()))
            .abort_handle();
        self.flows.insert(
            client,
            Flow {
                upstream: upstream.clone(),
                reader,
                last_used: Instant::now(),
            },
        );
        Ok(upstream)
    }
}

async fn read_replies(
    client: SocketAddr,
    upstream: Arc<UdpSocket>,
    reply_tx: mpsc::Sender<(SocketAddr, Vec<u8>)>,
) {
    let mut buffer = vec![0; MTU];
    loop {
        match upstream.recv(&mut buffer).await {
            Ok(len) => {
                if reply_tx
                    .send((client, buffer[..len].to_vec()))
                    .await
                    .is_err()
                {
                    return;
                }
            }
            // The server is down and may come back. Each refused datagram yields one error.
            Err(_) => tokio::task::yield_now().await,
        }
    }
}

#[cfg(test)]
mod tests;
