//! The volumes that a deploy adds for data that is meant to be kept.

use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::spec::{
    DataHint, ImageDeclarations, ParseContext, ProjectSpec, check, parse_toml,
};
use optimus_core::admission::automatic_volumes::{Written, add, release_unused};

use super::fleet::*;
use super::*;

const WEB: &str = "[service.web]\nrun = './serve'\n";
const IMAGE: &str = "[service.web]\nimage = 'web:1'\n";

fn parse(file: &str, hints: &[DataHint]) -> ProjectSpec {
    let context = ParseContext {
        default_project: Some(key("web").project),
        base_dir: "/srv".into(),
        environment: Some(key("web").environment),
    };
    let mut project = parse_toml("f", file, &context).unwrap().spec;
    for spec in project.workloads.values_mut() {
        spec.set_data_hints(hints);
    }
    project
}

/// Completes a project whose `web` has written the files `written`.
fn complete(fleet: &Fleet, file: &str, hints: &[DataHint], written: &[&str]) -> ProjectSpec {
    let found = |path: &&str| UnsavedPath {
        path: (*path).into(),
        is_directory: !path.contains('.'),
        files: 1,
        is_data: true,
    };
    let written = Written::from([(key("web").workload, written.iter().map(found).collect())]);
    let mut project = parse(file, hints);
    add(&fleet.state, &mut project, &written);
    let mut errors = check(&project);
    errors.retain(|error| !error.message.contains("was not uploaded"));
    assert_eq!(errors, []);
    project
}

/// Returns the `volumes` of a workload without their names.
fn mounts(project: &ProjectSpec, name: &str) -> String {
    let spec = &project.workloads[&key(name).workload];
    assert!(spec.labels.is_empty(), "hints must not be stored");
    let mut text = spec.placement.volume_entries().join(", ");
    for volume in &spec.placement.volumes {
        text = text.replace(&format!("{volume} "), "");
    }
    text
}

fn with_running_web() -> Fleet {
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", service(1));
    fleet.advance(60);
    assert!(fleet.state.workload(&key("web")).unwrap().stable.is_some());
    fleet
}

fn django() -> [DataHint; 3] {
    [
        DataHint::SqliteFile("shop.db".into()),
        DataHint::Uploads("media".into()),
        DataHint::SqliteDriver,
    ]
}

#[test]
fn new_service_gets_no_sqlite_volume_if_a_server_is_connected() {
    let both = "shared at media, at file shop.db";
    let database =
        "env.URL = '{{ databases.db.url }}'\n[database.db]\nengine = 'postgres'\nversion = '17'";
    for (settings, expected) in [
        ("", both),
        ("env.DATABASE_URL = 'postgres://db/shop'", "shared at media"),
        (database, "shared at media"),
        ("env.DB_CONNECTION = 'sqlite'", both),
        ("volumes = ['own at own']", "at own"),
    ] {
        let project = complete(&Fleet::new(1), &format!("{WEB}{settings}"), &django(), &[]);
        assert_eq!(mounts(&project, "web"), expected, "{settings}");
    }
}

#[test]
fn existing_service_gets_a_volume_once_it_has_written_and_then_keeps_it() {
    let mut fleet = with_running_web();
    assert_eq!(mounts(&complete(&fleet, WEB, &django(), &[]), "web"), "");
    let mut project = complete(&fleet, WEB, &django(), &["var/other.db"]);
    assert_eq!(mounts(&project, "web"), "at file var/other.db");

    fleet.deploy(
        "web",
        project.workloads.remove(&key("web").workload).unwrap(),
    );
    assert_eq!(
        mounts(&complete(&fleet, WEB, &[], &[]), "web"),
        "at file var/other.db"
    );
    assert_eq!(
        mounts(&complete(&fleet, WEB, &[DataHint::NoVolumes], &[]), "web"),
        ""
    );
}

#[test]
fn processes_of_one_application_share_its_database() {
    let file = format!("{WEB}[service.worker]\nrun = './work'\n");
    let project = complete(&with_running_web(), &file, &django(), &["shop.db"]);
    assert_eq!(mounts(&project, "worker"), "shared at file shop.db");
    let volumes = |name| &project.workloads[&key(name).workload].placement.volumes;
    assert_eq!(volumes("web"), volumes("worker"));
}

#[test]
fn writable_file_is_kept_if_it_is_data_or_has_been_written() {
    let file = format!(
        "{IMAGE}container.mounts = ['./a.db:/app/a.db', './b.db:/b.db:ro', './c.conf:/etc/c.conf']"
    );
    let new = complete(&Fleet::new(1), &file, &[], &[]);
    assert_eq!(mounts(&new, "web"), "at file /app/a.db");
    let existing = complete(&with_running_web(), &file, &[], &["/etc/c.conf"]);
    assert_eq!(mounts(&existing, "web"), "at file /etc/c.conf");
}

#[test]
fn only_an_image_with_a_volume_changes_its_new_service() {
    let keeps = |fleet: &Fleet, volumes: &[&str]| {
        let mut project = parse(IMAGE, &[]);
        let tentative = add(&fleet.state, &mut project, &Written::new());
        for spec in project.workloads.values_mut() {
            spec.set_declarations(ImageDeclarations {
                volumes: volumes.iter().map(|path| (*path).to_owned()).collect(),
                ..ImageDeclarations::default()
            });
        }
        release_unused(&mut project, &tentative);
        project != parse(IMAGE, &[])
    };
    assert!(keeps(&Fleet::new(1), &["/data"]));
    assert!(!keeps(&Fleet::new(1), &[]));
    assert!(!keeps(&with_running_web(), &["/data"]));
}
