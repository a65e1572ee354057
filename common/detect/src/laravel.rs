//! Reads a Laravel application's configuration, and finds the directories of its uploads.

use regex::Regex;

use super::paths::normalize;
use super::php;
use super::tree::{MANIFEST_MAX, SourceTree};

/// Matches the root of a disk, as in `'root' => public_path(env('IMAGES', 'images'))`.
const DISK_ROOT: &str = r#"['"]root['"]\s*=>(?:[^=]|=[^>])*?\b(public|storage)_path\(\s*(?:env\(['"]\w+['"],\s*)?['"]([\w./-]+)['"]"#;
/// Applications write here through a disk whose root is all of `public`, or without a disk.
const UPLOAD_DIRS: [&str; 3] = ["public/uploads", "public/upload", "storage/uploads"];
/// The framework's own files, which need not outlive a replica.
const TEMPORARY_DIRS: [&str; 2] = ["storage/framework", "storage/logs"];

/// Returns the path of a configuration file, such as `database.php`. An application may move the directory.
pub(super) fn config_file(tree: &SourceTree<'_>, name: &str) -> String {
    let paths = ["config", "app/Config", "app/config"].map(|dir| format!("{dir}/{name}"));
    let found = paths.into_iter().find(|path| tree.has(path));
    found.unwrap_or_else(|| format!("config/{name}"))
}

/// Returns the committed upload directories and the roots of the local disks, unless a volume would hide source files.
pub(super) fn upload_dirs(tree: &SourceTree<'_>) -> Vec<String> {
    if !php::is_laravel(tree) {
        return Vec::new();
    }
    let text = tree.text_up_to(&config_file(tree, "filesystems.php"), MANIFEST_MAX);
    let text = text.unwrap_or_default();
    let is_code = |line: &&str| !line.trim_start().starts_with(['/', '#', '*', '|']);
    let code = Vec::from_iter(text.lines().filter(is_code)).join("\n");
    let root = Regex::new(DISK_ROOT).expect("the built-in regex is valid");
    let committed = UPLOAD_DIRS.into_iter().filter(|dir| tree.has_dir(dir));
    let mut dirs = Vec::from_iter(committed.map(str::to_owned));
    for found in root.captures_iter(&code) {
        let path = found[2].trim_matches('/');
        dirs.extend(normalize(&format!("{}/{path}", &found[1])));
    }
    dirs.retain(|dir| {
        let path = std::path::Path::new(dir);
        let is_temporary = TEMPORARY_DIRS.iter().any(|parent| path.starts_with(parent));
        dir.contains('/') && !is_temporary && tree.has_only_placeholders(dir)
    });
    dirs
}

#[cfg(test)]
mod tests {
    use crate::fixture::{database_env, detected};

    const COMPOSER: (&str, &str) = ("composer.json", "{}");
    const ARTISAN: (&str, &str) = ("artisan", "define('LARAVEL_START', 1);");

    #[test]
    fn local_disks_and_upload_directories_are_kept() {
        let disks = "'root' => public_path(),\n'root' => storage_path('app/public'),\n\
            'root' => storage_path('invoices/'),\n// 'root' => storage_path('old'),\n\
            'root' => env('DISK') === 'local'\n ? public_path(env('COVERS', 'covers')) : '',\n\
            'root' => public_path('icons'),\n'root' => storage_path('logs'),\n\
            'root' => env('ROOT'),\n'links' => [public_path('storage') => 1],";
        for file in ["config/filesystems.php", "app/Config/filesystems.php"] {
            let found = detected(&[
                COMPOSER,
                ARTISAN,
                (file, disks),
                ("public/icons/logo.png", ""),
                ("public/uploads/.htaccess", ""),
            ]);
            let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
            assert_eq!(
                paths.join(" "),
                "storage/app public/uploads storage/invoices public/covers"
            );
        }
    }

    #[test]
    fn connection_is_read_from_a_moved_configuration() {
        let config = "'default' => env('DB_CONNECTION', 'mysql'),";
        let found = detected(&[COMPOSER, ARTISAN, ("app/Config/database.php", config)]);
        assert!(database_env(&found).starts_with("mariadb DB_CONNECTION=mysql"));
    }
}
