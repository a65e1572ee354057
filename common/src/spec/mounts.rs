//! The mounts of a container: types, parsing and validation.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::Validator;
use super::container::{Container, is_file_name};
use super::error::printable;
use super::node::{Node, Value};
use super::read::SpecReader;
use super::types::{Driver, WorkloadSpec};
use crate::artifact::Digest;

const MOUNTS_MAX: usize = 64;

/// A host path, engine volume or project file mounted into the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Mount {
    pub source: MountSource,
    /// Absolute path in the container.
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
}

/// The source of a container mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Source)]
pub enum MountSource {
    /// A path on the node, which must exist.
    Path(String),
    /// A named volume of the node's container engine. It is private to the project and environment, and is created on
    /// first use.
    Volume(String),
    /// A file or directory of the project. Each replica gets its own copy.
    Upload(Upload),
}

/// A file or directory of the project that is uploaded with the deploy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MountUpload)]
pub struct Upload {
    /// The path relative to the project file: `.`, or one that starts with `./`.
    pub path: String,
    /// The uploaded bundle. Unset until the client has uploaded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
}

impl Upload {
    /// The name of the only top-level entry of every bundle, which is the file or directory to mount.
    pub const ENTRY: &str = "content";

    /// Returns the name of the bundle's entry to mount.
    pub fn name(&self) -> &'static str {
        Upload::ENTRY
    }
}

impl Container {
    /// Returns the project files that the container mounts.
    pub fn uploads(&self) -> impl Iterator<Item = &Upload> {
        self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Upload(upload) => Some(upload),
            MountSource::Path(_) | MountSource::Volume(_) => None,
        })
    }
}

impl WorkloadSpec {
    /// Replaces the mounts of uploaded files by those of `other`, except where another kind of mount has their target.
    pub fn use_uploaded_mounts_of(&mut self, other: &WorkloadSpec) {
        let (super::Driver::Container(own), Some(other)) = (&mut self.driver, other.container())
        else {
            return;
        };
        let is_upload = |mount: &&Mount| matches!(mount.source, MountSource::Upload(_));
        if own
            .mounts
            .iter()
            .filter(is_upload)
            .eq(other.mounts.iter().filter(is_upload))
        {
            return;
        }
        own.mounts.retain(|mount| !is_upload(&mount));
        for (position, mount) in other.mounts.iter().enumerate() {
            if is_upload(&mount) && own.mounts.iter().all(|kept| kept.target != mount.target) {
                own.mounts
                    .insert(position.min(own.mounts.len()), mount.clone());
            }
        }
    }

    /// Returns the bundles of the project files that the workload mounts.
    pub fn uploads(&self) -> impl Iterator<Item = Digest> + '_ {
        self.container()
            .into_iter()
            .flat_map(Container::uploads)
            .filter_map(|upload| upload.digest)
    }

    /// Returns every artifact that a node needs to run the workload.
    pub fn artifacts(&self) -> impl Iterator<Item = Digest> + '_ {
        self.artifact.into_iter().chain(self.uploads())
    }

    /// Returns the mounted project files that have no bundle yet.
    pub fn pending_uploads(&mut self) -> Vec<&mut Upload> {
        let Driver::Container(container) = &mut self.driver else {
            return Vec::new();
        };
        let uploads = container
            .mounts
            .iter_mut()
            .filter_map(|mount| match &mut mount.source {
                MountSource::Upload(upload) if upload.digest.is_none() => Some(upload),
                _ => None,
            });
        uploads.collect()
    }

    /// Takes the bundles of mounted project files from `release`, where it mounts the same paths.
    pub(super) fn keep_uploads_of(&mut self, release: &WorkloadSpec) {
        for upload in self.pending_uploads() {
            let mut uploaded = release.container().into_iter().flat_map(Container::uploads);
            upload.digest = uploaded
                .find(|other| other.path == upload.path)
                .and_then(|other| other.digest);
        }
    }
}

impl SpecReader<'_> {
    /// Parses mounts of the form `SOURCE:TARGET` or `SOURCE:TARGET:ro`, where the source is a host path, a path in
    /// the project or a volume name.
    pub(super) fn mounts(&mut self, node: &Node) -> Vec<Mount> {
        let Value::List(items) = &node.value else {
            self.list("mounts", node); // reports the type error
            return Vec::new();
        };
        let texts = self.list("mounts", node);
        if texts.len() != items.len() {
            return Vec::new();
        }
        let mut mounts = Vec::new();
        for (n, (text, item)) in texts.iter().zip(items).enumerate() {
            let parts: Vec<&str> = text.split(':').collect();
            let read = match parts.as_slice() {
                [source, target] => Some((*source, *target, false)),
                [source, target, "ro"] => Some((*source, *target, true)),
                [source, target, "rw"] => Some((*source, *target, false)),
                _ => None,
            };
            match read {
                Some((source, target, read_only)) => {
                    let source = match source.chars().next() {
                        Some('/' | '~') => MountSource::Path(source.to_owned()),
                        Some('.') => MountSource::Upload(Upload {
                            path: source.trim_end_matches('/').to_owned(),
                            digest: None,
                        }),
                        _ => MountSource::Volume(source.to_owned()),
                    };
                    mounts.push(Mount {
                        source,
                        target: target.to_owned(),
                        read_only,
                    });
                }
                None => self.within("mounts", |r| {
                    let message = format!(
                        "a mount must have the form SOURCE:TARGET or SOURCE:TARGET:ro, not `{}`",
                        printable(text)
                    );
                    r.error(&item.span, Some(&n.to_string()), message).hint =
                        Some("for example \"/srv/data:/data:ro\"".into());
                }),
            }
        }
        mounts
    }
}

impl Validator {
    pub(super) fn mounts(&mut self, mounts: &[Mount]) {
        self.require(mounts.len() <= MOUNTS_MAX, "container.mounts", || {
            format!("at most {MOUNTS_MAX} mounts are allowed")
        });
        for (n, mount) in mounts.iter().enumerate().take(MOUNTS_MAX) {
            self.mount(mount, &mounts[..n]);
        }
    }

    fn mount(&mut self, mount: &Mount, earlier: &[Mount]) {
        let Mount {
            source,
            target,
            read_only: _,
        } = mount;
        let at = "container.mounts";
        match source {
            MountSource::Path(path) => {
                self.text(at, path);
                self.require(path.starts_with('/'), at, || {
                    format!("the source of a mount must be an absolute path on the node, a path that starts with `./` or the name of a volume, not `{}`", printable(path))
                });
            }
            MountSource::Upload(Upload { path, digest: _ }) => {
                self.text(at, path);
                let mut parts = path.split('/');
                self.require(parts.next() == Some(".") && parts.all(|part| !matches!(part, "" | "..")), at, || {
                    format!(
                        "a relative mount source must start with `./` and be inside the directory of the project file: `{}`",
                        printable(path)
                    )
                });
            }
            MountSource::Volume(name) => self.require(is_file_name(name), at, || {
                format!(
                    "`{}` is not a valid volume name: use 1 to 63 letters, digits or _ . -",
                    printable(name)
                )
            }),
        }
        self.text(at, target);
        let inside = target.starts_with('/')
            && !target.split('/').any(|part| part == "..")
            && !target.trim_matches('/').is_empty();
        self.require(inside, at, || {
            format!(
                "the target of a mount must be an absolute path in the container, other than / and without `..`: `{}`",
                printable(target)
            )
        });
        let same =
            |other: &Mount| other.target.trim_end_matches('/') == target.trim_end_matches('/');
        self.require(!earlier.iter().any(same), at, || {
            format!("two mounts have the target `{}`", printable(target))
        });
    }
}
