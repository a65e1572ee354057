//! Decides what answers a request: a file, a script or an error. Every path that is served passes through here.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use axum::http::Request;
use axum::http::request::Parts;
use fancy_regex::Regex;
use optimus_detect::private_files;

use super::htaccess::{AccessFiles, Subject, Verdict};
use super::scripts::{ReleasedScripts, TooManyFiles};

/// Maximum length of a path. No file has a longer one.
const PATH_MAX: usize = 4096;
/// Maximum number of times that a request is rewritten, as in Apache.
const REWRITES_MAX: usize = 10;
/// The directories of the files that visitors upload, whose scripts never run, even if the release has them.
const UPLOAD_DIRS: &str =
    "uploads upload uploaded user_uploads userfiles attachments avatars storage";
/// The directories of dependencies, whose scripts cannot be requested.
const DEPENDENCY_DIRS: &str = "vendor node_modules";
/// Further directories whose files are meant for visitors, whatever their type.
const PUBLIC_DIRS: &str = ".well-known assets static dist js download downloads files media";
/// The extensions of the files that pages use, and of documents.
const PAGE_TYPES: &str = "html htm xhtml css js mjs map wasm webmanifest xml xsl rss atom txt svg svgz png apng jpg jpeg \
    gif webp avif jxl bmp ico cur woff woff2 ttf otf eot mp3 mp4 m4a m4v mov webm ogg ogv opus wav flac m3u8 vtt glb gltf \
    pdf epub doc docx xls xlsx ppt pptx odt ods odp ics vcf";
/// The extensions of the data that static pages load. Beside a PHP application, such files are often its settings.
const DATA_TYPES: &str = "json geojson csv md";
const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";

/// The kind of site, which decides the response to a path that matches no file.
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
    /// Whether the root is also the project's directory, whose files were not all put there to be served.
    pub is_project_root: bool,
    kind: SiteKind,
    private: Regex,
    access_files: AccessFiles,
    scripts: ReleasedScripts,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    File(PathBuf),
    Script(Script),
    /// A directory whose path lacks the final slash.
    Directory,
    /// A status and a location.
    Redirect(u16, String),
    NotFound,
    Forbidden,
    /// Forbidden because the script did not come with the release.
    UnreleasedScript,
    /// Forbidden because of an `.htaccess` rule that cannot be evaluated, which the text describes.
    UnsupportedRule(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Script {
    /// The script's path below the root, with a leading slash.
    pub name: String,
    pub path_info: String,
    /// The query, which rewrite rules may have changed.
    pub query: String,
}

impl Site {
    pub fn new(root: PathBuf, kind: SiteKind) -> Site {
        let pattern = private_files::pattern(kind == SiteKind::Php);
        Site {
            root,
            is_project_root: false,
            kind,
            private: Regex::new(&pattern).expect("the built-in pattern is valid"),
            access_files: AccessFiles::default(),
            scripts: ReleasedScripts::default(),
        }
    }

    /// Lets the scripts run that the site has now, except those in `volumes`.
    pub fn record_scripts(&mut self, volumes: &[PathBuf]) -> Result<(), TooManyFiles> {
        let is_skipped = |dir: &str| {
            is_scriptless(dir) || (dir.contains("/.") && !dir.starts_with("/.well-known/"))
        };
        self.scripts = ReleasedScripts::find(&self.root, volumes, is_skipped)?;
        Ok(())
    }

    /// Finds the target of a request. It reads the file system, so it blocks.
    pub fn locate(&self, head: &Parts) -> Target {
        let mut encoded = head.uri.path().to_owned();
        let mut query = head.uri.query().unwrap_or_default().to_owned();
        let mut may_rewrite = true;
        for rewrites in 0..=REWRITES_MAX {
            let Some(path) = decode(&encoded) else {
                return Target::NotFound;
            };
            let subject = Subject {
                head,
                root: &self.root,
                path: &path,
                file: self.script_of(&path),
                query: &query,
                is_rewritten: rewrites > 0,
            };
            match self.access_files.check(&subject) {
                Verdict::Denied => return Target::Forbidden,
                Verdict::Unsupported(rule) => return Target::UnsupportedRule(rule),
                Verdict::Redirect(status, location) if may_rewrite => {
                    return Target::Redirect(status, location);
                }
                Verdict::Rewrite {
                    path: next,
                    query: next_query,
                    is_final,
                } if may_rewrite => {
                    may_rewrite = !is_final && decode(&next).as_ref() != Some(&path);
                    encoded = next;
                    query = next_query;
                }
                _ => return self.find(&subject),
            }
        }
        Target::UnsupportedRule("the rewrite rules of .htaccess form a loop".to_owned())
    }

    /// Describes an `.htaccess` rule that would deny visitors whom it is meant to admit.
    pub fn find_unsupported_rule(&self) -> Option<String> {
        if let Target::UnsupportedRule(rule) = self.locate(&Request::new(()).into_parts().0) {
            return Some(rule);
        }
        // A file that an application has written must not keep it from restarting.
        let is_skipped = |dir: &str| dir.contains("/.") || is_scriptless(dir);
        self.access_files.find_unsupported(&self.root, is_skipped)
    }

    /// Finds the target of a request that is granted.
    fn find(&self, subject: &Subject<'_>) -> Target {
        let path = subject.path;
        if self.on_disk(subject.file).is_file() {
            return self.target_of(subject);
        }
        let is_php = self.kind == SiteKind::Php;
        let dir = path.trim_end_matches('/');
        let indexes = ["index.php", "index.html", "index.htm"].into_iter();
        let index = indexes
            .filter(|name| is_php || *name != "index.php")
            .map(|name| format!("{dir}/{name}"))
            .find(|index| self.on_disk(index).is_file());
        let page = format!("{path}.html");
        let is_asset = path
            .rsplit('/')
            .next()
            .is_some_and(|name| name.contains('.'));
        let file = match index {
            _ if !is_php && self.is_private(path) => return Target::NotFound,
            Some(_) if !path.ends_with('/') && !subject.is_rewritten => return Target::Directory,
            Some(index) => index,
            None if is_php => "/index.php".to_owned(),
            None if self.on_disk(&page).is_file() => page,
            None if self.kind == SiteKind::SinglePage && !is_asset => "/index.html".to_owned(),
            None => return Target::NotFound,
        };
        let substitute = Subject {
            path: &file,
            file: &file,
            is_rewritten: true,
            ..*subject
        };
        match self.access_files.check(&substitute) {
            _ if !self.on_disk(&file).is_file() => Target::NotFound,
            Verdict::Denied => Target::Forbidden,
            Verdict::Unsupported(rule) => Target::UnsupportedRule(rule),
            Verdict::Rewrite { path, .. } if path != file && !file.ends_with(".php") => {
                Target::NotFound
            }
            _ => self.target_of(&substitute),
        }
    }

    fn on_disk(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    fn is_private(&self, path: &str) -> bool {
        self.private.is_match(path).unwrap_or(true)
    }

    /// Returns the start of a path up to the first script that exists, or else the whole path.
    fn script_of<'p>(&self, path: &'p str) -> &'p str {
        let ends = path.match_indices(".php/");
        ends.map(|(index, _)| &path[..index + ".php".len()])
            .find(|script| self.kind == SiteKind::Php && self.on_disk(script).is_file())
            .unwrap_or(path)
    }

    fn target_of(&self, subject: &Subject<'_>) -> Target {
        let file = subject.file;
        let path = self.on_disk(file);
        if self.is_private(file) {
            Target::NotFound
        } else if !file.ends_with(".php") {
            match self.is_for_visitors(file) && !is_sqlite(&path) {
                true => Target::File(path),
                false => Target::NotFound,
            }
        } else if is_scriptless(file) {
            Target::Forbidden
        } else if !self.scripts.may_run(file, &path) {
            Target::UnreleasedScript
        } else {
            Target::Script(Script {
                name: file.to_owned(),
                path_info: subject.path[file.len()..].to_owned(),
                query: subject.query.to_owned(),
            })
        }
    }

    /// No list of private files is complete, so a project's own directory serves only what is known to be public.
    fn is_for_visitors(&self, file: &str) -> bool {
        let extension = file.rsplit('.').next().unwrap_or_default();
        !self.is_project_root
            || lists(PAGE_TYPES, extension)
            || (self.kind != SiteKind::Php && lists(DATA_TYPES, extension))
            || file.ends_with("/manifest.json")
            || is_below(file, PUBLIC_DIRS)
            || is_below(file, UPLOAD_DIRS)
    }
}

fn lists(names: &str, name: &str) -> bool {
    names
        .split(' ')
        .any(|known| known.eq_ignore_ascii_case(name))
}

fn is_below(path: &str, dirs: &str) -> bool {
    path.rsplit('/').skip(1).any(|dir| lists(dirs, dir))
}

fn is_scriptless(path: &str) -> bool {
    is_below(path, UPLOAD_DIRS) || is_below(path, DEPENDENCY_DIRS)
}

/// Decodes a path and merges repeated slashes. Returns `None` if it could leave the root, or cannot name a file.
pub(super) fn decode(path: &str) -> Option<String> {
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
pub(super) fn is_sqlite(path: &Path) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut header));
    read.is_ok() && header == SQLITE_HEADER
}
