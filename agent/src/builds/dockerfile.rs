//! Finds the images that a Dockerfile refers to, which the build engine must have beforehand. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::{Captures, Regex};

use crate::driver::container::repository_and_tag;

/// An image that a Dockerfile refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseImage {
    /// Reference by which the node's engine knows the image.
    pub image: String,
    /// Reference used in the Dockerfile that is built.
    pub name: String,
}

/// `$NAME`, `${NAME}`, `${NAME:-otherwise}` and `${NAME:+instead}`.
static VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\$(?:(\w+)|\{(\w+)(?::([-+])([^{}]*))?\})").expect("the built-in regex is valid"));

/// Returns the images of `FROM` and `COPY --from`, and the Dockerfile text to build. Unrecognized lines are left for
/// the engine to report.
///
/// An image that is loaded rather than pulled cannot be found by digest, so digest references are rewritten to tags.
pub fn bases(text: &str) -> (Vec<BaseImage>, String) {
    let (mut parser, mut built, mut continues) = (DockerfileParser::default(), String::with_capacity(text.len()), false);
    for line in text.split_inclusive('\n') {
        let trimmed = line.trim();
        // Blank lines and comments do not end a continued instruction.
        let is_blank_or_comment = trimmed.is_empty() || trimmed.starts_with('#');
        let base = if is_blank_or_comment || continues { None } else { parser.instruction(trimmed) };
        match base {
            Some((word, base)) if base.image != base.name => built += &line.replacen(&word, &base.name, 1),
            _ => built += line,
        }
        continues = if is_blank_or_comment { continues } else { trimmed.ends_with('\\') };
    }
    (parser.bases, built)
}

#[derive(Default)]
struct DockerfileParser {
    /// `ARG` values from before the first stage, which may appear in image references.
    args: BTreeMap<String, String>,
    stages: BTreeSet<String>,
    seen_from: bool,
    bases: Vec<BaseImage>,
}

impl DockerfileParser {
    /// Returns the word of an instruction that refers to an image, and that image.
    fn instruction(&mut self, line: &str) -> Option<(String, BaseImage)> {
        let (instruction, rest) = line.split_once(char::is_whitespace)?;
        let mut words = rest.split_whitespace();
        match instruction.to_ascii_uppercase().as_str() {
            "ARG" if !self.seen_from => {
                for (name, value) in shell_words::split(rest).ok()?.iter().filter_map(|word| word.split_once('=')) {
                    self.args.insert(name.to_owned(), self.expand_args(value));
                }
                None
            }
            "FROM" => {
                self.seen_from = true;
                let mut words = words.skip_while(|word| word.starts_with("--"));
                let word = words.next()?;
                let base = self.base(self.expand_args(word));
                // Add the stage last, because it may have the same name as its base image.
                self.stages.extend(words.nth(1).map(str::to_lowercase));
                Some((word.to_owned(), base?))
            }
            "COPY" => {
                let word = words.find_map(|word| word.strip_prefix("--from="))?;
                let is_number = word.chars().all(|c| c.is_ascii_digit());
                let base = if is_number { None } else { self.base(word.to_owned()) };
                Some((word.to_owned(), base?))
            }
            _ => None,
        }
    }

    fn expand_args(&self, text: &str) -> String {
        let value = |found: &Captures<'_>| {
            let part = |n: usize| found.get(n).map_or("", |part| part.as_str());
            let value = self.args.get(part(1)).or_else(|| self.args.get(part(2))).map_or("", String::as_str);
            match (part(3), value.is_empty()) {
                ("-", true) | ("+", false) => part(4).to_owned(),
                ("+", true) => String::new(),
                _ => value.to_owned(),
            }
        };
        VARIABLE.replace_all(text, value).into_owned()
    }

    /// Records an image reference. Returns `None` for an earlier stage, `scratch` or an invalid name.
    fn base(&mut self, image: String) -> Option<BaseImage> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
        let is_name = image.chars().all(is_plain) && image.ends_with(|c: char| c.is_ascii_alphanumeric());
        if !is_name || image == "scratch" || self.stages.contains(&image.to_lowercase()) {
            return None;
        }
        let name = match image.split_once('@') {
            Some((repository, digest)) => format!("{}:{}", repository_and_tag(repository).0, digest.replace(':', "-")),
            None => image.clone(),
        };
        let base = BaseImage { image, name };
        if !self.bases.contains(&base) {
            self.bases.push(base.clone());
        }
        Some(base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_images_are_found() {
        let text = r#"# syntax=docker/dockerfile:1
ARG NODE=20 OS="bookworm"
ARG IMAGE=r.example:5000/node:${NODE}-$OS
FROM --platform=linux/amd64 ${IMAGE} AS Build
ARG NODE=99
RUN psql -c "select 1 \
  # whatever
  from users"
from build
FROM scratch as nothing
COPY --chown=1:1 --from=build /a /a
COPY --from=0 /a /a
COPY --from=busybox:1 /a /a
COPY a b
FROM ${UNSET:-alpine}${NODE:+:3}
FROM busybox:1
FROM "quoted"
FROM node:$UNSET
FROM"#;
        let (bases, built) = bases(text);
        let images: Vec<&str> = bases.iter().map(|base| base.image.as_str()).collect();
        assert_eq!(images, ["r.example:5000/node:20-bookworm", "busybox:1", "alpine:3"]);
        assert!(bases.iter().all(|base| base.name == base.image));
        assert_eq!(built, text);
    }

    #[test]
    fn an_image_named_by_its_digest_gets_a_tag() {
        let (bases, built) = bases("ARG A=x/a:1@sha256:0f\nFROM $A AS a\nCOPY --from=b@sha256:1e /x /x\nCOPY --from=a . .\n");
        let found: Vec<(&str, &str)> = bases.iter().map(|base| (base.image.as_str(), base.name.as_str())).collect();
        assert_eq!(found, [("x/a:1@sha256:0f", "x/a:sha256-0f"), ("b@sha256:1e", "b:sha256-1e")]);
        assert_eq!(built, "ARG A=x/a:1@sha256:0f\nFROM x/a:sha256-0f AS a\nCOPY --from=b:sha256-1e /x /x\nCOPY --from=a . .\n");
    }
}
