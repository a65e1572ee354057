//! Finds the environment variables that an application's source reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::LazyLock;

use regex::Regex;

use super::python::Settings;
use super::tree::SourceTree;

/// Limits of the search: the directories that are listed, and the number and size of the files that are read.
const DIRS_MAX: usize = 150;
const FILES_MAX: usize = 200;
const FILE_BYTES_MAX: usize = 256 << 10;
const EXTENSIONS: &str = "js mjs cjs ts mts py go rs rb php java kt cs";
const SKIPPED_DIRS: &str = "test tests __tests__ spec e2e cypress examples example docs scripts tools public static assets \
    migrations fixtures locale locales components templates views";
/// Files and directories with one of these words in their name are read first.
const LIKELY_WORDS: &str = "setting config env db database knexfile prisma redis cache queue auth session app main index server";

/// A call, an index or a field that takes a variable's name.
static READ: LazyLock<Regex> = LazyLock::new(|| {
    let name = "([A-Z][A-Z0-9_]+)";
    let forms = [
        // os.environ["A"], getenv("A"), env.str("A"), ENV.fetch("A"), env::var("A")
        format!(r#"(?:[Ee]nv|ENV)[[:word:].:!]*[\[(][[:space:]]*["'`]{name}["'`]"#),
        // python-decouple and NestJS. Flask's `app.config` does not read the environment.
        format!(
            r#"(?:[ =(]config|[Cc]onfigService\.get[[:word:]<>]*)\([[:space:]]*["']{name}["']"#
        ),
        format!(r"env\.{name}"),
        // An argument such as that of dj-database-url, or the tag of a Go struct.
        format!(r#"env(?:config)?[=:]["']{name}["',]"#),
        // The schema of the environment, for Zod or Joi.
        format!(r"{name}: (?:z|Joi)\."),
    ];
    pattern(&forms.join("|"))
});
/// Names that are taken from `process.env`, or imported from one of SvelteKit's modules for the environment.
static DESTRUCTURED: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"\{([^{}]*)\}[[:space:]]*(?:= *process\.env[^.\[]|from ["']\$(?:app/)?env/)"#)
});
static CONNECTION_STRING: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"GetConnectionString\("([[:word:]]+)"\)"#));
/// Calls that read `DATABASE_URL` without naming it.
const READ_DATABASE_URL: [&str; 7] = [
    "dj_database_url.config(",
    "django_heroku.settings(",
    "django_on_heroku.settings(",
    "env.db()",
    "env.db(default",
    "env.db_url()",
    "env.db_url(default",
];

/// The variables that the source reads, each with the first file that does.
#[derive(Debug, Default)]
pub(super) struct Variables(BTreeMap<String, Reader>);

#[derive(Debug)]
pub(super) struct Reader {
    pub path: String,
    pub mentions_sqlite: bool,
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}

impl Variables {
    pub fn find(tree: &SourceTree<'_>) -> Self {
        let mut found = BTreeMap::new();
        for path in sources(tree) {
            let Some(text) = tree.text_up_to(&path, FILE_BYTES_MAX) else {
                continue;
            };
            let code = without_comments(&text);
            let names = names_in(&code);
            let mentions_sqlite = !names.is_empty() && code.to_ascii_lowercase().contains("sqlite");
            for name in names {
                found.entry(name).or_insert_with(|| Reader {
                    path: path.clone(),
                    mentions_sqlite,
                });
            }
        }
        Variables(found)
    }

    pub fn reader(&self, name: &str) -> Option<&Reader> {
        self.0.get(name)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the evidence that the source reads a variable.
    pub fn evidence(&self, name: &str) -> Option<String> {
        Some(format!("{} reads {name}", self.reader(name)?.path))
    }
}

fn without_comments(text: &str) -> String {
    let is_code = |line: &&str| {
        let starts = ["//", "#", "* ", "/*"];
        !starts.iter().any(|start| line.starts_with(start))
    };
    let lines = text.lines().map(str::trim_start).filter(is_code);
    lines.flat_map(|line| [" ", line, "\n"]).collect()
}

fn names_in(code: &str) -> Vec<String> {
    let mut names = Vec::new();
    for found in READ.captures_iter(code) {
        let name = found.iter().skip(1).flatten().next();
        names.extend(name.map(|name| name.as_str().to_owned()));
    }
    for found in DESTRUCTURED.captures_iter(code) {
        let fields = (found[1].split(',')).filter_map(|field| field.split([':', '=']).next());
        names.extend(fields.map(|name| name.trim().to_owned()));
    }
    for found in CONNECTION_STRING.captures_iter(code) {
        names.push(format!("ConnectionStrings__{}", &found[1]));
    }
    if READ_DATABASE_URL.iter().any(|call| code.contains(call)) {
        names.push("DATABASE_URL".to_owned());
    }
    names
}

/// Returns the source files of the application, those that are likely to hold its settings first.
fn sources(tree: &SourceTree<'_>) -> Vec<String> {
    let has = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let is_likely = |name: &str| {
        let name = name.to_ascii_lowercase();
        LIKELY_WORDS.split(' ').any(|word| name.contains(word))
    };
    let is_code = |name: &String| {
        let mut words = name.split(['.', '_', '-']);
        has(EXTENSIONS, words.next_back().unwrap_or_default())
            && !words.any(|word| has("test tests testing conftest spec min", word))
    };
    let mut dirs = VecDeque::from([String::new()]);
    let mut files = Vec::new();
    for _ in 0..DIRS_MAX {
        let Some(dir) = dirs.pop_front() else { break };
        let inside = |name: &str| match dir.as_str() {
            "" => name.to_owned(),
            dir => format!("{dir}/{name}"),
        };
        let is_settings_dir = dir.ends_with("settings") || dir.ends_with("config");
        for name in tree.files(&dir).into_iter().filter(is_code) {
            files.push((is_settings_dir || is_likely(&name), inside(&name)));
        }
        for name in tree.dirs(&dir) {
            if has("settings config", &name) {
                dirs.push_front(inside(&name));
            } else if !has(SKIPPED_DIRS, &name) {
                dirs.push_back(inside(&name));
            }
        }
    }
    // What only another environment's settings read would connect a database that the application ignores.
    let django = Settings::read(tree);
    let has_image = tree.has("Dockerfile");
    files.retain(|(_, path)| {
        (has_image || !path.ends_with("/docker.py"))
            && !(django.as_ref()).is_some_and(|django| django.is_unused_variant(tree, path))
    });
    files.sort_by_key(|(is_likely, _)| !is_likely);
    let first = files.into_iter().take(FILES_MAX);
    first.map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_of_the_environment_count() {
        for (code, expected) in [
            (r#"url = os.environ.get("A_URL", "x")"#, "A_URL"),
            ("url = os.getenv(\n    'A_URL')", "A_URL"),
            ("KEY = config('A_KEY')", "A_KEY"),
            ("connect(process.env.A_URL, process.env['B1'])", "A_URL B1"),
            ("const { A_URL, B1 = 2 } = process.env;", "A_URL B1"),
            (r#"ENV.fetch("A_URL") { std::env::var("B1") }"#, "A_URL B1"),
            (r#"URL string `env:"A_URL,required"`"#, "A_URL"),
            ("D = {'default': dj_database_url.config()}", "DATABASE_URL"),
            (r#"DATABASE_URL = "sqlite:///shop.db""#, ""),
            (r#"app.config["SECRET_KEY"] = app.config.get("B1")"#, ""),
            ("  # os.environ['A_URL']\n// process.env.B1", ""),
        ] {
            let names = names_in(&without_comments(code));
            assert_eq!(names.join(" "), expected, "{code}");
        }
    }
}
