//! Applies the access rules, rewrites and redirects of Apache's `.htaccess` files.
//!
//! The files are read when a request needs them, because applications write their own into upload directories. A
//! restriction that cannot be evaluated, such as a password, denies the request.

mod access;
mod file;
mod rewrite;
mod syntax;
mod template;

use std::collections::BTreeMap;
use std::net::IpAddr;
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
/// Maximum number of directories that [`AccessFiles::find_unsupported`] reads. Requests for further ones are still checked.
const SEARCHED_DIRS_MAX: usize = 20_000;

/// The decision about a request, from the most permissive to the strictest.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    #[default]
    Granted,
    /// The request continues with another encoded path and query.
    Rewrite {
        path: String,
        query: String,
        /// Whether no further rule may rewrite the request.
        is_final: bool,
    },
    /// A status and a location.
    Redirect(u16, String),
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
    pub query: &'a str,
    /// Whether the path is not the one that the visitor has requested.
    pub is_rewritten: bool,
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
        Verdict::Unsupported(describe_unsupported(dir, line))
    }
}

fn describe_unsupported(dir: &str, line: &Line) -> String {
    let dir = dir.trim_start_matches('/');
    format!(
        "{dir}.htaccess has the rule `{}`, which is not supported",
        line.text
    )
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

    /// Describes an access rule of the site that cannot be evaluated. Links and the directories that `is_skipped`
    /// accepts are left out.
    pub fn find_unsupported(&self, root: &Path, is_skipped: fn(&str) -> bool) -> Option<String> {
        let mut dirs = vec!["/".to_owned()];
        for _ in 0..SEARCHED_DIRS_MAX {
            let dir = dirs.pop()?;
            if let Ok(Some(file)) = self.load(root, &dir)
                && let Some(line) = file.first_unsupported()
            {
                return Some(describe_unsupported(&dir, line));
            }
            let entries = fs::read_dir(root.join(&dir[1..]))
                .into_iter()
                .flatten()
                .flatten();
            let below = entries
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .map(|entry| format!("{dir}{}/", entry.file_name().to_string_lossy()));
            dirs.extend(below.filter(|path| !is_skipped(path)));
        }
        None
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
    let client = subject.head.headers.get("x-real-ip");
    let client: Option<IpAddr> = client.and_then(|value| value.to_str().ok()?.parse().ok());
    let mut redirected = Verdict::Granted;
    let mut access = Access::default();
    for (dir, file) in files {
        if let Some(line) = &file.unsupported {
            return Some(Verdict::unsupported(dir, line));
        }
        redirected = redirected.max(rewrite::evaluate(
            &file.redirects,
            dir,
            subject.path,
            subject,
        ));
        access.apply(&for_method(&file.directives, method), dir, client);
    }
    for (dir, file) in files {
        for section in &file.sections {
            if section.names.is_match(name).ok()? {
                access.apply(&for_method(&section.directives, method), dir, client);
            }
        }
    }
    let rewritten = files.iter().rev().find_map(|(dir, file)| {
        let relative_path = subject.path.strip_prefix(*dir).unwrap_or_default();
        Some(rewrite::evaluate(
            file.rewrites.as_ref()?,
            dir,
            relative_path,
            subject,
        ))
    });
    Some(
        access
            .verdict(name.ends_with(".php"))
            .max(redirected)
            .max(rewritten.unwrap_or_default()),
    )
}
