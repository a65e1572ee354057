//! The keys of a project file that a spec stores under another name, and that stored project files can still have.

use super::error::SpecError;
use super::node::{Node, Value};

/// The table that has the key, its stored name and its name in a project file.
pub(super) const STORED_NAMES: [(&str, &str, &str); 4] = [
    ("", "copies", "replicas"),
    ("build", "leave_out", "exclude"),
    ("backup", "copies_to", "secondary_destinations"),
    ("backup", "drill", "restore_test"),
];

/// Returns a path within a workload with the names that the stored spec uses.
pub(super) fn stored_path(path: &[String]) -> Vec<String> {
    let stored_key = |(depth, key): (usize, &String)| {
        let table = path[..depth].join(".");
        let mut names = STORED_NAMES.iter();
        let found = names.find(|(of, _, name)| *of == table && name == key);
        found
            .map_or(key.as_str(), |(_, stored, _)| stored)
            .to_owned()
    };
    path.iter().enumerate().map(stored_key).collect()
}

/// Renames each stored name that one of the `errors` rejects, and returns whether there was one. A variable or a workload with
/// such a name causes no error, and so keeps it.
pub(super) fn rename_rejected(node: &mut Node, errors: &[SpecError]) -> bool {
    let Value::Table(entries) = &mut node.value else {
        return false;
    };
    let mut has_renamed = false;
    for entry in entries {
        let found = STORED_NAMES
            .iter()
            .find(|(_, stored, _)| *stored == entry.key);
        if let Some((.., name)) = found
            && errors.iter().any(|error| error.span == entry.key_span)
        {
            (*name).clone_into(&mut entry.key);
            has_renamed = true;
        }
        has_renamed |= rename_rejected(&mut entry.node, errors);
    }
    has_renamed
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::ids::Name;
    use crate::spec::{ParseContext, check, config_template, parse_stored_toml, parse_toml};

    const STORED: &str = "[service.copies]\nrun = 'x'\nvolumes = ['shared data']\ncopies = 3\nenv.drill = 'a'\nbuild.leave_out = ['a']\n\
        backup.copies_to = ['node:b']\nbackup.drill.every = '2d'\n[database.db]\nengine = 'postgres'\nversion = 17\n\
        backup.drill = false\n[env.prod.service.copies]\ncopies = 5\n[env.qa.service.copies]\nreplicas = 2\n";

    fn context() -> ParseContext {
        ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: "/srv".into(),
            environment: Name::new("prod").ok(),
        }
    }

    fn current() -> String {
        (STORED.replace("copies =", "replicas ="))
            .replace("leave_out", "exclude")
            .replace("copies_to", "secondary_destinations")
            .replace("backup.drill", "backup.restore_test")
    }

    #[test]
    fn stored_file_gives_the_same_project_with_either_name() {
        let expected = parse_toml("f", &current(), &context()).unwrap();
        assert_eq!(parse_stored_toml(STORED, &context()).unwrap(), expected);
        assert_eq!(parse_stored_toml(&current(), &context()).unwrap(), expected);
        assert!(parse_stored_toml(&STORED.replace("= 5", "= 'x'"), &context()).is_err());
    }

    #[test]
    fn new_file_with_a_stored_name_is_told_the_key() {
        let errors = parse_toml("f", STORED, &context()).unwrap_err().errors;
        let hints: Vec<_> = errors
            .iter()
            .filter_map(|error| error.hint.clone())
            .collect();
        for (.., name) in super::STORED_NAMES {
            assert!(
                hints.contains(&format!("did you mean `{name}`?")),
                "{name}: {hints:?}"
            );
        }
    }

    #[test]
    fn errors_in_a_typed_spec_point_at_the_stored_name() {
        let mut project = parse_toml("f", &current(), &context()).unwrap().spec;
        let service = project.workloads.values_mut().next().unwrap();
        service.backup.as_mut().unwrap().secondary_destinations = vec!["x".into()];
        assert_eq!(
            check(&project)[0].pointer,
            "/workloads/copies/backup/copies_to"
        );
    }

    #[test]
    fn stored_template_can_call_the_replica_a_copy() {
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
