//! Decides whether a service stops before its replacement starts, as every service does under Docker Compose.
//!
//! Stopping first is `max_surge = 0`. For a release without that setting, the reconciler decides.

use serde_json::Value;

use super::project::Service;

/// Writes `update.max_surge`, unless `x-optimus` has chosen how the service is updated. It must agree with
/// `WorkloadSpec::stops_first_as_compose_service`, which covers the releases of older converters.
pub(super) fn convert(service: &mut Service<'_>) {
    let order = service.node.get("deploy").get("update_config").get("order");
    if service.kind != "service" {
        // A daemon always stops first.
        order.accept(&["stop-first"]);
        return;
    }
    let starts_first = order.accept(&["start-first"]);
    let stops_first = order.accept(&["stop-first"]);
    if service
        .fields
        .get("update")
        .is_some_and(|update| update == "rolling")
    {
        service.fields.remove("update");
    }
    let field = |name: &str| service.fields.get(name).unwrap_or(&Value::Null);
    let update = field("update");
    // A percentage of unavailable replicas can round to 0, which is invalid without a surge. The control plane decides then.
    let is_chosen = !(update.is_null() || update.is_object())
        || update.get("strategy").is_some_and(|name| name != "rolling")
        || update.get("max_surge").is_some()
        || update
            .get("max_unavailable")
            .is_some_and(|most| most == 0 || most.is_string());
    if is_chosen {
        return;
    }
    let is_web = !field("port").is_null()
        || !field("ports")["http"].is_null()
        || !field("ingress")["port"].is_null();
    let has_route =
        !field("domain").is_null() || (is_web && field("ingress")["default_url"] != false);
    if starts_first {
        let parallel = update["parallel"].as_u64().unwrap_or(1);
        service.set("update.max_surge", parallel);
    } else if stops_first || !has_route || super::volumes::has_writable_mount(service) {
        service.set("update.max_surge", 0);
    }
}
