//! Applies a declaration in three steps: before the language plans its build, after that, and to the finished result.

use std::sync::LazyLock;

use optimus_common::spec::processes::WEB_PROCESS;
use regex::Regex;

use super::settings::Variable;
use super::{Declaration, Workload, build_command};
use crate::procfile::{self, Procfile};
use crate::quoting::quoted;
use crate::tree::SourceTree;
use crate::{Decision, Detected, Draft, Port, Process, Start, docker, notes, python, versions};

/// Matches a port number in the arguments of a command line's last command.
static PORT_ARGUMENT: LazyLock<Regex> = LazyLock::new(|| {
    let text = r#"(--port[= ]|\s-p ?|\bPORT=|(?:0\.0\.0\.0|\[::\]|[\s=]):)(?:80|\d{4,5})((?:[\s"'][^;&|]*)?)$"#;
    Regex::new(text).expect("the built-in regex is valid")
});

impl Declaration {
    /// Hands the commands to the language as a Procfile, so that it adapts them and its build to each other.
    pub fn prepare(&mut self, tree: &SourceTree<'_>, draft: &mut Draft) {
        draft.needs = std::mem::take(&mut self.needs);
        let is_image = draft.build.language.as_deref() == Some("docker");
        self.relocate(tree, is_image);
        self.drop_refused_health_paths(tree);
        if is_image && !docker::is_generated(tree) {
            draft.build.dockerfile.clone_from(&self.dockerfile);
        } else {
            for (key, _) in std::mem::take(&mut self.image_settings) {
                self.skip(key);
            }
        }
        for workload in &mut self.workloads {
            if let Some(run) = workload.run.as_mut() {
                if workload.listens != Some(false) {
                    *run = with_given_port(run);
                }
                if run.contains("$PORT") || run.contains("${PORT") {
                    workload.listens.get_or_insert(true);
                }
            }
        }
        if draft.procfile.is_none() && self.workloads.first().is_some_and(|one| one.run.is_some()) {
            let command = |one: &Workload| Some((one.name.clone(), one.run.clone()?));
            draft.procfile = Some(Procfile {
                file: self.file,
                processes: self.workloads.iter().filter_map(command).collect(),
                release: self.release.clone(),
                notes: vec![],
            });
        }
    }

    /// A health check is sent to 127.0.0.1, which Django refuses unless it allows every host. The default check sends the
    /// service's host name.
    fn drop_refused_health_paths(&mut self, tree: &SourceTree<'_>) {
        let has_path = |one: &Workload| one.settings.health_path.is_some();
        let settings = self
            .workloads
            .iter()
            .any(has_path)
            .then(|| python::Settings::read(tree));
        let Some(settings) = settings.flatten() else {
            return;
        };
        let is_open = |line: &str| line.contains("ALLOWED_HOSTS") && line.contains('*');
        let text = settings.text();
        let in_settings = text.lines().any(is_open);
        let mut dropped = Vec::new();
        for Workload { settings, .. } in &mut self.workloads {
            let declared = settings
                .defaults
                .iter()
                .find(|(name, _)| name.ends_with("ALLOWED_HOSTS"));
            let allows_all = declared.map_or(in_settings, |(_, hosts)| {
                *hosts == Variable::Text("*".into())
            });
            dropped.extend(settings.health_path.take_if(|_| !allows_all));
        }
        for path in dropped {
            self.skip(format!("the check of {path} (ALLOWED_HOSTS may refuse it)"));
        }
    }

    /// Changes the paths inside the application's directory at the platform, which is elsewhere here.
    fn relocate(&mut self, tree: &SourceTree<'_>, is_image: bool) {
        let dockerfile = (self.dockerfile.clone()).or_else(|| docker::marker_file(tree));
        let workdir = dockerfile.and_then(|file| docker::working_dir(tree, &file));
        let workdir = workdir.as_deref().map(|dir| dir.trim_end_matches('/'));
        let workdir = workdir.filter(|dir| !dir.is_empty());
        let from = workdir.filter(|_| self.language.is_none());
        let from = regex::escape(from.unwrap_or(self.root));
        let to = match (is_image, workdir) {
            (false, _) => ".",
            (true, Some(dir)) => dir,
            (true, None) => return,
        };
        // The prefix of a URL such as `sqlite:////app/shop.db` stays.
        let Ok(inside) = Regex::new(&format!(r#"(^|[\s"'=]|:///|:)(?:{from})/"#)) else {
            return;
        };
        let replacement = format!("${{1}}{to}/");
        let relocate = |text: &mut String| {
            *text = inside.replace_all(text, &replacement).into_owned();
        };
        self.release.iter_mut().for_each(relocate);
        self.build_command.iter_mut().for_each(relocate);
        for Workload { run, settings, .. } in &mut self.workloads {
            run.iter_mut().for_each(relocate);
            if let Some(path) = &mut settings.disk {
                relocate(path);
                *path = path.trim_start_matches("./").trim_end_matches('/').into();
            }
            for variable in settings.defaults.values_mut() {
                if let Variable::Text(text) = variable {
                    relocate(text);
                }
            }
        }
    }

    /// Completes the language's build, and takes the adapted commands back.
    pub fn plan(&mut self, draft: &mut Draft) {
        for (name, text) in std::mem::take(&mut self.versions) {
            let parts = if name == "node" { 1 } else { 2 };
            let tool = draft.build.tools.iter_mut().find(|tool| tool.name == name);
            match (
                tool,
                versions::pin(text.trim_start_matches(['~', '^']), parts),
            ) {
                (Some(tool), Some(version)) => {
                    tool.version = Some(version);
                    tool.why = self.file.into();
                }
                _ => self.skip(format!("the version of {name}")),
            }
        }
        if let Some(lent) = draft.procfile.as_ref().filter(|one| one.file == self.file) {
            self.release.clone_from(&lent.release);
            let commands = self.workloads.iter_mut().filter_map(|one| one.run.as_mut());
            for (run, (_, adapted)) in commands.zip(&lent.processes) {
                run.clone_from(adapted);
            }
        }
        match self.build_command.take() {
            Some(_) if draft.build.dockerfile.is_some() => self.skip("buildCommand"),
            Some(line) => build_command::apply(&line, self, draft),
            None => {}
        }
        if let Some(line) = &self.release {
            draft.release = Some((line.clone(), self.file.into()));
        }
    }

    /// Makes the main workload's command the start command. It must follow every step that reads the draft's commands.
    pub fn set_start(&self, draft: &mut Draft) {
        let Some(main) = self.workloads.first() else {
            return;
        };
        let lent = draft.procfile.take_if(|one| one.file != procfile::FILE);
        if let Some(lent) = lent {
            let detected = draft.start.take().unwrap_or_else(|| Start {
                process: Process {
                    port: Port::Given,
                    ..Process::default()
                },
                because: String::new(),
                port_because: "the port is passed in $PORT".into(),
            });
            draft.start = Some(Start {
                process: Process {
                    run: lent.processes.into_iter().next().map(|(_, run)| run),
                    ..detected.process
                },
                because: self.file.into(),
                ..detected
            });
        }
        let Some(start) = draft.start.as_mut() else {
            return;
        };
        let process = &mut start.process;
        let takes_port = (main.run.as_ref()).is_some_and(|run| run.contains("PORT"));
        match main.listens {
            Some(false) => {
                (process.port, process.inner_port) = (Port::None, None);
                process.health = None;
                start.port_because = format!("{} publishes no port", self.file);
            }
            Some(true) if process.port == Port::None || takes_port => {
                process.port = Port::Given;
                start.port_because = format!("it is a web service in {}", self.file);
            }
            _ => {}
        }
        let is_image = draft.build.dockerfile.is_some();
        if let Some(port) = main.port.filter(|_| is_image && process.port != Port::None) {
            process.inner_port = Some(port);
            start.port_because =
                format!("{} names {port}; the node port is mapped to it", self.file);
        }
        if main.settings.health_path.is_some() {
            process.health = None;
        }
    }

    /// Adds the other workloads and the settings of all, and names what was not used.
    pub fn finish(mut self, found: &mut Detected) {
        let has_procfile = found.processes[0].procfile_name.is_some();
        // A Procfile with several processes is taken to list them all.
        let is_complete = found.processes.len() > 1;
        let workloads = std::mem::take(&mut self.workloads);
        if let Some(main) = workloads.first() {
            for process in &mut found.processes {
                (process.settings.defaults).clone_from(&main.settings.defaults);
            }
        }
        for (position, workload) in workloads.into_iter().enumerate() {
            let is_job = workload.settings.schedule.is_some();
            let mut processes = found.processes.iter();
            let known = match position == 0 && !(is_job && has_procfile) {
                true => Some(0),
                false => processes.position(|one| one.role() == workload.name),
            };
            let is_image = found.build.dockerfile.is_some();
            match known {
                Some(at) if !is_job || !has_procfile => self.merge(workload, found, at),
                None if (is_job || !is_complete) && (workload.run.is_some() || is_image) => {
                    self.add(workload, found);
                }
                _ => self.skip(format!("process {}", workload.name)),
            }
        }
        if found.processes.len() > 1 {
            for process in &mut found.processes {
                let role = process.role().to_owned();
                process.name.get_or_insert(role);
            }
        }
        self.fit_release(found);
        for process in &mut found.processes {
            process
                .settings
                .image_build
                .clone_from(&self.image_settings);
        }
        // A declared value replaces the detected one, which the other processes keep.
        for (name, value) in std::mem::take(&mut found.env) {
            if !found.has_default(&name) {
                found.env.insert(name, value);
                continue;
            }
            for process in &mut found.processes {
                let entry = process.settings.defaults.entry(name.clone());
                entry.or_insert_with(|| Variable::Text(value.clone()));
            }
        }
        if !self.unused.is_empty() {
            let list = notes::list(&self.unused);
            found.notes.push(format!("{}: not used: {list}", self.file));
        }
    }

    /// Gives the process at position `at` the settings of its workload.
    fn merge(&mut self, mut workload: Workload, found: &mut Detected, at: usize) {
        let process = &mut found.processes[at];
        if process.procfile_name.is_none() {
            process.procfile_name = Some(workload.name.clone()).filter(|name| name != WEB_PROCESS);
        } else if workload.run.is_some() && workload.run != process.run {
            let role = process.role();
            self.skip(format!("the command of {role} (the Procfile has one)"));
        }
        if process.port == Port::None {
            workload.settings.health_path = None;
        }
        let prefix = match at {
            0 => String::new(),
            _ => format!("{} ", process.role()),
        };
        let decisions = workload.settings.decisions(&prefix, self.file);
        found.decisions.extend(decisions);
        process.settings = workload.settings;
    }

    fn add(&mut self, workload: Workload, found: &mut Detected) {
        let listens = workload.listens == Some(true);
        let is_image = found.build.dockerfile.is_some();
        found.decisions.push(Decision {
            what: workload.name.clone(),
            value: (workload
                .run
                .as_deref()
                .unwrap_or("the image's default command"))
            .into(),
            because: self.file.into(),
            change: (workload.run.as_ref()).map(|run| format!("run = {}", quoted(run))),
        });
        found.processes.push(Process {
            procfile_name: Some(workload.name.clone()),
            run: workload.run.clone(),
            port: if listens { Port::Given } else { Port::None },
            inner_port: workload.port.filter(|_| listens && is_image),
            ..Process::default()
        });
        self.merge(workload, found, found.processes.len() - 1);
    }

    /// Reports a declared release command that does not run. Only a service can have one.
    fn fit_release(&mut self, found: &mut Detected) {
        if found.processes[0].settings.schedule.is_some() {
            found.release_command = None;
            found
                .decisions
                .retain(|decision| decision.what != "release");
        }
        if self.release.is_some() && found.release_command.is_none() {
            self.skip("the release command");
        } else if let Some(decision) = found.decisions.iter().find(|one| one.what == "release")
            && self.release.is_some()
            && decision.because != self.file
        {
            self.skip("the release command (the Procfile has one)");
        }
    }
}

/// Makes a server's command listen on `$PORT`. The platform gives each replica its own network, but here replicas share
/// the ports of their node.
fn with_given_port(run: &str) -> String {
    let run = run.trim();
    let last = run.rsplit(['&', ';']).next().unwrap_or(run).trim();
    if PORT_ARGUMENT.is_match(run) {
        PORT_ARGUMENT.replace(run, "${1}$$PORT${2}").into_owned()
    } else if last.starts_with("uvicorn ") && !last.contains("--port") {
        format!("{run} --port $PORT")
    } else {
        run.to_owned()
    }
}
