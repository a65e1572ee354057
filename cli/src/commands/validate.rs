//! `optimus validate`: checks a project file locally, for one environment or all.

use std::path::PathBuf;

use optimus_common::spec::Driver;
use optimus_common::{Bytes, Name};

use crate::project::{ComposeArgs, ProjectFile};
use crate::ui::error::Failure;
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus validate                  # Validate all environments
  optimus validate shop --env prod  # Validate one environment of ./shop
  optimus validate --json           # Print the spec with defaults filled in";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Project directory, project file or Compose file
    #[arg(value_name = "FILE|DIR", default_value = ".")]
    path: PathBuf,
    /// Validate only this environment
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    environment: Option<Name>,
    /// Validate the file as this project
    #[arg(long, short = 'p', value_name = "PROJECT")]
    project: Option<Name>,
    #[command(flatten)]
    compose: ComposeArgs,
}

pub fn run(args: &Args, terminal: &Terminal) -> Result<(), Failure> {
    let source = ProjectFile::read_as(&args.path, &args.compose)?;
    let first = source.parse(args.environment.as_ref(), args.project.as_ref())?;
    let mut projects = vec![first];
    if args.environment.is_none() {
        for environment in projects[0].environments.clone() {
            if environment != projects[0].spec.environment {
                projects.push(source.parse(Some(&environment), args.project.as_ref())?);
            }
        }
    }
    let mut warned: Vec<String> = Vec::new();
    for warning in projects
        .iter()
        .flat_map(|parsed| &parsed.warnings)
        .map(ToString::to_string)
    {
        if !warned.contains(&warning) {
            terminal.note(&format!(
                "{} {warning}",
                terminal.stderr_paint().busy("warning:")
            ));
            warned.push(warning);
        }
    }
    if terminal.json {
        match projects.as_slice() {
            [one] => terminal.json_document(&one.spec)?,
            several => {
                terminal.json_document(&serde_json::json!({ "items": several.iter().map(|parsed| &parsed.spec).collect::<Vec<_>>() }))?
            }
        }
        return Ok(());
    }
    let mut rows = Vec::new();
    for parsed in &projects {
        for (workload, spec) in &parsed.spec.workloads {
            let resources = &spec.resources;
            rows.push(vec![
                format!(
                    "{}/{}/{workload}",
                    parsed.spec.project, parsed.spec.environment
                ),
                match &spec.autoscale {
                    Some(policy) => format!("{}..{}", policy.min, policy.max),
                    None => spec
                        .replicas
                        .map_or_else(|| "current, or 1".to_owned(), |copies| copies.to_string()),
                },
                resources.cpu_range().to_string(),
                if resources.memory_request == resources.memory_limit {
                    resources.memory_limit.to_string()
                } else if resources.memory_limit == Bytes::MEMORY_MAX {
                    format!("{}..max", resources.memory_request)
                } else {
                    format!("{}..{}", resources.memory_request, resources.memory_limit)
                },
                match (&spec.database, &spec.driver) {
                    (Some(database), _) => {
                        format!("{} {}", database.engine.facts().title, database.version)
                    }
                    (None, Driver::Process) => spec.run.argv().join(" "),
                    (None, Driver::Container(container)) => container.image.clone(),
                },
            ]);
        }
    }
    let workloads = pluralize(rows.len() as u64, "workload", "workloads");
    terminal.table(&["WORKLOAD", "REPLICAS", "CPU", "MEMORY", "COMMAND"], rows)?;
    terminal.note(&format!(
        "{} {} is valid: {workloads}",
        terminal.stderr_paint().good("ok:"),
        source.display_name
    ));
    Ok(())
}
