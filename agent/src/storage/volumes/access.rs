//! Decides who can enter the directory that holds an environment's volumes.
//!
//! The volumes of containers have the modes of their images, which are often world-readable, so this directory is their only
//! protection. It stays with the agent, because its owner could replace a volume by a symlink. The users of the environment's
//! processes, which is usually one, may traverse it through a POSIX ACL. All functions block.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

use crate::storage::artifacts::Owner;

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The attribute is this version, followed by entries of a tag, permissions and an ID. All are little-endian.
const ACL_VERSION: [u8; 4] = 2_u32.to_le_bytes();
const ACL_BYTES_MAX: usize = 4096;
const TAG_OWNER: u16 = 0x01;
const TAG_USER: u16 = 0x02;
const TAG_OWNING_GROUP: u16 = 0x04;
const TAG_MASK: u16 = 0x10;
const TAG_OTHERS: u16 = 0x20;
const NO_ID: u32 = u32::MAX;
const TRAVERSE: u16 = 1;

/// Orders the replicas that start at the same time.
static CHANGES: Mutex<()> = Mutex::new(());

/// Lets `users` traverse an environment's directory, besides those that already may, and closes it to the rest of the host.
pub fn allow(dir: &Path, users: &[Owner]) -> io::Result<()> {
    let _guard = CHANGES.lock();
    let meta = fs::metadata(dir)?;
    let mut users = users.to_vec();
    users.retain(|(uid, _)| *uid != meta.uid() && *uid != 0);
    if users.is_empty() {
        return match is_open(&meta) {
            true => fs::set_permissions(dir, fs::Permissions::from_mode(0o700)),
            false => Ok(()),
        };
    }
    match extend_acl(dir, &users) {
        Err(Errno::OPNOTSUPP) => allow_group(dir, &meta, &users),
        result => Ok(result?),
    }
}

/// Closes the directories under `volumes_dir` that every user can enter. `users` has the running processes of each directory.
pub fn close_all(volumes_dir: &Path, users: &BTreeMap<PathBuf, Vec<Owner>>) {
    let subdirs = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let visible =
            entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
        Vec::from_iter(visible.map(|entry| entry.path()))
    };
    for dir in subdirs(volumes_dir)
        .iter()
        .flat_map(|project| subdirs(project))
    {
        if !fs::metadata(&dir).is_ok_and(|meta| meta.is_dir() && is_open(&meta)) {
            continue;
        }
        let running = users.get(&dir).map(Vec::as_slice).unwrap_or_default();
        if let Err(error) = allow(&dir, running) {
            tracing::error!(path = %dir.display(), %error, "failed to close a directory of volumes to other users");
        }
    }
}

fn is_open(meta: &fs::Metadata) -> bool {
    meta.mode() & 0o007 != 0
}

fn extend_acl(dir: &Path, users: &[Owner]) -> Result<(), Errno> {
    let mut buffer = [0_u8; ACL_BYTES_MAX];
    let length = match getxattr(dir, ACL_ATTRIBUTE, &mut buffer[..]) {
        Err(Errno::NODATA) => 0,
        length => length?,
    };
    let current = &buffer[..length];
    let (stored, _) = current
        .get(ACL_VERSION.len()..)
        .unwrap_or_default()
        .as_chunks::<8>();
    // The kernel wants the entries in the order of their tags and IDs.
    let mut entries: BTreeMap<(u16, u32), u16> = BTreeMap::new();
    for [t0, t1, p0, p1, id @ ..] in stored.iter().copied() {
        let key = (u16::from_le_bytes([t0, t1]), u32::from_le_bytes(id));
        entries.insert(key, u16::from_le_bytes([p0, p1]));
    }
    for (tag, permissions) in [(TAG_OWNER, 7), (TAG_OWNING_GROUP, 0), (TAG_OTHERS, 0)] {
        entries.insert((tag, NO_ID), permissions);
    }
    let named = users.iter().map(|(uid, _)| (TAG_USER, *uid));
    for key in named.chain([(TAG_MASK, NO_ID)]) {
        *entries.entry(key).or_default() |= TRAVERSE;
    }
    let mut acl = ACL_VERSION.to_vec();
    for ((tag, id), permissions) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(id.to_le_bytes());
    }
    // A replica must be able to restart on a full disk.
    match acl == current {
        true => Ok(()),
        false => setxattr(dir, ACL_ATTRIBUTE, &acl, XattrFlags::empty()),
    }
}

/// Uses the directory's group on a file system without ACLs, which is enough for one user.
fn allow_group(dir: &Path, meta: &fs::Metadata, users: &[Owner]) -> io::Result<()> {
    let admitted = (meta.mode() & 0o011 == 0o010).then_some(meta.gid());
    let mut groups = users.iter().map(|(_, gid)| *gid).chain(admitted);
    let group = groups.next();
    if groups.any(|other| Some(other) != group) {
        return Err(io::Error::other(format!(
            "{0} has no POSIX ACLs, so it admits only one user; enable them on its file system, or if no other process \
             uses these volumes, run `chmod 700 {0}`",
            dir.display()
        )));
    }
    chown(dir, None, group)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o710))
}
