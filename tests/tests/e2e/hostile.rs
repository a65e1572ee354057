//! Sends random and mutated bytes to the real server's ports. It must return clear errors, without panics or memory
//! growth.
//!
//! The number of inputs is bounded, and only loopback is used. The memory check compares the server after a warm-up
//! with the server after the whole run.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_api::limits::{CONNECTIONS_PER_ADDRESS, HANDSHAKE_TIMEOUT};
use optimus_host::open_files;
use optimus_tests::harness::*;

/// Rounds of each kind of input in the measured part. The warm-up runs half as many.
const ROUNDS: u64 = 400;

/// A SplitMix64 generator, so that every run is the same.
struct Random(u64);
impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
    fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }
    fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n).map(|_| self.next() as u8).collect()
    }
    /// Changes, drops, duplicates and inserts bytes.
    fn mutate(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = bytes.to_vec();
        for _ in 0..=self.below(6) {
            if out.is_empty() {
                break;
            }
            let at = self.below(out.len());
            match self.below(4) {
                0 => out[at] = self.next() as u8,
                1 => drop(out.remove(at)),
                2 => out.insert(at, self.next() as u8),
                _ => {
                    let chunk = out[at..(at + self.below(32)).min(out.len())].to_vec();
                    out.splice(at..at, chunk);
                }
            }
        }
        out
    }
}

struct Target {
    api: u16,
    quic: u16,
    tls: Arc<rustls::ClientConfig>,
    token: String,
}

/// Reads the server's own CLI context by name. It is marked as the current context only after the server already
/// responds.
fn context(sandbox: &Sandbox) -> serde_json::Value {
    serde_json::from_str(
        &fs::read_to_string(sandbox.path("config/optimus/contexts/server.json")).unwrap(),
    )
    .unwrap()
}

impl Target {
    fn from_sandbox(sandbox: &Sandbox) -> Self {
        use rustls_pki_types::pem::PemObject;
        let context = context(sandbox);
        let mut roots = rustls::RootCertStore::empty();
        let pem = context["ca_pem"].as_str().unwrap();
        roots
            .add(rustls_pki_types::CertificateDer::from_pem_slice(pem.as_bytes()).unwrap())
            .unwrap();
        let tls = rustls::ClientConfig::builder_with_provider(optimus_host::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Target {
            api: sandbox.api_port,
            quic: sandbox.agent_port,
            tls: Arc::new(tls),
            token: context["token"].as_str().unwrap().to_owned(),
        }
    }

    /// Sends raw bytes to the TLS port.
    fn raw_tcp(&self, bytes: &[u8]) {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.api)) else {
            return;
        };
        stream
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read(&mut [0u8; 256]);
    }

    /// Sends bytes over a valid TLS connection and returns the response.
    fn send_tls(&self, bytes: &[u8]) -> Vec<u8> {
        self.send_tls_over(TcpStream::connect(("127.0.0.1", self.api)).unwrap(), bytes)
    }

    fn send_tls_over(&self, tcp: TcpStream, bytes: &[u8]) -> Vec<u8> {
        tcp.set_read_timeout(Some(Duration::from_millis(300)))
            .unwrap();
        let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
        let mut stream = rustls::StreamOwned::new(
            rustls::ClientConnection::new(self.tls.clone(), name).unwrap(),
            tcp,
        );
        let _ = stream.write_all(bytes);
        let mut response = Vec::new();
        let mut buffer = [0u8; 4096];
        while response.len() < 64 * 1024 {
            match stream.read(&mut buffer) {
                Ok(0) | Err(_) => break,
                Ok(n) => response.extend_from_slice(&buffer[..n]),
            }
            // Stop after one response, to avoid waiting for the read timeout.
            if String::from_utf8_lossy(&response).contains("\r\n\r\n") {
                break;
            }
        }
        response
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Vec<u8> {
        format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost:{}\r\nAuthorization: Bearer {}\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            self.api,
            self.token,
            body.len()
        )
        .into_bytes()
    }

    fn round(&self, random: &mut Random, rounds: u64) {
        let spec = r#"{"project":"p","environment":"dev","workloads":{"w":{"kind":"service","copies":1}}}"#;
        let seeds = [
            self.request("POST", "/v1/deploy", spec),
            self.request("GET", "/v1/workloads?page_size=10&page_token=abc", ""),
            self.request(
                "POST",
                "/v1/projects/a/envs/b/workloads/c:scale",
                r#"{"copies":2}"#,
            ),
            self.request("GET", "/v1/events?since=0", ""),
            self.request("POST", "/v1/join-tokens", r#"{"ttl":"5s","uses":1}"#),
        ];
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        udp.connect(("127.0.0.1", self.quic)).unwrap();
        for n in 0..rounds {
            let size = random.below(2000);
            let noise = random.bytes(size);
            self.raw_tcp(&noise);
            // A TLS record header gets the noise past the first check.
            self.raw_tcp(&[&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3][..], &noise].concat());
            let mutant = random.mutate(&seeds[n as usize % seeds.len()]);
            let response = self.send_tls(&mutant);
            let text = String::from_utf8_lossy(&response);
            assert!(
                !text.starts_with("HTTP/1.1 500"),
                "{}\n{text}",
                String::from_utf8_lossy(&mutant)
            );
            for _ in 0..4 {
                let _ = udp.send(&noise);
                // A QUIC long header with a supported version: an Initial packet full of noise.
                let mut initial = vec![0xC3, 0, 0, 0, 1, 8];
                initial.extend(random.bytes(1200));
                let _ = udp.send(&initial);
            }
        }
    }
}

fn rss_kib(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    text.lines()
        .find_map(|l| l.strip_prefix("VmRSS:"))
        .unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse()
        .unwrap()
}

#[test]
fn garbage_on_the_ports_is_rejected_without_memory_growth() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    let target = Target::from_sandbox(&sandbox);
    let mut random = Random(2026);
    target.round(&mut random, ROUNDS / 2);
    let pid = sandbox.process(server).pid();
    let warm = rss_kib(pid);
    target.round(&mut random, ROUNDS);
    // The server frees the memory of the last connections once it notices that they are closed.
    let max_rss = warm + warm / 10;
    let began = Instant::now();
    while rss_kib(pid) > max_rss && began.elapsed() < 2 * HANDSHAKE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(100));
    }
    let after = rss_kib(pid);
    assert!(after <= max_rss, "RSS grew from {warm} KiB to {after} KiB");
    sandbox.run(&["status"]).expect(0);
    let log = sandbox.process(server).output();
    assert!(!log.contains("panicked"), "{log}");
}

/// Connects from another loopback address.
fn connect_from(source: [u8; 4], port: u16) -> TcpStream {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let stream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from((source, 0))).unwrap();
        socket
            .connect(SocketAddr::from(([127, 0, 0, 1], port)))
            .await
            .unwrap()
    });
    let stream = stream.into_std().unwrap();
    stream.set_nonblocking(false).unwrap();
    stream
}

#[test]
fn connections_are_limited_per_address() {
    open_files::raise_limit();
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let target = Target::from_sandbox(&sandbox);
    let request = target.request("GET", "/healthz", "");
    let is_served = |connect: &dyn Fn() -> TcpStream| {
        let began = Instant::now();
        // Give up before the silent connections hit the handshake timeout.
        while !target
            .send_tls_over(connect(), &request)
            .starts_with(b"HTTP/1.1 200")
        {
            if began.elapsed() > HANDSHAKE_TIMEOUT / 2 {
                return false;
            }
        }
        true
    };
    let connect_local = || TcpStream::connect(("127.0.0.1", target.api)).unwrap();
    let held: Vec<TcpStream> = (0..CONNECTIONS_PER_ADDRESS)
        .map(|_| connect_local())
        .collect();
    let mut extra = connect_local();
    extra.set_read_timeout(Some(HANDSHAKE_TIMEOUT / 2)).unwrap();
    let closed = match extra.read(&mut [0]) {
        Ok(read) => read == 0,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    };
    assert!(closed, "a connection over the limit must be closed");
    assert!(
        is_served(&|| connect_from([127, 0, 0, 2], target.api)),
        "another address must still be served"
    );
    drop(held);
    assert!(
        is_served(&connect_local),
        "closed connections must free their slots"
    );
}
