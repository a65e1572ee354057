//! Cluster identity: the certificate authority, this server's certificate and the TLS settings of the server's two
//! listeners.
//!
//! The CA is created at the first start. Its private key is stored in the replicated state, sealed with the [root
//! key](root_key), so that every server can issue certificates. A server keeps one key pair for life in its on-disk
//! [record](record), because peers pin that key. It reissues its certificate at each start, at half its lifetime, and
//! when a new CA starts signing. [`Identity::run`] is the only place where the trusted and signing CAs follow the
//! replicated state.

pub mod admin_token;
pub mod ca;
mod ingress_keys;
pub mod join_tokens;
pub mod joining;
pub mod jwt;
pub mod members;
pub mod passphrase;
mod peer_settings;
pub mod record;
pub mod root_key;
pub mod rotation;
mod secret_keys;
mod signing;
mod site_tokens;
pub mod workload_identity;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Env;
use optimus_common::protocol::{ALPN_AGENT, ALPN_JOIN, ALPN_RAFT, ALPN_RELAY};
use optimus_common::{ClusterId, NodeId, Timestamp};
use optimus_core::state::command::CommandError;
use optimus_core::state::{ApplyResult, Cluster, ClusterMember, Command, State};
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::{self, Key, PinnedKeys, TlsError, TrustRoots};
use optimus_host::transport::{self, SetupError};
use parking_lot::RwLock;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

pub use ca::{Ca, IssueError, IssuedCertificate, VerifiedCsr};
pub use members::Members;
pub use peer_settings::PeerSettings;
pub use secret_keys::{SecretBox, seal_offline};
pub use signing::{KEY_CREATION_ATTEMPTS, KEY_ROTATION_INTERVAL, TokenBox};

use crate::store::{ProposeError, Store};
use record::{IdentityRecord, RecordError};
use root_key::{RootKey, RootKeyError};

/// How long startup waits for a leader that can create the cluster.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
const CREATE_RETRY: Duration = Duration::from_millis(100);
/// Interval between checks for certificate renewal. It is short because clocks get adjusted and hosts resume after
/// months, and until the next check the server presents a certificate that no peer accepts.
const RENEWAL_CHECK: Duration = Duration::from_secs(5);
const CA_KEY: &str = "CA key";

/// Error from creating or loading a server's identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    RootKey(#[from] RootKeyError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("failed to create the cluster")]
    Propose(#[source] ProposeError),
    #[error("failed to create the cluster: {0}")]
    Refused(CommandError),
    #[error("the cluster was created, but its record did not appear within {} s", CREATE_TIMEOUT.as_secs())]
    NotApplied,
    #[error("failed to issue a certificate")]
    Issue(#[from] IssueError),
    #[error("failed to set up TLS")]
    Tls(#[from] TlsError),
    #[error("failed to set up TLS")]
    Key(#[source] rustls::Error),
    #[error("failed to set up QUIC")]
    Quic(#[from] SetupError),
}

/// The names by which this server is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerNames {
    /// The server's Raft id.
    pub server: u64,
    /// DNS names and IP addresses (without port) at which users and agents can reach the server. `localhost`, the
    /// loopback addresses and the host name are always added.
    pub names: Vec<String>,
}

/// This server's keys and certificate, and its view of the cluster's CAs.
pub struct Identity {
    env: Env,
    cluster: ClusterId,
    authority: RwLock<Arc<CaState>>,
    data_dir: PathBuf,
    root: RwLock<RootKey>,
    server: u64,
    key: Key,
    names: Vec<String>,
    roots: Arc<TrustRoots>,
    certificate: Arc<OwnCertificate>,
    members: Members,
    key_cache: secret_keys::KeyCache,
}

impl Identity {
    /// Bootstraps the cluster in `store`: creates the root key, the CA, and this server's key and record. If
    /// interrupted, it resumes where it stopped.
    pub async fn bootstrap(
        data_dir: &Path,
        store: &Store,
        names: &ServerNames,
    ) -> Result<Arc<Self>, IdentityError> {
        let env = store.env.clone();
        let key = RootKey::open(data_dir)?;
        let (cluster, key) = match (current_state(store).await?.cluster.clone(), key) {
            (Some(cluster), Some(key)) => (cluster, key),
            // A new key could not unseal the existing CA, and creating one would only hide the problem.
            (Some(_), None) => {
                return Err(RootKeyError::Missing {
                    path: data_dir.join(root_key::FILE),
                }
                .into());
            }
            (None, key) => {
                let key = match key {
                    Some(key) => key, // left by an interrupted first start
                    None => RootKey::create(data_dir, &env)?,
                };
                (create_cluster(store, &key).await?, key)
            }
        };
        let record = match IdentityRecord::load(data_dir)? {
            Some(record) if record.cluster.id == cluster.id && record.server == names.server => {
                record
            }
            _ => {
                let record = IdentityRecord::new(
                    names.server,
                    cluster,
                    &Key::generate()?,
                    vec![],
                    &key,
                    &env,
                );
                record.store(data_dir)?;
                record
            }
        };
        Self::open(data_dir, record, names, &env)
    }

    /// Loads the identity from the data directory's record, without contacting other servers.
    pub fn open(
        data_dir: &Path,
        record: IdentityRecord,
        names: &ServerNames,
        env: &Env,
    ) -> Result<Arc<Self>, IdentityError> {
        let unseals_ca = |key: &RootKey| check_root_key(&record.cluster, key).is_ok();
        let root = RootKey::find(data_dir, unseals_ca)?.ok_or_else(|| RootKeyError::Missing {
            path: data_dir.join(root_key::FILE),
        })?;
        let cluster = record.cluster.id;
        let authority = CaState::open(&record.cluster, &root)?;
        // After an interrupted root key rotation, the record's key may still be sealed with the previous root key.
        let key = match (record.key(&root), RootKey::open(data_dir)?) {
            (Err(_), Some(previous_root)) => record.key(&previous_root)?,
            (key, _) => key?,
        };
        let record = record.resealed(&key, &root, env);
        record.store(data_dir)?;
        root.replace(data_dir)?;
        let mut all_names = vec![
            "localhost".to_owned(),
            "127.0.0.1".to_owned(),
            "::1".to_owned(),
        ];
        all_names.extend(host_name());
        all_names.extend(names.names.iter().cloned());
        all_names.sort();
        all_names.dedup();
        let own = issue_own_certificate(&authority, &key, record.server, &all_names, env)?;
        let roots = TrustRoots::new(&authority.cluster.roots())?;
        Ok(Arc::new(Identity {
            env: env.clone(),
            cluster,
            authority: RwLock::new(Arc::new(authority)),
            data_dir: data_dir.to_owned(),
            root: RwLock::new(root),
            server: record.server,
            key,
            names: all_names,
            roots,
            certificate: Arc::new(OwnCertificate(RwLock::new(own))),
            members: Members::new(record, data_dir.to_owned()),
            key_cache: secret_keys::KeyCache::default(),
        }))
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// This server's Raft id.
    pub fn server(&self) -> u64 {
        self.server
    }

    /// SHA-256 of this server's public key.
    pub fn key_fingerprint(&self) -> [u8; 32] {
        self.key.fingerprint()
    }

    /// The servers of the cluster.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the root key in file format, only for a server that is joining `cluster`. Returns `None` until this
    /// server has adopted the cluster's current key.
    pub fn root_key_text(&self, cluster: &Cluster) -> Option<zeroize::Zeroizing<String>> {
        let root = self.root();
        check_root_key(cluster, &root).ok().map(|()| root.to_text())
    }

    fn root(&self) -> RootKey {
        self.root.read().clone()
    }

    fn authority(&self) -> Arc<CaState> {
        self.authority.read().clone()
    }

    /// The signing CA's certificate in DER.
    pub fn ca_der(&self) -> Vec<u8> {
        self.authority().cluster.ca_certificate.clone()
    }

    /// The certificates of all currently trusted CAs in DER, starting with the signing CA.
    pub fn trusted(&self) -> Vec<Vec<u8>> {
        self.trust_bundle().1
    }

    /// Like [`Self::trusted`], along with the CA rotation progress counter.
    pub fn trust_bundle(&self) -> (u64, Vec<Vec<u8>>) {
        let ca_state = self.authority();
        (
            ca_state.cluster.ca_progress(),
            ca_state
                .cluster
                .roots()
                .into_iter()
                .map(<[u8]>::to_vec)
                .collect(),
        )
    }

    /// The trusted CA certificates in PEM, for HTTPS clients.
    pub fn ca_pem(&self) -> String {
        self.trusted().iter().map(|der| pem(der)).collect()
    }

    /// SHA-256 of the signing CA's certificate, which join tokens pin.
    pub fn ca_fingerprint(&self) -> [u8; 32] {
        tls::sha256(&self.ca_der())
    }

    /// Issues a certificate for the agent of `node`, valid for [`ca::AGENT_LIFETIME`].
    pub fn issue_agent(
        &self,
        request: &VerifiedCsr,
        node: NodeId,
    ) -> Result<IssuedCertificate, IssueError> {
        self.authority().ca.issue_agent(request, node, &self.env)
    }

    /// TLS configuration for the HTTPS API. It picks up renewed certificates automatically.
    pub fn api_tls(
        &self,
        resolver: Arc<dyn rustls::server::ResolvesServerCert>,
    ) -> Result<Arc<rustls::ServerConfig>, IdentityError> {
        Ok(Arc::new(tls::https_server(resolver, &self.env.clock)?))
    }

    /// This server's certificate, which the API presents unless the operator provides one.
    pub fn api_certificate(&self) -> Arc<dyn rustls::server::ResolvesServerCert> {
        self.certificate.clone()
    }

    /// QUIC configuration for agents and joining hosts. It picks up renewed certificates automatically.
    pub fn quic_server(
        &self,
        pins: Arc<dyn PinnedKeys>,
    ) -> Result<quinn::ServerConfig, IdentityError> {
        self.quic(pins, &[ALPN_AGENT, ALPN_JOIN])
    }

    /// Like [`Self::quic_server`], but also accepts the servers whose keys are in `pins`.
    pub fn quic_server_with_peers(
        &self,
        pins: Arc<dyn PinnedKeys>,
    ) -> Result<quinn::ServerConfig, IdentityError> {
        self.quic(pins, &[ALPN_AGENT, ALPN_JOIN, ALPN_RAFT, ALPN_RELAY])
    }

    fn quic(
        &self,
        pins: Arc<dyn PinnedKeys>,
        alpn: &[&[u8]],
    ) -> Result<quinn::ServerConfig, IdentityError> {
        let config = tls::machine_server(
            &self.roots,
            self.certificate.clone(),
            pins,
            alpn,
            &self.env.clock,
        )?;
        Ok(transport::server_config(config)?)
    }

    /// The trust store shared by every TLS configuration created from this identity.
    pub fn roots(&self) -> &Arc<TrustRoots> {
        &self.roots
    }

    /// The QUIC stateless reset secret for [`transport::server_endpoint`]. It is stable across restarts of this server.
    pub fn reset_secret(&self) -> [u8; 32] {
        self.root()
            .derive(&format!("QUIC reset of server {}", self.server))
    }

    /// The settings that this server needs to call other servers.
    pub fn peer_settings(&self, pins: Arc<dyn PinnedKeys>) -> PeerSettings {
        PeerSettings {
            cluster: self.cluster,
            server: self.server,
            roots: self.roots.clone(),
            certificate: self.certificate.clone(),
            pins,
            env: self.env.clone(),
        }
    }

    /// Expiry time of this server's current certificate.
    pub fn certificate_expires_at(&self) -> Timestamp {
        self.certificate.current().expires_at
    }

    /// Reissues this server's certificate if it is past half its lifetime or not yet valid. Returns whether it was
    /// renewed.
    pub fn renew_if_due(&self) -> Result<bool, IdentityError> {
        let installed = self.certificate.current();
        if (installed.valid_from..installed.renew_at).contains(&self.env.clock.now()) {
            return Ok(false);
        }
        let fresh = issue_own_certificate(
            &self.authority(),
            &self.key,
            self.server,
            &self.names,
            &self.env,
        )?;
        tracing::info!(expires_at = %fresh.expires_at, "server certificate renewed");
        self.certificate.replace(fresh);
        Ok(true)
    }
}

/// Returns the state once it has a cluster or is known to be current, so that a log still being replayed is not
/// mistaken for an empty cluster.
async fn current_state(store: &Store) -> Result<Arc<State>, IdentityError> {
    let deadline = store.env.clock.monotonic() + CREATE_TIMEOUT;
    loop {
        let state = store.state();
        if state.cluster.is_some() {
            return Ok(state);
        }
        match store.read().await {
            Ok(state) => return Ok(state),
            Err(error @ ProposeError::Stopping) => return Err(IdentityError::Propose(error)),
            Err(error) if store.env.clock.monotonic() >= deadline => {
                return Err(IdentityError::Propose(error));
            }
            Err(_) => store.env.clock.sleep(CREATE_RETRY).await,
        }
    }
}

/// Creates the cluster, or returns the one that another server created meanwhile.
async fn create_cluster(store: &Store, key: &RootKey) -> Result<Cluster, IdentityError> {
    let env = &store.env;
    let id = ClusterId(env.new_id());
    let (ca, secret) = Ca::create(id, env)?;
    let ca_key_sealed = key.seal(&secret, CA_KEY, id.0.as_bytes(), env);
    let command = Command::CreateCluster {
        id,
        ca_certificate: ca.certificate().to_vec(),
        ca_key_sealed,
    };
    let deadline = env.clock.monotonic() + CREATE_TIMEOUT;
    // Retry the same command, so that whichever attempt commits uses the key held here.
    loop {
        if store.state().cluster.is_some() {
            break;
        }
        match store.propose(command.clone()).await {
            Ok(ApplyResult::Refused(CommandError::ClusterExists)) => break,
            Ok(ApplyResult::Refused(other)) => return Err(IdentityError::Refused(other)),
            Ok(_) => break,
            Err(error @ ProposeError::Stopping) => return Err(IdentityError::Propose(error)),
            Err(error) if env.clock.monotonic() >= deadline => {
                return Err(IdentityError::Propose(error));
            }
            Err(error) => {
                tracing::debug!(%error, "cluster not created yet");
                env.clock.sleep(CREATE_RETRY).await;
            }
        }
    }
    let mut applied = store.applied();
    loop {
        if let Some(cluster) = store.state().cluster.clone() {
            return Ok(cluster);
        }
        let remaining = deadline.saturating_sub(env.clock.monotonic());
        tokio::select! {
            changed = applied.changed() => changed.map_err(|_| IdentityError::Propose(ProposeError::Stopping))?,
            () = env.clock.sleep(remaining) => return Err(IdentityError::NotApplied),
        }
    }
}

/// Checks that `key` unseals the CA key of `cluster`.
///
/// # Errors
/// [`RootKeyError::Wrong`] if it does not.
pub fn check_root_key(cluster: &Cluster, key: &RootKey) -> Result<(), RootKeyError> {
    key.unseal(&cluster.ca_key_sealed, CA_KEY, cluster.id.0.as_bytes())
        .map(drop)
}

/// Returns the host name if it is valid in a certificate.
pub fn host_name() -> Option<String> {
    let name = rustix::system::uname().nodename().to_str().ok()?.to_owned();
    let is_valid = !name.is_empty()
        && name.len() <= 253
        && name.split('.').all(|l| {
            (1..=63).contains(&l.len())
                && !l.starts_with('-')
                && !l.ends_with('-')
                && l.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        });
    is_valid.then_some(name)
}

fn issue_own_certificate(
    authority: &CaState,
    key: &Key,
    server: u64,
    names: &[String],
    env: &Env,
) -> Result<ServerCertificate, IdentityError> {
    let issued = authority.ca.issue_server(key, server, names, env)?;
    let now = env.clock.now();
    // Include the CA certificates for peers that know only a CA's hash, and the cross-certificate from the previous CA
    // to the signing one.
    let mut chain = vec![CertificateDer::from(issued.certificate)];
    let cross = &authority.cluster.authorities.cross;
    if !cross.is_empty() {
        chain.push(cross.clone().into());
    }
    chain.extend(
        authority
            .cluster
            .roots()
            .into_iter()
            .map(|root| CertificateDer::from(root.to_vec())),
    );
    let certified = CertifiedKey::from_der(chain, key.private_der(), &tls::provider())
        .map_err(IdentityError::Key)?;
    let renew_at = Timestamp(now.0 + issued.expires_at.since(now).0 / 2);
    Ok(ServerCertificate {
        certified: Arc::new(certified),
        valid_from: now - ca::BACKDATE,
        expires_at: issued.expires_at,
        renew_at,
    })
}

/// A snapshot of the signing CA and the trusted CAs.
struct CaState {
    cluster: Cluster,
    ca: Ca,
}

impl CaState {
    fn open(cluster_row: &Cluster, root: &RootKey) -> Result<Self, IdentityError> {
        let secret = root.unseal(
            &cluster_row.ca_key_sealed,
            CA_KEY,
            cluster_row.id.0.as_bytes(),
        )?;
        Ok(CaState {
            cluster: cluster_row.clone(),
            ca: Ca::open(
                cluster_row.id,
                &cluster_row.ca_certificate,
                Key::from_pkcs8(&secret)?,
            )?,
        })
    }
}

/// Converts a DER certificate to PEM.
pub fn pem(der: &[u8]) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<&str> = text
        .as_bytes()
        .chunks(64)
        .map(|l| std::str::from_utf8(l).expect("base64 is ASCII"))
        .collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

#[derive(Clone)]
struct ServerCertificate {
    certified: Arc<CertifiedKey>,
    valid_from: Timestamp,
    expires_at: Timestamp,
    renew_at: Timestamp,
}

/// The certificate presented on new connections.
struct OwnCertificate(RwLock<ServerCertificate>);

impl OwnCertificate {
    fn replace(&self, fresh: ServerCertificate) {
        *self.0.write() = fresh;
    }

    fn current(&self) -> ServerCertificate {
        self.0.read().clone()
    }
}
impl fmt::Debug for OwnCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnCertificate")
    }
}
impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current().certified)
    }
}
/// A server presents the same certificate as a client and as a server.
impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current().certified)
    }
    fn has_certs(&self) -> bool {
        true
    }
}
