//! Adds files to a snapshot that its sources do not have in that form.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::Read;

use optimus_common::backup::{BackupFailure, FailureKind};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{DataId, TreeId};

use super::{ArchiveError, Archiver, Packer, PassContext, PassResult};

/// Modes in Go's encoding, which the format uses.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 1 << 31 | 0o700;

/// A file whose content is stored, and which is not in a tree yet.
pub struct AddedFile {
    /// The path below the tree that gets the file.
    path: String,
    pub size: u64,
    content: Vec<DataId>,
}

impl Archiver {
    /// Stores the content of a file. `path` is its path in the snapshot, without the leading slash.
    pub fn store_added_file(
        &mut self,
        path: String,
        source: impl Read,
        packer: &mut Packer,
    ) -> Result<AddedFile, BackupFailure> {
        let mut context = PassContext {
            pass: PassResult::default(),
            packer,
            should_continue: &|| true,
        };
        match self.store_content(source, u64::MAX, &mut context) {
            Ok((content, size)) => Ok(AddedFile {
                path,
                size,
                content,
            }),
            Err(ArchiveError::Fatal(failure)) => Err(failure),
            Err(ArchiveError::Entry(error)) => Err(BackupFailure::new(
                FailureKind::Incomplete,
                format!("{path}: {error}"),
            )),
        }
    }

    /// Returns a copy of a snapshot's tree that has the files. Each belongs to the owner of its directory.
    pub fn graft(
        &mut self,
        tree: TreeId,
        files: Vec<AddedFile>,
        packer: &mut Packer,
    ) -> Result<TreeId, BackupFailure> {
        self.graft_into(Some(tree), &Metadata::default(), files, packer)
    }

    fn graft_into(
        &mut self,
        tree: Option<TreeId>,
        parent: &Metadata,
        files: Vec<AddedFile>,
        packer: &mut Packer,
    ) -> Result<TreeId, BackupFailure> {
        let existing = tree.map(|tree| self.store.load_tree(&tree)).transpose();
        let existing = existing
            .map_err(|error| BackupFailure::new(FailureKind::Storage, error.to_string()))?;
        let mut nodes: BTreeMap<OsString, Node> = existing
            .into_iter()
            .flatten()
            .map(|node| (node.name().to_os_string(), node))
            .collect();
        let new_node = |name: &str, kind, mode, size| {
            let meta = Metadata {
                mode: Some(mode),
                size,
                mtime: Some(Timestamp::now()),
                uid: parent.uid,
                gid: parent.gid,
                ..Metadata::default()
            };
            Node::new_node(name.as_ref(), kind, meta)
        };
        let mut by_directory = BTreeMap::<String, Vec<AddedFile>>::new();
        for mut file in files {
            if let Some((directory, rest)) = file.path.split_once('/') {
                let siblings = by_directory.entry(directory.to_owned()).or_default();
                file.path = rest.to_owned();
                siblings.push(file);
            } else {
                let mut node = new_node(&file.path, NodeType::File, FILE_MODE, file.size);
                node.content = Some(file.content);
                nodes.insert(file.path.into(), node);
            }
        }
        for (name, files) in by_directory {
            let mut node = nodes
                .remove(OsStr::new(&name))
                .filter(Node::is_dir)
                .unwrap_or_else(|| new_node(&name, NodeType::Dir, DIR_MODE, 0));
            node.subtree = Some(self.graft_into(node.subtree, &node.meta, files, packer)?);
            nodes.insert(name.into(), node);
        }
        self.store.put_tree(nodes.into_values().collect(), packer)
    }
}
