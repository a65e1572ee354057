//! Renders the config files of allocations: settings, secrets and workload identity tokens.
//!
//! Templates can refer to the spec, the node's facts and the service endpoints sent by the servers. The endpoints are
//! cached on disk, encrypted, so files can be rendered while no server is reachable. The files live on a tmpfs
//! ([`disk`]) and are removed with their run.

pub mod disk;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::protocol::{Blob, DesiredAlloc, NodeFingerprint};
use optimus_common::reason::Reason;
use optimus_common::spec::config_template::{
    self, Service, ServiceReplica, TemplateContext, TemplateNode, TemplateReplica, to_identifier,
};
use optimus_common::spec::{ConfigFile, OnChange, WorkloadSpec};
use optimus_common::{AllocId, WorkloadKey};
use optimus_host::files;
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;
use zeroize::Zeroizing;

use self::disk::{RenderedFile, RenderedFiles, TmpfsRoot};
use crate::ledger::{KIND_SERVICES, Sealer, error_chain};
use crate::network::ports::run_ports;

/// Maximum time a start waits for the services that its templates refer to. Well below the start deadline.
const SERVICES_WAIT: Duration = Duration::from_secs(15);
/// Name of the service endpoint cache in the agent's data directory.
const SERVICES_CACHE_FILE: &str = "services";

/// Endpoints of each service that templates on this node refer to.
pub type Services = BTreeMap<WorkloadKey, Vec<ServiceReplica>>;

/// Whether a spec has config files, identity tokens or the files of a database.
pub fn has_any(spec: &WorkloadSpec) -> bool {
    !spec.runtime.files.is_empty() || !spec.runtime.identity.is_empty() || spec.database.is_some()
}

/// The audience of tokens for AWS, and the variable in which AWS SDKs expect the token's path.
const AWS_IDENTITY: (&str, &str) = ("sts.amazonaws.com", "AWS_WEB_IDENTITY_TOKEN_FILE");

/// Returns one file per workload identity token. The path stays the same when the token is renewed.
fn token_files(spec: &WorkloadSpec) -> impl Iterator<Item = RenderedFile> + '_ {
    spec.runtime
        .identity_tokens
        .iter()
        .map(|(name, token)| RenderedFile {
            name: format!("identity/{name}"),
            at: None,
            on_change: OnChange::Nothing,
            bytes: Zeroizing::new(token.reveal().as_bytes().to_vec()),
            variables: vec![],
            path_variables: {
                let ours = format!(
                    "OPTIMUS_IDENTITY_{}",
                    to_identifier(name.as_str()).to_ascii_uppercase()
                );
                let amazon = spec
                    .runtime
                    .identity
                    .get(name)
                    .filter(|audience| *audience == AWS_IDENTITY.0)
                    .map(|_| AWS_IDENTITY.1.to_owned());
                [ours].into_iter().chain(amazon).collect()
            },
        })
}

/// Returns the files of a managed database. A new password takes effect without a restart.
fn database_files(spec: &WorkloadSpec) -> impl Iterator<Item = RenderedFile> {
    let volume = spec
        .placement
        .volumes
        .first()
        .map_or("", |name| name.as_str());
    let files = crate::database::files(spec, &super::volumes::variable_name(volume));
    files.into_iter().map(|(name, text)| RenderedFile {
        name: name.to_owned(),
        at: None,
        on_change: OnChange::Nothing,
        bytes: Zeroizing::new(text.into_bytes()),
        variables: vec![],
        path_variables: vec![],
    })
}

/// Renders config files for this node's allocations.
pub struct ConfigFileRenderer {
    root: TmpfsRoot,
    /// Location and key of the endpoint cache. If `None`, endpoints are kept only in memory.
    cache: Option<(PathBuf, Sealer)>,
    writing: Mutex<()>,
    services: watch::Sender<Arc<Services>>,
    node: Mutex<TemplateNode>,
}

impl ConfigFileRenderer {
    /// Creates the renderer. `owner` names the directory on the tmpfs, and must differ between agents on one host.
    /// `cache_location` is the agent's data directory and the key for the endpoint cache.
    pub fn new(owner: &str, cache_location: Option<(PathBuf, Sealer)>) -> Self {
        let cache_location =
            cache_location.map(|(dir, sealer)| (dir.join(SERVICES_CACHE_FILE), sealer));
        let cached = cache_location
            .as_ref()
            .and_then(|(path, sealer)| read_cache(path, sealer))
            .unwrap_or_default();
        let services = watch::Sender::new(Arc::new(cached));
        let node = Mutex::default();
        ConfigFileRenderer {
            root: TmpfsRoot::find(owner),
            cache: cache_location,
            writing: Mutex::default(),
            services,
            node,
        }
    }

    pub fn root(&self) -> &TmpfsRoot {
        &self.root
    }

    pub fn set_node(&self, facts: &NodeFingerprint) {
        let pool = facts
            .pool
            .as_ref()
            .map_or_else(|| "default".to_owned(), ToString::to_string);
        let NodeFingerprint {
            name,
            address,
            arch,
            labels,
            ..
        } = facts.clone();
        *self.node.lock() = TemplateNode {
            name,
            address,
            arch,
            pool,
            labels,
        };
    }

    /// Subscribes to changes of service endpoints.
    pub fn changes(&self) -> watch::Receiver<Arc<Services>> {
        self.services.subscribe()
    }

    /// Applies a server's update of all services that this node's allocations refer to.
    pub fn update_services(&self, services: &Blob) {
        let update: Vec<Service> = match services.decode() {
            Ok(update) => update,
            Err(error) => return tracing::error!(%error, "failed to decode service endpoints"),
        };
        self.services.send_if_modified(|current| {
            let next = Arc::new(merge_services(current, update));
            let changed = *current != next;
            *current = next;
            changed
        });
    }

    /// Writes the latest service endpoints to the cache. Blocking.
    pub fn persist_services(&self) {
        let Some((path, sealer)) = &self.cache else {
            return;
        };
        let _one_at_a_time = self.writing.lock();
        let services: Vec<Service> = self
            .services
            .borrow()
            .iter()
            .map(|(key, replicas)| Service {
                key: key.clone(),
                replicas: replicas.clone(),
            })
            .collect();
        let sealed = sealer.seal(KIND_SERVICES, AllocId(Uuid::nil()), &services);
        if let Err(error) = files::write_private(path, &sealed) {
            tracing::warn!(path = %path.display(), %error, "failed to cache service endpoints");
        }
    }

    /// Builds the template context of an allocation.
    fn template_context(&self, alloc: &DesiredAlloc, spec: &WorkloadSpec) -> TemplateContext {
        // Use the same ports as the `PORT` variables. Inside a container they can differ from the host's.
        let ports: Vec<(String, u16)> = run_ports(alloc, spec)
            .iter()
            .map(|port| (to_identifier(port.name.as_str()), port.inner))
            .collect();
        let name = format!("{}-{}", alloc.key.workload, alloc.index);
        let mut context = TemplateContext {
            project: alloc.key.project.to_string(),
            environment: alloc.key.environment.to_string(),
            workload: alloc.key.workload.to_string(),
            replica: TemplateReplica {
                id: alloc.id.to_string(),
                name,
                index: alloc.index,
            },
            node: self.node.lock().clone(),
            port: ports.first().map(|(_, port)| *port),
            ports: ports.into_iter().collect(),
            env: spec.env_with_public_urls(),
            secret: spec.secret_values.clone(),
            services: BTreeMap::new(),
        };
        let endpoints = self.services.borrow().clone();
        for name in spec.referenced_services() {
            let key = WorkloadKey {
                workload: name.clone(),
                ..alloc.key.clone()
            };
            context.add_service(name, endpoints.get(&key).cloned().unwrap_or_default());
        }
        context
    }

    /// Like [`ConfigFileRenderer::render`], for an allocation that is about to start. Waits briefly for missing
    /// services, which may have been deployed at the same time.
    ///
    /// # Errors
    /// Returns the reason that a file cannot be rendered.
    pub async fn render_for_start(
        &self,
        alloc: &DesiredAlloc,
        spec: &WorkloadSpec,
        attempt: u32,
        clock: &dyn Clock,
    ) -> Result<Option<RenderedFiles>, Reason> {
        let mut changes = self.changes();
        let timeout = clock.sleep(SERVICES_WAIT);
        tokio::pin!(timeout);
        loop {
            changes.borrow_and_update();
            let (rendered, failed) = self.render(alloc, spec, attempt);
            let Some(reason) = failed else {
                return Ok(rendered);
            };
            if spec.referenced_services().is_empty() {
                return Err(reason);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Err(reason) },
                () = &mut timeout => return Err(reason),
            }
        }
    }

    /// Renders the files of an allocation from current data. Returns the files that rendered, and the reason for the
    /// first failure.
    pub fn render(
        &self,
        alloc: &DesiredAlloc,
        spec: &WorkloadSpec,
        attempt: u32,
    ) -> (Option<RenderedFiles>, Option<Reason>) {
        if !has_any(spec) {
            return (None, None);
        }
        let dir = match self.root.dir(alloc.id, attempt) {
            Ok(dir) => dir,
            Err(error) => {
                return (
                    None,
                    Some(Reason::StartFailed {
                        step: "create the config files".to_owned(),
                        error,
                    }),
                );
            }
        };
        let context = self.template_context(alloc, spec);
        // A missing token may arrive with the next desired set.
        let missing_token = spec
            .runtime
            .identity
            .keys()
            .find(|name| !spec.runtime.identity_tokens.contains_key(*name));
        let mut failed = missing_token.map(|name| Reason::Missing {
            what: format!("the control plane has not issued a token for identity {name} yet"),
        });
        let mut rendered = RenderedFiles {
            dir,
            files: token_files(spec).chain(database_files(spec)).collect(),
        };
        for (name, file) in &spec.runtime.files {
            match render_file(name, file, &context) {
                Ok(file) => rendered.files.push(file),
                Err(error) => {
                    failed = failed.or(Some(Reason::StartFailed {
                        step: format!("render config file {name}"),
                        error,
                    }))
                }
            }
        }
        (Some(rendered), failed)
    }
}

fn render_file(
    name: &str,
    file: &ConfigFile,
    context: &TemplateContext,
) -> Result<RenderedFile, String> {
    let bytes = config_template::render(&file.template, context)?;
    let variables = if file.variables {
        config_template::parse_env_file(&bytes)?
    } else {
        vec![]
    };
    let at = file.at.as_ref().map(PathBuf::from);
    Ok(RenderedFile {
        name: name.to_owned(),
        at,
        on_change: file.on_change,
        bytes,
        variables,
        path_variables: vec![],
    })
}

/// Applies a service update. A service with no serving replica keeps its last endpoints: an empty list would break
/// readers of the file, and the replicas may return at the same addresses.
fn merge_services(current: &Services, update: Vec<Service>) -> Services {
    let last = |key: &WorkloadKey| current.get(key).cloned().unwrap_or_default();
    update
        .into_iter()
        .map(|Service { key, replicas }| {
            if replicas.is_empty() {
                (key.clone(), last(&key))
            } else {
                (key, replicas)
            }
        })
        .collect()
}

fn read_cache(path: &std::path::Path, sealer: &Sealer) -> Option<Services> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        read => read.map_err(|error| error.to_string()),
    };
    let opened = bytes.and_then(|bytes| {
        sealer
            .open::<Vec<Service>>(KIND_SERVICES, AllocId(Uuid::nil()), &bytes)
            .map_err(|e| error_chain(&e))
    });
    match opened {
        Ok(services) => Some(merge_services(&Services::new(), services)),
        Err(error) => {
            tracing::warn!(path = %path.display(), error, "failed to read cached service endpoints; a server will resend them");
            None
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::secret::SecretValue;
    use optimus_test_support::{desired, spec, test_env};

    use super::*;

    fn endpoints(ports: &[u16]) -> Vec<ServiceReplica> {
        let replica = |port: &u16| ServiceReplica {
            name: "db-0".into(),
            address: "10.0.0.7".into(),
            port: *port,
            ports: BTreeMap::new(),
        };
        ports.iter().map(replica).collect()
    }

    fn services_update(ports: &[u16]) -> Blob {
        let key = desired(1, &spec(&["true"])).key;
        let key = WorkloadKey {
            workload: "db".parse().unwrap(),
            ..key
        };
        Blob::encode(&vec![Service {
            key,
            replicas: endpoints(ports),
        }])
    }

    fn render_template(files: &ConfigFileRenderer, template: &str) -> Result<String, Reason> {
        let mut spec = spec(&["true"]);
        spec.runtime.files = BTreeMap::from([(
            "a".to_owned(),
            ConfigFile::from_template(template.to_owned()).unwrap(),
        )]);
        spec.secret_values = BTreeMap::from([(
            "KEY".to_owned(),
            SecretValue::new("hunter2".to_owned()).unwrap(),
        )]);
        let (rendered, failed) = files.render(&desired(1, &spec), &spec, 1);
        if let Some(reason) = failed {
            return Err(reason);
        }
        let rendered = rendered.unwrap();
        assert!(!format!("{rendered:?}").contains("hunter2"));
        Ok(String::from_utf8(rendered.files[0].bytes.to_vec()).unwrap())
    }

    #[test]
    fn file_tracks_services_even_without_a_server() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let sealer = Sealer::from_file(&dir.path().join("key"), test_env().entropy).unwrap();
            ConfigFileRenderer::new("optimus-test", Some((dir.path().to_owned(), sealer)))
        };
        let files = open();
        let template = "{{ secret.KEY }}@{{ services.db[0].address }}:{{ services.db[0].port }}";
        let missing = render_template(&files, template).unwrap_err().to_string();
        assert!(
            missing.contains(
                "failed to render config file a: line 1: `services.db[0].address` is undefined"
            ),
            "{missing}"
        );
        files.update_services(&services_update(&[5432]));
        assert_eq!(
            render_template(&files, template).unwrap(),
            "hunter2@10.0.0.7:5432"
        );
        files.update_services(&services_update(&[5433]));
        files.persist_services();
        files.update_services(&services_update(&[]));
        assert_eq!(
            render_template(&files, template).unwrap(),
            "hunter2@10.0.0.7:5433",
            "a service with no replicas must keep its last endpoints"
        );
        assert_eq!(
            render_template(&open(), template).unwrap(),
            "hunter2@10.0.0.7:5433",
            "the cached endpoints must survive an agent restart"
        );
        assert!(
            !std::fs::read(dir.path().join(SERVICES_CACHE_FILE))
                .unwrap()
                .windows(8)
                .any(|w| w == b"10.0.0.7")
        );
    }

    #[test]
    fn identity_token_is_a_file_and_required_for_start() {
        let files = ConfigFileRenderer::new("optimus-test", None);
        let mut spec = spec(&["true"]);
        let vault: optimus_common::Name = "my-vault".parse().unwrap();
        spec.runtime
            .identity
            .insert(vault.clone(), "https://vault".into());
        let (rendered, failed) = files.render(&desired(1, &spec), &spec, 1);
        assert!(failed.unwrap().to_string().contains("identity my-vault"));
        assert!(
            rendered.unwrap().files.is_empty(),
            "no file must be rendered for a missing token"
        );
        spec.runtime
            .identity_tokens
            .insert(vault, SecretValue::new("t0ken".to_owned()).unwrap());
        let aws: optimus_common::Name = "aws".parse().unwrap();
        spec.runtime
            .identity
            .insert(aws.clone(), AWS_IDENTITY.0.into());
        spec.runtime
            .identity_tokens
            .insert(aws, SecretValue::new("t0ken".to_owned()).unwrap());
        let (rendered, failed) = files.render(&desired(1, &spec), &spec, 1);
        let env = rendered
            .unwrap()
            .variables(std::path::Path::new("/run/optimus"));
        assert_eq!(env[AWS_IDENTITY.1], "/run/optimus/identity/aws");
        assert_eq!(
            (failed, env["OPTIMUS_IDENTITY_MY_VAULT"].as_str()),
            (None, "/run/optimus/identity/my-vault")
        );
    }
}
