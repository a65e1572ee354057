//! Recognises languages that Optimus cannot build, so that they are named instead of being misread.

use super::tree::SourceTree;
use super::{DetectError, Draft};

const MANIFESTS: [(&str, &str); 21] = [
    ("mix.exs", "Elixir"),
    ("gleam.toml", "Gleam"),
    ("rebar.config", "Erlang"),
    ("project.clj", "Clojure"),
    ("deps.edn", "Clojure"),
    ("build.clj", "Clojure"),
    ("build.sbt", "Scala"),
    ("Package.swift", "Swift"),
    ("pubspec.yaml", "Dart"),
    ("shard.yml", "Crystal"),
    ("stack.yaml", "Haskell"),
    ("cabal.project", "Haskell"),
    ("dune-project", "OCaml"),
    ("build.zig", "Zig"),
    ("CMakeLists.txt", "C or C++"),
    ("meson.build", "C or C++"),
    ("cpanfile", "Perl"),
    ("Project.toml", "Julia"),
    ("renv.lock", "R"),
    ("dub.json", "D"),
    ("haunt.scm", "Scheme"),
];
const EXTENSIONS: [(&str, &str); 12] = [
    ("cabal", "Haskell"),
    ("nimble", "Nim"),
    ("cbl", "COBOL"),
    ("cob", "COBOL"),
    ("scm", "Scheme"),
    ("c", "C"),
    ("cc", "C++"),
    ("cpp", "C++"),
    ("exs", "Elixir"),
    ("lua", "Lua"),
    ("pl", "Perl"),
    ("R", "R"),
];
const HINT: &str =
    "add a Dockerfile, or an optimus.toml with `build = [\"COMMAND\"]` and `run = \"COMMAND\"`";

/// A language that Optimus cannot build, and the file that indicates it.
pub(super) struct Unsupported {
    language: &'static str,
    file: String,
}

impl Unsupported {
    pub fn error(&self) -> DetectError {
        DetectError::new(
            format!(
                "detected {} ({}), which Optimus cannot build automatically",
                self.language, self.file
            ),
            HINT,
        )
    }
}

pub(super) fn find(tree: &SourceTree<'_>) -> Option<Unsupported> {
    MANIFESTS
        .iter()
        .find(|(file, _)| tree.has(file))
        .map(|(file, language)| Unsupported {
            language,
            file: (*file).to_owned(),
        })
}

/// Looks for source files. They are weaker evidence than a manifest, so they count only if nothing else was detected.
pub(super) fn find_by_extension(tree: &SourceTree<'_>) -> Option<Unsupported> {
    tree.files("")
        .into_iter()
        .chain(
            tree.files("src")
                .into_iter()
                .map(|name| format!("src/{name}")),
        )
        .find_map(|file| {
            let extension = file.rsplit_once('.')?.1;
            let (_, language) = EXTENSIONS.iter().find(|(known, _)| *known == extension)?;
            Some(Unsupported { language, file })
        })
}

/// Rejects a plan that would serve only the pages of such a project, and warns about any other plan that leaves it unbuilt.
pub(super) fn check(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(other) = find(tree) else {
        return Ok(());
    };
    let commands = draft.commands();
    let serves_pages = commands
        .iter()
        .all(|command| super::site::is_static_server(command));
    let is_misread = match draft.build.language.as_deref() {
        Some("static") => serves_pages && !tree.has("Staticfile"),
        // A bundler with its own index.html builds a site, even from a language that compiles to JavaScript.
        Some("node") => commands.is_empty() || (serves_pages && !tree.has("index.html")),
        Some("shell") | None => false,
        Some(_) => return Ok(()),
    };
    if is_misread {
        let mut error = other.error();
        let language = draft.build.language.as_deref().unwrap_or_default();
        error.hint =
            format!("{HINT}; to deploy only the pages, run `optimus init --language {language}`");
        return Err(error);
    }
    draft.notes.push(format!(
        "{} indicates {}, which is not built: {HINT}",
        other.file, other.language
    ));
    Ok(())
}
