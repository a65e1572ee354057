//! Compares a deploy with the stack that it changes, and asks before it takes over another stack or leaves data behind.

use std::path::Path;

use optimus_api_types::v1::{DeployRequest, Stack};
use optimus_common::spec::{MountedVolume, ProjectSpec};

use super::Session;
use crate::ui::change_report;
use crate::ui::confirm::{confirm_if_interactive, confirm_required, is_interactive};
use crate::ui::error::{Exit, Failure};

/// Returns the environment that `spec` is for, or `None` if it is new or the caller may not view it.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn read(session: &Session, spec: &ProjectSpec) -> Result<Option<Stack>, Failure> {
    let path = format!(
        "/v1/projects/{}/envs/{}/stack",
        spec.project, spec.environment
    );
    match session
        .client
        .get::<Stack>(&path, &[], "cannot read the environment's volumes")
        .await
    {
        Ok(response) => Ok(Some(response.value)),
        Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The step that a command is about to take.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    Preview,
    Deploy {
        yes: bool,
        /// Whether the user chose the project with a flag.
        names_project: bool,
    },
}

/// Warns of a stack that came from another directory, and of mounts that get other data. A deploy asks first.
///
/// # Errors
/// Fails if the user does not confirm.
pub async fn confirm(
    session: &Session,
    request: &DeployRequest,
    step: Step,
) -> Result<(), Failure> {
    let terminal = &session.terminal;
    // A project file names its project and its volumes, so a script needs only the deploy's own report.
    let is_compose = request.volume_sources.is_some();
    if !is_compose && !is_interactive(terminal) {
        return Ok(());
    }
    let Some(stack) = read(session, &request.spec).await? else {
        return Ok(());
    };
    let mut warnings = replaced_mounts(&stack, &request.spec);
    let file = request.file.as_deref().filter(|_| is_compose);
    let other = file.and_then(|file| other_directory(&stack, &request.spec, file));
    if let Some(other) = other {
        warnings.push(format!(
            "{}/{} was deployed from {other}. This will replace its services of the same names, and use its volumes. For a separate stack, set `name` in the Compose file.",
            stack.project, stack.environment
        ));
    }
    for warning in &warnings {
        change_report::warn(terminal, warning);
    }
    let Step::Deploy { yes, names_project } = step else {
        return Ok(());
    };
    // The stack may only have moved, so a script is refused only if both places exist.
    let names_project = names_project
        || request
            .source
            .as_deref()
            .is_some_and(|text| text.contains("\nproject = "));
    let is_separate = |(file, other): (&str, &str)| {
        Path::new(other).is_file() || (!file.starts_with('/') && !other.starts_with('/'))
    };
    if !names_project && file.zip(other).is_some_and(is_separate) {
        return confirm_required(
            terminal,
            yes,
            "This will replace the stack of another directory.",
        );
    }
    confirm_if_interactive(
        terminal,
        yes || warnings.is_empty(),
        "The warnings above affect existing data.",
    )
}

fn replaced_mounts(stack: &Stack, spec: &ProjectSpec) -> Vec<String> {
    let wanted: Vec<MountedVolume> = spec
        .workloads
        .iter()
        .flat_map(|(name, workload)| workload.mounted_volumes(name))
        .collect();
    let describe = |old: &MountedVolume| {
        let new = old.replacement(&wanted)?;
        let exists = stack.volumes.contains(&new.volume)
            || stack.mounts.iter().any(|mount| mount.volume == new.volume);
        let empty = if exists { "" } else { ", which starts empty" };
        Some(format!(
            "{}: {} will be volume {}{empty}. Its present data stays in volume {}.",
            old.workload,
            old.target,
            new.data(),
            old.data()
        ))
    };
    stack.mounts.iter().filter_map(describe).collect()
}

/// Returns the file in another directory from which a workload or a volume of this deploy came.
fn other_directory<'s>(stack: &'s Stack, spec: &ProjectSpec, file: &str) -> Option<&'s str> {
    let directory = |file: &str| file.rfind(['/', ':']).map(|end| file[..end].to_owned());
    let is_used = |mount: &MountedVolume| {
        spec.workloads
            .values()
            .any(|new| new.placement.volumes.contains(&mount.volume))
    };
    let affected = stack.workloads.iter().filter(|workload| {
        spec.workloads.contains_key(&workload.name)
            || stack
                .mounts
                .iter()
                .any(|mount| mount.workload == workload.name && is_used(mount))
    });
    let files: Vec<&str> = affected
        .filter(|workload| !workload.removing)
        .filter_map(|workload| workload.file.as_deref())
        .filter(|other| !other.starts_with("--image"))
        .collect();
    // Once this directory has deployed into the stack, the user has answered.
    let is_known = files
        .iter()
        .any(|other| directory(other) == directory(file));
    files
        .first()
        .copied()
        .filter(|_| !is_known)
        .map(|other| other.split('#').next().unwrap_or(other))
}
