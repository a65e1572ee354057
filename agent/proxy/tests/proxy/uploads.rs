//! Requests for `ingress.uploads`, which the proxy of the replica's node answers.

use optimus_common::routing::{Entry, Service};
use optimus_common::spec::network::IngressPolicy;
use optimus_proxy::control::{Run, RunNetwork, RunPort};

use crate::backend::echo;
use crate::client::{fetch, request};
use crate::harness::{HOST, Proxy, name, web};

#[tokio::test]
async fn volume_is_served_at_its_path_on_every_node_under_the_service_policy() {
    let (mut local, mut remote) = (Proxy::start().await, Proxy::start().await);
    let port = echo("web").await;
    let replica = local.replica(port);
    let uploads = [("/media", "media"), ("/media/public", "disk/app")];
    let mut service = Service {
        policy: IngressPolicy {
            uploads: uploads
                .map(|(path, source)| (path.to_owned(), source.to_owned()))
                .into(),
            ..IngressPolicy::default()
        },
        ..web(vec![replica.clone()])
    };
    let run = Run {
        alloc: replica.alloc,
        workload: service.key.clone(),
        pid: std::process::id(),
        network: RunNetwork::Host {
            dedicated_uid: None,
            procs_file: None,
        },
        ports: vec![RunPort {
            name: name("http"),
            inner: port,
            host: Some(port),
        }],
        bind: None,
        all_ports: None,
        volumes_dir: Some("/volumes".into()),
    };
    local.control.attach(run).await.unwrap();
    let peers = [local.peer.clone(), remote.peer.clone()];
    for proxy in [&mut local, &mut remote] {
        proxy.put(peers.clone().map(Entry::Node)).await;
        proxy.put([Entry::Service(service.clone())]).await;
    }
    for proxy in [&local, &remote] {
        for (method, path, expected) in [
            ("GET", "/media/a%20b.png?v=1", "/volumes/media /a%20b.png"),
            ("GET", "/media/public/a.png", "/volumes/disk /app/a.png"),
            ("GET", "/media-kit/a.png", "web /media-kit/a.png"),
            ("POST", "/media/new", "web /media/new"),
        ] {
            let response = fetch(proxy.http(), request(HOST, path).method(method)).await;
            assert_eq!(response.body(), expected);
        }
    }

    service.policy.allow = vec!["192.0.2.0/24".parse().unwrap()];
    remote.put([Entry::Service(service)]).await;
    let refused = fetch(remote.http(), request(HOST, "/media/a.png")).await;
    assert_eq!(refused.status(), 403);
}
