//! Converts `service` blocks: checks become `health` and `liveness`, and routing tags become domains.

use serde_json::{Value, json};

use super::command;
use super::task::{Port, Workload, duration};
use crate::routing;
use crate::source::Node;

const FABIO_PREFIX: &str = "urlprefix-";

pub(super) fn convert(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    for service in &task.services {
        if task.kind == "job" {
            workload.report(service, "a job has no service name, checks or routes");
            continue;
        }
        service.get("provider").accept(&["nomad", "consul"]);
        if let Some(name) = workload
            .literal(&service.get("name"))
            .filter(|name| *name != task.name)
        {
            workload.warn(
                &service.get("name"),
                format!("other workloads reach `{name}` by the name `{}`", task.name),
            );
        }
        let port = service.get("port").read(|label| task.port(label));
        for check in service.get("check").items() {
            convert_check(workload, service, &check, port);
        }
        route(workload, service, port);
    }
    if task.kind == "job" || workload.fields.contains_key("health") {
        return;
    }
    // Without a check, Nomad counts a running task as healthy, even if it does not listen on its first port.
    if workload.fields.contains_key("before") {
        workload.set(
            "health",
            if task.ports.is_empty() {
                json!({ "command": ["true"] })
            } else {
                json!("tcp")
            },
        );
        workload.warn(
            &task.node,
            "`health` was added, because the `before` commands of a prestart task require a check",
        );
    } else if !task.ports.is_empty() {
        workload.set("health", "none");
    }
}

fn convert_check(
    workload: &mut Workload<'_, '_>,
    service: &Node<'_>,
    check: &Node<'_>,
    service_port: Option<&Port>,
) {
    if workload.fields.contains_key("health") {
        return workload.report(check, "skipped, because a workload has one `health` check");
    }
    let task = workload.task;
    let kind = check.get("type");
    let port = if check.get("port").exists() {
        check.get("port").read(|label| task.port(label))
    } else {
        service_port
    };
    let mut probe = match (kind.text().unwrap_or_default().as_str(), port) {
        ("script", _) if check.peek()["task"].as_str().is_none_or(|name| name == task.node.key()) => {
            check.get("task").mark_used();
            json!({ "command": command::line(workload, check) })
        }
        ("tcp", Some(_)) => json!({ "tcp": true }),
        ("grpc", Some(_)) => json!({ "grpc": check.get("grpc_service").text().unwrap_or_default() }),
        ("http", Some(_)) => {
            check.get("protocol").accept(&["http"]);
            check.get("method").accept(&["GET"]);
            check.get("tls_skip_verify").accept(&["true"]);
            let scheme = if check.get("protocol").accept(&["https"]) { "https" } else { "http" };
            json!({ scheme: format!("/{}", workload.literal(&check.get("path")).unwrap_or_default().trim_start_matches('/')) })
        }
        _ => return workload.report(check, "skipped, because it does not check a port of this task or run a command in it; set `health`"),
    };
    check.get("name").mark_used(); // It is only a label in Consul.
    let port_name = port
        .filter(|_| task.ports.len() > 1 && probe.get("command").is_none())
        .map(|port| json!(port.name));
    set_present(&mut probe, "port", port_name);
    set_present(
        &mut probe,
        "host",
        check
            .get("header")
            .get("Host")
            .items()
            .first()
            .and_then(Node::text),
    );
    set_present(&mut probe, "interval", duration(&check.get("interval")));
    set_present(&mut probe, "timeout", duration(&check.get("timeout")));
    set_present(
        &mut probe,
        "healthy_after",
        check
            .get("success_before_passing")
            .parse::<u32>()
            .map(|count| count.max(1)),
    );
    set_present(
        &mut probe,
        "unhealthy_after",
        check
            .get("failures_before_critical")
            .parse::<u32>()
            .map(|count| count.max(1)),
    );
    workload.set("health", probe.clone());
    let restart = if check.get("check_restart").exists() {
        check.get("check_restart")
    } else {
        service.get("check_restart")
    };
    if let Some(limit) = restart
        .get("limit")
        .parse::<u32>()
        .filter(|limit| *limit > 0)
    {
        restart.get("ignore_warnings").accept(&["false"]);
        probe["unhealthy_after"] = json!(limit);
        set_present(&mut probe, "grace", duration(&restart.get("grace")));
        workload.set("liveness", probe);
    }
}

fn set_present(table: &mut Value, key: &str, value: Option<impl Into<Value>>) {
    value
        .into_iter()
        .for_each(|value| table[key] = value.into());
}

fn route(workload: &mut Workload<'_, '_>, service: &Node<'_>, port: Option<&Port>) {
    let tags = service.get("tags");
    let mut labels = Vec::new();
    let mut routes = Vec::new();
    let mut others = Vec::new();
    for tag in tags
        .items()
        .iter()
        .filter_map(|tag| workload.literal(tag))
        .collect::<Vec<_>>()
    {
        match (tag.strip_prefix(FABIO_PREFIX), tag.split_once('=')) {
            (Some(route), _) => match fabio_route(route) {
                Ok(route) => routes.push(route),
                Err(why) => workload.warn(&tags, format!("`{tag}` is skipped, because {why}")),
            },
            (None, Some((key, value))) if routing::is_routing_label(key) => {
                labels.push((key.to_owned(), value.to_owned()))
            }
            _ => others.push(tag.clone()),
        }
    }
    if !others.is_empty() {
        workload.warn(
            &tags,
            format!(
                "tags that define no route are skipped: {}",
                others.join(", ")
            ),
        );
    }
    let mut routing = routing::convert(&labels, &[]);
    for domain in std::mem::take(&mut routing.domains) {
        match &routing.guard {
            Some(guard) if routing.is_closed(&domain) => workload.warn(
                &tags,
                format!("{domain} is not routed, because `{}` may protect it; set `domain`, with `ingress.auth` or `ingress.basic_auth`", guard.label),
            ),
            _ if routing.other_ports.contains_key(&domain) => workload.warn(&tags, format!("{domain} is not routed, because it leads to another port; set `domain` and `ingress.ports`")),
            _ => routing.domains.push(domain),
        }
    }
    routing
        .lost
        .iter()
        .for_each(|(key, why)| workload.warn(&tags, format!("`{key}` is skipped: {why}")));
    if routing.domains.is_empty()
        && routing.lost.is_empty()
        && routing.guard.is_none()
        && labels
            .iter()
            .any(|(key, value)| key == "traefik.enable" && value == "true")
    {
        workload.warn(
            &tags,
            "no tag gives a host name, so the workload has no domain; set `domain`",
        );
    }
    routes.extend(
        routing
            .domains
            .into_iter()
            .map(|domain| (domain, routing.strip_prefix)),
    );
    let port = routing
        .port
        .map_or(port, |number| workload.task.port(&number.to_string()));
    for (domain, strip_prefix) in routes {
        let ingress = port.map(|port| {
            let mut ingress = json!({ "port": port.name });
            if strip_prefix {
                ingress["strip_prefix"] = json!(true);
            }
            if !routing.allow.is_empty() {
                ingress["allow"] = json!(routing.allow);
            }
            ingress
        });
        match ingress.filter(|ingress| workload.fields.get("ingress").is_none_or(|earlier| earlier == ingress)) {
            Some(_) if workload.fields.get("domain").and_then(Value::as_array).is_some_and(|known| known.contains(&json!(domain))) => {}
            Some(ingress) => {
                workload.set("ingress", ingress);
                workload.push("domain", domain);
            }
            None => workload.warn(&tags, format!("{domain} is skipped, because all domains of a workload need the same port and prefix handling")),
        }
    }
}

/// Converts `HOST/PATH [strip=PATH]` to a domain, and whether its prefix is removed.
fn fabio_route(route: &str) -> Result<(String, bool), &'static str> {
    let mut words = route.split_whitespace();
    let target = words.next().unwrap_or_default().trim_end_matches('/');
    let (host, path) = target.split_at(target.find('/').unwrap_or(target.len()));
    let options: Vec<&str> = words.collect();
    if host.contains(':') {
        Err("it names a port; use `domain` for HTTP, or `publish` for TCP")
    } else if host.is_empty() {
        Err("it has no host name; set `domain = \"HOST/PATH\"`")
    } else if options.iter().any(|option| {
        option
            .strip_prefix("strip=")
            .map(|strip| strip.trim_end_matches('/'))
            != Some(path)
    }) {
        Err(
            "the only supported option is `strip` with the whole prefix; see `optimus explain ingress`",
        )
    } else {
        Ok((
            format!("{}{path}", host.to_lowercase()),
            !options.is_empty(),
        ))
    }
}
