//! The server's QUIC endpoint, with stateless resets that work across restarts.
//!
//! A restarted server receives packets for connections that it does not know. QUIC lets it answer with a stateless
//! reset if it can reproduce the token it issued for the connection. With a persistent reset key, agents and other
//! servers reconnect at their next packet instead of after their idle timeout.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{Endpoint, EndpointConfig};
use quinn_proto::HashedConnectionIdGenerator;

use super::drivers::PinnedRuntime;

/// Opens a server endpoint on `address`. Its connections are driven on the caller's runtime. `secret` must be stable
/// across restarts and unique to this server. Anyone who knows it can terminate connections.
pub fn server_endpoint(
    config: quinn::ServerConfig,
    address: SocketAddr,
    secret: &[u8; 32],
) -> std::io::Result<Endpoint> {
    let key = blake3::derive_key("optimus QUIC stateless reset 1", secret);
    // Connection IDs carry a check value so that junk packets get no response. Its key must also survive restarts.
    let ids = blake3::derive_key("optimus QUIC connection id 1", secret);
    let ids = u64::from_le_bytes(
        *ids.first_chunk()
            .expect("a 32-byte key has at least 8 bytes"),
    );
    let mut endpoint = EndpointConfig::new(Arc::new(ResetKey(key)));
    endpoint.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    let socket = std::net::UdpSocket::bind(address)?;
    set_receive_buffer(&socket);
    Endpoint::new(endpoint, Some(config), socket, PinnedRuntime::current()?)
}

/// Size of the UDP receive buffer. A small packet uses about 1 KiB, so the kernel's default of 208 KiB drops packets
/// when a thousand agents reply at once, and a busy server then considers them lost. A much larger buffer was seen to
/// fill with snapshots from other servers and delay heartbeats.
const RECEIVE_BUFFER: usize = 1 << 20;

/// Requests [`RECEIVE_BUFFER`]. Without privileges, the kernel caps it at the host's limit.
fn set_receive_buffer(socket: &std::net::UdpSocket) {
    use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
    let set = set_socket_recv_buffer_size_force(socket, RECEIVE_BUFFER)
        .or_else(|_| set_socket_recv_buffer_size(socket, RECEIVE_BUFFER));
    if let Err(error) = set {
        tracing::warn!(%error, "failed to increase the UDP receive buffer; packets may be dropped when many agents are connected");
    }
}

struct ResetKey([u8; 32]);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        blake3::Hasher::new_keyed(&self.0)
            .update(data)
            .finalize_xof()
            .fill(signature_out);
    }
    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }
    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let signature: [u8; blake3::OUT_LEN] = signature.try_into().map_err(|_| CryptoError)?;
        // Comparing blake3 hashes is constant-time.
        if blake3::keyed_hash(&self.0, data) == blake3::Hash::from_bytes(signature) {
            Ok(())
        } else {
            Err(CryptoError)
        }
    }
}
