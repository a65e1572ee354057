//! Snapshot tests of project detection. Each file in `detection/` describes a source directory and the expected result:
//! a plan or an error message.
//!
//! ```text
//! show: everything       also show the output of `optimus init --explain` and the generated optimus.toml
//! show: dockerfile       show the files that `optimus init --dockerfile` writes
//! language: node         same as `--language node`
//! containers: no         no node runs containers
//! write: crlf            files have Windows line endings (or `utf-16`, as PowerShell writes them)
//! many: 10000            add this many extra files
//! app/main.py            a file; the indented lines below are its content
//!     print(1)
//! ----
//! the expected result
//! ```
//!
//! `UPDATE_EXPECT=1` rewrites the part below `----`. Review the result, because users see this text.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::PathBuf;

use optimus_common::Name;
use optimus_common::spec::{self, ParseContext};
use optimus_detect::{self as detect, Detected, Directory, Entry, Listing, Options};
use optimus_tests::harness::repo_root;

/// A lower bound on the number of cases, to detect missing files.
const CASES_MIN: usize = 80;

/// An in-memory directory.
#[derive(Default)]
struct Files(BTreeMap<String, Vec<u8>>);

impl Listing for Files {
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let prefix = if dir.is_empty() {
            String::new()
        } else {
            format!("{dir}/")
        };
        let below = self.0.keys().filter_map(|path| path.strip_prefix(&prefix));
        let mut entries: Vec<Entry> = below
            .map(|rest| match rest.split_once('/') {
                Some((name, _)) => Entry {
                    name: name.into(),
                    is_dir: true,
                },
                None => Entry {
                    name: rest.into(),
                    is_dir: false,
                },
            })
            .collect();
        entries.dedup();
        Ok(entries)
    }

    fn read(&self, path: &str, max_bytes: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .0
            .get(path)
            .map(|text| text[..text.len().min(max_bytes)].to_vec()))
    }
}

struct Case {
    files: Files,
    options: Options,
    everything: bool,
    dockerfile: bool,
}

fn parse_case(text: &str) -> Case {
    let mut case = Case {
        files: Files::default(),
        options: Options::default(),
        everything: false,
        dockerfile: false,
    };
    let mut windows = false;
    let mut wide = false;
    let mut last = String::new();
    let mut texts: BTreeMap<String, String> = BTreeMap::new();
    for line in text.lines() {
        if let Some(line) = line.strip_prefix("    ") {
            let text = texts.get_mut(&last).unwrap();
            text.push_str(line);
            text.push('\n');
            continue;
        }
        match line.split_once(": ") {
            Some(("show", "everything")) => case.everything = true,
            Some(("show", "dockerfile")) => case.dockerfile = true,
            Some(("language", word)) => case.options.language = Some(word.into()),
            Some(("containers", "no")) => case.options.containers = false,
            Some(("write", "crlf")) => windows = true,
            Some(("write", "utf-16")) => wide = true,
            Some(("many", n)) => texts.extend(
                (0..n.parse::<u32>().unwrap())
                    .map(|n| (format!("data/{:02}/{n}.txt", n % 100), String::new())),
            ),
            Some((word, _)) => panic!("unknown directive `{word}`"),
            None if line.is_empty() => {}
            None => {
                last = line.to_owned();
                texts.insert(last.clone(), String::new());
            }
        }
    }
    let bytes = |text: String| {
        let text = if windows {
            text.replace('\n', "\r\n")
        } else {
            text
        };
        if wide {
            [0xff, 0xfe]
                .into_iter()
                .chain(text.encode_utf16().flat_map(u16::to_le_bytes))
                .collect()
        } else {
            text.into_bytes()
        }
    };
    case.files.0 = texts
        .into_iter()
        .map(|(path, text)| (path, bytes(text)))
        .collect();
    case
}

/// Runs detection and renders the output that a user sees.
fn render(case: &Case) -> String {
    let found = match detect::detect(&case.files, &case.options) {
        Err(error) => return format!("error: {}\nhint: {}\n", error.message, error.hint),
        Ok(found) => found,
    };
    let file = detect::project_file(&Name::new("shop").unwrap(), &found);
    check(&found, &file);
    if found.build.dockerfile.is_none() {
        let image = detect::image_files(&case.files, &found);
        let file = check_image(case, &image);
        if case.dockerfile {
            return format!("{}\n---- optimus.toml\n{file}", image.dockerfile);
        }
    }
    if case.everything {
        return format!("{}\n---- optimus.toml\n{file}", detect::explain(&found));
    }
    let mut text = format!("{}\n", found.title);
    for decision in &found.decisions {
        let _ = writeln!(
            text,
            "{}: {}  ({})",
            decision.what, decision.value, decision.because
        );
    }
    for note in found.notes.iter().chain(&found.volume_notes()) {
        let _ = writeln!(text, "note: {note}");
    }
    text
}

/// Checks that the generated Dockerfile needs nothing from a node, and that detection chooses it. Returns its project file.
fn check_image(case: &Case, image: &detect::ImageFiles) -> String {
    let text = &image.dockerfile;
    let mut instructions = text.lines().filter(|line| !line.starts_with('#'));
    let needs_node = |line: &str| line.contains("optimus ") || line.contains("{version}");
    assert!(!instructions.any(needs_node), "{text}");
    let mut files = Files(case.files.0.clone());
    files.0.insert("Dockerfile".into(), text.clone().into());
    let again = detect::detect(&files, &Options::default()).unwrap();
    assert!(again.build.dockerfile.is_some(), "{text}");
    let file = detect::project_file(&Name::new("shop").unwrap(), &image.project);
    check(&image.project, &file);
    file
}

/// Checks that the generated project file is valid, and so is every suggested override.
fn check(found: &Detected, file: &str) {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv/shop".into(),
        environment: None,
    };
    let mut parsed = spec::parse_toml("optimus.toml", file, &context)
        .unwrap_or_else(|errors| panic!("{errors}\n{file}"));
    assert_eq!(
        parsed.spec.workloads.len(),
        found.processes.len() + found.databases.len()
    );
    for (name, source) in &parsed.sources {
        detect::complete(
            parsed.spec.workloads.get_mut(name).unwrap(),
            source,
            found.clone(),
        );
    }
    let is_built = !found.build.steps.is_empty() || found.build.dockerfile.is_some();
    assert_eq!(
        parsed.sources.len(),
        if is_built { found.processes.len() } else { 0 }
    );
    assert_eq!(spec::check(&parsed.spec), [], "{file}");
    // Without a build, only the constraints make a node provide the runtime.
    let runtimes = found.build.tools.iter().filter(|_| !is_built);
    for rule in runtimes.filter_map(|tool| tool.constraint()) {
        let mut workloads = (parsed.spec.workloads.values()).filter(|spec| spec.database.is_none());
        assert!(
            workloads.all(|spec| spec.placement.constraints.contains(&rule)),
            "{file}"
        );
    }
    for change in found
        .decisions
        .iter()
        .filter_map(|decision| decision.change.as_ref())
    {
        let port = if change.starts_with("health") {
            "port = \"auto\"\n"
        } else {
            ""
        };
        let run = if change.starts_with("run") {
            ""
        } else {
            "run = \"x\"\n"
        };
        let text = format!("name = \"shop\"\n{run}{port}{change}\n");
        spec::parse_toml("optimus.toml", &text, &context)
            .unwrap_or_else(|errors| panic!("{errors}\n{text}"));
    }
}

#[test]
fn each_source_directory_is_detected_as_expected() {
    let dir = repo_root().join("tests/detection");
    let mut paths: Vec<PathBuf> = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    let update = std::env::var_os("UPDATE_EXPECT").is_some();
    let mut failures = Vec::new();
    for path in &paths {
        let text = fs::read_to_string(path).unwrap();
        let (tree, expected) = text.split_once("----\n").unwrap_or((&text, ""));
        let case = parse_case(tree);
        let found = render(&case);
        if found != expected {
            failures.push(format!(
                "{}: expected\n{expected}\nfound\n{found}",
                path.file_stem().unwrap().to_string_lossy()
            ));
            if update {
                fs::write(path, format!("{tree}----\n{found}")).unwrap();
            }
        }
        // The same files on disk give the same result.
        if case.files.0.len() < 100 {
            let disk = tempfile::tempdir().unwrap();
            for (path, text) in &case.files.0 {
                let path = disk.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let on_disk = detect::detect(&Directory(disk.path().into()), &case.options);
            assert_eq!(
                on_disk,
                detect::detect(&case.files, &case.options),
                "{}",
                path.display()
            );
        }
    }
    assert!(
        paths.len() >= CASES_MIN,
        "found {} cases, expected at least {CASES_MIN}",
        paths.len()
    );
    assert!(
        update || failures.is_empty(),
        "{} of {}:\n{}\nUPDATE_EXPECT=1 rewrites them",
        failures.len(),
        paths.len(),
        failures.join("\n")
    );
}

#[test]
fn procfile_is_read_the_same_with_any_line_ending_or_byte_order_mark() {
    let processes = |text: &str| {
        let files = Files(BTreeMap::from([(
            "Procfile".to_owned(),
            text.as_bytes().to_vec(),
        )]));
        detect::detect(&files, &Options::default())
            .unwrap()
            .processes
    };
    let plain = "web: ./serve\nworker: ./work\n";
    assert_eq!(processes(plain).len(), 2);
    for text in [
        plain.replace('\n', "\r"),
        plain.replace('\n', "\r\n"),
        format!("\u{feff}{plain}"),
        plain.replace('\n', " # note\n"),
    ] {
        assert_eq!(processes(&text), processes(plain), "{text:?}");
    }
}

#[test]
fn frameworks_do_not_rebuild_their_caches_at_each_start() {
    let detected =
        |files: &str| detect::detect(&parse_case(files).files, &Options::default()).unwrap();
    for (script, is_kept) in [("cache:clear", true), ("assets:install", false)] {
        let composer = serde_json::json!({
            "require": {"symfony/framework-bundle": "7"},
            "scripts": {"auto-scripts": {script: "symfony-cmd"}},
        });
        let symfony = detected(&format!(
            "public/index.php\ncomposer.json\n    {composer}\n"
        ));
        assert_eq!(symfony.build.exclude.is_empty(), is_kept);
    }
    let ruby = detected("config.ru\nGemfile\n    gem \"puma\"\n    gem \"bootsnap\"\n");
    assert_eq!(ruby.env["DISABLE_BOOTSNAP_COMPILE_CACHE"], "1");
}

#[test]
fn uv_uses_the_selected_python_instead_of_the_exact_patch_release() {
    let files = "pyproject.toml\nuv.lock\nmain.py\n.python-version\n    3.11.9\n";
    let found = detect::detect(&parse_case(files).files, &Options::default()).unwrap();
    assert_eq!(found.build.env["UV_PYTHON"], "python3");
}

#[test]
fn database_of_each_language_is_declared_and_connected() {
    let code = r#"getenv("DATABASE_URL"); getenv("REDIS_URL"); GetConnectionString("Shop"); GetConnectionString("Redis")"#;
    let spring = "<project><groupId>org.springframework.boot</groupId><groupId>org.postgresql</groupId></project>";
    let dotnet = r#"<Project><PackageReference Include="MySqlConnector" /><PackageReference Include="StackExchange.Redis" /></Project>"#;
    let cases = [
        (
            "requirements.txt",
            "psycopg[binary]==3.2\ncelery[redis]\n",
            "postgres valkey",
            "REDIS_URL",
        ),
        (
            "requirements.txt",
            "flask  # no psycopg\nredis-om-stubs\n",
            "",
            "",
        ),
        (
            "pyproject.toml",
            "description = \"like redis\"\ndependencies = [\"PyMySQL>=1\"]\n",
            "mariadb",
            "DATABASE_URL",
        ),
        (
            "package.json",
            r#"{"dependencies": {"pg": "8", "mysql2": "3"}, "devDependencies": {"redis": "4"}}"#,
            "postgres",
            "DATABASE_URL",
        ),
        (
            "package.json",
            r#"{"devDependencies": {"@sveltejs/kit": "2", "postgres": "3"}}"#,
            "postgres",
            "DATABASE_URL",
        ),
        (
            "Gemfile",
            "gem 'trilogy'\n# gem \"redis\"\n",
            "mariadb",
            "DATABASE_URL",
        ),
        (
            "composer.json",
            r#"{"require": {"ext-pdo_pgsql": "*", "predis/predis": "2"}}"#,
            "postgres valkey",
            "REDIS_URL",
        ),
        (
            "go.mod",
            "require (\n\tgithub.com/jackc/pgx/v5 v5.7.0\n\tgithub.com/gomodule/redigo v1.9.0 // indirect\n)\n",
            "postgres",
            "DATABASE_URL",
        ),
        (
            "Cargo.toml",
            "[dependencies]\nsqlx = { version = \"0.8\", features = [\"postgres\"] }\n",
            "postgres",
            "DATABASE_URL",
        ),
        ("pom.xml", spring, "postgres", "SPRING_DATASOURCE_URL"),
        (
            "Shop.csproj",
            dotnet,
            "mariadb valkey",
            "ConnectionStrings__Redis",
        ),
    ];
    // The project has the name that its database would get.
    let name = Name::new("db").unwrap();
    let context = ParseContext {
        default_project: Some(name.clone()),
        base_dir: "/srv/db".into(),
        environment: None,
    };
    let parse = |file: &str| {
        spec::parse_toml("optimus.toml", file, &context)
            .unwrap_or_else(|errors| panic!("{errors}\n{file}"))
            .spec
    };
    for procfile in ["web: serve\n", "web: serve\ncache: work\n"] {
        for (manifest, text, engines, variable) in cases {
            let files = [
                (manifest, text),
                ("Dockerfile", "FROM scratch\n"),
                ("Procfile", procfile),
                ("Settings.cs", code),
            ];
            let files = Files(
                files
                    .map(|(path, text)| (path.to_owned(), text.into()))
                    .into(),
            );
            let options = Options {
                language: Some("docker".into()),
                ..Options::default()
            };
            let found = detect::detect(&files, &options).unwrap();
            let proposed: Vec<&str> = found
                .databases
                .iter()
                .map(|database| database.engine)
                .collect();
            assert_eq!(proposed.join(" "), engines, "{text}");

            let file = detect::project_file(&name, &found);
            let project = parse(&file);
            assert_eq!(spec::check(&project), [], "{file}");
            let (databases, clients): (Vec<_>, Vec<_>) = project
                .workloads
                .values()
                .partition(|spec| !spec.placement.volumes.is_empty());
            assert_eq!(databases.len(), proposed.len(), "{file}");
            assert!(
                proposed.is_empty()
                    || clients
                        .iter()
                        .all(|spec| spec.runtime.env_references.contains_key(variable)),
                "{file}"
            );
        }
    }
}
