//! Stores the templates of one source as an artifact, so that every server can read them.

use std::collections::BTreeMap;
use std::io::Read as _;

use optimus_common::artifact::Digest;
use optimus_common::spec::HostAccess;
use optimus_host::bundle::compute_digest;
use optimus_host::telemetry::ErrorChain;
use serde::{Deserialize, Serialize};

use super::Artifacts;

/// Maximum size of a catalog, which each search reads whole.
const CATALOG_MAX: usize = 16 << 20;

/// One template. A catalog is a JSON array of these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogEntry {
    pub name: String,
    pub description: String,
    pub tags: Vec<String>,
    /// The text of each file by its name.
    pub files: BTreeMap<String, String>,
    /// The access to its node that the template needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_access: Vec<HostAccess>,
    /// The reasons why the template will not work as it is, on any cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
}

fn describe(error: impl std::error::Error + 'static) -> String {
    ErrorChain(&error).to_string()
}

/// Stores a catalog, and waits until a majority of the servers has it.
pub async fn store(artifacts: &Artifacts, entries: &[CatalogEntry]) -> Result<Digest, String> {
    let bytes = serde_json::to_vec(entries).map_err(describe)?;
    if bytes.len() > CATALOG_MAX {
        return Err(format!(
            "the templates total more than {} MiB",
            CATALOG_MAX >> 20
        ));
    }
    let (digest, size) = compute_digest(&bytes[..]).map_err(describe)?;
    if artifacts.files.complete_size(digest) != Some(size) {
        let mut receiving = artifacts.receive(digest, size, 0).await.map_err(describe)?;
        receiving.write(&bytes).await.map_err(describe)?;
        receiving.finish().await.map_err(describe)?;
    }
    artifacts
        .register_held(digest, size, None)
        .await
        .map_err(describe)?;
    artifacts
        .wait_until_stored(digest)
        .await
        .map_err(describe)?;
    Ok(digest)
}

pub async fn load(artifacts: &Artifacts, digest: Digest) -> Result<Vec<CatalogEntry>, String> {
    let (mut file, _) = artifacts.obtain(digest).await.map_err(describe)?;
    let read = move || {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(describe)?;
        serde_json::from_slice(&bytes).map_err(describe)
    };
    tokio::task::spawn_blocking(read).await.map_err(describe)?
}
