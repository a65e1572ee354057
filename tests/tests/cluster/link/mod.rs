//! Tests of the agent link over real QUIC on loopback: joining, identity, sessions, reports, logs, and the handling of
//! unknown or misbehaving peers.

mod failover;
mod hostile;
mod joining;
mod rotation;
mod routing;
mod sessions;
mod support;

use optimus_common::spec::*;
use optimus_common::{Bytes, Millicores, Span};

/// An arbitrary valid workload spec.
pub fn spec() -> WorkloadSpec {
    WorkloadSpec {
        kind: Kind::Service,
        driver: Driver::Process,
        run: CommandLine::Argv(vec!["sleep".into(), "1".into()]),
        artifact: None,
        dir: None,
        env: Default::default(),
        user: None,
        replicas: None,
        ports: vec![],
        resources: Resources {
            cpu: Millicores(100),
            cpu_request: None,
            memory_request: Bytes::mib(16),
            memory_limit: Bytes::mib(32),
            pids: 64,
            io: Default::default(),
        },
        health: Health {
            readiness: None,
            liveness: None,
        },
        restart: Restart {
            delay: Span::secs(1),
            delay_max: Span::secs(60),
            reset_after: Span::secs(60),
            when: Default::default(),
        },
        stop: Stop {
            signal: "TERM".into(),
            grace: Span::secs(10),
        },
        update: UpdatePolicy {
            deadline: Span::secs(60),
            ..UpdatePolicy::default()
        },
        logs: Logs {
            size: Bytes::mib(1),
            age: None,
            mask: true,
        },
        secrets: vec![],
        secret_values: Default::default(),
        database: None,
        generated_secrets: Default::default(),
        bindings: Default::default(),
        labels: Default::default(),
        placement: Default::default(),
        schedule: None,
        timeout: None,
        disconnect: None,
        runs: None,
        build: None,
        runtime: Default::default(),
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        network: Default::default(),
    }
}
