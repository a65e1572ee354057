//! Offers and installs Docker, a C compiler and automatic security updates.

use optimus_cli::commands::setup_args::Args;
use optimus_cli::commands::setup_questions::{Extra, Offer};
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::Terminal;

use crate::commands::host_packages::{Installation, System};

/// Returns what the host lacks and its package manager has, unless a flag decides it.
pub fn offers(args: &Args, has_agent: bool) -> Vec<Offer> {
    let system = System::local();
    let open = Extra::ALL
        .into_iter()
        .filter(|e| e.choice(args).is_none() && (has_agent || !e.needs_node()));
    open.filter_map(|extra| {
        let command = system.missing(extra)?.installation?.to_string();
        Some(Offer { extra, command })
    })
    .collect()
}

/// Installs what is missing of `requested`. Returns whether the agent gained a program.
pub fn install(requested: &[Extra], terminal: &Terminal) -> Result<bool, Failure> {
    let system = System::local();
    let mut extras = Vec::new();
    let mut installations = Vec::new();
    for &extra in requested {
        match system.missing(extra) {
            Some(missing) => {
                installations.push(missing.installation.ok_or_else(|| no_package(extra))?);
                extras.push(extra);
            }
            None if extra == Extra::Docker => {
                terminal.note("this host already has a container engine");
            }
            None => terminal.note(&format!("this host already has {}", extra.name())),
        }
    }
    let Some(installation) = installations.into_iter().reduce(Installation::and) else {
        return Ok(false);
    };
    let names = Vec::from_iter(extras.iter().map(|extra| extra.name())).join(" and ");
    terminal.note(&format!("installing {names}"));
    let result = installation.run(terminal).and_then(|()| {
        match extras.iter().find_map(|extra| system.missing(*extra)) {
            Some(missing) => Err(Failure::new(
                Exit::Failed,
                format!("the host still lacks {}", missing.names.join(", ")),
            )),
            None => Ok(extras.iter().any(|extra| extra.needs_node())),
        }
    });
    result.map_err(|failure| {
        failure
            .context(format!("cannot install {names}, so setup has not begun"))
            .hint(format!(
                "run `{installation}` and fix its error, then run this command again"
            ))
    })
}

fn no_package(extra: Extra) -> Failure {
    let way = match extra {
        Extra::Docker => "follow https://docs.docker.com/engine/install/",
        Extra::Compiler => "install GCC with C++, make and Python 3",
        Extra::Updates => "follow your distribution's manual",
    };
    Failure::new(Exit::Failed, format!("cannot install {}", extra.name()))
        .because("setup knows no package for this distribution")
        .hint(format!("{way}, or omit --{}", extra.flag()))
}

/// Warns about the package's dependencies, which a tarball does not install.
pub fn warn_about_dependencies(terminal: &Terminal) {
    if let Some(missing) = System::local().missing_dependencies() {
        terminal.note(&format!(
            "warning: downloaded runtimes and databases need {}; {}",
            missing.names.join(", "),
            missing.remedy()
        ));
    }
}
