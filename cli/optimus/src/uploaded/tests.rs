//! Tests of reading uploaded directories.
#![allow(clippy::unwrap_used)]

use super::*;

fn read(files: &[(&str, &str)], source: &str) -> Result<ReadFileResponse, SourceAnalysisError> {
    analyze(files, source).map(|analysis| analysis.response)
}

fn analyze(files: &[(&str, &str)], source: &str) -> Result<SourceAnalysis, SourceAnalysisError> {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let mut file = tempfile::tempfile().unwrap();
    let packed = pack(dir.path(), &mut file, &PackOptions::source()).unwrap();
    file.rewind().unwrap();
    let name = |text| Name::new(text).unwrap();
    let request = ReadFileRequest {
        source: source.into(),
        project: name("shop"),
        environment: name("dev"),
        files: Some(packed.digest),
        volumes_of: None,
    };
    UploadedSourceReader.read(file, &request, true, &EnvironmentContents::default())
}

#[test]
fn folder_without_project_file_is_detected() {
    let app = "import os\nfrom flask import Flask\napp = Flask(__name__)\napp.run(port=int(os.environ['PORT']))\n";
    let response = read(&[("app.py", app), ("requirements.txt", "flask\n")], "").unwrap();
    assert_eq!(response.found.as_deref(), Some("Python with Flask"));
    let (name, spec) = response.request.spec.workloads.first_key_value().unwrap();
    assert_eq!(
        (
            name.as_str(),
            spec.artifact.is_some(),
            spec.build.is_some(),
            spec.dir.as_deref()
        ),
        ("shop", true, true, None)
    );
    // The generated text is a valid project file and yields the same spec.
    let reread = read(
        &[("app.py", app), ("requirements.txt", "flask\n")],
        response.source.as_deref().unwrap(),
    )
    .unwrap();
    assert_eq!(
        (reread.request.spec, reread.found),
        (response.request.spec, None)
    );
}

#[test]
fn folder_that_reads_a_database_gets_a_plan_and_names_its_missing_variables() {
    let files = [
        ("Procfile", "web: python app.py\n"),
        ("app.py", "os.environ['DATABASE_URL']\n"),
        ("requirements.txt", "psycopg\nredis\n"),
        ("app.json", r#"{"env": {"TOKEN": {}}}"#),
    ];
    let response = read(&files, "").unwrap();
    let workloads = response.request.spec.workloads.keys();
    assert_eq!(Vec::from_iter(workloads.map(Name::as_str)), ["db", "shop"]);
    assert!(response.first_deploy[0].starts_with("create the database db"));
    assert_eq!(response.missing_variables, ["TOKEN"]);
}

#[test]
fn build_without_caches_runs_every_step() {
    let files = [("requirements.txt", "flask\n"), ("app.py", "print(1)\n")];
    let plan = |caches: &str| {
        let response = read(
            &files,
            &format!("name = \"web\"\nrun = \"python app.py\"\nbuild = {{ {caches} }}\n"),
        )
        .unwrap();
        response.request.spec.workloads[&Name::new("web").unwrap()]
            .build
            .clone()
            .unwrap()
    };
    let cached = plan("timeout = \"5m\"");
    let uncached = plan("caches = false");
    assert!(
        cached.caches.len() == 2 && cached.steps.iter().all(|step| step.fills.is_some()),
        "{cached:?}"
    );
    assert!(
        uncached.caches.is_empty() && uncached.steps.iter().all(|step| step.fills.is_none()),
        "{uncached:?}"
    );
    assert_eq!(uncached.steps.len(), cached.steps.len());
}

#[test]
fn workloads_run_in_their_subdirectories_of_the_upload() {
    let source =
        "[service.api]\nrun = \"./serve\"\ndir = \"api\"\n[service.db]\nimage = \"postgres:17\"\n";
    let response = read(&[("api/serve", "#!/bin/sh\n")], source).unwrap();
    let workload = |name: &str| &response.request.spec.workloads[&Name::new(name).unwrap()];
    assert_eq!(
        (
            workload("api").dir.as_deref(),
            workload("api").artifact.is_some()
        ),
        (Some("api"), true)
    );
    assert_eq!(workload("db").artifact, None);
}

#[test]
fn errors_name_their_line() {
    let error = read(&[("a", "")], "name = \"web\"\nruns = \"./app\"\n").unwrap_err();
    assert!(
        error.detail.contains("optimus.toml:2") && !error.errors.is_empty(),
        "{error:?}"
    );
    assert!(read(&[("notes.txt", "")], "").unwrap_err().hint.is_some());
}

#[test]
fn templates_are_read_from_the_upload() {
    let source = "name = \"web\"\nrun = \"./app\"\nfiles.\"app.conf\" = { template = \"./conf/app.conf\" }\n";
    let response = read(&[("conf/app.conf", "key = {{ secret.KEY }}\n")], source).unwrap();
    let file = &response.request.spec.workloads[&Name::new("web").unwrap()]
        .runtime
        .files["app.conf"];
    assert_eq!(
        (file.template.as_str(), file.secrets.len()),
        ("key = {{ secret.KEY }}\n", 1)
    );
}

#[test]
fn images_and_mounts_get_bundles_of_their_own_paths() {
    let source = "[service.api]\ndir = \"api\"\nbuild = { dockerfile = \"Dockerfile\" }\n\
                  [service.proxy]\nimage = \"nginx\"\ncontainer = { mounts = [\"./nginx.conf:/etc/nginx/nginx.conf:ro\"] }\n";
    let analysis = analyze(
        &[
            ("api/Dockerfile", "FROM scratch\n"),
            ("nginx.conf", "events {}\n"),
        ],
        source,
    )
    .unwrap();
    let workload =
        |name: &str| &analysis.response.request.spec.workloads[&Name::new(name).unwrap()];
    let paths = |digest| {
        read_contents(&analysis.bundles[&digest][..], UPLOADED_MAX, FILES_MAX)
            .unwrap()
            .into_keys()
            .collect::<Vec<_>>()
    };
    assert_eq!(paths(workload("api").artifact.unwrap()), ["Dockerfile"]);
    assert_eq!(
        paths(workload("proxy").uploads().next().unwrap()),
        ["content"]
    );
}

#[test]
fn paths_outside_the_upload_are_refused() {
    let outside = tempfile::tempdir().unwrap();
    std::fs::write(outside.path().join("Dockerfile"), "FROM scratch\n").unwrap();
    let outside = outside.path().display();
    for (fields, cause) in [
        // The working directory of the test has this file.
        (
            "run = \"./app\"\nfiles.a = { template = \"Cargo.toml\" }".to_owned(),
            "template Cargo.toml",
        ),
        (
            format!("run = \"./app\"\nfiles.a = {{ template = \"{outside}/Dockerfile\" }}"),
            "must be a relative path",
        ),
        (
            format!("dir = \"{outside}\"\nbuild = {{ dockerfile = \"Dockerfile\" }}"),
            "is not in the uploaded directory",
        ),
        (
            "dir = \"..\"\nbuild = { dockerfile = \"Dockerfile\" }".to_owned(),
            "is not in the uploaded directory",
        ),
        (
            "image = \"nginx\"\ncontainer = { mounts = [\"./Cargo.toml:/a:ro\"] }".to_owned(),
            "cannot mount ./Cargo.toml",
        ),
    ] {
        let error = read(&[("app", "")], &format!("name = \"web\"\n{fields}\n")).unwrap_err();
        assert!(error.detail.contains(cause), "{fields}: {error:?}");
    }
}
