//! Joins a cluster with a shared secret (`--join-via`), or decides that this server creates the cluster.

mod address;
mod exchange;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use optimus_api::auth::join_secret::{JoinSecret, JoinSecrets};
use optimus_common::join_token::Role;
use optimus_control_plane::identity::record;
use optimus_host::files;
use zeroize::Zeroizing;

use self::address::ApiAddress;
use self::exchange::Exchange;

/// Maximum size of a secret file.
const SECRET_FILE_MAX: usize = 4096;

/// The settings for joining with a shared secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// API addresses of the servers, as `HOST[:PORT]`.
    pub join_via: Vec<String>,
    /// Whether a server without data must join a cluster, and never create one.
    pub join_only: bool,
    pub server_secret: Option<PathBuf>,
    pub agent_secret: Option<PathBuf>,
}

impl Options {
    /// Reads the secrets into `config`. For a new server that must join a cluster, also waits for a join token.
    pub async fn prepare_server(
        &self,
        config: &mut optimus_server::ServerConfig,
    ) -> anyhow::Result<()> {
        let [server, agent] = [&self.server_secret, &self.agent_secret]
            .map(|path| path.as_deref().map(read_secret).transpose());
        config.http.join_secrets = JoinSecrets::new(server?, agent?)?;
        // A restored server has a Raft log, but no identity record until its first start.
        let exists = |name: &str| {
            config
                .data_dir
                .join(name)
                .try_exists()
                .with_context(|| format!("cannot read {}", config.data_dir.display()))
        };
        if config.join.is_some() || exists(record::FILE)? || exists("raft")? {
            return Ok(());
        }
        let cannot_join = || {
            let dir = config.data_dir.display();
            anyhow!(
                "{dir} holds no cluster, and --join-only forbids creating one; restore the data, pass a join token, or list another server in --join-via"
            )
        };
        if self.join_via.is_empty() {
            return if self.join_only {
                Err(cannot_join())
            } else {
                Ok(())
            };
        }
        let Some(secret) = config.http.join_secrets.for_role(Role::Server) else {
            bail!("--join-via requires --server-secret-file")
        };
        let advertised = config
            .advertise
            .first()
            .cloned()
            .unwrap_or_else(|| config.agent_listen.to_string());
        let own = advertised
            .parse::<ApiAddress>()?
            .with_port(config.api_listen.port());
        let mut addresses = self.addresses()?;
        let is_first = addresses[0] == own;
        addresses.retain(|address| *address != own);
        let exchange = Exchange::new(addresses)?;
        // An unfinished join proves that a cluster exists, even if none of its servers responds now.
        if is_first
            && !self.join_only
            && !exists(record::PENDING)?
            && !exchange.finds_cluster().await
        {
            if !exchange.is_empty() {
                tracing::warn!(
                    "creating a NEW, empty cluster, because this server has no data, is the first entry of --join-via, and no other entry \
                     responds; if the cluster already exists, stop this server, move {} away and start it with --join-only",
                    config.data_dir.display()
                );
            }
            return Ok(());
        }
        if exchange.is_empty() && self.join_only {
            return Err(cannot_join());
        }
        if exchange.is_empty() {
            bail!(
                "{} holds an unfinished join, but --join-via lists no other server; add one",
                config.data_dir.display()
            );
        }
        tracing::info!(address = %own, first_entry = self.join_via[0], "joining an existing cluster");
        config.join = Some(exchange.wait_for_token(Role::Server, secret).await);
        Ok(())
    }

    /// Waits for a join token for a new agent. Returns `None` without `--join-via`, or if the agent has already joined.
    pub async fn agent_token(&self, data_dir: &Path) -> anyhow::Result<Option<String>> {
        if self.join_via.is_empty() || optimus_agent::link::AgentIdentity::open(data_dir)?.is_some()
        {
            return Ok(None);
        }
        let secret = read_secret(
            self.agent_secret
                .as_deref()
                .context("--join-via requires --agent-secret-file")?,
        )?;
        Ok(Some(
            Exchange::new(self.addresses()?)?
                .wait_for_token(Role::Agent, &secret)
                .await,
        ))
    }

    fn addresses(&self) -> anyhow::Result<Vec<ApiAddress>> {
        self.join_via
            .iter()
            .map(|text| text.parse::<ApiAddress>().context("cannot use --join-via"))
            .collect()
    }
}

fn read_secret(path: &Path) -> anyhow::Result<JoinSecret> {
    let read = || -> anyhow::Result<JoinSecret> {
        let bytes = Zeroizing::new(files::read_bounded(path, SECRET_FILE_MAX)?);
        Ok(JoinSecret::new(
            std::str::from_utf8(&bytes).context("the file is not UTF-8 text")?,
        )?)
    };
    read().with_context(|| format!("cannot use the secret in {}", path.display()))
}
