//! Tests of converting uploaded Compose projects.
#![allow(clippy::unwrap_used)]

use super::*;

const WEB: &str = "services:\n  web:\n    image: nginx\n";

fn convert(
    files: &[(&str, &str)],
    variables: &[(&str, &str)],
    stored: &[&str],
) -> Result<ReadComposeResponse, String> {
    let owned = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|&(name, text)| (name.to_owned(), text.to_owned()))
            .collect()
    };
    let request = ReadComposeRequest {
        project: Name::new("shop").unwrap(),
        environment: Name::new("dev").unwrap(),
        files: owned(files),
        template: None,
        variables: owned(variables),
    };
    let stored = EnvironmentContents {
        secrets: stored.iter().map(|&name| name.to_owned()).collect(),
        ..EnvironmentContents::default()
    };
    let analysis = UploadedSourceReader.read_compose(&request, &stored);
    analysis
        .map(|analysis| analysis.response)
        .map_err(|error| error.detail)
}

fn web_variable(response: &ReadComposeResponse, name: &str) -> String {
    let spec = &response.project.as_ref().unwrap().request.spec;
    spec.workloads[&Name::new("web").unwrap()].env[name].clone()
}

#[test]
fn missing_variables_are_listed_and_passwords_become_secrets() {
    let text = "name: other\nservices:\n  web:\n    image: nginx:${TAG:?choose a version}\n    environment:\n      TITLE: ${TITLE}\n      DB_PASSWORD: ${DB_PASSWORD}\n";
    let files = [("compose.yaml", text), (".env", "TITLE=Shop\n")];
    let incomplete = convert(&files, &[], &[]).unwrap();
    let listed: Vec<_> = incomplete
        .variables
        .iter()
        .map(|variable| (variable.name.as_str(), variable.required, variable.secret))
        .collect();
    assert_eq!(listed, [("DB_PASSWORD", false, true), ("TAG", true, false)]);
    assert!(incomplete.project.is_none());

    let complete = convert(&files, &[("TAG", "1"), ("DB_PASSWORD", "hunter2")], &[]).unwrap();
    assert_eq!(complete.variables, incomplete.variables);
    assert_eq!(web_variable(&complete, "TITLE"), "Shop");
    let project = complete.project.unwrap();
    assert_eq!(project.request.spec.project.as_str(), "shop");
    assert_eq!(project.secrets[0].value.reveal(), "hunter2");
    assert!(!format!("{:?}", project.request).contains("hunter2"));
}

#[test]
fn variables_come_from_secrets_but_not_from_the_process() {
    let text = format!(
        "{WEB}    environment:\n      SITE: https://${{DOMAIN}}/\n      SEARCH: x${{PATH}}\n      HERE: ${{PWD}}\n"
    );
    let response = convert(&[("compose.yaml", &text)], &[], &["DOMAIN"]).unwrap();
    assert_eq!(
        web_variable(&response, "SITE"),
        "https://{{ secret.DOMAIN }}/"
    );
    assert_eq!(web_variable(&response, "SEARCH"), "x");
    assert_eq!(web_variable(&response, "HERE"), ".");
    let in_image = "services:\n  web:\n    image: nginx:${TAG}\n";
    assert!(
        convert(&[("compose.yaml", in_image)], &[], &["TAG"])
            .unwrap_err()
            .contains("set it in .env")
    );
}

/// The result must be the same whether or not the files outside exist, so it reveals neither their text nor their names.
#[test]
fn nothing_outside_the_upload_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let absolute = dir.path().join("outside").display().to_string();
    let relative = format!("{}{absolute}", "../".repeat(12));
    let files = |outside: &str| {
        [
            format!("include: [{outside}/compose.yaml]\n{WEB}"),
            format!(
                "services:\n  web:\n    extends: {{file: {outside}/compose.yaml, service: base}}\n"
            ),
            format!("{WEB}    env_file: {outside}/vars\n"),
            format!("{WEB}    env_file: [{{path: {outside}/vars, required: false}}]\n"),
            format!("{WEB}    label_file: {outside}/vars\n"),
            format!("{WEB}    secrets: [key]\nsecrets:\n  key: {{file: {outside}/vars}}\n"),
            format!("{WEB}    configs: [key]\nconfigs:\n  key: {{file: {outside}/vars}}\n"),
            format!("{WEB}    volumes: ['{outside}:/data', '{outside}/vars:/vars']\n"),
            format!("services:\n  web:\n    build: {outside}\n"),
        ]
    };
    let results = || -> Vec<_> {
        let texts = files(&absolute).into_iter().chain(files(&relative));
        texts
            .map(|text| convert(&[("compose.yaml", &text)], &[], &[]))
            .collect()
    };
    let without = results();
    std::fs::create_dir(&absolute).unwrap();
    for (name, text) in [
        ("compose.yaml", "services:\n  base:\n    image: private\n"),
        ("vars", "NAME=private\n"),
        ("Dockerfile", "FROM private\nEXPOSE 81\n"),
    ] {
        std::fs::write(Path::new(&absolute).join(name), text).unwrap();
    }
    for (with, without) in results().into_iter().zip(without) {
        assert_eq!(with, without);
    }
    for path in [format!("{absolute}/written"), format!("{relative}/written")] {
        assert!(
            convert(&[("compose.yaml", WEB), (&path, "x")], &[], &[])
                .unwrap_err()
                .contains("not a relative path")
        );
    }
    assert!(!Path::new(&absolute).join("written").exists());
}

#[test]
fn symlinks_of_a_bundle_are_not_followed() {
    let outside = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&outside, "NAME=private\n").unwrap();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("compose.yaml"),
        format!("{WEB}    environment: ['NAME=x${{NAME}}']\n"),
    )
    .unwrap();
    std::os::unix::fs::symlink(outside.path(), dir.path().join(".env")).unwrap();
    let mut bundle = tempfile::tempfile().unwrap();
    // Only the options for a build's output can pack such a link.
    let options = PackOptions::built(vec![], rustix::process::geteuid().as_raw());
    let digest = pack(dir.path(), &mut bundle, &options).unwrap().digest;
    bundle.rewind().unwrap();
    let request = ReadFileRequest {
        source: String::new(),
        project: Name::new("shop").unwrap(),
        environment: Name::new("dev").unwrap(),
        files: Some(digest),
        volumes_of: None,
    };
    let response = UploadedSourceReader
        .read(bundle, &request, true, &EnvironmentContents::default())
        .unwrap()
        .response;
    assert_eq!(
        response.found.as_deref(),
        Some("a Compose project in compose.yaml")
    );
    assert_eq!(
        response.request.spec.workloads[&Name::new("web").unwrap()].env["NAME"],
        "x"
    );
}

#[test]
fn shared_variables_resolve_the_references_of_an_uploaded_file() {
    let dir = tempfile::tempdir().unwrap();
    let text = format!("{WEB}    environment: ['MODE=${{MODE:-default}}']\n");
    std::fs::write(dir.path().join("compose.yaml"), text).unwrap();
    let mut bundle = tempfile::tempfile().unwrap();
    let packed = pack(dir.path(), &mut bundle, &PackOptions::source()).unwrap();
    bundle.rewind().unwrap();
    let request = ReadFileRequest {
        source: String::new(),
        project: Name::new("shop").unwrap(),
        environment: Name::new("dev").unwrap(),
        files: Some(packed.digest),
        volumes_of: None,
    };
    let existing = EnvironmentContents {
        variables: [("MODE".into(), "live".into())].into(),
        ..EnvironmentContents::default()
    };
    let analysis = UploadedSourceReader.read(bundle, &request, true, &existing);
    let spec = analysis.unwrap().response.request.spec;
    assert_eq!(
        spec.workloads[&Name::new("web").unwrap()].env["MODE"],
        "live"
    );
}
