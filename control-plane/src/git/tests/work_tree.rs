//! Fetching submodules and Git LFS files.

use std::collections::BTreeMap;

use optimus_common::Bytes;
use optimus_common::model::pipelines::GitHostKind;
use optimus_host::bundle::read_contents;
use serde_json::json;

use super::fetching::Origin;
use super::{Response, StandIn, TOKEN, client, secret};
use crate::git::lfs::object_id;
use crate::git::workspace::explain;
use crate::git::{Git, GitError, Remote, RemoteUrl};

struct Packed {
    files: BTreeMap<String, String>,
    error: Option<String>,
}

impl Packed {
    /// Packs the head of `origin`. `git` fetches only the submodules and LFS files.
    async fn from_head(origin: &Origin, directory: &str, git: Git, is_trusted: bool) -> Packed {
        let checkout = Box::pin(client().fetch(&origin.remote(), "refs/heads/trunk", directory))
            .await
            .unwrap();
        let bundle = match checkout.pack(&git, is_trusted).await {
            Ok(bundle) => bundle,
            Err(error) => {
                return Packed {
                    files: BTreeMap::new(),
                    error: Some(error.to_string()),
                };
            }
        };
        let files = read_contents(&bundle.file, Bytes::mib(1), 100)
            .unwrap()
            .into_iter();
        Packed {
            files: files
                .filter_map(|(path, content)| Some((path, String::from_utf8(content?).unwrap())))
                .collect(),
            error: None,
        }
    }

    #[track_caller]
    fn assert_fails(&self, path: &str, cause: &str) {
        let error = self.error.as_deref().unwrap();
        assert!(
            error.contains(&format!(" {path} was not fetched")) && error.contains(cause),
            "{error}"
        );
    }
}

/// Commits submodules, each a path and a URL, that point to the previous commit. The origin serves it under every path.
fn commit_submodules(origin: &Origin, submodules: &[(&str, &str)]) {
    let head = origin.git(&["rev-parse", "HEAD"], "");
    for (path, url) in submodules {
        for (key, value) in [("path", path), ("url", url)] {
            origin.git(
                &[
                    "config",
                    "-f",
                    ".gitmodules",
                    &format!("submodule.{path}.{key}"),
                    value,
                ],
                "",
            );
        }
        origin.git(
            &[
                "update-index",
                "--add",
                "--cacheinfo",
                "160000",
                &head,
                path,
            ],
            "",
        );
    }
    origin.git(&["add", ".gitmodules"], "");
    origin.git(&["commit", "--message=submodules"], "");
}

fn pointer(content: &str, size: u64) -> String {
    format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize {size}\n",
        object_id(content.as_bytes())
    )
}

fn assert_anonymous(server: &StandIn) {
    let requests = server.take_requests();
    assert!(!requests.is_empty());
    assert!(
        requests
            .iter()
            .all(|request| !request.headers.contains_key("authorization"))
    );
}

#[tokio::test]
async fn submodules_get_credentials_only_on_the_same_host() {
    let origin = Origin::start().await;
    let other = Origin::start().await;
    origin.commit(
        "first",
        &[("file", "text"), ("app/.optimusignore", "unused\n")],
    );
    commit_submodules(
        &origin,
        &[
            ("app/relative", "../lib.git"),
            ("app/ssh", "git@127.0.0.1:acme/lib.git"),
            ("app/unused", "invalid"),
            ("outside", "invalid"),
        ],
    );
    let packed = Packed::from_head(&origin, "app", client(), true).await;
    assert_eq!(packed.error, None);
    assert_eq!(packed.files["relative/file"], "text");
    assert_eq!(packed.files["ssh/file"], "text");

    let anonymous = Packed::from_head(&origin, "app", client(), false).await;
    assert!(anonymous.error.unwrap().contains("private"));

    let foreign = other.remote().url.to_string();
    for (url, git, cause) in [
        (foreign.as_str(), client(), "private"),
        (foreign.as_str(), Git::new(false), "egress policy"),
        (
            "file:///missing/lib.git",
            client(),
            "invalid repository URL",
        ),
    ] {
        let origin = Origin::start().await;
        origin.commit("first", &[("file", "text")]);
        commit_submodules(&origin, &[("lib", url)]);
        Packed::from_head(&origin, "", git, true)
            .await
            .assert_fails("lib", cause);
    }
    assert_anonymous(&other.server);
}

#[tokio::test]
async fn nested_submodules_are_fetched_to_a_bounded_depth() {
    let origin = Origin::start().await;
    origin.commit("first", &[("file", "text")]);
    for _ in 0..4 {
        commit_submodules(&origin, &[("a", "../lib.git")]);
    }
    let packed = Packed::from_head(&origin, "", client(), true).await;
    assert_eq!(packed.files["a/a/a/a/file"], "text");
    commit_submodules(&origin, &[("a", "../lib.git")]);
    let packed = Packed::from_head(&origin, "", client(), true).await;
    packed.assert_fails("a/a/a/a/a", "nested 4 deep");
}

#[tokio::test]
async fn lfs_files_are_downloaded_and_verified_or_named_in_the_error() {
    let storage = StandIn::start(|_| Response::new(200, "logo")).await;
    let location = storage.origin.clone();
    let origin = Origin::with_lfs(move |request| {
        if request.line != "POST /acme/shop.git/info/lfs/objects/batch" {
            return Response::new(302, "").header("location", &location);
        }
        let href = format!("http://{}/acme/shop.git/info/lfs/object", request.headers["host"]);
        let objects = ["logo", "icon", "x"].map(|content| json!({ "oid": object_id(content.as_bytes()), "actions": { "download": { "href": href } } }));
        Response::new(200, json!({ "objects": objects }))
    }).await;
    origin.commit("first", &[("logo", &pointer("logo", 4))]);
    commit_submodules(&origin, &[("lib", "../shop.git")]);
    let packed = Packed::from_head(&origin, "", client(), true).await;
    assert_eq!(packed.error, None);
    assert_eq!(packed.files["logo"], "logo");
    assert_eq!(packed.files["lib/logo"], "logo");
    assert_anonymous(&storage);

    for (content, size, cause) in [
        ("icon", 4, "checksum"),
        ("x", 1, "more than 1 bytes"),
        ("gone", 4, "does not have it"),
        ("logo", u64::MAX, "would exceed"),
    ] {
        origin.commit(cause, &[("photo", &pointer(content, size))]);
        Packed::from_head(&origin, "", client(), false)
            .await
            .assert_fails("photo", cause);
    }
    origin.commit("ignore", &[(".optimusignore", "photo\n")]);
    assert_eq!(
        Packed::from_head(&origin, "", client(), false).await.error,
        None
    );

    storage.take_requests();
    origin.commit(
        "third",
        &[(
            ".lfsconfig",
            &format!("[lfs]\nurl = {}/lfs\n", storage.origin),
        )],
    );
    Packed::from_head(&origin, "", Git::new(false), true)
        .await
        .assert_fails("logo", "egress policy");
    Packed::from_head(&origin, "", client(), true)
        .await
        .assert_fails("logo", "does not have it");
    assert_anonymous(&storage);
}

#[tokio::test]
async fn lfs_objects_are_downloaded_once_for_each_lfs_server() {
    let storage = StandIn::start(|_| Response::new(200, "logo")).await;
    let action = json!({ "download": { "href": storage.origin } });
    let batch = json!({ "objects": [{ "oid": object_id(b"logo"), "actions": action }] });
    let git = client();
    let mut origins = Vec::new();
    for _ in 0..2 {
        let batch = batch.clone();
        let origin = Origin::with_lfs(move |_| Response::new(200, batch.clone())).await;
        origin.commit("first", &[("logo", &pointer("logo", 4))]);
        for downloads in [1, 0] {
            let packed = Packed::from_head(&origin, "", git.clone(), true).await;
            assert_eq!(packed.files["logo"], "logo");
            assert_eq!(storage.take_requests().len(), downloads);
        }
        // The next origin must not get this one's port.
        origins.push(origin);
    }
}

#[tokio::test]
async fn lfs_errors_quote_the_servers_message_without_the_token() {
    let message = format!("{TOKEN} exceeded its LFS budget");
    let object = json!({ "oid": object_id(b"logo"), "error": { "code": 403, "message": message } });
    for (status, body) in [
        (403, json!({ "message": message })),
        (200, json!({ "objects": [object] })),
    ] {
        let origin = Origin::with_lfs(move |_| Response::new(status, body.clone())).await;
        origin.commit("first", &[("logo", &pointer("logo", 4))]);
        let packed = Packed::from_head(&origin, "", client(), true).await;
        packed.assert_fails("logo", "returned 403 (*** exceeded its LFS budget)");
        assert!(!packed.error.unwrap().contains("access token"));
    }
}

#[test]
fn submodule_urls_are_resolved_against_the_repository() {
    let https = "https://git.example/acme/shop.git";
    for (base, reference, expected, has_token) in [
        (
            https,
            "../lib.git",
            "https://git.example/acme/lib.git",
            true,
        ),
        (
            "git@git.example:acme/shop.git",
            "../../b/lib",
            "git@git.example:b/lib",
            true,
        ),
        (
            https,
            "http://git.example/lib",
            "http://git.example/lib",
            false,
        ),
        (
            https,
            "https://other.example/lib",
            "https://other.example/lib",
            false,
        ),
    ] {
        let connection = Remote {
            token: Some(secret(TOKEN)),
            ..Remote::new(RemoteUrl::parse(base).unwrap(), GitHostKind::Git)
        };
        let remote = connection.with_url(connection.url.join(reference).unwrap());
        assert_eq!(remote.url.to_string(), expected);
        assert_eq!(remote.token.is_some(), has_token, "{reference}");
    }
}

#[test]
fn ssh_connection_sends_its_token_to_the_origin_of_its_api() {
    let url = |text| RemoteUrl::parse(text).unwrap();
    let connection = Remote {
        token: Some(secret(TOKEN)),
        api_url: Some("https://git.example:3000/api/v1".into()),
        ..Remote::new(url("git@git.example:acme/shop.git"), GitHostKind::Gitea)
    };
    assert!(
        connection
            .with_url(url("https://git.example:3000/acme/lib"))
            .token
            .is_some()
    );
    assert!(
        connection
            .with_url(url("https://git.example/acme/lib"))
            .token
            .is_none()
    );
}

#[test]
fn empty_error_line_is_not_taken_for_the_cause() {
    let error = explain("error:\nerror: not authorized\n", None, GitError::Invalid);
    assert_eq!(error.to_string(), "error: not authorized");
}

#[test]
fn stored_token_reaches_only_granted_submodules() {
    use std::sync::Arc;

    use optimus_common::{Name, Timestamp};
    use optimus_core::state::{GitHost, SecretVersion};

    let project = Name::new("shop").unwrap();
    let host = Arc::new(GitHost {
        url: "https://git.example".into(),
        kind: GitHostKind::Gitea,
        api_url: "https://git.example/api/v1".into(),
        token: Arc::new(SecretVersion {
            number: 1,
            sealed: vec![],
            created_at: Timestamp(0),
        }),
        grants: [(project.clone(), vec!["acme/shop".into(), "libs/*".into()])].into(),
        changed_at: Timestamp(0),
    });
    let connection = Remote {
        token: Some(secret(TOKEN)),
        grant: Some(crate::git::TokenGrant { host, project }),
        ..Remote::new(
            RemoteUrl::parse("https://git.example/acme/shop").unwrap(),
            GitHostKind::Gitea,
        )
    };
    for (reference, has_token) in [
        ("../../libs/ui.git", true),
        ("https://git.example/Libs/UI", true),
        ("https://git.example/acme/shop.git/info/lfs", true),
        ("../payroll.git", false),
        ("../shop-2", false),
        ("https://git.example/libs/../acme/payroll", false),
        ("https://git.example/libs/..%2Facme%2Fpayroll", false),
        ("https://git.example/libs/x/acme/payroll", false),
        ("https://git.example:8443/libs/ui", false),
        ("http://git.example/libs/ui", false),
    ] {
        let remote = connection.with_url(connection.url.join(reference).unwrap());
        assert_eq!(remote.token.is_some(), has_token, "{reference}");
    }
}
