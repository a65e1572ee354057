//! Rewrites service names in environment variables. Compose resolves them as host names; Optimus needs a template that
//! inserts the service's address.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{ImportedWorkload, sanitize_name, scalar};

/// Default ports of well-known images, by prefix of the image name.
const DEFAULT_PORTS: [(&str, u16); 16] = [
    ("postg", 5432),
    ("timescale", 5432),
    ("mysql", 3306),
    ("mariadb", 3306),
    ("redis", 6379),
    ("valkey", 6379),
    ("mongo", 27017),
    ("rabbitmq", 5672),
    ("memcached", 11211),
    ("elasticsearch", 9200),
    ("opensearch", 9200),
    ("minio", 9000),
    ("nats", 4222),
    ("clickhouse", 8123),
    ("mailpit", 1025),
    ("nginx", 80),
];

/// Container ports of each service, published ones first.
pub(super) type ServicePorts = BTreeMap<String, Vec<u16>>;

pub(super) fn service_ports(services: &Map<String, Value>) -> ServicePorts {
    let number = |value: &Value| {
        let text = value.get("target").and_then(scalar).or_else(|| scalar(value))?;
        text.split('/').next()?.rsplit(':').next()?.parse().ok()
    };
    let ports = |service: &Value| {
        let published = service.get("ports").and_then(Value::as_array).into_iter().flatten();
        let exposed = service.get("expose").and_then(Value::as_array).into_iter().flatten();
        let image = service.get("image").and_then(Value::as_str).unwrap_or("").rsplit('/').next().unwrap_or("");
        let default_port = DEFAULT_PORTS.iter().find(|(name, _)| image.starts_with(name)).map(|(_, port)| *port);
        published.chain(exposed).filter_map(number).chain(default_port).collect()
    };
    services.iter().map(|(name, service)| (name.clone(), ports(service))).collect()
}

/// A reference from one service to another.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ServiceReference {
    pub service: String,
    /// Container port of the referenced service.
    pub port: u16,
    /// The client assumes the default port, so the host port must be the same.
    pub fixed: bool,
}

/// Removes from `env` the variables that use services as host names, and returns them as template lines.
pub(super) fn extract_host_variables(
    env: &mut Map<String, Value>,
    own_name: &str,
    listening: &ServicePorts,
    references: &mut Vec<ServiceReference>,
) -> Vec<String> {
    let mut lines = Vec::new();
    let keys: Vec<String> = env.keys().cloned().collect();
    for key in keys {
        let Some(text) = env.get(&key).and_then(Value::as_str).map(str::to_owned) else { continue };
        if text.contains("{{") || text.contains("{%") || text.contains('\n') {
            continue;
        }
        for (service, ports) in listening.iter().filter(|(service, _)| *service != own_name) {
            // Handle `DB_HOST=db`, with an optional matching `DB_PORT`.
            let names_a_host = ["HOST", "HOSTNAME", "SERVER", "ADDR", "ADDRESS"].iter().any(|end| key.to_ascii_uppercase().ends_with(end));
            if text == *service && names_a_host {
                let port_key = key.to_ascii_uppercase().ends_with("HOST").then(|| format!("{}PORT", &key[..key.len() - 4]));
                let explicit_port = port_key.as_ref().and_then(|port_key| env.get(port_key)?.as_str()?.parse().ok());
                let Some(port) = explicit_port.or_else(|| ports.first().copied()) else { break };
                lines.push(format!("{key}={}", service_placeholder(service, "address")));
                if let Some(port_key) = port_key.filter(|_| explicit_port.is_some()) {
                    lines.push(format!("{port_key}={}", port_placeholder(service, port, ports)));
                    env.remove(&port_key);
                }
                references.push(ServiceReference { service: service.clone(), port, fixed: explicit_port.is_none() });
                env.remove(&key);
                break;
            }
            if let Some((replaced, port)) = replace_host(&text, service, ports) {
                lines.push(format!("{key}={replaced}"));
                references.push(ServiceReference { service: service.clone(), port, fixed: false });
                env.remove(&key);
                break;
            }
        }
    }
    lines
}

fn service_placeholder(service: &str, field: &str) -> String {
    format!("{{{{ services.{}[0].{field} }}}}", sanitize_name(service).replace('-', "_"))
}

fn port_placeholder(service: &str, port: u16, ports: &[u16]) -> String {
    match ports.iter().position(|known| *known == port) {
        Some(1..) => service_placeholder(service, &format!("ports.p{port}")),
        _ => service_placeholder(service, "port"),
    }
}

/// Replaces the service's name and port in text such as `postgres://app@db/shop` or `db:5432` with template
/// placeholders.
fn replace_host(text: &str, service: &str, ports: &[u16]) -> Option<(String, u16)> {
    let mut from = 0;
    while let Some(at) = text[from..].find(service).map(|at| at + from) {
        from = at + service.len();
        let (before, after) = (&text[..at], &text[from..]);
        let begins = before.is_empty() || before.ends_with("//") || before.ends_with('@');
        let digits = after.strip_prefix(':').map(|rest| &rest[..rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len())]);
        let explicit_port = digits.and_then(|digits| digits.parse::<u16>().ok());
        let ends = explicit_port.is_some() || (!before.is_empty() && (after.is_empty() || after.starts_with(['/', '?'])));
        if !begins || !ends {
            continue;
        }
        let port = explicit_port.or_else(|| ports.first().copied())?;
        let rest = explicit_port.map_or(after, |_| &after[1 + digits.map_or(0, str::len)..]);
        return Some((
            format!("{before}{}:{}{rest}", service_placeholder(service, "address"), port_placeholder(service, port, ports)),
            port,
        ));
    }
    None
}

/// Gives each referenced service a host port, whether or not the compose file publishes one.
pub(super) fn publish_referenced_ports(workloads: &mut [ImportedWorkload], references: &[ServiceReference]) {
    for ServiceReference { service, port, fixed } in references {
        let name = sanitize_name(service);
        let Some(workload) = workloads.iter_mut().find(|workload| workload.name == name) else { continue };
        let fields = &mut workload.fields;
        if fields.contains_key("ports") || (fields.contains_key("port") && !(*fixed && fields["port"] == "auto")) {
            continue;
        }
        fields.insert("port".into(), if *fixed { json!(port) } else { json!("auto") });
        if fields.contains_key("image") || fields.contains_key("build") {
            let container = fields.entry("container").or_insert_with(|| json!({}));
            container["ports"] = json!({ "http": port });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_is_replaced_only_when_used_as_a_host() {
        let at = "{{ services.db[0].address }}:{{ services.db[0].port }}";
        for (text, expected) in [
            ("postgres://app:db@db/shop", Some(format!("postgres://app:db@{at}/shop"))),
            ("db:5432", Some(at.to_owned())),
            ("redis://db:6379/0", Some(format!("redis://{at}/0"))),
            ("http://db", Some(format!("http://{at}"))),
            ("db", None),
            ("mydb:5432", None),
            ("http://db.example/x", None),
        ] {
            assert_eq!(replace_host(text, "db", &[5432]).map(|(text, _)| text), expected, "{text}");
        }
        assert_eq!(replace_host("db:9000", "db", &[80, 9000]).map(|(_, port)| port), Some(9000));
    }
}
