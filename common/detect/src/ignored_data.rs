//! Finds the directories that git ignores because the running application writes its data there.

use super::Detected;
use super::compose::COMPOSE_FILES;
use super::python::Settings;
use super::tree::SourceTree;

const UPLOAD_NAMES: [&str; 5] = [
    "uploads",
    "upload",
    "user_uploads",
    "attachments",
    "mediafiles",
];
/// Directories that often have a `.gitignore` of their own.
const PLACES: [&str; 6] = [
    "data",
    "var/data",
    "uploads",
    "public/uploads",
    "static/uploads",
    "media",
];
/// Parents of files that only development or tests write.
const TEMPORARY: [&str; 7] = ["tmp", "temp", "test", "tests", "spec", "docs", "docker"];

/// Returns such directories, relative to the source.
pub(super) fn dirs(tree: &SourceTree<'_>, found: &Detected) -> Vec<String> {
    let text = tree.text_up_to(".gitignore", 64 << 10).unwrap_or_default();
    let listed = text.lines().map(|line| {
        let line = line.trim().trim_start_matches('/');
        line.trim_end_matches(['*', '/'])
    });
    // An empty directory that the web server must not serve is also there for the application to write.
    let has_own_file = |dir: &&str| {
        let has = |name: &str| tree.has(&format!("{dir}/{name}"));
        let is_guarded = has(".htaccess") || has("web.config");
        has(".gitignore")
            || (is_guarded && tree.has_only_placeholders(dir) && tree.dirs(dir).is_empty())
    };
    let candidates = listed.chain(PLACES.into_iter().filter(has_own_file));
    // A framework's own setting is better evidence.
    let has_uploads = found.volumes.iter().any(|volume| !volume.holds_database());
    let is_django_media = || {
        Settings::read(tree).is_some_and(|settings| {
            settings.text().contains("MEDIA_ROOT") && !settings.has_remote_storage()
        })
    };
    // Django's settings name each directory that the application writes.
    let is_named_by_django = || {
        Settings::read(tree).is_none_or(|settings| {
            let text = settings.text();
            text.contains("\"data\"") || text.contains("'data'")
        })
    };
    // A build may generate `data`, and a Compose file may keep a development database there.
    let is_written_at_run_time = |dir: &str| {
        let is_php = tree.has("composer.json") || tree.has("index.php");
        let steps = &found.build.steps;
        let may_generate = found.build.dockerfile.is_some()
            || steps.iter().any(|step| step.name.ends_with("build"));
        let stack = tree.first(&COMPOSE_FILES).and_then(|file| tree.peek(file));
        (is_php || !may_generate) && !stack.is_some_and(|text| text.contains(&format!("./{dir}")))
    };
    let is_data = |dir: &&str| match dir.rsplit('/').next().unwrap_or_default() {
        _ if dir
            .split('/')
            .any(|part| TEMPORARY.contains(&part) || part.starts_with('.')) =>
        {
            false
        }
        "data" => PLACES.contains(dir) && is_written_at_run_time(dir) && is_named_by_django(),
        "media" => !has_uploads && is_django_media(),
        name => !has_uploads && UPLOAD_NAMES.contains(&name),
    };
    candidates.filter(is_data).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use crate::node::tests::detected;

    #[test]
    fn guarded_directory_is_kept_if_it_is_empty() {
        for (file, expected) in [("data/web.config", "data"), ("data/cities.csv", "")] {
            let found = crate::fixture::detected(&[
                (
                    "index.php",
                    "$db = new PDO('sqlite:' . STORE_DIR . 'a.sqlite');",
                ),
                ("data/.htaccess", "Require all denied"),
                (file, ""),
            ]);
            let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
            assert_eq!(paths.join(" "), expected, "{file}");
        }
    }

    #[test]
    fn ignored_directory_is_kept_if_the_application_writes_it() {
        let plain = r#"{"scripts": {"start": "a"}}"#;
        let built = r#"{"scripts": {"start": "a", "build": "b"}}"#;
        for (package, file, text, expected) in [
            (
                built,
                ".gitignore",
                "/public/uploads/*\n!uploads/a\ndist",
                "public/uploads",
            ),
            (
                built,
                ".gitignore",
                "tmp/uploads\n../uploads\nmedia\n/data/",
                "",
            ),
            (plain, ".gitignore", "/data/", "data"),
            (plain, "var/data/.gitignore", "*", "var/data"),
        ] {
            let found = detected(&[("package.json", package), (file, text)], true);
            let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
            assert_eq!(paths.join(" "), expected, "{text}");
        }
    }
}
