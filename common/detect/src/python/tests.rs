//! Tests of what Python projects start and need.
#![allow(clippy::unwrap_used)]

use crate::Detected;
use crate::fixture::{database_env, detected};

const MANAGE: (&str, &str) = (
    "manage.py",
    "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')",
);
const KEY: &str = "SECRET_KEY = os.environ['SHOP_KEY']\n";

fn run(found: &Detected) -> &str {
    found.processes[0].run.as_deref().unwrap()
}

/// Returns the default that the project file gives a variable.
fn default_of(found: &Detected, name: &str) -> Option<String> {
    let file = crate::project_file(&"shop".parse().unwrap(), found);
    let (_, rest) = file.split_once(&format!("env_defaults.{name} = \""))?;
    rest.split('"').next().map(str::to_owned)
}

fn django(requirements: &str, settings: &str) -> Detected {
    detected(&[
        ("requirements.txt", requirements),
        MANAGE,
        ("shop/settings.py", settings),
    ])
}

#[test]
fn manage_py_means_django_only_with_the_dependency() {
    let flask = detected(&[
        ("requirements.txt", "flask\ngunicorn"),
        ("manage.py", "from flask.cli import FlaskGroup"),
        ("wsgi.py", "app = Flask(__name__)"),
    ]);
    assert_eq!(run(&flask), "gunicorn wsgi:app");
    assert_eq!(flask.release_command, None);
    assert_eq!(django("wagtail", "").title, "Python with Django");
}

#[test]
fn object_from_a_factory_is_served_with_the_server_of_an_extra() {
    let project = "[project]\ndependencies = ['flask']\n\
        [project.optional-dependencies]\nprod = ['gunicorn']\n[tool.uv]";
    let found = detected(&[
        ("pyproject.toml", project),
        ("wsgi.py", "forum = create_app(config='forum.cfg')"),
    ]);
    assert_eq!(run(&found), "gunicorn wsgi:forum");
    assert!(
        found
            .build
            .display_steps()
            .concat()
            .contains("--extra prod")
    );
}

#[test]
fn production_settings_replace_those_for_development() {
    let wsgi = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings.live')";
    let image = "FROM python\nENV A=1 \\\n DJANGO_SETTINGS_MODULE=shop.settings.live\n\
        RUN DJANGO_SETTINGS_MODULE=shop.settings.base make";
    let extends_development = format!("from .dev import *\n{KEY}");
    for (file, expected) in [
        (("shop/wsgi.py", wsgi), Some("shop.settings.live")),
        (("Dockerfile", image), Some("shop.settings.live")),
        (("shop/settings/prod.py", KEY), Some("shop.settings.prod")),
        (("shop/settings/cloud.py", KEY), Some("shop.settings.cloud")),
        (("shop/settings/box.py", extends_development.as_str()), None),
        // A generated project's module has no secret key, so it would not start.
        (("shop/settings/production.py", "DEBUG = False"), None),
    ] {
        let found = detected(&[
            ("requirements.txt", "django"),
            ("manage.py", &MANAGE.1.replace(".settings", ".settings.dev")),
            ("shop/settings/base.py", ""),
            ("shop/settings/dev.py", ""),
            ("shop/settings/live.py", ""),
            file,
        ]);
        let module = default_of(&found, "DJANGO_SETTINGS_MODULE");
        assert_eq!(module.as_deref(), expected, "{file:?}");
    }
}

#[test]
fn settings_module_that_no_file_names_is_found_or_required() {
    let files = [
        ("requirements.txt", "django\ngunicorn"),
        ("manage.py", ""),
        ("shop/wsgi.py", ""),
        ("shop/settings/base.py", "MEDIA_ROOT = 'media'"),
    ];
    let found = detected(&files);
    let module = default_of(&found, "DJANGO_SETTINGS_MODULE").unwrap();
    assert_eq!(module, "shop.settings.base");
    assert_eq!(found.volumes[0].path, "media");

    let found = detected(&files[..3]);
    assert_eq!(run(&found), "gunicorn shop.wsgi:application");
    assert!(found.needs.required.contains_key("DJANGO_SETTINGS_MODULE"));
}

#[test]
fn only_variables_without_a_default_are_required() {
    let settings = "env = environ.Env(DEBUG=(bool, False))\nDEBUG = env('DEBUG')\n\
        A = os.environ['STRIPE_KEY']\nB = env.int('MAIL_PORT')\nC = env('THEME', default='a')\n\
        D = os.environ.get('BANNER')\n# E = env('OLD')\nif C:\n    F = env('BUCKET')\n\
        ALLOWED_HOSTS = env.list('SITE_HOSTS')\n";
    let found = django("django\ndjango-environ", settings);
    let required = Vec::from_iter(found.needs.required.keys());
    assert_eq!(required, ["MAIL_PORT", "STRIPE_KEY"]);
    assert_eq!(default_of(&found, "SITE_HOSTS").unwrap(), "*");
}

#[test]
fn django_is_connected_through_the_variables_that_it_reads() {
    let databases = "DATABASES = {'default': {\n  'ENGINE': os.getenv('S_ENGINE', 'a'),\n  \
        'NAME': os.getenv('S_BASE'),\n  'USER': os.getenv('S_USER'),\n  \
        'PASSWORD': os.environ['SQL_PASS'],\n  'HOST': os.getenv('S_HOST', 'localhost'),\n}}\n";
    let found = django(
        "django\npsycopg",
        &format!("{KEY}{databases}STATIC_ROOT = 's'"),
    );
    assert_eq!(
        database_env(&found),
        "postgres S_ENGINE=django.db.backends.postgresql S_BASE=<name> S_USER=<user> SQL_PASS=<password> S_HOST=<host>"
    );
    assert!(found.needs.keys.contains_key("SHOP_KEY"));
    assert_eq!(
        found.build.steps.last().unwrap().run.argv().join(" "),
        "env SHOP_KEY=unused SQL_PASS=unused python manage.py collectstatic --noinput"
    );
    let conditional = format!("if os.getenv('MODE') == 'pg':\n    {databases}");
    assert_eq!(database_env(&django("django\npsycopg", &conditional)), "");
    assert_eq!(database_env(&django("django", databases)), "");
}

#[test]
fn uploads_are_kept_unless_they_always_go_to_object_storage() {
    let backend = "STORAGES = {'default': {'BACKEND': 'storages.backends.s3.S3Storage'}}";
    for (condition, volumes) in [("", 0), ("if BUCKET:\n    ", 1)] {
        let settings = format!("MEDIA_ROOT = os.getenv('MEDIA', 'media')\n{condition}{backend}");
        assert_eq!(django("django", &settings).volumes.len(), volumes);
    }
}

#[test]
fn pydantic_settings_name_their_variables() {
    let settings = "class Settings(BaseSettings):\n    \"\"\"\n    Note: a docstring\n    \"\"\"\n\n    \
        db_url: str = 'postgresql+asyncpg://localhost/a'\n    secret_key: str = 'a'\n    \
        mail_host: str\n    theme: str = 'a'\n    model_config = SettingsConfigDict(env_prefix='shop_')\n";
    let found = detected(&[
        ("requirements.txt", "fastapi\nuvicorn\nasyncpg"),
        ("app/main.py", "app = FastAPI()"),
        ("app/core/config.py", settings),
    ]);
    assert_eq!(
        database_env(&found),
        "postgres SHOP_DB_URL=postgresql+asyncpg://<user>:<password>@<host>:<port>/<name>"
    );
    assert!(found.needs.keys.contains_key("SHOP_SECRET_KEY"));
    let required = Vec::from_iter(found.needs.required.keys());
    assert_eq!(required, ["SHOP_MAIL_HOST"]);
}

#[test]
fn migrations_run_unless_the_project_runs_them() {
    let flask = Some("FLASK_APP=shop:app flask db upgrade");
    for (package, procfile, expected) in [
        ("flask-migrate", "web: gunicorn -b :$PORT shop:app", flask),
        ("alembic", "web: uvicorn a:b", Some("alembic upgrade head")),
        ("alembic", "web: a\nrelease: ./own", Some("./own")),
        ("alembic", "web: alembic upgrade head && a", None),
        ("flask", "web: gunicorn shop:app", None),
    ] {
        let found = detected(&[
            ("requirements.txt", "-r requirements/common.txt"),
            ("requirements/common.txt", package),
            ("Procfile", procfile),
            ("alembic.ini", ""),
            ("migrations/env.py", ""),
        ]);
        assert_eq!(found.release_command.as_deref(), expected, "{procfile}");
    }
}

#[test]
fn image_is_migrated_only_if_it_starts_its_server_directly() {
    for (start, is_migrated) in [
        ("CMD [\"gunicorn\", \"shop.wsgi\"]", true),
        ("ENTRYPOINT [\"./boot\"]\nCMD gunicorn shop.wsgi", false),
        ("CMD ./start", false),
    ] {
        let dockerfile = format!("FROM python\nCOPY . .\n{start}");
        let found = detected(&[("Dockerfile", &dockerfile), MANAGE]);
        assert_eq!(found.release_command.is_some(), is_migrated, "{start}");
    }
}

#[test]
fn database_url_counts_only_in_the_settings_that_run() {
    let url = "from .base import *\nif os.getenv('DATABASE_URL'):\n    DATABASES = parse()\n\
        else:\n    ENGINE = os.getenv('DB_ENGINE', 'sqlite3')\n";
    let always = "from .base import *\nDATABASES = parse(os.environ['DATABASE_URL'])";
    for (own, databases) in [(url, 1), ("", 0)] {
        let found = detected(&[
            ("requirements.txt", "django\npsycopg"),
            ("manage.py", &MANAGE.1.replace(".settings", ".settings.a")),
            ("shop/settings/base.py", ""),
            ("shop/settings/a.py", own),
            ("shop/settings/b.py", always),
        ]);
        assert_eq!(found.databases.len(), databases, "{own}");
    }
}

#[test]
fn upload_directory_of_flask_or_fastapi_is_kept() {
    for (setting, expected) in [
        ("app.config['UPLOAD_FOLDER'] = './files/'", vec!["files"]),
        ("    media_root: Path = Path(\"media\")", vec!["media"]),
        ("UPLOAD_DIR = '/srv/files'", vec![]),
    ] {
        let main = format!("app = Flask(__name__)\n{setting}\n");
        let found = detected(&[("requirements.txt", "flask"), ("app.py", &main)]);
        let paths = found.volumes.iter().map(|volume| volume.path.as_str());
        assert_eq!(Vec::from_iter(paths), expected, "{setting}");
    }
}

/// Detects a Django site that lists `server` and has these additional settings.
fn django_site_with(server: &str, settings: &str) -> crate::Detected {
    let requirements = format!("django\n{server}\n");
    let settings = format!(
        "BASE_DIR = Path(__file__).parent.parent\nWSGI_APPLICATION = 'shop.wsgi.application'\n{settings}\n"
    );
    crate::fixture::detected(&[
        ("requirements.txt", requirements.as_str()),
        (
            "manage.py",
            "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')",
        ),
        ("shop/wsgi.py", "application = get_wsgi_application()"),
        ("shop/settings.py", settings.as_str()),
    ])
}

#[test]
fn conditional_media_root_is_kept_if_one_branch_is_in_the_source() {
    for (value, expected) in [
        (
            "BASE_DIR / 'files' if DEBUG else Path('/srv/files')",
            "files",
        ),
        ("'/srv/files' if HOSTED else BASE_DIR / 'files'", "files"),
        ("'/srv/a' if DEBUG else '/srv/b'", ""),
    ] {
        let found = django_site_with("gunicorn", &format!("MEDIA_ROOT = {value}"));
        let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
        assert_eq!(paths.join(" "), expected, "{value}");
    }
}
