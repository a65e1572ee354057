//! A running proxy, and builders for its routing table.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use optimus_common::protocol::ProxyFacts;
use optimus_common::routing::{
    Certificate, Entry, Peer, Replica, Service, ServicePort, TableUpdate,
};
use optimus_common::spec::network::{IngressPolicy, Route};
use optimus_common::{AllocId, Name, NodeId, WorkloadKey};
use optimus_host::tls::Key;
use optimus_proxy::control::{self, Client, NodeSettings};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use uuid::Uuid;

/// The host of [`web`].
pub const HOST: &str = "web.test";
pub const HTTP_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const HTTPS_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
/// Time after which a test that still waits has failed. It is shorter than the proxy's idle timeout.
const PATIENCE: Duration = Duration::from_secs(60);

/// The proxy of one ingress node. It ends with the test's runtime.
pub struct Proxy {
    pub control: Client,
    pub dir: TempDir,
    pub task: JoinHandle<io::Result<()>>,
    /// This node, as other nodes see it.
    pub peer: Peer,
    facts: ProxyFacts,
}

impl Proxy {
    /// Starts a proxy whose table has only its own node.
    pub async fn start() -> Proxy {
        let dir = tempfile::tempdir().unwrap();
        let key = Key::generate().unwrap();
        let node = NodeId(Uuid::now_v7());
        let task = tokio::spawn(optimus_proxy::run(dir.path().to_owned(), file_server()));
        let control = Client::new(dir.path().to_owned());
        eventually(async || control.status().await.is_ok()).await;
        let settings = NodeSettings {
            node,
            key: key.to_pkcs8().to_vec().into(),
            http: (HTTP_IP, 0).into(),
            https: (HTTPS_IP, 0).into(),
            any_ingress_port: false,
            allow_metadata: false,
            tunnel: (Ipv4Addr::LOCALHOST, 0).into(),
            subnet: control::free_subnet(usize::from(rand::random::<u16>())),
        };
        let facts = control.configure(settings).await.unwrap().facts;
        let key_fingerprint = key.fingerprint().to_vec();
        let peer = Peer {
            id: node,
            address: "127.0.0.1".into(),
            tunnel_port: facts.tunnel_port,
            key_fingerprint,
            ingress: true,
            down: false,
            drained: false,
        };
        let mut proxy = Proxy {
            control,
            dir,
            task,
            peer: peer.clone(),
            facts,
        };
        proxy.put([Entry::Node(peer)]).await;
        proxy
    }

    /// Starts a proxy that routes [`HOST`] to one replica on `port`.
    pub async fn serving(port: u16, policy: IngressPolicy) -> Proxy {
        let mut proxy = Proxy::start().await;
        proxy
            .put([Entry::Service(Service {
                policy,
                ..web(vec![proxy.replica(port)])
            })])
            .await;
        proxy
    }

    /// Starts the proxy of a replica on `port`, and one that reaches it by tunnel. Both route [`HOST`] and [`HTTP_IP`].
    pub async fn local_and_remote(port: u16, policy: IngressPolicy) -> [Proxy; 2] {
        let (mut local, mut remote) = (Proxy::start().await, Proxy::start().await);
        let mut service = Service {
            policy,
            ..web(vec![local.replica(port)])
        };
        service.routes.push(Route {
            host: HTTP_IP.to_string(),
            path: String::new(),
        });
        local
            .put([
                Entry::Service(service.clone()),
                Entry::Node(remote.peer.clone()),
            ])
            .await;
        remote
            .put([Entry::Service(service), Entry::Node(local.peer.clone())])
            .await;
        [local, remote]
    }

    pub async fn put(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.update(TableUpdate {
            put: entries.into_iter().collect(),
            ..TableUpdate::default()
        })
        .await;
    }

    pub async fn update(&mut self, update: TableUpdate) {
        self.facts = self.control.update(update).await.unwrap().facts;
    }

    /// Returns a replica on this node whose host port `http` is `port`.
    pub fn replica(&self, port: u16) -> Replica {
        let host_ports = [("http".to_owned(), port)].into();
        Replica {
            alloc: AllocId(Uuid::now_v7()),
            name: "web-0".into(),
            node: self.peer.id,
            release: 1,
            weight: 1,
            host_ports,
        }
    }

    pub fn http(&self) -> SocketAddr {
        (
            HTTP_IP,
            self.facts.http_port.expect("the HTTP port is open"),
        )
            .into()
    }

    pub fn https(&self) -> SocketAddr {
        (
            HTTPS_IP,
            self.facts.https_port.expect("the HTTPS port is open"),
        )
            .into()
    }
}

/// Returns a file server that answers with the directory and the path that it was asked for.
pub fn file_server() -> optimus_proxy::FileServer {
    optimus_proxy::FileServer::new(|dir: std::path::PathBuf, request: http::Request<()>| {
        std::future::ready(http::Response::new(format!(
            "{} {}",
            dir.display(),
            request.uri()
        )))
    })
}

pub fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Returns a service with one route.
pub fn service(workload: &str, host: &str, path: &str, replicas: Vec<Replica>) -> Service {
    Service {
        key: WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name(workload),
        },
        ports: vec![ServicePort {
            number: 80,
            name: name("http"),
        }],
        allow_from: vec![],
        routes: vec![Route {
            host: host.into(),
            path: path.into(),
        }],
        gate: None,
        http_port: name("http"),
        published: vec![],
        policy: IngressPolicy::default(),
        expected: true,
        scales_to_zero: false,
        all_ports: false,
        unready: vec![],
        aliases: vec![],
        fails_over: false,
        noindex_hosts: vec![],
        redirects: Default::default(),
        maintenance: None,
        replicas,
    }
}

/// Returns the service that serves all of [`HOST`].
pub fn web(replicas: Vec<Replica>) -> Service {
    service("web", HOST, "", replicas)
}

/// Returns a self-signed certificate.
pub fn certificate(host: &str) -> Certificate {
    let key = Key::generate().unwrap();
    let leaf = rcgen::CertificateParams::new([host.to_owned()])
        .unwrap()
        .self_signed(key.pair())
        .unwrap();
    Certificate {
        name: host.into(),
        hosts: vec![host.into()],
        chain: vec![leaf.der().to_vec()],
        key: key.to_pkcs8().to_vec().into(),
    }
}

/// Awaits a future, and fails the test if it hangs.
pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future)
        .await
        .expect("timed out")
}

pub async fn eventually(condition: impl AsyncFn() -> bool) {
    optimus_test_support::until_some_within(PATIENCE, "a condition", async || {
        condition().await.then_some(())
    })
    .await;
}

/// Advances the clock of the test's runtime, and so the timers of its proxies.
pub async fn skip_time(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

/// Whether a future that must not finish yet is still waiting after a moment.
pub async fn is_pending(future: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(300), future)
        .await
        .is_err()
}
