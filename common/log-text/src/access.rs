//! Parses the access log of the ingress.

/// One request. Its line is `203.0.113.7 GET shop.example.com/users/42 200 12ms web-0 request_id=ID release=7 agent=curl/8.5.0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request<'a> {
    pub client: &'a str,
    pub method: &'a str,
    pub host: &'a str,
    pub path: &'a str,
    pub status: u16,
    pub duration_ms: u64,
    /// `None` if no replica received the request.
    pub replica: Option<&'a str>,
    /// Older proxies log neither the request ID nor the release.
    pub request_id: Option<&'a str>,
    pub release: Option<u64>,
    /// The user agent, with whitespace, `=` and `%` percent-encoded.
    pub agent: Option<&'a str>,
}

/// Returns a user agent as the client sent it, apart from unusual characters.
pub fn decode_agent(agent: &str) -> String {
    agent
        .replace("%20", " ")
        .replace("%3D", "=")
        .replace("%25", "%")
}

/// Parses an access log line. Unknown `key=value` pairs are ignored, so that newer proxies can add some.
pub fn parse(text: &str) -> Option<Request<'_>> {
    let mut words = text.split(' ');
    let client = words.next()?;
    let method = words.next()?;
    let target = words.next()?;
    let (host, path) = target.split_at(target.find(['/', '*']).unwrap_or(target.len()));
    let status = number(words.next().filter(|word| word.len() == 3)?)?;
    let duration_ms = number(words.next()?.strip_suffix("ms")?)?;
    let mut request = Request {
        client,
        method,
        host,
        path,
        status: u16::try_from(status).ok()?,
        duration_ms,
        replica: words.next().filter(|name| !matches!(*name, "" | "-")),
        request_id: None,
        release: None,
        agent: None,
    };
    for pair in words {
        match pair.split_once('=') {
            Some(("request_id", id)) if !id.is_empty() => request.request_id = Some(id),
            Some(("release", release)) => request.release = number(release),
            Some(("agent", agent)) => request.agent = Some(agent),
            _ => {}
        }
    }
    Some(request)
}

/// Unlike `str::parse`, this refuses a sign.
fn number(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}
