//! Translates a Go template to Jinja. It covers variables, service lookups and secrets, and rejects any other action.

use optimus_common::spec::config_template::to_identifier;

use super::runtime::{append_tag, as_template, expression, find_service, references};
use super::task::{Piece, Workload};
use crate::model::sanitize_name;
use crate::source::Node;

/// What `.` or a loop variable refers to.
#[derive(Clone)]
enum Subject {
    /// The replicas of a service, by its name in Nomad.
    Service(String),
    Replica {
        host: Piece,
        port: Piece,
        name: Piece,
    },
    /// A path in Vault or in Nomad's variables.
    Secrets(String),
}

/// An open `range`, `with` or `if`.
struct Block {
    subject: Option<Subject>,
    /// The Jinja tag that ends the block. Without one, the body always applies, once.
    end: Option<&'static str>,
    /// Whether the text is in an `else` branch that never applies.
    is_skipping: bool,
}

struct Translator<'w, 'a, 's> {
    workload: &'w mut Workload<'a, 's>,
    node: &'w Node<'s>,
    output: String,
    blocks: Vec<Block>,
}

/// Returns the Jinja template, or the first action that has no translation.
pub(super) fn translate<'s>(
    workload: &mut Workload<'_, 's>,
    node: &Node<'s>,
    mut text: &str,
    delimiters: (&str, &str),
) -> Result<String, String> {
    let mut translator = Translator {
        workload,
        node,
        output: String::new(),
        blocks: Vec::new(),
    };
    while let Some((before, after)) = text.split_once(delimiters.0) {
        let (mut action, rest) = after
            .split_once(delimiters.1)
            .ok_or("an action is not closed")?;
        let trimmed = action
            .strip_prefix('-')
            .filter(|rest| rest.starts_with(char::is_whitespace));
        translator.text(if trimmed.is_some() {
            before.trim_end()
        } else {
            before
        });
        action = trimmed.unwrap_or(action);
        let trimmed = action
            .strip_suffix('-')
            .filter(|rest| rest.ends_with(char::is_whitespace));
        text = if trimmed.is_some() {
            rest.trim_start()
        } else {
            rest
        };
        action = trimmed.unwrap_or(action).trim();
        translator.action(action).ok_or_else(|| {
            format!(
                "`{{{{ {} }}}}` has no equivalent",
                action.lines().next().unwrap_or_default()
            )
        })?;
    }
    translator.text(text);
    if translator.blocks.is_empty() {
        Ok(translator.output)
    } else {
        Err("a block has no `end`".into())
    }
}

fn unquote(word: &str) -> Option<&str> {
    word.strip_prefix(['"', '`'])?.strip_suffix(['"', '`'])
}

impl Translator<'_, '_, '_> {
    fn write(&mut self, jinja: &str) {
        if !self.blocks.iter().any(|block| block.is_skipping) {
            append_tag(&mut self.output, jinja);
        }
    }

    /// Writes a block tag. The plus signs keep the whitespace around it, as Go does.
    fn tag(&mut self, tag: &str) {
        self.write(&format!("{{%+ {tag} +%}}"));
    }

    fn value(&mut self, pieces: &[Piece]) -> Option<()> {
        self.write(&as_template(pieces)?);
        Some(())
    }

    /// Writes literal text. Nomad expands no runtime variable in it, but input variables without a default remain.
    fn text(&mut self, text: &str) {
        for (literal, name) in references(text) {
            self.value(&[Piece::Text(literal.to_owned())]);
            let Some(name) = name else { continue };
            let secret = name
                .starts_with("var.")
                .then(|| self.workload.resolve(name))
                .flatten();
            self.value(&secret.unwrap_or_else(|| vec![Piece::Text(format!("${{{name}}}"))]));
        }
    }

    fn open(
        &mut self,
        subject: Option<Subject>,
        tags: Option<(String, &'static str)>,
    ) -> Option<()> {
        tags.iter().for_each(|(start, _)| self.tag(start));
        self.blocks.push(Block {
            subject,
            end: tags.map(|(_, end)| end),
            is_skipping: false,
        });
        Some(())
    }

    fn action(&mut self, action: &str) -> Option<()> {
        let spaced = action.replace(['(', ')'], " ");
        let words: Vec<&str> = spaced.split_whitespace().collect();
        let subject = self
            .blocks
            .iter()
            .rev()
            .find_map(|block| block.subject.clone());
        match (&words[..], subject) {
            _ if action.starts_with("/*") => Some(()),
            (["env", name], _) => {
                let name = unquote(name)?;
                let own = self.workload.task.node.peek()["env"]
                    .get(name)
                    .and_then(crate::model::scalar);
                let value = own.map(|text| {
                    self.workload
                        .interpolate(self.node, &text, Workload::resolve)
                });
                let value = value.or_else(|| self.workload.resolve(name))?;
                self.value(&value)
            }
            (["key", path], _) => self.secret(unquote(path)?, ""),
            (["with", "secret" | "nomadVar", path], _) => {
                self.open(Some(Subject::Secrets(unquote(path)?.into())), None)
            }
            (
                ["range", "service" | "nomadService", name]
                | ["range", .., ":=", "service" | "nomadService", name],
                _,
            ) => self.replicas(unquote(name)?, ""),
            (["with", "index", "service" | "nomadService", name, "0"], _) => {
                self.replicas(unquote(name)?, "[:1]")
            }
            (["with" | "if", "service" | "nomadService", name], _) => {
                let name = unquote(name)?;
                let tags = self
                    .lookup(name)
                    .err()
                    .map(|(list, _)| (format!("if {list}"), "endif"));
                self.open(
                    (words[0] == "with").then(|| Subject::Service(name.into())),
                    tags,
                )
            }
            (["range", "."], Some(Subject::Service(name))) => self.replicas(&name, ""),
            (["with", "index", ".", "0"], Some(Subject::Service(name))) => {
                self.replicas(&name, "[:1]")
            }
            (["if", "eq", index, "0"], Some(Subject::Replica { host, .. }))
                if index.starts_with('$') && !index.contains('.') =>
            {
                self.open(
                    None,
                    (!matches!(host, Piece::Text(_))).then(|| ("if loop.first".into(), "endif")),
                )
            }
            (["else"], _) => {
                let block = self.blocks.last_mut()?;
                block.is_skipping = block.end.is_none();
                self.tag("else");
                Some(())
            }
            (["end"], _) => {
                self.blocks
                    .pop()?
                    .end
                    .into_iter()
                    .for_each(|end| self.tag(end));
                Some(())
            }
            ([field], Some(Subject::Replica { host, port, name })) => {
                match field.split_once('.')?.1 {
                    "Address" => self.value(&[host]),
                    "Port" => self.value(&[port]),
                    "Node" | "ID" => self.value(&[name]),
                    _ => None,
                }
            }
            ([field], Some(Subject::Secrets(path))) => {
                let key = [".Data.data.", ".Data.", "."]
                    .iter()
                    .find_map(|prefix| field.strip_prefix(prefix))?
                    .trim_end_matches(".Value");
                if key.is_empty() || key.contains('.') {
                    None
                } else {
                    self.secret(&path, key)
                }
            }
            _ => None,
        }
    }

    fn secret(&mut self, path: &str, key: &str) -> Option<()> {
        let name = format!("{}_{key}", path.rsplit('/').next()?);
        let secret = self.workload.secret(
            name.trim_end_matches('_'),
            format!("{path} {key}").trim_end(),
        );
        self.workload.warn(
            self.node,
            format!("the values of {path} became secrets, which you must set"),
        );
        self.value(&[secret])
    }

    /// Returns the service name and port that reach all replicas, or else the list of replicas and their port's field.
    fn lookup(&mut self, service: &str) -> Result<(String, u16), (String, String)> {
        let list = |workload: &str| format!("services.{}", to_identifier(workload));
        // A query has the form TAG.NAME@DATACENTER.
        let name = service
            .split(['@', '|', '~'])
            .next()
            .and_then(|name| name.rsplit('.').next())
            .unwrap_or(service);
        if name != service {
            self.workload.warn(
                self.node,
                format!("the filters in `{service}` are not applied"),
            );
        }
        let Some((task, port)) = find_service(self.workload.all_tasks, name) else {
            let workload = sanitize_name(name);
            self.workload
                .warn(self.node, format!("service `{name}` is not in this job; deploy it as `{workload}` in the same environment"));
            return Err((list(&workload), "port".into()));
        };
        // The members of a cluster need the address of each peer.
        let number = port.inner.filter(|_| task.name != self.workload.task.name);
        number
            .map(|number| (task.name.clone(), number))
            .ok_or_else(|| {
                (
                    list(&task.name),
                    format!("ports.{}", to_identifier(&port.name)),
                )
            })
    }

    fn replicas(&mut self, service: &str, slice: &str) -> Option<()> {
        match self.lookup(service) {
            Ok((name, port)) => {
                let name = Piece::Text(name);
                self.open(
                    Some(Subject::Replica {
                        host: name.clone(),
                        port: Piece::Text(port.to_string()),
                        name,
                    }),
                    None,
                )
            }
            Err((list, port)) => {
                let [host, port, name] =
                    ["address", &port, "name"].map(|field| expression(format!("peer.{field}")));
                self.open(
                    Some(Subject::Replica { host, port, name }),
                    Some((format!("for peer in {list}{slice}"), "endfor")),
                )
            }
        }
    }
}
