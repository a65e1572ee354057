//! The handler that compares a domain's DNS records with the addresses of the ingress nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use axum::response::Response;
use optimus_api_types::project_setup::{DnsCheck, DnsStatus};
use optimus_common::spec::network::is_host_name;
use optimus_insight::view;

use super::reads;
use crate::problem::ApiError;
use crate::request::context::Ctx;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 16;

reads! {
    DnsQuery {
        /// The host name, which need not have been added yet.
        pub host: String,
    }
}

/// Check whether a host name points to the ingress nodes, according to the server's resolver.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/dns-check", tag = "ingress", operation_id = "check_dns",
    params(DnsQuery), responses((status = 200, body = DnsCheck)))]
pub(crate) async fn check_dns(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DnsQuery = ctx.query()?;
    if !is_host_name(&query.host) {
        return Err(ApiError::bad_request("query: host: not a host name"));
    }
    let state = ctx.read(query.fresh()).await?;
    let _permit = ctx.begin_wait()?;
    let ingress: BTreeSet<IpAddr> = (view::ingress_nodes(&state).into_iter())
        .flat_map(|node| node.public_addresses.into_iter().chain([node.address]))
        .filter_map(|address| address.parse().ok())
        .collect();
    let lookup = tokio::net::lookup_host((query.host.as_str(), 0));
    let resolved = tokio::time::timeout(LOOKUP_TIMEOUT, lookup)
        .await
        .ok()
        .map(|found| {
            let addresses = found.into_iter().flatten();
            addresses
                .map(|address| address.ip().to_canonical())
                .collect()
        });
    ctx.json(state.index, &compare(resolved, &ingress))
}

/// `resolved` is `None` after a timeout.
fn compare(resolved: Option<BTreeSet<IpAddr>>, ingress: &BTreeSet<IpAddr>) -> DnsCheck {
    let status = match &resolved {
        None => DnsStatus::Unknown,
        Some(found) if found.is_empty() => DnsStatus::Missing,
        Some(found) if found.is_subset(ingress) => DnsStatus::Matches,
        Some(_) => DnsStatus::Elsewhere,
    };
    let addresses = resolved.iter().flatten().take(ADDRESSES_MAX);
    DnsCheck {
        status,
        addresses: addresses.map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_foreign_address_is_a_mismatch() {
        let set = |hosts: &[u8]| -> BTreeSet<IpAddr> {
            hosts
                .iter()
                .map(|host| IpAddr::from([192, 0, 2, *host]))
                .collect()
        };
        let status = |found: Option<&[u8]>| compare(found.map(set), &set(&[1, 2])).status;
        assert_eq!(status(Some(&[1])), DnsStatus::Matches);
        assert_eq!(status(Some(&[1, 9])), DnsStatus::Elsewhere);
        assert_eq!(status(Some(&[])), DnsStatus::Missing);
        assert_eq!(status(None), DnsStatus::Unknown);
    }
}
