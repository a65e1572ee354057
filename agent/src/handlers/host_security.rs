//! Reports what the host exposes. Nothing is gathered until a server asks.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::model::host_security::{HostCheck, HostSecurity, HostTopic, IpProtocol};
use tokio::sync::{Mutex, oneshot};

use crate::alloc::context::AllocContext;
use crate::driver::container::ContainerDriver;
use crate::host_security::updates::Record;
use crate::host_security::{open_ports, root, ssh, updates};
use crate::link::handler::HostSecurityHandler;

/// A slower package manager finishes in the background, and the next request gets its answer.
const UPDATES_WAIT: Duration = Duration::from_secs(5);

pub struct HostSecurityRequests {
    ctx: Arc<AllocContext>,
    container: Arc<ContainerDriver>,
    data_dir: PathBuf,
    /// Held while the updates are checked, so that only one package manager runs.
    checking: Arc<Mutex<()>>,
}

impl HostSecurityRequests {
    pub fn new(ctx: Arc<AllocContext>, container: Arc<ContainerDriver>, data_dir: PathBuf) -> Self {
        HostSecurityRequests {
            ctx,
            container,
            data_dir,
            checking: Arc::default(),
        }
    }

    async fn updates(&self) -> Option<HostCheck> {
        let checking = Arc::clone(&self.checking).lock_owned().await;
        let (sender, result) = oneshot::channel();
        let data_dir = self.data_dir.clone();
        let runtime = self.ctx.runtime.clone();
        self.ctx.runtime.spawn("security-updates", async move {
            let _checking = checking;
            let root = root();
            let before = Record::load(&data_dir);
            let mut record = before.clone();
            let check = tokio::select! {
                check = updates::check(&root, &mut record, runtime.env.clock.now()) => check,
                () = runtime.detach.cancelled() => return,
                () = runtime.leave.cancelled() => return,
            };
            if record != before
                && let Err(error) = record.store(&data_dir)
            {
                tracing::warn!(%error, "failed to store the pending security updates");
            }
            let _ = sender.send(check); // the request may have stopped waiting
        });
        result.await.ok()
    }
}

impl HostSecurityHandler for HostSecurityRequests {
    fn host_security(&self) -> BoxFuture<'_, HostSecurity> {
        Box::pin(async move {
            let networks = &self.ctx.networks;
            let is_closed = |port: u16, protocol: IpProtocol| {
                networks.is_port_closed(port, protocol == IpProtocol::Udp)
            };
            let (mut report, updates, ssh) = tokio::join!(
                open_ports::scan(self.container.engine(), is_closed),
                tokio::time::timeout(UPDATES_WAIT, self.updates()),
                tokio::task::spawn_blocking(|| ssh::check(&root())),
            );
            let running = || HostTopic::Updates.unknown("the check is still running");
            let updates = updates.ok().flatten().unwrap_or_else(running);
            let ssh = ssh.unwrap_or_else(|error| HostTopic::Ssh.unknown(error));
            report.checks.extend([updates, ssh]);
            report
        })
    }
}
