//! Requests a deployed site from one of its replicas, with the host name that visitors send.

use optimus_api_types::first_visit::{BODY_MAX, Refusal, TIMEOUT, judge, may_refuse};
use optimus_api_types::v1::Workload;
use optimus_common::first_answer::USER_AGENT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns the site's refusal, if it has one. A replica that this server cannot reach proves nothing.
pub(super) async fn refusal(workload: &Workload) -> Option<Refusal> {
    let url: http::Uri = workload.urls.first()?.parse().ok()?;
    let address = workload.endpoints.first()?.strip_prefix("http://")?;
    let (status, _) = send("HEAD", address, &url).await?;
    if !may_refuse(status) {
        return None;
    }
    let (status, response) = send("GET", address, &url).await?;
    judge(workload, url.host()?, status, &response)
}

/// Returns the status and the start of the response.
async fn send(method: &str, address: &str, url: &http::Uri) -> Option<(u16, Vec<u8>)> {
    // In HTTP/1.0, the response has no chunks and ends with the connection.
    let request = format!(
        "{method} /{USER_AGENT} HTTP/1.0\r\nHost: {}\r\nX-Forwarded-Proto: {}\r\nUser-Agent: {USER_AGENT}\r\n\r\n",
        url.authority()?,
        url.scheme_str()?
    );
    let mut response = Vec::new();
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        stream
            .take(BODY_MAX as u64)
            .read_to_end(&mut response)
            .await
    };
    // Whatever has arrived by then is judged.
    let _ = tokio::time::timeout(TIMEOUT, exchange).await;
    let status = response.strip_prefix(b"HTTP/1.")?.get(2..5)?;
    let status = str::from_utf8(status).ok()?.parse().ok()?;
    Some((status, response))
}
