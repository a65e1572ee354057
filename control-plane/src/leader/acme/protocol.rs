//! The steps of an ACME order (RFC 8555) for one host. Nothing here reads or changes the cluster's state.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use optimus_common::Span;
use optimus_host::tls::{Key, ServerCertificate};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::transport::Transport;

/// The polling policy while the CA validates a challenge or issues a certificate.
const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.3)
    .timeout(Duration::from_secs(90));

/// The polling policy for an order that the CA has not issued within [`POLLING`].
const SLOW_POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_secs(15))
    .backoff(1.0)
    .timeout(Duration::from_secs(300));
/// Maximum wait for the certificate of a finalized order.
pub const ISSUANCE_TIMEOUT: Span = Span::secs(3600);

/// The reason that a step failed.
#[derive(Debug)]
pub struct Failure {
    pub kind: FailureKind,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The CA did not get the right response from the host.
    Validation,
    RateLimited,
    /// A CAA record does not allow this CA to issue the certificate.
    Caa,
    ExternalAccountRequired,
    /// The CA does not know the stored account, for example because it was reinstalled.
    UnknownAccount,
    Other,
}

impl Failure {
    /// Classifies the error of a challenge. A CAA error keeps its own advice.
    fn of_validation(mut self) -> Self {
        if self.kind != FailureKind::Caa {
            self.kind = FailureKind::Validation;
        }
        self
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Failure {
            kind: FailureKind::Other,
            message,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let problem = match error {
            Error::Api(problem) => problem,
            Error::Other(error) => return error.to_string().into(),
            error => return format!("the exchange with the CA failed: {error}").into(),
        };
        let code = problem
            .r#type
            .as_deref()
            .and_then(|urn| urn.rsplit(':').next())
            .unwrap_or("error");
        let kind = match code {
            "caa" => FailureKind::Caa,
            "externalAccountRequired" => FailureKind::ExternalAccountRequired,
            "rateLimited" => FailureKind::RateLimited,
            "accountDoesNotExist" => FailureKind::UnknownAccount,
            // A fast CA returns these in its response to the request for validation, before the order is polled.
            "connection" | "dns" | "tls" | "incorrectResponse" => FailureKind::Validation,
            _ => FailureKind::Other,
        };
        Failure {
            kind,
            message: format!(
                "the CA reported \"{}\" ({code})",
                problem.detail.as_deref().unwrap_or_default()
            ),
        }
    }
}

/// The response that the CA expects from the host.
pub struct Challenge {
    pub token: String,
    pub key_authorization: String,
    /// The content of the TXT record for DNS-01.
    pub dns_value: String,
}

/// Registers an account, which accepts the CA's terms of service. Returns it with its PKCS#8 key.
pub async fn register(
    transport: &Transport,
    directory: &str,
    email: Option<&str>,
    binding: Option<&ExternalAccountKey>,
) -> Result<(Account, Zeroizing<Vec<u8>>), Failure> {
    let contact = email.map(|email| format!("mailto:{email}"));
    let contact = contact.as_deref();
    let request = NewAccount {
        contact: contact.as_slice(),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    let (account, credentials) = builder
        .create(&request, directory_url(directory)?, binding)
        .await?;
    Ok((
        account,
        Zeroizing::new(credentials.private_key().secret_pkcs8_der().to_vec()),
    ))
}

/// Opens the existing account at `url`.
pub async fn open_account(
    transport: &Transport,
    directory: &str,
    url: &str,
    key: &[u8],
) -> Result<Account, Failure> {
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    Ok(builder
        .from_parts(
            url.to_owned(),
            PrivatePkcs8KeyDer::from(key),
            directory_url(directory)?,
        )
        .await?)
}

/// Replaces the account's contact address.
pub async fn set_contact(account: &Account, email: Option<&str>) -> Result<(), Failure> {
    let contact = email.map(|email| format!("mailto:{email}"));
    Ok(account
        .update_contacts(contact.as_deref().as_slice())
        .await?)
}

/// Checks the URL, because instant-acme panics on an invalid one.
fn directory_url(directory: &str) -> Result<String, String> {
    directory
        .parse::<http::Uri>()
        .map(|_| directory.to_owned())
        .map_err(|error| format!("the ACME directory is not a valid URL: {error}"))
}

/// Returns the identifier of a chain's leaf for renewal information (RFC 9773).
pub fn certificate_id(chain: &[Vec<u8>]) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from(chain.first()?.as_slice());
    CertificateIdentifier::try_from(&leaf)
        .ok()
        .map(CertificateIdentifier::into_owned)
}

async fn new_order(
    account: &Account,
    host: &str,
    replaces: Option<CertificateIdentifier<'static>>,
) -> Result<Order, Failure> {
    let identifiers = [Identifier::Dns(host.to_owned())];
    if let Some(id) = replaces {
        match account
            .new_order(&NewOrder::new(&identifiers).replaces(id))
            .await
            .map_err(Failure::from)
        {
            // The CA may lack ARI, or the certificate may belong to another account or an interrupted order.
            Err(Failure {
                kind: FailureKind::Other,
                message,
            }) => tracing::debug!(host, error = message, "ordering without `replaces`"),
            outcome => return outcome,
        }
    }
    Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
}

/// Creates an order. There is no challenge if the CA has validated the host recently.
pub async fn start(
    account: &Account,
    host: &str,
    kind: &ChallengeType,
    replaces: Option<CertificateIdentifier<'static>>,
) -> Result<(Order, Option<Challenge>), Failure> {
    let mut order = new_order(account, host, replaces).await?;
    let mut authorizations = order.authorizations();
    let challenge = match authorizations.next().await.transpose()? {
        Some(mut authorization) if authorization.status != AuthorizationStatus::Valid => {
            let challenge = authorization
                .challenge(kind.clone())
                .ok_or_else(|| "the CA does not offer this challenge type".to_owned())?;
            Some(Challenge {
                token: challenge.token.clone(),
                dns_value: challenge.key_authorization().dns_value(),
                key_authorization: challenge.key_authorization().as_str().to_owned(),
            })
        }
        _ => None,
    };
    Ok((order, challenge))
}

/// Requests validation of the challenge, which must already be published, and waits for the result.
pub async fn validate(order: &mut Order, kind: &ChallengeType) -> Result<(), Failure> {
    let mut authorizations = order.authorizations();
    if let Some(mut authorization) = authorizations.next().await.transpose()? {
        // The CA may have returned a previous leader's order, whose validation has already started.
        if let Some(mut challenge) = authorization
            .challenge(kind.clone())
            .filter(|c| matches!(c.status, ChallengeStatus::Pending))
            && let Err(error) = challenge.set_ready().await
        {
            // A fast CA responds with the result. `unauthorized` may also be a refusal of the request itself.
            let failure = Failure::from(error);
            let is_result =
                failure.kind == FailureKind::Other && challenge_error(order).await.is_some();
            return Err(if is_result {
                failure.of_validation()
            } else {
                failure
            });
        }
    }
    let failure = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => Failure::from("the CA gave no reason".to_owned()),
        Err(error) if order.state().status == OrderStatus::Invalid => Failure::from(error),
        Err(error) => return Err(error.into()),
    };
    // Let's Encrypt reports the cause only on the challenge.
    let failure = challenge_error(order).await.map_or(failure, Failure::from);
    Err(failure.of_validation())
}

async fn challenge_error(order: &mut Order) -> Option<Error> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    authorization
        .refresh()
        .await
        .ok()?
        .challenges
        .iter()
        .find_map(|challenge| challenge.error.clone())
        .map(Error::Api)
}

/// Requests the certificate of a validated order, for a new key.
pub async fn finalize(order: &mut Order, host: &str) -> Result<ServerCertificate, Failure> {
    let key = Key::generate().map_err(|error| error.to_string())?;
    let request = signing_request(host, &key)
        .map_err(|error| format!("failed to create the certificate request: {error}"))?;
    order.finalize_csr(&request).await?;
    let chain = Box::pin(wait_for_certificate(order)).await?;
    let key = Zeroizing::new(key.pair().serialize_pem());
    let certificate = ServerCertificate::from_pem(chain.as_bytes(), key.as_bytes());
    let certificate =
        certificate.map_err(|why| format!("the CA issued an unusable certificate: {why}"))?;
    if !certificate.hosts.iter().any(|name| name == host) {
        return Err(format!("the CA issued a certificate that is not valid for {host}").into());
    }
    Ok(certificate)
}

/// Polls a finalized order. It outlasts a slow or briefly unavailable CA, because a new order would wait from the start.
async fn wait_for_certificate(order: &mut Order) -> Result<String, Failure> {
    let deadline = tokio::time::Instant::now() + ISSUANCE_TIMEOUT.as_duration();
    let mut policy = POLLING;
    while let Ok(outcome) = tokio::time::timeout_at(deadline, order.poll_certificate(&policy)).await
    {
        match outcome {
            Err(error) if is_temporary(&error) && order.state().status != OrderStatus::Invalid => {
                tracing::debug!(%error, "still waiting for the CA to issue a certificate");
            }
            outcome => return Ok(outcome?),
        }
        policy = SLOW_POLLING;
    }
    Err(format!("the CA did not issue the certificate within {ISSUANCE_TIMEOUT}").into())
}

fn is_temporary(error: &Error) -> bool {
    match error {
        Error::Timeout(_) | Error::Other(_) => true,
        Error::Api(problem) => problem.status.is_some_and(|status| status >= 500),
        _ => false,
    }
}

fn signing_request(host: &str, key: &Key) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
    // The CA would treat rcgen's default common name as another host.
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params.serialize_request(key.pair())?.der().to_vec())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::VecDeque;

    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
    use serde_json::json;

    use super::*;

    /// A CA that gives each status in turn to the order or its challenge, and keeps the last. The status `down` fails
    /// the request.
    struct ScriptedCa(parking_lot::Mutex<VecDeque<&'static str>>);

    impl ScriptedCa {
        fn next_status(&self) -> &'static str {
            let mut statuses = self.0.lock();
            match statuses.len() {
                1 => statuses[0],
                _ => statuses.pop_front().unwrap(),
            }
        }
    }

    impl HttpClient for ScriptedCa {
        fn request(
            &self,
            request: http::Request<BodyWrapper<Bytes>>,
        ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
            let url = |path: &str| format!("https://ca.test/{path}");
            let challenge = || {
                let status = self.next_status();
                let error = (status == "invalid").then(|| {
                    json!({ "type": "urn:ietf:params:acme:error:unauthorized", "detail": "no record" })
                });
                json!({ "type": "dns-01", "url": url("challenge"), "token": "t", "status": status, "error": error })
            };
            let body = match request.uri().path() {
                "/challenge" => challenge(),
                "/authorization" => {
                    json!({ "identifier": { "type": "dns", "value": "a.test" }, "status": "pending", "challenges": [challenge()] })
                }
                "/directory" => {
                    json!({ "newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("new") })
                }
                "/order" => match self.next_status() {
                    "down" => return Box::pin(async { Err(Error::Other("refused".into())) }),
                    status => {
                        json!({ "status": status, "authorizations": [url("authorization")], "finalize": url("finalize"), "certificate": url("chain") })
                    }
                },
                _ => json!("chain"),
            };
            // ZeroSSL has been seen to ask for a whole day.
            let response = http::Response::builder()
                .header("replay-nonce", "nonce")
                .header("retry-after", "86400");
            let (parts, ()) = response.body(()).unwrap().into_parts();
            let body = Box::new(Bytes::from(body.to_string()));
            Box::pin(async move { Ok(BytesResponse { parts, body }) })
        }
    }

    async fn order_with(statuses: Vec<&'static str>) -> Order {
        let ca = ScriptedCa(parking_lot::Mutex::new(statuses.into()));
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_der();
        let account = Account::builder_with_http(Box::new(ca))
            .from_parts(
                "https://ca.test/account".into(),
                PrivatePkcs8KeyDer::from(key),
                "https://ca.test/directory".into(),
            )
            .await
            .unwrap();
        account.order("https://ca.test/order".into()).await.unwrap()
    }

    async fn certificate_after(statuses: Vec<&'static str>) -> Result<String, Failure> {
        Box::pin(wait_for_certificate(&mut order_with(statuses).await)).await
    }

    #[tokio::test(start_paused = true)]
    async fn failed_validation_is_recognised_however_soon_the_ca_reports_it() {
        for response in ["processing", "invalid"] {
            let mut order = order_with(vec!["pending", "pending", response, "invalid"]).await;
            let outcome = Box::pin(validate(&mut order, &ChallengeType::Dns01)).await;
            let failure = outcome.unwrap_err();
            assert_eq!(failure.kind, FailureKind::Validation, "{response}");
            assert!(failure.message.contains("no record"), "{failure:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_order_is_kept_until_it_is_issued_refused_or_an_hour_old() {
        let started = tokio::time::Instant::now();
        let mut statuses = vec!["processing"; 60];
        statuses.extend(["down", "valid"]);
        assert!(certificate_after(statuses).await.unwrap().contains("chain"));
        assert!(started.elapsed() > Duration::from_secs(600));

        let refused = certificate_after(vec!["processing", "invalid"]).await;
        assert!(refused.unwrap_err().message.contains("invalid"));
        let stuck = certificate_after(vec!["processing"]).await;
        assert!(stuck.unwrap_err().message.contains("within 1h"));
    }

    #[test]
    fn problem_documents_are_classified_and_keep_their_detail() {
        for (code, kind) in [
            ("rateLimited", FailureKind::RateLimited),
            ("accountDoesNotExist", FailureKind::UnknownAccount),
            ("caa", FailureKind::Caa),
            ("badCSR", FailureKind::Other),
            ("connection", FailureKind::Validation),
        ] {
            let problem = serde_json::json!({ "type": format!("urn:ietf:params:acme:error:{code}"), "detail": "the cause" });
            let failure = Failure::from(Error::Api(serde_json::from_value(problem).unwrap()));
            assert_eq!(
                (failure.kind, failure.message),
                (kind, format!("the CA reported \"the cause\" ({code})"))
            );
        }
    }
}
