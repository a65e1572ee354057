//! Small workload specs and allocations.

use std::collections::BTreeMap;

use optimus_common::ids::{AllocId, Name, WorkloadKey};
use optimus_common::protocol::{Blob, DesiredAlloc};
use optimus_common::spec::{
    Check, CommandLine, Driver, Health, Kind, Logs, Probe, Resources, Restart, Stop, UpdatePolicy,
    WorkloadSpec,
};
use optimus_common::time::Span;
use optimus_common::units::{Bytes, Millicores};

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
            mask: true,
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
        connect_only: false,
        first_request: None,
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
