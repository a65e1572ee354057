//! The files that nodes keep of a workload's ended replicas.

pub use optimus_common::model::kept_files::KeptFiles;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kept files of a workload, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptFilesList {
    pub items: Vec<KeptFilesOnNode>,
    /// The number of nodes that did not respond or were not queried. They may have further files.
    pub unchecked_nodes: u32,
}

/// The files of one run, and the node that keeps them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptFilesOnNode {
    /// The node's name.
    pub node: String,
    pub kept: KeptFiles,
}
