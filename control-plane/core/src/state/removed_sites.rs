//! Keeps the protection of a removed site, so that a push cannot bring the site back as a public one.

use optimus_common::cidr::Cidr;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::network::IngressAuth;
use optimus_common::spec::overrides::{Cause, Change, Layers, Override, changed_fields};
use optimus_common::{Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{SecretKey, State, close_ports};

/// Beyond this number, the oldest record is dropped.
pub const REMOVED_SITES_MAX: usize = 10_000;

/// The protection that a site had from its overrides or its environment. That of a project file returns with the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedSite {
    /// The detected application. Its web service can get another name when it is deployed from scratch.
    pub application: String,
    pub login: bool,
    pub basic_auth: Option<String>,
    pub allow: Vec<Cidr>,
    #[serde(default)]
    pub has_closed_ports: bool,
    pub removed_at: Timestamp,
}

fn application_of<'a>(key: &'a WorkloadKey, spec: &'a WorkloadSpec) -> &'a str {
    let detected = spec.detected_process();
    detected.map_or(key.workload.as_str(), |(application, _)| application)
}

impl State {
    /// Returns the record to keep if a workload is removed at `now`.
    pub(crate) fn removed_site(&self, key: &WorkloadKey, now: Timestamp) -> Option<RemovedSite> {
        let release = self.configured_release(key)?;
        let policy = &release.spec.network.ingress;
        let file = &release.file_spec().network.ingress;
        let site = RemovedSite {
            application: application_of(key, &release.spec).to_owned(),
            login: (!policy.auth.is_none() && file.auth.is_none())
                || self.rules_of(key).is_some_and(|rules| rules.require_login),
            basic_auth: (policy.basic_auth.clone())
                .filter(|_| policy.basic_auth != file.basic_auth),
            allow: if policy.allow == file.allow {
                vec![]
            } else {
                policy.allow.clone()
            },
            has_closed_ports: release.has_closed_ports(),
            removed_at: now,
        };
        let is_protected = site.login
            || site.basic_auth.is_some()
            || !site.allow.is_empty()
            || (site.has_closed_ports && policy.is_private());
        (is_protected && release.spec.is_web_service()).then_some(site)
    }

    /// Adds the protection of a removed predecessor to the layers of a new workload.
    pub(super) fn restore_protection(&self, key: &WorkloadKey, layers: &mut Layers, release: u64) {
        let is_renamed = |(other, site): &(&WorkloadKey, &std::sync::Arc<RemovedSite>)| {
            (&other.project, &other.environment) == (&key.project, &key.environment)
                && site.application == application_of(key, &layers.spec)
                && self.workload(other).is_none()
        };
        let renamed = || Some(self.removed_sites.iter().find(is_renamed)?.1);
        let site = self.removed_sites.get(key).or_else(renamed);
        let Some(site) = site.filter(|_| layers.spec.is_web_service()) else {
            return;
        };
        let mut spec = layers.spec.clone();
        let policy = &mut spec.network.ingress;
        let has_secret = |name: &String| {
            self.secrets
                .contains_key(&SecretKey::for_workload(key, name))
        };
        let basic_auth = site.basic_auth.clone().filter(has_secret);
        // A login takes the place of passwords that were deleted with the site.
        let needs_login = site.login || basic_auth != site.basic_auth;
        if needs_login && !self.rules_of(key).is_some_and(|rules| rules.require_login) {
            policy.auth = IngressAuth::Login;
        }
        if basic_auth.is_some() {
            policy.basic_auth = basic_auth;
        }
        if !site.allow.is_empty() {
            policy.allow.clone_from(&site.allow);
        }
        if site.has_closed_ports {
            close_ports(&mut spec);
        }
        let change = Change {
            set: changed_fields(&layers.spec, &spec).into_iter().collect(),
            reset: Default::default(),
            spec,
        };
        let author = Override {
            by: "the removed site".to_owned(),
            at: site.removed_at,
            release,
        };
        layers.edit(&change, &author);
        *layers = layers.clone().for_request(Cause::File);
    }
}
