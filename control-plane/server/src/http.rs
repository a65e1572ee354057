//! Prepares and runs the listeners of the API.

use std::sync::Arc;
use std::time::Duration;

use optimus_api::{Api, ApiConfig, ApiDeps, RootSocket};
use optimus_control_plane::identity::Identity;
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::CustomCertificate;
use optimus_pipelines::PipelineDeps;
use rustls::server::ResolvesServerCert;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::config::ServerConfig;
use crate::error::{StartError, step};
use crate::tasks::Tasks;

/// Interval between checks of the operator's certificate file.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The bound listeners of the API, which are not served yet.
pub(crate) struct HttpEndpoint {
    config: ApiConfig,
    certificate: Option<Arc<CustomCertificate>>,
}

impl HttpEndpoint {
    /// Prepares TLS for `listener` and binds the root user's socket. `name` is this server's name.
    pub fn new(
        config: &ServerConfig,
        listener: TcpListener,
        identity: &Identity,
        name: &str,
    ) -> Result<Self, StartError> {
        let certificate = match &config.http.certificate {
            Some((certificate, key)) => {
                let opened = CustomCertificate::open(certificate, key, identity.api_certificate());
                Some(Arc::new(
                    opened.map_err(step("load the custom API certificate"))?,
                ))
            }
            None => None,
        };
        let resolver = certificate.clone().map_or_else(
            || identity.api_certificate(),
            |own| own as Arc<dyn ResolvesServerCert>,
        );
        // A full disk, or a file system without socket support, must not keep the server from starting.
        let root = RootSocket::bind(&config.data_dir, name)
            .inspect_err(|error| tracing::warn!(%error, "failed to create the local root socket in the data directory"));
        let config = ApiConfig {
            listeners: vec![listener],
            root: root.ok(),
            tls: identity
                .api_tls(resolver)
                .map_err(step("prepare TLS for the API"))?,
            allowed_hosts: crate::config::certificate_names(config),
            trusted_proxies: config.http.trusted_proxies.clone(),
            limits: config.http.limits.unwrap_or_default(),
            console: config.http.console.clone(),
        };
        Ok(HttpEndpoint {
            config,
            certificate,
        })
    }

    /// Starts serving, and returns the dependencies of the pipeline tasks. If the API cannot start, it returns `None` and
    /// the server stops.
    pub fn spawn(self, deps: ApiDeps, tasks: &mut Tasks) -> Option<PipelineDeps> {
        let mut pipelines = None;
        tasks.spawn_essential("API", |end| {
            let api = Api::new(self.config, deps, end);
            pipelines = api.as_ref().ok().map(Api::pipeline_deps);
            serve(api)
        });
        if let Some(certificate) = self.certificate {
            tasks.spawn_supervised("API certificate", certificate, reload_certificate);
        }
        pipelines
    }
}

/// Reloads the operator's certificate when it is renewed.
async fn reload_certificate(certificate: Arc<CustomCertificate>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(CERTIFICATE_POLL_INTERVAL) => {}
        }
        match certificate.refresh() {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded the API certificate"),
            Err(error) => {
                tracing::error!(error = %ErrorChain(&error), "failed to reload the API certificate; keeping the old one")
            }
        }
    }
}

async fn serve(api: std::io::Result<Api>) {
    let result = match api {
        Ok(api) => api.serve().await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        tracing::error!(%error, "the API server failed");
    }
}
