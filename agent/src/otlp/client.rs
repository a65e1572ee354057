//! Sends OTLP/HTTP requests and classifies the responses.

use std::io::Write;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use optimus_common::Timestamp;
use optimus_common::model::otlp::OtlpSignalStatus;
use optimus_common::protocol::OtlpSettings;
use optimus_common::text::counted;

use super::encode::Request;
use super::protobuf::{bytes_field, varint_field};
use super::run_blocking;

const PROTOBUF: &str = "application/x-protobuf";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Longest `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);
/// A response body is read up to about this many bytes.
const RESPONSE_MAX: usize = 16 << 10;
/// Maximum number of characters kept from a receiver's message.
const MESSAGE_MAX: usize = 200;
/// Words of header values that are at least this long are removed from a receiver's message.
const SECRET_WORD_MIN: usize = 6;

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request must not be repeated. The receiver accepted all but `rejected` of its records.
    Done {
        rejected: u64,
        error: Option<String>,
    },
    /// The request was not delivered, and may be repeated after `retry_after`.
    Failed {
        error: String,
        retry_after: Duration,
    },
}

impl Outcome {
    /// Updates a signal's status with the outcome of a request for `count` records.
    pub fn record(&self, status: &mut OtlpSignalStatus, count: u64, now: Timestamp) {
        let (accepted, error) = match self {
            Outcome::Done { rejected, error } => {
                status.dropped += count.min(*rejected);
                (count.saturating_sub(*rejected), error.as_ref())
            }
            Outcome::Failed { error, .. } => (0, Some(error)),
        };
        if accepted > 0 {
            status.sent += accepted;
            status.last_sent_at = Some(now);
            status.failing_since = None;
        } else if status.failing_since.is_none() {
            tracing::warn!(error, "the OTLP export is failing");
            status.failing_since = Some(now);
        }
        if let Some(error) = error {
            status.last_error = Some(error.clone());
            status.last_error_at = Some(now);
        }
    }
}

pub struct Client {
    /// An error is reported as the outcome of every request.
    http: Result<reqwest::Client, String>,
    url: String,
    /// The parts of header values that must not appear in errors.
    secrets: Vec<String>,
}

impl Client {
    /// Blocking, because it loads the host's CA certificates.
    pub fn new(settings: &OtlpSettings) -> Self {
        let words = settings
            .headers
            .values()
            .flat_map(|value| value.reveal().split_whitespace());
        let secrets = words
            .filter(|word| word.len() >= SECRET_WORD_MIN)
            .map(str::to_owned)
            .collect();
        let http = build(settings)
            .map_err(|error| format!("cannot create the HTTP client: {}", root_cause(&*error)));
        Client {
            http,
            url: settings.export.url.clone(),
            secrets,
        }
    }

    /// Sends a request for `signal`, which is `logs` or `metrics`.
    pub async fn send(&self, signal: &str, request: Request, now: Timestamp) -> Outcome {
        let sent = self.post(signal, request, now).await;
        sent.unwrap_or_else(|error| Outcome::Failed {
            error,
            retry_after: Duration::ZERO,
        })
    }

    async fn post(
        &self,
        signal: &str,
        request: Request,
        now: Timestamp,
    ) -> Result<Outcome, String> {
        let http = self.http.clone()?;
        let compressed = run_blocking(move || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder
                .write_all(&request.body.0)
                .and_then(|()| encoder.finish())
        });
        let compressed = compressed.await.map_err(|error| error.to_string())?;
        let response = http
            .post(format!("{}/v1/{signal}", self.url))
            .body(compressed)
            .send()
            .await;
        let mut response = response
            .map_err(|error| format!("cannot reach the receiver: {}", root_cause(&error)))?;
        let mut body = Vec::new();
        while body.len() < RESPONSE_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        Ok(classify(
            response.status(),
            response.headers(),
            &body,
            &self.secrets,
            now,
        ))
    }
}

fn build(settings: &OtlpSettings) -> Result<reqwest::Client, Box<dyn std::error::Error>> {
    optimus_host::tls::install_provider();
    let mut headers = HeaderMap::new();
    for (name, value) in &settings.headers {
        let mut value = HeaderValue::try_from(value.reveal())?;
        value.set_sensitive(true);
        headers.insert(HeaderName::try_from(name)?, value);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    let builder = reqwest::Client::builder()
        .user_agent(concat!("optimus/", env!("CARGO_PKG_VERSION")))
        .default_headers(headers)
        // A redirect would carry the credentials to another host.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(TIMEOUT);
    // A collector on this node cannot be reached through the proxy that the environment names.
    let is_local = matches!(
        reqwest::Url::parse(&settings.export.url)?.host_str(),
        Some("localhost" | "127.0.0.1" | "[::1]")
    );
    let builder = if is_local {
        builder.no_proxy()
    } else {
        builder
    };
    Ok(builder.build()?)
}

fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn classify(
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
    secrets: &[String],
    now: Timestamp,
) -> Outcome {
    let describe = |what: String, message: Option<&[u8]>| {
        let message = String::from_utf8_lossy(message.unwrap_or_default()).into_owned();
        let message = secrets
            .iter()
            .fold(message, |message, secret| message.replace(secret, "***"));
        let message: String = message
            .trim()
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(MESSAGE_MAX)
            .collect();
        if message.is_empty() {
            what
        } else {
            format!("{what}: {message}")
        }
    };
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let is_protobuf = header(CONTENT_TYPE).is_some_and(|kind| kind.starts_with(PROTOBUF));
    if status.is_success() {
        let partial = bytes_field(body, 1)
            .filter(|_| is_protobuf)
            .unwrap_or_default();
        let rejected = varint_field(partial, 1).unwrap_or(0);
        let error = (rejected > 0).then(|| {
            describe(
                format!("the receiver rejected {}", counted(rejected, "record")),
                bytes_field(partial, 2),
            )
        });
        return Outcome::Done { rejected, error };
    }
    // The specification asks for a `google.rpc.Status`, but proxies and some receivers send text.
    let error = describe(
        format!("the receiver returned {status}"),
        if is_protobuf {
            bytes_field(body, 2)
        } else {
            Some(body)
        },
    );
    match status.as_u16() {
        // The specification allows retries only for the second group. The first means that the URL or the credentials
        // are wrong, or that the request never arrived, and the data is kept until that is fixed.
        300..=399 | 401..=405 | 407 | 408 | 429 | 502..=504 => {
            let retry_after = header(RETRY_AFTER)
                .and_then(|text| parse_retry_after(text, now))
                .unwrap_or_default();
            Outcome::Failed {
                error,
                retry_after: retry_after.min(RETRY_AFTER_MAX),
            }
        }
        _ => Outcome::Done {
            rejected: u64::MAX,
            error: Some(error),
        },
    }
}

/// Parses a number of seconds or an HTTP date.
fn parse_retry_after(text: &str, now: Timestamp) -> Option<Duration> {
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let at = jiff::fmt::rfc2822::parse(text)
            .ok()?
            .timestamp()
            .as_millisecond();
        Some(Timestamp(u64::try_from(at).ok()?).since(now).as_duration())
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn outcome(status: u16, (name, value): (HeaderName, &'static str), body: &[u8]) -> Outcome {
        let headers = HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
        classify(
            StatusCode::from_u16(status).unwrap(),
            &headers,
            body,
            &["hunter22".to_owned()],
            Timestamp(10_000),
        )
    }

    #[test]
    fn partial_success_counts_the_rejected_records() {
        let partial = outcome(
            200,
            (CONTENT_TYPE, PROTOBUF),
            b"\x0a\x0c\x08\xac\x02\x12\x07too old",
        );
        let mut status = OtlpSignalStatus::default();
        partial.record(&mut status, 1000, Timestamp(7));
        assert_eq!(
            (status.sent, status.dropped, status.failing_since),
            (700, 300, None)
        );
        assert_eq!(
            status.last_error.unwrap(),
            "the receiver rejected 300 records: too old"
        );
        for body in [&b""[..], b"\x0a\x00", b"\x0a\x7f\x08", &[0xff; 40]] {
            assert_eq!(
                outcome(200, (CONTENT_TYPE, PROTOBUF), body),
                Outcome::Done {
                    rejected: 0,
                    error: None
                }
            );
        }
    }

    #[test]
    fn retry_after_is_honoured_up_to_a_limit() {
        for (text, seconds) in [
            ("7", 7),
            ("Thu, 01 Jan 1970 00:01:00 GMT", 50),
            ("999999", 600),
            ("soon", 0),
        ] {
            let Outcome::Failed { retry_after, .. } = outcome(429, (RETRY_AFTER, text), b"") else {
                panic!("429 must be retried")
            };
            assert_eq!(retry_after.as_secs(), seconds, "{text}");
        }
    }

    #[test]
    fn bad_data_is_dropped_and_bad_credentials_are_retried_but_not_shown() {
        let refused = outcome(400, (CONTENT_TYPE, PROTOBUF), b"\x08\x03\x12\x03bad");
        assert_eq!(
            refused,
            Outcome::Done {
                rejected: u64::MAX,
                error: Some("the receiver returned 400 Bad Request: bad".into())
            }
        );
        let denied = outcome(
            401,
            (CONTENT_TYPE, "text/plain"),
            b"unknown key\nhunter22\n",
        );
        let error = "the receiver returned 401 Unauthorized: unknown key ***".to_owned();
        assert_eq!(
            denied,
            Outcome::Failed {
                error,
                retry_after: Duration::ZERO
            }
        );
    }
}
