//! Knows what Node.js libraries read from the environment, and where they store uploads.

use std::sync::LazyLock;

use optimus_common::spec::database::Engine;
use regex::Regex;

use super::package::Package;
use crate::needs::{DatabaseNeed, KEY_LENGTH, Needs};
use crate::tree::SourceTree;

const STRAPI: &str = "@strapi/strapi";
/// Libraries, and the secret keys that they read without the application naming them.
const KEYS: [(&str, &str); 7] = [
    (
        STRAPI,
        "APP_KEYS ADMIN_JWT_SECRET API_TOKEN_SALT ENCRYPTION_KEY JWT_SECRET TRANSFER_TOKEN_SALT",
    ),
    ("@adonisjs/core", "APP_KEY"),
    ("@auth/sveltekit", "AUTH_SECRET"),
    ("better-auth", "BETTER_AUTH_SECRET"),
    // Version 5 still reads this name.
    ("next-auth", "NEXTAUTH_SECRET"),
    ("nuxt-auth-utils", "NUXT_SESSION_PASSWORD"),
    ("payload", "PAYLOAD_SECRET"),
];
const UPLOAD_LIBRARIES: [&str; 3] = ["multer", "formidable", "@nestjs/platform-express"];
/// Words in the paths of the files that may configure uploads, the most likely first.
const UPLOAD_WORDS: [&str; 8] = [
    "multer", "upload", "storage", "file", "route", "app.", "server.", "index.",
];
/// Limits of the search for that configuration.
const FILES_MAX: usize = 40;
const FILE_SIZE_MAX: usize = 64 << 10;

/// Matches the directory in `dest: 'uploads'`, and in a `destination` function's `cb(null, 'uploads')`.
static DESTINATION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(
        r#"\b(?:(?:dest|destination|uploadDir)\s*:|destination\b[^;]*?\(\s*null\s*,)\s*["'`](?:\./)?(\w[\w/-]*)["'`]\s*[,)}]"#,
    )
    .expect("a constant pattern")
});

fn root_package(tree: &SourceTree<'_>) -> Option<Package> {
    Package::read(tree).ok()?
}

/// Records what the application's libraries need, whether it is built from source or as an image.
pub(crate) fn add_needs(tree: &SourceTree<'_>, needs: &mut Needs) {
    let Some(package) = root_package(tree) else {
        return;
    };
    for (library, keys) in KEYS.iter().filter(|(library, _)| package.depends(library)) {
        for key in keys.split(' ') {
            needs.secret_key(key, KEY_LENGTH, format!("{library} reads it"));
        }
    }
    let drivers = [
        ("pg", "postgres", Engine::Postgres),
        ("mysql2", "mysql", Engine::Mariadb),
    ];
    let mut drivers = drivers.into_iter();
    if package.depends(STRAPI)
        && let Some((driver, client, engine)) = drivers.find(|(name, ..)| package.depends(name))
    {
        let env = [
            ("DATABASE_CLIENT", client),
            ("DATABASE_HOST", "<host>"),
            ("DATABASE_PORT", "<port>"),
            ("DATABASE_NAME", "<name>"),
            ("DATABASE_USERNAME", "<user>"),
            ("DATABASE_PASSWORD", "<password>"),
        ];
        let because = format!("package.json lists Strapi and {driver}");
        needs.database(DatabaseNeed::new(engine, &env, because));
    }
}

/// Returns the directories in which the application stores uploads.
pub(crate) fn upload_dirs(tree: &SourceTree<'_>) -> Vec<String> {
    let Some(package) = root_package(tree) else {
        return vec![];
    };
    if package.depends(STRAPI) {
        return vec!["public/uploads".into()];
    }
    if !UPLOAD_LIBRARIES.iter().any(|name| package.depends(name)) {
        return vec![];
    }
    let mut files = Vec::new();
    for dir in super::source_dirs(tree) {
        for name in tree.files(&dir) {
            let path = format!("{dir}/{name}").trim_start_matches('/').to_owned();
            let lower = path.to_lowercase();
            let is_code = matches!(name.rsplit('.').next(), Some("js" | "cjs" | "mjs" | "ts"));
            let rank = UPLOAD_WORDS.iter().position(|word| lower.contains(word));
            files.extend(rank.filter(|_| is_code).map(|rank| (rank, path)));
        }
    }
    files.sort();
    let mut dirs = Vec::new();
    for (_, path) in files.iter().take(FILES_MAX) {
        let text = tree.text_up_to(path, FILE_SIZE_MAX).unwrap_or_default();
        // Build tools have a `dest` too.
        let signs = ["multer", "diskStorage", "formidable", "FileInterceptor"];
        if signs.iter().any(|sign| text.contains(sign)) {
            let found = DESTINATION.captures_iter(&text);
            dirs.extend(found.map(|found| found[1].trim_end_matches('/').to_owned()));
        }
    }
    dirs.retain(|dir| !dir.split('/').any(|part| matches!(part, "tmp" | "temp")));
    dirs
}
