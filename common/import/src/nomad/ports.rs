//! Converts the ports of `network` and `resources.network`, and decides which task each port and service belongs to.

use serde_json::{Map, json};

use super::task::{Port, Task, Workload};
use crate::model::{field_mut, sanitize_name, scalar, unused_name};
use crate::source::Node;

/// The first container port to choose for a program that takes its port from `NOMAD_PORT_*`.
const CHOSEN_PORT_MIN: u16 = 20000;

fn definitions<'s>(networks: &Node<'s>) -> Vec<Node<'s>> {
    networks
        .items()
        .iter()
        .flat_map(|network| network.get("port").entries())
        .collect()
}

fn mentions(task: &Task<'_>, variable: &str, label: &str) -> bool {
    task.node
        .peek()
        .to_string()
        .replace('-', "_")
        .contains(&format!("NOMAD_{variable}_{}", label.replace('-', "_")))
}

fn label(node: &Node<'_>) -> Option<String> {
    scalar(node.peek())
}

/// Distributes the ports and services of one group among its tasks.
pub(super) fn assign(tasks: &mut [Task<'_>]) {
    let Some(group) = tasks.first().map(|task| task.group.clone()) else {
        return;
    };
    let is_leader = |task: &Task<'_>| task.node.get("leader").peek() == true;
    let main = tasks
        .iter()
        .position(is_leader)
        .or_else(|| tasks.iter().position(Task::is_main))
        .unwrap_or(0);
    let services = group.get("service").items();
    let mut owned = Vec::new();
    for definition in definitions(&group.get("network")) {
        let leads_here = |node: &Node<'_>| label(node).as_deref() == Some(definition.key());
        let publishes = |task: &Task<'_>| task.config("ports").items().iter().any(leads_here);
        let serves = |task: &Task<'_>| {
            let named = services
                .iter()
                .filter(|service| service.get("task").peek() == task.node.key())
                .cloned();
            named
                .chain(task.node.get("service").items())
                .any(|service| leads_here(&service.get("port")))
        };
        let listens = |task: &Task<'_>| task.is_main() && mentions(task, "PORT", definition.key());
        let owner = tasks
            .iter()
            .position(publishes)
            .or_else(|| tasks.iter().position(serves))
            .or_else(|| tasks.iter().position(listens));
        owned.push((owner.unwrap_or(main), definition));
    }
    for (index, task) in tasks.iter_mut().enumerate() {
        let from_group = owned
            .iter()
            .filter(|(owner, _)| *owner == index)
            .map(|(_, definition)| definition.clone());
        from_group
            .chain(definitions(&task.node.get("resources").get("network")))
            .for_each(|definition| add_port(task, &definition));
        choose_container_ports(task);
        task.services = task.node.get("service").items();
    }
    for service in services {
        let port = label(&service.get("port")).unwrap_or_default();
        let named = tasks
            .iter()
            .position(|task| service.get("task").accept(&[task.node.key()]));
        let owner = named.or_else(|| tasks.iter().position(|task| task.port(&port).is_some()));
        tasks[owner.unwrap_or(main)].services.push(service);
    }
    // A service with a port number, as used with Consul Connect, is reachable only by other workloads.
    for task in tasks.iter_mut().filter(|task| task.kind != "job") {
        for number in task
            .services
            .clone()
            .iter()
            .filter_map(|service| label(&service.get("port"))?.parse::<u16>().ok())
        {
            if task.port(&number.to_string()).is_none() {
                task.ports.push(Port {
                    label: number.to_string(),
                    name: format!("p{number}"),
                    host: None,
                    inner: Some(number),
                    is_private: true,
                });
            }
        }
    }
}

fn has_own_network(task: &Task<'_>) -> bool {
    task.is_container && task.config("network_mode").peek() != "host"
}

fn add_port(task: &mut Task<'_>, definition: &Node<'_>) {
    let number =
        |node: Node<'_>| node.read(|text| text.parse::<u16>().ok().filter(|port| *port != 0));
    let host = number(definition.get("static"));
    definition
        .get("to")
        .accept(&["-1", &host.unwrap_or(0).to_string()]);
    let mapped = || {
        task.config("port_map")
            .items()
            .iter()
            .find_map(|map| number(map.get(definition.key())))
    };
    let inner = if has_own_network(task) {
        number(definition.get("to")).or_else(mapped)
    } else {
        None
    };
    let name = unused_name(&sanitize_name(definition.key()), |name| {
        task.ports.iter().any(|port| port.name == name)
    });
    task.ports.push(Port {
        label: definition.key().to_owned(),
        name,
        host,
        inner: inner.or(host),
        is_private: false,
    });
    task.ports.sort_by(|a, b| a.name.cmp(&b.name));
}

/// Fixes the container ports that the task reads from a variable, so that its command needs no shell.
fn choose_container_ports(task: &mut Task<'_>) {
    for index in 0..task.ports.len() {
        if has_own_network(task)
            && task.ports[index].inner.is_none()
            && mentions(task, "PORT", &task.ports[index].label)
        {
            task.ports[index].inner = (CHOSEN_PORT_MIN..=u16::MAX)
                .find(|number| task.ports.iter().all(|port| port.inner != Some(*number)));
        }
    }
}

pub(super) fn convert(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    for network in task
        .group
        .get("network")
        .items()
        .into_iter()
        .chain(task.node.get("resources").get("network").items())
    {
        network.get("mode").accept(if task.is_container {
            &["host", "bridge"]
        } else {
            &["host"]
        });
        network.get("mbits").mark_used(); // Nomad ignores it too.
    }
    task.config("ports")
        .items()
        .iter()
        .for_each(|listed| _ = listed.read(|label| task.port(label)));
    let mut host_ports = Map::new();
    for port in &task.ports {
        if port.is_private {
            field_mut(&mut workload.fields, "expose")[&port.name] = json!(port.inner);
            continue;
        }
        host_ports.insert(
            port.name.clone(),
            port.host.map_or(json!("auto"), |number| json!(number)),
        );
        if port.inner != port.host {
            field_mut(&mut workload.fields, "container.ports")[&port.name] = json!(port.inner);
        } else if port.inner.is_none()
            && !["PORT", "ADDR", "HOST_PORT"]
                .iter()
                .any(|variable| mentions(task, variable, &port.label))
        {
            let why = format!(
                "the program must read port `{}` from ${}, because NOMAD_PORT_* is not set",
                port.label,
                variable(task, port)
            );
            workload.warn(&task.node, why);
        }
    }
    match host_ports.get("http") {
        Some(http) if host_ports.len() == 1 => workload.set("port", http.clone()),
        _ => workload.set_some("ports", Some(host_ports).filter(|ports| !ports.is_empty())),
    }
}

/// Returns the variable in which Optimus passes a port.
pub(super) fn variable(task: &Task<'_>, port: &Port) -> String {
    if task.ports.len() == 1 {
        "PORT".into()
    } else {
        format!("PORT_{}", port.name.to_uppercase().replace('-', "_"))
    }
}
