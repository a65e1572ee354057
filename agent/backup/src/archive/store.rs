//! A backup's view of a repository: the blobs it already has, and those being added.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use optimus_common::backup::{Failure, FailureKind};
use rustic_core::repofile::{BlobType, ConfigFile, IndexFile, Node, Tree};
use rustic_core::{Id, OpenStatus, Repository, RusticResult, TreeId};
use serde::Serialize;

use super::pack::{self, Added, Packer, Place, Sizes};
use super::seal::{Opener, Sealed};
use crate::crypt::{Cipher, id_of, sum_of};
use crate::gate::Gate;
use crate::storage::{Kind, Storage};

/// Size limit of the cache of sealed trees that were read or written. A later pass may be short of time, and the
/// repository may be remote.
const HELD_MAX: usize = 32 << 20;

pub struct Store {
    gate: Arc<Gate>,
    storage: Arc<dyn Storage>,
    cipher: Arc<Cipher>,
    cancelled: Arc<AtomicBool>,
    config: ConfigFile,
    /// Secret seed that determines chunk boundaries.
    pub secret: u64,
    /// Sorted IDs of the data blobs in the index. `new_blobs` holds those added since.
    parts: Vec<Id>,
    new_parts: BTreeSet<Id>,
    /// Location of each tree blob. `None` while it is still being written.
    trees: BTreeMap<Id, Option<Place>>,
    /// Stored bytes of data blobs and of tree blobs.
    stored: [u64; 2],
    /// Total uncompressed size of all blobs.
    pub unique_bytes: u64,
    opener: Opener,
    plain: Vec<u8>,
    held: BTreeMap<Id, Sealed>,
    held_bytes: usize,
    /// Set once the storage has failed to respond, which takes minutes to detect. No more trees are requested from it.
    is_silent: bool,
}

impl Store {
    pub fn new(
        gate: Arc<Gate>,
        storage: Arc<dyn Storage>,
        cipher: Arc<Cipher>,
        cancelled: Arc<AtomicBool>,
        config: &ConfigFile,
    ) -> Result<Self, Failure> {
        if config.version != 2 {
            let message =
                format!("the repository has version {} of restic's format; `restic migrate upgrade_repo_v2` helps", config.version);
            return Err(Failure::new(FailureKind::Refused, message));
        }
        let secret = config.poly().map_err(|error| Failure::new(FailureKind::Damaged, error.display_log()))?;
        let opener = Opener::new(cipher.clone()).map_err(|error| Failure::new(FailureKind::Storage, error.to_string()))?;
        Ok(Store {
            gate,
            storage,
            cipher,
            cancelled,
            config: config.clone(),
            secret,
            parts: vec![],
            new_parts: BTreeSet::new(),
            trees: BTreeMap::new(),
            stored: [0, 0],
            unique_bytes: 0,
            opener,
            plain: vec![],
            held: BTreeMap::new(),
            held_bytes: 0,
            is_silent: false,
        })
    }

    pub fn read_index(&mut self, repository: &Repository<OpenStatus>) -> RusticResult<()> {
        for index in repository.stream_files::<IndexFile>()? {
            for pack in index?.1.packs {
                for blob in pack.blobs {
                    let (at, length) = (blob.location, u64::from(blob.location.length));
                    self.unique_bytes += u64::from(at.data_length());
                    match blob.tpe {
                        BlobType::Data => {
                            self.parts.push(*blob.id);
                            self.stored[0] += length;
                        }
                        BlobType::Tree => {
                            let place = Place { pack: *pack.id, offset: at.offset, length: at.length, unpacked: at.uncompressed_length };
                            self.trees.insert(*blob.id, Some(place));
                            self.stored[1] += length;
                        }
                    }
                }
            }
        }
        self.parts.sort_unstable();
        Ok(())
    }

    /// Starts a packer for new blobs. With `is_urgent`, it does not wait for storage while its queue has space.
    pub fn packer(&self, is_urgent: bool) -> Result<Packer, Failure> {
        let sizes = Sizes::new(&self.config, self.stored);
        Packer::start(self.storage.clone(), self.cipher.clone(), self.cancelled.clone(), sizes, is_urgent)
    }

    /// Waits until `packer` has written all of its blobs.
    pub fn finish(&mut self, packer: Packer) -> Result<Added, Failure> {
        let added = packer.finish()?;
        self.trees.extend(added.trees.iter().map(|(id, place)| (*id, Some(*place))));
        self.unique_bytes += added.bytes;
        Ok(added)
    }

    pub fn save(&self, kind: Kind, value: &impl Serialize) -> Result<Id, Failure> {
        pack::save(&*self.storage, &self.cipher, kind, value)
    }

    pub fn has(&self, part: &Id) -> bool {
        self.parts.binary_search(part).is_ok() || self.new_parts.contains(part)
    }

    /// Records a data blob as present. Returns true if it is new.
    pub fn add(&mut self, part: Id) -> bool {
        self.parts.binary_search(&part).is_err() && self.new_parts.insert(part)
    }

    /// Stores a tree unless the repository already has it.
    pub fn put_tree(&mut self, nodes: Vec<Node>, packer: &mut Packer) -> Result<TreeId, Failure> {
        let mut json = serde_json::to_vec(&Tree { nodes }).map_err(|error| Failure::new(FailureKind::Refused, error.to_string()))?;
        json.push(b'\n'); // restic does the same
        let sum = sum_of(&json);
        let id = Id::new(sum);
        if let Entry::Vacant(new) = self.trees.entry(id) {
            let sealed = packer.add_tree(&sum, &json)?;
            new.insert(None);
            self.hold(id, sealed);
        }
        Ok(id.into())
    }

    fn hold(&mut self, id: Id, sealed: Sealed) {
        if self.held_bytes + sealed.bytes.len() <= HELD_MAX {
            self.held_bytes += sealed.bytes.len();
            self.held.insert(id, sealed);
        }
    }

    /// Loads the nodes of a tree, sorted by name bytes.
    pub fn tree(&mut self, id: &TreeId) -> io::Result<Vec<Node>> {
        let id = **id;
        let sealed = match self.held.remove(&id) {
            Some(sealed) => {
                self.held_bytes -= sealed.bytes.len();
                sealed
            }
            None => {
                let place = self.trees.get(&id).copied().flatten();
                let Some(Place { pack, offset, length, unpacked }) = place else {
                    return Err(io::Error::new(io::ErrorKind::NotFound, "a directory is not in the index of the repository"));
                };
                if self.is_silent {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                let bytes = self.gate.read_tree(&pack, offset, length).inspect_err(|error| {
                    self.is_silent = !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof);
                })?;
                Sealed { bytes: bytes.into(), unpacked }
            }
        };
        self.opener.open(&sealed.bytes, sealed.unpacked, &mut self.plain)?;
        // The storage host cannot forge a tree, but could return a different tree of the same repository.
        if id_of(&self.plain) != id {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the repository has another directory where one should be"));
        }
        let tree: Tree = serde_json::from_slice(&self.plain)?;
        self.hold(id, sealed);
        Ok(tree.nodes)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rustic_core::repofile::{Metadata, NodeType};

    use super::*;
    use crate::storage::local::Local;

    #[test]
    fn another_directory_of_the_repository_is_not_taken_for_the_one_that_was_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let storage: Arc<dyn Storage> = Arc::new(Local::new(dir.path()));
        storage.create().unwrap();
        let (gate, cipher) = (Gate::new(storage.clone(), Arc::default()), Arc::new(Cipher::new([7; 64])));
        let mut store = Store::new(gate, storage, cipher, Arc::default(), &ConfigFile::new(2, Default::default(), 7)).unwrap();
        let mut packer = store.packer(false).unwrap();
        let [one, two] = ["one", "two"].map(|name| {
            let node = Node::new_node(name.as_ref(), NodeType::Dir, Metadata::default());
            store.put_tree(vec![node], &mut packer).unwrap()
        });
        store.finish(packer).unwrap();
        store.held.clear();
        assert_eq!(*store.tree(&one).unwrap()[0].name(), *"one");
        store.held.clear();
        let place = store.trees[&*two];
        store.trees.insert(*one, place);
        assert_eq!(store.tree(&one).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
