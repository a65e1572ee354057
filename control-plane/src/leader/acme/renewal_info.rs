//! Polls the CA's renewal information (ARI, RFC 9773), so that a certificate is replaced before the CA revokes it.
//!
//! Only a changed renewal time is replicated. A new leader checks every certificate again.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use instant_acme::{Account, Error};
use optimus_common::{Span, Timestamp};
use optimus_core::ingress::orders;
use optimus_core::state::{IngressChange, StoredCertificate};
use optimus_host::tls::Key;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use super::order::commit;
use super::protocol::{self, Failure};
use super::transport::Transport;
use crate::store::Store;

/// The shortest time between two checks of a host. It also limits the orders if a CA always suggests renewing at once.
const INTERVAL_MIN: Duration = Duration::from_secs(3600);
const INTERVAL_MAX: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of certificates that one job checks.
const BATCH_MAX: usize = 100;

/// The monotonic time of each host's next check. A host without one is due.
type Schedule = Arc<Mutex<BTreeMap<String, Duration>>>;

#[derive(Default)]
pub struct RenewalChecks {
    schedule: Schedule,
    job: Option<AbortHandle>,
}

impl RenewalChecks {
    /// Starts a job for the certificates whose check is due, unless one is running.
    pub fn start_due(&mut self, store: &Store, jobs: &mut JoinSet<()>) {
        let state = store.state();
        let ingress = &state.ingress;
        let is_busy = self.job.as_ref().is_some_and(|job| !job.is_finished());
        if is_busy || !ingress.settings.acme.enabled {
            return;
        }
        let now = store.env.clock.now();
        let uptime = store.env.clock.monotonic();
        let mut schedule = self.schedule.lock();
        schedule.retain(|_, at| *at > uptime);
        let certificates: Vec<_> = ingress
            .acme_certificates
            .iter()
            .filter(|(host, _)| !schedule.contains_key(*host))
            .filter(|(host, _)| orders::scheduled_renewal(ingress, host).is_some_and(|at| at > now))
            .take(BATCH_MAX)
            .map(|(host, held)| (host.clone(), held.clone()))
            .collect();
        if certificates.is_empty() {
            return;
        }
        schedule.extend(
            certificates
                .iter()
                .map(|(host, _)| (host.clone(), uptime + INTERVAL_MIN)),
        );
        let batch = Batch {
            store: store.clone(),
            schedule: self.schedule.clone(),
            certificates,
        };
        self.job = Some(jobs.spawn(async move {
            // instant-acme panics on some malformed responses.
            if let Ok(Err(failure)) = AssertUnwindSafe(Box::pin(batch.run())).catch_unwind().await {
                tracing::warn!(
                    error = failure.message,
                    "failed to query renewal information"
                );
            }
        }));
    }
}

struct Batch {
    store: Store,
    schedule: Schedule,
    certificates: Vec<(String, Arc<StoredCertificate>)>,
}

impl Batch {
    async fn run(&self) -> Result<(), Failure> {
        let settings = self.store.state().ingress.settings.acme.clone();
        let transport = Transport::new(settings.ca_pem.as_deref())?;
        // The requests are not signed, but instant-acme sends them only through an account.
        let key = Key::generate()
            .map_err(|error| error.to_string())?
            .pair()
            .serialize_der();
        let account = protocol::open_account(&transport, &settings.directory, "", &key).await?;
        for (host, certificate) in &self.certificates {
            match self.check(&account, host, certificate).await {
                Ok(delay) => {
                    let next =
                        self.store.env.clock.monotonic() + delay.clamp(INTERVAL_MIN, INTERVAL_MAX);
                    self.schedule.lock().insert(host.clone(), next);
                }
                Err(failure) => tracing::warn!(
                    host,
                    error = failure.message,
                    "failed to query renewal information"
                ),
            }
        }
        Ok(())
    }

    /// Stores the certificate's renewal time, and returns the delay until its next check.
    async fn check(
        &self,
        account: &Account,
        host: &str,
        certificate: &StoredCertificate,
    ) -> Result<Duration, Failure> {
        let Some(id) = protocol::certificate_id(&certificate.chain) else {
            return Ok(INTERVAL_MAX);
        };
        let (info, delay) = match account.renewal_info(&id).await {
            Err(Error::Unsupported(_)) => return Ok(INTERVAL_MAX),
            outcome => outcome?,
        };
        let [start, end] = [info.suggested_window.start, info.suggested_window.end].map(|time| {
            Timestamp(0) + Span::secs(u64::try_from(time.unix_timestamp()).unwrap_or(0))
        });
        let at = orders::time_in_window(certificate, start, end)
            .ok_or_else(|| "the CA suggested an empty renewal window".to_owned())?;
        let stored = self
            .store
            .state()
            .ingress
            .suggested_renewals
            .get(host)
            .copied();
        if stored != Some(at) {
            tracing::info!(host, %at, explanation = ?info.explanation_url, "the CA suggested a renewal time");
            commit(
                &self.store,
                IngressChange::SuggestRenewal {
                    host: host.to_owned(),
                    fingerprint: certificate.fingerprint(),
                    at,
                },
            )
            .await?;
        }
        Ok(delay)
    }
}
