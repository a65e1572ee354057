//! Analyzes folders uploaded without the CLI, to find what to build and run. The control plane knows no programming
//! languages, so the binary that embeds it supplies a [`SourceAnalyzer`].

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use optimus_api_types::v1::{ReadFileRequest, ReadFileResponse};
use optimus_common::Bytes;
use optimus_common::artifact::Digest;
use optimus_common::spec::FieldError;
use tokio::sync::Semaphore;

/// Maximum size of an uploaded folder, which is held in memory while it is analyzed. `optimus deploy` accepts larger
/// ones.
pub const UPLOADED_MAX: Bytes = Bytes::mib(64);
/// Maximum number of concurrent analyses. The rest wait.
const MAX_CONCURRENT: usize = 1;

/// Analyzes a folder as `optimus deploy` does.
pub trait SourceAnalyzer: Send + Sync + 'static {
    /// `bundle` is the artifact that `request.files` names, and `containers` is whether any node can run containers.
    /// Blocking.
    fn read(
        &self,
        bundle: File,
        asked: &ReadFileRequest,
        containers: bool,
    ) -> Result<SourceAnalysis, SourceAnalysisError>;
}

/// The result of analyzing a folder.
#[derive(Debug)]
pub struct SourceAnalysis {
    pub response: ReadFileResponse,
    /// Bundles of the parts of the folder that workloads mount or build an image from. The response refers to them, so
    /// the caller must store them as artifacts.
    pub bundles: BTreeMap<Digest, Vec<u8>>,
}

/// A problem with a folder or its project file.
#[derive(Debug, Clone, Default)]
pub struct SourceAnalysisError {
    pub detail: String,
    pub hint: Option<String>,
    pub errors: Vec<FieldError>,
}

/// A [`SourceAnalyzer`] with a concurrency limit.
#[derive(Clone)]
pub struct Sources {
    analyzer: Arc<dyn SourceAnalyzer>,
    permits: Arc<Semaphore>,
}

impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sources")
    }
}

impl Sources {
    pub fn new(reader: impl SourceAnalyzer) -> Self {
        Sources {
            analyzer: Arc::new(reader),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT)),
        }
    }

    pub async fn read(
        &self,
        bundle: File,
        request: ReadFileRequest,
        containers: bool,
    ) -> Result<SourceAnalysis, SourceAnalysisError> {
        let _permit = self.permits.acquire().await;
        let analyzer = self.analyzer.clone();
        let read =
            tokio::task::spawn_blocking(move || analyzer.read(bundle, &request, containers)).await;
        read.unwrap_or_else(|error| {
            Err(SourceAnalysisError {
                detail: format!("folder analysis was interrupted: {error}"),
                ..SourceAnalysisError::default()
            })
        })
    }
}
