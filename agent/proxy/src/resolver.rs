//! The DNS server in a run's network. It answers for service names, and forwards all other queries to the host's
//! resolvers.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode};
use hickory_proto::rr::{RData, Record, RecordType};
use optimus_common::WorkloadKey;
use optimus_host::net::dns;
use optimus_host::net::namespace::{NetworkNamespace, RESOLVER};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use crate::control::{DNS_PORT, ENGINE_RESOLVER};
use crate::shared::Shared;

/// A service keeps its address, so this only delays the removal of a name.
const TTL_SECONDS: u32 = 30;
/// Maximum number of addresses in an answer, which must fit into 512 bytes.
const ANSWERS_MAX: usize = 16;
/// Maximum number of TCP connections of one run. Others are closed.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// Answers the queries of one run.
#[derive(Clone)]
pub struct Resolver {
    pub shared: Arc<Shared>,
    pub caller: WorkloadKey,
}

/// The sockets at [`ENGINE_RESOLVER`].
pub struct EngineSockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl EngineSockets {
    /// Opens the sockets. During an upgrade, the old and the new proxy both hold the address.
    pub fn bind(namespace: &NetworkNamespace) -> io::Result<Self> {
        namespace.run(|| {
            let tcp = TcpSocket::new_v4()?;
            tcp.set_reuseport(true)?;
            tcp.bind((ENGINE_RESOLVER, DNS_PORT).into())?;
            Ok(EngineSockets {
                udp: UdpSocket::from_std(dns::bind(ENGINE_RESOLVER)?)?,
                tcp: tcp.listen(CONNECTIONS_MAX as u32)?,
            })
        })
    }
}

impl Resolver {
    /// Serves the sockets that the run has until the future is dropped.
    pub async fn serve(
        self,
        private: Option<UdpSocket>,
        engine: Option<EngineSockets>,
    ) -> Infallible {
        let (udp, tcp) = engine.map(|sockets| (sockets.udp, sockets.tcp)).unzip();
        tokio::select! {
            never = self.serve_udp(private) => never,
            never = self.serve_udp(udp) => never,
            never = self.serve_tcp(tcp) => never,
        }
    }

    async fn serve_udp(&self, socket: Option<UdpSocket>) -> Infallible {
        match socket {
            Some(socket) => dns::serve(socket, |query| self.answer(query)).await,
            None => std::future::pending().await,
        }
    }

    async fn serve_tcp(&self, listener: Option<TcpListener>) -> Infallible {
        let Some(listener) = listener else {
            match std::future::pending::<Infallible>().await {}
        };
        let mut connections = JoinSet::new();
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await; // out of file descriptors
                continue;
            };
            while connections.try_join_next().is_some() {}
            if connections.len() < CONNECTIONS_MAX {
                let exchange = self.clone().exchange(client);
                connections.spawn(tokio::time::timeout(CONNECTION_LIFETIME, exchange));
            }
        }
    }

    /// Answers the queries on a connection until it is closed.
    async fn exchange(self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let query = read_message(&mut client).await?;
            let response = match self.answer(&query) {
                Some(response) => response,
                None => {
                    let mut upstream =
                        dns::connect_outbound(SocketAddr::from((RESOLVER, DNS_PORT))).await?;
                    write_message(&mut upstream, &query).await?;
                    read_message(&mut upstream).await?
                }
            };
            write_message(&mut client, &response).await?;
        }
    }

    /// Returns the response to a query for a service name, or `None` for any other query.
    fn answer(&self, query: &[u8]) -> Option<Vec<u8>> {
        respond(query, |name| {
            let table = self.shared.table.load();
            let has_name = |key: &WorkloadKey| {
                let service = table
                    .services
                    .get(key)
                    .and_then(|found| found.service.as_ref());
                service.is_some_and(|service| {
                    service.admits(&self.caller)
                        && service
                            .names_for(&self.caller)
                            .iter()
                            .any(|known| known == name)
                })
            };
            let addresses = self.shared.addresses.load();
            let named = addresses.iter().filter(|(_, key)| has_name(key));
            named.map(|(address, _)| *address).collect()
        })
    }
}

fn respond(query: &[u8], look_up: impl Fn(&str) -> Vec<Ipv4Addr>) -> Option<Vec<u8>> {
    let query = Message::from_vec(query).ok()?;
    let [question] = query.queries.as_slice() else {
        return None;
    };
    let name = question.name().to_ascii().to_ascii_lowercase();
    let addresses = look_up(name.trim_end_matches('.'));
    if addresses.is_empty() || query.metadata.op_code != OpCode::Query {
        return None;
    }
    let mut response = Message::response(query.metadata.id, OpCode::Query);
    response.metadata.authoritative = true;
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_query(question.clone());
    // Other types get an empty answer, because NXDOMAIN would make some clients discard the addresses too.
    if matches!(question.query_type(), RecordType::A | RecordType::ANY) {
        for address in addresses.into_iter().take(ANSWERS_MAX) {
            let data = RData::A(address.into());
            response.add_answer(Record::from_rdata(
                question.name().clone(),
                TTL_SECONDS,
                data,
            ));
        }
    }
    response.to_vec().ok()
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hickory_proto::op::{Query, ResponseCode};
    use hickory_proto::rr::Name;

    use super::*;

    fn ask(name: &str, kind: RecordType) -> Option<Message> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        let look_up = |name: &str| {
            Vec::from_iter((name == "my_db.lan").then_some(Ipv4Addr::new(127, 70, 0, 2)))
        };
        respond(&query.to_vec().unwrap(), look_up).map(|bytes| Message::from_vec(&bytes).unwrap())
    }

    #[test]
    fn only_service_names_are_answered_and_other_types_are_empty() {
        assert_eq!(ask("My_DB.lan.", RecordType::A).unwrap().answers.len(), 1);
        let empty = ask("my_db.lan.", RecordType::AAAA).unwrap();
        assert_eq!(
            (empty.answers.len(), empty.metadata.response_code),
            (0, ResponseCode::NoError)
        );
        assert!(ask("example.com.", RecordType::A).is_none());
        assert!(respond(b"garbage", |_| vec![Ipv4Addr::LOCALHOST]).is_none());
    }
}
