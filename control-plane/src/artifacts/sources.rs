//! Analyzes folders uploaded without the CLI, to find what to build and run. The control plane knows no programming
//! languages, so the binary that embeds it supplies a [`SourceAnalyzer`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

use optimus_api_types::v1::{
    ReadComposeRequest, ReadComposeResponse, ReadFileRequest, ReadFileResponse,
};
use optimus_common::Bytes;
use optimus_common::WorkloadKey;
use optimus_common::artifact::Digest;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::Engine;
use optimus_common::spec::{FieldError, StackStorage};
use tokio::sync::Semaphore;

use super::catalog::CatalogEntry;

/// Maximum size of an uploaded folder, which is held in memory while it is analyzed. `optimus deploy` accepts larger
/// ones.
pub const UPLOADED_MAX: Bytes = Bytes::mib(64);
/// Maximum number of concurrent analyses. The rest wait.
const MAX_CONCURRENT: usize = 1;

/// The parts of the target environment on which detection and the conversion of a Compose file depend.
#[derive(Debug, Clone, Default)]
pub struct EnvironmentContents {
    /// The names of its secrets.
    pub secrets: BTreeSet<String>,
    /// Its shared variables, which the references in a Compose file resolve to.
    pub variables: BTreeMap<String, String>,
    pub storage: StackStorage,
    /// The workloads of its project, whose names detected processes keep.
    pub workloads: BTreeMap<WorkloadKey, Arc<WorkloadSpec>>,
    /// The version of each engine that a new database gets.
    pub database_versions: Vec<(Engine, String)>,
}

/// Analyzes a folder as `optimus deploy` does.
pub trait SourceAnalyzer: Send + Sync + 'static {
    /// `bundle` is the artifact that `request.files` names, and `containers` is whether any node can run containers.
    /// Blocking.
    fn read(
        &self,
        bundle: File,
        asked: &ReadFileRequest,
        containers: bool,
        existing: &EnvironmentContents,
    ) -> Result<SourceAnalysis, SourceAnalysisError>;

    /// Converts the Compose project in `request.files`. Blocking.
    fn read_compose(
        &self,
        request: &ReadComposeRequest,
        existing: &EnvironmentContents,
    ) -> Result<SourceAnalysis<ReadComposeResponse>, SourceAnalysisError>;

    /// Lists the templates in `bundle`, which holds `directory` of a repository. Blocking.
    fn templates(
        &self,
        bundle: File,
        directory: &str,
    ) -> Result<Vec<CatalogEntry>, SourceAnalysisError>;
}

/// The result of analyzing a folder.
#[derive(Debug)]
pub struct SourceAnalysis<T = ReadFileResponse> {
    pub response: T,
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
        existing: EnvironmentContents,
    ) -> Result<SourceAnalysis, SourceAnalysisError> {
        self.run(move |analyzer| analyzer.read(bundle, &request, containers, &existing))
            .await
    }

    pub async fn read_compose(
        &self,
        request: ReadComposeRequest,
        existing: EnvironmentContents,
    ) -> Result<SourceAnalysis<ReadComposeResponse>, SourceAnalysisError> {
        self.run(move |analyzer| analyzer.read_compose(&request, &existing))
            .await
    }

    pub async fn templates(
        &self,
        bundle: File,
        directory: String,
    ) -> Result<Vec<CatalogEntry>, SourceAnalysisError> {
        self.run(move |analyzer| analyzer.templates(bundle, &directory))
            .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn SourceAnalyzer) -> Result<T, SourceAnalysisError> + Send + 'static,
    ) -> Result<T, SourceAnalysisError> {
        let _permit = self.permits.acquire().await;
        let analyzer = self.analyzer.clone();
        let read = tokio::task::spawn_blocking(move || work(&*analyzer)).await;
        read.unwrap_or_else(|error| {
            Err(SourceAnalysisError {
                detail: format!("folder analysis was interrupted: {error}"),
                ..SourceAnalysisError::default()
            })
        })
    }
}
