//! Resolves the paths that a workload names within an upload: templates, mounted files and its source directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

use optimus_common::artifact::Digest;
use optimus_common::spec::{Driver, TEMPLATE_MAX, WorkloadSpec};
use optimus_control_plane::artifacts::sources::UPLOADED_MAX;
use optimus_host::bundle::{SubtreeLayout, compute_digest, extract_subtree};

use super::{BASE, Files};

/// Maximum number of distinct paths that become bundles of their own. Each takes one pass over the upload.
const SUBTREES_MAX: usize = 32;

/// An upload, and the bundles that were extracted from it so far.
pub(super) struct UploadParts<'u> {
    bundle: &'u File,
    digest: Digest,
    files: &'u Files,
    subtrees: Vec<(String, SubtreeLayout, Digest)>,
    /// Total size of the templates and bundles that were copied out of the upload.
    copied: u64,
    pub bundles: BTreeMap<Digest, Vec<u8>>,
}

impl<'u> UploadParts<'u> {
    pub fn new(bundle: &'u File, digest: Digest, files: &'u Files) -> Self {
        UploadParts {
            bundle,
            digest,
            files,
            subtrees: Vec::new(),
            copied: 0,
            bundles: BTreeMap::new(),
        }
    }

    /// Fills in the templates and artifacts of a workload. `built` is its build directory, if it has a build.
    pub fn attach(
        &mut self,
        workload: &mut WorkloadSpec,
        built: Option<&Path>,
    ) -> Result<(), String> {
        for file in workload
            .runtime
            .files
            .values_mut()
            .filter(|file| file.is_unread())
        {
            let path = file.source.clone().unwrap_or_default();
            let loaded = self
                .template(&path)
                .and_then(|text| file.set_template(text));
            loaded.map_err(|cause| format!("cannot use template {path}: {cause}"))?;
        }
        workload
            .network
            .ingress
            .read_pages(|path| self.template(path))?;
        for mounted in workload.pending_uploads() {
            let digest = self.subtree(&mounted.path, SubtreeLayout::Mounted);
            mounted.digest =
                Some(digest.map_err(|cause| format!("cannot mount {}: {cause}", mounted.path))?);
        }
        if workload
            .build
            .as_ref()
            .is_some_and(|plan| plan.dockerfile.is_some())
        {
            let dir = built
                .map(|dir| dir.strip_prefix(BASE).unwrap_or(dir).to_string_lossy())
                .unwrap_or_default();
            let digest = self.subtree(&dir, SubtreeLayout::Source);
            workload.artifact =
                Some(digest.map_err(|cause| format!("cannot build an image from {dir}: {cause}"))?);
        } else if workload.driver == Driver::Process
            && let Some(dir) = workload.dir.as_deref().and_then(|dir| {
                Path::new(dir)
                    .strip_prefix(BASE)
                    .ok()?
                    .to_str()
                    .map(str::to_owned)
            })
        {
            workload.artifact = Some(self.digest);
            workload.dir = Some(dir).filter(|dir| !dir.is_empty());
        }
        Ok(())
    }

    /// Returns the name of `path` in the upload, which is empty for the upload itself.
    fn resolve(&self, path: &str) -> Result<String, String> {
        let name = path
            .split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .collect::<Vec<_>>()
            .join("/");
        let exists = !path.starts_with('/') && (name.is_empty() || self.files.contains_key(&name));
        if exists {
            Ok(name)
        } else {
            Err("it is not in the uploaded directory".into())
        }
    }

    fn template(&mut self, path: &str) -> Result<String, String> {
        let files = self.files;
        let bytes = files
            .get(&self.resolve(path)?)
            .and_then(Option::as_ref)
            .ok_or("it is a directory")?;
        if bytes.is_empty() {
            return Err("it is empty".into());
        }
        if bytes.len() > TEMPLATE_MAX {
            return Err(format!("it is larger than {} KiB", TEMPLATE_MAX >> 10));
        }
        self.count_copied(bytes.len())?;
        String::from_utf8(bytes.clone()).map_err(|_| "it is not UTF-8 text".into())
    }

    /// Returns the digest of a bundle that holds only `path`.
    fn subtree(&mut self, path: &str, layout: SubtreeLayout) -> Result<Digest, String> {
        let root = self.resolve(path)?;
        if root.is_empty() && layout == SubtreeLayout::Source {
            return Ok(self.digest);
        }
        if let Some((_, _, digest)) = self
            .subtrees
            .iter()
            .find(|known| known.0 == root && known.1 == layout)
        {
            return Ok(*digest);
        }
        if self.subtrees.len() >= SUBTREES_MAX {
            return Err(format!(
                "an upload can have at most {SUBTREES_MAX} mounted paths and image directories"
            ));
        }
        let mut bundle = self.bundle;
        let bytes = bundle
            .rewind()
            .and_then(|()| extract_subtree(bundle, &root, layout))
            .map_err(|error| error.to_string())?;
        self.count_copied(bytes.len())?;
        let (digest, _) = compute_digest(&bytes[..]).map_err(|error| error.to_string())?;
        self.subtrees.push((root, layout, digest));
        self.bundles.insert(digest, bytes);
        Ok(digest)
    }

    fn count_copied(&mut self, size: usize) -> Result<(), String> {
        self.copied += size as u64;
        if self.copied > UPLOADED_MAX.0 {
            return Err(format!(
                "the templates, mounted paths and image directories total more than {}",
                UPLOADED_MAX.human()
            ));
        }
        Ok(())
    }
}
