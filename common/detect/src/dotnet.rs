//! Detects .NET projects: finds the one runnable project and builds it with `dotnet publish`.

use std::sync::LazyLock;

use regex::Regex;

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, FRAMEWORK_MEMORY, versions};

/// Maximum number of projects examined in a solution.
const PROJECTS_MAX: usize = 100;
const PROJECTS: [&str; 3] = [".csproj", ".fsproj", ".vbproj"];
const SOLUTIONS: [&str; 2] = [".sln", ".slnx"];
/// The file with properties shared by all projects.
const SHARED: &str = "Directory.Build.props";

/// Matches the SDK version in `global.json`. The file may have comments, so it is not parsed as JSON.
static SDK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#""sdk"\s*:\s*\{[^}]*"version"\s*:\s*"([^"]+)""#)
        .expect("the built-in regex is valid")
});

struct Project {
    path: String,
    text: String,
}

impl Project {
    /// Returns the text of the first element with this name, at any depth.
    fn value(&self, element: &str) -> Option<String> {
        let document = roxmltree::Document::parse(&self.text).ok()?;
        let found = document
            .descendants()
            .find(|node| node.tag_name().name() == element)?;
        found
            .text()
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty())
    }

    fn sdk(&self) -> String {
        let document = roxmltree::Document::parse(&self.text);
        document
            .ok()
            .and_then(|d| d.root_element().attribute("Sdk").map(str::to_owned))
            .unwrap_or_default()
    }

    fn is_web(&self) -> bool {
        let sdk = self.sdk();
        sdk.ends_with(".Web") || (sdk.ends_with(".Razor") && self.is_executable())
    }

    fn is_executable(&self) -> bool {
        self.value("OutputType")
            .is_some_and(|kind| kind.eq_ignore_ascii_case("exe"))
    }

    fn is_runnable(&self) -> bool {
        self.is_web() || self.sdk().ends_with(".Worker") || self.is_executable()
    }

    /// Returns the target frameworks, such as `net8.0;net9.0`, and whether the build must pick one. `TargetFrameworks`
    /// requires that even with one entry.
    fn frameworks(&self) -> Option<(String, bool)> {
        let one = self.value("TargetFramework").map(|name| (name, false));
        one.or_else(|| Some((self.value("TargetFrameworks")?, true)))
    }

    /// Returns the project's directory with a trailing slash, or nothing for the root.
    fn dir(&self) -> String {
        self.path
            .rsplit_once('/')
            .map_or(String::new(), |(dir, _)| format!("{dir}/"))
    }

    fn name(&self) -> String {
        let file = self.path.rsplit('/').next().unwrap_or("");
        self.value("AssemblyName").unwrap_or_else(|| {
            file.rsplit_once('.')
                .map_or(file, |(stem, _)| stem)
                .to_owned()
        })
    }
}

fn files_with_extension(tree: &SourceTree<'_>, endings: &[&str]) -> Vec<String> {
    tree.files("")
        .into_iter()
        .filter(|name| endings.iter().any(|end| name.ends_with(end)))
        .collect()
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    files_with_extension(tree, &SOLUTIONS)
        .into_iter()
        .chain(files_with_extension(tree, &PROJECTS))
        .next()
}

/// Extracts the .NET version from a framework name. `net48` and `net9.0-windows` are Windows-only, and `netstandard2.0`
/// is for libraries.
fn version_of(framework: &str) -> Option<&str> {
    let version = framework
        .strip_prefix("netcoreapp")
        .or_else(|| framework.strip_prefix("net"))?;
    Some(version).filter(|version| {
        version.contains('.') && version.bytes().all(|c| c == b'.' || c.is_ascii_digit())
    })
}

/// Lists the projects in a solution file, which has lines like `Project("{...}") = "Web", "src\Web\Web.csproj", ...` or
/// is XML.
fn solution_projects(text: &str) -> Vec<String> {
    let parts = text.split('"').map(|part| part.replace('\\', "/"));
    parts
        .filter(|part| PROJECTS.iter().any(|end| part.ends_with(end)))
        .take(PROJECTS_MAX)
        .collect()
}

/// Returns the project files at the root, and those of the solutions there.
pub(super) fn project_files(tree: &SourceTree<'_>) -> Vec<String> {
    let solutions = files_with_extension(tree, &SOLUTIONS);
    let listed = solutions
        .iter()
        .filter_map(|path| tree.text(path))
        .flat_map(|text| solution_projects(&text));
    files_with_extension(tree, &PROJECTS)
        .into_iter()
        .chain(listed)
        .collect()
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let solutions = files_with_extension(tree, &SOLUTIONS);
    let mut paths = files_with_extension(tree, &PROJECTS);
    let mut because = paths.first().cloned().unwrap_or_default();
    if paths.is_empty() {
        if let [one, other, ..] = solutions.as_slice() {
            return Err(DetectError::new(
                format!("found multiple solution files: {one}, {other}"),
                "keep only one at the root, or deploy the project's directory",
            ));
        }
        because = solutions.first().cloned().unwrap_or_default();
        paths = solution_projects(&tree.text(&because).unwrap_or_default());
    }
    let projects: Vec<Project> = paths
        .into_iter()
        .filter_map(|path| {
            Some(Project {
                text: tree.text(&path)?,
                path,
            })
        })
        .collect();
    if let Some(broken) = projects
        .iter()
        .find(|p| roxmltree::Document::parse(&p.text).is_err())
    {
        return Err(DetectError::new(
            format!("cannot parse {}: invalid XML", broken.path),
            "fix the file; run `dotnet build` for details",
        ));
    }
    let mut runnable: Vec<&Project> = projects.iter().filter(|p| p.is_web()).collect();
    if runnable.is_empty() {
        runnable = projects.iter().filter(|p| p.is_runnable()).collect();
    }
    let project = match runnable.as_slice() {
        [one] => *one,
        [] => {
            return Err(DetectError::new(
                format!(
                    "{because} has no runnable project: none uses Microsoft.NET.Sdk.Web or builds an Exe"
                ),
                "add `<OutputType>Exe</OutputType>` to the project that should run",
            ));
        }
        several => {
            let all: Vec<&str> = several.iter().map(|p| p.path.as_str()).collect();
            let name = several[0].name();
            return Err(DetectError::new(
                format!("found multiple runnable projects: {}", all.join(", ")),
                format!(
                    "choose one in an optimus.toml: `build = \"dotnet publish {} -c Release -o out\"` \
                     and `run = \"cd out && exec dotnet {name}.dll\"`",
                    all[0]
                ),
            ));
        }
    };
    draft.title = if project.is_web() {
        "ASP.NET Core"
    } else {
        ".NET"
    }
    .into();
    let shared = Project {
        text: tree.text(SHARED).unwrap_or_default(),
        path: SHARED.into(),
    };
    let declared = [project, &shared]
        .into_iter()
        .find_map(|file| Some((file.frameworks()?, file.path.as_str())));
    let ((frameworks, must_choose), file) =
        declared.unwrap_or_else(|| (Default::default(), project.path.as_str()));
    let frameworks = frameworks
        .split(';')
        .map(str::trim)
        .filter_map(|name| Some((name, version_of(name)?)));
    let newest = frameworks.max_by_key(|(_, version)| versions::numbers(version));

    let global = tree.text("global.json").unwrap_or_default();
    let sdk = SDK
        .captures(&global)
        .and_then(|found| found.get(1))
        .map(|version| (version.as_str(), "global.json"));
    let managed = versions::from_version_manager(tree, &["dotnet", "dotnet-core"]);
    let managed = managed
        .as_ref()
        .map(|(version, file)| (version.as_str(), *file));
    let requested = newest
        .map(|(_, version)| (version, file))
        .into_iter()
        .chain(sdk)
        .chain(managed);
    let (version, because) = requested
        .max_by_key(|(version, _)| versions::numbers(version))
        .unwrap_or(("", file));
    // A newer runtime also works if roll-forward is enabled.
    draft.tool("dotnet", versions::at_least(version), because, AtRun::Any);
    draft.run_env(&[("DOTNET_ROLL_FORWARD", "Major")]);
    // Disable the SDK's first-run work, which every build would repeat.
    draft.build_env(&[
        ("DOTNET_CLI_TELEMETRY_OPTOUT", "1"),
        ("DOTNET_GENERATE_ASPNET_CERTIFICATE", "false"),
        ("DOTNET_NOLOGO", "true"),
        ("DOTNET_SKIP_WORKLOAD_INTEGRITY_CHECK", "true"),
    ]);
    let mut publish = vec!["dotnet", "publish", &project.path, "-c", "Release"];
    if let Some((framework, _)) = newest.filter(|_| must_choose) {
        publish.extend(["-f", framework]);
    }
    // A Procfile written for Heroku starts each project from its own bin/publish.
    let commands = draft.commands().join(" ");
    let is_in_procfile =
        |project: &Project| commands.contains(&format!("{}bin/publish", project.dir()));
    let dir = project.dir();
    let output = if is_in_procfile(project) {
        format!("{dir}bin/publish")
    } else {
        "out".to_owned()
    };
    publish.extend(["-o", &output]);
    draft.step("build", &project.path, &publish);
    for other in projects
        .iter()
        .filter(|other| other.path != project.path && is_in_procfile(other))
    {
        let output = format!("{}bin/publish", other.dir());
        draft.step(
            "build",
            "Procfile",
            &[
                "dotnet",
                "publish",
                &other.path,
                "-c",
                "Release",
                "-o",
                &output,
            ],
        );
    }
    draft.cache("packages", ".nuget/packages");
    let intermediate = if is_in_procfile(project) {
        "bin/Release"
    } else {
        "bin"
    };
    draft
        .build
        .exclude
        .extend([format!("{dir}{intermediate}"), format!("{dir}obj")]);
    // Settings and pages are published too, and are looked up in the working directory.
    let program = format!("{}.dll", project.name());
    let program = shell_words::quote(&program);
    if project.is_web() {
        draft.memory = Some(FRAMEWORK_MEMORY);
        draft.run_env(&[("ASPNETCORE_ENVIRONMENT", "Production")]);
        draft.set_web_start(
            format!("cd out && ASPNETCORE_URLS=http://0.0.0.0:$PORT exec dotnet {program}"),
            format!("{} is a web project", project.path),
        );
    } else {
        draft.set_start(
            format!("cd out && exec dotnet {program}"),
            project.path.clone(),
            super::Port::None,
            "not a web project",
        );
    }
    Ok(())
}
