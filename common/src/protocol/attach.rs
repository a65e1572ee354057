//! Frames of an attach stream. Their payloads are defined in [`crate::attach`].

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::ids::AllocId;

/// Attaches to a replica. [`StreamChunk`]s then flow in both directions. See [`crate::attach`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attach {
    pub alloc: AllocId,
    /// An encoded [`AttachRequest`](crate::attach::AttachRequest).
    #[serde(rename = "ask")]
    pub request: Blob,
}

/// A chunk of data on one channel of an attach stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamChunk {
    /// One of [`channel`](crate::attach::channel).
    pub channel: u8,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}
