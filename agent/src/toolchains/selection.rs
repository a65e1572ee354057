//! The toolchain versions that one build or run uses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::build::toolchains::{DATABASES, is_program};

use super::cache::{Entry, IN_USE, create_public_dir};
use super::resolve::Candidate;
use super::{DEFAULT_PATH, Toolchain, probe, venv};

/// The locations of npm's `etc/npmrc` in the official archive, NodeSource's package and a distribution's package.
const NPM_PREFIXES: [&str; 3] = ["/usr/local", "/usr", "/"];

/// The chosen toolchains. Downloaded ones are not evicted while this value exists.
#[derive(Debug, Default)]
pub struct Selection {
    pub(super) tools: BTreeMap<String, Toolchain>,
    /// The directories that put the tools first in `PATH`.
    dirs: Vec<PathBuf>,
    pub(super) downloaded: Vec<Arc<Entry>>,
}

fn is_system_dir(dir: &Path) -> bool {
    std::env::split_paths(DEFAULT_PATH).any(|entry| entry == dir)
}

fn is_system_program(name: &str) -> bool {
    std::env::split_paths(DEFAULT_PATH).any(|dir| probe::is_program(&dir.join(name)))
}

/// Returns the variables that make Cargo link with the C compiler that conda-forge installs beside it.
fn own_linker(cargo: &Path) -> Vec<(String, String)> {
    let arch = std::env::consts::ARCH;
    let linker = format!(
        "CARGO_TARGET_{}_UNKNOWN_LINUX_GNU_LINKER",
        arch.to_uppercase()
    );
    let programs = [(linker.as_str(), "gcc"), ("CC", "gcc"), ("AR", "ar")];
    let variable = |(name, program): (&str, &str)| {
        let path = cargo.with_file_name(format!("{arch}-conda-linux-gnu-{program}"));
        probe::is_program(&path).then(|| (name.to_owned(), path.display().to_string()))
    };
    programs.into_iter().filter_map(variable).collect()
}

/// Returns the host's npm settings, such as its registry. npm looks for them below its prefix, so it would miss them with
/// `--prefix`, and as part of a downloaded Node.js.
fn npm_settings(node: &Path) -> Option<PathBuf> {
    let program = fs::canonicalize(node).ok()?;
    let own = program.ancestors().nth(2);
    let prefixes = own.into_iter().chain(NPM_PREFIXES.map(Path::new));
    let mut files = prefixes.map(|prefix| prefix.join("etc/npmrc"));
    files.find(|file| file.is_file())
}

/// Creates symlinks with these names to a program in `dir`.
fn link(program: &Path, dir: &Path, names: &[&str]) -> io::Result<()> {
    create_public_dir(dir)?;
    for name in names {
        match std::os::unix::fs::symlink(program, dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl Selection {
    /// Adds a tool. `links` is where a directory of symlinks is created if the tool needs one.
    pub(super) fn add(&mut self, tool: &str, chosen: Candidate, links: &Path) -> io::Result<()> {
        let Candidate { toolchain, entry } = chosen;
        let is_downloaded = entry.is_some();
        self.downloaded.extend(entry);
        if DATABASES.contains(&tool) {
            // The server's other programs, such as `initdb`, must have its version. They are beside the real file.
            let program = fs::canonicalize(&toolchain.program)?;
            let dir = program
                .parent()
                .filter(|dir| !(toolchain.is_default && is_system_dir(dir)));
            self.dirs.splice(..0, dir.map(Path::to_owned));
            self.tools.insert(tool.to_owned(), toolchain);
            return Ok(());
        }
        let dir = toolchain.program.parent().unwrap_or(Path::new("/"));
        let name = probe::program_of(tool).unwrap_or(tool);
        // Moving a system directory forward would also promote unrelated programs.
        let is_system_dir = is_system_dir(dir);
        // These packages come with a Java of their own, which must not replace the project's.
        let is_linked = is_system_dir
            || !toolchain.program.ends_with(name)
            || (is_downloaded && matches!(tool, "mvn" | "gradle"));
        let links = links.join(toolchain.program.to_string_lossy().replace('/', "_"));
        if is_downloaded && is_program(tool) {
            self.dirs.push(dir.to_owned());
        } else if !toolchain.is_default && is_linked {
            link(&toolchain.program, &links, &[name, tool])?;
            self.dirs.insert(0, links);
        } else if !is_system_dir {
            // The directory of a default version may also hold the default version of another tool.
            self.dirs.insert(
                if toolchain.is_default {
                    self.dirs.len()
                } else {
                    0
                },
                dir.to_owned(),
            );
        } else if tool == "python" && !is_system_program(tool) {
            // Debian has only `python3`.
            link(&toolchain.program, &links, &[tool])?;
            self.dirs.push(links);
        }
        self.tools.insert(tool.to_owned(), toolchain);
        Ok(())
    }

    /// Returns `PATH`: the directories `own` of the source in `dir`, then the tools, then `usual`.
    pub fn path(&self, own: &[String], dir: &Path, usual: &str) -> String {
        let first = own
            .iter()
            .map(|relative| dir.join(relative))
            .chain(self.dirs.iter().cloned());
        first
            .map(|dir| dir.display().to_string())
            .chain([usual.to_owned()])
            .collect::<Vec<_>>()
            .join(":")
    }

    pub fn versions(&self) -> BTreeMap<String, String> {
        self.tools
            .iter()
            .map(|(name, tool)| (name.clone(), tool.version.clone()))
            .collect()
    }

    /// Returns the source of each downloaded tool.
    pub fn sources(&self) -> BTreeMap<String, String> {
        let source = |entry: &Arc<Entry>| Some((entry.tool.clone(), entry.source.clone()?));
        self.downloaded.iter().filter_map(source).collect()
    }

    /// Returns the variables that the downloaded tools need. A workload's own take precedence.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let variable = |entry: &Arc<Entry>| {
            let ancestor = |levels: usize| {
                let program = fs::canonicalize(&entry.program).ok()?;
                Some(program.ancestors().nth(levels)?.display().to_string())
            };
            let (name, value) = match entry.tool.as_str() {
                "java" => ("JAVA_HOME", ancestor(2)?),
                "dotnet" => ("DOTNET_ROOT", ancestor(1)?),
                // Unlike a distribution's Node.js, a downloaded one trusts only its built-in list.
                "node" | "bun" => ("NODE_EXTRA_CA_CERTS", probe::host_authorities()?.to_owned()),
                _ => return None,
            };
            Some((name.to_owned(), value))
        };
        self.downloaded.iter().filter_map(variable).collect()
    }

    /// Returns [`Self::variables`], and those that installers and compilers need.
    pub fn build_variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.variables();
        let downloaded = |tool: &str| self.downloaded.iter().find(|entry| entry.tool == tool);
        if let Some(authorities) = probe::host_authorities() {
            // uv, and pip outside a distribution's Python, trust only their built-in lists.
            let uv = self.tools.get("python").map(|_| "SSL_CERT_FILE");
            let pip = downloaded("python").map(|_| "PIP_CERT");
            // pnpm and Yarn may not read the file in which the host gives npm its authorities.
            let node = self.tools.get("node").map(|_| "NODE_EXTRA_CA_CERTS");
            let names = uv.into_iter().chain(pip).chain(node);
            variables.extend(names.map(|name| (name.to_owned(), authorities.to_owned())));
        }
        let node = self.tools.get("node");
        if let Some(file) = node.and_then(|node| npm_settings(&node.program)) {
            variables.insert("NPM_CONFIG_GLOBALCONFIG".into(), file.display().to_string());
        }
        let cargo = downloaded("cargo").filter(|_| !is_system_program("cc"));
        variables.extend(
            cargo
                .into_iter()
                .flat_map(|cargo| own_linker(&cargo.program)),
        );
        variables
    }

    /// Returns the part of a build cache's key that identifies the tools. It includes their paths, which caches record.
    pub fn cache_key(&self) -> String {
        self.tools
            .iter()
            .map(|(name, tool)| format!("{name} {} {}\n", tool.version, tool.program.display()))
            .collect()
    }

    /// Protects the tools from eviction while the run exists. Blocking.
    pub fn pin(&self, run_dir: &Path) -> io::Result<()> {
        for entry in &self.downloaded {
            fs::create_dir_all(run_dir.join(IN_USE))?;
            fs::write(run_dir.join(IN_USE).join(entry.name()), "")?;
        }
        Ok(())
    }

    /// Adapts a run's copy of the artifact in `app` to the tools. Blocking.
    pub fn adapt_artifact(&self, spec: &WorkloadSpec, app: &Path) -> io::Result<()> {
        let (Some(plan), Some(python)) = (&spec.build, self.tools.get("python")) else {
            return Ok(());
        };
        let dir = Path::new(spec.dir.as_deref().unwrap_or_default());
        plan.path
            .iter()
            .try_for_each(|bin| venv::relink(app, &dir.join(bin), &python.program))
    }
}
