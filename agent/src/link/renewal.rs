//! Certificate renewal and CA rotation on the agent.
//!
//! The certificate is renewed at half its lifetime, and immediately when a new CA starts signing. The server decides
//! whether it has expired. The local clock may be hours off, so it only provides a guess that the server's answer
//! overrides.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use optimus_common::protocol::{Message, RenewRequest, TrustBundle};
use optimus_common::reason::code;
use optimus_host::telemetry::ErrorChain;
use tokio::sync::{Notify, mpsc};

use super::Link;
use super::session::SessionEnd;

/// Interval between certificate age checks, and between retries of an unanswered renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Window over which nodes spread their renewals when a new CA starts signing.
const ROTATION_JITTER: Duration = Duration::from_secs(5);

/// Renewal state that persists across sessions.
#[derive(Debug, Default)]
pub struct Renewal {
    expiry_state: AtomicU8,
    /// Notified when a new CA starts signing.
    superseded: Notify,
}

/// The local clock decides whether the certificate has expired.
const TRUST_LOCAL_CLOCK: u8 = 0;
/// The server said that the certificate has expired.
const MUST_RENEW: u8 = 1;
/// The certificate was just renewed. If it appears expired, the local clock is wrong.
const JUST_RENEWED: u8 = 2;

impl Renewal {
    /// Whether the next connection must renew the certificate before anything else.
    pub fn must_renew_first(&self, seems_expired: bool) -> bool {
        match self.expiry_state.load(Ordering::Relaxed) {
            MUST_RENEW => true,
            JUST_RENEWED => false,
            _ => seems_expired,
        }
    }

    pub fn on_renewed(&self) {
        self.expiry_state.store(JUST_RENEWED, Ordering::Relaxed);
    }

    /// Records a refusal from a server.
    pub fn on_refused(&self, refusal: &str) {
        if refusal == code::CERTIFICATE_EXPIRED.code {
            self.expiry_state.store(MUST_RENEW, Ordering::Relaxed);
        }
    }

    pub fn on_welcomed(&self) {
        self.expiry_state
            .store(TRUST_LOCAL_CLOCK, Ordering::Relaxed);
    }
}

/// Stores a new trust bundle and acknowledges it. Returns false if the session is ending.
pub async fn apply_trust_bundle(
    link: &Link,
    trust: TrustBundle,
    out: &mpsc::Sender<Message>,
) -> bool {
    let changed = link
        .identity()
        .set_trust_bundle(trust.progress, trust.roots);
    match changed {
        Ok(true) => tracing::info!(
            trusted = link.identity().roots.len(),
            "updated the trusted CAs"
        ),
        Ok(false) => {}
        Err(error) => {
            tracing::error!(error = %ErrorChain(&error), "failed to store the cluster's CAs; the server will resend them in the next session");
            return true;
        }
    }
    if link.identity().superseded() {
        link.renewal.superseded.notify_one();
    }
    send_trust_ack(link, out).await
}

/// Reports the trusted CAs and the certificate's signer to the server. Returns false if the session is ending.
pub async fn send_trust_ack(link: &Link, out: &mpsc::Sender<Message>) -> bool {
    let ack = link.identity().trust_bundle_ack();
    out.send(ack.into()).await.is_ok()
}

/// Requests a new certificate when one is due. Polls the wall clock at short intervals, because the host may suspend.
pub async fn run(link: &Link, out: &mpsc::Sender<Message>) -> SessionEnd {
    let clock = &link.env.clock;
    // A clock that is far ahead makes every certificate look old. So the age of one received in this session is
    // measured on the monotonic clock.
    let mut current_cert = (link.identity().not_after, None);
    loop {
        let due = {
            let identity = link.identity();
            if current_cert.0 != identity.not_after {
                current_cert = (identity.not_after, Some(clock.monotonic()));
            }
            let half_life =
                Duration::from_millis(identity.not_after.since(identity.not_before).0 / 2);
            let past_half_life = match current_cert.1 {
                Some(received_at) => clock.monotonic().saturating_sub(received_at) >= half_life,
                None => clock.now() >= identity.renew_at(),
            };
            (past_half_life || identity.superseded()).then(|| identity.key.clone())
        };
        if let Some(key) = due {
            match key.signing_request() {
                Ok(csr) => {
                    if out.send(RenewRequest { csr }.into()).await.is_err() {
                        return SessionEnd::lost("the session is ending");
                    }
                }
                Err(error) => {
                    tracing::error!(error = %ErrorChain(&error), "failed to create a certificate signing request; retrying")
                }
            }
        }
        tokio::select! {
            () = clock.sleep(CHECK_INTERVAL) => {}
            () = link.renewal.superseded.notified() => clock.sleep(ROTATION_JITTER.mul_f64(link.env.random_fraction().clamp(0.0, 1.0))).await,
        }
    }
}
