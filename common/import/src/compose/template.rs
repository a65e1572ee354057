//! What the template formats add to a Compose project: generated values, public URLs and inline files.

use std::collections::{BTreeMap, BTreeSet};

use super::Format;
use super::variables::Scope;
use crate::model::{Imported, Severity};

#[derive(Default)]
pub(super) struct Template {
    pub format: Format,
    /// The services that get a public URL, by their Compose names.
    pub routes: BTreeMap<String, Route>,
    /// The text of files by the path under which the Compose file mounts them. It can contain placeholders.
    pub files: BTreeMap<String, String>,
    /// The variables that the platform would write to `.env`.
    pub dotenv: BTreeSet<String>,
}

#[derive(Clone, Default)]
pub(super) struct Route {
    pub port: Option<u16>,
    /// A domain that the user chose instead of the default URL.
    pub domain: Option<String>,
}

impl Template {
    pub fn new(format: Format) -> Self {
        Template {
            format,
            ..Template::default()
        }
    }

    /// Routes a service's URL to `port`, or reports that the URL already leads to another port.
    pub fn add_route(&mut self, service: &str, port: Option<u16>, imported: &mut Imported) {
        let route = self.routes.entry(service.to_owned()).or_default();
        match route.port.zip(port) {
            Some((first, port)) if first != port => imported.note(
                Severity::Breaks,
                service,
                format!("port {port} gets no URL, because all URLs of a service lead to one port, here {first}; publish it in `ports`"),
            ),
            _ => route.port = route.port.or(port),
        }
    }

    /// Returns the variables of the platform's `.env`, with any values that the user has replaced.
    pub fn dotenv(&self, scope: &Scope) -> Scope {
        let entry = |name: &String| Some((name.clone(), scope.get(name)?.clone()));
        self.dotenv.iter().filter_map(entry).collect()
    }
}

/// Reports a service that the template serves under a path of another service's host.
pub(super) fn report_shared_host(imported: &mut Imported, service: &str, owner: &str, path: &str) {
    let why = format!(
        "it gets a URL of its own instead of {path} on that of {owner}; to share a host, set `x-optimus: {{domain: HOST{path}}}` here and `x-optimus: {{domain: HOST}}` on {owner}"
    );
    imported.note(Severity::Breaks, service, why);
}
