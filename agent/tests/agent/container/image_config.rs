//! Tests that an image's stop signal, user and volume paths are respected. The images are busybox with the layouts and
//! entrypoint steps of the official ones.

use std::fs;
use std::os::unix::fs::MetadataExt;

use optimus_common::AllocId;
use optimus_common::protocol::Phase;
use optimus_common::spec::{CommandLine, Driver, VolumeMount, WorkloadSpec};
use optimus_test_support::wait_for;

use super::engine::{Engine, IMAGE};
use super::{container_spec_with, get, node, replica, web};
use crate::support::Node;

const DATABASE: &str = include_str!("entrypoints/database.sh");
const WEB: &str = include_str!("entrypoints/web.sh");
/// Adds the users, and installs the shell's `$0` as `/entry`.
const BASE: &str = r#"busybox --install -s /bin
printf 'root:x:0:0::/:/bin/sh\ndb:x:999:998::/:/bin/sh\nweb:x:101:101::/:/bin/sh\n' > /etc/passwd
printf 'root:x:0:\ndb:x:998:\nweb:x:101:\n' > /etc/group
printf %s "$0" > /entry; chmod 755 /entry"#;

/// An image, and a volume of the same name that is mounted at `path`.
struct Image<'a> {
    name: &'a str,
    entrypoint: &'a str,
    stop_signal: &'a str,
    /// Shell commands that change the image's files.
    setup: &'a str,
    /// Dockerfile instructions.
    changes: &'a [&'a str],
    path: &'a str,
}

impl Image<'_> {
    /// Builds the image, and returns a spec that runs its entrypoint.
    fn build(&self, engine: &Engine) -> WorkloadSpec {
        let name = self.name;
        let script = format!("{BASE}\n{}", self.setup);
        engine.docker(&[
            "run",
            "--name",
            name,
            "--network=none",
            "--stop-signal",
            self.stop_signal,
            IMAGE,
            "sh",
            "-ec",
            &script,
            self.entrypoint,
        ]);
        let reference = format!("optimus-test/{name}:1");
        let mut commit = vec![
            "commit",
            "--change",
            r#"ENTRYPOINT ["/entry"]"#,
            "--change",
            "CMD []",
        ];
        commit.extend(self.changes.iter().flat_map(|change| ["--change", *change]));
        commit.extend([name, reference.as_str()]);
        engine.docker(&commit);
        engine.docker(&["rm", name]);
        let mut spec = WorkloadSpec {
            run: CommandLine::Argv(vec![]),
            ..container_spec_with("", |c| c.image = reference)
        };
        spec.placement.volumes = vec![name.parse().unwrap()];
        spec.placement.mounts = vec![VolumeMount {
            volume: name.parse().unwrap(),
            path: self.path.into(),
        }];
        spec
    }
}

/// Stops a replica and returns its exit code. The entrypoints exit with the number of the signal that they got.
fn stop(node: &mut Node, id: AllocId) -> Option<i32> {
    node.stop(id);
    node.until(id, "stopped", |s| s.phase == Phase::Stopped)
        .last_exit
        .unwrap()
        .code
}

/// Returns the user, group and mode of a path below the environment's volumes.
fn ownership(node: &Node, path: &str) -> (u32, u32, u32) {
    let meta = fs::metadata(node.config.data_dir.join("volumes/p/dev").join(path)).unwrap();
    (meta.uid(), meta.gid(), meta.mode() & 0o7777)
}

#[test]
fn official_database_images_keep_their_data_and_get_their_stop_signal() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let layouts = [
        ("postgres17", "/var/lib/postgresql/data", "", "SIGINT", 2),
        (
            "postgres18",
            "/var/lib/postgresql",
            "/18/docker",
            "SIGINT",
            2,
        ),
        ("mysql", "/var/lib/mysql", "", "SIGTERM", 15),
        ("redis", "/data", "", "SIGTERM", 15),
    ];
    for ((name, path, below, stop_signal, code), n) in layouts.into_iter().zip(1..) {
        let setup = format!("mkdir -p {path}; chown db:db {path}; chmod 1777 {path}");
        let volume = format!("VOLUME {path}");
        let data = format!("ENV DATA={path}{below}");
        let mut spec = Image {
            name,
            entrypoint: DATABASE,
            stop_signal,
            setup: &setup,
            changes: &[&volume, &data],
            path,
        }
        .build(&engine);
        let first = replica(n, &spec, None);
        node.add_desired([first.clone()]);
        node.logged(first.id, "up as 999, start 1");
        node.until(first.id, "running", |s| s.phase == Phase::Running);
        node.crash();
        node.start();
        assert_eq!(stop(&mut node, first.id), Some(code), "{name}");

        if let Driver::Container(container) = &mut spec.driver {
            container.explicit_stop_signal = true;
        }
        let second = replica(n + 10, &spec, None);
        node.add_desired([second.clone()]);
        node.logged(second.id, "up as 999, start 2");
        assert_eq!(
            stop(&mut node, second.id),
            Some(15),
            "{name}: `stop.signal` must override the image"
        );
    }
    assert_eq!(ownership(&node, "postgres18"), (999, 998, 0o1775));
    assert_eq!(
        ownership(&node, "."),
        (0, 0, 0o700),
        "the host's users must not reach the volumes"
    );
    node.drop_all();
    wait_for("all containers are removed", || {
        engine.containers().is_empty().then_some(())
    });
    assert_eq!(
        engine.docker(&["volume", "ls", "--quiet"]),
        "",
        "no anonymous volume must remain"
    );
}

#[test]
fn official_web_server_image_serves_the_initial_content_of_its_volume() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let setup = "mkdir -p /srv/html; echo welcome > /srv/html/mark; ln /srv/html/mark /srv/html/hard; ln -s mark /srv/html/soft";
    let image = Image {
        name: "nginx",
        entrypoint: WEB,
        stop_signal: "SIGQUIT",
        setup,
        changes: &[],
        path: "/srv/html",
    };
    let mut spec = WorkloadSpec {
        ports: web().ports,
        health: web().health,
        ..image.build(&engine)
    };
    if let Driver::Container(container) = &mut spec.driver {
        container.ports.insert("http".into(), 80);
    }
    let alloc = replica(1, &spec, Some(node.ports.0));
    node.add_desired([alloc.clone()]);
    node.ready(alloc.id);
    node.logged(alloc.id, "up");
    for path in ["/mark", "/hard", "/soft"] {
        assert!(get(node.ports.0, path).ends_with("welcome\n"), "{path}");
    }
    assert_eq!(stop(&mut node, alloc.id), Some(3));
}

#[test]
fn named_user_can_write_to_its_volume() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let changes = &["USER db", "ENV DATA=/not/in/image"];
    let spec = Image {
        name: "app",
        entrypoint: DATABASE,
        stop_signal: "SIGTERM",
        setup: "",
        changes,
        path: "/not/in/image",
    }
    .build(&engine);
    let users = [
        (None, "up as 999, start 1", (999, 998)),
        (Some("web:db"), "up as 101, start 2", (101, 998)),
    ];
    for ((user, line, (uid, gid)), n) in users.into_iter().zip(1..) {
        let alloc = replica(
            n,
            &WorkloadSpec {
                user: user.map(str::to_owned),
                ..spec.clone()
            },
            None,
        );
        node.add_desired([alloc.clone()]);
        node.logged(alloc.id, line);
        assert_eq!(ownership(&node, "app"), (uid, gid, 0o700));
        stop(&mut node, alloc.id);
    }
}
