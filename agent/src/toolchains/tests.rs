#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use optimus_common::spec::build::{AtRun, BuildPlan, Step, Tool};

use super::*;

async fn find_in(dirs: &[PathBuf], require_world_access: bool) -> Installed {
    search::find(
        &SearchPath {
            default: dirs.to_vec(),
            other: vec![],
        },
        require_world_access,
    )
    .await
}

pub(super) fn plan(tool: &str, range: &str) -> BuildPlan {
    let tool = Tool {
        name: tool.into(),
        version: Some(range.into()),
        why: String::new(),
        at_run: AtRun::No,
    };
    BuildPlan {
        tools: vec![tool],
        ..BuildPlan::default()
    }
}

pub(super) fn program(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    optimus_test_support::wait_until_executable(path);
}

#[tokio::test]
async fn toolchains_are_found_with_their_versions() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let bin = dir.path().join("bin");
    program(&bin.join("python3"), "#!/bin/sh\necho Python 3.11.7\n");
    program(&bin.join("cargo"), "#!/bin/sh\nexit 1\n");
    program(&dir.path().join("jdk/bin/java"), "");
    fs::write(
        dir.path().join("jdk/release"),
        "IMPLEMENTOR=\"x\"\nJAVA_VERSION=\"17.0.9\"\n",
    )
    .unwrap();
    std::os::unix::fs::symlink("../jdk/bin/java", bin.join("java")).unwrap();
    program(&dir.path().join("npm/bin/npm-cli.js"), "");
    fs::write(
        dir.path().join("npm/package.json"),
        "{\"name\": \"npm\", \"version\": \"10.2.4\"}",
    )
    .unwrap();
    std::os::unix::fs::symlink("../npm/bin/npm-cli.js", bin.join("npm")).unwrap();
    fs::create_dir_all(bin.join("sdk/8.0.404")).unwrap();
    fs::create_dir_all(bin.join("sdk/10.0.100")).unwrap();
    program(&bin.join("dotnet"), "");

    let found = find_in(&[dir.path().join("none"), bin.clone()], true).await;
    let versions_found: Vec<String> = found
        .iter()
        .map(|(name, all)| format!("{name} {}", all[0].version))
        .collect();
    assert_eq!(
        versions_found,
        [
            "dotnet 10.0.100",
            "java 17.0.9",
            "npm 10.2.4",
            "python 3.11.7"
        ]
    );

    // A toolchain in a directory that other users cannot enter is ignored.
    fs::set_permissions(&bin, fs::Permissions::from_mode(0o700)).unwrap();
    assert_eq!(find_in(&[bin], true).await, Installed::new());
}

#[tokio::test]
async fn version_manager_shims_are_resolved() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let real = dir.path().join("real");
    let which = format!(
        "#!/bin/sh\n[ \"$1\" = which ] && echo {}/$2\n",
        real.display()
    );
    for (name, output) in [
        ("node", "v20.11.1"),
        ("python3", "Python 3.12.1"),
        ("cargo", "cargo 1.85.0"),
    ] {
        program(&real.join(name), &format!("#!/bin/sh\necho {output}\n"));
    }
    let mise = dir.path().join("mise/shims");
    let asdf = dir.path().join("asdf/shims");
    let rustup = dir.path().join("cargo");
    program(&dir.path().join("mise/bin/mise"), &which);
    fs::create_dir(&mise).unwrap();
    std::os::unix::fs::symlink("../bin/mise", mise.join("node")).unwrap();
    program(&asdf.join("python3"), "#!/bin/sh\nexit 1\n");
    program(&dir.path().join("asdf/bin/asdf"), &which);
    program(&rustup.join("rustup"), &which);
    std::os::unix::fs::symlink("rustup", rustup.join("cargo")).unwrap();

    let found = find_in(&[mise, asdf, rustup], true).await;
    let versions_found: Vec<String> = found
        .iter()
        .map(|(name, all)| format!("{name} {}", all[0].version))
        .collect();
    assert_eq!(
        versions_found,
        ["cargo 1.85.0", "node 20.11.1", "python 3.12.1"]
    );
    assert!(
        found.values().all(|all| all[0].program.starts_with(&real)),
        "shims must resolve to the real program"
    );
}

#[test]
fn version_is_parsed_from_program_output() {
    for (text, version) in [
        ("Python 3.11.7", "3.11.7"),
        ("v20.11.1\n", "20.11.1"),
        ("cargo 1.95.0 (abc 2026-01-01)", "1.95.0"),
        ("Docker version 24.0.5, build x", "24.0.5"),
        ("\"17.0.9\"", "17.0.9"),
        ("1.22.1", "1.22.1"),
        ("\x1b[1mApache Maven 3.8.7\x1b[m", "3.8.7"),
        ("ruby 3.1.2p20 (2022-04-12 revision 4491bb740a)", "3.1.2"),
        ("PHP 8.2.7 (cli)", "8.2.7"),
        ("Apache Maven 3.8.7 (b89d)", "3.8.7"),
    ] {
        assert_eq!(
            probe::parse_version(text).as_deref(),
            Some(version),
            "{text}"
        );
    }
}

#[tokio::test]
async fn version_of_debians_maven_is_found_without_running_it() {
    let dir = tempfile::tempdir().unwrap();
    let [bin, lib, java] = ["maven/bin", "maven/lib", "java"].map(|name| dir.path().join(name));
    program(&bin.join("mvn"), "#!/bin/sh\nexit 1\n");
    for made in [&lib, &java] {
        fs::create_dir(made).unwrap();
    }
    let core = java.join("maven3-core.jar");
    fs::write(&core, "").unwrap();
    symlink(&core, java.join("maven3-core-3.8.7.jar")).unwrap();
    symlink(&core, lib.join("maven-core-3.x.jar")).unwrap();
    assert_eq!(find_in(&[bin], false).await["mvn"][0].version, "3.8.7");
}

#[tokio::test]
async fn versions_side_by_side_are_reported_and_selected() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    let pyenv = dir.path().join("3.14.0/bin");
    program(&bin.join("python3.11"), "#!/bin/sh\necho Python 3.11.2\n");
    symlink("python3.11", bin.join("python3")).unwrap();
    program(&bin.join("python3.12"), "#!/bin/sh\necho Python 3.12.4\n");
    program(&bin.join("python3.12-config"), "#!/bin/sh\necho 9.9\n");
    program(&pyenv.join("python3"), "#!/bin/sh\necho Python 3.14.0\n");
    let toolchains = Toolchains::open(
        ToolchainSection {
            fetch: Some(false),
            ..Default::default()
        },
        dir.path(),
        "unit-test",
    );
    let found = search::find(
        &SearchPath {
            default: vec![bin.clone()],
            other: vec![pyenv.clone()],
        },
        false,
    )
    .await;
    *toolchains.installed.lock() = Arc::new(found);
    toolchains.first_scan.set(()).unwrap();

    let attributes: Vec<String> = toolchains
        .attributes()
        .iter()
        .map(|(name, value)| format!("{name} = {value}"))
        .collect();
    assert_eq!(
        attributes,
        [
            "toolchain.python = 3.11.2",
            "toolchain.python.versions = 3.14.0,3.12.4,3.11.2"
        ]
    );
    let best = |range: &str, preferred: Option<&str>| {
        let required = Requirement {
            preferred: preferred.map(str::to_owned),
            ..Requirement::for_build(&plan("python", range)).remove(0)
        };
        toolchains.candidates(&required).remove(0)
    };
    assert_eq!(best(">= 3.9", None).toolchain.version, "3.11.2");
    assert_eq!(best(">= 3.12", None).toolchain.version, "3.14.0");
    assert_eq!(best(">= 3.9", Some("3.12.4")).toolchain.version, "3.12.4");
    assert_eq!(best(">= 3.9", Some("3.12.1")).toolchain.version, "3.12.4");

    let mut selection = Selection::default();
    selection
        .add(
            "python",
            best(">= 3.12, < 3.13", None),
            &dir.path().join("links"),
        )
        .unwrap();
    let first = std::env::split_paths(&selection.path(&[], dir.path(), DEFAULT_PATH))
        .next()
        .unwrap();
    assert_eq!(
        fs::read_link(first.join("python3")).unwrap(),
        bin.join("python3.12")
    );

    let error = toolchains
        .for_build(&plan("python", ">= 4"), &BTreeMap::new(), &|_| {})
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("python >= 4 is not available")
            && error.contains("downloads are turned off"),
        "{error}"
    );
}

#[test]
fn node_without_mise_offers_downloads_unless_they_are_turned_off() {
    let dir = tempfile::tempdir().unwrap();
    let offered = |fetch: bool, mise: Option<PathBuf>| {
        let settings = ToolchainSection {
            fetch: Some(fetch),
            mise,
            ..Default::default()
        };
        let toolchains = Toolchains::open(settings, dir.path(), "unit-test");
        toolchains.first_scan.set(()).unwrap();
        toolchains.attributes().remove(FETCHES_ATTRIBUTE)
    };
    let tools = offered(true, None).unwrap();
    for tool in ["python", "npm", "composer", "postgres", "ffmpeg"] {
        assert!(tools.split(',').any(|name| name == tool), "{tools}");
    }
    assert!(!tools.contains("mariadb"), "{tools}");
    assert_eq!(offered(false, None), None);
    assert_eq!(offered(true, Some(dir.path().join("missing"))), None);
}

#[tokio::test]
async fn build_skips_a_python_that_cannot_create_a_virtual_environment() {
    let dir = tempfile::tempdir().unwrap();
    let [stock, complete] = ["stock", "complete"].map(|name| dir.path().join(name));
    program(
        &stock.join("python3"),
        "#!/bin/sh\n[ \"$1\" = --version ] && echo Python 3.11.2\n",
    );
    program(&complete.join("python3"), "#!/bin/sh\necho Python 3.12.4\n");
    let settings = ToolchainSection {
        fetch: Some(false),
        ..Default::default()
    };
    let toolchains = Toolchains::open(settings, dir.path(), "unit-test");
    *toolchains.installed.lock() = Arc::new(find_in(&[stock, complete], false).await);
    toolchains.first_scan.set(()).unwrap();
    let selected = async |range: &str| {
        let mut plan = plan("python", range);
        plan.steps.push(Step {
            name: "venv".into(),
            run: optimus_common::spec::CommandLine::Argv(
                ["python3", "-m", "venv", ".venv"].map(Into::into).into(),
            ),
            fills: None,
        });
        let selection = toolchains.for_build(&plan, &BTreeMap::new(), &|_| {}).await;
        selection.unwrap().versions()["python"].clone()
    };
    assert_eq!(selected(">= 3").await, "3.12.4");
    // Without downloads it is the only choice, and the step's failure names the missing package.
    assert_eq!(selected("< 3.12").await, "3.11.2");
}

#[test]
fn mise_errors_name_the_cause_without_credentials() {
    let messages = "mise node download\nmise ERROR no reply from https://ci:secret@mirror.example/x\nmise ERROR Run with --verbose\n";
    assert_eq!(
        mise::cause(messages),
        "no reply from https://mirror.example/x"
    );
    let messages = "mise ERROR error sending request for url (https://a.example/@b)\nmise ERROR dns error\n\
        mise ERROR Name or service not known\nmise ERROR Version: 2026.9.15 linux-x64\n";
    assert_eq!(
        mise::cause(messages),
        "error sending request for url (https://a.example/@b): Name or service not known"
    );
}

#[test]
fn cache_evicts_only_unused_toolchains() {
    let dir = tempfile::tempdir().unwrap();
    let allocs = dir.path().join("allocs");
    let open = || Cache::open(dir.path(), &allocs, Bytes(2_500_000));
    let add = |cache: &Cache, version: &str| {
        let program = cache.dir_of("node", version).join("node");
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        fs::write(
            &program,
            (0..1_000_000)
                .map(|_| rand::random::<u8>())
                .collect::<Vec<_>>(),
        )
        .unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o4777)).unwrap();
        cache.add("node", version, program, None)
    };
    let versions = |cache: &Cache| {
        cache
            .entries_of("node")
            .iter()
            .map(|entry| entry.version.clone())
            .collect::<Vec<_>>()
    };
    let cache = open();
    let listed = add(&cache, "18").unwrap();
    assert_eq!(
        fs::metadata(&listed.program).unwrap().permissions().mode() & 0o7777,
        0o755
    );
    fs::create_dir_all(allocs.join("a/1").join(IN_USE).join(listed.name())).unwrap();
    drop(listed);
    let held = add(&cache, "20").unwrap();
    assert!(
        add(&cache, "22")
            .unwrap_err()
            .contains("toolchains.cache_size")
    );
    drop(held);

    let cache = open();
    assert!(
        !cache.dir_of("node", "22").exists(),
        "an incomplete entry must be deleted"
    );
    add(&cache, "22").unwrap();
    assert_eq!(versions(&cache), ["18", "22"]);
    assert!(!cache.dir_of("node", "20").exists());
}

#[test]
fn virtual_environment_is_linked_to_the_local_interpreter() {
    let dir = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(dir.path()).unwrap();
    let python = root.join("local/python3");
    let venv = root.join(".venv");
    program(&python, "#!/bin/sh\n");
    fs::create_dir_all(venv.join("bin")).unwrap();
    symlink("/elsewhere/python3", venv.join("bin/python3")).unwrap();
    symlink("python3", venv.join("bin/python")).unwrap();
    fs::write(
        venv.join("pyvenv.cfg"),
        "home = /elsewhere\nversion = 3.12.1\n",
    )
    .unwrap();
    symlink(".venv", root.join("linked")).unwrap();

    venv::relink(&root, Path::new("linked/bin"), &python).unwrap();
    assert!(
        !venv.join("bin/python").exists(),
        "a symlinked directory must be left alone"
    );
    venv::relink(&root, Path::new(".venv/bin"), &python).unwrap();
    assert_eq!(fs::canonicalize(venv.join("bin/python")).unwrap(), python);
    assert_eq!(
        fs::read_to_string(venv.join("pyvenv.cfg")).unwrap(),
        format!("home = {}/local\nversion = 3.12.1\n", root.display())
    );
}

#[tokio::test]
async fn database_servers_are_identified_by_their_banners() {
    let found = async |programs: &[(&str, &str)]| {
        let dir = tempfile::tempdir().unwrap();
        for (name, banner) in programs {
            program(
                &dir.path().join(name),
                &format!("#!/bin/sh\necho '{banner}'\n"),
            );
        }
        let found = find_in(&[dir.path().to_owned()], false).await;
        found
            .iter()
            .map(|(name, all)| format!("{name} {}", all[0].version))
            .collect::<Vec<_>>()
    };
    let valkey = "Valkey server v=9.1.0 sha=30d80890:0";
    let redis = "Redis server v=7.0.15 sha=00000000:0";
    assert_eq!(
        found(&[
            (
                "postgres",
                "postgres (PostgreSQL) 15.14 (Debian 15.14-0+deb12u1)"
            ),
            (
                "mariadbd",
                "/opt/db-2/bin/mariadbd  Ver 10.11.11-MariaDB-0+deb12u1"
            ),
            ("valkey-server", valkey),
            ("redis-server", valkey),
        ])
        .await,
        ["mariadb 10.11.11", "postgres 15.14", "valkey 9.1.0"]
    );
    assert_eq!(
        found(&[("valkey-server", redis), ("redis-server", redis)]).await,
        ["redis 7.0.15"]
    );
}

#[tokio::test]
async fn database_gets_the_highest_version_with_the_programs_beside_it() {
    let dir = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(dir.path()).unwrap();
    for version in ["7.0.15", "7.4.7"] {
        program(
            &root.join(version).join("redis-server"),
            &format!("#!/bin/sh\necho Redis server v={version}\n"),
        );
    }
    symlink("7.4.7/redis-server", root.join("redis-server")).unwrap();
    let toolchains = Toolchains::open(ToolchainSection::default(), &root, "unit-test");
    let found = find_in(&[root.join("7.0.15"), root.clone()], false).await;
    *toolchains.installed.lock() = Arc::new(found);
    toolchains.first_scan.set(()).unwrap();

    let selection = toolchains
        .for_build(&plan("redis", ">= 7, < 8"), &BTreeMap::new(), &|_| {})
        .await
        .unwrap();
    assert_eq!(
        selection.path(&[], &root, "/bin"),
        format!("{}/7.4.7:/bin", root.display())
    );
}

#[test]
fn directories_that_builds_cannot_see_are_not_searched() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let bin = dir.path().join("3.10.22/bin");
    fs::create_dir_all(&bin).unwrap();
    let mut path = SearchPath::of_host(&[dir.path().into()]);
    assert!(path.other.contains(&bin));
    path.remove_temporary_dirs();
    assert!(!path.other.contains(&bin) && !path.default.is_empty());
}

/// Opens the toolchains of a node that has the programs in `default` and one downloaded Node.js with npm.
async fn node_with_download(data: &Path, default: &Path) -> Arc<Toolchains> {
    let entry = data.join("cache/downloaded/node-24.1.0");
    program(&entry.join("bin/node"), "");
    program(&entry.join("bin/npm"), "");
    let package = r#"{"name": "npm", "version": "11.3.0"}"#;
    program(&entry.join("lib/node_modules/npm/package.json"), package);
    let record = serde_json::json!({
        "tool": "node", "version": "24.1.0", "program": entry.join("bin/node"), "size": 1
    });
    fs::write(entry.join("record.json"), record.to_string()).unwrap();
    let settings = ToolchainSection {
        fetch: Some(false),
        cache_dir: Some(data.join("cache")),
        ..Default::default()
    };
    let toolchains = Toolchains::open(settings, data, "unit-test");
    *toolchains.installed.lock() = Arc::new(find_in(&[default.to_owned()], false).await);
    toolchains.first_scan.set(()).unwrap();
    toolchains
}

#[tokio::test]
async fn npm_of_a_downloaded_node_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let toolchains = node_with_download(dir.path(), &dir.path().join("bin")).await;
    assert_eq!(toolchains.attributes()["toolchain.npm.versions"], "11.3.0");
}

#[tokio::test]
async fn first_build_with_an_open_range_gets_the_established_node() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    program(&bin.join("node"), "#!/bin/sh\necho v26.1.0\n");
    program(&bin.join("npm"), "#!/bin/sh\necho 11.0.0\n");
    let toolchains = node_with_download(dir.path(), &bin).await;
    for (range, kept, expected) in [
        (">= 12", None, "24.1.0"),
        (">= 12", Some("26.1.0"), "26.1.0"),
        (">= 26", None, "26.1.0"),
    ] {
        let kept = BTreeMap::from_iter(kept.map(|kept: &str| ("node".into(), kept.into())));
        let plan = plan("node", range);
        let selection = toolchains.for_build(&plan, &kept, &|_| {}).await.unwrap();
        assert_eq!(selection.versions()["node"], expected, "{range}");
    }
}

#[tokio::test]
async fn build_reads_the_hosts_npm_settings_with_any_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let prefix = dir.path().canonicalize().unwrap();
    program(&prefix.join("bin/node"), "#!/bin/sh\necho v22.1.0\n");
    program(&prefix.join("bin/npm"), "#!/bin/sh\necho 10.0.0\n");
    program(&prefix.join("etc/npmrc"), "registry=https://mirror.example");
    let toolchains = node_with_download(&prefix, &prefix.join("bin")).await;
    let (plan, kept) = (plan("node", "< 23"), BTreeMap::new());
    let selection = toolchains.for_build(&plan, &kept, &|_| {}).await.unwrap();
    assert_eq!(
        Path::new(&selection.build_variables()["NPM_CONFIG_GLOBALCONFIG"]),
        prefix.join("etc/npmrc")
    );
}

#[tokio::test]
async fn service_without_a_build_keeps_its_runtime_when_the_host_gets_another() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    let context = optimus_common::spec::ParseContext {
        default_project: None,
        base_dir: "/".into(),
        environment: None,
    };
    let version = async |name: &str, range: &str| {
        let text = format!(
            "project = 'shop'\n[service.{name}]\nrun = 'node'\nconstraints = ['toolchain.node {range}']"
        );
        let project = optimus_common::spec::parse_toml("", &text, &context)
            .unwrap()
            .spec;
        let (workload, mut spec) = project.workloads.into_iter().next().unwrap();
        spec.artifact = Some(optimus_common::artifact::Digest([0; 32]));
        let key = optimus_common::WorkloadKey {
            project: project.project,
            environment: project.environment,
            workload,
        };
        // Each start is that of a new agent.
        let toolchains = node_with_download(dir.path(), &bin).await;
        let selection = toolchains.for_replica(&key, &spec).await.unwrap();
        selection.versions()["node"].clone()
    };
    assert_eq!(version("web", "exists").await, "24.1.0");
    program(&bin.join("node"), "#!/bin/sh\necho v18.20.4\n");
    assert_eq!(version("web", "exists").await, "24.1.0");
    assert_eq!(version("new", "exists").await, "18.20.4");
    assert_eq!(version("web", "version < 20").await, "18.20.4");
    assert_eq!(version("web", "exists").await, "24.1.0");
}
