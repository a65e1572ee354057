//! Enforces the access rules of Apache's `.htaccess` files.
//!
//! The files are read when a request needs them, because applications write their own into upload directories. A
//! restriction that cannot be evaluated, such as a password, denies the request.

mod access;
mod file;
mod rewrite;
mod syntax;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use axum::http::request::Parts;
use parking_lot::Mutex;

use self::access::Access;
use self::file::{AccessFile, for_method};
use self::syntax::Line;

/// Maximum size of an `.htaccess` file. A larger one denies every request.
const SIZE_MAX: u64 = 1 << 20;
/// Maximum number of parsed files in the cache, which is emptied when it is full.
const CACHED_MAX: usize = 1024;

/// The decision about a request, from the most permissive to the strictest.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    #[default]
    Granted,
    /// The file in this directory passes the request to a script, even if the path exists.
    PassToScript(String),
    /// The request is denied because of a rule that cannot be evaluated, which the text describes.
    Unsupported(String),
    Denied,
}

/// The request to decide on. Its paths are decoded, and start with a slash.
pub(super) struct Subject<'a> {
    pub head: &'a Parts,
    pub root: &'a Path,
    pub path: &'a str,
    /// The path without the `PATH_INFO` of a script.
    pub file: &'a str,
}

/// The `.htaccess` files of a site, by directory.
#[derive(Default)]
pub(super) struct AccessFiles {
    cache: Mutex<BTreeMap<String, Cached>>,
}

struct Cached {
    modified: SystemTime,
    size: u64,
    file: Arc<AccessFile>,
}

impl Verdict {
    fn unsupported(dir: &str, line: &Line) -> Verdict {
        Verdict::Unsupported(format!(
            "{}.htaccess restricts access with `{}`, which is not supported",
            dir.trim_start_matches('/'),
            line.text
        ))
    }
}

impl AccessFiles {
    pub fn check(&self, subject: &Subject<'_>) -> Verdict {
        let mut files = Vec::new();
        for (index, _) in subject.file.match_indices('/') {
            let dir = &subject.file[..=index];
            match self.load(subject.root, dir) {
                Ok(file) => files.extend(file.map(|file| (dir, file))),
                Err(error) => {
                    return Verdict::Unsupported(format!(
                        "cannot read {}.htaccess: {error}",
                        &dir[1..]
                    ));
                }
            }
        }
        // A pattern fails only if it exceeds the backtracking limit.
        evaluate(&files, subject).unwrap_or(Verdict::Denied)
    }

    fn load(&self, root: &Path, dir: &str) -> io::Result<Option<Arc<AccessFile>>> {
        let path = root.join(&dir[1..]).join(".htaccess");
        let Some(metadata) = fs::metadata(&path).ok().filter(fs::Metadata::is_file) else {
            return Ok(None);
        };
        let (modified, size) = (metadata.modified()?, metadata.len());
        if let Some(cached) = self.cache.lock().get(dir)
            && (cached.modified, cached.size) == (modified, size)
        {
            return Ok(Some(cached.file.clone()));
        }
        if size > SIZE_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = Arc::new(AccessFile::parse(&String::from_utf8_lossy(&fs::read(
            path,
        )?)));
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(
            dir.to_owned(),
            Cached {
                modified,
                size,
                file: file.clone(),
            },
        );
        Ok(Some(file))
    }
}

/// Applies the files in Apache's order: each directory from the root down, then their `<Files>` sections.
fn evaluate(files: &[(&str, Arc<AccessFile>)], subject: &Subject<'_>) -> Option<Verdict> {
    let method = &subject.head.method;
    let name = subject.file.rsplit('/').next().unwrap_or_default();
    let mut access = Access::default();
    for (dir, file) in files {
        if let Some(line) = &file.unsupported {
            return Some(Verdict::unsupported(dir, line));
        }
        for paths in &file.refused_paths {
            if paths.is_match(subject.path).ok()? {
                return Some(Verdict::Denied);
            }
        }
        access.apply(&for_method(&file.directives, method), dir);
    }
    for (dir, file) in files {
        for section in &file.sections {
            if section.names.is_match(name).ok()? {
                access.apply(&for_method(&section.directives, method), dir);
            }
        }
    }
    let rewritten = files
        .iter()
        .rev()
        .find_map(|(dir, file)| Some(rewrite::evaluate(file.rewrites.as_ref()?, dir, subject)));
    Some(
        access
            .verdict(name.ends_with(".php"))
            .max(rewritten.unwrap_or_default()),
    )
}
