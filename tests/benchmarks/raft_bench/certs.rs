//! Creates and loads the CA and server certificates for one benchmark run.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use optimus_common::ClusterId;
use optimus_control_plane::identity::{Ca, PeerSettings};
use optimus_host::env::HostEnv;
use optimus_host::tls::{self, Key, PinTable, TrustRoots};
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// Presents one fixed certificate, as either client or server.
#[derive(Debug)]
pub struct FixedCert(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCert {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

impl ResolvesClientCert for FixedCert {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
    fn has_certs(&self) -> bool {
        true
    }
}

/// Writes the files `cluster` and `ca`, and `ID.crt` and `ID.key` for servers 1 to `n`.
pub fn create(dir: &Path, n: u64) -> anyhow::Result<()> {
    let env = HostEnv::new();
    let cluster = ClusterId(env.new_id());
    let (ca, _) = Ca::create(cluster, &env)?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("cluster"), cluster.0.to_string())?;
    fs::write(dir.join("ca"), ca.certificate())?;
    for id in 1..=n {
        let key = Key::generate()?;
        fs::write(
            dir.join(format!("{id}.crt")),
            ca.issue_server(&key, id, &[], &env)?.certificate,
        )?;
        fs::write(dir.join(format!("{id}.key")), &*key.to_pkcs8())?;
    }
    Ok(())
}

/// Loads the certificate and trust settings of server `id` in a cluster of `n`.
pub fn load(dir: &Path, id: u64, n: u64) -> anyhow::Result<(PeerSettings, Arc<FixedCert>)> {
    let read =
        |name: String| fs::read(dir.join(&name)).with_context(|| format!("failed to read {name}"));
    let cluster = ClusterId(String::from_utf8(read("cluster".to_owned())?)?.parse()?);
    let roots = TrustRoots::new(&[read("ca".to_owned())?])?;
    let pins = PinTable::new([]);
    for server in 1..=n {
        pins.set(
            server,
            Key::from_pkcs8(&read(format!("{server}.key"))?)?.fingerprint(),
        );
    }
    let key = Key::from_pkcs8(&read(format!("{id}.key"))?)?;
    let certificate = read(format!("{id}.crt"))?.into();
    let resolver = Arc::new(FixedCert(Arc::new(CertifiedKey::from_der(
        vec![certificate],
        key.private_der(),
        &tls::provider(),
    )?)));
    let settings = PeerSettings {
        cluster,
        server: id,
        roots,
        certificate: resolver.clone(),
        pins,
        env: HostEnv::new(),
    };
    Ok((settings, resolver))
}
