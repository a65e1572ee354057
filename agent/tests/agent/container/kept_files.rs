//! Tests that the files of an ended container are kept, and seed a new volume.

use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::model::kept_files::KeptFiles;
use optimus_common::protocol::Phase;
use optimus_common::spec::VolumeMount;
use optimus_test_support::desired;

use super::engine::{Engine, IMAGE};
use super::{container_spec_with, node};

/// Writes to the layer and to the image's `VOLUME`, and once more when it is stopped.
const WRITER: &str = "mkdir -p /app/uploads; echo photo >/app/uploads/a; chown -R 7:7 /app/uploads; echo note >/report
    echo row >/db/rows; trap 'echo last >>/db/rows; exit' TERM; echo written; sleep 600 & wait";
const READER: &str =
    "echo $(cat /app/uploads/a /db/rows; stat -c %u /app/uploads /app/uploads/a); exec sleep 600";

fn check(engine: &Engine) {
    let image = "optimus-test/declares:1";
    engine.docker(&["create", "--name", "base", "--network=none", IMAGE, "true"]);
    engine.docker(&["commit", "--change", "VOLUME /db", "base", image]);
    let spec = |line| container_spec_with(line, |container| container.image = image.into());
    let mut node = node(engine);
    let old = desired(1, &spec(WRITER));
    node.add_desired([old.clone()]);
    node.logged(old.id, "written");
    node.stop(old.id);
    node.until(old.id, "stopped", |status| status.phase == Phase::Stopped);

    let mut mounting = spec(READER);
    for (name, path) in [("uploads", "/app/uploads"), ("db", "/db")] {
        mounting.placement.volumes.push(name.parse().unwrap());
        mounting.placement.mounts.push(VolumeMount {
            volume: name.parse().unwrap(),
            path: path.into(),
        });
    }
    let new = desired(2, &mounting);
    node.add_desired([new.clone()]);
    node.logged(new.id, "photo row last 7 7");

    let key = old.key.clone();
    let (_, json) = node.attach(old.id, AttachRequest::ListKept { key }, &[]);
    let listed: Vec<KeptFiles> = serde_json::from_slice(&json).unwrap();
    let request = AttachRequest::DownloadKept {
        key: old.key,
        id: listed[0].id.clone(),
        path: "/report".into(),
    };
    let (exit, archive) = node.attach(old.id, request, &[]);
    assert_eq!(exit, AttachExit::Code(0));
    assert!(String::from_utf8_lossy(&archive).contains("note\n"));
    assert!(node.stop_all());
}

#[test]
fn layer_and_image_volume_seed_new_volumes_and_the_rest_is_kept() {
    check(&Engine::new());
}

#[test]
fn podman_keeps_the_same_files() {
    check(&Engine::podman());
}
