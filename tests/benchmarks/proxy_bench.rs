//! Runs the proxy without an agent, for `scripts/bench ingress`.
//!
//! Usage: `proxy_bench DIR HTTPS_ADDRESS BACKEND_PORT ROUTES`. `DIR` contains `cert.pem` and `key.pem`. The hosts
//! `app-0.bench.test`, `app-1.bench.test` and so on are separate services, whose one replica is on the backend port.
//! The first service also has a service address, which is written to `DIR/service-address`.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use optimus_common::routing::{
    Certificate, Entry, Peer, Replica, Service, ServicePort, TableUpdate,
};
use optimus_common::spec::network::{IngressPolicy, Route};
use optimus_common::{AllocId, Name, NodeId, WorkloadKey};
use optimus_host::tls::{Key, ServerCertificate};
use optimus_proxy::control::{self, Client, FALLBACK_PORT, NodeSettings, Run, RunNetwork};
use uuid::Uuid;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const NODE: NodeId = NodeId(Uuid::from_u128(1));
const SERVICE_PORT: u16 = 80;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [dir, https, backend_port, routes] = &arguments[..] else {
        return Err("usage: proxy_bench DIR HTTPS_ADDRESS BACKEND_PORT ROUTES".into());
    };
    let dir = PathBuf::from(dir);
    let https = https.parse::<SocketAddr>()?;
    let backend_port = backend_port.parse()?;
    let no_files =
        optimus_proxy::FileServer::new(|_, _| std::future::pending::<http::Response<String>>());
    let proxy = tokio::spawn(optimus_proxy::run(dir.clone(), no_files));
    let client = Client::new(dir.clone());
    while client.status().await.is_err() {
        if proxy.is_finished() {
            return Ok(proxy.await??);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let key = Key::generate()?;
    let subnet = control::free_subnet(0);
    let settings = NodeSettings {
        node: NODE,
        key: key.to_pkcs8().to_vec().into(),
        http: (Ipv4Addr::new(127, 0, 0, 2), 0).into(),
        https,
        any_ingress_port: false,
        allow_metadata: false,
        tunnel: (Ipv4Addr::LOCALHOST, 0).into(),
        subnet,
    };
    client.configure(settings).await?;

    let tls = ServerCertificate::from_pem(
        &std::fs::read(dir.join("cert.pem"))?,
        &std::fs::read(dir.join("key.pem"))?,
    )?;
    let mut put = vec![
        Entry::Node(Peer {
            id: NODE,
            address: "127.0.0.1".into(),
            tunnel_port: None,
            key_fingerprint: vec![],
            ingress: true,
            down: false,
            drained: false,
        }),
        Entry::Certificate(Certificate {
            name: "bench".into(),
            hosts: tls.hosts,
            chain: tls.chain,
            key: tls.key.to_vec().into(),
        }),
    ];
    for number in 0..routes.parse()? {
        put.push(Entry::Service(service(number, backend_port)?));
    }
    client
        .update(TableUpdate {
            generation: 1,
            replace: true,
            put,
            remove: vec![],
        })
        .await?;

    // Every process of this user counts as the workload `client`, which may connect to the services.
    let network = RunNetwork::Host {
        dedicated_uid: Some(rustix::process::geteuid().as_raw()),
        procs_file: None,
    };
    let run = Run {
        alloc: AllocId(Uuid::now_v7()),
        workload: workload("client")?,
        pid: std::process::id(),
        network,
        ports: vec![],
        bind: None,
        all_ports: None,
        volumes_dir: None,
    };
    client.attach(run).await?;
    let address = control::service_address(subnet, 2);
    let facts = client
        .set_addresses(vec![(address, workload("app-0")?)])
        .await?
        .facts;
    facts
        .problems
        .iter()
        .for_each(|problem| eprintln!("{problem}"));
    let port = if facts.service_names {
        SERVICE_PORT
    } else {
        FALLBACK_PORT
    };
    std::fs::write(dir.join("service-address"), format!("{address}:{port}"))?;
    Ok(proxy.await??)
}

fn workload(name: &str) -> Result<WorkloadKey> {
    Ok(WorkloadKey {
        project: Name::new("bench")?,
        environment: Name::new("prod")?,
        workload: Name::new(name)?,
    })
}

fn service(number: u32, backend_port: u16) -> Result<Service> {
    let name = format!("app-{number}");
    let http_port = Name::new("http")?;
    let host_ports = [(http_port.as_str().to_owned(), backend_port)].into();
    Ok(Service {
        key: workload(&name)?,
        ports: vec![ServicePort {
            number: SERVICE_PORT,
            name: http_port.clone(),
        }],
        allow_from: vec![],
        routes: vec![Route {
            host: format!("{name}.bench.test"),
            path: String::new(),
        }],
        gate: None,
        http_port,
        published: vec![],
        policy: IngressPolicy {
            access_log: false,
            ..IngressPolicy::default()
        },
        expected: true,
        scales_to_zero: false,
        all_ports: false,
        unready: vec![],
        aliases: vec![],
        fails_over: false,
        noindex_hosts: vec![],
        redirects: Default::default(),
        maintenance: None,
        replicas: vec![Replica {
            alloc: AllocId(Uuid::now_v7()),
            name: format!("{name}-0"),
            node: NODE,
            release: 1,
            weight: 1,
            host_ports,
        }],
    })
}
