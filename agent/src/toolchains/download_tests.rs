//! Downloads from a mirror on loopback.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use optimus_common::spec::build::BuildPlan;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::tests::{plan, program};
use super::*;

const PHAR: &[u8] = b"#!/usr/bin/env php\n";
/// Stands in for mise. Its makers' Ruby 3.3.0 is on a later page, and only conda-forge has 3.1.2. A "program" holds the
/// variables with which it was installed.
const MISE: &str = r#"#!/bin/sh
prefix=$MISE_DATA_DIR/tool tool=${2#*:}
case "$1 $2" in
  "ls-remote core:ruby") echo 3.4.8; [ -z "$MISE_LIST_ALL_VERSIONS" ] || echo 3.3.0 ;;
  "ls-remote conda:ruby") echo 3.1.2 ;;
  "ls-remote core:go") echo 1.25.0 ;;
  where*) echo "$prefix" ;;
  install*)
    mkdir -p "$prefix/bin" "$prefix/lib/ruby/site_ruby" "$prefix/lib/ruby/3.0.0/linux" && cd "$prefix" || exit
    env >"bin/${tool%@*}" && chmod 755 bin/*
    printf 'find_libraries\nmodule ReshimInstaller\n`mise reshim`\n' >lib/ruby/site_ruby/rubygems_plugin.rb
    printf '%s\n' 'CC = "x86_64-conda-linux-gnu-cc"' 'AR = "/env/bin/x86_64-conda_cos6-linux-gnu-ar"' \
      'build = "x86_64-conda-linux-gnu"' >lib/ruby/3.0.0/linux/rbconfig.rb ;;
esac
"#;

/// A response's body, and the length that its header claims.
type Files = Arc<Mutex<BTreeMap<String, (Vec<u8>, usize)>>>;

struct Node {
    files: Files,
    toolchains: Arc<Toolchains>,
    cache: tempfile::TempDir,
}

impl Node {
    /// Returns a node without toolchains, whose every request goes to a mirror that needs a login.
    async fn new() -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mirror = format!("http://ci:secret@{}", listener.local_addr().unwrap());
        let node = Node::with_settings(|_| ToolchainSection {
            mirrors: [("regex:^https://[^/]+".into(), mirror)].into(),
            ..Default::default()
        });
        tokio::spawn(serve(listener, Arc::clone(&node.files)));
        node
    }

    /// Returns a node without toolchains, whose mise is [`MISE`].
    fn with_mise_script(mirrors: BTreeMap<String, String>) -> Node {
        Node::with_settings(|dir| {
            program(&dir.join("mise"), MISE);
            ToolchainSection {
                mise: Some(dir.join("mise")),
                mirrors,
                ..Default::default()
            }
        })
    }

    /// `settings` gets the cache's directory.
    fn with_settings(settings: impl FnOnce(&Path) -> ToolchainSection) -> Node {
        // A root agent's workloads have their own /tmp.
        let cache = match is_root() {
            true => tempfile::tempdir_in("/var/cache"),
            false => tempfile::tempdir(),
        };
        let cache = cache.unwrap();
        fs::set_permissions(cache.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let settings = ToolchainSection {
            fetch: Some(true),
            cache_dir: Some(cache.path().into()),
            ..settings(cache.path())
        };
        let toolchains = Toolchains::open(settings, cache.path(), "unit-test");
        toolchains.first_scan.set(()).unwrap();
        Node {
            files: Files::default(),
            toolchains,
            cache,
        }
    }

    fn publish(&self, path: &str, body: &[u8], length: usize) {
        self.files.lock().insert(path.into(), (body.into(), length));
    }

    async fn select(&self, plan: &BuildPlan) -> Result<Selection, String> {
        let selected = self
            .toolchains
            .for_build(plan, &BTreeMap::new(), &|_| {})
            .await;
        selected.map_err(|error| error.to_string())
    }

    /// Returns the cache's directories once the download has cleaned up.
    async fn downloaded(&self) -> Vec<PathBuf> {
        let _turn = self.toolchains.download_lock.lock().await;
        cache::children(&self.cache.path().join("downloaded")).collect()
    }
}

async fn serve(listener: TcpListener, files: Files) {
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let found = files.lock().get(head.split(' ').nth(1).unwrap()).cloned();
        let status = if found.is_some() {
            "200 OK"
        } else {
            "404 Not Found"
        };
        let (body, length) = found.unwrap_or_default();
        let head =
            format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
        stream
            .write_all(&[head.as_bytes(), &body].concat())
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn damaged_or_interrupted_download_is_refused_and_leaves_nothing() {
    let node = Node::new().await;
    let listing = br#"{"stable": [{"version": "2.9.5"}, {"version": "2.2.26"}]}"#;
    node.publish("/versions", listing, listing.len());
    let checksum = format!(
        "{}  composer.phar\n",
        optimus_common::text::hex(&Sha256::digest(PHAR))
    );
    let path = "/download/2.9.5/composer.phar";
    node.publish(
        &format!("{path}.sha256sum"),
        checksum.as_bytes(),
        checksum.len(),
    );
    let plan = plan("composer", ">= 2");
    for (body, length, cause) in [
        (&b"#!/bin/evil\n"[..], 12, "is damaged"),
        (&PHAR[..5], PHAR.len(), "cannot download"),
    ] {
        node.publish(path, body, length);
        let error = node.select(&plan).await.unwrap_err();
        for part in [cause, "http://127.0.0.1:", path, "`toolchains.mirrors`"] {
            assert!(error.contains(part) && !error.contains("secret"), "{error}");
        }
        assert_eq!(node.downloaded().await, [] as [PathBuf; 0]);
    }

    node.publish(path, PHAR, PHAR.len());
    let selection = node.select(&plan).await.unwrap();
    assert_eq!(
        fs::read(&selection.tools["composer"].program).unwrap(),
        PHAR
    );
    assert_eq!(selection.sources()["composer"], "getcomposer.org");
    node.files.lock().clear();
    assert_eq!(
        node.select(&plan).await.unwrap().versions()["composer"],
        "2.9.5"
    );
}

#[tokio::test]
async fn mise_is_installed_only_with_the_pinned_checksum() {
    let node = Node::new().await;
    let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(vec![], Default::default()));
    for (path, text) in [
        ("package/bin/mise.d", "rules"),
        ("package/bin/mise", "program"),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        archive
            .append_data(&mut header, path, text.as_bytes())
            .unwrap();
    }
    let archive = archive.into_inner().unwrap().finish().unwrap();
    let sha256 = optimus_common::text::hex(&Sha256::digest(&archive));
    node.publish("/damaged", &archive[1..], archive.len() - 1);
    node.publish("/intact", &archive, archive.len());
    let client = http::Client::new(&node.toolchains.settings).unwrap();
    let install = async |url: &str| {
        let dir = tempfile::tempdir().unwrap();
        let archive = own_mise::Archive {
            url,
            sha256: &sha256,
        };
        let installed = own_mise::install(&client, archive, dir.path()).await;
        let program = installed.map_err(|error| error.to_string())?;
        assert_eq!(cache::children(dir.path()).count(), 1);
        Ok::<_, String>(fs::read_to_string(program).unwrap())
    };

    let error = install("https://a.invalid/damaged").await.unwrap_err();
    assert!(error.contains("/damaged is damaged"), "{error}");
    assert_eq!(
        install("https://a.invalid/intact").await.unwrap(),
        "program"
    );
}

#[tokio::test]
async fn older_ruby_is_found_at_either_source() {
    let node = Node::with_mise_script(BTreeMap::new());
    for (range, version, source) in [
        (">= 3.3.0, < 3.3.1", "3.3.0", "github.com/jdx/ruby"),
        (">= 3.1.2, < 3.1.3", "3.1.2", "conda-forge"),
    ] {
        let selection = node.select(&plan("ruby", range)).await.unwrap();
        assert_eq!(selection.versions()["ruby"], version);
        assert_eq!(selection.sources()["ruby"], source);
    }
    let unreleased = plan("ruby", ">= 9");
    let selected = (node.toolchains)
        .for_build(&unreleased, &BTreeMap::new(), &|_| {})
        .await;
    assert!(
        matches!(&selected, Err(ToolchainError::NoSuchVersion(text)) if text.contains("conda-forge has no matching release")),
        "{selected:?}"
    );
}

#[tokio::test]
async fn downloaded_and_cached_rubies_need_neither_mise_nor_the_compiler_of_conda() {
    let node = Node::with_mise_script(BTreeMap::new());
    let selection = node.select(&plan("ruby", ">= 3.4")).await.unwrap();
    let library = selection.tools["ruby"]
        .program
        .with_file_name("../lib/ruby");
    let plugin = library.join("site_ruby/rubygems_plugin.rb");
    assert_eq!(fs::read_to_string(&plugin).unwrap(), "find_libraries\n");
    assert_eq!(
        fs::read_to_string(library.join("3.0.0/linux/rbconfig.rb")).unwrap(),
        "CC = \"cc\"\nAR = \"ar\"\nbuild = \"x86_64-conda-linux-gnu\"\n"
    );

    fs::write(&plugin, "find_libraries\nmodule ReshimInstaller\n").unwrap();
    assert_eq!(node.downloaded().await.len(), 1);
    let settings = node.toolchains.settings.clone();
    Toolchains::open(settings, node.cache.path(), "unit-test");
    assert_eq!(fs::read_to_string(&plugin).unwrap(), "find_libraries\n");
    let mode = fs::metadata(&plugin).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}

#[tokio::test]
async fn mirrors_cover_the_repositories_that_list_go_and_ruby() {
    let mirror = ("https://github.com".into(), "https://git.invalid".into());
    let node = Node::with_mise_script([mirror].into());
    let selection = node.select(&plan("go", ">= 1")).await.unwrap();
    let variables = fs::read_to_string(&selection.tools["go"].program).unwrap();
    for variable in [
        "MISE_GO_REPO=https://git.invalid/golang/go\n",
        "MISE_RUBY_BUILD_REPO=https://git.invalid/rbenv/ruby-build.git\n",
    ] {
        assert!(variables.contains(variable), "{variables}");
    }
    assert!(!variables.contains("MISE_LIST_ALL_VERSIONS"), "{variables}");
}
