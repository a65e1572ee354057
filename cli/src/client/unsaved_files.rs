//! Warns, before a deploy, of the files that the running replicas have written outside their volumes.

use futures_util::{StreamExt, stream};
use optimus_api_types::v1::{ReplicaFiles, UnsavedFiles, UnsavedPath};
use optimus_common::spec::{Driver, Kind, Placement, ProjectSpec, VolumeMount, WorkloadSpec};
use optimus_common::workload_text::HIDDEN;
use optimus_common::{Name, WorkloadKey};

use super::{Session, target};
use crate::ui::change_report;

/// Maximum number of workloads that are checked, and of those that are checked at a time.
const WORKLOADS_MAX: usize = 32;
const CONCURRENT_MAX: usize = 4;

/// Prints a warning for each workload of `project` whose replicas have such files. Returns whether there are any.
pub async fn warn(session: &Session, project: &ProjectSpec) -> bool {
    let mut queries = Vec::new();
    for (name, spec) in &project.workloads {
        // A container may replace a process, but only one that was built from the same source.
        let is_from_source = spec.driver == Driver::Process || spec.build.is_some();
        if is_from_source && spec.kind != Kind::Job && spec.database.is_none() {
            queries.push(query(session, project, name, spec));
        }
    }
    queries.truncate(WORKLOADS_MAX);
    let mut warnings = stream::iter(queries).buffered(CONCURRENT_MAX);
    let mut has_warned = false;
    while let Some(warning) = warnings.next().await {
        if let Some(warning) = warning {
            change_report::warn(&session.terminal, &warning);
            has_warned = true;
        }
    }
    has_warned
}

async fn query(
    session: &Session,
    project: &ProjectSpec,
    name: &Name,
    spec: &WorkloadSpec,
) -> Option<String> {
    let key = WorkloadKey {
        project: project.project.clone(),
        environment: project.environment.clone(),
        workload: name.clone(),
    };
    let path = format!("{}/unsaved-files", target::path(&key));
    let headline = "cannot check for unsaved files";
    // A new workload is not found, and the deploy itself reports any other error.
    let response = session.client.get::<UnsavedFiles>(&path, &[], headline);
    let replicas = response.await.ok()?.value.replicas;
    let files = |replica: &&ReplicaFiles| replica.paths.iter().map(|path| path.files).sum::<u32>();
    let fullest = replicas.iter().max_by_key(files)?;
    Some(describe(project, name, spec, fullest))
}

fn describe(
    project: &ProjectSpec,
    name: &Name,
    spec: &WorkloadSpec,
    files: &ReplicaFiles,
) -> String {
    let ReplicaFiles { replica, paths } = files;
    let loss = "will be lost when the replica is replaced or restarts";
    if paths.iter().any(|found| found.path == HIDDEN) {
        return format!(
            "files that {replica} wrote outside its volumes {loss}; a user with the `logs` permission sees their paths in `optimus plan`"
        );
    }
    let shown = |found: &UnsavedPath| match found.is_directory {
        true => format!("{}/", found.path.reveal()),
        false => found.path.reveal().to_owned(),
    };
    let listed: Vec<String> = paths.iter().map(shown).collect();
    let mut text = format!("what {replica} wrote to {} {loss}", listed.join(", "));
    // The application's users may choose file names, so only plain ones go into a line that a user will paste.
    let is_plain = |found: &&UnsavedPath| {
        let mut letters = found.path.reveal().chars();
        letters.all(|letter| letter.is_ascii_alphanumeric() || "._-/".contains(letter))
    };
    let plain = || paths.iter().filter(is_plain);
    if let Some(first) = plain().next() {
        let source = format!("{replica}:{}", first.path.reveal());
        let scope = format!(
            "--project {} --env {}",
            project.project, project.environment
        );
        text += &format!(
            "; save each path first, as in `optimus cp {source} . {scope}`, and copy it back after the deploy"
        );
    }
    if spec.driver != Driver::Process {
        return text;
    }
    let mut placement = spec.placement.clone();
    let directories = || plain().filter(|found| found.is_directory);
    for found in directories() {
        add_volume(&mut placement, project, name, spec, found.path.reveal());
    }
    if placement != spec.placement {
        text += &format!("; to keep new files, set `{}`", placement.volumes_line());
    } else if directories().next().is_none() {
        text += "; to keep new files, write them to a directory with a volume, such as `volumes = [\"data at data\"]`";
    }
    text
}

/// Mounts a volume at `dir`, unless one is mounted there already.
fn add_volume(
    placement: &mut Placement,
    project: &ProjectSpec,
    workload: &Name,
    spec: &WorkloadSpec,
    dir: &str,
) {
    let overlaps = |mount: &VolumeMount| {
        let [mounted, dir] = [mount.path.as_str(), dir].map(std::path::Path::new);
        mounted.starts_with(dir) || dir.starts_with(mounted)
    };
    if placement.mounts.iter().any(overlaps) {
        return;
    }
    // A mount such as `/app/media` was meant for this directory.
    let suffix = format!("/{dir}");
    let mut mounts = placement.mounts.iter_mut();
    if let Some(mount) = mounts.find(|mount| {
        let parent = mount.path.strip_suffix(&suffix);
        !mount.is_relative() && parent.is_some_and(|parent| !parent.is_empty())
    }) {
        dir.clone_into(&mut mount.path);
        return;
    }
    let base = dir.rsplit('/').next().unwrap_or(dir).to_ascii_lowercase();
    let base = base.replace(['.', '_'], "-");
    let base = base.trim_matches('-');
    let is_unused = |name: &Name| {
        let mut others = project.workloads.values();
        !placement.volumes.contains(name)
            && others.all(|other| !other.placement.volumes.contains(name))
    };
    let names = [
        base.to_owned(),
        format!("{workload}-{base}"),
        format!("{workload}-files"),
    ];
    let mut names = names.iter().filter_map(|name| name.parse::<Name>().ok());
    let Some(volume) = names.find(is_unused) else {
        return;
    };
    let most = spec.autoscale.as_ref().map(|policy| policy.max);
    let has_several = most.or(spec.replicas).is_some_and(|count| count > 1);
    if has_several || spec.update.strategy != optimus_common::spec::Strategy::Rolling {
        placement.shared.push(volume.clone());
    }
    placement.volumes.push(volume.clone());
    placement.mounts.push(VolumeMount {
        volume,
        path: dir.to_owned(),
    });
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;

    /// Returns the warning for a service with these fields. A path that ends with a slash is a directory.
    fn warning(fields: &str, paths: &[&str]) -> String {
        let context = ParseContext {
            default_project: "shop".parse().ok(),
            base_dir: "/shop".into(),
            environment: None,
        };
        let text = format!("name = 'web'\nrun = './serve'\n{fields}");
        let project = parse_toml("f", &text, &context).unwrap().spec;
        let to_unsaved = |path: &&str| UnsavedPath {
            path: path.trim_end_matches('/').into(),
            is_directory: path.ends_with('/'),
            files: 1,
        };
        let files = ReplicaFiles {
            replica: "web-0".into(),
            paths: paths.iter().map(to_unsaved).collect(),
        };
        let (name, spec) = project.workloads.first_key_value().unwrap();
        describe(&project, name, spec, &files)
    }

    #[test]
    fn warning_has_the_complete_line_that_keeps_new_files() {
        for (fields, path, line) in [
            ("", "media/", r#"["media at media"]"#),
            (
                "replicas = 2",
                "a/Up_loads/",
                r#"["shared up-loads at a/Up_loads"]"#,
            ),
            (
                "volumes = ['data']",
                "data/",
                r#"["data", "web-data at data"]"#,
            ),
            (
                "volumes = ['up at /app/media']",
                "media/",
                r#"["up at media"]"#,
            ),
            ("", "db.sqlite3", r#"["data at data"]"#),
        ] {
            let text = warning(fields, &[path]);
            assert!(text.ends_with(&format!("`volumes = {line}`")), "{text}");
        }
    }

    #[test]
    fn files_are_still_lost_by_the_deploy_that_adds_their_volume() {
        assert_eq!(
            warning("volumes = ['media at media']", &["media/"]),
            "what web-0 wrote to media/ will be lost when the replica is replaced or restarts; save each path first, as in \
             `optimus cp web-0:media . --project shop --env dev`, and copy it back after the deploy"
        );
    }

    #[test]
    fn only_plain_paths_go_into_commands() {
        for path in ["$(reboot)/", HIDDEN] {
            assert!(!warning("", &[path]).contains("optimus cp"));
        }
    }
}
