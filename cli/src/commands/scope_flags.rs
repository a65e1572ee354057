//! Makes `-p` and `-e` work before a command's name, and on commands that take their scope in another form.
//!
//! The command line is rewritten before it is parsed: `volume rm data -p shop -e prod` becomes
//! `volume rm shop/prod/data`.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The long name, short name, value name and help of each flag, in the order of a path.
const FLAGS: [(&str, char, &str, &str); 2] = [
    ("project", 'p', "PROJECT", "Project to use"),
    ("env", 'e', "ENV", "Environment to use"),
];
/// The ids of the added flags, which differ from those of any declared argument.
const IDS: [&str; 2] = ["scope-project", "scope-env"];

/// The form in which a command takes its scope.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// The command is short for its `ls`.
    List,
    /// The first argument is the project.
    Project,
    /// The last argument is `project[/env]`.
    Scope,
    /// The first argument is the end of a path with this many parts, such as `project/env/volume`.
    Path(usize),
    /// `--in project[/env]`
    In,
}

fn form_of(path: &str, command: &Command) -> Option<Form> {
    Some(match path.trim_start() {
        "alerts rules" | "backup" | "council" | "db" | "env" | "quota" | "secret" | "volume" => {
            Form::List
        }
        "env ls" | "quota ls" | "projects" | "policy show" | "policy allow" | "policy forbid" => {
            Form::Project
        }
        "access can" | "backup keys rotate" | "quota show" | "quota set" | "quota rm" => {
            Form::Scope
        }
        "env show" | "env create" | "env set" | "env diff" | "env rm" => Form::Path(2),
        "volume inspect" | "volume create" | "volume move" | "volume rm" => Form::Path(3),
        "policy grant" | "policy revoke" => Form::Path(3),
        _ if command
            .get_arguments()
            .any(|arg| arg.get_long() == Some("in")) =>
        {
            Form::In
        }
        _ => return None,
    })
}

/// Adds the flags to the commands below `path` that do not declare them, so that the help lists them.
pub fn add(mut command: Command, path: &str) -> Command {
    let count = match form_of(path, &command) {
        None => 0,
        Some(Form::Project) => 1,
        Some(_) => 2,
    };
    for (id, (long, short, value, help)) in IDS.into_iter().zip(FLAGS).take(count) {
        // A flag that `rewrite` did not recognize, as in `-yp shop`, must not be ignored.
        let refuse = |_: &str| Err::<String, _>("write this option separately");
        command = command.arg(
            Arg::new(id)
                .long(long)
                .short(short)
                .value_name(value)
                .help(help)
                .value_parser(refuse),
        );
    }
    command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        add(child, &path)
    })
}

/// A command line without the scope flags that need rewriting.
struct Line<'a> {
    words: Vec<String>,
    command: &'a Command,
    path: String,
    /// The position after the command's name.
    start: usize,
    /// The positions of the positional arguments.
    arguments: Vec<usize>,
    scope: [Option<String>; 2],
}

/// Splits `--env=prod` or `-eprod` into the option and its attached value.
fn split_option(word: &str) -> (&str, Option<&str>) {
    if word.starts_with("--") {
        return word
            .split_once('=')
            .map_or((word, None), |(name, value)| (name, Some(value)));
    }
    match word.split_at_checked(2) {
        Some((name, value)) if !value.is_empty() => (name, Some(value.trim_start_matches('='))),
        _ => (word, None),
    }
}

fn is_named(arg: &Arg, option: &str) -> bool {
    match option.strip_prefix("--") {
        Some(long) => {
            arg.get_long() == Some(long)
                || arg
                    .get_all_aliases()
                    .is_some_and(|aliases| aliases.contains(&long))
        }
        None => arg.get_short().is_some_and(|short| option.ends_with(short)),
    }
}

/// Returns `None` for a malformed line, which clap then reports.
fn scan<'a>(root: &'a Command, words: &[OsString]) -> Option<Line<'a>> {
    let words: Vec<&str> = words
        .iter()
        .map(|word| word.to_str())
        .collect::<Option<_>>()?;
    let mut rest = words.into_iter();
    let mut line = Line {
        words: vec![rest.next()?.to_owned()],
        command: root,
        path: String::new(),
        start: 1,
        arguments: Vec::new(),
        scope: [None, None],
    };
    let mut options_ended = false;
    while let Some(word) = rest.next() {
        line.words.push(word.to_owned());
        if word == "--" {
            options_ended = true;
        } else if word.starts_with('-') && !options_ended {
            let (option, attached) = split_option(word);
            let declared = line
                .command
                .get_arguments()
                .chain(root.get_arguments())
                .find(|arg| is_named(arg, option));
            let needs_rewriting = declared.is_none_or(|arg| IDS.contains(&arg.get_id().as_str()));
            let flag = FLAGS.iter().position(|(long, short, ..)| {
                option == format!("--{long}") || option == format!("-{short}")
            });
            if let Some(flag) = flag.filter(|_| needs_rewriting) {
                line.words.pop();
                let value = attached
                    .or_else(|| rest.next())
                    .filter(|_| line.scope[flag].is_none())?;
                line.scope[flag] = Some(value.to_owned());
            } else if attached.is_none()
                && declared.is_some_and(|arg| arg.get_action().takes_values())
            {
                line.words.push(rest.next()?.to_owned());
            }
        } else if let Some(child) = line.command.find_subcommand(word) {
            line.enter(child);
        } else {
            line.arguments.push(line.words.len() - 1);
        }
    }
    Some(line)
}

impl<'a> Line<'a> {
    fn enter(&mut self, child: &'a Command) {
        self.command = child;
        self.path = format!("{} {}", self.path, child.get_name());
        self.start = self.words.len();
    }

    /// Puts the scope into its argument, or inserts that argument if it is missing.
    fn complete_argument(&mut self, form: Form) -> Result<(), String> {
        let is_given = self.arguments.len() >= self.command.get_positionals().count();
        let (argument, insert_at) = if form == Form::Scope {
            (self.arguments.last(), self.words.len())
        } else {
            (self.arguments.first(), self.start)
        };
        let position = argument.copied().filter(|&at| match form {
            // In `policy forbid root host-mounts`, the number of arguments does not show whether one is the project.
            Form::Project => self.scope[0].as_ref() == Some(&self.words[at]),
            _ => is_given,
        });
        let given = position.map(|at| self.words[at].as_str());
        let merged = merge(given, &self.scope, form)?;
        match position {
            Some(at) => self.words[at] = merged,
            None => self.words.insert(insert_at, merged),
        }
        Ok(())
    }
}

/// Combines an argument such as `prod/data` with the flags.
fn merge(given: Option<&str>, scope: &[Option<String>; 2], form: Form) -> Result<String, String> {
    let mut parts: Vec<Option<&str>> = given
        .into_iter()
        .flat_map(|text| text.split('/'))
        .map(Some)
        .collect();
    if let Form::Path(length) = form {
        while parts.len() < length {
            parts.insert(0, None);
        }
    }
    parts.resize(parts.len().max(scope.len()), None);
    for ((part, value), (long, ..)) in parts.iter_mut().zip(scope).zip(FLAGS) {
        let Some(value) = value.as_deref() else {
            continue;
        };
        if part.is_some_and(|part| part != value) {
            return Err(format!(
                "'{}' conflicts with '--{long} {value}'",
                given.unwrap_or_default()
            ));
        }
        *part = Some(value);
    }
    // The `env` commands have a default project.
    if parts[0].is_none() && form != Form::Path(2) {
        return Err("'--env' needs '--project' here".into());
    }
    if parts[1].is_none() && matches!(form, Form::Path(_)) {
        return Err("the environment is missing; add '--env <ENV>'".into());
    }
    if parts.get(2) == Some(&None) {
        return Err("the volume's name is missing".into());
    }
    Ok(parts.into_iter().flatten().collect::<Vec<_>>().join("/"))
}

/// Rewrites the scope flags into the form that the command declares. Other command lines are returned unchanged.
pub fn rewrite(root: &Command, words: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let Some(mut line) = scan(root, &words).filter(|line| line.scope.iter().any(Option::is_some))
    else {
        return Ok(words);
    };
    for value in line.scope.iter().flatten() {
        optimus_common::Name::new(value.as_str())
            .map_err(|error| format!("invalid project or environment '{value}': {error}"))?;
    }
    if form_of(&line.path, line.command) == Some(Form::List)
        && let Some(list) = line.command.find_subcommand("ls")
    {
        line.words.push("ls".into());
        line.enter(list);
    }
    let mut as_flags = [None, None];
    match form_of(&line.path, line.command) {
        None | Some(Form::List) => as_flags = line.scope.clone(),
        Some(Form::In) => {
            let scope = merge(None, &line.scope, Form::In)?;
            line.words.insert(line.start, format!("--in={scope}"));
        }
        Some(form) => {
            if form == Form::Project {
                as_flags[1] = line.scope[1].take();
            }
            if line.scope.iter().any(Option::is_some) {
                line.complete_argument(form)?;
            }
        }
    }
    for (value, (long, ..)) in as_flags.into_iter().zip(FLAGS) {
        if let Some(value) = value {
            line.words.insert(line.start, format!("--{long}={value}"));
        }
    }
    Ok(line.words.into_iter().map(OsString::from).collect())
}

/// Returns the innermost command that a command line names.
pub fn named_command<'a>(root: &'a Command, words: &[OsString]) -> &'a Command {
    scan(root, words).map_or(root, |line| line.command)
}
