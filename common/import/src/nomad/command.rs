//! Converts the driver's `config`: the image, the command and container options.

use serde_json::json;

use super::runtime::{DIRECTORIES, as_text, variable};
use super::task::{Piece, Workload};
use super::templates::task_path;
use crate::model::field_mut;
use crate::source::Node;

type Argument = Vec<Piece>;

pub(super) fn convert(workload: &mut Workload<'_, '_>) -> Result<(), String> {
    let task = workload.task;
    let config = task.node.get("config");
    workload.set_some("user", workload.literal(&task.node.get("user")));
    workload.set_some(
        "dir",
        workload.literal(&config.get(if config.get("cwd").exists() {
            "cwd"
        } else {
            "work_dir"
        })),
    );
    if task.is_container {
        return container(workload, &config);
    }
    let arguments = if task.node.get("driver").peek() == "java" {
        java(workload, &config)
    } else {
        arguments(workload, &config)
    };
    if arguments.is_empty() {
        return Err("`config` has no `command`".into());
    }
    workload.set(
        "run",
        as_list(&arguments).map_or_else(
            || json!(format!("exec {}", shell_line(&arguments))),
            |list| json!(list),
        ),
    );
    Ok(())
}

/// Converts `command` and `args` to a command line.
pub(super) fn line(workload: &mut Workload<'_, '_>, block: &Node<'_>) -> String {
    shell_line(&arguments(workload, block))
}

fn container(workload: &mut Workload<'_, '_>, config: &Node<'_>) -> Result<(), String> {
    let image = workload
        .literal(&config.get("image"))
        .ok_or("`config.image` is missing or has a variable without a known value; give the variable a default")?;
    workload.set(
        "image",
        image
            .trim_start_matches("docker://")
            .trim_start_matches("https://"),
    );
    let entrypoint = list(workload, &config.get("entrypoint"));
    let command = arguments(workload, config);
    match (as_list(&entrypoint), as_list(&command)) {
        (Some(entrypoint), Some(command)) => {
            workload.set_some(
                "container.entrypoint",
                Some(entrypoint).filter(|list| !list.is_empty()),
            );
            workload.set_some("run", Some(command).filter(|list| !list.is_empty()));
        }
        _ if entrypoint.is_empty() && !config.get("command").exists() => {
            let unexpanded = command.iter().map(|argument| {
                as_text(argument).unwrap_or_else(|| shell_line(std::slice::from_ref(argument)))
            });
            workload.set("run", unexpanded.collect::<Vec<_>>());
            workload.warn(
                &config.get("args"),
                "variables are not expanded without a shell; write `run` as a command line that starts the program",
            );
        }
        _ => {
            if entrypoint.is_empty() {
                workload.warn(&config.get("command"), "the command has variables, so /bin/sh runs it instead of the image's entrypoint");
            }
            workload.set(
                "run",
                format!("exec {}", shell_line(&[entrypoint, command].concat())),
            );
        }
    }
    config.get("network_mode").accept(&["bridge", "default"]);
    workload.set_some(
        "container.network",
        workload
            .literal(&config.get("network_mode"))
            .filter(|mode| mode != "bridge" && mode != "default"),
    );
    workload.set_some(
        "container.pull",
        config
            .get("force_pull")
            .parse()
            .unwrap_or(false)
            .then_some("always"),
    );
    workload.set_some(
        "container.pull_timeout",
        config.get("image_pull_timeout").text(),
    );
    workload.set_some("pids", config.get("pids_limit").parse::<u32>());
    [
        "privileged",
        "readonly_rootfs",
        "init",
        "tty",
        "interactive",
    ]
    .into_iter()
    .for_each(|key| _ = config.get(key).accept(&["false"]));
    for capability in config.get("cap_add").items().iter().filter_map(Node::text) {
        workload.push(
            "container.capabilities",
            capability.to_uppercase().replace("CAP_", ""),
        );
        workload.warn(
            &config.get("cap_add"),
            "the node's configuration must allow these capabilities",
        );
    }
    for ulimit in config.get("ulimit").items().iter().flat_map(Node::entries) {
        let limits = ulimit.read(|text| {
            text.split(':')
                .map(|limit| limit.parse().ok())
                .collect::<Option<Vec<i64>>>()
        });
        let Some(limits) = limits else { continue };
        field_mut(&mut workload.fields, "container.ulimits")[ulimit.key()] =
            if let [both] = limits[..] {
                json!(both)
            } else {
                json!(limits)
            };
    }
    Ok(())
}

fn java(workload: &mut Workload<'_, '_>, config: &Node<'_>) -> Vec<Argument> {
    let mut arguments = vec![vec![Piece::Text("java".into())]];
    for (key, flag) in [
        ("jvm_options", None),
        ("class_path", Some("-cp")),
        ("jar_path", Some("-jar")),
        ("class", None),
        ("args", None),
    ] {
        arguments.extend(
            flag.filter(|_| config.get(key).exists())
                .map(|flag| vec![Piece::Text(flag.into())]),
        );
        arguments.extend(list(workload, &config.get(key)));
    }
    arguments
}

fn arguments(workload: &mut Workload<'_, '_>, block: &Node<'_>) -> Vec<Argument> {
    let command = block.get("command");
    // Config files are not executable, so a script from a template is passed to its interpreter.
    let path = command.peek().as_str().map(task_path).unwrap_or_default();
    let script = workload
        .files
        .iter()
        .find(|file| file.destination == path || file.destination == format!("local/{path}"));
    let mut arguments = match script {
        Some(script) => {
            let interpreter = script
                .text
                .trim_start()
                .lines()
                .next()
                .and_then(|line| line.strip_prefix("#!"))
                .unwrap_or("/bin/sh");
            let mut arguments: Vec<Argument> = interpreter
                .split_whitespace()
                .map(|word| vec![Piece::Text(word.into())])
                .collect();
            let path = format!("/{}", script.destination);
            command.mark_used();
            arguments.push(argument(workload, &command, &path));
            arguments
        }
        None => list(workload, &command),
    };
    arguments.extend(list(workload, &block.get("args")));
    arguments
}

fn list(workload: &mut Workload<'_, '_>, node: &Node<'_>) -> Vec<Argument> {
    node.items()
        .iter()
        .filter_map(Node::text)
        .map(|text| argument(workload, node, &text))
        .collect()
}

/// Converts one argument to text and environment variables.
fn argument(workload: &mut Workload<'_, '_>, node: &Node<'_>, text: &str) -> Argument {
    let mut text = text.to_owned();
    for file in workload
        .files
        .iter()
        .filter(|_| !workload.task.is_container)
    {
        let with_variable = DIRECTORIES.iter().filter_map(|(name, dir)| {
            Some(format!(
                "${{{name}}}{}",
                file.destination.strip_prefix(&dir[1..])?
            ))
        });
        for spelling in with_variable
            .chain(["./", "/", ""].map(|prefix| format!("{prefix}{}", file.destination)))
        {
            text = replace_path(
                &text,
                &spelling,
                &format!("${{OPTIMUS_FILES}}/{}", file.name),
            );
        }
    }
    workload.interpolate(node, &text, |workload, name| {
        let is_from_template =
            |text: &str| text.lines().any(|line| line.trim_start().strip_prefix(name).is_some_and(|rest| rest.starts_with('=')));
        let mut env_files = workload.fields.get("files").and_then(|files| files.as_object()).into_iter().flat_map(|files| files.values());
        if name == "OPTIMUS_FILES" || env_files.any(|file| file["variables"] == true && file["text"].as_str().is_some_and(is_from_template))
        {
            return Some(vec![variable(name)]);
        }
        if !workload.task.is_container && DIRECTORIES.iter().any(|(known, _)| *known == name) {
            workload.warn(node, format!("`${{{name}}}` became $TMPDIR, which starts empty; templates are in $OPTIMUS_FILES"));
            return Some(vec![variable("TMPDIR")]);
        }
        let value = workload.env.get(name).map(|(_, value)| value.clone()).or_else(|| workload.resolve(name))?;
        if value.iter().all(|piece| matches!(piece, Piece::Text(_) | Piece::Runtime { variable: Some(_), .. })) {
            return Some(value);
        }
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        workload.env.entry(name.clone()).or_insert((workload.task.node.clone(), value));
        Some(vec![variable(name)])
    })
}

/// Replaces a path wherever it is not part of a longer one.
fn replace_path(text: &str, path: &str, replacement: &str) -> String {
    let continues = |c: char| c.is_alphanumeric() || "/._-".contains(c);
    let mut replaced = String::new();
    let mut copied = 0;
    for (at, _) in text.match_indices(path).filter(|(at, _)| {
        !text[..*at].ends_with(continues) && !text[at + path.len()..].starts_with(continues)
    }) {
        replaced.extend([&text[copied..at], replacement]);
        copied = at + path.len();
    }
    replaced + &text[copied..]
}

fn as_list(arguments: &[Argument]) -> Option<Vec<String>> {
    arguments.iter().map(|argument| as_text(argument)).collect()
}

fn shell_line(arguments: &[Argument]) -> String {
    let quote = |piece: &Piece| match piece {
        Piece::Text(text) => shell_words::quote(text).into_owned(),
        Piece::Runtime {
            variable: Some(name),
            ..
        } => format!("\"${name}\""),
        // `argument` has replaced these with variables.
        Piece::Secret(_) | Piece::Runtime { .. } => String::new(),
    };
    let word = |argument: &Argument| {
        if argument.is_empty() {
            "''".to_owned()
        } else {
            argument.iter().map(quote).collect()
        }
    };
    arguments.iter().map(word).collect::<Vec<_>>().join(" ")
}
