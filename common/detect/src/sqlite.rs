//! Finds the SQLite file of an application whose framework has no setting for it.

use std::collections::VecDeque;
use std::sync::LazyLock;

use regex::Regex;

use super::databases;
use super::paths::{normalize, parent};
use super::prisma::Schema;
use super::tree::SourceTree;

/// Limits of the search: the directories that are listed, and the files that are read.
const DIRS_MAX: usize = 60;
const FILES_MAX: usize = 60;
const CODE_EXTENSIONS: &str = "js mjs cjs ts mts py go rs rb php java kt cs properties";
/// Files with one of these words in their path are read first.
const LIKELY_WORDS: &str =
    "db database sqlite knexfile drizzle config settings app main index server";
const SKIPPED_DIRS: &str =
    "test tests __tests__ spec e2e examples docs scripts public static assets migrations";
const ENV_FILES: [&str; 3] = [".env", ".env.example", ".env.sample"];

/// A string that is the path or the URL of a database.
static FILE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r#"["'`=](?:file:|jdbc:sqlite:|sqlite(?:\+\w+)?:(?:///)?|Data Source=)?((?:[\w.-]+/)*[\w-]+\.(?:db3?|sqlite3?))(?:["'`?;]|$)"#,
    )
});
/// The strings that are joined to a following file name, as in `join(root, "data", `.
static PARENTS: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?:join|Join|resolve)\(([^"']*)((?:["'][\w./-]+["'],\s*)*)$"#));

/// An application's use of SQLite.
pub(super) struct Sqlite {
    /// The evidence, such as `package.json lists sqlite3`.
    pub because: String,
    /// The path in the application, if the source shows it.
    pub file: Option<String>,
    /// Whether no setting can select a database server instead.
    pub is_only_database: bool,
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}

pub(super) fn find(tree: &SourceTree<'_>, language: Option<&str>) -> Option<Sqlite> {
    if let Some(schema) = Schema::read(tree) {
        return schema.is_sqlite().then(|| Sqlite {
            because: format!("{} uses SQLite", schema.path),
            file: schema.sqlite_file(tree, language == Some("docker")),
            is_only_database: true,
        });
    }
    let driver = databases::sqlite_driver(tree);
    // These languages have a driver built in.
    if driver.is_none()
        && !matches!(
            language,
            None | Some("python" | "node" | "bun" | "deno" | "php")
        )
    {
        return None;
    }
    let named = sources(tree).into_iter().find_map(|path| {
        let text = tree.peek(&path)?;
        let is_evident = driver.is_some() || text.contains("sqlite");
        let file = named_file(&path, &text).filter(|_| is_evident)?;
        let is_url = text.contains("sqlite:///") && !text.contains("os.path.join");
        let is_in_instance = is_url && databases::lists(tree, "flask-sqlalchemy");
        let file = if is_in_instance {
            format!("instance/{file}")
        } else {
            file
        };
        Some((path, file))
    });
    let because = driver.or_else(|| Some(format!("{} uses SQLite", named.as_ref()?.0)))?;
    Some(Sqlite {
        because,
        file: named.map(|(_, file)| file).or_else(|| env_file(tree)),
        is_only_database: false,
    })
}

fn env_file(tree: &SourceTree<'_>) -> Option<String> {
    ENV_FILES.iter().find_map(|file| {
        let text = tree.peek(file)?;
        // `DATABASE_URL` is what a library reads, whatever other variables name the file.
        let url = text.lines().find(|line| line.starts_with("DATABASE_URL"));
        named_file("", url.unwrap_or(&text))
    })
}

/// Returns the source files that may name the database, the most likely first.
fn sources(tree: &SourceTree<'_>) -> Vec<String> {
    let has = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let mut dirs = VecDeque::from([String::new()]);
    let mut files = Vec::new();
    for _ in 0..DIRS_MAX {
        let Some(dir) = dirs.pop_front() else { break };
        let inside = |name: String| {
            if dir.is_empty() {
                name
            } else {
                format!("{dir}/{name}")
            }
        };
        let is_code = |name: &String| {
            let extension = name.rsplit('.').next().unwrap_or_default();
            has(CODE_EXTENSIONS, extension) && !name.contains("test") && !name.contains(".spec.")
        };
        files.extend(tree.files(&dir).into_iter().filter(is_code).map(inside));
        let inner = tree.dirs(&dir).into_iter();
        dirs.extend(inner.filter(|name| !has(SKIPPED_DIRS, name)).map(inside));
    }
    files.sort_by_key(|path| {
        let stem = path
            .rsplit('/')
            .next()
            .and_then(|name| name.split('.').next());
        let rank = LIKELY_WORDS.split(' ').position(|word| stem == Some(word));
        rank.unwrap_or(usize::MAX)
    });
    files.truncate(FILES_MAX);
    files
}

/// Returns the first database inside the application that the text of the file `source` names.
fn named_file(source: &str, text: &str) -> Option<String> {
    let is_code = |line: &&str| {
        let starts = ["//", "#", "*", "import ", "from "];
        !starts.iter().any(|start| line.starts_with(start))
    };
    text.lines()
        .map(str::trim)
        .filter(is_code)
        .find_map(|line| {
            let found = FILE.captures(line)?;
            let before = &line[..found.get(0)?.start()];
            // Without quotes, only a line of a settings file has a path. In code, `a=self.db` is an attribute.
            let is_bare =
                found[0].starts_with('=') && !source.is_empty() && !source.ends_with(".properties");
            // In PHP, `DATA_DIR . 'a.db'` is a file in a directory that this line does not show.
            let is_appended = source.ends_with(".php") && before.trim_end().ends_with('.');
            if is_bare || is_appended || before.ends_with("require(") {
                return None;
            }
            let Some(joined) = PARENTS.captures(before) else {
                return normalize(&found[1]);
            };
            let variable = joined[1].to_ascii_lowercase();
            let base = if ["dirname", "__file__", "import.meta"]
                .iter()
                .any(|word| variable.contains(word))
            {
                parent(source)
            } else if variable.contains("data") {
                "data"
            } else {
                ""
            };
            let parents = joined[2].replace(['"', '\'', ' '], "").replace(',', "/");
            if parents.starts_with('/') {
                return None;
            }
            normalize(&format!("{base}/{parents}{}", &found[1]))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn php_name_that_is_appended_to_a_directory_is_not_a_path() {
        assert_eq!(
            named_file("db.php", "open(STORE_DIR . SLASH . 'a.db');"),
            None
        );
        assert_eq!(
            named_file("db.php", "open('a.db');").as_deref(),
            Some("a.db")
        );
    }

    #[test]
    fn file_is_found_in_the_usual_spellings() {
        for (line, expected) in [
            ("const db = new Database('shop.db')", Some("shop.db")),
            (
                "open(process.env.DB || \"./var/a.sqlite3\")",
                Some("var/a.sqlite3"),
            ),
            (
                "open(path.join(__dirname, '..', 'store', 'a.db'))",
                Some("store/a.db"),
            ),
            ("open(path.join(__dirname, 'a.db'))", Some("src/a.db")),
            (
                "file = path.join(Database.dataDir, \"kuma.db\")",
                Some("data/kuma.db"),
            ),
            ("create_engine('sqlite:///./a.db')", Some("a.db")),
            (
                "sql.Open(\"sqlite\", \"file:a.db?cache=shared\")",
                Some("a.db"),
            ),
            ("open('/var/lib/a.db')", None),
            ("create_engine('sqlite:////var/lib/a.db')", None),
            ("open('../a.db')", None),
            ("const db = require('./app.db')", None),
            ("connect(db=self.db", None),
            ("// open('old.db')", None),
        ] {
            assert_eq!(named_file("src/db.js", line).as_deref(), expected, "{line}");
        }
    }
}
