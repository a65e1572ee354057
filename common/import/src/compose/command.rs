//! Converts `command`, `entrypoint` and `pre_stop`, and passes secrets to commands through variables.

use super::known_images;
use super::project::{Project, Service};
use super::secrets::{Deferred, has_placeholder, pieces, placeholder};
use crate::model::{Severity, unused_name};
use crate::source::Node;

const RUN: &str = "run";
const ENTRYPOINT: &str = "container.entrypoint";

/// Collects the commands in `service.commands`.
pub(super) fn read(project: &mut Project<'_>, service: &mut Service<'_>) -> Result<(), String> {
    let node = service.node.clone();
    let mut command = arguments(project, &node.get("command"))?.unwrap_or_default();
    let mut entrypoint = arguments(project, &node.get("entrypoint"))?;
    if let Some(cleared) = entrypoint
        .as_mut()
        .filter(|entrypoint| entrypoint.iter().all(String::is_empty))
    {
        if command.is_empty() {
            project.report_as(
                Severity::Breaks,
                &node.get("entrypoint"),
                "the image's entrypoint can only be replaced; set `container.entrypoint`",
            );
        }
        *cleared = std::mem::take(&mut command);
    }
    let hook = node
        .get("pre_stop")
        .items()
        .first()
        .map(|hook| arguments(project, &hook.get("command")))
        .transpose()?
        .flatten();
    let commands = [
        (RUN, command),
        (ENTRYPOINT, entrypoint.unwrap_or_default()),
        ("before_stop", hook.unwrap_or_default()),
    ];
    service.commands.extend(
        commands
            .into_iter()
            .filter(|(_, arguments)| !arguments.is_empty()),
    );
    Ok(())
}

/// Returns whether the service may run another program than its image's, or run it on another port.
pub(super) fn is_overridden(service: &Service<'_>) -> bool {
    let only_flags = |run: &Vec<String>| {
        run[0].starts_with("--") && !run.iter().any(|flag| flag.contains("port"))
    };
    !service.commands.get(RUN).is_none_or(only_flags) || service.commands.contains_key(ENTRYPOINT)
}

fn arguments(project: &mut Project<'_>, node: &Node<'_>) -> Result<Option<Vec<String>>, String> {
    if node.peek().is_array() {
        return Ok(Some(node.items().iter().filter_map(Node::text).collect()));
    }
    let Some(line) = node.text() else {
        return Ok(None);
    };
    let (words, operator) =
        split(&line).ok_or_else(|| format!("`{}` has an unclosed quote", node.key()))?;
    if let Some(operator) = operator {
        project.warn(
            node,
            format!(
                "as in Compose, the command ends at `{operator}`; use `sh -c` for shell syntax"
            ),
        );
    }
    Ok(Some(words))
}

/// Splits a command line as Compose does, without a shell. Also returns the shell operator that ended it, if any.
fn split(line: &str) -> Option<(Vec<String>, Option<char>)> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => word.get_or_insert_default().push(chars.next()?),
            (c, Some(open)) if c == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                words.extend(word.filter(|word| c != '>' || word.parse::<u8>().is_err()));
                return Some((words, Some(c)));
            }
            (c, _) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some((words, None))
}

/// Writes `service.commands` to the workload. A command with a secret runs through a shell that inserts it.
pub(super) fn write(project: &mut Project<'_>, service: &mut Service<'_>) {
    let mut commands = std::mem::take(&mut service.commands);
    let has_secret =
        |arguments: &Vec<String>| arguments.iter().any(|argument| has_placeholder(argument));
    if [RUN, ENTRYPOINT]
        .into_iter()
        .filter_map(|field| commands.get(field))
        .any(has_secret)
    {
        match commands
            .remove(ENTRYPOINT)
            .or_else(|| known_images::entrypoint(service).map(|program| vec![program.to_owned()]))
        {
            Some(mut entrypoint) => {
                entrypoint.extend(commands.remove(RUN).unwrap_or_default());
                commands.insert(ENTRYPOINT, entrypoint);
            }
            None => report_shell(
                project,
                &service.node.get("command"),
                commands.get(RUN).map_or("", |run| &run[0]),
            ),
        }
    }
    for (field, arguments) in commands {
        let arguments = if has_secret(&arguments) {
            through_shell(service, &arguments)
        } else {
            arguments
        };
        service.set(field, arguments);
    }
}

/// Reports that a command, which starts with `program`, now reaches the image's entrypoint as a call of /bin/sh.
fn report_shell(project: &mut Project<'_>, command: &Node<'_>, program: &str) {
    let remedy = "set `entrypoint` to that of the image, or pass the value in a variable";
    if program.starts_with('-') {
        project.refuse(command, format!("the options contain a secret or a generated value, which only a shell can insert; {remedy}"));
    } else if !["sh", "bash", "ash"].contains(&program.rsplit('/').next().unwrap_or(program)) {
        let why = format!(
            "it contains a secret or a generated value, so it now starts with /bin/sh; if the image's entrypoint does not run its arguments as a command, {remedy}"
        );
        project.note(Severity::Breaks, command, why);
    }
}

/// Returns a command that runs `arguments` with each secret taken from a variable, which is added if necessary.
fn through_shell(service: &mut Service<'_>, arguments: &[String]) -> Vec<String> {
    let mut script = "exec".to_owned();
    for argument in arguments {
        script.push_str(if argument.is_empty() { " ''" } else { " " });
        for (text, secret) in pieces(&Deferred::with_urls(argument)) {
            if text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_./:=@,".contains(c))
            {
                script.push_str(text);
            } else {
                script.push_str(&format!("'{}'", text.replace('\'', r"'\''")));
            }
            let Some(secret) = secret else { continue };
            let value = placeholder(secret);
            let is_usable = |name: &str| {
                service
                    .env
                    .get(name)
                    .is_none_or(|existing| *existing == value)
            };
            let name = if service.env.get(secret) == Some(&value) {
                secret.into()
            } else if let Some(deferred) = Deferred::parse(secret) {
                deferred.variable()
            } else {
                unused_name(&format!("SECRET_{secret}"), |name| !is_usable(name))
            };
            script.push_str(&format!("\"${name}\""));
            service.env.insert(name, value);
        }
    }
    vec!["/bin/sh".into(), "-c".into(), script]
}
