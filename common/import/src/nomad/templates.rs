//! Converts `template` blocks to `files`.

use serde_json::{Value, json};

use super::environment::is_settable;
use super::go_template;
use super::runtime::DIRECTORIES;
use super::task::{RenderedFile, Workload, read_file};
use crate::model::add_file;
use crate::source::Node;

/// A path in Nomad's task directory that is mounted in the container.
pub(super) struct TaskDirMount<'s> {
    pub node: Node<'s>,
    pub source: String,
    pub target: String,
}

/// Returns a path relative to the task directory, such as `local/app.conf`.
pub(super) fn task_path(path: &str) -> String {
    let path = DIRECTORIES
        .iter()
        .fold(path.to_owned(), |path, (name, dir)| {
            path.replace(&format!("${{{name}}}"), dir)
        });
    path.split('/')
        .filter(|part| !["", ".", ".."].contains(part))
        .collect::<Vec<_>>()
        .join("/")
}

impl TaskDirMount<'_> {
    /// Returns where a file of the task directory appears through this mount.
    fn path_of(&self, destination: &str) -> Option<String> {
        let rest = destination
            .strip_prefix(&self.source)
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        Some(format!("{}{rest}", self.target.trim_end_matches('/')))
    }
}

pub(super) fn convert<'s>(workload: &mut Workload<'_, 's>, mounts: &[TaskDirMount<'s>]) {
    for template in workload.task.node.get("template").items() {
        let secrets = workload.imported.secrets.clone();
        let warnings = workload.imported.lost.len();
        if let Err(cause) = add_template(workload, &template, mounts) {
            workload.imported.secrets = secrets;
            workload.imported.lost.truncate(warnings);
            let destination = template.peek()["destination"]
                .as_str()
                .unwrap_or("the file");
            workload.report(
                &template,
                format!("{destination} is skipped, because {cause}; add it to `files`"),
            );
        }
    }
    for mount in mounts {
        if !workload
            .files
            .iter()
            .any(|file| mount.path_of(&file.destination).is_some())
        {
            workload.warn(
                &mount.node,
                format!(
                    "{} is not mounted, because no converted template writes it",
                    mount.source
                ),
            );
        }
    }
}

fn add_template<'s>(
    workload: &mut Workload<'_, 's>,
    template: &Node<'s>,
    mounts: &[TaskDirMount<'s>],
) -> Result<(), String> {
    let destination = template
        .get("destination")
        .read(|path| workload.expand(&task_path(path)))
        .ok_or("its destination is not a fixed path")?;
    let data = match (template.get("data").text(), template.get("source").text()) {
        (Some(data), None) => data,
        (None, Some(source)) => read_file(workload.dir, &source)
            .map_err(|_| format!("its source {source} is not next to the job file"))?,
        _ => return Err("it needs either `data` or `source`".into()),
    };
    let delimiter = |key: &str, default: &str| {
        template
            .get(key)
            .text()
            .filter(|text| !text.is_empty())
            .unwrap_or_else(|| default.into())
    };
    let mut text = go_template::translate(
        workload,
        template,
        &data,
        (
            &delimiter("left_delimiter", "{{"),
            &delimiter("right_delimiter", "}}"),
        ),
    )?;
    let is_env = template.get("env").parse().unwrap_or(false);
    if is_env {
        text = env_lines(workload, template, &text);
    }
    let mut file = json!({ "text": text });
    let mode = template.get("change_mode");
    mode.accept(&["restart"]);
    if is_env {
        file["variables"] = json!(true);
    } else if mode.accept(&["noop"]) {
        file["on_change"] = json!("nothing");
    } else if mode.peek() == "signal"
        && template
            .get("change_signal")
            .accept(&["SIGHUP", "SIGUSR1", "SIGUSR2"])
    {
        mode.mark_used();
        file["on_change"] = json!(
            template
                .get("change_signal")
                .text()
                .map(|signal| signal.to_uppercase().replace("SIG", ""))
        );
    }
    let mut targets: Vec<Value> = mounts
        .iter()
        .filter_map(|mount| mount.path_of(&destination))
        .map(Value::from)
        .collect();
    if workload.task.is_container
        && is_read_in_place(workload, &destination, targets.is_empty() && !is_env)
    {
        targets.push(json!(format!("/{destination}")));
    }
    let known = workload.fields.get("files").cloned().unwrap_or_default();
    for target in &targets {
        file["at"] = target.clone();
        add_file(&mut workload.fields, &destination, file.clone());
    }
    if targets.is_empty() {
        add_file(&mut workload.fields, &destination, file);
    }
    if !workload.task.is_container && !is_env {
        workload.warn(
            template,
            "the file is in $OPTIMUS_FILES; only the paths in the task's command were changed",
        );
    }
    let mut names = workload.fields["files"]
        .as_object()
        .into_iter()
        .flat_map(|files| files.keys());
    let name = names
        .find(|name| known.get(name).is_none())
        .cloned()
        .unwrap_or_default();
    workload.files.push(RenderedFile {
        destination,
        name,
        text,
    });
    Ok(())
}

/// Returns whether a container may read the file where Nomad puts it, rather than only through a mount.
fn is_read_in_place(
    workload: &Workload<'_, '_>,
    destination: &str,
    has_no_other_use: bool,
) -> bool {
    let task = workload.task.node.peek();
    let text = json!([
        task["config"]["command"],
        task["config"]["args"],
        task["config"]["entrypoint"],
        task["env"]
    ])
    .to_string();
    DIRECTORIES
        .iter()
        .filter(|(_, dir)| destination.starts_with(&format!("{}/", &dir[1..])))
        .any(|(name, dir)| {
            has_no_other_use
                || text
                    .replace(&format!("${{{name}}}"), dir)
                    .contains(destination)
        })
}

/// Normalises `NAME = value` lines, and removes the variables that cannot be set.
fn env_lines(workload: &mut Workload<'_, '_>, template: &Node<'_>, text: &str) -> String {
    let mut lines = String::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let pair = line
            .trim_start_matches("export ")
            .split_once('=')
            .map(|(name, value)| (name.trim(), value.trim()));
        match pair {
            _ if line.starts_with('#') || line.starts_with("{%") => {
                lines.push_str(&format!("{line}\n"))
            }
            Some((name, value)) if is_settable(name) || value.contains("{%") => {
                lines.push_str(&format!("{name}={value}\n"))
            }
            Some((name, _)) => workload.warn(
                template,
                format!(
                    "variable {name} is skipped, because its name is invalid or set by Optimus"
                ),
            ),
            None => workload.warn(
                template,
                "a line is skipped, because it does not have the form NAME=value",
            ),
        }
    }
    lines
}
