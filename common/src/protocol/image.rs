//! Frames for reading the declarations of a container image on a node.

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::spec::ImageDeclarations;

/// Requests the declarations of a workload's image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImageRequest {
    /// An encoded [`WorkloadSpec`](crate::spec::WorkloadSpec). Its pull policy decides whether a missing image is pulled.
    pub spec: Blob,
}

/// The response to an [`ImageRequest`], which is sent within a few seconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImageResponse {
    /// An encoded [`ImageInspection`].
    pub inspection: Blob,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ImageInspection {
    Found(ImageDeclarations),
    /// The pull continues, and a later request gets its result.
    Pulling,
    /// The node cannot get the image, for this reason.
    Unavailable(String),
}
