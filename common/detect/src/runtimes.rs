//! Finds the runtimes that command lines call, so that a node provides them even if no manifest names them.

use std::path::Path;

use optimus_common::spec::build::{AtRun, BuildPlan, Tool};
use optimus_common::spec::{Constraint, Driver, ParsedProject, WorkloadSpec};

use super::quoting;

/// Programs, and the tools that provide them.
const PROGRAMS: [(&str, &[&str]); 17] = [
    ("bun", &["bun"]),
    ("bundle", &["ruby", "bundle"]),
    ("bunx", &["bun"]),
    ("cargo", &["cargo"]),
    ("composer", &["php", "composer"]),
    ("deno", &["deno"]),
    ("dotnet", &["dotnet"]),
    ("go", &["go"]),
    ("java", &["java"]),
    ("mvn", &["java", "mvn"]),
    ("node", &["node"]),
    // Debian packages npm separately from Node.js.
    ("npm", &["node", "npm"]),
    ("npx", &["node", "npm"]),
    ("php", &["php"]),
    ("python", &["python"]),
    ("python3", &["python"]),
    ("ruby", &["ruby"]),
];
/// Database and queue servers, which use nothing that the application builds.
const DATA_SERVERS: &str = "clickhouse etcd influxd meilisearch memcached minio mongod mysqld nats-server \
    qdrant rabbitmq-server redis-server valkey-server";
/// Words that can precede the program of a command.
const PREFIXES: [&str; 8] = ["exec", "env", "nohup", "do", "then", "else", "{", "!"];
/// Commands with which a script finds or chooses its programs itself.
const LOOKUPS: [&str; 6] = [".", "source", "command", "which", "type", "hash"];
/// Maximum number of nested `sh -c` commands that are examined.
const NESTING_MAX: usize = 3;

/// Splits a shell script into its commands, without comments. A here-document ends the search.
fn commands(script: &str) -> Vec<Vec<String>> {
    let mut texts = vec![String::new()];
    let mut quote = None;
    let mut chars = script.chars().peekable();
    while let Some(c) = chars.next() {
        let Some(text) = texts.last_mut() else { break };
        match (c, quote) {
            ('\\', None | Some('"')) => text.extend([c].into_iter().chain(chars.next())),
            ('\'' | '"', None) => {
                quote = Some(c);
                text.push(c);
            }
            (_, Some(open)) => {
                quote = quote.filter(|_| c != open);
                text.push(c);
            }
            ('#', None) if text.chars().last().is_none_or(char::is_whitespace) => {
                while chars.next_if(|c| *c != '\n').is_some() {}
            }
            ('<', None) if chars.peek() == Some(&'<') => break,
            (';' | '&' | '|' | '\n', None) => texts.push(String::new()),
            _ => text.push(c),
        }
    }
    texts
        .iter()
        .filter_map(|text| shell_words::split(text).ok())
        .collect()
}

/// Returns the programs that a shell script starts. Returns `None` if it changes `PATH` or tests for programs, because
/// it may then work without them on the node.
fn programs(script: &str, depth: usize) -> Option<Vec<String>> {
    let mut found = Vec::new();
    for words in commands(script) {
        if words.iter().any(|word| word.starts_with("PATH=")) {
            return None;
        }
        let is_prefix =
            |word: &&str| PREFIXES.contains(word) || *word == "if" || word.contains('=');
        let words: Vec<&str> = words
            .iter()
            .map(|word| word.trim_start_matches('('))
            .skip_while(is_prefix)
            .collect();
        match words.as_slice() {
            [program, ..] if LOOKUPS.contains(program) => return None,
            ["sh" | "bash", "-c", inner, ..] if depth < NESTING_MAX => {
                found.extend(programs(inner, depth + 1)?);
            }
            ["optimus", "serve", options @ ..] if options.contains(&"--php") => {
                found.push("php".into());
            }
            [program, ..] => found.push((*program).to_owned()),
            [] => {}
        }
    }
    Some(found)
}

/// Returns whether a workload runs only a database or queue server, after creating its directories.
pub(super) fn runs_only_data_server(spec: &WorkloadSpec) -> bool {
    let mut found = programs(&quoting::command_line(&spec.run), 0).unwrap_or_default();
    found.retain(|program| program != "mkdir");
    matches!(found.as_slice(), [only] if DATA_SERVERS.split_whitespace().any(|name| name == only))
}

/// Adds the tools that a shell script calls. `caller` names the script, such as `the start command`.
pub(super) fn require(tools: &mut Vec<Tool>, script: &str, caller: &str, at_run: AtRun) {
    for program in programs(script, 0).unwrap_or_default() {
        let provider = PROGRAMS.iter().find(|(name, _)| *name == program);
        for name in provider.into_iter().flat_map(|(_, names)| *names) {
            match tools.iter_mut().find(|tool| tool.name == *name) {
                Some(tool) if tool.at_run == AtRun::No => tool.at_run = at_run,
                Some(_) => {}
                // A node builds only with a Node.js that has npm.
                None if *name == "npm" && at_run == AtRun::No => {}
                None => tools.push(Tool {
                    name: (*name).into(),
                    version: None,
                    why: format!("{caller} runs {program}"),
                    at_run,
                }),
            }
        }
    }
}

/// Adds the tools that a plan's steps call.
pub(super) fn require_for_steps(plan: &mut BuildPlan) {
    if plan.env.contains_key("PATH") {
        return;
    }
    for step in &plan.steps {
        let line = quoting::command_line(&step.run);
        require(&mut plan.tools, &line, "the build", AtRun::No);
    }
}

/// Adds the tools that a workload's start and release commands call.
pub(super) fn require_for_run(tools: &mut Vec<Tool>, spec: &WorkloadSpec) {
    if spec.env.contains_key("PATH") {
        return;
    }
    let release = spec.update.release.iter().map(|step| &step.run);
    for run in [&spec.run].into_iter().chain(release) {
        let line = quoting::command_line(run);
        require(tools, &line, "the workload", AtRun::Any);
    }
}

/// Returns the constraints of a workload that runs these tools without a build.
pub(super) fn constraints(tools: &[Tool]) -> impl Iterator<Item = Constraint> {
    let needed = tools.iter().filter(|tool| tool.at_run != AtRun::No);
    needed.filter_map(Tool::constraint)
}

/// Makes each process whose source is uploaded from `base_dir` require the runtimes that its commands call. Call it
/// after [`complete`](super::complete).
///
/// A process in a directory of its node is left alone, because a node provides toolchains only to uploaded sources.
pub(crate) fn require_runtimes(project: &mut ParsedProject, base_dir: &Path) {
    for spec in project.spec.workloads.values_mut() {
        let is_uploaded = |dir: &String| Path::new(dir).starts_with(base_dir);
        if spec.driver != Driver::Process
            || spec.database.is_some()
            || !spec.dir.as_ref().is_some_and(is_uploaded)
        {
            continue;
        }
        if let Some(mut plan) = spec.build.take() {
            require_for_steps(&mut plan);
            require_for_run(&mut plan.tools, spec);
            spec.build = Some(plan);
            continue;
        }
        let mut tools = Vec::new();
        require_for_run(&mut tools, spec);
        let rules = &mut spec.placement.constraints;
        for rule in constraints(&tools) {
            if rules.iter().all(|own| own.attribute != rule.attribute) {
                rules.push(rule);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Name;
    use optimus_common::spec::build::toolchains::Requirement;
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;
    use crate::{Directory, Options, complete, detect_build};

    #[test]
    fn only_programs_in_command_position_are_required() {
        for (script, expected) in [
            ("node index.js", "node"),
            ("cd web && A=1 exec npm start", "node npm"),
            (
                "bundle exec rake; env B=2 python3 -u app.py",
                "ruby bundle python",
            ),
            ("sh -c 'java -jar app.jar 2>&1 | tee log'", "java"),
            (
                "#!/bin/sh\n# don't; node x\nwhile :; do php a.php; done",
                "php",
            ),
            ("./serve --engine node", ""),
            ("echo 'a; node b' \"c && ruby d\"", ""),
            ("/opt/node/bin/node index.js", ""),
            ("PATH=/opt/node/bin:$PATH node index.js", ""),
            (". ~/.nvm/nvm.sh && node index.js", ""),
            ("if command -v bun; then bun a.js; fi", ""),
            ("cat <<EOF\ngo away\nEOF", ""),
            ("node 'unclosed", ""),
        ] {
            let mut tools = Vec::new();
            require(&mut tools, script, "it", AtRun::Any);
            let names: Vec<&str> = tools.iter().map(|tool| tool.name.as_str()).collect();
            assert_eq!(names.join(" "), expected, "{script}");
        }
    }

    /// Reads a project file as a deploy does, in a directory with these empty files.
    fn deployed(files: &[&str], fields: &str) -> ParsedProject {
        let dir = tempfile::tempdir().unwrap();
        for name in files {
            let text = if *name == "Dockerfile" { "FROM a" } else { "" };
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: dir.path().into(),
            environment: None,
        };
        let text = format!("name = 'web'\n{fields}");
        let mut parsed = parse_toml("optimus.toml", &text, &context).unwrap();
        for (name, source) in parsed.sources.iter().filter(|(_, source)| source.detect) {
            match detect_build(&Directory(source.dir.clone()), &Options::default(), source) {
                Ok(found) => complete(parsed.spec.workloads.get_mut(name).unwrap(), source, found),
                Err(error) => assert!(source.has_explicit_steps(), "{error}"),
            }
        }
        require_runtimes(&mut parsed, dir.path());
        parsed
    }

    /// Returns the tools of the only workload's build, and then those of its replicas.
    fn requirements(files: &[&str], fields: &str) -> String {
        let (_, spec) = deployed(files, fields).spec.workloads.pop_first().unwrap();
        let for_build = spec.build.iter().flat_map(Requirement::for_build);
        let for_build: Vec<String> = for_build.map(|tool| tool.to_string()).collect();
        let built = spec.build.iter().flat_map(|plan| constraints(&plan.tools));
        let for_run: Vec<String> = built
            .chain(spec.placement.constraints.clone())
            .map(|rule| rule.to_string().replace("toolchain.", ""))
            .collect();
        format!("{} | {}", for_build.join(", "), for_run.join(", "))
    }

    #[test]
    fn project_file_requires_the_runtimes_of_its_commands() {
        for (fields, expected) in [
            ("run = 'node a.js'", " | node exists"),
            (
                "run = './a'\nrelease_command = 'ruby a.rb'",
                " | ruby exists",
            ),
            ("run = './a'\nbuild = 'go build'", "go | "),
            ("run = 'node a.js'\nbuild = 'make'", "node | node exists"),
            (
                "run = 'node a.js'\nbuild.tools = ['node >= 22']",
                " | node version >= 22",
            ),
            (
                "run = 'node a.js'\nconstraints = ['toolchain.node version >= 22']",
                " | node version >= 22",
            ),
            // These get their programs from elsewhere.
            ("run = 'node a.js'\nenv.PATH = '/opt/node/bin'", " | "),
            ("run = 'node a.js'\ndir = '/srv/shop'", " | "),
            ("run = 'node a.js'\nimage = 'node:24'", " | "),
        ] {
            assert_eq!(requirements(&["a"], fields), expected, "{fields}");
        }
    }

    #[test]
    fn program_in_build_tools_is_needed_in_the_build_and_at_run_time() {
        let both = "python, ffmpeg | python exists, ffmpeg exists";
        for (files, more, expected) in [
            (&["requirements.txt", "main.py"][..], "", both),
            (
                &["requirements.txt", "main.py"],
                "build.steps = 'make'",
                both,
            ),
            (&["main.py"], "", " | python exists, ffmpeg exists"),
            (&["a"], "", " | ffmpeg exists"),
            (&["a"], "build.steps = 'make'", "ffmpeg | ffmpeg exists"),
            // An image brings its own programs.
            (&["Dockerfile"], "", "docker, ffmpeg | "),
            (
                &["Dockerfile"],
                "build.dockerfile = 'Dockerfile'",
                "ffmpeg | ",
            ),
        ] {
            let fields = format!("run = './a'\nbuild.tools = ['ffmpeg']\n{more}");
            assert_eq!(requirements(files, &fields), expected, "{files:?} {more}");
        }
    }

    #[test]
    fn detected_image_runs_in_its_own_working_directory() {
        let project = deployed(&["Dockerfile"], "run = './a'\nbuild = 'auto'");
        assert_eq!(project.spec.workloads.values().next().unwrap().dir, None);
    }
}
