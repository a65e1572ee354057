//! Shared helpers for tests that start real agents: a real clock, entropy and spawner, small specs, and machine-wide
//! unique numbers and ports.

mod unsupported;

use std::collections::BTreeMap;
use std::future::Future;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use optimus_common::env::{Clock, Entropy, Env, Spawn};
use optimus_common::ids::{AllocId, Name, WorkloadKey};
use optimus_common::protocol::{Blob, DesiredAlloc};
use optimus_common::spec::{
    Check, CommandLine, Driver, Health, Kind, Logs, Probe, Resources, Restart, Stop, UpdatePolicy,
    WorkloadSpec,
};
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::{Bytes, Millicores};

pub use self::unsupported::Unsupported;

struct RealEnv {
    started: Instant,
    /// Offset of the wall clock, in milliseconds.
    ahead: Arc<AtomicI64>,
}

impl Clock for RealEnv {
    fn now(&self) -> Timestamp {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp(
            u64::try_from(since.as_millis())
                .unwrap_or(u64::MAX)
                .saturating_add_signed(self.ahead.load(Ordering::Relaxed)),
        )
    }
    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl Entropy for RealEnv {
    fn fill(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }
}

impl Spawn for RealEnv {
    fn spawn(&self, _name: &'static str, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(task);
    }
}

/// Returns an environment backed by the real host.
pub fn test_env() -> Env {
    env_ahead(Arc::default())
}

/// Returns an environment whose wall clock is `ahead` milliseconds ahead. The offset can be changed later.
pub fn env_ahead(ahead: Arc<AtomicI64>) -> Env {
    let real = Arc::new(RealEnv {
        started: Instant::now(),
        ahead,
    });
    Env {
        clock: Arc::clone(&real) as _,
        entropy: Arc::clone(&real) as _,
        spawn: real,
    }
}

/// Returns a service spec that runs `argv`, with generous limits and no health check.
pub fn spec(argv: &[&str]) -> WorkloadSpec {
    WorkloadSpec {
        kind: Kind::Service,
        driver: Driver::Process,
        run: CommandLine::Argv(argv.iter().map(|a| (*a).to_owned()).collect()),
        artifact: None,
        dir: None,
        env: BTreeMap::new(),
        user: None,
        replicas: None,
        ports: vec![],
        resources: Resources {
            cpu: Millicores(500),
            cpu_request: None,
            memory_request: Bytes::mib(16),
            memory_limit: Bytes::mib(128),
            pids: 64,
            io: Default::default(),
        },
        health: Health {
            readiness: None,
            liveness: None,
        },
        restart: Restart {
            delay: Span::secs(1),
            delay_max: Span::secs(30),
            reset_after: Span::secs(60),
            when: Default::default(),
        },
        stop: Stop {
            signal: "TERM".into(),
            grace: Span::secs(5),
        },
        update: UpdatePolicy {
            deadline: Span::secs(300),
            ..UpdatePolicy::default()
        },
        logs: Logs {
            size: Bytes::mib(8),
            age: None,
        },
        secrets: vec![],
        secret_values: BTreeMap::new(),
        database: None,
        generated_secrets: Default::default(),
        bindings: Default::default(),
        runtime: Default::default(),
        labels: BTreeMap::new(),
        placement: Default::default(),
        schedule: None,
        timeout: None,
        disconnect: None,
        runs: None,
        build: None,
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        network: Default::default(),
    }
}

/// A readiness or liveness check with short times.
pub fn probe(check: Check) -> Probe {
    let interval = Span::millis(200);
    let timeout = Span::secs(1);
    let grace = Span::millis(0);
    Probe {
        check,
        port: None,
        host: None,
        interval,
        timeout,
        grace,
        healthy_after: 1,
        unhealthy_after: 2,
    }
}

/// Returns allocation `n` of `p/dev/web`, with this spec and no ports.
pub fn desired(n: u128, spec: &WorkloadSpec) -> DesiredAlloc {
    let name = |s: &str| Name::new(s).expect("a fixed, valid name");
    DesiredAlloc {
        id: AllocId(uuid::Uuid::from_u128(n)),
        key: WorkloadKey {
            project: name("p"),
            environment: name("dev"),
            workload: name("web"),
        },
        index: 0,
        release: 1,
        run: true,
        ports: vec![],
        spec: Blob::encode(spec),
    }
}

/// Waits until a newly written program can be executed, by executing it.
///
/// A child that another test is spawning inherits the open file until it execs. Until then, the kernel reports "text
/// file busy".
///
/// # Panics
/// Panics after 20 s.
pub fn wait_until_executable(program: &Path) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let run = || {
        Command::new(program)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
    };
    while run().is_err_and(|error| error.raw_os_error() == Some(libc::ETXTBSY)) {
        assert!(
            Instant::now() < deadline,
            "{} is still being written",
            program.display()
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A number that is unique among all test processes on this machine while this value lives.
pub struct Claim {
    pub number: u16,
    /// An abstract socket, which is released when its owner exits.
    _held: UnixListener,
}

impl Claim {
    /// Claims a free number below `limit` in `namespace`.
    ///
    /// # Panics
    /// Panics if other tests hold all of them.
    pub fn new(namespace: &str, limit: u16) -> Claim {
        // Start each search at a different number: resources of a just-released number may take a moment to go away.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let first = std::process::id().wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let claim = (0..u32::from(limit)).find_map(|n| {
            let number = (first.wrapping_add(n) % u32::from(limit)) as u16;
            let name = SocketAddr::from_abstract_name(format!("optimus-test-{namespace}-{number}"))
                .ok()?;
            Some(Claim {
                number,
                _held: UnixListener::bind_addr(&name).ok()?,
            })
        });
        claim.unwrap_or_else(|| panic!("other tests have all {limit} {namespace}"))
    }
}

/// Host ports that no other test on this machine uses while this lives.
pub struct Ports {
    pub first: u16,
    _claim: Claim,
}

impl Ports {
    /// Number of ports per claim.
    pub const COUNT: u16 = 250;
    /// The port range of all tests, below the kernel's ephemeral ports.
    const ALL: std::ops::Range<u16> = 10_000..32_000;

    /// # Panics
    /// When other tests use all ports.
    pub fn claim() -> Ports {
        let claim = Claim::new("ports", (Self::ALL.end - Self::ALL.start) / Self::COUNT);
        Ports {
            first: Self::ALL.start + claim.number * Self::COUNT,
            _claim: claim,
        }
    }
}
