//! Tests that updates have one writer, and that edits of the file leave every mount its data.

use optimus_common::spec::StackStorage;
use serde_json::json;

use super::*;

/// Converts `compose` for an environment, which then has the result's volumes, mounts and records.
fn deploy(
    storage: &mut StackStorage,
    compose: &str,
    files: &[(&str, &str)],
) -> Result<Vec<String>, String> {
    let options = Options {
        storage: storage.clone(),
        ..Options::default()
    };
    let result = try_convert(&[&[("compose.yaml", compose)], files].concat(), &options)?;
    let specs = result.spec.workloads.iter();
    storage.mounts = specs
        .flat_map(|(name, spec)| spec.mounted_volumes(name))
        .collect();
    storage
        .volumes
        .extend(storage.mounts.iter().map(|mount| mount.volume.clone()));
    for record in result.imported.volume_sources {
        if storage
            .sources
            .iter()
            .all(|old| old.source != record.source)
        {
            storage.sources.push(record);
        }
    }
    let mounts = storage.mounts.iter();
    Ok(mounts
        .map(|mount| format!("{} {} {}", mount.workload, mount.target, mount.data()))
        .collect())
}

#[test]
fn service_stops_first_unless_it_is_routed_and_writes_nothing() {
    for (settings, surge) in [
        ("restart: always", json!(0)),
        ("ports: [5432]", json!(0)),
        ("ports: [3000], volumes: ['/srv/a:/a']", json!(0)),
        ("ports: [3000], volumes: ['a:/a']", json!(0)),
        (
            "ports: [3000], deploy: { update_config: { order: stop-first } }",
            json!(0),
        ),
        ("x-optimus: { update: { deadline: 5m } }", json!(0)),
        ("ports: [3000], volumes: ['a:/a:ro']", json!(null)),
        (
            "expose: [80], x-optimus: { domain: a.example }",
            json!(null),
        ),
        ("x-optimus: { update: canary }", json!(null)),
        ("x-optimus: { update: { max_surge: 2 } }", json!(2)),
        (
            "deploy: { update_config: { order: start-first } }",
            json!(1),
        ),
    ] {
        let result = convert(
            &format!("services: {{ a: {{ image: x, {settings} }} }}"),
            &[],
        );
        assert_eq!(
            result.service("a")["update"]["max_surge"],
            surge,
            "{settings}"
        );
        // The control plane decides the same for a release that has no such setting.
        let mut spec = result.workload("a");
        let is_derived = surge == 0 && !settings.contains("order");
        spec.update.max_surge.take_if(|_| is_derived);
        assert_eq!(
            spec.stops_first_as_compose_service(),
            is_derived,
            "{settings}"
        );
    }
}

#[test]
fn unrelated_edits_leave_each_mount_its_volume() {
    let wiki = "services:\n  wiki: { image: x, volumes: ['./data:/wiki', './files:/files'] }\n";
    let both = format!("{wiki}  cache: {{ image: x, volumes: ['data:/cache'] }}");
    let readme = [("files/README", "")];
    for state in ["recorded", "without records", "removed"] {
        let mut storage = StackStorage::default();
        deploy(&mut storage, wiki, &[]).unwrap();
        match state {
            "without records" => storage.sources.clear(),
            "removed" => storage.mounts.clear(),
            _ => {}
        }
        let expected = ["cache /cache data2", "wiki /files files", "wiki /wiki data"];
        assert_eq!(
            deploy(&mut storage, &both, &readme).unwrap(),
            expected,
            "{state}"
        );
        assert_eq!(
            deploy(&mut storage, &both, &readme).unwrap(),
            expected,
            "{state}"
        );
        let read_only = both.replace(":/files", ":/files:ro");
        assert_eq!(
            deploy(&mut storage, &read_only, &readme).unwrap().len(),
            2,
            "{state}"
        );
    }
}

#[test]
fn name_of_a_volume_selects_its_data() {
    let file = |name: &str| {
        format!(
            "services: {{ db: {{ image: x, volumes: ['pg:/db'] }} }}\nvolumes: {{ pg: {{ {name} }} }}"
        )
    };
    let mut storage = StackStorage::default();
    for (name, volume) in [
        ("", "pg"),
        ("name: shop_pg", "pg"),
        ("name: pg-v2", "pg-v2"),
        ("", "pg"),
    ] {
        assert_eq!(
            deploy(&mut storage, &file(name), &[]).unwrap(),
            [format!("db /db {volume}")]
        );
    }
    // Release 0.3.0 ignored the name.
    let mut storage = StackStorage::default();
    deploy(&mut storage, &file(""), &[]).unwrap();
    storage.sources.clear();
    for (name, volume) in [
        ("name: pg-v1", "pg"),
        ("name: pg-v2", "pg-v2"),
        ("name: pg-v1", "pg"),
    ] {
        assert_eq!(
            deploy(&mut storage, &file(name), &[]).unwrap(),
            [format!("db /db {volume}")]
        );
    }
}

#[test]
fn nested_directories_and_subpaths_share_a_volume() {
    let player = "services:\n  player: { image: x, volumes: ['./media/movies:/movies'] }\n";
    let both = format!("{player}  saver: {{ image: x, volumes: ['./media:/source:ro'] }}");
    let mut storage = StackStorage::default();
    let mounts = deploy(&mut storage, &both, &[("media/movies/.gitkeep", "")]).unwrap();
    assert_eq!(
        mounts,
        ["player /movies media/movies", "saver /source media"]
    );
    assert_eq!(deploy(&mut storage, player, &[]).unwrap(), mounts[..1]);

    // The directory already has a volume, which cannot become part of another.
    let mut storage = StackStorage::default();
    deploy(&mut storage, player, &[]).unwrap();
    let refusal = deploy(&mut storage, &both, &[]).unwrap_err();
    assert!(
        refusal.contains("mount ./media/movies at /source/movies"),
        "{refusal}"
    );
    deploy(
        &mut storage,
        &both.replace("ro'", "ro', './media/movies:/source/movies'"),
        &[],
    )
    .unwrap();

    let file = |subpath: &str| {
        format!(
            "services: {{ a: {{ image: x, volumes: [{{ type: volume, source: v, target: /a, volume: {{ subpath: '{subpath}' }} }}] }} }}"
        )
    };
    let mut storage = StackStorage::default();
    assert!(deploy(&mut storage, &file("x/../../y"), &[]).is_err());
    deploy(&mut storage, &file(""), &[]).unwrap();
    let mut older = StackStorage {
        sources: vec![],
        ..storage.clone()
    };
    assert_eq!(
        deploy(&mut storage, &file("./x/y/"), &[]).unwrap(),
        ["a /a v/x/y"]
    );
    assert!(
        deploy(&mut older, &file("x"), &[])
            .unwrap_err()
            .contains("would hide it")
    );
}

#[test]
fn discarded_files_are_reported() {
    let compose =
        "services: { a: { image: x, volumes: ['./app:/app', './src:/src', './b.db:/b.db'] } }";
    let result = convert(
        compose,
        &[("app/app.db", ""), ("src/a.js", ""), ("b.db", "")],
    );
    let first = &result.imported.notes().shown[0];
    assert!(
        first.severity == crate::Severity::Breaks && first.why.contains("app/app.db"),
        "{first:?}"
    );
    assert!(
        result
            .imported
            .notes()
            .shown
            .iter()
            .all(|note| !note.why.contains("b.db"))
    );
    result.assert_warns("a.volumes.1", "lost at every restart");
    result.assert_warns("volumes", "outside its volumes");
}

#[test]
fn error_in_an_extension_names_its_line() {
    let temp = tempfile::tempdir().unwrap();
    let compose = "x-optimus:\n  priority: high\nservices:\n  my_web:\n    image: x\n    x-optimus:\n      update: { paralel: 2 }\n";
    fs::write(temp.path().join("compose.yaml"), compose).unwrap();
    let imported = read(temp.path(), &Options::default()).unwrap();
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: temp.path().into(),
        environment: None,
    };
    let errors = parse_toml("f", &imported.to_project_file("compose.yaml"), &context).unwrap_err();
    let lines = imported.origins.describe(&errors).join("\n");
    for place in [
        "compose.yaml:2: x-optimus.priority",
        "compose.yaml:7: services.my_web.x-optimus.update",
    ] {
        assert!(lines.contains(place), "{lines}");
    }
}
