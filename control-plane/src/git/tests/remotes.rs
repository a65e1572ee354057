//! Repository URLs, ref names and deploy keys.

use std::io::Write as _;
use std::process::Command;

use optimus_common::model::pipelines::GitHostKind;
use optimus_host::env::HostEnv;

use super::{Response, StandIn, client};
use crate::git::{DeployKey, GitError, Remote, RemoteUrl, is_ref_name};

#[test]
fn clone_urls_keep_their_form_and_give_the_api_url() {
    for (text, host, api) in [
        (
            "https://github.com/acme/shop",
            GitHostKind::Github,
            "https://api.github.com",
        ),
        (
            "git@github.com:acme/shop.git",
            GitHostKind::Github,
            "https://api.github.com",
        ),
        (
            "https://git.example/acme/shop.git",
            GitHostKind::Github,
            "https://git.example/api/v3",
        ),
        (
            "http://git.example:3000/code/acme/shop.git",
            GitHostKind::Gitea,
            "http://git.example:3000/code/api/v1",
        ),
        (
            "ssh://git@git.example:2222/acme/team/shop.git",
            GitHostKind::Gitlab,
            "https://git.example/api/v4",
        ),
        ("git@git.example:/srv/shop.git", GitHostKind::Git, ""),
    ] {
        let url = RemoteUrl::parse(text).unwrap();
        assert_eq!(
            (
                url.clone_url(host).as_str(),
                url.default_api_url(host).unwrap_or_default().as_str()
            ),
            (text, api)
        );
    }
    let without_suffix = RemoteUrl::parse("https://gitlab.com/acme/shop/").unwrap();
    assert_eq!(
        without_suffix.clone_url(GitHostKind::Gitlab),
        "https://gitlab.com/acme/shop.git"
    );
}

#[test]
fn urls_with_credentials_options_or_other_transports_are_rejected() {
    for text in [
        "",
        "/srv/shop.git",
        "file:///srv/shop.git",
        "git://git.example/shop",
        "ext::helper",
        "--upload-pack=program",
        "-o@git.example:shop",
        "ssh://-option/shop",
        "git@git.example:-option",
        "ssh://git@git'.example/shop",
        "https://hunter2@git.example/shop",
        "https://user:hunter2@git.example/shop",
        "https://git.example/shop?token=hunter2",
        "https://git.example/",
        "https://git.example/a\nb",
    ] {
        assert!(
            !RemoteUrl::parse(text)
                .unwrap_err()
                .to_string()
                .contains("hunter2"),
            "{text}"
        );
    }
}

#[test]
fn ref_names_cannot_be_options_patterns_or_refspecs() {
    assert!(
        is_ref_name("refs/heads/feature/größe-<b>") && is_ref_name("refs/merge-requests/7/head")
    );
    for name in [
        "main",
        "--all",
        "refs/heads/*",
        "refs/heads/a:refs/heads/b",
        "refs/heads/a..b",
        "refs/heads/",
        "refs/heads/a\n",
    ] {
        assert!(!is_ref_name(name), "{name:?}");
    }
}

#[tokio::test]
async fn ssh_requires_a_pinned_host_key() {
    let server = StandIn::start(|_| Response::new(404, "")).await;
    let url = RemoteUrl::parse(&format!(
        "{}/shop.git",
        server.origin.replace("http://", "ssh://git@")
    ))
    .unwrap();
    let error = client()
        .list_refs(&Remote::new(url, GitHostKind::Git))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, GitError::Invalid(message) if message.contains("host key")),
        "{error:?}"
    );
}

#[tokio::test]
async fn openssh_reads_a_generated_deploy_key() {
    let key = DeployKey::generate(&HostEnv::new());
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(key.private.reveal().as_bytes()).unwrap();
    let output = Command::new("ssh-keygen")
        .args(["-y", "-f"])
        .arg(file.path())
        .output()
        .expect("ssh-keygen must be installed");
    assert!(
        output.stdout.starts_with(key.public.as_bytes()),
        "{output:?}"
    );
}
