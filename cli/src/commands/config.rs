//! `optimus config`: renders a project's config file templates as its replicas would receive them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use optimus_api_types::v1::{Allocation, EndpointSet, Node, Page};
use optimus_common::WorkloadKey;
use optimus_common::secret::SecretValue;
use optimus_common::spec::config_template::{
    self, MASK, ServiceReplica, TemplateContext, TemplateReplica, to_identifier,
};
use optimus_common::spec::{Driver, WorkloadSpec};

use crate::client::Session;
use crate::client::project_request::build_request;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus config render             # Render all files with secrets masked
  optimus config render --env prod  # Render them for prod
  optimus config render shop --file app.conf > app.conf
  optimus vars                      # List variables instead";

/// Placeholder port, used when no replica of the workload or of a referenced service has a port yet.
const PLACEHOLDER_PORT: u16 = 20_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: ConfigCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigCommand {
    /// Render the config files of replicas, with secrets masked
    #[command(after_help = EXAMPLES)]
    Render {
        /// Directory with an optimus.toml, or a project file
        #[arg(value_name = "DIR|FILE", default_value = ".")]
        path: PathBuf,
        /// Render only the files with this name
        #[arg(long, value_name = "NAME")]
        file: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

/// Cluster state that templates can refer to.
#[derive(Default)]
struct TemplateInputs {
    replicas: Vec<Allocation>,
    nodes: Vec<Node>,
    endpoints: Vec<EndpointSet>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let ConfigCommand::Render {
        path,
        file: wanted,
        scope,
    } = &args.what;
    let (request, _) = build_request(path, scope, None, &terminal).await?;
    let spec = &request.spec;
    let with_files = spec
        .workloads
        .iter()
        .filter(|(_, workload)| !workload.runtime.files.is_empty());
    let mut with_files = with_files.peekable();
    if with_files.peek().is_none() {
        terminal.note("the project has no config files\n  hint: `optimus explain files` describes how to add them");
    }
    let inputs = match fetch_template_inputs(
        global,
        scope,
        terminal,
        &spec.project,
        &spec.environment,
    )
    .await
    {
        Ok(inputs) => inputs,
        Err(failure) => {
            terminal.note(&format!(
                "using placeholders for nodes, ports and services: {}",
                failure.summary
            ));
            TemplateInputs::default()
        }
    };
    let mut rendered = Vec::new();
    for (name, workload) in with_files {
        let key = WorkloadKey {
            project: spec.project.clone(),
            environment: spec.environment.clone(),
            workload: name.clone(),
        };
        let context = template_context(&key, workload, &inputs);
        for (file, config_file) in workload
            .runtime
            .files
            .iter()
            .filter(|(file, _)| wanted.as_ref().is_none_or(|wanted| wanted == *file))
        {
            let text =
                config_template::render(&config_file.template, &context).map_err(|cause| {
                    let failure = Failure::usage(format!("cannot render file {file} of {name}"))
                        .because(cause);
                    failure.hint("`optimus explain files` lists the template variables")
                })?;
            rendered.push((
                name.to_string(),
                file.clone(),
                String::from_utf8_lossy(&text).into_owned(),
            ));
        }
    }
    if terminal.json {
        let items: Vec<_> =
            rendered.iter().map(|(name, file, text)| serde_json::json!({ "workload": name, "file": file, "text": text })).collect();
        terminal.json_document(&serde_json::json!({ "items": items }))?;
        return Ok(());
    }
    let several = rendered.len() > 1;
    for (name, file, text) in rendered {
        if several {
            terminal.line(&format!("==> {name}: {file} <=="))?;
        }
        terminal.line(text.strip_suffix('\n').unwrap_or(&text))?;
    }
    Ok(())
}

async fn fetch_template_inputs(
    global: &GlobalArgs,
    scope: &ScopeArgs,
    terminal: Terminal,
    project: &optimus_common::Name,
    environment: &optimus_common::Name,
) -> Result<TemplateInputs, Failure> {
    let client = Session::open(global, scope, terminal)?.client;
    let query = [
        ("project", project.to_string()),
        ("environment", environment.to_string()),
    ];
    let headline = "cannot query the server";
    let copies: Page<Allocation> = client.list("/v1/allocations", &query, headline).await?;
    let endpoints: Page<EndpointSet> = client.list("/v1/endpoints", &query, headline).await?;
    // A user who may deploy is not necessarily allowed to list nodes.
    let nodes = client
        .list::<Node>("/v1/nodes", &[], headline)
        .await
        .map(|page| page.items)
        .unwrap_or_default();
    Ok(TemplateInputs {
        replicas: copies.items,
        nodes,
        endpoints: endpoints.items,
    })
}

/// Builds the template context for a workload's first replica, or for a placeholder if it has none.
fn template_context(
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    inputs: &TemplateInputs,
) -> TemplateContext {
    let replica = inputs
        .replicas
        .iter()
        .filter(|replica| replica.key == *key && replica.desired_run)
        .min_by_key(|replica| replica.index);
    let node = replica
        .and_then(|replica| {
            inputs
                .nodes
                .iter()
                .find(|node| Some(node.id) == replica.node)
        })
        .or_else(|| inputs.nodes.first());
    let host = |name: &str| replica.and_then(|replica| replica.ports.get(name).copied());
    let port = |(n, port): (usize, &optimus_common::spec::Port)| {
        let name = port.name.as_str();
        let host_port = host(name)
            .or(port.fixed)
            .unwrap_or(PLACEHOLDER_PORT + n as u16);
        let visible_port = if let Driver::Container(container) = &spec.driver {
            container.inner_port(name, host_port)
        } else {
            host_port
        };
        (to_identifier(name), visible_port)
    };
    let exposed = spec
        .network
        .expose
        .iter()
        .map(|exposed| (to_identifier(exposed.name.as_str()), exposed.port));
    let ports: Vec<(String, u16)> = spec
        .ports
        .iter()
        .enumerate()
        .map(port)
        .chain(exposed)
        .collect();
    let mask = || SecretValue::new(MASK.to_owned()).expect("the mask is a valid secret value");
    let mut context = TemplateContext {
        project: key.project.to_string(),
        environment: key.environment.to_string(),
        workload: key.workload.to_string(),
        replica: TemplateReplica {
            id: replica.map_or_else(
                || uuid::Uuid::nil().to_string(),
                |replica| replica.id.to_string(),
            ),
            name: replica.map_or_else(
                || format!("{}-0", key.workload),
                |replica| replica.name.clone(),
            ),
            index: replica.map_or(0, |replica| replica.index),
        },
        node: node.map_or_else(config_template::TemplateNode::default, |node| {
            config_template::TemplateNode {
                name: node.name.clone(),
                address: node.address.clone(),
                arch: node.arch.clone(),
                pool: node.pool.clone(),
                labels: node.labels.clone(),
            }
        }),
        port: ports.first().map(|(_, port)| *port),
        ports: ports.into_iter().collect(),
        env: spec.env.clone(),
        secret: spec
            .all_secrets()
            .into_iter()
            .map(|name| (name.clone(), mask()))
            .collect(),
        services: BTreeMap::new(),
    };
    for name in spec.referenced_services() {
        let set = inputs
            .endpoints
            .iter()
            .find(|set| set.key.workload == *name);
        let serving = set
            .into_iter()
            .flat_map(|set| &set.endpoints)
            .filter(|replica| replica.weight > 0);
        let service_replicas = serving.map(|replica| ServiceReplica {
            name: replica.name.clone(),
            address: replica.address.clone(),
            port: replica.ports.values().next().copied().unwrap_or(0),
            ports: replica.ports.clone(),
        });
        let mut service_replicas: Vec<ServiceReplica> = service_replicas.collect();
        if service_replicas.is_empty() {
            // Use a placeholder, so that the files can be previewed before the first deploy.
            service_replicas.push(ServiceReplica {
                name: format!("{name}-0"),
                address: format!("{name}-0"),
                port: PLACEHOLDER_PORT,
                ports: BTreeMap::new(),
            });
        }
        context.add_service(name, service_replicas);
    }
    context
}
