//! Resolves `extends`, with which a job or a worker shares the code and the variables of another workload.

use super::error::nearest;
use super::node::{Entry, Value};
use super::read::{Fields, RawWorkload, SpecReader};

const KEY: &str = "extends";
/// The inherited fields. Ports, domains, volumes and commands belong to one workload.
const INHERITED: [&str; 11] = [
    "build",
    "build_variables",
    "image",
    "container",
    "dir",
    "env",
    "env_defaults",
    "secrets",
    "user",
    "cpu",
    "memory",
];
/// The inherited keys of `container`, which are those needed to pull and start the image.
const INHERITED_CONTAINER: [&str; 5] = ["auth", "auth_secret", "pull", "entrypoint", "workdir"];

impl SpecReader<'_> {
    /// Adds the inherited fields to each workload. Overlays have been applied, so their values are inherited too.
    pub(super) fn resolve_extends(&mut self, mut workloads: Vec<RawWorkload>) -> Vec<RawWorkload> {
        let extended: Vec<_> = workloads
            .iter()
            .map(|workload| self.extended(workload, &workloads))
            .collect();
        for (workload, entries) in workloads.iter_mut().zip(extended) {
            if let Some(entries) = entries {
                workload.entries = entries;
            }
        }
        workloads
    }

    fn extended(&mut self, workload: &RawWorkload, all: &[RawWorkload]) -> Option<Vec<Entry>> {
        let is_database =
            |workload: &RawWorkload| workload.path.first().is_some_and(|word| word == "database");
        let own = Fields {
            entries: &workload.entries,
        };
        let node = own.get(KEY).filter(|_| !is_database(workload))?;
        let name = self.name(KEY, node)?;
        let bases: Vec<&RawWorkload> = all
            .iter()
            .filter(|base| !is_database(base) && base.entries.iter().all(|e| e.key != KEY))
            .collect();
        if let Some(base) = bases.iter().find(|base| base.name == name) {
            return Some(inherit(&base.entries, &workload.entries));
        }
        let cause = match all.iter().find(|other| other.name == name) {
            None => "the file does not define it",
            Some(other) if is_database(other) => "it is a database",
            Some(_) => "it has `extends` itself",
        };
        let names: Vec<&str> = bases.iter().map(|base| base.name.as_str()).collect();
        let suggestion = nearest(name.as_str(), &names).or(names.first().copied());
        let error = self.error(
            &node.span,
            Some(KEY),
            format!("cannot extend `{name}`: {cause}"),
        );
        error.hint = suggestion.map(|name| format!("did you mean `{name}`?"));
        error.path.splice(0..0, workload.path.iter().cloned());
        None
    }
}

fn inherit(base: &[Entry], own: &[Entry]) -> Vec<Entry> {
    let has_own_code = own.iter().any(|e| e.key == "build" || e.key == "image");
    let mut entries = own.to_vec();
    for entry in base.iter().filter(|e| INHERITED.contains(&e.key.as_str())) {
        let mut entry = entry.clone();
        match (entry.key.as_str(), &mut entry.node.value) {
            ("build" | "image" | "container" | "dir", _) if has_own_code => continue,
            ("container", Value::Table(keys)) => {
                keys.retain(|e| INHERITED_CONTAINER.contains(&e.key.as_str()))
            }
            _ => {}
        }
        let Some(existing) = entries.iter_mut().find(|e| e.key == entry.key) else {
            entries.push(entry);
            continue;
        };
        if let (Value::Table(keys), Value::Table(mut inherited)) =
            (&mut existing.node.value, entry.node.value)
        {
            inherited.retain(|e| keys.iter().all(|own| own.key != e.key));
            keys.extend(inherited);
        }
    }
    entries
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::Name;
    use crate::spec::{ParseContext, ParsedProject, parse_toml};

    const WEB: &str =
        "run = 'serve'\nbuild = 'auto'\nport = 'auto'\nenv.A = '1'\nenv.B = '1'\nsecrets = 'all'\n";

    fn parse(text: &str) -> Result<ParsedProject, String> {
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: "/srv/shop".into(),
            environment: Name::new("prod").ok(),
        };
        parse_toml("optimus.toml", text, &context).map_err(|errors| errors.to_string())
    }

    #[test]
    fn job_inherits_from_a_section_or_a_flat_workload() {
        for (header, overlay) in [
            ("[service.web]", "[env.prod.service.web]"),
            ("name = 'web'", "[env.prod]"),
        ] {
            let job = "[job.mail]\nextends = 'web'\nrun = 'mail'\nenv.B = '2'\n";
            let parsed = parse(&format!(
                "{header}\n{WEB}{job}{overlay}\nenv.A = '3'\n[env.prod.job.mail]\nenv.C = '4'\n"
            ))
            .unwrap();
            let name = Name::new("mail").unwrap();
            let job = &parsed.spec.workloads[&name];
            assert_eq!(job.env.values().collect::<Vec<_>>(), ["3", "2", "4"]);
            assert!(
                job.ports.is_empty()
                    && parsed.sources[&name].detect
                    && parsed.inherited[&name].secrets
            );
        }
    }

    #[test]
    fn unusable_base_is_an_error() {
        for (base, expected) in [
            ("wbe", "did you mean `web`?"),
            ("mail", "`extends` itself"),
            ("db", "is a database"),
        ] {
            let rest = format!(
                "[job.mail]\nextends = '{base}'\nrun = 'mail'\n[database.db]\nengine = 'valkey'\nversion = 9\n"
            );
            let error = parse(&format!("[service.web]\n{WEB}{rest}")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
