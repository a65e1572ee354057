//! A handler for the features that a simulated agent does not have.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_agent::attach::AttachChannels;
use optimus_agent::link::handler::{
    AttachHandler, BackupHandler, BuildHandler, DiskHandler, HostSecurityHandler, LeaseHandler,
    MetricsHandler, OtlpHandler, PrefetchHandler, RoutingHandler, ServiceHandler, VolumeHandler,
};
use optimus_agent::logs::LogError;
use optimus_agent::metrics::collector::{QueryResult, Unavailable};
use optimus_agent::metrics::history::{Query, Subject};
use optimus_agent::metrics::rates::Reading;
use optimus_common::AllocId;
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::backup::{BackupEvent, BackupFailure, BackupRequest, FailureKind};
use optimus_common::model::disk::{DiskTask, DiskUsage};
use optimus_common::model::host_security::HostSecurity;
use optimus_common::model::otlp::OtlpProgress;
use optimus_common::protocol::{
    BuildLogRequest, BuildRequest, BuildUpdate, DesiredAlloc, ImageInspection, LogChunk,
    OtlpSettingsFrame, RepositoryServe, Scrape, ServiceList, VolumeDeleteRequest,
};
use optimus_common::routing::{ProxyReport, TableUpdate};
use optimus_common::spec::WorkloadSpec;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

/// Refuses requests and ignores updates. A prefetch succeeds, because a simulated agent has nothing to download.
pub struct Unsupported;

impl LeaseHandler for Unsupported {
    fn wants_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    fn on_lease_granted(&self, _until: Duration) {}
}

impl ServiceHandler for Unsupported {
    fn update_services(&self, _services: ServiceList) {}
}

impl RoutingHandler for Unsupported {
    fn update_table(&self, _update: TableUpdate) {}
    fn next_proxy_report(&self) -> BoxFuture<'_, ProxyReport> {
        Box::pin(std::future::pending())
    }
}

impl MetricsHandler for Unsupported {
    fn readings(&self) -> Vec<(Subject, Reading)> {
        vec![]
    }
    fn history(&self, _query: Query) -> BoxFuture<'_, Result<QueryResult, Unavailable>> {
        Box::pin(async { Err(Unavailable) })
    }
    fn scrape(&self, _alloc: AllocId) -> Option<Arc<Scrape>> {
        None
    }
}

impl OtlpHandler for Unsupported {
    fn update_otlp(&self, _frame: OtlpSettingsFrame) {}
    fn observe_allocs(&self, _allocs: &[DesiredAlloc]) {}
    fn otlp_progress(&self) -> OtlpProgress {
        OtlpProgress::default()
    }
}

impl AttachHandler for Unsupported {
    fn attach(
        &self,
        _alloc: AllocId,
        _request: AttachRequest,
        _channels: AttachChannels,
    ) -> BoxFuture<'_, AttachExit> {
        Box::pin(async {
            AttachExit::Error("this agent does not support attaching to replicas".to_owned())
        })
    }
}

impl PrefetchHandler for Unsupported {
    fn inspect_image(&self, _spec: WorkloadSpec) -> BoxFuture<'_, ImageInspection> {
        Box::pin(async { ImageInspection::Unavailable("this agent has no images".to_owned()) })
    }

    fn prefetch(&self, _spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

impl VolumeHandler for Unsupported {
    fn erase_volume(&self, _volume: VolumeDeleteRequest) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Err("this agent does not support volumes".to_owned()) })
    }
}

impl DiskHandler for Unsupported {
    fn disk(&self, _task: DiskTask) -> BoxFuture<'_, std::io::Result<DiskUsage>> {
        Box::pin(async { Err(std::io::Error::other("this agent has no disk")) })
    }
}

impl HostSecurityHandler for Unsupported {
    fn host_security(&self) -> BoxFuture<'_, HostSecurity> {
        Box::pin(async { HostSecurity::default() })
    }
}

impl BackupHandler for Unsupported {
    fn backup(&self, _request: BackupRequest, out: mpsc::Sender<BackupEvent>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let failure =
                BackupFailure::new(FailureKind::Refused, "this agent does not support backups");
            let _ = out.send(BackupEvent::Failed(failure)).await; // the requester may be gone
        })
    }
    fn serve_repository(
        &self,
        _at: RepositoryServe,
        _reader: FrameReader,
        _writer: FrameWriter,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl BuildHandler for Unsupported {
    fn build(&self, _request: BuildRequest, out: mpsc::Sender<BuildUpdate>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = out
                .send(BuildUpdate::NodeFailed(
                    "this agent does not support builds".to_owned(),
                ))
                .await; // the requester may be gone
        })
    }
    fn build_log(
        &self,
        request: BuildLogRequest,
        _out: mpsc::Sender<LogChunk>,
    ) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move { Err(LogError::NoSuchBuild(request.build)) })
    }
}
