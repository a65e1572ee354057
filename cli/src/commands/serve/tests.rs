#![allow(clippy::unwrap_used)]

use std::path::Path;

use tempfile::TempDir;

use super::*;

pub(super) fn static_router(root: &Path, kind: SiteKind) -> Router {
    router(Server {
        site: Site::new(root.to_owned(), kind),
        workers: None,
    })
}

async fn get(root: &Path, kind: SiteKind, path: &str) -> (u16, String) {
    let request = Request::get(path).body(Body::empty()).unwrap();
    let response = static_router(root, kind).oneshot(request).await.unwrap();
    let status = response.status().as_u16();
    let body = axum::body::to_bytes(response.into_body(), 1 << 20).await;
    (status, String::from_utf8_lossy(&body.unwrap()).into_owned())
}

pub(super) fn write(root: &Path, file: &str, text: &str) {
    let path = root.join(file);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

/// Creates a site with empty files, whose names are separated by spaces.
fn site(kind: SiteKind, files: &str) -> (TempDir, Site) {
    let dir = tempfile::tempdir().unwrap();
    for file in files.split_whitespace() {
        write(dir.path(), file, "");
    }
    let mut site = Site::new(dir.path().to_owned(), kind);
    site.record_scripts(&[]).unwrap();
    (dir, site)
}

/// Checks the target of each request, which is a path with an optional method before it.
#[track_caller]
fn assert_targets(site: &Site, cases: &[(&str, &str)]) {
    for (request, expected) in cases {
        let (method, path) = request.split_once(' ').unwrap_or(("GET", request));
        let built = Request::builder().method(method).uri(path).body(());
        let found = match site.locate(&built.unwrap().into_parts().0) {
            Target::File(_) => "file".to_owned(),
            Target::Script(script) if script.query.is_empty() => {
                format!("{} {}", script.name, script.path_info)
            }
            Target::Script(script) => format!("{}?{}", script.name, script.query),
            Target::Redirect(status, location) => format!("{status} {location}"),
            Target::Directory => "redirect".to_owned(),
            Target::NotFound => "404".to_owned(),
            Target::Forbidden => "403".to_owned(),
            Target::UnreleasedScript => "unreleased".to_owned(),
            Target::UnsupportedRule(_) => "unsupported".to_owned(),
        };
        assert_eq!(found.trim_end(), *expected, "{request}");
    }
}

#[tokio::test]
async fn pages_are_served_and_dotfiles_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("site");
    for (file, text) in [
        ("index.html", "home"),
        ("about.html", "about"),
        ("a/index.html", "a"),
        (".env", "secret"),
        ("a/.env", "secret"),
        ("a/.git/config", "secret"),
        ("../outside", "secret"),
        (".well-known/x", "known"),
    ] {
        write(&root, file, text);
    }
    for (path, status, text) in [
        ("/", 200, "home"),
        ("/about", 200, "about"),
        ("/a", 307, ""),
        ("/a/", 200, "a"),
        ("/.env", 404, "not found\n"),
        ("/%2eenv", 404, "not found\n"),
        ("/a/.env", 404, "not found\n"),
        ("/a%2f.env", 404, "not found\n"),
        ("/a%2F%2Eenv", 404, "not found\n"),
        ("/a%2f.git%2fconfig", 404, "not found\n"),
        ("/a%2findex.html", 200, "a"),
        ("/../outside", 404, "not found\n"),
        ("/%2e%2e/outside", 404, "not found\n"),
        ("/.well-known/x", 200, "known"),
        ("/none", 404, "not found\n"),
    ] {
        assert_eq!(
            get(&root, SiteKind::Static, path).await,
            (status, text.to_owned()),
            "{path}"
        );
    }
    let app = SiteKind::SinglePage;
    assert_eq!(get(&root, app, "/orders/7").await, (200, "home".to_owned()));
    assert_eq!(get(&root, app, "/assets/gone.js").await.0, 404);
    write(&root, "404.html", "lost");
    assert_eq!(
        get(&root, SiteKind::Static, "/none").await,
        (404, "lost".to_owned())
    );
}

#[test]
fn databases_dumps_and_source_are_never_served() {
    let private = "backup.sql a/Dump.SQL.gz shop.sqlite shop.db-wal shop.sqlite3-journal config.php.bak config.php~ \
        config.php.txt config.php_old CONFIG.PHP db.inc app.py prod.env debug.log composer.lock optimus.toml backup-1.tar.gz \
        .git/hook.php id_rsa server.key a/key.pem terraform.tfstate.1 sessions/sess_abc";
    let public = "sql.js highlight.sql.min.js db.json robots.txt app.zip install.sh acme.inc.pdf a.db/logo.png a.dbf";
    for kind in [SiteKind::Static, SiteKind::Php] {
        let (dir, site) = site(kind, &format!("{private} {public} config.php"));
        write(dir.path(), "store.dat", "SQLite format 3\0rows");
        for (files, expected) in [
            (private, "404"),
            ("store.dat %62ackup.%73ql", "404"),
            (public, "file"),
        ] {
            for file in files.split_whitespace() {
                assert_targets(&site, &[(&format!("/{file}"), expected)]);
            }
        }
        let script = if kind == SiteKind::Php {
            "/config.php"
        } else {
            "404"
        };
        assert_targets(&site, &[("/config.php", script)]);
    }
}

#[test]
fn php_paths_lead_to_a_script_or_to_the_front_controller() {
    let (_dir, site) = site(
        SiteKind::Php,
        "index.php api.php admin/index.php docs/index.html a/uploads/x.php a/uploads/x.png Upload/x.php vendor/a/b.php",
    );
    assert_targets(
        &site,
        &[
            ("/", "/index.php"),
            ("/2026/hello/", "/index.php"),
            ("/sitemap.xml", "/index.php"),
            ("/export/orders.sql", "/index.php"),
            ("/api.php/users/a%20b.db", "/api.php /users/a b.db"),
            ("/admin", "redirect"),
            ("//admin//", "/admin/index.php"),
            ("/docs/", "file"),
            ("/a/uploads/x.png", "file"),
            ("/a/uploads/x.png/y.php", "/index.php"),
            ("/a/uploads/x.php", "403"),
            ("/Upload/x.php", "403"),
            ("/vendor/a/b.php", "403"),
            ("/api.php%00.png", "404"),
        ],
    );
}

#[test]
fn only_scripts_of_the_release_run() {
    let files =
        "public/index.php public/images/thumb.php public/photos/old.php admin/a.php disk/old.php";
    let (dir, _) = site(SiteKind::Php, files);
    let top = dir.path().canonicalize().unwrap();
    let root = top.join("public");
    for (link, target) in [("admin", "../admin"), ("linked", "../disk"), ("loop", ".")] {
        std::os::unix::fs::symlink(target, root.join(link)).unwrap();
    }
    let mut site = Site::new(root.clone(), SiteKind::Php);
    let volumes = [root.join("photos"), top.join("disk"), top];
    site.record_scripts(&volumes).unwrap();
    for file in [
        "images/shell.php",
        "images/new/index.php",
        "images/a.png",
        "wp-content/plugins/a.php",
    ] {
        write(&root, file, "");
    }
    assert_targets(
        &site,
        &[
            ("/", "/index.php"),
            ("/images/thumb.php", "/images/thumb.php"),
            ("/admin/a.php", "/admin/a.php"),
            ("/images/a.png", "file"),
            ("/images/shell.php", "unreleased"),
            ("/images/shell.php/a.png", "unreleased"),
            ("/images/new/", "unreleased"),
            ("/photos/old.php", "unreleased"),
            ("/linked/old.php", "unreleased"),
            ("/wp-content/plugins/a.php", "unreleased"),
        ],
    );
}

#[test]
fn wordpress_runs_the_plugins_and_themes_that_it_has_installed() {
    let (dir, mut site) = site(
        SiteKind::Php,
        "index.php wp-settings.php wp-content/index.php",
    );
    let volume = dir.path().canonicalize().unwrap().join("wp-content");
    site.record_scripts(&[volume]).unwrap();
    for (file, expected) in [
        ("/wp-content/plugins/shop/hook.php", None),
        ("/wp-content/themes/plain/css.php", None),
        ("/wp-content/plugins/shop/uploads/a.php", Some("403")),
        ("/wp-content/gallery/a.php", Some("unreleased")),
        ("/images/wp-content/plugins/a.php", Some("unreleased")),
    ] {
        write(dir.path(), &file[1..], "");
        assert_targets(&site, &[(file, expected.unwrap_or(file))]);
    }
}

#[test]
fn deeper_directories_and_file_sections_override_access_rules() {
    let (dir, site) = site(
        SiteKind::Php,
        "index.php a.yml old/a.txt old/open/a.txt plugin/a.js plugin/b.js plugin/index.php files/a.php files/a.txt",
    );
    let root = "<FilesMatch \"\\.ya?ml$|^\\.(?!well-known)\">\r\n Require all denied\r\n</FilesMatch>\r\n\
        <LimitExcept GET POST>\nDeny from all\n</LimitExcept>\nRedirectMatch 404 ^/gone";
    let plugin = "<IfModule !mod_authz_core.c>\nDeny from all\n</IfModule>\n<IfModule mod_authz_core.c>\nRequire all denied\n\
        </IfModule>\n<Files a.*>\nRequire all granted\n</Files>";
    write(dir.path(), ".htaccess", root);
    write(dir.path(), "plugin/.htaccess", plugin);
    write(dir.path(), "old/.htaccess", "order allow,deny");
    write(dir.path(), "old/open/.htaccess", "Allow from all");
    write(dir.path(), "files/.htaccess", "php_flag engine off");
    assert_targets(
        &site,
        &[
            ("HEAD /", "/index.php"),
            ("PUT /", "403"),
            ("/a.yml", "403"),
            ("/gone/a", "403"),
            ("/old/a.txt", "403"),
            ("/%6fld//a.txt", "403"),
            ("/old/open/a.txt", "file"),
            ("/plugin/a.js", "file"),
            ("/plugin/b.js", "403"),
            ("/plugin/", "403"),
            ("/plugin/index.php/a.js", "403"),
            ("/files/a.php", "403"),
            ("/files/a.txt", "file"),
        ],
    );
    write(dir.path(), "files/.htaccess", "deny from all");
    assert_targets(&site, &[("/files/a.txt", "403")]);
}

#[test]
fn rewrite_rules_that_hide_files_are_enforced() {
    let (dir, site) = site(
        SiteKind::Php,
        "index.php a.css content/a.txt core/install.php core/lib/a.php lib/a.txt lib/open.txt blog/index.php",
    );
    let front = "RewriteCond %{REQUEST_FILENAME} !-f\nRewriteCond %{REQUEST_FILENAME} !-d\nRewriteRule ^ index.php [L]";
    let rules = r#"RewriteEngine On
        RewriteCond %{HTTPS} off
        RewriteRule ^ https://shop.example [R=301,L]
        RewriteRule ^lib/open - [L]
        RewriteRule !^lib/ - [S=1]
        RewriteRule . - [F]
        RewriteRule ^core/install\.php core/install.php?rewritten [L]
        RewriteRule ^content/ index.php [L]
        RewriteCond %{QUERY_STRING} author= [NC,OR]
        RewriteCond %{REQUEST_METHOD} =TRACE
        RewriteRule ^ - [R=404]
        RewriteCond %{REQUEST_URI} !^/(core|blog)/[^/]*\.php$
        RewriteRule "^.+/.*\.php($|/)" - [F]"#;
    write(dir.path(), ".htaccess", &format!("{rules}\n{front}"));
    write(dir.path(), "blog/.htaccess", front);
    assert_targets(
        &site,
        &[
            ("/", "/index.php"),
            ("/a.css", "file"),
            ("/a.css?AUTHOR=1", "403"),
            ("/lib/a.txt", "403"),
            ("/lib/open.txt", "file"),
            ("/content/a.txt", "/index.php"),
            ("/core/install.php", "/core/install.php?rewritten"),
            ("/core/lib/a.php", "403"),
            ("/blog/hello", "/blog/index.php"),
        ],
    );
}

#[test]
fn restriction_that_cannot_be_evaluated_denies_the_request() {
    for rules in [
        "AuthType Basic\nRequire valid-user",
        "Order deny,allow\nDeny from all\nAllow from office.example",
        "<If \"%{TIME_HOUR} > 17\">\nRequire all denied\n</If>",
        "<FilesMatch \"(\">\nRequire all denied\n</FilesMatch>",
        "RewriteCond %{TIME_HOUR} >17\nRewriteRule ^ - [F]",
    ] {
        let (dir, site) = site(SiteKind::Static, "index.html admin/index.html");
        write(dir.path(), "admin/.htaccess", rules);
        assert_targets(&site, &[("/", "file"), ("/admin/", "unsupported")]);
        // Whether a rewrite rule can be evaluated depends on the request.
        let is_found = site.find_unsupported_rule().is_some();
        assert_eq!(is_found, !rules.starts_with("Rewrite"), "{rules}");
    }
}

#[test]
fn project_root_serves_only_what_pages_use() {
    let private = "auth.json config.yml deploy.sh www.tar.gz backups/site.tar.gz vendor/composer/installed.json notes";
    let public = "a.css img/a.PNG robots.txt terms.pdf manifest.json uploads/a.zip assets/a.json .well-known/x";
    let (_dir, mut site) = site(SiteKind::Php, &format!("{private} {public}"));
    site.is_project_root = true;
    for (files, expected) in [(private, "404"), (public, "file")] {
        for file in files.split_whitespace() {
            assert_targets(&site, &[(&format!("/{file}"), expected)]);
        }
    }
}

#[test]
fn rewrites_and_redirects_are_followed() {
    let (dir, site) = site(SiteKind::Php, "index.php product.php about.php dump.sql");
    let rules = r"Redirect 301 /old https://shop.example/new%20one
        RewriteCond %{ENV:REDIRECT_STATUS} ^$
        RewriteRule ^index\.php$ %{ENV:BASE}/ [R=301,L]
        RewriteCond %{REQUEST_FILENAME} !-d
        RewriteCond %{REQUEST_URI} (.+)/$
        RewriteRule ^ %1 [L,R=301]
        RewriteRule ^product/([0-9]+)$ product.php?id=$1 [QSA,L]
        RewriteRule ^export$ dump.sql [L]
        RewriteRule ^(loop.*)$ $1x [L]
        RewriteCond %{REQUEST_FILENAME}.php -f
        RewriteRule ^ %{REQUEST_FILENAME}.php [L]
        RewriteCond %{REQUEST_FILENAME} !-f
        RewriteRule ^(.+)$ index.php?url=$1 [L]";
    write(dir.path(), ".htaccess", rules);
    assert_targets(
        &site,
        &[
            ("/", "/index.php"),
            ("/index.php", "301 /"),
            ("/product/5?a=1", "/product.php?id=5&a=1"),
            ("/about", "/about.php"),
            ("/a/b%26c", "/index.php?url=a/b%26c"),
            ("/orders/?page=2", "301 /orders?page=2"),
            ("/%5Cother.example/", "301 /%5Cother.example"),
            ("/old/a", "301 https://shop.example/new%20one/a"),
            ("/export", "404"),
            ("/loop", "unsupported"),
        ],
    );
}

#[test]
fn address_rules_apply_to_the_client_that_the_ingress_reports() {
    for (rules, admits_listed) in [
        (
            "Order allow,deny\nDeny from 192.0.2.7\nAllow from all",
            false,
        ),
        ("Deny from all\nAllow from 192.0.2", true),
        ("Require ip 2001:db8::/32 192.0.2.0/24", true),
        (
            "<RequireAll>\nRequire all granted\nRequire not ip 192.0.2.7\n</RequireAll>",
            false,
        ),
    ] {
        let (dir, site) = site(SiteKind::Static, "index.html");
        write(dir.path(), ".htaccess", rules);
        let admits = |client: &str| {
            let request = Request::get("/").header("x-real-ip", client).body(());
            site.locate(&request.unwrap().into_parts().0) != Target::Forbidden
        };
        assert_eq!(admits("192.0.2.7"), admits_listed, "{rules}");
        assert_eq!(admits("198.51.100.1"), !admits_listed, "{rules}");
        assert_eq!(site.find_unsupported_rule(), None);
    }
}
