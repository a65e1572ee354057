//! Checks the join token of a server that is already a member of a cluster.

use std::path::Path;

use optimus_common::join_token::JoinToken;
use optimus_control_plane::identity::record::IdentityRecord;
use optimus_core::state::Cluster;
use optimus_host::tls;

use crate::error::{StartError, step};

const STEP: &str = "use the join token";

/// The cluster that a token was issued by.
#[derive(Debug, PartialEq, Eq)]
enum Issuer {
    ThisCluster,
    OtherCluster,
    /// Either another cluster, or this one before a CA rotation. Retired CAs are not stored.
    Unknown,
}

fn issuer(pinned_ca: &[u8; 32], cluster: &Cluster) -> Issuer {
    if cluster
        .roots()
        .iter()
        .any(|root| tls::sha256(root) == *pinned_ca)
    {
        Issuer::ThisCluster
    } else if cluster.authorities.signing == 0 {
        Issuer::OtherCluster
    } else {
        Issuer::Unknown
    }
}

/// Refuses a token of another cluster. Returns the server addresses in a token of this cluster, even an expired one.
pub(crate) fn check(
    token: &str,
    record: &IdentityRecord,
    data_dir: &Path,
) -> Result<Vec<String>, StartError> {
    let server = record.server;
    let cluster = record.cluster.id;
    let dir = data_dir.display();
    let member = format!("this server is already server {server} of cluster {cluster}");
    let token = JoinToken::decode(token).map_err(|error| {
        step(STEP)(format!(
            "{error}; {member}, so it also starts without a token"
        ))
    })?;
    let next_step = format!(
        "to stay in this cluster, remove the token; to join the token's cluster, move {dir} away and start again"
    );
    match issuer(&token.ca_sha256, &record.cluster) {
        Issuer::ThisCluster => {
            tracing::info!(
                "{member}, so only the addresses in the join token are used; to join as a new server, move {dir} away"
            );
            Ok(token.servers)
        }
        Issuer::OtherCluster => Err(step(STEP)(format!(
            "{member}, but the token is for another cluster; {next_step}"
        ))),
        Issuer::Unknown => {
            tracing::warn!(
                "the join token is not used: {member}, and the token is for another cluster or a retired CA; {next_step}"
            );
            Ok(Vec::new())
        }
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::{ClusterId, Timestamp};
    use optimus_host::env::HostEnv;

    use super::*;

    #[test]
    fn unknown_ca_proves_another_cluster_only_before_the_first_rotation() {
        let env = HostEnv::new();
        let mut cluster = Cluster {
            id: ClusterId(env.new_id()),
            created_at: Timestamp(1),
            ca_certificate: vec![1],
            ca_key_sealed: vec![],
            version: 1,
            authorities: Default::default(),
            recovery_hold: None,
        };
        let first_ca = tls::sha256(&[1]);
        let second_ca = tls::sha256(&[2]);
        assert_eq!(
            [issuer(&first_ca, &cluster), issuer(&second_ca, &cluster)],
            [Issuer::ThisCluster, Issuer::OtherCluster]
        );
        cluster.ca_certificate = vec![2];
        cluster.authorities.signing = 1;
        assert_eq!(
            [issuer(&first_ca, &cluster), issuer(&second_ca, &cluster)],
            [Issuer::Unknown, Issuer::ThisCluster]
        );
    }
}
