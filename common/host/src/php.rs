//! Finds the FastCGI server that belongs to a PHP installation.

use std::path::{Path, PathBuf};

/// The arguments that make `php` print the real path of its program, even behind a link or a launcher.
pub const PRINT_PROGRAM: [&str; 3] = ["-n", "-r", "echo PHP_BINARY;"];

/// A program that runs a pool of PHP workers behind a FastCGI socket.
#[derive(Debug, PartialEq, Eq)]
pub enum FastCgiServer {
    Fpm(PathBuf),
    /// `php-cgi`, for builds without PHP-FPM, such as that of conda-forge.
    Cgi(PathBuf),
}

impl FastCgiServer {
    /// Returns the server with the version and the extensions of `php`. Debian's programs end in their version.
    pub fn beside(php: &Path) -> Option<FastCgiServer> {
        let version = php.file_name()?.to_str()?.strip_prefix("php")?;
        let prefix = php.parent()?.parent()?;
        let find = |name: &str| {
            let path = prefix.join(format!("{name}{version}"));
            path.is_file().then_some(path)
        };
        let fpm = find("sbin/php-fpm").or_else(|| find("bin/php-fpm"));
        fpm.map(Self::Fpm)
            .or_else(|| find("bin/php-cgi").map(Self::Cgi))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn server_has_the_version_of_the_command_line_program() {
        let prefix = tempfile::tempdir().unwrap();
        let path = |name: &str| prefix.path().join(name);
        for name in ["sbin/php-fpm8.2", "bin/php-cgi8.2", "bin/php-cgi"] {
            std::fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            std::fs::write(path(name), "").unwrap();
        }
        let server = |php: &str| FastCgiServer::beside(&path(php));
        assert_eq!(
            server("bin/php8.2"),
            Some(FastCgiServer::Fpm(path("sbin/php-fpm8.2")))
        );
        assert_eq!(
            server("bin/php"),
            Some(FastCgiServer::Cgi(path("bin/php-cgi")))
        );
        assert_eq!(server("bin/php8.4"), None);
    }
}
