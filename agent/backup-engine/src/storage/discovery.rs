//! Finds the repositories in a destination. Each is in the directory `PROJECT/ENV`.

use std::fs;
use std::io;
use std::sync::Arc;

use optimus_common::Name;
use optimus_common::backup::{RepositoryStorage, S3Location};

use super::s3::S3Storage;
use super::throttle::Throttle;
use super::{Kind, Storage, open};

/// Maximum number of directories that are searched.
const DIRECTORIES_MAX: usize = 2000;

/// Calls `visit` with the project, the environment and the storage of each repository below `root`.
pub(crate) fn for_each_repository(
    root: &RepositoryStorage,
    mut visit: impl FnMut(Name, Name, Arc<dyn Storage>) -> io::Result<()>,
) -> io::Result<()> {
    let mut searched = 0;
    let mut list = |parent: &RepositoryStorage| {
        let found = subdirectories(parent)?;
        searched += found.len();
        if searched > DIRECTORIES_MAX {
            return Err(io::Error::other(format!(
                "the destination has more than {DIRECTORIES_MAX} directories; check its address"
            )));
        }
        Ok(found)
    };
    for (project, project_dir) in list(root)? {
        for (environment, repository) in list(&project_dir)? {
            let storage = open(&repository)?;
            if !storage.list(Kind::Config)?.is_empty() {
                visit(project.clone(), environment, storage)?;
            }
        }
    }
    Ok(())
}

/// Lists the subdirectories whose names are valid for a project or an environment, in order.
fn subdirectories(parent: &RepositoryStorage) -> io::Result<Vec<(Name, RepositoryStorage)>> {
    let mut found = Vec::new();
    let mut add = |name: &str, child| found.extend(Name::new(name).ok().zip(Some(child)));
    match parent {
        RepositoryStorage::S3(location) => {
            for name in S3Storage::new(location, Throttle::new(None))?.list_directories()? {
                let child = S3Location {
                    prefix: format!("{}{name}/", location.prefix),
                    ..location.clone()
                };
                add(&name, RepositoryStorage::S3(child));
            }
        }
        RepositoryStorage::Directory(path) | RepositoryStorage::Hosted(path) if path.is_dir() => {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.path().is_dir() {
                    let child = RepositoryStorage::Directory(entry.path());
                    add(&entry.file_name().to_string_lossy(), child);
                }
            }
        }
        _ => {}
    }
    found.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(found)
}
