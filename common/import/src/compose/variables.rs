//! Interpolates `$NAME`, `${NAME}` and the forms with a default, an alternative or an error message.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::secrets::{Secrets, placeholder};
use crate::envfile;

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
const NESTING_MAX: usize = 16;
/// Maximum size of a value after interpolation.
const VALUE_MAX: usize = 256 << 10;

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
    /// The service that is being interpolated.
    service: Option<String>,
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
                .filter_map(|item| item.as_str()?.split_once('='));
            let mapped = service["environment"].as_object().into_iter().flatten();
            let mapped = mapped.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
            listed
                .chain(mapped)
                .for_each(|(name, template)| self.secrets.learn(name, template));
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
                let is_protected = path
                    .iter()
                    .skip(2)
                    .any(|key| PROTECTED_KEYS.contains(&key.as_str()));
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
        for envfile::Entry { line, name, value } in
            envfile::parse_templates(bytes).map_err(|cause| format!("{origin}: {cause}"))?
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

    /// Returns the value for a variable that is listed without one. An unset password becomes a required secret.
    pub fn inherit(&mut self, name: &str, scope: &Scope) -> Option<String> {
        match scope.get(name) {
            Some(Variable { value, origin }) => Some(self.secrets.protect(name, value, origin)),
            None => self.secrets.is_secret(name).then(|| self.require(name)),
        }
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
        let value = match (operator, variable) {
            ("+", None) => return Ok(String::new()),
            ("+", Some(_)) | ("-", None) => {
                self.expand(argument, scope, is_protected, depth + 1)?
            }
            (_, Some(Variable { value, origin })) if is_protected => {
                self.secrets.protect(name, value, origin)
            }
            (_, Some(variable)) => self.secrets.reveal(&variable.value),
            // Like Compose, a deploy is then refused until the value is set.
            (_, None) if is_protected && (operator == "?" || self.secrets.is_secret(name)) => {
                self.require(name)
            }
            ("?", None) => {
                return Err(format!(
                    "the required variable {name} is not set; set it in .env. {argument}"
                )
                .trim_end()
                .to_owned());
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

fn name_length(text: &str) -> usize {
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
        let expand = |text| Interpolator::default().expand(text, &scope, false, 0);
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
