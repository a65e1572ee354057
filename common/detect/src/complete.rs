//! Merges a detection result with the build settings of a project file.

use std::path::Path;

use optimus_common::Name;
use optimus_common::spec::build::toolchains::PHP_EXTENSIONS_VARIABLE;
use optimus_common::spec::build::{
    AtRun, BuildNetwork, BuildPlan, Cache, PLACEHOLDER_IMAGE, Step, Tool,
};
use optimus_common::spec::{BuildSource, Container, DataHint, Driver, ParsedProject, WorkloadSpec};

use super::{
    DeployedWorkloads, DetectError, Detected, Listing, Options, existing, fetch, mentions, python,
    quoting, runtimes, volumes,
};

/// Build tools that only the detected steps need, so that a user's own steps may do without them.
const REPLACEABLE_TOOLS: [&str; 3] = ["bun", "composer", "mvn"];

fn is_script(command: &str) -> bool {
    let program = command.split_whitespace().next().unwrap_or("");
    program.contains('/') || ["sh", "bash", "make", "just"].contains(&program)
}

/// Returns whether [`complete_project`] may give another result once it knows the deployed workloads.
pub fn depends_on_deployed(project: &ParsedProject) -> bool {
    let mut built = project
        .spec
        .workloads
        .values()
        .filter(|spec| spec.build.is_some());
    built.any(volumes::mounts_sqlite_dir)
}

/// Turns a parsed project file into what is deployed. `generated` is the application's name and the detection result, if
/// the file was generated from one. `open` returns a source's directory.
///
/// # Errors
/// Returns the first workload whose build cannot be detected.
pub fn complete_project<L: Listing>(
    project: &mut ParsedProject,
    generated: Option<(&Name, &Detected)>,
    base_dir: &Path,
    containers: bool,
    deployed: &DeployedWorkloads,
    open: impl Fn(&BuildSource) -> L,
) -> Result<(), (Name, DetectError)> {
    if let Some((application, found)) = generated {
        found.label_services(application, &mut project.spec);
        found.mark_defaults(application, &mut project.inherited);
        let workloads = project.spec.workloads.values_mut();
        for spec in workloads.filter(|spec| spec.database.is_none()) {
            found.add_data_hints(spec);
        }
    }
    complete_builds(project, containers, deployed, open)?;
    runtimes::require_runtimes(project, base_dir);
    Ok(())
}

/// Completes each workload whose build the project file leaves to detection.
pub(crate) fn complete_builds<L: Listing>(
    project: &mut ParsedProject,
    containers: bool,
    deployed: &DeployedWorkloads,
    open: impl Fn(&BuildSource) -> L,
) -> Result<(), (Name, DetectError)> {
    for (name, source) in project.sources.iter().filter(|(_, source)| source.detect) {
        // The workloads of one directory share a build, so they decide together.
        let siblings = project.sources.iter();
        let siblings: Vec<&Name> = siblings
            .filter_map(|(name, other)| (other.dir == source.dir).then_some(name))
            .collect();
        let names: Vec<&str> = siblings.iter().map(|name| name.as_str()).collect();
        let services = existing::namesakes(deployed, &project.spec.environment, &names);
        let Some(spec) = project.spec.workloads.get_mut(name) else {
            continue;
        };
        let options = Options {
            language: spec.build.as_ref().and_then(|plan| plan.language.clone()),
            containers,
        };
        let listing = open(source);
        let lists_tools = source.explicit_fields.iter().any(|field| field == "tools");
        let detected = match lists_tools && runtimes::runs_only_data_server(spec) {
            true => super::undetected(),
            false => super::detect_build(&listing, &options, source),
        };
        let found = match detected {
            Ok(found) => found,
            Err(error) if !source.has_explicit_steps() => return Err((name.clone(), error)),
            // Own steps that call the package manager need it, even if the project is only partly understood.
            Err(_) => match super::detect_checked(&listing, &options, false) {
                Ok(found) if calls_package_manager(spec, &found.build) => found,
                _ => continue,
            },
        };
        found.add_data_hints(spec);
        complete(spec, source, found);
        volumes::keep_link(spec, &services);
    }
    for (name, source) in &project.sources {
        let Some(spec) = project.spec.workloads.get_mut(name) else {
            continue;
        };
        let dockerfile = spec.build.as_ref().and_then(|plan| plan.dockerfile.clone());
        let options = Options {
            language: None,
            containers: true,
        };
        if source.declines_volumes {
            spec.set_data_hints(&[DataHint::NoVolumes]);
        } else if !source.detect
            && let Ok(found) = super::detect_checked(&open(source), &options, false)
            && found.build.dockerfile == dockerfile
        {
            found.add_data_hints(spec);
        }
    }
    Ok(())
}

/// Returns whether a workload's own steps call the program that installs the detected dependencies.
fn calls_package_manager(spec: &WorkloadSpec, detected: &BuildPlan) -> bool {
    let own = spec.build.iter().flat_map(|plan| &plan.steps);
    let lines: Vec<String> = own.map(|step| quoting::command_line(&step.run)).collect();
    let mut installs = detected.steps.iter().filter(|step| step.name == "install");
    installs.next_back().is_some_and(|step| {
        let argv = step.run.argv();
        lines.iter().any(|line| mentions(line, &argv[0]))
    })
}

/// Fills in what a project file leaves to detection, keeping what the user wrote. If there are no steps, there is no
/// build: the source runs as it is, on nodes with the required tools.
pub fn complete(spec: &mut WorkloadSpec, source: &BuildSource, found: Detected) {
    merge(spec, source, found);
    if source.has_explicit_steps() {
        return;
    }
    let is_empty = |plan: &mut BuildPlan| plan.steps.is_empty() && plan.dockerfile.is_none();
    let Some(mut plan) = spec.build.take_if(is_empty) else {
        return;
    };
    runtimes::require_for_run(&mut plan.tools, spec);
    for rule in runtimes::constraints(&plan.tools) {
        if !spec.placement.constraints.contains(&rule) {
            spec.placement.constraints.push(rule);
        }
    }
}

/// Merges the detected plan into the workload's own.
pub(super) fn merge(spec: &mut WorkloadSpec, source: &BuildSource, found: Detected) {
    let links: Vec<Step> = (found.volumes.iter())
        .filter_map(|volume| volume.link_step(spec))
        .collect();
    let Some(plan) = &mut spec.build else { return };
    let has = |field: &str| source.explicit_fields.iter().any(|name| name == field);
    let own_steps = has("steps");
    let mut detected = found.build;
    if own_steps {
        // They may tell Composer to ignore missing extensions.
        detected.env.remove(PHP_EXTENSIONS_VARIABLE);
        python::adapt_to_own_steps(&mut detected, &mut plan.steps);
    }
    python::keep_manager_for_run(&mut detected, &spec.run, &mut spec.env);
    // The package manager may be needed by the user's own steps or by the start command.
    let commands: Vec<String> = plan
        .steps
        .iter()
        .map(|step| &step.run)
        .chain([&spec.run])
        .map(quoting::command_line)
        .collect();
    // A script or a makefile can call any tool.
    let runs_script = plan
        .steps
        .iter()
        .any(|step| is_script(&quoting::command_line(&step.run)));
    let is_used = |tool: &str| {
        !own_steps || runs_script || commands.iter().any(|command| mentions(command, tool))
    };
    detected.tools.retain(|tool| {
        tool.at_run != AtRun::No
            || !REPLACEABLE_TOOLS.contains(&tool.name.as_str())
            || is_used(&tool.name)
    });
    let mut fetch_steps = Vec::new();
    for step in std::mem::take(&mut detected.steps) {
        let Some(tool) = fetch::fetched_tool(&step) else {
            detected.steps.push(step);
            continue;
        };
        let is_from_node = plan.network == BuildNetwork::None
            || plan.tools.iter().any(|requested| requested.name == tool);
        if is_used(tool) && !is_from_node {
            fetch_steps.push(step.clone());
            detected.steps.push(step);
            continue;
        }
        if is_used(tool) {
            detected.tools.push(Tool {
                name: tool.into(),
                version: None,
                why: "the build has no network".into(),
                at_run: AtRun::No,
            });
        }
        detected
            .caches
            .retain(|cache| step.fills.as_ref() != Some(&cache.name));
    }
    let BuildPlan {
        language,
        tools,
        steps,
        dockerfile,
        path,
        env,
        caches,
        exclude,
        ..
    } = detected;
    plan.language = plan.language.take().or(language);
    // A requested version replaces the detected one. The tool's other details are kept.
    let requested_tools = std::mem::replace(&mut plan.tools, tools);
    for tool in requested_tools {
        match plan
            .tools
            .iter_mut()
            .find(|existing| existing.name == tool.name)
        {
            Some(existing) => {
                existing.version = tool.version;
                existing.why = tool.why;
            }
            None => plan.tools.push(tool),
        }
    }
    // A user's own step is never skipped because of a cache.
    let caches_overridden = has("caches");
    let is_fetched = |cache: &Cache| {
        fetch_steps
            .iter()
            .any(|step| step.fills.as_ref() == Some(&cache.name))
    };
    plan.caches = caches
        .into_iter()
        .filter(|cache| {
            !caches_overridden && (!own_steps || cache.key.is_empty() || is_fetched(cache))
        })
        .collect();
    let with_caches = |step: Step| Step {
        fills: step.fills.filter(|_| !caches_overridden),
        ..step
    };
    plan.path = path;
    for (key, value) in env {
        if !plan.secrets.contains(&key) {
            plan.env.entry(key).or_insert(value);
        }
    }
    if !has("exclude") {
        plan.exclude = exclude;
    }
    if own_steps {
        plan.steps
            .splice(..0, fetch_steps.into_iter().map(with_caches));
        plan.steps.extend(links);
        return;
    }
    plan.steps = steps.into_iter().map(with_caches).chain(links).collect();
    plan.dockerfile = dockerfile;
    if plan.dockerfile.is_some() && spec.driver == Driver::Process {
        let mut container = Container::from_image(PLACEHOLDER_IMAGE);
        if let (Some(port), Some(inner)) = (spec.ports.first(), found.processes[0].inner_port) {
            container.ports.insert(port.name.to_string(), inner);
        }
        spec.driver = Driver::Container(Box::new(container));
        // The source directory does not exist in the image, and the node's tools are not visible there.
        spec.dir = None;
        for tool in &mut plan.tools {
            tool.at_run = AtRun::No;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Name;
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;
    use crate::{Directory, Options, detect, detect_build};

    /// Completes a project with this lock file and `build` table, and returns its tools and the programs of its steps.
    fn completed(lock: &str, build: &str) -> (String, String) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("package.json"),
            r#"{"scripts": {"start": "node app.js"}, "dependencies": {"ms": "2"}}"#,
        )
        .unwrap();
        std::fs::write(dir.path().join(lock), "").unwrap();
        let found = detect(&Directory(dir.path().into()), &Options::default()).unwrap();
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: dir.path().into(),
            environment: None,
        };
        let text = format!("name = \"web\"\nrun = \"node app.js\"\nbuild = {{ {build} }}\n");
        let mut parsed = parse_toml("optimus.toml", &text, &context).unwrap();
        let (name, source) = parsed.sources.iter().next().unwrap();
        let spec = parsed.spec.workloads.get_mut(name).unwrap();
        complete(spec, source, found);
        let plan = spec.build.as_ref().unwrap();
        assert_eq!(plan.validation_errors(), []);
        let tools: Vec<&str> = plan.tools.iter().map(|tool| tool.name.as_str()).collect();
        let programs: Vec<String> = plan
            .steps
            .iter()
            .map(|step| step.run.argv()[0].clone())
            .collect();
        (tools.join(" "), programs.join(" "))
    }

    #[test]
    fn project_file_supplies_a_missing_start_command() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("requirements.txt"), "celery\n").unwrap();
        let listing = Directory(dir.path().into());
        let options = Options::default();
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: dir.path().into(),
            environment: None,
        };
        let parsed = parse_toml(
            "optimus.toml",
            "name = \"web\"\nrun = \"celery worker\"\nbuild = \"auto\"\n",
            &context,
        )
        .unwrap();
        assert!(detect(&listing, &options).is_err());
        let found =
            detect_build(&listing, &options, parsed.sources.values().next().unwrap()).unwrap();
        assert_eq!(
            found.build.display_steps().last().unwrap(),
            "pip install -r requirements.txt"
        );
    }

    #[test]
    fn package_manager_is_fetched_only_if_the_steps_use_it() {
        for (lock, build, tools, programs) in [
            ("yarn.lock", "timeout = \"5m\"", "node", "npm yarn"),
            ("yarn.lock", "caches = false", "node", "npm yarn"),
            ("yarn.lock", "steps = [\"npm install\"]", "node", "npm"),
            (
                "yarn.lock",
                "steps = [\"yarn install\"]",
                "node",
                "npm yarn",
            ),
            (
                "yarn.lock",
                "steps = [\"./build.sh\"]",
                "node",
                "npm ./build.sh",
            ),
            ("yarn.lock", "network = \"none\"", "node yarn", "yarn"),
            ("yarn.lock", "tools = [\"yarn >= 1\"]", "node yarn", "yarn"),
            ("bun.lock", "steps = [\"npm install\"]", "node", "npm"),
            ("bun.lock", "steps = [\"bun install\"]", "node bun", "bun"),
        ] {
            assert_eq!(
                completed(lock, build),
                (tools.into(), programs.into()),
                "{lock}, {build}"
            );
        }
    }
}
