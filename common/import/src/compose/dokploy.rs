//! Dokploy's `template.toml`, which gives the Compose file beside it variables, domains and files.

use std::collections::BTreeMap;

use optimus_common::spec::SecretFormat;
use serde_json::Value;

use super::Format;
use super::paths::{self, ProjectDir};
use super::secrets::{Deferred, Secrets, has_placeholder, is_secret_name, pieces, placeholder};
use super::template::{Template, report_shared_host};
use super::variables::{Interpolator, Scope, VALUE_MAX, Variable};
use crate::model::{Imported, Severity, scalar};
use crate::source::{Node, Source};
use crate::text::decode;

pub const FILE: &str = "template.toml";
/// The directory of the template's files, as seen from the Compose file.
const FILES_DIR: &str = "../files";
const NESTING_MAX: usize = 16;
const DOMAINS_MAX: usize = 100;
/// Variables of the user's shell that are not meant as answers to a template.
const SHELL_VARIABLES: [&str; 9] = [
    "HOME", "HOST", "HOSTNAME", "LANG", "PATH", "SHELL", "TERM", "USER", "USERNAME",
];

/// Returns the parsed `template.toml`, unless the directory has none or the file belongs to another tool.
pub(super) fn load(dir: &ProjectDir) -> Result<Option<Value>, String> {
    if !dir.is_file(FILE) {
        return Ok(None);
    }
    let bytes = dir.read(FILE)?;
    let text = decode(&bytes);
    let parsed = text.clone().and_then(|text| {
        // Dokploy's parser allows `[[config.mounts]]` after `mounts = []`.
        let is_empty_list = |line: &&str| {
            ["mounts=[]", "domains=[]"].contains(&line.trim().replace(' ', "").as_str())
        };
        let lenient = || {
            toml::from_str(
                &text
                    .split_inclusive('\n')
                    .filter(|line| !is_empty_list(line))
                    .collect::<String>(),
            )
        };
        toml::from_str::<Value>(&text)
            .or_else(|error| lenient().map_err(|_| describe(&text, &error)))
    });
    let is_template = |document: &Value| {
        let config = document["config"].as_object();
        config.is_some_and(|config| {
            config.is_empty()
                || ["domains", "env", "mounts"]
                    .iter()
                    .any(|key| config.contains_key(*key))
        })
    };
    match parsed {
        Ok(document) => Ok(Some(document).filter(is_template)),
        Err(cause)
            if text
                .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into())
                .contains("[config") =>
        {
            Err(format!("{FILE}: {cause}"))
        }
        Err(_) => Ok(None),
    }
}

fn describe(text: &str, error: &toml::de::Error) -> String {
    let before = text
        .get(..error.span().map_or(0, |span| span.start))
        .unwrap_or_default();
    format!(
        "line {}: {}",
        1 + before.matches('\n').count(),
        error.message()
    )
}

/// Evaluates `${helper}` and `${variable}` in the values of a template.
struct Evaluator<'t> {
    definitions: BTreeMap<String, String>,
    values: BTreeMap<String, String>,
    /// The variables that are being evaluated. Within its own value, a variable's name means the helper.
    pending: Vec<String>,
    secrets: &'t mut Secrets,
    imported: &'t mut Imported,
    domains: usize,
}

impl Evaluator<'_> {
    /// Evaluates `text`. A generated secret is named after `owner`.
    fn text(&mut self, text: &str, owner: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, (name, after))) = rest
            .split_once("${")
            .and_then(|(before, rest)| Some((before, rest.split_once('}')?)))
        {
            let value = self.variable(name)?.or_else(|| self.helper(name, owner));
            out.extend([before, &value.unwrap_or_else(|| format!("${{{name}}}"))]);
            if out.len() > VALUE_MAX {
                return Err(format!(
                    "the value of `{owner}` is longer than {} KiB",
                    VALUE_MAX >> 10
                ));
            }
            rest = after;
        }
        Ok(out + rest)
    }

    fn variable(&mut self, name: &str) -> Result<Option<String>, String> {
        let definition = self
            .definitions
            .get(name)
            .filter(|_| !self.pending.iter().any(|other| other == name));
        let Some(definition) = definition.cloned() else {
            return Ok(None);
        };
        if !self.values.contains_key(name) {
            if self.pending.len() >= NESTING_MAX {
                return Err(format!(
                    "variables are nested more than {NESTING_MAX} levels deep"
                ));
            }
            self.pending.push(name.to_owned());
            let value = self.text(&definition, name)?;
            self.pending.pop();
            self.values.insert(name.to_owned(), value);
        }
        Ok(self.values.get(name).cloned())
    }

    fn helper(&mut self, expression: &str, owner: &str) -> Option<String> {
        let (helper, argument) = expression.split_once(':').unwrap_or((expression, ""));
        let length = argument.parse::<u32>().ok().filter(|length| *length > 0);
        let mut generate = |format, length| {
            placeholder(&self.secrets.generate(&owner.to_uppercase(), format, length))
        };
        Some(match helper {
            "domain" => {
                self.domains += 1;
                placeholder(&format!("domain:{}", self.domains))
            }
            // Dokploy's passwords are lower-case, which matters where one serves as a user or bucket name.
            "password" if !is_secret_name(owner) => {
                generate(SecretFormat::Hex, length.unwrap_or(16))
            }
            "password" => generate(SecretFormat::Alphanumeric, length.unwrap_or(16)),
            "base64" => generate(SecretFormat::Base64, length.unwrap_or(32)),
            "hash" => generate(SecretFormat::Hex, length.unwrap_or(8)),
            "uuid" => format!(
                "{}-0000-4000-8000-{}",
                generate(SecretFormat::Hex, 8),
                generate(SecretFormat::Hex, 12)
            ),
            // Without a key, nothing can verify the token, so it is only a random string.
            "jwt" if argument.is_empty() || length.is_some() => {
                generate(SecretFormat::Hex, length.unwrap_or(32).saturating_mul(2))
            }
            "jwt" | "timestamp" | "timestamps" | "timestampms" => {
                let kind = if helper == "jwt" {
                    "signed tokens"
                } else {
                    "timestamps"
                };
                Deferred::Refused(&format!("Optimus does not generate {kind}; give `{owner}` a value in {FILE}, and also any key that it depends on")).placeholder()
            }
            // These must be the same at every deploy, and are of no use to the user as secrets.
            "randomPort" => self.fixed(
                owner,
                &(20_000 + owner.bytes().map(usize::from).sum::<usize>() % 10_000).to_string(),
            ),
            "username" => self.fixed(owner, "owner"),
            "email" => self.fixed(owner, "owner@example.com"),
            _ => return None,
        })
    }

    fn fixed(&mut self, owner: &str, value: &str) -> String {
        self.imported.warn(
            format!("{FILE}: {owner}"),
            format!("it is `{value}` instead of a random value"),
        );
        value.to_owned()
    }
}

/// Adds the template's variables to `scope`, and returns its routes and files.
pub(super) fn prepare(
    document: Value,
    scope: &mut Scope,
    interpolator: &mut Interpolator,
    imported: &mut Imported,
) -> Result<Template, String> {
    if document.to_string().contains("\\u0000") {
        return Err("a value contains a NUL character".into());
    }
    let source = Source::new(document);
    let config = source.root().get("config");
    let definition = |node: &Node<'_>| Some((node.key().to_owned(), node.text()?));
    let mut evaluator = Evaluator {
        definitions: source
            .root()
            .get("variables")
            .entries()
            .iter()
            .filter_map(definition)
            .collect(),
        values: BTreeMap::new(),
        pending: Vec::new(),
        secrets: &mut interpolator.secrets,
        imported,
        domains: 0,
    };
    let mut template = Template::new(Format::Dokploy);
    let hosts = read_domains(&config.get("domains"), &mut evaluator, &mut template)?;
    for mount in config.get("mounts").items() {
        // Dokploy uses no other keys of a mount.
        mount.mark_used();
        let Some(path) = mount
            .get("filePath")
            .text()
            .filter(|path| !path.ends_with('/'))
        else {
            continue;
        };
        let name = path.rsplit('/').next().unwrap_or_default();
        let content = evaluator.text(&mount.get("content").text().unwrap_or_default(), name)?;
        let path = paths::join(
            FILES_DIR,
            evaluator.text(&path, name)?.trim_start_matches('/'),
        );
        template.files.insert(path, hosts.apply(&content));
    }
    let mut variables = Vec::new();
    for (name, value) in read_env(&config.get("env")) {
        let value = hosts.apply(&evaluator.text(&value, &name)?);
        variables.push((name, value));
    }
    let project = scope.get("COMPOSE_PROJECT_NAME").cloned();
    let given = scope.clone();
    scope.extend(
        project
            .filter(|_| !given.contains_key("APP_NAME"))
            .map(|name| ("APP_NAME".to_owned(), name)),
    );
    template.dotenv.insert("APP_NAME".into());
    for (name, value) in variables {
        template.dotenv.insert(name.clone());
        if given.get(&name).is_some_and(|given| {
            given.origin != super::SHELL || !SHELL_VARIABLES.contains(&name.as_str())
        }) {
            continue;
        }
        if !has_placeholder(&value) {
            interpolator.record_unset(&name, "-", &value);
        }
        // Compose interpolates the `.env` that Dokploy writes, in which only `${NAME}` is left unescaped.
        let escaped = value.replace('$', "$$").replace("$${", "${");
        let value = interpolator.protected(&escaped, scope).unwrap_or(value);
        scope.insert(
            name,
            Variable {
                value,
                origin: FILE.into(),
            },
        );
    }
    config.get("isolated").mark_used(); // Every environment has its own network.
    for node in source.unused() {
        imported.note(
            Severity::Detail,
            format!("{FILE}: {}", node.path().join(".")),
            "skipped, because the key or its value is not supported",
        );
    }
    Ok(template)
}

/// Returns the assignments of `config.env`, which is a table, or a list of `NAME=value` lines and tables.
fn read_env(env: &Node<'_>) -> Vec<(String, String)> {
    env.mark_used();
    let mut pairs = Vec::new();
    for item in env.items() {
        let table = item.peek().as_object().into_iter().flatten();
        pairs.extend(table.filter_map(|(name, value)| Some((name.clone(), scalar(value)?))));
        let text = item.peek().as_str().unwrap_or_default();
        let has_quotes = text.trim_end().ends_with(['"', '\'']);
        let lines = text
            .splitn(if has_quotes { 1 } else { usize::MAX }, '\n')
            .map(str::trim)
            .filter(|line| !line.starts_with('#'));
        pairs.extend(
            lines
                .filter_map(|line| line.split_once('='))
                .map(|(name, value)| (name.trim().to_owned(), value.to_owned())),
        );
    }
    let unquote = |value: &str| {
        let value = value.trim();
        let inner = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        inner
            .unwrap_or_else(|| value.split(" #").next().unwrap_or(value).trim_end())
            .to_owned()
    };
    pairs
        .into_iter()
        .map(|(name, value)| (name, unquote(&value)))
        .collect()
}

/// The evaluated host names of the template's domains, longest first, each with its service.
struct Hosts(Vec<(String, String)>);

impl Hosts {
    /// Replaces the template's host names with references to the services' URLs.
    fn apply(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (host, service) in &self.0 {
            text = text.replace(host, &Deferred::Host(service).placeholder());
        }
        // A generated domain that is not routed as it is stands for the closest one that is.
        let replace = |name: &str| {
            let original = placeholder(name);
            match self
                .0
                .iter()
                .rfind(|(host, _)| host.contains(&original))
                .or(self.0.last())
            {
                _ if !name.starts_with("domain:") => original,
                Some((_, service)) => Deferred::Host(service).placeholder(),
                None => "localhost".to_owned(),
            }
        };
        pieces(&text)
            .flat_map(|(text, name)| [text.to_owned(), name.map(replace).unwrap_or_default()])
            .collect()
    }
}

fn read_domains(
    list: &Node<'_>,
    evaluator: &mut Evaluator<'_>,
    template: &mut Template,
) -> Result<Hosts, String> {
    let mut domains = list.items();
    if domains.len() > DOMAINS_MAX {
        return Err(format!("it has more than {DOMAINS_MAX} domains"));
    }
    let path_of = |domain: &Node<'_>| {
        domain
            .get("path")
            .text()
            .unwrap_or_default()
            .trim_end_matches('/')
            .to_owned()
    };
    domains.sort_by_key(|domain| !path_of(domain).is_empty());
    let mut hosts: Vec<(String, String)> = Vec::new();
    for domain in &domains {
        let service = domain
            .get("serviceName")
            .text()
            .ok_or("a domain has no `serviceName`")?;
        let port = evaluator.text(&domain.get("port").text().unwrap_or_default(), "port")?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or_else(|| format!("the domain of `{service}` has no valid `port`"))?;
        template.add_route(&service, Some(port), evaluator.imported);
        let host = evaluator.text(&domain.get("host").text().unwrap_or_default(), "host")?;
        let host = host.rsplit("://").next().unwrap_or_default();
        let path = path_of(domain);
        match hosts.iter().find(|(other, _)| other == host) {
            Some((_, owner)) if *owner != service && !path.is_empty() => {
                report_shared_host(evaluator.imported, &service, owner, &path)
            }
            None if host.contains('.') || has_placeholder(host) => {
                hosts.push((host.to_owned(), service))
            }
            _ => {}
        }
    }
    // Among hosts of equal length, the first in the file comes last, which makes it the fallback.
    hosts.reverse();
    hosts.sort_by_key(|(host, _)| std::cmp::Reverse(host.len()));
    Ok(Hosts(hosts))
}
