//! Loads Compose files into one document: interpolation, `extends`, `include` and merging.

use std::collections::BTreeMap;

use optimus_detect::yaml;
use serde_json::{Value, json};

use super::merge::{is_remote, merge, normalize};
use super::paths::{self, ProjectDir};
use super::variables::{Interpolator, Scope};
use super::{Format, coolify, extension};
use crate::text::decode;

/// Maximum length of a chain of `extends` or `include`.
const CHAIN_MAX: usize = 16;
/// Maximum number of times that Compose files are read for one project.
const READS_MAX: usize = 1000;
const SECTIONS: [&str; 6] = [
    "services", "volumes", "networks", "secrets", "configs", "models",
];

pub(super) struct Loader<'d> {
    pub dir: &'d ProjectDir,
    pub interpolator: Interpolator,
    /// The variables of the services from included files, which have their own `.env`.
    pub included_scopes: BTreeMap<String, Scope>,
    pub format: Format,
    reads: usize,
}

/// Returns the strings of a value that is one string or a list of them.
fn strings(value: &Value) -> Vec<&str> {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
        .iter()
        .filter_map(Value::as_str)
        .collect()
}

impl<'d> Loader<'d> {
    pub fn new(dir: &'d ProjectDir) -> Self {
        Loader {
            dir,
            interpolator: Interpolator::default(),
            included_scopes: BTreeMap::new(),
            format: Format::Compose,
            reads: 0,
        }
    }

    /// Returns the variables of `env_files`, or else of the `.env` in `base`. Those of `outer` take precedence.
    pub fn scope(
        &mut self,
        base: &str,
        env_files: &[String],
        outer: &Scope,
    ) -> Result<Scope, String> {
        let default = Some(paths::join(base, ".env"))
            .filter(|path| env_files.is_empty() && self.dir.is_file(path));
        let mut scope = outer.clone();
        for path in env_files.iter().chain(&default) {
            let variables =
                self.interpolator
                    .env_file(&self.dir.read(path)?, paths::display(path), &scope)?;
            scope.extend(
                variables
                    .into_iter()
                    .filter(|(name, _)| !outer.contains_key(name)),
            );
        }
        Ok(scope)
    }

    /// Loads and merges `files`, whose relative paths are resolved against `base`.
    pub fn load(
        &mut self,
        files: &[String],
        base: &str,
        scope: &Scope,
        depth: usize,
    ) -> Result<Value, String> {
        let mut merged = json!({});
        for file in files {
            let in_file = |cause: String| format!("{}: {cause}", paths::display(file));
            for mut document in self.documents(file, base, scope)? {
                let original = document.clone();
                for (name, service) in document
                    .get_mut("services")
                    .and_then(Value::as_object_mut)
                    .into_iter()
                    .flatten()
                {
                    *service = self
                        .extended(&original, name, base, scope, 0)
                        .map_err(in_file)?;
                }
                let includes = document
                    .as_object_mut()
                    .and_then(|document| document.remove("include"))
                    .unwrap_or_default();
                for include in includes
                    .as_array()
                    .map_or(std::slice::from_ref(&includes), Vec::as_slice)
                    .iter()
                    .filter(|i| !i.is_null())
                {
                    self.include(&mut merged, include, base, scope, depth)
                        .map_err(in_file)?;
                }
                merge(&mut merged, document, "");
            }
        }
        Ok(merged)
    }

    /// Returns the interpolated documents of a file in long syntax.
    fn documents(&mut self, file: &str, base: &str, scope: &Scope) -> Result<Vec<Value>, String> {
        let in_file = |cause: String| format!("{}: {cause}", paths::display(file));
        self.reads += 1;
        if self.reads > READS_MAX {
            return Err(format!(
                "`include` and `extends` refer to more than {READS_MAX} files"
            ));
        }
        let mut documents = decode(&self.dir.read(file)?)
            .and_then(|text| yaml::parse(&text))
            .map_err(in_file)?;
        documents.retain(|document| !document.is_null());
        for document in &mut documents {
            let table = document
                .as_object_mut()
                .ok_or_else(|| in_file("the top level must be a mapping with `services`".into()))?;
            table.retain(|key, _| !key.starts_with("x-") || key == extension::KEY);
            if self.format == Format::Coolify {
                coolify::protect_contents(document);
            }
            self.interpolator
                .document(document, scope)
                .map_err(in_file)?;
            normalize(document, base);
        }
        Ok(documents)
    }

    /// Returns a service merged onto the service that it extends.
    fn extended(
        &mut self,
        document: &Value,
        name: &str,
        base: &str,
        scope: &Scope,
        depth: usize,
    ) -> Result<Value, String> {
        let mut service = document["services"]
            .get(name)
            .cloned()
            .ok_or_else(|| format!("`extends` refers to unknown service `{name}`"))?;
        let Some(extends) = service
            .as_object_mut()
            .and_then(|service| service.remove("extends"))
        else {
            return Ok(service);
        };
        if depth >= CHAIN_MAX {
            return Err(format!(
                "`extends` of service `{name}` forms a cycle, or a chain of more than {CHAIN_MAX} services"
            ));
        }
        check_keys(&extends, "extends", &["service", "file"])?;
        let parent = extends
            .as_str()
            .or(extends["service"].as_str())
            .ok_or_else(|| format!("`extends` of `{name}` names no service"))?;
        let mut merged = match extends["file"].as_str().map(|file| paths::join(base, file)) {
            None => self.extended(document, parent, base, scope, depth + 1)?,
            Some(file) => {
                let base = paths::parent(&file);
                let mut other = json!({});
                self.documents(&file, &base, scope)?
                    .into_iter()
                    .for_each(|document| merge(&mut other, document, ""));
                self.extended(&other, parent, &base, scope, depth + 1)?
            }
        };
        merge(&mut merged, service, "");
        Ok(merged)
    }

    /// Loads one entry of `include` as a project of its own, and adds its definitions to `merged`.
    fn include(
        &mut self,
        merged: &mut Value,
        include: &Value,
        base: &str,
        outer: &Scope,
        depth: usize,
    ) -> Result<(), String> {
        if depth >= CHAIN_MAX {
            return Err(format!(
                "`include` forms a cycle, or a chain of more than {CHAIN_MAX} files"
            ));
        }
        check_keys(
            include,
            "include",
            &["path", "env_file", "project_directory"],
        )?;
        let written = strings(include.get("path").unwrap_or(include));
        if written.iter().any(|path| is_remote(path)) {
            return Err(
                "a remote `include` is not supported; download the file and include it by its path"
                    .into(),
            );
        }
        let resolve = |written: Vec<&str>| {
            written
                .into_iter()
                .map(|path| paths::join(base, path))
                .collect::<Vec<_>>()
        };
        let files = resolve(written);
        let first = files.first().ok_or("an entry of `include` has no path")?;
        let own_base = include["project_directory"]
            .as_str()
            .map_or_else(|| paths::parent(first), |dir| paths::join(base, dir));
        let scope = self.scope(&own_base, &resolve(strings(&include["env_file"])), outer)?;
        let Value::Object(mut included) = self.load(&files, &own_base, &scope, depth + 1)? else {
            return Ok(());
        };
        included.remove("name");
        for section in SECTIONS {
            for (name, definition) in included
                .get(section)
                .and_then(Value::as_object)
                .into_iter()
                .flatten()
            {
                if merged[section]
                    .get(name)
                    .is_some_and(|existing| existing != definition)
                {
                    return Err(format!(
                        "{section}.{name} of {} conflicts with an earlier definition",
                        paths::display(first)
                    ));
                }
                if section == "services" {
                    self.included_scopes
                        .entry(name.clone())
                        .or_insert_with(|| scope.clone());
                }
            }
        }
        merge(merged, Value::Object(included), "");
        Ok(())
    }
}

/// Rejects unknown keys in a table that loading consumes.
fn check_keys(table: &Value, name: &str, known: &[&str]) -> Result<(), String> {
    let unknown = table
        .as_object()
        .into_iter()
        .flat_map(|table| table.keys())
        .find(|key| !known.contains(&key.as_str()));
    unknown.map_or(Ok(()), |key| {
        Err(format!("`{name}` has an unknown key `{key}`"))
    })
}
