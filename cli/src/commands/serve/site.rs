//! Decides what answers a request: a file, a script or an error. Every path that is served passes through here.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use axum::http::request::Parts;
use fancy_regex::Regex;
use optimus_detect::private_files;

use super::htaccess::{AccessFiles, Subject, Verdict};

/// Maximum length of a path. No file has a longer one.
const PATH_MAX: usize = 4096;
/// The directories whose scripts never run, because they come from visitors or from dependencies.
const SCRIPTLESS_DIRS: [&str; 4] = ["/uploads/", "/storage/", "/vendor/", "/node_modules/"];
const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";

/// What answers the paths that match no file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SiteKind {
    /// Nothing.
    Static,
    /// `index.html`.
    SinglePage,
    /// `index.php`.
    Php,
}

pub(super) struct Site {
    pub root: PathBuf,
    kind: SiteKind,
    private: Regex,
    access_files: AccessFiles,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    File(PathBuf),
    Script(Script),
    /// A directory whose path lacks the final slash.
    Directory,
    NotFound,
    Forbidden,
    /// Forbidden because of an `.htaccess` rule that cannot be evaluated, which the text describes.
    UnsupportedRule(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Script {
    /// The script's path below the root, with a leading slash.
    pub name: String,
    pub path_info: String,
}

impl Site {
    pub fn new(root: PathBuf, kind: SiteKind) -> Site {
        let pattern = private_files::pattern(kind == SiteKind::Php);
        Site {
            root,
            kind,
            private: Regex::new(&pattern).expect("the built-in pattern is valid"),
            access_files: AccessFiles::default(),
        }
    }

    /// Finds the target of a request. It reads the file system, so it blocks.
    pub fn locate(&self, head: &Parts) -> Target {
        let Some(path) = decode(head.uri.path()) else {
            return Target::NotFound;
        };
        let (file, path_info) = self.split_script(&path);
        match self.check(head, &path, file) {
            Err(refusal) => return refusal,
            Ok(Some(dir)) => return self.fallback(head, &path, &dir),
            Ok(None) => {}
        }
        if self.on_disk(file).is_file() {
            return self.target_of(file, path_info);
        }
        let dir = path.trim_end_matches('/');
        let indexes = ["index.php", "index.html", "index.htm"].into_iter();
        let index = indexes
            .filter(|name| self.kind == SiteKind::Php || *name != "index.php")
            .map(|name| format!("{dir}/{name}"))
            .find(|index| self.on_disk(index).is_file());
        let page = format!("{path}.html");
        match index {
            _ if self.kind != SiteKind::Php && self.is_private(&path) => Target::NotFound,
            Some(_) if !path.ends_with('/') => Target::Directory,
            Some(index) => self.substitute(head, &index),
            None if self.kind != SiteKind::Php && self.on_disk(&page).is_file() => {
                self.substitute(head, &page)
            }
            None => self.fallback(head, &path, "/"),
        }
    }

    fn on_disk(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    fn is_private(&self, path: &str) -> bool {
        self.private.is_match(path).unwrap_or(true)
    }

    /// Splits a path after the first script that exists.
    fn split_script<'p>(&self, path: &'p str) -> (&'p str, &'p str) {
        let splits = path.match_indices(".php/");
        splits
            .map(|(index, _)| path.split_at(index + ".php".len()))
            .find(|(script, _)| self.kind == SiteKind::Php && self.on_disk(script).is_file())
            .unwrap_or((path, ""))
    }

    /// Applies the `.htaccess` files. Returns the directory of the one that passes the request to a script, if any.
    fn check(&self, head: &Parts, path: &str, file: &str) -> Result<Option<String>, Target> {
        let root = &self.root;
        match self.access_files.check(&Subject {
            head,
            root,
            path,
            file,
        }) {
            Verdict::Granted => Ok(None),
            Verdict::PassToScript(dir) => Ok(Some(dir)),
            Verdict::Unsupported(rule) => Err(Target::UnsupportedRule(rule)),
            Verdict::Denied => Err(Target::Forbidden),
        }
    }

    /// Answers a path that matches no file. The front controller in `dir` takes precedence over that of the root.
    fn fallback(&self, head: &Parts, path: &str, dir: &str) -> Target {
        let is_asset = path
            .rsplit('/')
            .next()
            .is_some_and(|name| name.contains('.'));
        let candidates = match self.kind {
            SiteKind::Php => vec![format!("{dir}index.php"), "/index.php".to_owned()],
            SiteKind::SinglePage if !is_asset => vec!["/index.html".to_owned()],
            _ => vec![],
        };
        let found = candidates.iter().find(|file| self.on_disk(file).is_file());
        found.map_or(Target::NotFound, |file| self.substitute(head, file))
    }

    /// Answers with another file than the requested one, if a request for that file would be granted.
    fn substitute(&self, head: &Parts, file: &str) -> Target {
        match self.check(head, file, file) {
            Err(refusal) => refusal,
            Ok(Some(_)) if !file.ends_with(".php") => Target::NotFound,
            Ok(_) => self.target_of(file, ""),
        }
    }

    fn target_of(&self, file: &str, path_info: &str) -> Target {
        let path = self.on_disk(file);
        if self.is_private(file) {
            Target::NotFound
        } else if !file.ends_with(".php") {
            match is_sqlite(&path) {
                true => Target::NotFound,
                false => Target::File(path),
            }
        } else if SCRIPTLESS_DIRS.iter().any(|dir| file.contains(dir)) {
            Target::Forbidden
        } else {
            Target::Script(Script {
                name: file.to_owned(),
                path_info: path_info.to_owned(),
            })
        }
    }
}

/// Decodes a path and merges repeated slashes. Returns `None` if it could leave the root, or cannot name a file.
fn decode(path: &str) -> Option<String> {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut merged = String::from("/");
    for part in decoded.split_inclusive('/').filter(|part| *part != "/") {
        if matches!(part.trim_end_matches('/'), "." | "..") || part.contains('\0') {
            return None;
        }
        merged.push_str(part);
    }
    (merged.len() <= PATH_MAX).then_some(merged)
}

/// Recognises a SQLite database by its content, because it can have any name.
fn is_sqlite(path: &Path) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut header));
    read.is_ok() && header == SQLITE_HEADER
}
