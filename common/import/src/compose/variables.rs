//! Interpolates `$NAME`, `${NAME}` and the forms with a default, an alternative or an error message.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::secrets::{Secrets, placeholder};
use crate::envfile;
use crate::model::ImportedVariable;

/// The keys whose values may contain secret placeholders. Anywhere else, a variable is replaced by its value.
const PROTECTED_KEYS: [&str; 7] = [
    "environment",
    "command",
    "entrypoint",
    "test",
    "labels",
    "args",
    "content",
];
/// A database image does not start while one of these is empty, unless a variable with a waiver in its name is set.
const DATABASE_PASSWORDS: [&str; 3] = [
    "POSTGRES_PASSWORD",
    "MYSQL_ROOT_PASSWORD",
    "MARIADB_ROOT_PASSWORD",
];
const DATABASE_IMAGES: [&str; 6] = [
    "postgres",
    "postgis",
    "pgvector",
    "timescale",
    "mysql",
    "mariadb",
];
const PASSWORD_WAIVERS: [&str; 3] = ["AUTH_METHOD", "ALLOW_EMPTY", "RANDOM_ROOT"];
/// Maximum number of shared defaults that are expanded for one project, because they can refer to each other.
const EXPANSIONS_MAX: usize = 100_000;
const NESTING_MAX: usize = 16;
/// Maximum size of a value after interpolation.
pub(super) const VALUE_MAX: usize = 256 << 10;

#[derive(Clone)]
pub(super) struct Variable {
    pub value: String,
    /// The file that sets the variable, for messages.
    pub origin: String,
}

pub(super) type Scope = BTreeMap<String, Variable>;

/// The findings of all interpolation in a project.
#[derive(Default)]
pub(super) struct Interpolator {
    pub secrets: Secrets,
    /// Variables that became empty although they are unset or look like passwords, each with the service that uses it.
    pub empty: BTreeSet<(String, Option<String>)>,
    /// The variables that were used without a value.
    pub unset: BTreeMap<String, ImportedVariable>,
    /// An error for each required variable that has no value and cannot become a secret.
    pub missing: Vec<String>,
    /// The settings that use a generated value, but cannot refer to one.
    pub too_early: BTreeSet<String>,
    /// The secrets of the target environment, which stand in for unset passwords.
    pub stored_secrets: BTreeSet<String>,
    /// The passwords that were set to nothing, but keep their stored secret because the file needs a value.
    pub not_cleared: BTreeSet<String>,
    /// Defaults, before interpolation, that apply wherever their variable is used.
    pub shared_defaults: BTreeMap<String, String>,
    /// The variables without which a database does not start.
    database_passwords: BTreeSet<String>,
    expansions: usize,
    /// The service and the setting that are being interpolated.
    service: Option<String>,
    location: String,
}

impl Interpolator {
    /// Interpolates all values of a document.
    pub fn document(&mut self, document: &mut Value, scope: &Scope) -> Result<(), String> {
        for service in document["services"]
            .as_object()
            .into_iter()
            .flat_map(|services| services.values())
        {
            let listed = service["environment"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(|item| {
                    item.split_once('=')
                        .map_or((item, None), |(name, value)| (name, Some(value)))
                });
            let mapped = service["environment"].as_object().into_iter().flatten();
            let mapped = mapped.map(|(name, value)| (name.as_str(), value.as_str()));
            let assignments: Vec<(&str, Option<&str>)> = listed.chain(mapped).collect();
            let image = service["image"].as_str().unwrap_or_default();
            let is_database = DATABASE_IMAGES.iter().any(|word| image.contains(word));
            let is_waived = assignments
                .iter()
                .any(|(name, _)| PASSWORD_WAIVERS.iter().any(|word| name.contains(word)));
            for (name, template) in assignments {
                self.secrets.learn(name, template.unwrap_or_default());
                let variable = template.map_or(Some(name), |template| template.strip_prefix('$'));
                if let Some(variable) = variable
                    .filter(|_| is_database && DATABASE_PASSWORDS.contains(&name) && !is_waived)
                {
                    self.database_passwords
                        .insert(variable.trim_matches(['{', '}']).to_owned());
                }
            }
        }
        self.value(document, &mut Vec::new(), scope)
    }

    /// Interpolates all values under `value`, which is at `path` in its document.
    fn value(
        &mut self,
        value: &mut Value,
        path: &mut Vec<String>,
        scope: &Scope,
    ) -> Result<(), String> {
        match value {
            Value::Array(items) => items
                .iter_mut()
                .try_for_each(|item| self.value(item, path, scope))?,
            Value::Object(table) => {
                for (key, value) in table {
                    path.push(key.clone());
                    self.value(value, path, scope)?;
                    path.pop();
                }
            }
            Value::String(text) => {
                self.service = path.get(1).filter(|_| path[0] == "services").cloned();
                self.location = path.join(".");
                let is_protected = path
                    .iter()
                    .skip(2)
                    .any(|key| PROTECTED_KEYS.contains(&key.as_str()))
                    && !path.iter().any(|key| key.starts_with("x-"));
                *text = self
                    .expand(text, scope, is_protected, 0)
                    .map_err(|cause| format!("{}: {cause}", path.join(".")))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads an env file. Its values can refer to `outer` and, with lower precedence, to its earlier lines.
    pub fn env_file(&mut self, bytes: &[u8], origin: &str, outer: &Scope) -> Result<Scope, String> {
        self.service = None;
        let mut visible = outer.clone();
        let mut own = Scope::new();
        for envfile::Entry {
            line, name, value, ..
        } in envfile::parse_templates(bytes).map_err(|cause| format!("{origin}: {cause}"))?
        {
            let value = match value {
                Some(value) => self
                    .expand(&value, &visible, true, 0)
                    .map_err(|cause| format!("{origin}: line {line}: {cause}"))?,
                None => match self.inherit(&name, outer) {
                    Some(value) => value,
                    None => continue,
                },
            };
            let variable = Variable {
                value,
                origin: origin.to_owned(),
            };
            if !outer.contains_key(&name) {
                visible.insert(name.clone(), variable.clone());
            }
            own.insert(name, variable);
        }
        Ok(own)
    }

    /// Interpolates a value that may contain placeholders.
    pub fn protected(&mut self, text: &str, scope: &Scope) -> Result<String, String> {
        self.service = None;
        self.expand(text, scope, true, 0)
    }

    /// Returns the value for a variable that is listed without one.
    pub fn inherit(&mut self, name: &str, scope: &Scope) -> Option<String> {
        if let Some(Variable { value, origin }) = scope.get(name) {
            return Some(self.secrets.protect(name, value, origin));
        }
        if let Ok(Some(value)) = self.shared_default(name, scope, true, 0) {
            return Some(value);
        }
        let is_required = self.database_passwords.contains(name);
        self.record_unset(name, if is_required { "?" } else { "" }, "");
        (is_required || self.is_stored(name)).then(|| self.require(name))
    }

    /// Records a use of a variable without a value, given the operator and the text after it.
    pub fn record_unset(&mut self, name: &str, operator: &str, argument: &str) {
        let variable = self
            .unset
            .entry(name.to_owned())
            .or_insert_with(|| ImportedVariable {
                name: name.to_owned(),
                required: false,
                secret: false,
                default: None,
                message: None,
            });
        variable.required |= operator == "?";
        let text = if operator == "?" {
            &mut variable.message
        } else {
            &mut variable.default
        };
        if text.is_none() && operator != "+" && !argument.is_empty() {
            *text = Some(argument.replace('\0', ""));
        }
    }

    fn is_stored(&self, name: &str) -> bool {
        self.secrets.is_secret(name) && self.stored_secrets.contains(name)
    }

    fn shared_default(
        &mut self,
        name: &str,
        scope: &Scope,
        is_protected: bool,
        depth: usize,
    ) -> Result<Option<String>, String> {
        // While a default is expanded, it is out of the table, so it cannot refer to itself.
        let Some(default) = self.shared_defaults.remove(name) else {
            return Ok(None);
        };
        self.expansions += 1;
        if self.expansions > EXPANSIONS_MAX {
            return Err("the defaults of variables refer to each other too often".into());
        }
        if !default.contains("SERVICE_") {
            self.record_unset(name, "-", &default);
        }
        let value = self.expand(&default, scope, is_protected, depth + 1);
        self.shared_defaults.insert(name.to_owned(), default);
        value.map(Some)
    }

    fn require(&mut self, name: &str) -> String {
        placeholder(&self.secrets.add(name, None, &format!("${name}")))
    }

    fn expand(
        &mut self,
        text: &str,
        scope: &Scope,
        is_protected: bool,
        depth: usize,
    ) -> Result<String, String> {
        if depth > NESTING_MAX {
            return Err(format!(
                "variables are nested more than {NESTING_MAX} levels deep"
            ));
        }
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            out.push_str(before);
            let (expression, after) = match after.strip_prefix('{') {
                Some(inner) => split_at_closing_brace(inner)
                    .ok_or("`${` has no closing `}`; write a literal `$` as `$$`")?,
                None if name_length(after) > 0 => after.split_at(name_length(after)),
                None => {
                    out.push('$');
                    rest = after.strip_prefix('$').unwrap_or(after);
                    continue;
                }
            };
            out.push_str(&self.substitute(expression, scope, is_protected, depth)?);
            if out.len() > VALUE_MAX {
                return Err(format!("the value is longer than {} KiB", VALUE_MAX >> 10));
            }
            rest = after;
        }
        Ok(out + rest)
    }

    /// Evaluates the text between `${` and `}`.
    fn substitute(
        &mut self,
        expression: &str,
        scope: &Scope,
        is_protected: bool,
        depth: usize,
    ) -> Result<String, String> {
        let (name, modifier) = expression.split_at(name_length(expression));
        let (empty_is_unset, modifier) = modifier
            .strip_prefix(':')
            .map_or((false, modifier), |rest| (true, rest));
        let (operator, argument) = modifier.split_at_checked(1).unwrap_or(("", modifier));
        if name.is_empty() || !(matches!(operator, "-" | "+" | "?") || name == expression) {
            return Err("`${` must start a variable such as ${NAME} or ${NAME:-default}; write a literal `$` as `$$`".into());
        }
        let variable = scope
            .get(name)
            .filter(|variable| !(empty_is_unset && variable.value.is_empty()));
        // A template lists its optional variables without a value, which is not a request to clear them.
        let is_blanked = scope
            .get(name)
            .is_some_and(|set| set.value.is_empty() && set.origin != super::DOKPLOY_FILE);
        let is_cleared = is_blanked
            && operator == "-"
            && argument.is_empty()
            && !self.shared_defaults.contains_key(name);
        // A default must not reset a password that the environment has.
        if variable.is_none()
            && operator != "+"
            && is_protected
            && !is_cleared
            && self.is_stored(name)
        {
            if is_blanked {
                self.not_cleared.insert(name.to_owned());
            }
            self.record_unset(name, operator, argument);
            return Ok(self.require(name));
        }
        if variable.is_none()
            && operator != "+"
            && let Some(value) = self.shared_default(name, scope, is_protected, depth)?
        {
            return Ok(value);
        }
        let is_required =
            operator == "?" || (operator.is_empty() && self.database_passwords.contains(name));
        if variable.is_none() {
            self.record_unset(name, if is_required { "?" } else { operator }, argument);
        }
        let value = match (operator, variable) {
            ("+", None) => return Ok(String::new()),
            ("+", Some(_)) | ("-", None) => {
                self.expand(argument, scope, is_protected, depth + 1)?
            }
            (_, Some(Variable { value, origin })) if is_protected => {
                self.secrets.protect(name, value, origin)
            }
            (_, Some(variable)) => {
                if !self.secrets.is_known(&variable.value) {
                    self.too_early
                        .insert(self.location.trim_start_matches("services.").to_owned());
                }
                self.secrets.reveal(&variable.value)
            }
            // Like Compose, a deploy is then refused until the value is set.
            (_, None) if is_protected && (is_required || self.is_stored(name)) => {
                self.require(name)
            }
            ("?", None) => {
                let error = format!(
                    "{}: the required variable {name} is not set; set it in .env. {argument}",
                    self.location
                );
                self.missing
                    .push(error.trim_end_matches([' ', '.']).to_owned());
                return Ok(String::new());
            }
            (_, None) => String::new(),
        };
        if value.is_empty()
            && (self.secrets.is_secret(name) || (operator.is_empty() && variable.is_none()))
        {
            self.empty.insert((name.to_owned(), self.service.clone()));
        }
        Ok(value)
    }
}

/// Returns the variable and the text after `:-`, `-`, `:?` or `?`, if `text` starts with such an expression.
pub(super) fn leading_default(text: &str) -> Option<(&str, &str)> {
    let (expression, _) = split_at_closing_brace(text.strip_prefix("${")?)?;
    let (name, modifier) = expression.split_at(name_length(expression));
    let default = modifier
        .strip_prefix(':')
        .unwrap_or(modifier)
        .strip_prefix(['-', '?'])?;
    (!default.is_empty()).then_some((name, default))
}

pub(super) fn name_length(text: &str) -> usize {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return 0;
    }
    text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .unwrap_or(text.len())
}

/// Splits the text after `${` around the matching `}`. If a default has an unmatched `{`, the last `}` ends it.
fn split_at_closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut depth = 1;
    let matching = text.find(|c: char| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0
    });
    let end = matching.or_else(|| text.rfind('}'))?;
    Some((&text[..end], &text[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_the_specification_are_evaluated() {
        let variable = |(name, value): (&str, &str)| {
            (
                name.to_owned(),
                Variable {
                    value: value.into(),
                    origin: ".env".into(),
                },
            )
        };
        let scope = Scope::from([("A", "a"), ("EMPTY", "")].map(variable));
        let expand = |text| {
            let mut interpolator = Interpolator::default();
            let value = interpolator.expand(text, &scope, false, 0);
            interpolator.missing.pop().map_or(value, Err)
        };
        for (text, expected) in [
            ("$A ${A}b $Ab $$A $ 5$ $1", "a ab  $A $ 5$ $1"),
            ("${EMPTY:-x}|${EMPTY-x}|${UNSET-x}", "x||x"),
            ("${A:+x}|${EMPTY:+x}|${EMPTY+x}|${UNSET+x}", "x||x|"),
            ("${UNSET:-${OTHER:-$A}}-${A:?}", "a-a"),
            ("${UNSET:-{\"a\": {}}}!", "{\"a\": {}}!"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
        for text in [
            "${A",
            "${}",
            "${A:1}",
            "${A/x/y}",
            "${EMPTY:?needed}",
            "${UNSET?}",
        ] {
            assert!(expand(text).is_err(), "{text}");
        }
    }
}
