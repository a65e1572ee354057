//! `optimus projects`: lists projects with their environments and replica counts.

use optimus_api_types::environments::Project;
use optimus_api_types::v1::Page;
use optimus_common::Name;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Terminal, format_age, now};

pub const EXAMPLES: &str = "Examples:
  optimus projects              # List projects
  optimus projects shop --json  # Show one project as JSON
  optimus env ls shop           # List its environments";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show only this project
    project: Option<Name>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let projects = match &args.project {
        Some(name) => {
            let project = session
                .client
                .get::<Project>(
                    &format!("/v1/projects/{name}"),
                    &[],
                    "cannot read the project",
                )
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&project)?;
                return Ok(());
            }
            vec![project]
        }
        None => {
            let page: Page<Project> = session
                .client
                .list("/v1/projects", &[], "cannot list the projects")
                .await?;
            if terminal.json {
                terminal.json_document(&page)?;
                return Ok(());
            }
            page.items
        }
    };
    let row = |project: &Project| {
        let environments: Vec<String> = project
            .environments
            .iter()
            .map(|name| escape_control(name.as_str()))
            .collect();
        vec![
            escape_control(project.name.as_str()),
            environments.join(", "),
            project.workloads.to_string(),
            format!("{}/{}", project.replicas_ready, project.replicas_desired),
            format_age(now().since(project.created_at)),
        ]
    };
    terminal.table(
        &["PROJECT", "ENVIRONMENTS", "WORKLOADS", "READY", "AGE"],
        projects.iter().map(row).collect(),
    )?;
    Ok(())
}
