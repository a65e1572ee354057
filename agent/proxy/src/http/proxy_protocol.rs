//! Reads the PROXY protocol header (versions 1 and 2), in which a TCP load balancer names the real client.

use std::io;
use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt};

const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const V1_LENGTH_MAX: usize = 107;
const V2_LENGTH_MAX: usize = 4096;

/// Reads the header and nothing after it. Returns `None` if it names no client, as for a health check.
pub async fn read_client(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<IpAddr>> {
    let invalid = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "expected a PROXY protocol header",
        )
    };
    let mut start = [0; 12];
    stream.read_exact(&mut start).await?;
    if start == *V2_SIGNATURE {
        let [command, family, high, low] = stream.read_u32().await?.to_be_bytes();
        let length = usize::from(u16::from_be_bytes([high, low]));
        if length > V2_LENGTH_MAX {
            return Err(invalid());
        }
        let mut addresses = vec![0; length];
        stream.read_exact(&mut addresses).await?;
        return match (command, family >> 4) {
            (0x21, 1) => Ok(Some(
                (*addresses.first_chunk::<4>().ok_or_else(invalid)?).into(),
            )),
            (0x21, 2) => Ok(Some(
                (*addresses.first_chunk::<16>().ok_or_else(invalid)?).into(),
            )),
            (0x20 | 0x21, _) => Ok(None),
            _ => Err(invalid()),
        };
    }
    let mut line = start.to_vec();
    while line.starts_with(b"PROXY ") && !line.ends_with(b"\r\n") && line.len() < V1_LENGTH_MAX {
        line.push(stream.read_u8().await?);
    }
    let fields = str::from_utf8(&line)
        .ok()
        .and_then(|line| line.strip_prefix("PROXY ")?.strip_suffix("\r\n"))
        .ok_or_else(invalid)?;
    match fields.split(' ').collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => Ok(None),
        ["TCP4" | "TCP6", source, _, _, _] => source.parse().map(Some).map_err(|_| invalid()),
        _ => Err(invalid()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_versions_name_the_client_and_leave_the_request() {
        let v2 = [
            &V2_SIGNATURE[..],
            &[0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 0, 1, 0, 80],
        ]
        .concat();
        for (header, client) in [
            (
                &b"PROXY TCP4 192.0.2.7 10.0.0.1 1 80\r\n"[..],
                Some("192.0.2.7"),
            ),
            (b"PROXY TCP6 2001:db8::7 ::1 1 80\r\n", Some("2001:db8::7")),
            (b"PROXY UNKNOWN\r\n", None),
            (&v2, Some("192.0.2.7")),
            (&[&V2_SIGNATURE[..], &[0x20, 0, 0, 0]].concat(), None),
        ] {
            let input = [header, b"GET /"].concat();
            let mut rest = input.as_slice();
            assert_eq!(
                read_client(&mut rest).await.unwrap(),
                client.map(|client| client.parse().unwrap())
            );
            assert_eq!(rest, b"GET /");
        }
    }

    #[tokio::test]
    async fn anything_else_is_refused() {
        let short = [&V2_SIGNATURE[..], &[0x21, 0x21, 0, 4, 1, 2, 3, 4]].concat();
        for mut input in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"PROXY TCP4 x y 1 2\r\n",
            "PROXY ".repeat(100).as_bytes(),
            &short,
        ] {
            assert_eq!(
                read_client(&mut input).await.unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }
}
