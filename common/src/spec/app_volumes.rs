//! Volumes that are mounted inside a process's working directory, such as `media at media`, and the warnings that lead
//! users to a working `volumes` line.

use std::collections::BTreeMap;
use std::path::Path;

use super::check::Violation;
use super::error::printable;
use super::placement::{Placement, RULE_MAX, VolumeMount, mount_path_error};
use super::types::{Driver, Kind, WorkloadSpec};
use crate::ids::Name;

/// The node attribute of agents that mount volumes inside the working directory, and that list unsaved files.
pub const APP_VOLUMES_ATTRIBUTE: &str = "agent.app_volumes";
/// The label that lists the volumes that must not be seeded, separated by commas. Only the spec sent to an agent has it.
pub const NO_SEED_LABEL: &str = "optimus-no-seed";

/// Directories in which other platforms and common images keep the application.
const FOREIGN_APP_DIRS: [&str; 8] = [
    "/app",
    "/code",
    "/opt/app",
    "/opt/render/project/src",
    "/rails",
    "/usr/src/app",
    "/var/www/html",
    "/workspace",
];

impl VolumeMount {
    /// Returns whether the path is relative to the process's working directory.
    pub fn is_relative(&self) -> bool {
        !self.path.starts_with('/')
    }

    /// Returns the reason why the volume cannot be mounted at its path, if any.
    pub(super) fn path_error(&self, in_container: bool) -> Option<&'static str> {
        let path = self.path.as_str();
        if !self.is_relative() {
            mount_path_error(path)
        } else if in_container {
            Some("a container needs an absolute path, such as /app/media")
        } else if path.len() > RULE_MAX || path.contains(char::is_control) {
            Some("the path is too long or contains control characters")
        } else if matches!(path, "" | ".") {
            Some("the working directory cannot be a mount point; use a directory in it")
        } else if path.starts_with('~') || path.contains('$') || path.contains("{{") {
            Some("`~` and variables are not expanded in the path")
        } else if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            Some("the path must not contain `.`, `..` or double slashes")
        } else {
            None
        }
    }
}

/// Removes a leading `./` and trailing slashes from a relative path, so that each path has one spelling.
pub(super) fn normalize(path: &str) -> String {
    if path.starts_with('/') {
        return path.to_owned();
    }
    let path = path.trim_end_matches('/');
    let inner = path.strip_prefix("./");
    let inner = inner.filter(|inner| !inner.starts_with('/'));
    inner.unwrap_or(path).to_owned()
}

impl Placement {
    /// Returns each volume in the syntax of the project file, such as `shared data 10G at /data`.
    pub fn volume_entries(&self) -> Vec<String> {
        let entry = |name: &Name| {
            let mount = self.mounts.iter().find(|mount| mount.volume == *name);
            let words = [
                self.shared.contains(name).then(|| "shared".to_owned()),
                Some(name.to_string()),
                self.sizes.get(name).map(ToString::to_string),
                mount.map(|mount| match self.is_file(mount) {
                    true => format!("at file {}", mount.path),
                    false => format!("at {}", mount.path),
                }),
            ];
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        self.volumes.iter().map(entry).collect()
    }

    /// Returns the `volumes` line of the project file.
    pub fn volumes_line(&self) -> String {
        let entries = self.volume_entries();
        let quoted: Vec<String> = entries.iter().map(|entry| format!("{entry:?}")).collect();
        format!("volumes = [{}]", quoted.join(", "))
    }
}

impl WorkloadSpec {
    /// Returns whether a volume is mounted inside the working directory.
    pub fn has_app_volumes(&self) -> bool {
        self.placement.mounts.iter().any(VolumeMount::is_relative)
    }

    /// Returns whether a process, as parsed from a project file in `base_dir`, will run from the uploaded source.
    fn runs_from(&self, base_dir: &Path) -> bool {
        let dir = self.dir.as_deref().map(Path::new);
        self.driver == Driver::Process && dir.is_some_and(|dir| dir.starts_with(base_dir))
    }
}

/// Refuses a relative mount path for a process that runs in a directory of the node.
pub(super) fn outside_source(spec: &WorkloadSpec, base_dir: &Path) -> Option<Violation> {
    let mut mounts = spec.placement.mounts.iter();
    let mount = mounts.find(|mount| mount.is_relative())?;
    (spec.driver == Driver::Process && !spec.runs_from(base_dir)).then(|| Violation {
        field: vec!["volumes".to_owned()],
        is_key_error: false,
        message: format!(
            "volume `{}` cannot be mounted at `{}`: `dir` is outside the project, so the path must start with /",
            mount.volume,
            printable(&mount.path)
        ),
    })
}

/// Warns of a mount that is meant to be inside the application, but is not, and that no setting refers to.
///
/// Other absolute paths get no warning, because a secret or a program's default may name them.
pub(super) fn misplaced_warning(
    name: &Name,
    spec: &WorkloadSpec,
    base_dir: &Path,
) -> Option<String> {
    if spec.placement.mounts.is_empty() || !spec.runs_from(base_dir) {
        return None;
    }
    let mut settings = spec.clone();
    let mut placement = std::mem::take(&mut settings.placement);
    let local_dir = settings.dir.take().filter(|dir| dir != "/");
    let settings = serde_json::to_string(&settings).ok()?;
    let mut misplaced = Vec::new();
    for mount in &mut placement.mounts {
        let path = mount.path.trim_end_matches('/').to_owned();
        let mut app_dirs = local_dir.as_deref().into_iter().chain(FOREIGN_APP_DIRS);
        let relative = app_dirs.find_map(|dir| path.strip_prefix(dir)?.strip_prefix('/'));
        let is_named =
            settings.contains(&path) || settings.contains(&volume_variable(mount.volume.as_str()));
        if let Some(relative) = relative.filter(|_| !is_named) {
            misplaced.push(printable(&path));
            relative.clone_into(&mut mount.path);
        }
    }
    (!misplaced.is_empty()).then(|| {
        format!(
            "{name}: {} is outside the directory that the application runs in, and no setting refers to it; to keep the \
             application's files, set `{}`",
            misplaced.first().map_or("", String::as_str),
            placement.volumes_line()
        )
    })
}

/// Warns of each workload that would keep another one of the project off a volume.
pub(super) fn sharing_warnings(workloads: &BTreeMap<Name, WorkloadSpec>) -> Vec<String> {
    // A job runs beside the holder of a volume.
    let holders = || {
        let all = workloads.iter();
        all.filter(|(_, spec)| spec.kind != Kind::Job && spec.replicas != Some(0))
    };
    let mut warnings = Vec::new();
    for (name, spec) in holders() {
        let mut placement = spec.placement.clone();
        let mut conflict = None;
        for volume in &spec.placement.volumes {
            let uses_too = |(other, theirs): &(&Name, &WorkloadSpec)| {
                *other != name && theirs.placement.volumes.contains(volume)
            };
            if !placement.shared.contains(volume)
                && let Some((other, _)) = holders().find(uses_too)
            {
                placement.shared.push(volume.clone());
                conflict.get_or_insert((volume, other));
            }
        }
        warnings.extend(conflict.map(|(volume, other)| {
            format!(
                "{name}: {other} also uses volume {volume}, so only one of them can run; to share it, set `{}`",
                placement.volumes_line()
            )
        }));
    }
    warnings
}

/// Returns the name of the environment variable that holds a volume's path.
pub fn volume_variable(volume: &str) -> String {
    format!(
        "OPTIMUS_VOLUME_{}",
        volume.to_ascii_uppercase().replace('-', "_")
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::spec::{ParseContext, ParsedProject, parse_toml};

    fn parse(text: &str) -> Result<ParsedProject, String> {
        let context = ParseContext {
            default_project: "shop".parse().ok(),
            base_dir: "/srv/shop".into(),
            environment: None,
        };
        parse_toml("f", text, &context).map_err(|errors| errors.to_string())
    }

    fn web(fields: &str) -> Result<ParsedProject, String> {
        parse(&format!("name = 'web'\nrun = './serve'\n{fields}"))
    }

    #[test]
    fn relative_path_has_one_spelling() {
        for path in ["var/media", "./var/media", "./var/media/"] {
            let parsed = web(&format!("volumes = ['media at {path}']")).unwrap();
            assert_eq!(parsed.warnings, [""; 0]);
            let spec = parsed.spec.workloads.values().next().unwrap();
            assert!(spec.has_app_volumes());
            assert_eq!(spec.placement.mounts[0].path, "var/media");
        }
    }

    #[test]
    fn relative_path_must_be_inside_the_source_of_a_process() {
        for (fields, expected) in [
            ("volumes = ['a at ../media']", "`..`"),
            ("volumes = ['a at media/../..']", "`..`"),
            ("volumes = ['a at .//etc']", "double slashes"),
            ("volumes = ['a at ./']", "the working directory"),
            ("volumes = ['a at ~/media']", "not expanded"),
            ("volumes = ['a at $HOME/media']", "not expanded"),
            ("volumes = ['a at var', 'b at ./var/b']", "overlap"),
            ("volumes = ['a at media']\nimage = 'shop:1'", "a container"),
            ("volumes = ['a at media']\ndir = '/opt'", "`dir` is outside"),
        ] {
            let error = web(fields).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
    }

    #[test]
    fn mount_in_the_directory_of_another_platform_gets_the_line_that_fixes_it() {
        for path in ["/app/media", "/usr/src/app/media/", "/srv/shop/media"] {
            let parsed = web(&format!("volumes = ['db', 'up 1G at {path}']")).unwrap();
            let line = r#"set `volumes = ["db", "up 1G at media"]`"#;
            assert!(parsed.warnings.concat().ends_with(line), "{path}");
        }
        for fields in [
            "volumes = ['up at /app/media']\nenv.MEDIA_ROOT = '/app/media/'",
            "volumes = ['up at /app/media']\nrelease_command = 'ls $OPTIMUS_VOLUME_UP'",
            "volumes = ['up at /app/media']\nfiles.conf = { text = 'root /app/media' }",
            "volumes = ['up at /app/media']\ndir = '/app'",
            "volumes = ['up at /app/media']\nimage = 'shop:1'",
            "volumes = ['up at /application/media']",
            "volumes = ['up at /var/lib/shop']",
        ] {
            assert_eq!(web(fields).unwrap().warnings, [""; 0], "{fields}");
        }
    }

    #[test]
    fn replicas_may_overlap_on_shared_uploads_but_not_on_other_data() {
        for (path, warns) in [("media", false), ("public/uploads", false), ("data", true)] {
            let parsed = web(&format!("volumes = ['shared files at {path}']")).unwrap();
            assert_eq!(parsed.warnings.concat().contains("max_surge"), warns);
        }
    }

    #[test]
    fn each_service_that_does_not_share_a_common_volume_gets_a_warning() {
        let warnings = |web: &str, section: &str, other: &str| {
            let text = format!(
                "[service.web]\nrun = 'a'\nvolumes = ['{web}']\n[{section}]\nrun = 'b'\nvolumes = ['{other}']"
            );
            let mut warnings = parse(&text).unwrap().warnings;
            warnings.retain(|warning| warning.contains("also uses"));
            warnings
        };
        assert_eq!(
            warnings("shared up at up", "service.worker", "up at up"),
            [
                r#"worker: web also uses volume up, so only one of them can run; to share it, set `volumes = ["shared up at up"]`"#
            ]
        );
        assert_eq!(warnings("up", "service.worker", "up").len(), 2);
        assert!(warnings("shared up", "service.worker", "shared up").is_empty());
        assert!(warnings("up", "job.clean", "up").is_empty());
    }
}
