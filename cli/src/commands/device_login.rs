//! Device login through a browser, which may be on another machine.
//!
//! The CLI generates a secret and prints a link that contains its hash. A user who is logged in to the console, by
//! password or through an identity provider, opens the link and approves the login under their own identity. The CLI
//! then exchanges the secret for a session of its own.

use std::time::{Duration, Instant};

use optimus_api_types::access::{AccessTokenResponse, TokenRequest};
use optimus_common::secret::SecretValue;
use optimus_common::text::hex;
use optimus_host::env::HostEnv;
use reqwest::Url;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::client;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;
use crate::ui::wait::WaitNotice;

/// Interval between polls for the approval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the approval.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// Number of hash bytes in the link.
const CODE_BYTES: usize = 16;

/// Returns a short code such as `3F2A-91BC`. The page shows the same code, so the user can confirm that the request is
/// theirs.
fn confirmation_code(code: &str) -> String {
    let first = &code[..4];
    let second = &code[4..8];
    format!("{first}-{second}").to_uppercase()
}

pub async fn log_in(
    http: &reqwest::Client,
    base: &Url,
    terminal: &Terminal,
    headline: &str,
) -> Result<AccessTokenResponse, Failure> {
    let mut bytes = Zeroizing::new([0u8; 32]);
    HostEnv::new().entropy.fill(bytes.as_mut_slice());
    let secret = Zeroizing::new(hex(bytes.as_slice()));
    let code = hex(&Sha256::digest(secret.as_bytes())[..CODE_BYTES]);
    let address = base.as_str().trim_end_matches('/');
    terminal.note(&format!(
        "open this page in a browser on any machine and approve the login:\n\n  {address}/admit#{code}\n\ncheck that the page shows the code {}",
        terminal.stderr_paint().busy(&confirmation_code(&code))
    ));
    let secret = SecretValue::new(secret)
        .map_err(|error| Failure::new(Exit::Failed, headline).because(error.to_string()))?;
    let request = TokenRequest {
        device_secret: Some(secret),
        ..TokenRequest::default()
    };
    let started = Instant::now();
    let mut notice = WaitNotice::start();
    loop {
        match client::log_in(http, base, &request, headline).await {
            Err(failure) if failure.exit == Exit::NotFound && started.elapsed() < WAIT_MAX => {}
            Err(failure) if failure.exit == Exit::NotFound => {
                return Err(Failure::new(Exit::TimedOut, headline)
                    .because(format!(
                        "the login was not approved within {} minutes",
                        WAIT_MAX.as_secs() / 60
                    ))
                    .hint("try again, or log in with a password: --user NAME"));
            }
            result => return result,
        }
        notice.report("waiting for the login to be approved in the browser");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_code_is_short_enough_to_compare() {
        assert_eq!(
            confirmation_code("3f2a91bc0011223344556677889900aa"),
            "3F2A-91BC"
        );
    }
}
