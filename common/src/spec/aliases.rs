//! Keys of a project file that were released under another name.
//!
//! The standard name is the documented one. The released name stays valid, and the stored spec keeps using it.

use super::node::{Entry, Value};

/// The table that has the key, its released name and its standard name.
pub(super) const ALIASES: [(&str, &str, &str); 4] = [
    ("", "copies", "replicas"),
    ("build", "leave_out", "exclude"),
    ("backup", "copies_to", "secondary_destinations"),
    ("backup", "drill", "restore_test"),
];

/// Returns the standard name of a key of `table`.
pub(super) fn standard_key<'k>(table: &str, key: &'k str) -> &'k str {
    ALIASES
        .iter()
        .find(|(alias_table, released, _)| *alias_table == table && *released == key)
        .map_or(key, |(.., standard)| standard)
}

/// Returns the released name of a key of `table`.
pub(super) fn released_key<'k>(table: &str, key: &'k str) -> &'k str {
    ALIASES
        .iter()
        .find(|(alias_table, _, standard)| *alias_table == table && *standard == key)
        .map_or(key, |(_, released, _)| released)
}

/// Returns a dotted path within a workload, such as `backup.drill.every`, with standard names.
pub(super) fn standard_path(path: &str) -> String {
    let keys: Vec<&str> = path.split('.').collect();
    keys.iter()
        .enumerate()
        .map(|(depth, key)| standard_key(&keys[..depth].join("."), key))
        .collect::<Vec<_>>()
        .join(".")
}

/// Returns a path within a workload with the names that the stored spec uses.
pub(super) fn released_path(path: &[String]) -> Vec<String> {
    path.iter()
        .enumerate()
        .map(|(depth, key)| released_key(&path[..depth].join("."), key).to_owned())
        .collect()
}

/// Returns a path within a workload with the names that the file uses, so that an error points at an existing key.
pub(super) fn written_path(mut entries: &[Entry], path: &[String]) -> Vec<String> {
    let mut written = Vec::new();
    for key in path {
        let table = written.join(".");
        let entry = entries
            .iter()
            .find(|entry| standard_key(&table, &entry.key) == standard_key(&table, key));
        written.push(entry.map_or(key, |entry| &entry.key).clone());
        entries = match entry.map(|entry| &entry.node.value) {
            Some(Value::Table(children)) => children,
            _ => &[],
        };
    }
    written
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::ids::Name;
    use crate::spec::{
        ParseContext, ParsedProject, SpecErrors, check, config_template, explain_field, parse_toml,
    };

    fn parse(fields: &str) -> Result<ParsedProject, SpecErrors> {
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: "/srv".into(),
            environment: Name::new("prod").ok(),
        };
        parse_toml(
            "f",
            &format!("name = \"web\"\nrun = \"x\"\nvolumes = [\"shared data\"]\n{fields}\n"),
            &context,
        )
    }

    #[test]
    fn both_names_give_the_same_project() {
        let released = "copies = 3\nbuild = { leave_out = [\"a\"] }\nbackup = { copies_to = [\"node:b\"], drill = { every = \"2d\" } }";
        let standard = "replicas = 3\nbuild = { exclude = [\"a\"] }\n\
            backup = { secondary_destinations = [\"node:b\"], restore_test = { every = \"2d\" } }";
        let parsed = parse(standard).unwrap();
        assert_eq!(parsed, parse(released).unwrap());
        let stored = serde_json::to_value(parsed.spec.workloads.values().next().unwrap()).unwrap();
        assert_eq!(
            (&stored["copies"], &stored["build"]["leave_out"][0]),
            (&3.into(), &"a".into())
        );
        assert!(
            stored["backup"]["copies_to"][0] == "node:b" && stored["backup"]["drill"].is_object(),
            "{stored}"
        );
    }

    #[test]
    fn an_overlay_replaces_the_other_name() {
        for fields in [
            "copies = 1\n[env.prod]\nreplicas = 5",
            "replicas = 1\n[env.prod]\ncopies = 5",
        ] {
            assert_eq!(
                parse(fields)
                    .unwrap()
                    .spec
                    .workloads
                    .values()
                    .next()
                    .unwrap()
                    .replicas,
                Some(5),
                "{fields}"
            );
        }
    }

    #[test]
    fn setting_both_names_is_an_error() {
        for (fields, message) in [
            (
                "copies = 1\nreplicas = 1",
                "`replicas` is set twice: `copies` is its older name",
            ),
            (
                "[env.prod]\ncopies = 1\nreplicas = 2",
                "`replicas` is set twice: `copies` is its older name",
            ),
            (
                "backup = { drill = \"7d\", restore_test = \"7d\" }",
                "`backup.restore_test` is set twice: `drill` is its older name",
            ),
        ] {
            let errors = parse(fields).unwrap_err().errors;
            assert_eq!(
                errors
                    .iter()
                    .map(|error| &*error.message)
                    .collect::<Vec<_>>(),
                [message]
            );
        }
    }

    #[test]
    fn errors_use_the_standard_name_and_point_at_the_written_one() {
        for (fields, name, pointer) in [
            ("copies = \"x\"", "`replicas`", "/copies"),
            ("replicas = \"x\"", "`replicas`", "/replicas"),
            (
                "backup = { copies_to = [\"x\"] }",
                "`backup.secondary_destinations`",
                "/backup/copies_to",
            ),
            (
                "backup = { secondary_destinations = [\"x\"] }",
                "`backup.secondary_destinations`",
                "/backup/secondary_destinations",
            ),
            (
                "backup = { drill = { every = true } }",
                "`backup.restore_test.every`",
                "/backup/drill/every",
            ),
        ] {
            let error = parse(fields).unwrap_err().errors.remove(0);
            assert!(
                error.message.contains(name) && error.pointer() == pointer,
                "{error:?}"
            );
        }
        for typo in ["replica", "copes", "instances"] {
            assert_eq!(
                parse(&format!("{typo} = 1")).unwrap_err().errors[0]
                    .hint
                    .as_deref(),
                Some("did you mean `replicas`?")
            );
        }
    }

    #[test]
    fn errors_in_a_typed_spec_point_at_the_stored_name() {
        let mut project = parse("backup = { restore_test = \"7d\" }").unwrap().spec;
        project
            .workloads
            .values_mut()
            .next()
            .unwrap()
            .backup
            .as_mut()
            .unwrap()
            .secondary_destinations = vec!["x".into()];
        assert_eq!(
            check(&project)[0].pointer,
            "/workloads/web/backup/copies_to"
        );
    }

    #[test]
    fn explain_accepts_both_names() {
        let text = explain_field("replicas").unwrap();
        assert!(
            text.starts_with("replicas: ") && text.contains("alias    copies\n"),
            "{text}"
        );
        assert_eq!(explain_field("copies"), Some(text));
        assert!(
            explain_field("backup.drill")
                .unwrap()
                .starts_with("backup.restore_test: ")
        );
    }

    #[test]
    fn templates_have_the_replica_under_both_names() {
        let mut context = config_template::TemplateContext::default();
        context.replica.name = "web-0".into();
        let template = "{{ replica.name }} {{ copy.name }}";
        assert!(config_template::find_references(template).is_ok());
        assert_eq!(
            config_template::render(template, &context)
                .unwrap()
                .as_slice(),
            b"web-0 web-0"
        );
    }
}
