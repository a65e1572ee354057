//! Sends a new replica of a web service its [first request](optimus_common::first_answer), and judges the reply.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, USER_AGENT};
use http_body_util::Empty;
use optimus_common::first_answer::{self, Answer, FirstRequest};
use optimus_common::time::Span;

use super::check::{connect, describe_io_error, exchange, http_error};

/// The wait for a service that speaks HTTP. The request stays queued while the application loads, and is then answered
/// at once.
const ANSWER_WAIT: Duration = Duration::from_secs(15);
/// After this time, an open port that may speak another protocol is ready.
const SILENCE_WAIT: Duration = Duration::from_secs(3);
/// Number of requests that such a port gets. A late answer shows that its next release must answer too.
const SILENCES_MAX: u32 = 12;

/// The first request of one run, until it needs no repetition.
pub(super) struct PendingRequest {
    request: FirstRequest,
    silences: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The replica is ready. The text is for users.
    Answered(Answer, String),
    /// The replica is not ready.
    Failed(String),
    /// The replica is ready if its port is still open. With `is_final`, it gets no further request.
    Unanswered { is_final: bool },
}

enum Reply {
    Status(u16),
    OtherProtocol,
    Closed(String),
    Silence(Duration),
}

impl PendingRequest {
    pub fn new(request: FirstRequest) -> Self {
        PendingRequest {
            request,
            silences: 0,
        }
    }

    /// Describes the request for users.
    pub fn describe(&self, port: u16) -> String {
        format!("HEAD http://127.0.0.1:{port}/{}", first_answer::USER_AGENT)
    }

    /// Sends the request. `private_pid` is a process in the run's private network, if it has one.
    pub async fn send(&mut self, port: u16, private_pid: Option<u32>) -> Progress {
        let wait = match self.request.needs_answer {
            true => ANSWER_WAIT,
            false => SILENCE_WAIT,
        };
        let reply = tokio::time::timeout(wait, self.reply(port, private_pid)).await;
        self.judge(reply.unwrap_or(Reply::Silence(wait)))
    }

    fn judge(&mut self, reply: Reply) -> Progress {
        let FirstRequest {
            needs_answer,
            refuses_errors,
            ..
        } = self.request;
        match reply {
            Reply::Status(status) => match Answer::of_status(status) {
                Answer::ServerError if refuses_errors => Progress::Failed(format!(
                    "HTTP {status}, which the previous release does not return"
                )),
                answer => Progress::Answered(answer, format!("HTTP {status}")),
            },
            Reply::Closed(why) if needs_answer => Progress::Failed(why),
            Reply::Silence(wait) if needs_answer => {
                Progress::Failed(format!("timed out after {}", Span::from(wait)))
            }
            Reply::OtherProtocol | Reply::Closed(_) => Progress::Unanswered { is_final: true },
            Reply::Silence(_) => {
                self.silences += 1;
                Progress::Unanswered {
                    is_final: self.silences >= SILENCES_MAX,
                }
            }
        }
    }

    async fn reply(&self, port: u16, private_pid: Option<u32>) -> Reply {
        let stream = match connect(port, private_pid).await {
            Ok(stream) => stream,
            Err(error) => return Reply::Closed(describe_io_error(&error)),
        };
        let url = self.request.url.as_deref();
        let url = url.and_then(|url| url.parse::<http::Uri>().ok());
        let host = url.as_ref().and_then(http::Uri::authority);
        let scheme = url.as_ref().and_then(http::Uri::scheme_str);
        let request = http::Request::head(format!("/{}", first_answer::USER_AGENT))
            .header(
                HOST,
                host.map_or_else(|| format!("127.0.0.1:{port}"), ToString::to_string),
            )
            .header("x-forwarded-proto", scheme.unwrap_or("http"))
            .header(USER_AGENT, first_answer::USER_AGENT)
            .header(CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .expect("the parts of a parsed URL are valid header values");
        match exchange(stream, request, async |response| response.status()).await {
            Ok(status) => Reply::Status(status.as_u16()),
            Err(error) if error.is_parse() => Reply::OtherProtocol,
            Err(error) => Reply::Closed(http_error(error)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn pending(needs_answer: bool, refuses_errors: bool) -> PendingRequest {
        PendingRequest::new(FirstRequest {
            port: None,
            url: Some("https://shop.example/app".into()),
            needs_answer,
            refuses_errors,
        })
    }

    /// Returns the progress after this reply, and the request that the server got.
    async fn after(reply: &[u8], mut pending: PendingRequest) -> (Progress, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(reply).await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        };
        tokio::join!(pending.send(port, None), serve)
    }

    #[tokio::test]
    async fn any_status_counts_except_a_new_server_error() {
        let reply = |status: u16| format!("HTTP/1.1 {status} X\r\n\r\n").into_bytes();
        for status in [200, 302, 400, 404, 501] {
            let (progress, request) = after(&reply(status), pending(true, true)).await;
            assert_eq!(
                progress,
                Progress::Answered(Answer::Normal, format!("HTTP {status}"))
            );
            assert!(request.starts_with("HEAD /optimus-deploy/"), "{request}");
            assert!(
                request.contains("host: shop.example\r\nx-forwarded-proto: https\r\n"),
                "{request}"
            );
        }
        let (progress, _) = after(&reply(500), pending(true, true)).await;
        assert!(matches!(progress, Progress::Failed(why) if why.starts_with("HTTP 500")));
        let (progress, _) = after(&reply(500), pending(true, false)).await;
        assert_eq!(
            progress,
            Progress::Answered(Answer::ServerError, "HTTP 500".into())
        );
    }

    #[tokio::test]
    async fn other_protocol_is_ready_and_a_closed_connection_only_if_http_is_not_expected() {
        let ready = Progress::Unanswered { is_final: true };
        assert_eq!(
            after(b"SSH-2.0-OpenSSH\r\n", pending(true, true)).await.0,
            ready
        );
        assert_eq!(after(b"", pending(false, false)).await.0, ready);
        let closed = Progress::Failed("connection closed without a response".into());
        assert_eq!(after(b"", pending(true, false)).await.0, closed);
    }

    #[test]
    fn silence_fails_a_web_service_and_is_retried_a_few_times_otherwise() {
        let silence = || Reply::Silence(ANSWER_WAIT);
        let timed_out = Progress::Failed("timed out after 15s".into());
        assert_eq!(pending(true, false).judge(silence()), timed_out);
        let mut unknown = pending(false, false);
        for count in 1..=SILENCES_MAX {
            let is_final = count == SILENCES_MAX;
            assert_eq!(unknown.judge(silence()), Progress::Unanswered { is_final });
        }
    }
}
