//! What a host exposes becomes notices of its node, or of the workload that owns a port.

use optimus_common::model::host_security::{
    HostSecurity, HostTopic, IpProtocol, OpenPort, PortOwner,
};
use optimus_core::open_ports::assign_workloads;

use super::alerts::{running_site, site};
use super::problems::list;
use super::*;

fn database(port: u16, address: &str) -> OpenPort {
    OpenPort {
        port,
        protocol: IpProtocol::Tcp,
        addresses: vec![address.parse().unwrap()],
        owner: PortOwner::Program,
        name: "postgres".to_owned(),
        replica: None,
        workload: None,
        is_database: true,
    }
}

#[test]
fn published_port_of_the_proxy_belongs_to_its_workload() {
    let mut world = World::new(1);
    let mut spec = site(1);
    let name = Name::new("http").unwrap();
    spec.network.publish.insert(name.clone(), 7777);
    spec.ports = vec![Port { name, fixed: None }];
    world.deploy("web", spec);
    world.run(20);
    let mut ports = [7777, 443].map(|number| OpenPort {
        owner: PortOwner::Optimus,
        ..database(number, "::")
    });
    assign_workloads(&world.state, &mut ports);
    let owners = ports.map(|port| port.workload);
    assert_eq!(owners, [Some(key("web").to_string()), None]);
}

#[test]
fn public_databases_and_failed_checks_are_notices_of_their_owners() {
    let (mut world, mut monitor) = running_site();
    monitor.watch(&mut world, 10);
    let before = list(&world, &monitor);
    let replica = world.state.allocs_of(&key("web")).next().unwrap().clone();
    let mut ports = vec![
        database(5432, "::"),
        database(5433, "10.0.0.5"),
        OpenPort {
            replica: Some(replica.id),
            ..database(6379, "203.0.113.7")
        },
    ];
    assign_workloads(&world.state, &mut ports);
    let checks = vec![
        HostTopic::Updates.unknown("apt failed"),
        HostTopic::Ssh.notice("SSH accepts passwords", "use a key"),
    ];
    let report = Arc::new(HostSecurity { ports, checks });
    monitor.latest.hosts.insert(replica.node, report);

    let after = list(&world, &monitor);
    assert_eq!(after.problems, before.problems);
    let added = (after.notices.iter()).filter(|notice| !before.notices.contains(notice));
    let added = added.map(|notice| format!("{} {}", notice.subject, notice.code));
    let node = &world.state.nodes[&replica.node].facts.name;
    let expected = [
        format!("node/{node} public_database"),
        format!("node/{node} ssh_password_login"),
        format!("{} public_database", key("web")),
    ];
    assert_eq!(Vec::from_iter(added), expected);
}
