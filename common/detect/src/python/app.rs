//! Decides how to start a Python project. The application object is found in the source, never guessed from a file
//! name.

use std::sync::LazyLock;

use regex::Regex;
use toml::{Table, Value};

use super::settings_module::server_package;
use super::{Dependencies, MAINS, Settings, migrations, needs, pattern};
use crate::compose::has_compose_file;
use crate::tree::SourceTree;
use crate::{DetectError, Draft, FRAMEWORK_MEMORY, Health, Port, port_of};

/// `app = FastAPI(`, `api: Starlette = Starlette(`
static ASGI: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"(?m)^(\w+)\s*(?::[^=\n]+)?=\s*(?:\w+\.)*(FastAPI|Starlette|Litestar|Quart|FastHTML)\(",
    )
});
static WSGI: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^(\w+)\s*(?::[^=\n]+)?=\s*(?:\w+\.)*(Flask|Bottle)\("));
/// Matches a factory such as `def create_app():`. It counts only in a file that also creates an application object.
static FACTORY: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?m)^def\s+((?:create|make|build|get)_app\w*|create_application)\(")
});
/// Matches an object that a factory makes, as in `app = create_app("production")`.
static FACTORY_CALL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?m)^(\w+)\s*(?::[^=\n]+)?=\s*(?:\w+\.)*(?:create|make|build|get)_app\w*\(")
});
/// The frameworks whose application a factory can make: the package, and the class. Some depend on a later one.
const FRAMEWORKS: [(&str, &str); 6] = [
    ("fastapi", "FastAPI"),
    ("litestar", "Litestar"),
    ("quart", "Quart"),
    ("flask", "Flask"),
    ("starlette", "Starlette"),
    ("bottle", "Bottle"),
];
static CONSTRUCTOR_CALL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?m)=\s*(?:\w+\.)*(FastAPI|Starlette|Litestar|Quart|FastHTML|Flask|Bottle)\(")
});
static WSGI_APPLICATION: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?m)^WSGI_APPLICATION\s*=\s*["']([\w.]+)\.(\w+)["']"#));
static ASGI_APPLICATION: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?m)^ASGI_APPLICATION\s*=\s*["']([\w.]+)\.(\w+)["']"#));

/// An application object in the source.
struct App {
    file: String,
    /// Module path, such as `app.main`.
    module: String,
    /// Name of the object, such as `app`, or of its factory function.
    object: String,
    factory: bool,
    /// Class name, such as `FastAPI`.
    class: String,
    /// The import root, if it is not the project root.
    dir: Option<&'static str>,
}

impl App {
    fn is_asgi(&self) -> bool {
        !matches!(self.class.as_str(), "Flask" | "Bottle")
    }
}

/// Lists Python files in the usual places: the root, packages one level down, then `src`.
fn candidates(tree: &SourceTree<'_>) -> Vec<(String, String, Option<&'static str>)> {
    let mut found = Vec::new();
    let mut add = |dir: &str, package: &str, from: Option<&'static str>| {
        let mut files = tree.files(dir);
        files.retain(|name| {
            name.ends_with(".py")
                && !matches!(name.as_str(), "setup.py" | "conftest.py" | "manage.py")
                && !name.starts_with("test_")
        });
        files.sort_by_key(|name| {
            MAINS
                .iter()
                .position(|main| main == name)
                .unwrap_or(MAINS.len())
        });
        for name in files {
            let stem = name.trim_end_matches(".py");
            let module = match (package, stem) {
                ("", stem) => stem.to_owned(),
                (package, "__init__") => package.to_owned(),
                (package, stem) => format!("{package}.{stem}"),
            };
            found.push((
                if dir.is_empty() {
                    name.clone()
                } else {
                    format!("{dir}/{name}")
                },
                module,
                from,
            ));
        }
    };
    add("", "", None);
    let usual = |dir: &String| {
        !matches!(
            dir.as_str(),
            "src" | "tests" | "test" | "docs" | "examples" | "scripts" | "migrations"
        )
    };
    for dir in tree.dirs("").iter().filter(|dir| usual(dir)).take(20) {
        add(dir, dir, None);
    }
    if tree.has("src/__init__.py") {
        add("src", "src", None);
    } else {
        add("src", "", Some("src"));
        for dir in tree.dirs("src").into_iter().take(20) {
            add(&format!("src/{dir}"), &dir, Some("src"));
        }
    }
    found
}

/// Returns the application as a server names it, such as `shop.main:app`.
pub(super) fn target(tree: &SourceTree<'_>, deps: &Dependencies) -> Option<String> {
    find_app(tree, deps).map(|app| format!("{}:{}", app.module, app.object))
}

fn find_app(tree: &SourceTree<'_>, deps: &Dependencies) -> Option<App> {
    let framework = FRAMEWORKS.iter().find(|(package, _)| deps.has(package));
    let mut factory = None;
    for (file, module, dir) in candidates(tree) {
        let Some(source) = tree.peek(&file) else {
            continue;
        };
        if let Some(constructor) = ASGI.captures(&source).or_else(|| WSGI.captures(&source)) {
            return Some(App {
                file,
                module,
                object: constructor[1].into(),
                factory: false,
                class: constructor[2].into(),
                dir,
            });
        }
        // An entry point passes the factory its configuration, so its object is better than the factory.
        let is_entry_point = MAINS.contains(&file.rsplit('/').next().unwrap_or_default());
        if let Some(call) = FACTORY_CALL.captures(&source).filter(|_| is_entry_point)
            && let Some((_, class)) = framework
        {
            let own_class = CONSTRUCTOR_CALL.captures(&source);
            return Some(App {
                file,
                module,
                object: call[1].into(),
                factory: false,
                class: own_class.map_or_else(|| (*class).to_owned(), |found| found[1].to_owned()),
                dir,
            });
        }
        if factory.is_none()
            && let (Some(function), Some(constructor)) = (
                FACTORY.captures(&source),
                CONSTRUCTOR_CALL.captures(&source),
            )
        {
            factory = Some(App {
                file,
                module,
                object: function[1].into(),
                factory: true,
                class: constructor[1].into(),
                dir,
            });
        }
    }
    factory
}

pub(super) fn start(tree: &SourceTree<'_>, project: &Table, all: &Dependencies, draft: &mut Draft) {
    if tree.has_dir("src") && !tree.has("src/__init__.py") && !tree.dirs("src").is_empty() {
        draft.run_env(&[("PYTHONPATH", "src")]); // import packages in place
    }
    if let Some(settings) = Settings::read(tree) {
        return django(tree, &settings, all, draft);
    }
    if let Some(framework) = all.first(&["streamlit", "gradio"]) {
        return serve_dashboard(tree, framework, draft);
    }
    if let Some(app) = find_app(tree, all) {
        return serve(&app, all, draft);
    }
    let scripts = project
        .get("project")
        .and_then(|p| p.get("scripts"))
        .and_then(Value::as_table);
    let names: Vec<&String> = scripts.into_iter().flat_map(|all| all.keys()).collect();
    let own = project
        .get("project")
        .and_then(|p| p.get("name"))
        .and_then(Value::as_str);
    let script = names
        .iter()
        .find(|name| names.len() == 1 || Some(name.as_str()) == own);
    // Scripts exist only if the package itself is installed.
    let installed = draft.build.steps.iter().any(|step| {
        step.name == "package" || step.run.argv().last().is_some_and(|word| word == ".")
    });
    if let (Some(script), true) = (script, installed) {
        return draft.set_start(
            script.as_str(),
            "[project.scripts] in pyproject.toml",
            Port::None,
            "no listening port detected",
        );
    }
    let package = tree
        .dirs("")
        .into_iter()
        .find(|dir| tree.has(&format!("{dir}/__main__.py")));
    let python = if draft.build.path.is_empty() {
        "python3"
    } else {
        "python"
    };
    if let Some(file) = tree.first(&MAINS) {
        let (port, because) = port_of(file, &tree.peek(file).unwrap_or_default());
        draft.set_start(format!("{python} {file}"), file, port, because);
    } else if let Some(package) = package {
        let file = format!("{package}/__main__.py");
        let (port, because) = port_of(&file, &tree.peek(&file).unwrap_or_default());
        draft.set_start(
            format!("{python} -m {package}"),
            file.as_str(),
            port,
            because,
        );
    } else if all.has("datasette") && !has_compose_file(tree) {
        serve_datasette(tree, all, draft);
    } else {
        let mut files = tree.files("");
        files.retain(|name| name.ends_with(".py") && name != "setup.py");
        draft.no_start = Some(match files.as_slice() {
            [] => DetectError::new(
                "detected a Python project, but found no entry point",
                crate::START_HINT,
            ),
            [one, ..] => DetectError::new(
                format!(
                    "detected a Python project, but cannot determine its entry point; candidates: {}",
                    files.join(", ")
                ),
                format!(
                    "rename the entry point to main.py, or add a Procfile with a line `web: python {one}`"
                ),
            ),
        });
    }
}

/// Starts the application with a server from the dependencies, or else with the framework's own.
fn serve(app: &App, deps: &Dependencies, draft: &mut Draft) {
    let App {
        file,
        module,
        object,
        factory,
        class,
        dir,
    } = app;
    draft.title = format!("Python with {class}");
    if let Some(dir) = *dir {
        draft.run_env(&[("PYTHONPATH", dir)]);
    }
    let what = if *factory {
        format!("defines the {class} application factory `{object}`")
    } else {
        format!("defines the {class} application `{object}`")
    };
    let because = format!("{file} {what}; {}", deps.from);
    let target = format!("{module}:{object}");
    let call = if *factory {
        format!("\"{target}()\"")
    } else {
        target.clone()
    };
    if app.is_asgi() {
        let kind = if *factory { "--factory " } else { "" };
        match deps.first(&["uvicorn", "hypercorn", "granian"]) {
            Some("uvicorn") => {
                let run = format!("uvicorn {kind}{target} --host 0.0.0.0 --port $PORT");
                draft.set_web_start(run, format!("{because} lists uvicorn"));
            }
            Some("hypercorn") => draft.set_web_start(
                format!("hypercorn --bind 0.0.0.0:$PORT {call}"),
                format!("{because} lists hypercorn"),
            ),
            Some(_) => {
                let run =
                    format!("granian {kind}--interface asgi --host 0.0.0.0 --port $PORT {target}");
                draft.set_web_start(run, format!("{because} lists granian"));
            }
            None => {
                draft.no_start = Some(DetectError::new(
                    format!(
                        "{file} defines a {class} application, but the dependencies include no ASGI server"
                    ),
                    format!("add `uvicorn` to {}", deps.from),
                ));
            }
        }
        return;
    }
    match deps.first(&["gunicorn", "waitress"]) {
        // gunicorn reads $PORT itself.
        Some("gunicorn") => draft.set_web_start(
            format!("gunicorn {call}"),
            format!("{because} lists gunicorn"),
        ),
        Some(_) => {
            let kind = if *factory { "--call " } else { "" };
            draft.set_web_start(
                format!("waitress-serve --port=$PORT {kind}{target}"),
                format!("{because} lists waitress"),
            );
        }
        None if class == "Flask" => {
            let target = if *factory { module } else { &target };
            draft.set_web_start(
                format!("flask --app {target} run --host 0.0.0.0 --port $PORT"),
                format!("{because} lists no server"),
            );
            draft.notes.push(format!(
                "Flask's built-in server is for development only: add `gunicorn` to {}",
                deps.from
            ));
        }
        None => {
            draft.no_start = Some(DetectError::new(
                format!(
                    "{file} defines a {class} application, but the dependencies include no WSGI server"
                ),
                format!("add `gunicorn` to {}", deps.from),
            ));
        }
    }
}

fn serve_dashboard(tree: &SourceTree<'_>, framework: &str, draft: &mut Draft) {
    draft.memory = Some(FRAMEWORK_MEMORY);
    let imports = |file: &String| {
        tree.peek(file)
            .is_some_and(|source| source.contains(&format!("import {framework}")))
    };
    let mut files: Vec<String> = tree
        .files("")
        .into_iter()
        .filter(|name| name.ends_with(".py"))
        .collect();
    files.sort_by_key(|name| {
        MAINS
            .iter()
            .position(|main| main == name)
            .unwrap_or(MAINS.len())
    });
    let Some(file) = files.into_iter().find(imports) else {
        draft.no_start = Some(DetectError::new(
            format!("{framework} is a dependency, but no file at the root imports it"),
            crate::START_HINT,
        ));
        return;
    };
    if framework == "streamlit" {
        draft.title = "Python with Streamlit".into();
        draft.set_web_start(
            format!("streamlit run {file} --server.address 0.0.0.0 --server.port $PORT --server.headless true"),
            format!("{file} imports streamlit"),
        );
        if let Some(start) = &mut draft.start {
            start.process.health = Some(Health::Path("/_stcore/health"));
        }
    } else {
        draft.title = "Python with Gradio".into();
        draft.run_env(&[("GRADIO_SERVER_NAME", "0.0.0.0")]);
        draft.set_web_start(
            format!("GRADIO_SERVER_PORT=$PORT exec python {file}"),
            format!("{file} imports gradio"),
        );
    }
}

/// Serves the databases in the root directory or in `data/`.
fn serve_datasette(tree: &SourceTree<'_>, deps: &Dependencies, draft: &mut Draft) {
    draft.title = "Python with Datasette".into();
    let has_database = |dir: &str| tree.files(dir).iter().any(|name| name.ends_with(".db"));
    // Given a directory, Datasette also loads the metadata, plugins and templates in it.
    let dir = if !has_database("") && has_database("data") {
        "data"
    } else {
        "."
    };
    draft.set_web_start(
        format!("datasette serve {dir} --host 0.0.0.0 --port $PORT"),
        format!("{} lists datasette", deps.from),
    );
}

/// Returns the items of `ALLOWED_HOSTS`, if the settings assign it once and it is a list of literals.
fn fixed_hosts(text: &str) -> Option<&str> {
    let uses = text
        .lines()
        .filter(|line| line.trim_start().starts_with("ALLOWED_HOSTS"));
    let value = text
        .strip_prefix("ALLOWED_HOSTS = [")
        .or_else(|| Some(text.split_once("\nALLOWED_HOSTS = [")?.1));
    let value = value.filter(|_| uses.count() == 1)?;
    let (items, rest) = value.split_once(']')?;
    let is_literal = |item: &str| item.is_empty() || item.starts_with(['"', '\'', '#']);
    let is_extended = rest.trim_start_matches(' ').starts_with('+');
    (!is_extended && items.split(',').map(str::trim).all(is_literal)).then(|| items.trim())
}

/// Warns about settings that work on a developer's machine or on Heroku, but not here.
fn add_django_notes(text: &str, project: &str, deps: &Dependencies, draft: &mut Draft) {
    match fixed_hosts(text) {
        Some("") => draft.notes.push(
            "ALLOWED_HOSTS is empty, so Django answers 400 for every domain but localhost: add yours".into(),
        ),
        Some(hosts) if !hosts.contains('*') && !hosts.contains(".localhost") => draft.notes.push(
            "ALLOWED_HOSTS is a fixed list, so Django answers 400 for other domains: add yours, and \".localhost\" for `optimus dev`".into(),
        ),
        _ => {}
    }
    if text.contains("ssl_require=True") || text.contains("django_heroku.settings(locals())") {
        draft.notes.push(
            "the settings require SSL for the database, but the databases of Optimus are private and have no TLS: turn it off".into(),
        );
    }
    if deps.has("celery") && draft.procfile.is_none() {
        draft.notes.push(format!(
            "no Celery worker is started: add a Procfile with a `web:` line and `worker: celery -A {project} worker`"
        ));
    }
}

fn django(tree: &SourceTree<'_>, settings: &Settings, deps: &Dependencies, draft: &mut Draft) {
    draft.title = "Python with Django".into();
    let manage = settings.manage.as_str();
    let dir = manage
        .strip_suffix("manage.py")
        .unwrap_or("")
        .trim_end_matches('/');
    let package = match settings.module.split_once('.') {
        Some((package, _)) => Some(package.to_owned()),
        None => server_package(tree, manage.trim_end_matches("manage.py")),
    };
    let project = package.as_deref().unwrap_or("PROJECT");
    let text = settings.text();
    let named = |pattern: &Regex| {
        pattern
            .captures(&text)
            .map(|found| (found[1].to_owned(), found[2].to_owned()))
    };

    let asgi = named(&ASGI_APPLICATION)
        .filter(|_| deps.first(&["uvicorn", "daphne", "hypercorn"]).is_some());
    let chdir = if dir.is_empty() {
        String::new()
    } else {
        format!("--chdir {dir} ")
    };
    if let Some((module, object)) = asgi {
        let because = format!("ASGI_APPLICATION in the settings, {}", deps.from);
        let target = format!("{module}:{object}");
        let app_dir_flag = if dir.is_empty() {
            String::new()
        } else {
            format!("--app-dir {dir} ")
        };
        match deps.first(&["uvicorn", "daphne", "hypercorn"]) {
            Some("daphne") => draft.set_web_start(
                format!("daphne -b 0.0.0.0 -p $PORT {target}"),
                format!("{because} lists daphne"),
            ),
            Some("hypercorn") => draft.set_web_start(
                format!("hypercorn --bind 0.0.0.0:$PORT {target}"),
                format!("{because} lists hypercorn"),
            ),
            _ => draft.set_web_start(
                format!("uvicorn {app_dir_flag}{target} --host 0.0.0.0 --port $PORT"),
                format!("{because} lists uvicorn"),
            ),
        }
    } else if deps.has("gunicorn") {
        let usual = match &package {
            Some(package) => format!("{package}.wsgi"),
            None => "wsgi".to_owned(),
        };
        let (module, object) = named(&WSGI_APPLICATION).unwrap_or((usual, "application".into()));
        draft.set_web_start(
            format!("gunicorn {chdir}{module}:{object}"),
            format!("{manage}, {} lists gunicorn", deps.from),
        );
    } else {
        draft.set_web_start(
            format!("python {manage} runserver --noreload 0.0.0.0:$PORT"),
            format!("{manage}, {} lists no server", deps.from),
        );
        if (draft.commands().iter()).any(|command| command.contains(" runserver")) {
            draft.notes.push(format!(
                "Django's built-in server is for development only: add `gunicorn` to {}",
                deps.from
            ));
        }
    }
    // Migrations change state that all replicas share, so they run once per deployment, before the first replica.
    draft.release = Some((migrations::django_command(manage), manage.to_owned()));
    if text.lines().any(|line| line.starts_with("STATIC_ROOT")) {
        let placeholders = needs::placeholders(settings, deps);
        let mut argv = Vec::from_iter((!placeholders.is_empty()).then_some("env"));
        argv.extend(placeholders.iter().map(String::as_str));
        argv.extend(["python", manage, "collectstatic", "--noinput"]);
        draft.step("static files", "STATIC_ROOT in the settings", &argv);
    }
    add_django_notes(&text, project, deps, draft);
}
