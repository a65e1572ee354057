//! `optimus config`: renders a project's config file templates as its replicas would receive them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use optimus_common::WorkloadKey;
use optimus_common::api::v1::{Allocation, EndpointSet, Node, Page};
use optimus_common::secret::SecretValue;
use optimus_common::spec::config_template::{self, MASK, ServiceReplica, TemplateContext, TemplateReplica, to_identifier};
use optimus_common::spec::{Driver, WorkloadSpec};

use crate::client::Session;
use crate::commands::deploy;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus config render             # Render all files with secrets masked
  optimus config render --env prod  # Render them for prod
  optimus config render shop --file app.conf > app.conf";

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
    let ConfigCommand::Render { path, file: wanted, scope } = &args.what;
    let (request, _) = deploy::build_request(path, scope, None, &terminal).await?;
    let spec = &request.spec;
    let with_files = spec.workloads.iter().filter(|(_, workload)| !workload.inside.files.is_empty());
    let mut with_files = with_files.peekable();
    if with_files.peek().is_none() {
        terminal.note("the project has no config files\n  hint: `optimus explain files` describes how to add them");
    }
    let inputs = match fetch_template_inputs(global, scope, terminal, &spec.project, &spec.environment).await {
        Ok(inputs) => inputs,
        Err(failure) => {
            terminal.note(&format!("using placeholders for nodes, ports and services: {}", failure.summary));
            TemplateInputs::default()
        }
    };
    let mut shown = Vec::new();
    for (name, workload) in with_files {
        let key = WorkloadKey { project: spec.project.clone(), environment: spec.environment.clone(), workload: name.clone() };
        let view = template_context(&key, workload, &inputs);
        for (file, made) in workload.inside.files.iter().filter(|(file, _)| wanted.as_ref().is_none_or(|wanted| wanted == *file)) {
            let text = config_template::render(&made.template, &view).map_err(|why| {
                let failure = Failure::usage(format!("cannot render file {file} of {name}")).because(why);
                failure.hint("`optimus explain files` lists the template variables")
            })?;
            shown.push((name.to_string(), file.clone(), String::from_utf8_lossy(&text).into_owned()));
        }
    }
    if terminal.json {
        let items: Vec<_> =
            shown.iter().map(|(name, file, text)| serde_json::json!({ "workload": name, "file": file, "text": text })).collect();
        terminal.json_document(&serde_json::json!({ "items": items }))?;
        return Ok(());
    }
    let several = shown.len() > 1;
    for (name, file, text) in shown {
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
    let query = [("project", project.to_string()), ("environment", environment.to_string())];
    let what = "cannot query the server";
    let copies: Page<Allocation> = client.list("/v1/allocations", &query, what).await?;
    let endpoints: Page<EndpointSet> = client.list("/v1/endpoints", &query, what).await?;
    // A user who may deploy is not necessarily allowed to list nodes.
    let nodes = client.list::<Node>("/v1/nodes", &[], what).await.map(|page| page.items).unwrap_or_default();
    Ok(TemplateInputs { replicas: copies.items, nodes, endpoints: endpoints.items })
}

/// Builds the template context for a workload's first replica, or for a placeholder if it has none.
fn template_context(key: &WorkloadKey, spec: &WorkloadSpec, inputs: &TemplateInputs) -> TemplateContext {
    let copy = inputs.replicas.iter().filter(|copy| copy.key == *key && copy.desired_run).min_by_key(|copy| copy.index);
    let node = copy.and_then(|copy| inputs.nodes.iter().find(|node| Some(node.id) == copy.node)).or_else(|| inputs.nodes.first());
    let host = |name: &str| copy.and_then(|copy| copy.ports.get(name).copied());
    let port = |(n, port): (usize, &optimus_common::spec::Port)| {
        let name = port.name.as_str();
        let given = host(name).or(port.fixed).unwrap_or(PLACEHOLDER_PORT + n as u16);
        let seen = if let Driver::Container(container) = &spec.driver { container.inner_port(name, given) } else { given };
        (to_identifier(name), seen)
    };
    let ports: Vec<(String, u16)> = spec.ports.iter().enumerate().map(port).collect();
    let mask = || SecretValue::new(MASK.to_owned()).expect("it is short text");
    let mut view = TemplateContext {
        project: key.project.to_string(),
        environment: key.environment.to_string(),
        workload: key.workload.to_string(),
        copy: TemplateReplica {
            id: copy.map_or_else(|| uuid::Uuid::nil().to_string(), |copy| copy.id.to_string()),
            name: copy.map_or_else(|| format!("{}-0", key.workload), |copy| copy.name.clone()),
            index: copy.map_or(0, |copy| copy.index),
        },
        node: node.map_or_else(config_template::TemplateNode::default, |node| config_template::TemplateNode {
            name: node.name.clone(),
            address: node.address.clone(),
            arch: node.arch.clone(),
            pool: node.pool.clone(),
            labels: node.labels.clone(),
        }),
        port: ports.first().map(|(_, port)| *port),
        ports: ports.into_iter().collect(),
        env: spec.env.clone(),
        secret: spec.all_secrets().into_iter().map(|name| (name.clone(), mask())).collect(),
        services: BTreeMap::new(),
    };
    for name in spec.referenced_services() {
        let set = inputs.endpoints.iter().find(|set| set.key.workload == *name);
        let copies = set.into_iter().flat_map(|set| &set.endpoints).filter(|copy| copy.weight > 0);
        let shown = copies.map(|copy| ServiceReplica {
            name: copy.name.clone(),
            address: copy.address.clone(),
            port: copy.ports.values().next().copied().unwrap_or(0),
            ports: copy.ports.clone(),
        });
        let mut shown: Vec<ServiceReplica> = shown.collect();
        if shown.is_empty() {
            // Use a placeholder, so that the files can be previewed before the first deploy.
            shown.push(ServiceReplica {
                name: format!("{name}-0"),
                address: format!("{name}-0"),
                port: PLACEHOLDER_PORT,
                ports: BTreeMap::new(),
            });
        }
        view.add_service(name, shown);
    }
    view
}
