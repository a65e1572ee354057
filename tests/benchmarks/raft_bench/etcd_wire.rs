//! A minimal codec for the only etcd gRPC message the benchmark needs: `PutRequest { bytes key = 1; bytes value = 2;
//! }`.

use bytes::{BufMut, Bytes, BytesMut};

pub const PATH: &str = "/etcdserverpb.KV/Put";
/// Size of the gRPC message header: the compression flag and the length.
const HEADER_LEN: usize = 5;

/// Encodes a put as one gRPC message.
pub fn encode(key: &[u8], value: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(key.len() + value.len() + 16);
    message.put_bytes(0, HEADER_LEN);
    for (tag, bytes) in [(0x0a, key), (0x12, value)] {
        message.put_u8(tag);
        let mut length = bytes.len();
        while length >= 0x80 {
            message.put_u8(length as u8 | 0x80);
            length >>= 7;
        }
        message.put_u8(length as u8);
        message.put_slice(bytes);
    }
    let length = (message.len() - HEADER_LEN) as u32;
    message[1..HEADER_LEN].copy_from_slice(&length.to_be_bytes());
    message.freeze()
}

/// Decodes the key and value of a put. Returns `None` for any other message.
pub fn decode(message: &[u8]) -> Option<(&[u8], &[u8])> {
    let (head, mut rest) = message.split_at_checked(HEADER_LEN)?;
    if u32::from_be_bytes(head[1..].try_into().ok()?) as usize != rest.len() {
        return None;
    }
    let mut fields: [&[u8]; 2] = [&[], &[]];
    while let Some((&tag, after)) = rest.split_first() {
        rest = after;
        let mut length = 0usize;
        for shift in (0..28).step_by(7) {
            let (&byte, after) = rest.split_first()?;
            rest = after;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
        let (value, after) = rest.split_at_checked(length)?;
        rest = after;
        match tag {
            0x0a => fields[0] = value,
            0x12 => fields[1] = value,
            _ => return None,
        }
    }
    Some((fields[0], fields[1]))
}
