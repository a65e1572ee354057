#![allow(clippy::unwrap_used)]

use super::*;
use crate::spec::{ParseContext, fields, parse_toml};

fn parse(kind: &str, text: &str) -> Option<WorkloadSpec> {
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: "/app".into(),
        environment: None,
    };
    let parsed = parse_toml(
        "optimus.toml",
        &format!("[{kind}.subject]\n{text}"),
        &context,
    )
    .ok()?;
    parsed.spec.workloads.into_values().next()
}

fn service(text: &str) -> WorkloadSpec {
    parse("service", text).unwrap()
}

/// Fails when a new key of the project file is missing from the table of fields.
#[test]
fn every_documented_example_can_be_set_and_reset() {
    let author = Override {
        by: "ana".into(),
        at: Timestamp(1),
        release: 2,
    };
    let mut tried = 0;
    // Only the project file says which variables are defaults.
    for field in fields::FIELDS
        .iter()
        .filter(|field| field.name != "env_defaults")
    {
        for kind in ["service", "job"] {
            for base in ["run = 'app'", "run = 'app'\nport = 'auto'", "image = 'app'"] {
                let wanted = parse(kind, &format!("{base}\n{}", field.example))
                    .or_else(|| parse(kind, field.example));
                let Some((file, wanted)) = parse(kind, base).zip(wanted) else {
                    continue;
                };
                let Ok(change) = Change::new(&file, None, &wanted, &[]) else {
                    continue;
                };
                let mut sorted = wanted;
                sorted.secrets.sort();
                sorted.network.domains.sort();
                assert_eq!(change.spec, sorted, "{}", field.name);
                let mut layers = Layers::new(&file, None);
                layers.edit(&change, &author);
                let mut merged = Layers::new(&file, None);
                merged.inherit(&layers.overrides, |_, _| true);
                assert_eq!(merged.spec, sorted, "{}", field.name);
                assert_eq!(layers.without_overrides(), file, "{}", field.name);
                tried += 1;
            }
        }
    }
    assert!(tried > fields::FIELDS.len(), "only {tried} examples");
}

/// Fails when a new key of a table is missing from the leaves, so that setting it would do nothing.
#[test]
fn an_override_holds_one_key_of_a_table_that_the_file_has() {
    let base = "image = 'app'\nport = 'auto'\nvolumes = ['data']\nbackup.rto = '9h'\nliveness.tcp = true\nrelease_command.run = 'migrate'";
    let file = service(base);
    let mut tried = 0;
    for field in fields::FIELDS
        .iter()
        .filter(|field| field.name.contains('.'))
    {
        let Some(wanted) = parse("service", &format!("{base}\n{}", field.example)) else {
            continue;
        };
        let Ok(change) = Change::new(&file, None, &wanted, &[]) else {
            continue;
        };
        let mut wanted = wanted;
        wanted.secrets.sort();
        wanted.network.domains.sort();
        assert_eq!(change.spec, wanted, "{}", field.name);
        let table = field.name.split('.').next().unwrap();
        let is_whole = [
            "io",
            "metrics",
            "disconnect",
            "autoscale",
            "runs",
            "files",
            "schedule",
        ]
        .contains(&table);
        assert!(is_whole || !change.set.contains(table), "{}", field.name);
        tried += 1;
    }
    assert!(tried > 60, "only {tried} examples");
}

#[test]
fn an_override_outlasts_a_change_of_its_neighbour_in_the_file() {
    let file = |command: &str, volumes: &str, more: &str| {
        service(&format!(
            "run = 'app'\nvolumes = [{volumes}]\nrelease_command.run = '{command}'\n{more}"
        ))
    };
    let rehearse = "release_command.rehearse = true";
    let first = file("migrate", "'a'", "");
    let change = Change::new(
        &first,
        None,
        &file("migrate", "'a', 'z at z'", rehearse),
        &[],
    )
    .unwrap();
    let author = Override {
        by: "ana".into(),
        at: Timestamp(1),
        release: 2,
    };
    let mut layers = Layers::new(&first, None);
    layers.edit(&change, &author);

    let second = file("migrate --all", "'b', 'a'", "");
    let mut merged = Layers::new(&second, None);
    merged.inherit(&layers.overrides, |field, _| {
        same_field(field, &first, &second)
    });
    assert_eq!(
        merged.spec,
        file("migrate --all", "'b', 'a', 'z at z'", rehearse)
    );

    let tables = ["release_command".into(), "volumes".into()];
    let reset = Change::new(&merged.spec, Some(&merged.overrides), &merged.spec, &tables);
    assert_eq!(reset.unwrap().spec, second);
}

#[test]
fn stored_override_of_a_table_becomes_overrides_of_its_changed_keys() {
    let file = service("run = 'app'\nrelease_command.run = 'migrate'");
    let spec = service("run = 'app'\nrelease_command = { run = 'migrate', rehearse = true }");
    let author = Override {
        by: "ana".into(),
        at: Timestamp(1),
        release: 2,
    };
    let mut layers = Layers::new(&file, None);
    layers.edit(
        &Change {
            spec,
            set: ["release_command".to_owned()].into(),
            reset: [].into(),
        },
        &author,
    );
    layers.overrides.split_tables();
    assert_eq!(
        layers.overrides.entries,
        [("release_command.rehearse".to_owned(), author)].into()
    );
}

#[test]
fn every_field_has_a_kind() {
    for name in field::PLAIN.iter().chain(field::COMPOSITE) {
        assert!(kind_of(name).is_some(), "{name}");
    }
    assert_eq!(kind_of("release_command.run"), Some(FieldKind::Code));
    assert_eq!(
        kind_of("release_command.rehearse"),
        Some(FieldKind::Standing)
    );
    assert_eq!(kind_of("domain.example.com"), Some(FieldKind::Standing));
}

#[test]
fn changes_that_need_the_source_and_unknown_resets_are_refused() {
    let current = service("run = 'app'");
    for (wanted, name) in [
        ("image = 'app'", "`image`"),
        ("run = 'app'\ndir = 'api'", "`dir`"),
    ] {
        let error = Change::new(&current, None, &service(wanted), &[]).unwrap_err();
        assert!(error.contains(name), "{error}");
    }
    let error = Change::new(&current, None, &current, &["cpu".into()]).unwrap_err();
    assert_eq!(error, "`cpu` is not overridden");
}

#[test]
fn health_check_does_not_override_the_update_policy() {
    let checked = service("run = 'app'\nport = 'auto'");
    let unchecked = service("run = 'app'\nport = 'auto'\nhealth = 'none'");
    assert_eq!(changed_fields(&checked, &unchecked), ["health"]);
    assert_eq!(
        Change::new(&checked, None, &unchecked, &[]).unwrap().spec,
        unchecked
    );
}

#[test]
fn removals_name_backups_domains_and_mounts() {
    let full = service(
        "run = 'app'\nport = 'auto'\ndomain = ['a.test', 'b.test']\nvolumes = ['data']\nbackup = '0 3 * * *'",
    );
    let bare = service("run = 'app'\nport = 'auto'\ndomain = 'a.test'");
    assert_eq!(
        removals(&full, &bare),
        [
            Removal::Backup,
            Removal::Domain("b.test".into()),
            Removal::Volume("data".into())
        ]
    );
    assert!(removals(&bare, &full).is_empty());
    let mut manual = full.clone();
    manual.backup.as_mut().unwrap().schedule = None;
    assert_eq!(removals(&full, &manual), [Removal::BackupSchedule]);
}
