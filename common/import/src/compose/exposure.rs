//! Keeps a service from becoming more reachable than its labels and port addresses made it.
//!
//! This step runs after `x-optimus`, so that only an explicit `ingress.auth` or `ingress.basic_auth` opens a closed route.

use optimus_common::spec::{OpenRoutes, StackStorage};
use serde_json::{Value, json};

use super::extension;
use super::project::{Project, Service};
use crate::model::Severity;
use crate::routing::{Guard, GuardKind};

const DEFAULT_URL: &str = "the default URL";

pub(super) fn restrict(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    storage: &StackStorage,
) {
    if service.is_job() {
        return;
    }
    // `ingress: false` is short for a table, which must not replace the protection.
    if let Some(Value::Bool(default_url)) = service.fields.get("ingress").cloned() {
        service
            .fields
            .insert("ingress".into(), json!({ "default_url": default_url }));
    }
    if service
        .fields
        .get("ingress")
        .is_some_and(|table| !table.is_object())
    {
        return; // validation refuses it
    }
    if !service.routing.allow.is_empty() && setting(service, "allow").is_null() {
        service.set("ingress.allow", service.routing.allow.clone());
    }
    if !setting(service, "auth").is_null() || !setting(service, "basic_auth").is_null() {
        return;
    }
    let running = storage
        .open_routes
        .iter()
        .find(|(name, _)| name.as_str() == service.name);
    let running = running
        .map(|(_, routes)| routes.clone())
        .unwrap_or_default();
    match service.routing.guard.clone() {
        Some(guard) => close_guarded(project, service, &guard, &running),
        None => close_bound_port(project, service, &running),
    }
}

fn setting<'f>(service: &'f Service<'_>, key: &str) -> &'f Value {
    service
        .fields
        .get("ingress")
        .map_or(&Value::Null, |table| &table[key])
}

fn has_default_url(service: &Service<'_>) -> bool {
    let field = |name: &str| service.fields.get(name).unwrap_or(&Value::Null);
    let ways = [
        field("port"),
        &field("ports")["http"],
        field("domain"),
        setting(service, "port"),
    ];
    ways.iter().any(|value| !value.is_null()) && *setting(service, "default_url") != false
}

fn close_guarded(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    guard: &Guard,
    running: &OpenRoutes,
) {
    // An allow-list in `x-optimus` takes the place of those that could not be combined.
    if guard.kind == GuardKind::AllowList && !setting(service, "allow").is_null() {
        return;
    }
    let (cause, line) = match guard.kind {
        GuardKind::Password => (
            "its password hashes cannot be converted",
            "store USER:PASSWORD with `optimus secret set SITE_USERS`, and add `x-optimus: {ingress: {basic_auth: SITE_USERS}}`",
        ),
        GuardKind::AllowList => (
            "the routes of a service share one allow-list",
            "add `x-optimus: {ingress: {allow: [NETWORK]}}`",
        ),
        GuardKind::Other => (
            "this label may restrict access and has no equivalent",
            "add `x-optimus: {ingress: {auth: login}}`",
        ),
    };
    let domains: Vec<String> = match service.fields.get("domain") {
        Some(Value::Array(items)) => items
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        other => Vec::from_iter(other.and_then(Value::as_str).map(str::to_owned)),
    };
    let guarded = domains
        .iter()
        .filter(|domain| service.routing.is_closed(domain));
    let mut closed: Vec<String> = guarded.cloned().collect();
    let closes_default_url = has_default_url(service);
    closed.extend(closes_default_url.then(|| DEFAULT_URL.into()));
    let is_live = |route: &&String| match route.as_str() {
        DEFAULT_URL => running.default_url,
        domain => running
            .domains
            .iter()
            .any(|own| own == domain.trim_end_matches('/')),
    };
    let live: Vec<&str> = closed.iter().filter(is_live).map(String::as_str).collect();
    let node = service.node.get("labels").get(&guard.label);
    if !live.is_empty() {
        let why = format!(
            "{} is public now and would be closed, because {cause}; to keep it public, add `x-optimus: {{ingress: {{auth: none}}}}`; to protect it, {line}",
            live.join(", ")
        );
        return project.refuse(&node, why);
    }
    if closed.is_empty() {
        return;
    }
    let state = if service.is_public {
        // A template refers to its own URL, so the route must exist.
        service.set("ingress.auth", "login");
        "requires an Optimus login"
    } else {
        remove_domains(service, &domains, &closed);
        service.set_some("ingress.default_url", closes_default_url.then_some(false));
        if !service.fields.contains_key("domain") {
            // Otherwise a domain that is added later would be public.
            service.set("ingress.auth", "login");
        }
        "stays closed"
    };
    let why = format!(
        "{} {state}, because {cause}; to open it, {line}, or `{{auth: none}}` to admit everyone",
        closed.join(", ")
    );
    project.note(Severity::Breaks, &node, why);
}

fn remove_domains(service: &mut Service<'_>, domains: &[String], closed: &[String]) {
    let open: Vec<&String> = domains
        .iter()
        .filter(|domain| !closed.contains(domain))
        .collect();
    if let Some(ingress) = service
        .fields
        .get_mut("ingress")
        .and_then(Value::as_object_mut)
    {
        if let Some(ports) = ingress.get_mut("ports").and_then(Value::as_object_mut) {
            ports.retain(|domain, _| !closed.contains(domain));
        }
        ingress.retain(|key, _| key != "redirect_from" || !open.is_empty());
    }
    match open.is_empty() {
        true => _ = service.fields.remove("domain"),
        false => service.set("domain", json!(open)),
    }
}

/// Turns off the default URL of a port that the file publishes on one address only.
fn close_bound_port(project: &mut Project<'_>, service: &mut Service<'_>, running: &OpenRoutes) {
    let address = service
        .fields
        .get("container")
        .and_then(|table| table["bind"].as_str())
        .map(str::to_owned);
    let is_stated = [&project.root, &service.node]
        .iter()
        .any(|table| !table.peek()[extension::KEY]["ingress"].is_null());
    let is_own_address = [&project.root, &service.node]
        .iter()
        .any(|table| !table.peek()[extension::KEY]["container"]["bind"].is_null());
    let is_chosen = service.is_routed()
        || is_own_address
        || (is_stated
            && (*setting(service, "default_url") == true || !setting(service, "port").is_null()));
    let Some(address) = address.filter(|_| !is_chosen && has_default_url(service)) else {
        return;
    };
    let node = service.node.get("ports");
    if running.default_url {
        let why = format!(
            "the default URL is public now and would be closed, because the port is published on {address} only; to keep it public, add `x-optimus: {{ingress: true}}`, or `false` to close it"
        );
        project.refuse(&node, why);
    } else {
        service.set("ingress.default_url", false);
        project.warn(&node, format!("the port is published on {address} only, so it gets no default URL; to open one, add `x-optimus: {{ingress: true}}`"));
    }
}
