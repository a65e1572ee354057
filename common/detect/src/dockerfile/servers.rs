//! The web servers that replace `optimus serve` in an image.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::private_files;
use crate::tree::SourceTree;

pub(super) const APACHE_COMMAND: &str = "apache2-foreground";
pub(super) const NGINX_IMAGE: &str = "nginx:stable";
/// nginx reads no variables in its configuration.
pub(super) const NGINX_COMMAND: &str = "sed \"s/PORT/$PORT/\" /etc/nginx/site.conf > /tmp/nginx.conf && exec nginx -e stderr -c /tmp/nginx.conf";
/// The installer that PHP's image recommends. It also installs the libraries that each extension needs.
pub(super) const PHP_INSTALLER_STAGE: &str = "FROM mlocati/php-extension-installer:2 AS extensions";

/// The extensions that PHP's image includes.
const BUILT_IN_EXTENSIONS: &str = "ctype curl date dom fileinfo filter hash iconv json libxml mbstring mysqlnd openssl \
    pcre pdo pdo_sqlite phar posix random readline reflection session simplexml sodium spl sqlite3 tokenizer xml \
    xmlreader xmlwriter zlib";
/// Frameworks choose their database driver at run time, so their manifests list none.
const USUAL_EXTENSIONS: [&str; 4] = ["mysqli", "opcache", "pdo_mysql", "pdo_pgsql"];
/// The directory in which an empty file stands for each script of an image. Only root can write to it.
const SCRIPT_MARKERS: &str = "/srv/scripts";

/// Returns the extensions that the project and its locked packages require, and that the image lacks.
fn php_extensions(tree: &SourceTree<'_>) -> BTreeSet<String> {
    let text = tree.text("composer.json").unwrap_or_default();
    let composer: Value = serde_json::from_str(&text).unwrap_or_default();
    crate::php_extensions::required(tree, &composer)
        .into_iter()
        .map(|name| name.replace("zend-", "").replace('-', "_"))
        .filter(|name| !BUILT_IN_EXTENSIONS.split(' ').any(|known| known == name))
        .chain(USUAL_EXTENSIONS.map(str::to_owned))
        .collect()
}

/// Returns a `RUN` instruction that writes a file.
fn write_file(path: &str, lines: &[&str]) -> String {
    let quoted: String = lines
        .iter()
        .map(|line| format!("      {} \\\n", shell_words::quote(line)))
        .collect();
    format!("RUN printf '%s\\n' \\\n{quoted}    > {path}")
}

/// Returns the absolute path of a directory of the application.
pub(super) fn in_app(dir: &str) -> String {
    let parts = dir.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.fold("/app".to_owned(), |path, part| format!("{path}/{part}"))
}

/// Returns the instructions that install PHP's extensions and its production settings.
pub(super) fn php(tree: &SourceTree<'_>) -> Vec<String> {
    let extensions: Vec<String> = php_extensions(tree).into_iter().collect();
    vec![
        "# Add PHP extensions here.".into(),
        "COPY --from=extensions /usr/bin/install-php-extensions /usr/local/bin/".into(),
        format!("RUN install-php-extensions {}", extensions.join(" ")),
        "RUN mv \"$PHP_INI_DIR/php.ini-production\" \"$PHP_INI_DIR/php.ini\"".into(),
        write_file(
            "\"$PHP_INI_DIR/conf.d/app.ini\"",
            &[
                "expose_php = Off",
                "variables_order = EGPCS",
                "opcache.enable = 1",
                "opcache.validate_timestamps = 0",
            ],
        ),
    ]
}

/// Returns the instructions that mark the scripts below `root`. Apache runs no others, because they may be uploads.
pub(super) fn mark_scripts(root: &str) -> [String; 2] {
    let root = in_app(root);
    let root = shell_words::quote(&root);
    [
        "# Apache runs only the scripts that the image has now, and none that a visitor uploads."
            .into(),
        format!(
            "RUN mkdir {SCRIPT_MARKERS} && find -L {root} -name vendor -prune -o -name '*.php' -type f -exec cp --parents --attributes-only --no-preserve=mode -t {SCRIPT_MARKERS} {{}} +"
        ),
    ]
}

/// Returns the condition that leaves out the code that WordPress installs, if the project is such a site.
fn wordpress_exception(tree: &SourceTree<'_>, root: &str) -> String {
    if !crate::wordpress::is_wordpress(tree) {
        return String::new();
    }
    let dirs = private_files::WORDPRESS_CODE_DIRS.join("|");
    format!(" && %{{REQUEST_FILENAME}} !~ m#^{root}/({dirs})/#")
}

/// Returns the instructions that make Apache serve the directory `root` of the application on `$PORT`.
pub(super) fn apache(tree: &SourceTree<'_>, root: &str) -> Vec<String> {
    let root = in_app(root);
    let document_root = format!("DocumentRoot \"{root}\"");
    let directory = format!("<Directory \"{root}\">");
    // A rule for files, unlike one for URLs, leaves the application's routes alone.
    let private = format!(
        "<If \"-f %{{REQUEST_FILENAME}} && %{{REQUEST_URI}} =~ m#{}#\">",
        private_files::pattern(true)
    );
    let unreleased = format!(
        "<If \"%{{REQUEST_FILENAME}} =~ /[.]php$/ && -f %{{REQUEST_FILENAME}} && ! -f '{SCRIPT_MARKERS}%{{REQUEST_FILENAME}}'{}\">",
        wordpress_exception(tree, &root)
    );
    let lines = [
        "ServerName localhost",
        "MaxRequestWorkers 10",
        // An idle connection of the proxy would occupy a worker.
        "KeepAlive Off",
        "SetEnvIf X-Forwarded-Proto ^https$ HTTPS=on",
        "CustomLog /dev/stdout combined",
        &document_root,
        &directory,
        "  Options FollowSymLinks",
        "  AllowOverride All",
        "  Require all granted",
        "  FallbackResource /index.php",
        "</Directory>",
        &private,
        "  Redirect 404",
        "</If>",
        &unreleased,
        "  Redirect 403",
        "</If>",
        // Frameworks publish assets in a `vendor` directory of their own document root.
        if root == "/app" {
            "RedirectMatch 404 ^/vendor/"
        } else {
            ""
        },
    ];
    let lines: Vec<&str> = lines.into_iter().filter(|line| !line.is_empty()).collect();
    vec![
        "RUN a2enmod headers rewrite && a2disconf other-vhosts-access-log && echo 'Listen ${PORT}' > /etc/apache2/ports.conf".into(),
        "# Each worker is a PHP process. Raise MaxRequestWorkers together with the memory limit.".into(),
        write_file("/etc/apache2/sites-available/000-default.conf", &lines),
    ]
}

/// A directory that `optimus serve` would serve.
pub(super) struct Site {
    pub dir: String,
    /// Whether paths without a file get `index.html`.
    is_app: bool,
}

impl Site {
    pub fn of(command: &str) -> Option<Site> {
        let words = shell_words::split(command.strip_prefix("optimus serve")?).ok()?;
        if words.iter().any(|word| word == "--php") {
            return None;
        }
        let dir = words.iter().find(|word| !word.starts_with('-'));
        Some(Site {
            dir: in_app(dir.map_or(".", String::as_str)),
            is_app: words.iter().any(|word| word == "--app"),
        })
    }

    /// Returns the instruction that configures nginx for a user other than root.
    pub fn nginx(&self) -> String {
        let root = format!("    root \"{}\";", self.dir);
        let missing = if self.is_app { "/index.html" } else { "=404" };
        let files = format!("    location / {{ try_files $uri $uri/ $uri.html {missing}; }}");
        let private = format!(
            "    location ~ \"{}\" {{ return 404; }}",
            private_files::pattern(false)
        );
        write_file(
            "/etc/nginx/site.conf",
            &[
                "daemon off;",
                "pid /tmp/nginx.pid;",
                "error_log stderr;",
                "events {}",
                "http {",
                "  include /etc/nginx/mime.types;",
                "  types { text/javascript mjs; }",
                "  access_log /dev/stdout;",
                "  gzip on;",
                "  gzip_types text/css text/javascript application/javascript application/json image/svg+xml;",
                "  client_body_temp_path /tmp/body; proxy_temp_path /tmp/proxy; fastcgi_temp_path /tmp/fastcgi;",
                "  uwsgi_temp_path /tmp/uwsgi; scgi_temp_path /tmp/scgi;",
                "  server {",
                "    listen PORT;",
                "    absolute_redirect off;",
                "    index index.html index.htm;",
                &root,
                &files,
                &private,
                "  }",
                "}",
            ],
        )
    }
}
