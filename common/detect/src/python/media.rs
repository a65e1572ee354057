//! Finds the uploads that a Django site means to be public.
//!
//! Django serves `MEDIA_ROOT` only while debugging, and only if the URLconf has `static(MEDIA_URL, ...)`. A site without that
//! call guards its files itself.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use optimus_common::spec::network::is_unambiguous;
use regex::Regex;

use super::{Settings, pattern};
use crate::tree::SourceTree;

static URLCONF: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?m)^ROOT_URLCONF\s*=\s*["']([\w.]+)["']"#));
static MEDIA_URL: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?m)^MEDIA_URL\s*=\s*(?:["']([^"']*)["']\s*(?:#.*)?$)?"#));
/// Matches the call only without a `view`, which could check permissions.
static STATIC_CALL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"\bstatic\(\s*(?:\w+\.)?MEDIA_URL\s*,\s*document_root\s*=\s*(?:\w+\.)?MEDIA_ROOT\s*,?\s*\)",
    )
});
/// The directories of Wagtail's images. It checks the permissions of documents in a view, so those must stay private.
const WAGTAIL_DIRS: [&str; 3] = ["/avatar_images", "/images", "/original_images"];

/// Returns the directory of the source for each public URL prefix.
pub(crate) fn public_uploads(
    tree: &SourceTree<'_>,
    settings: &Settings,
) -> BTreeMap<String, String> {
    let code = without_comments(&settings.text());
    let Some((url, root)) = public_url(tree, settings, &code).zip(settings.path("MEDIA_ROOT"))
    else {
        return BTreeMap::new();
    };
    let dirs: &[&str] = match code.contains("wagtail.documents") {
        true => &WAGTAIL_DIRS,
        false => &[""],
    };
    let entries = dirs
        .iter()
        .map(|dir| (format!("{url}{dir}"), format!("{root}{dir}")));
    entries.collect()
}

/// Returns `MEDIA_URL` if the site shows every file below it to every visitor. `code` is that of the settings.
fn public_url(tree: &SourceTree<'_>, settings: &Settings, code: &str) -> Option<String> {
    let prefix = MEDIA_URL.captures(code)?.get(1)?.as_str().trim_matches('/');
    let module = URLCONF.captures(code)?[1].replace('.', "/");
    let dir = settings.manage.strip_suffix("manage.py")?;
    let urls = (tree.peek(&format!("{dir}{module}.py")))
        .or_else(|| tree.peek(&format!("{dir}{module}/__init__.py")))?;
    let urls = without_comments(&urls);
    let mut starts = ["\"", "'", "^"].into_iter();
    let has_own_view = starts.any(|start| urls.contains(&format!("{start}{prefix}/")));
    let is_guarded = has_own_view || code.contains("LoginRequiredMiddleware");
    let url = format!("/{prefix}");
    (STATIC_CALL.is_match(&urls) && !is_guarded && is_unambiguous(&url)).then_some(url)
}

fn without_comments(text: &str) -> String {
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    Vec::from_iter(lines).join("\n")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use crate::{Directory, Options, detect, project_file};

    const CALL: &str =
        "urlpatterns += static(\n    settings.MEDIA_URL, document_root=settings.MEDIA_ROOT\n)\n";

    /// Returns the value of `ingress.uploads` in the project file of a Django site.
    fn uploads(settings: &str, urls: &str) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let settings = format!(
            "BASE_DIR = Path(__file__).parent.parent\nROOT_URLCONF = 'shop.urls'\nMEDIA_ROOT = BASE_DIR / 'files'\n{settings}\n"
        );
        fs::create_dir(dir.path().join("shop")).unwrap();
        for (file, text) in [
            ("requirements.txt", "django\ngunicorn\n"),
            (
                "manage.py",
                "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')",
            ),
            ("shop/wsgi.py", "application = get_wsgi_application()"),
            ("shop/settings.py", &settings),
            ("shop/urls.py", urls),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        let found = detect(&Directory(dir.path().into()), &Options::default()).unwrap();
        let file = project_file(&"shop".parse().unwrap(), &found);
        let line = file
            .lines()
            .find_map(|line| line.strip_prefix("ingress.uploads = "))?;
        line.split(" #").next().map(str::to_owned)
    }

    #[test]
    fn media_is_served_if_the_urlconf_serves_it_to_everyone() {
        for url in ["MEDIA_URL = '/media/'", "MEDIA_URL = \"media/\"  # public"] {
            assert_eq!(uploads(url, CALL).unwrap(), r#"{ "/media" = "media" }"#);
        }
        let wagtail = uploads(
            "MEDIA_URL = '/media/'\nINSTALLED_APPS = ['wagtail.documents']",
            CALL,
        )
        .unwrap();
        assert!(
            wagtail.contains(r#""/media/images" = "media/images""#),
            "{wagtail}"
        );
        assert!(!wagtail.contains(r#""/media" ="#), "{wagtail}");
    }

    #[test]
    fn media_stays_private_if_the_site_may_guard_it() {
        let url = "MEDIA_URL = '/media/'";
        for (settings, urls) in [
            (url, "urlpatterns = []"),
            (
                url,
                "# urlpatterns += static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT)",
            ),
            (
                url,
                "urlpatterns += static(settings.MEDIA_URL, view=guarded, document_root=settings.MEDIA_ROOT)",
            ),
            (
                url,
                &format!("urlpatterns = [re_path(r'^media/invoices/', invoice)]\n{CALL}"),
            ),
            (
                &format!(
                    "{url}\nMIDDLEWARE = ['django.contrib.auth.middleware.LoginRequiredMiddleware']"
                ),
                CALL,
            ),
            ("MEDIA_URL = 'https://cdn.example.com/media/'", CALL),
            ("MEDIA_URL = '/' + PREFIX", CALL),
            ("MEDIA_URL = '/'", CALL),
        ] {
            assert_eq!(uploads(settings, urls), None, "{settings} {urls}");
        }
    }
}
