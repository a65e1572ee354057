//! Renders the config files of allocations: settings, secrets and workload identity tokens.
//!
//! Templates can refer to the spec, the node's facts and the service endpoints sent by the servers. The endpoints are
//! cached on disk, encrypted, so files can be rendered while no server is reachable. The files live on a tmpfs
//! ([`disk`]) and are removed with their run.

pub mod disk;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::protocol::{Blob, DesiredAlloc, NodeFacts};
use optimus_common::reason::Reason;
use optimus_common::spec::{ConfigFile, Driver, OnChange, WorkloadSpec};
use optimus_common::template::{self, Copy, Node, Service, ServiceCopy, View, as_named};
use optimus_common::{AllocId, WorkloadKey};
use optimus_host::files;
use tokio::sync::watch;
use uuid::Uuid;
use zeroize::Zeroizing;

use self::disk::{File, Made, Place};
use crate::ledger::{KIND_SERVICES, Sealer, chain};

/// Maximum time a start waits for the services that its templates refer to. Well below the start deadline.
const SERVICES_WAIT: Duration = Duration::from_secs(15);
/// Name of the service endpoint cache in the agent's data directory.
const KEPT: &str = "services";

/// Endpoints of each service that templates on this node refer to.
pub type Services = BTreeMap<WorkloadKey, Vec<ServiceCopy>>;

/// Whether a spec has config files or identity tokens.
pub fn has_any(spec: &WorkloadSpec) -> bool {
    !spec.inside.files.is_empty() || !spec.inside.identity.is_empty()
}

/// The audience of tokens for AWS, and the variable in which AWS SDKs expect the token's path.
const AMAZON: (&str, &str) = ("sts.amazonaws.com", "AWS_WEB_IDENTITY_TOKEN_FILE");

/// Returns one file per workload identity token. The path stays the same when the token is renewed.
fn tokens(spec: &WorkloadSpec) -> impl Iterator<Item = File> + '_ {
    spec.inside.identity_tokens.iter().map(|(name, token)| File {
        name: format!("identity/{name}"),
        at: None,
        on_change: OnChange::Nothing,
        bytes: Zeroizing::new(token.reveal().as_bytes().to_vec()),
        variables: vec![],
        told_by: {
            let ours = format!("OPTIMUS_IDENTITY_{}", as_named(name.as_str()).to_ascii_uppercase());
            let amazon = spec.inside.identity.get(name).filter(|audience| *audience == AMAZON.0).map(|_| AMAZON.1.to_owned());
            [ours].into_iter().chain(amazon).collect()
        },
    })
}

/// Renders config files for this node's allocations.
pub struct Files {
    place: Place,
    /// Location and key of the endpoint cache. If `None`, endpoints are kept only in memory.
    kept: Option<(PathBuf, Sealer)>,
    writing: Mutex<()>,
    services: watch::Sender<Arc<Services>>,
    node: Mutex<Node>,
}

impl Files {
    /// Creates the renderer. `owner` names the directory on the tmpfs, and must differ between agents on one host.
    /// `cache` is the agent's data directory and the key for the endpoint cache.
    pub fn new(owner: &str, kept: Option<(PathBuf, Sealer)>) -> Self {
        let kept = kept.map(|(dir, sealer)| (dir.join(KEPT), sealer));
        let known = kept.as_ref().and_then(|(path, sealer)| read(path, sealer)).unwrap_or_default();
        let (services, node) = (watch::Sender::new(Arc::new(known)), Mutex::default());
        Files { place: Place::find(owner), kept, writing: Mutex::default(), services, node }
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    pub fn set_node(&self, facts: &NodeFacts) {
        let pool = facts.pool.as_ref().map_or_else(|| "default".to_owned(), ToString::to_string);
        let NodeFacts { name, address, arch, labels, .. } = facts.clone();
        *self.node.lock().unwrap_or_else(PoisonError::into_inner) = Node { name, address, arch, pool, labels };
    }

    /// Subscribes to changes of service endpoints.
    pub fn changes(&self) -> watch::Receiver<Arc<Services>> {
        self.services.subscribe()
    }

    /// Applies a server's update of all services that this node's allocations refer to.
    pub fn tell(&self, services: &Blob) {
        let told: Vec<Service> = match services.open() {
            Ok(told) => told,
            Err(error) => return tracing::error!(%error, "cannot read where services are"),
        };
        self.services.send_if_modified(|known| {
            let next = Arc::new(merged(known, told));
            let changed = *known != next;
            *known = next;
            changed
        });
    }

    /// Writes the latest service endpoints to the cache. Blocking.
    pub fn keep(&self) {
        let Some((path, sealer)) = &self.kept else { return };
        let _one_at_a_time = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let services: Vec<Service> =
            self.services.borrow().iter().map(|(key, copies)| Service { key: key.clone(), copies: copies.clone() }).collect();
        let sealed = sealer.seal(KIND_SERVICES, AllocId(Uuid::nil()), &services);
        if let Err(error) = files::write_private(path, &sealed) {
            tracing::warn!(path = %path.display(), %error, "failed to keep where services are");
        }
    }

    /// Builds the template context of an allocation.
    fn view(&self, alloc: &DesiredAlloc, spec: &WorkloadSpec) -> View {
        // Use the same ports as the `PORT` variables. Inside a container they can differ from the host's.
        let port = |(name, host): &(String, u16)| match &spec.driver {
            Driver::Container(container) => (as_named(name), container.inner_port(name, *host)),
            Driver::Process => (as_named(name), *host),
        };
        let ports: Vec<(String, u16)> = alloc.ports.iter().map(port).collect();
        let name = format!("{}-{}", alloc.key.workload, alloc.index);
        let mut view = View {
            project: alloc.key.project.to_string(),
            environment: alloc.key.environment.to_string(),
            workload: alloc.key.workload.to_string(),
            copy: Copy { id: alloc.id.to_string(), name, index: alloc.index },
            node: self.node.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            port: ports.first().map(|(_, port)| *port),
            ports: ports.into_iter().collect(),
            env: spec.env.clone(),
            secret: spec.secret_values.clone(),
            services: BTreeMap::new(),
        };
        let known = self.services.borrow().clone();
        for name in spec.named_services() {
            let key = WorkloadKey { workload: name.clone(), ..alloc.key.clone() };
            view.add_service(name, known.get(&key).cloned().unwrap_or_default());
        }
        view
    }

    /// Like [`ConfigFileRenderer::render`], for an allocation that is about to start. Waits briefly for missing
    /// services, which may have been deployed at the same time.
    ///
    /// # Errors
    /// Returns the reason that a file cannot be rendered.
    pub async fn make_to_start(
        &self,
        alloc: &DesiredAlloc,
        spec: &WorkloadSpec,
        attempt: u32,
        clock: &dyn Clock,
    ) -> Result<Option<Made>, Reason> {
        let mut changes = self.changes();
        let late = clock.sleep(SERVICES_WAIT);
        tokio::pin!(late);
        loop {
            changes.borrow_and_update();
            let (made, failed) = self.make(alloc, spec, attempt);
            let Some(reason) = failed else { return Ok(made) };
            if spec.named_services().is_empty() {
                return Err(reason);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Err(reason) },
                () = &mut late => return Err(reason),
            }
        }
    }

    /// Renders the files of an allocation from current data. Returns the files that rendered, and the reason for the
    /// first failure.
    pub fn make(&self, alloc: &DesiredAlloc, spec: &WorkloadSpec, attempt: u32) -> (Option<Made>, Option<Reason>) {
        if !has_any(spec) {
            return (None, None);
        }
        let dir = match self.place.dir(alloc.id, attempt) {
            Ok(dir) => dir,
            Err(error) => return (None, Some(Reason::StartFailed { step: "make its files".to_owned(), error })),
        };
        let view = self.view(alloc, spec);
        // A missing token may arrive with the next desired set.
        let untold = spec.inside.identity.keys().find(|name| !spec.inside.identity_tokens.contains_key(*name));
        let mut failed = untold.map(|name| Reason::Missing { what: format!("the control plane gave no token for identity {name} yet") });
        let mut made = Made { dir, files: tokens(spec).collect() };
        for (name, file) in &spec.inside.files {
            match file_of(name, file, &view) {
                Ok(file) => made.files.push(file),
                Err(error) => failed = failed.or(Some(Reason::StartFailed { step: format!("make its file {name}"), error })),
            }
        }
        (Some(made), failed)
    }
}

fn file_of(name: &str, file: &ConfigFile, view: &View) -> Result<File, String> {
    let bytes = template::render(&file.template, view)?;
    let variables = if file.variables { template::variables(&bytes)? } else { vec![] };
    let at = file.at.as_ref().map(PathBuf::from);
    Ok(File { name: name.to_owned(), at, on_change: file.on_change, bytes, variables, told_by: vec![] })
}

/// Applies a service update. A service with no serving replica keeps its last endpoints: an empty list would break
/// readers of the file, and the replicas may return at the same addresses.
fn merged(known: &Services, told: Vec<Service>) -> Services {
    let last = |key: &WorkloadKey| known.get(key).cloned().unwrap_or_default();
    told.into_iter().map(|Service { key, copies }| if copies.is_empty() { (key.clone(), last(&key)) } else { (key, copies) }).collect()
}

fn read(path: &std::path::Path, sealer: &Sealer) -> Option<Services> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        read => read.map_err(|error| error.to_string()),
    };
    let opened = bytes.and_then(|bytes| sealer.open::<Vec<Service>>(KIND_SERVICES, AllocId(Uuid::nil()), &bytes).map_err(|e| chain(&e)));
    match opened {
        Ok(services) => Some(merged(&Services::new(), services)),
        Err(error) => {
            tracing::warn!(path = %path.display(), error, "forgot where services are: a server tells it again");
            None
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{desired, spec, test_env};
    use optimus_common::secret::SecretValue;

    fn copies(ports: &[u16]) -> Vec<ServiceCopy> {
        let copy = |port: &u16| ServiceCopy { name: "db-0".into(), address: "10.0.0.7".into(), port: *port, ports: BTreeMap::new() };
        ports.iter().map(copy).collect()
    }

    fn told(ports: &[u16]) -> Blob {
        let key = desired(1, &spec(&["true"])).key;
        let key = WorkloadKey { workload: "db".parse().unwrap(), ..key };
        Blob::of(&vec![Service { key, copies: copies(ports) }])
    }

    fn text(files: &Files, template: &str) -> Result<String, Reason> {
        let mut spec = spec(&["true"]);
        spec.inside.files = BTreeMap::from([("a".to_owned(), ConfigFile::of(template.to_owned()).unwrap())]);
        spec.secret_values = BTreeMap::from([("KEY".to_owned(), SecretValue::new("hunter2".to_owned()).unwrap())]);
        let (made, failed) = files.make(&desired(1, &spec), &spec, 1);
        if let Some(reason) = failed {
            return Err(reason);
        }
        let made = made.unwrap();
        assert!(!format!("{made:?}").contains("hunter2"));
        Ok(String::from_utf8(made.files[0].bytes.to_vec()).unwrap())
    }

    #[test]
    fn a_file_follows_the_services_it_names_also_without_a_server() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let sealer = Sealer::from_file(&dir.path().join("key"), test_env().entropy).unwrap();
            Files::new("optimus-test", Some((dir.path().to_owned(), sealer)))
        };
        let files = open();
        let template = "{{ secret.KEY }}@{{ services.db[0].address }}:{{ services.db[0].port }}";
        let missing = text(&files, template).unwrap_err().to_string();
        assert!(missing.contains("failed to make its file a: line 1: `services.db[0].address` has no value"), "{missing}");
        files.tell(&told(&[5432]));
        assert_eq!(text(&files, template).unwrap(), "hunter2@10.0.0.7:5432");
        files.tell(&told(&[5433]));
        files.keep();
        files.tell(&told(&[]));
        assert_eq!(text(&files, template).unwrap(), "hunter2@10.0.0.7:5433", "the last there were");
        assert_eq!(text(&open(), template).unwrap(), "hunter2@10.0.0.7:5433", "kept by the next agent");
        assert!(!std::fs::read(dir.path().join(KEPT)).unwrap().windows(8).any(|w| w == b"10.0.0.7"));
    }

    #[test]
    fn a_token_is_a_file_and_no_start_goes_without_it() {
        let (files, mut spec) = (Files::new("optimus-test", None), spec(&["true"]));
        let vault: optimus_common::Name = "my-vault".parse().unwrap();
        spec.inside.identity.insert(vault.clone(), "https://vault".into());
        let (made, failed) = files.make(&desired(1, &spec), &spec, 1);
        assert!(failed.unwrap().to_string().contains("identity my-vault"));
        assert!(made.unwrap().files.is_empty(), "nothing is changed by a set that came without");
        spec.inside.identity_tokens.insert(vault, SecretValue::new("t0ken".to_owned()).unwrap());
        let aws: optimus_common::Name = "aws".parse().unwrap();
        spec.inside.identity.insert(aws.clone(), AMAZON.0.into());
        spec.inside.identity_tokens.insert(aws, SecretValue::new("t0ken".to_owned()).unwrap());
        let (made, failed) = files.make(&desired(1, &spec), &spec, 1);
        let told = made.unwrap().variables(std::path::Path::new("/run/optimus"));
        assert_eq!(told[AMAZON.1], "/run/optimus/identity/aws");
        assert_eq!((failed, told["OPTIMUS_IDENTITY_MY_VAULT"].as_str()), (None, "/run/optimus/identity/my-vault"));
    }
}
