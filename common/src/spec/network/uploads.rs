//! `ingress.uploads`: the paths at which the ingress serves the files of volumes.

use super::{IngressPolicy, is_unambiguous};
use crate::ids::Name;
use crate::spec::check::Validator;
use crate::spec::error::printable;
use crate::spec::types::WorkloadSpec;

/// The node attribute of agents whose proxy supports `ingress.uploads`.
pub const UPLOADS_ATTRIBUTE: &str = "agent.uploads";
const FIELD: &str = "ingress.uploads";
/// Every request is compared with each entry.
const ENTRIES_MAX: usize = 20;
const PATH_LENGTH_MAX: usize = 200;

/// The file that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedFile {
    pub volume: Name,
    /// The percent-encoded path in the volume, with a leading slash.
    pub path: String,
}

impl IngressPolicy {
    /// Returns the file for a request's path, from the entry of `uploads` with the longest prefix.
    pub fn uploaded_file(&self, path: &str) -> Option<UploadedFile> {
        let matches = self.uploads.iter().filter_map(|(prefix, source)| {
            let rest = path.strip_prefix(prefix.trim_end_matches('/'))?;
            rest.starts_with('/').then_some((source, rest))
        });
        let (source, rest) = matches.min_by_key(|(_, rest)| rest.len())?;
        let (volume, dir) = split_source(source);
        Some(UploadedFile {
            volume: Name::new(volume).ok()?,
            path: format!("{dir}{rest}"),
        })
    }

    /// Returns whether an entry of `uploads` names this volume.
    pub fn serves_volume(&self, volume: &Name) -> bool {
        (self.uploads.values()).any(|source| split_source(source).0 == volume.as_str())
    }
}

/// Splits `VOLUME/DIR` into the volume and the directory, which keeps its leading slash.
fn split_source(source: &str) -> (&str, &str) {
    let source = source.trim_end_matches('/');
    source.split_at(source.find('/').unwrap_or(source.len()))
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let uploads = &spec.network.ingress.uploads;
    rules.require(uploads.len() <= ENTRIES_MAX, FIELD, || {
        format!("`{FIELD}` can have at most {ENTRIES_MAX} entries")
    });
    for (prefix, source) in uploads.iter().take(ENTRIES_MAX) {
        if let Some(cause) = entry_error(spec, prefix, source) {
            rules.require(false, FIELD, || format!("`{FIELD}`: {cause}"));
        }
    }
}

fn entry_error(spec: &WorkloadSpec, prefix: &str, source: &str) -> Option<String> {
    let is_path = |path: &str| path.len() <= PATH_LENGTH_MAX && is_unambiguous(path);
    let (volume, dir) = split_source(source);
    let is_volume = |name: &Name| name.as_str() == volume;
    let shown = printable(source);
    if !is_path(prefix) {
        Some(format!(
            "`{}` is not a path prefix such as /media",
            printable(prefix)
        ))
    } else if !spec.placement.volumes.iter().any(is_volume) {
        Some(format!(
            "`{shown}` does not start with the name of a volume in `volumes`; write VOLUME or VOLUME/DIR"
        ))
    } else if !dir.is_empty() && (!is_path(dir) || dir.contains("/.")) {
        Some(format!(
            "`{shown}` is not a plain directory of the volume, such as {volume}/public"
        ))
    } else if spec.port_names().any(is_volume) {
        // Proxies ask each other for a volume by its name, in place of a port's.
        Some(format!(
            "a port has the same name as volume {volume}; rename the port"
        ))
    } else {
        None
    }
}
