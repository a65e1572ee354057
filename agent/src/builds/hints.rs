//! Recognises the common causes of a failed build step in its output.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use optimus_common::reason::BuildCause;
use optimus_common::spec::build::{BuildPlan, WithheldVariable};
use regex::Regex;

use crate::toolchains::DEFAULT_PATH;

/// The number of lines that are searched. Bundler and node-gyp print long traces after the cause.
pub const LINES_READ: usize = 300;

/// A cause that a tool reports in fixed words.
#[derive(Debug, Clone, Copy)]
enum Hint {
    Version(&'static str),
    Compiler,
    Header,
    Venv,
    /// A runtime sizes its heap by the build's memory limit.
    Heap,
}

/// The lower-case texts that one line of an error contains. The first match decides.
const MESSAGES: &[(&[&str], Hint)] = &[
    (&["javascript heap out of memory"], Hint::Heap),
    (&["outofmemoryerror: java heap space"], Hint::Heap),
    (&["ensurepip is not"], Hint::Venv),
    (
        &["error: command '", "cc' failed: no such file"],
        Hint::Compiler,
    ),
    (
        &["error: command '", "++' failed: no such file"],
        Hint::Compiler,
    ),
    (&["no such file or directory: '", "cc'"], Hint::Compiler),
    (&["no such file or directory: '", "++'"], Hint::Compiler),
    (&["error: unknown compiler(s)"], Hint::Compiler),
    (&["no cmake_c", "_compiler could be found"], Hint::Compiler),
    (&["no acceptable c compiler"], Hint::Compiler),
    (
        &["you have to install development tools first"],
        Hint::Compiler,
    ),
    (&["no such file or directory - make"], Hint::Compiler),
    (&["not found: make"], Hint::Compiler),
    (&["make: ", "cc: no such file"], Hint::Compiler),
    (&["make: ", "++: no such file"], Hint::Compiler),
    (&["linker `", "` not found"], Hint::Compiler),
    (&["cgo: c compiler", "not found"], Hint::Compiler),
    (&["cc: ", "not found"], Hint::Compiler),
    (&["++: ", "not found"], Hint::Compiler),
    (&[" make: ", "not found"], Hint::Compiler),
    (&["fatal error: ", ".h: no such file"], Hint::Header),
    (&["fatal error: ", ".h' file not found"], Hint::Header),
    (&["can't find", "header"], Hint::Header),
    (&["ld: cannot find -l"], Hint::Header),
    (&["pg_config executable not found"], Hint::Header),
    (&["can not find valid pkg-config name"], Hint::Header),
    (&["not found in the pkg-config search path"], Hint::Header),
    (&["pkg-config: ", "not found"], Hint::Header),
    (&["requires-python"], Hint::Version("python")),
    (&["requires a different python"], Hint::Version("python")),
    (&["require a different python"], Hint::Version("python")),
    // A package is compiled only if it has no wheel for this Python, whose C API it may not know.
    (
        &["error: command '", "' failed with exit code"],
        Hint::Version("python"),
    ),
    (&["error code ebadengine"], Hint::Version("node")),
    (&["err_pnpm_unsupported_engine"], Hint::Version("node")),
    (
        &["the engine \"node\" is incompatible"],
        Hint::Version("node"),
    ),
    (&["requires go >="], Hint::Version("go")),
    (&["requires ruby version"], Hint::Version("ruby")),
    (&["your php version"], Hint::Version("php")),
    (
        &["unsupported class file major version"],
        Hint::Version("java"),
    ),
];

/// The errors that are certainly about an environment variable, whose place is `NAME`.
const UNSET_MESSAGES: [&str; 8] = [
    r#"KeyError(?:: | \(| ?)(?:key not found: )?['"]NAME['"]"#,
    r"NAME\W? (?:env\w* var\w* )?(?:is |was )?(?:not set|unset|required|missing|must be set)",
    r"NAME\W? env\w* var\w* (?:is |was )?not (?:defined|found)",
    r"(?i:missing|set the|cannot resolve) (?i:required )?(?i:env\w* var\w*:? )\W?NAME",
    r"(?i:set the )NAME env|(?i:env\w* var\w* not found: )\W?NAME|NAME not found\. Declare it",
    r"(?i:please set )\W?NAME\W? in (?:your|the) env",
    r"NAME: (?:unbound variable|parameter (?:null or )?not set)",
    r#""NAME" is not exported by "\S*env/static"#,
];
static UNSET: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = UNSET_MESSAGES
        .join("|")
        .replace("NAME", r"\b([A-Z][A-Z0-9_]{2,63})\b");
    Regex::new(&pattern).expect("the messages are valid patterns")
});
/// The lower-case words that make an error of a line with one of the workload's variables.
const UNSET_WORDS: [&str; 7] = [
    "missing",
    "must be",
    "not defined",
    "not set",
    "required",
    "undefined",
    "unset",
];

/// Returns the cause of a step's failure, given its last lines of output.
pub fn for_output(
    plan: &BuildPlan,
    withheld: &BTreeMap<String, WithheldVariable>,
    lines: &[String],
) -> Option<BuildCause> {
    let lower: Vec<String> = lines.iter().map(|line| line.to_lowercase()).collect();
    let is_printed = |parts: &[&str]| {
        let has_all = |line: &String| parts.iter().all(|part| line.contains(part));
        lower.iter().any(has_all)
    };
    let hint = MESSAGES.iter().find(|(parts, _)| is_printed(parts));
    match hint.map(|(_, hint)| *hint) {
        Some(Hint::Heap) => Some(BuildCause::OutOfMemory {
            limit: plan.memory,
            shortage: None,
        }),
        // The node's tools have no part in an image.
        _ if plan.dockerfile.is_some() => missing_variable(plan, withheld, lines),
        Some(Hint::Version(tool)) => Some(BuildCause::ToolVersion {
            tool: tool.into(),
            minimum: minimum_version(tool, &lower),
        }),
        Some(Hint::Compiler) => Some(BuildCause::NoCompiler),
        Some(Hint::Header) => Some(BuildCause::NoHeader {
            packages: header_packages(&lower, has_compiler(plan)),
        }),
        Some(Hint::Venv) => Some(BuildCause::NoVenv),
        None => missing_variable(plan, withheld, lines),
    }
}

/// Returns the highest version of `tool` that the lower-case lines of an error require.
fn minimum_version(tool: &str, lines: &[String]) -> Option<String> {
    // A range that ends within a major version, such as `>=3.7,<3.11`, belongs to a release that is too old.
    static RANGE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r">= ?(?<minimum>\d{1,3}(?:\.\d{1,3}){0,2})(?<end>, ?<=? ?\d+\.[1-9])?")
            .expect("the pattern is valid")
    });
    let is_requirement = |line: &&String| {
        let names_tool =
            mentions(line, tool) && (line.contains("require") || line.contains("engine"));
        names_tool || line.contains("expected version")
    };
    let ranges = lines.iter().filter(is_requirement);
    let minimums = ranges
        .flat_map(|line| RANGE.captures_iter(line))
        .filter(|range| range.name("end").is_none())
        .map(|range| range["minimum"].to_owned());
    minimums.max_by_key(|version| {
        Vec::from_iter(version.split('.').map(|part| part.parse::<u32>().ok()))
    })
}

/// Returns the Debian packages for the well-known library that the lower-case lines of an error are about.
fn header_packages(lines: &[String], has_compiler: bool) -> Vec<String> {
    const LIBRARIES: [(&str, &str); 5] = [
        ("pg_config", "libpq-dev"),
        ("libpq-fe.h", "libpq-dev"),
        (
            "mysqlclient_cflags",
            "default-libmysqlclient-dev pkg-config",
        ),
        ("mysql.h", "default-libmysqlclient-dev"),
        ("python.h", "python3-dev"),
    ];
    let is_printed = |text: &str| lines.iter().any(|line| line.contains(text));
    let Some((_, packages)) = LIBRARIES.iter().find(|(text, _)| is_printed(text)) else {
        return vec![];
    };
    // The library is looked for first, so the missing compiler would only fail the next build.
    let compiler = (!has_compiler).then_some("build-essential");
    let packages = packages.split(' ').chain(compiler);
    packages.map(str::to_owned).collect()
}

fn has_compiler(plan: &BuildPlan) -> bool {
    let mut dirs = DEFAULT_PATH.split(':');
    plan.tools.iter().any(|tool| tool.name == "gcc")
        || dirs.any(|dir| Path::new(dir).join("cc").exists())
}

/// Returns the last variable that the output reports as missing.
fn missing_variable(
    plan: &BuildPlan,
    withheld: &BTreeMap<String, WithheldVariable>,
    lines: &[String],
) -> Option<BuildCause> {
    let dockerfile = plan.dockerfile.is_some();
    let is_passed = |name: &str| {
        plan.env.contains_key(name) || plan.secrets.iter().any(|secret| secret == name)
    };
    let named_at = |at: usize| {
        let line = &lines[at];
        let certain = UNSET.captures(line).and_then(|found| {
            let name = found.iter().skip(1).flatten().next()?;
            Some(name.as_str())
        });
        // Validators such as Pydantic and Zod print the problem below the name.
        let is_error = || {
            let text = lines[at..lines.len().min(at + 3)].join(" ").to_lowercase();
            UNSET_WORDS.iter().any(|word| text.contains(word))
        };
        // A name without an underscore, such as DEBUG, is an ordinary word in logs.
        let likely = || {
            let mut names = withheld.keys().filter(|name| name.contains('_'));
            let name = names
                .find(|name| mentions(line, name) || line.trim().eq_ignore_ascii_case(name))?;
            is_error().then_some(name.as_str())
        };
        certain.or_else(likely)
    };
    let name = (0..lines.len())
        .rev()
        .filter(|at| !lines[*at].to_lowercase().contains("warn"))
        .filter_map(named_at)
        .find(|name| !is_passed(name))?;
    Some(match withheld.get(name) {
        Some(variable) => BuildCause::WithheldVariable {
            name: name.to_owned(),
            supply: variable.supply,
            dockerfile,
            others: BTreeMap::new(),
        },
        None => BuildCause::UnsetVariable {
            name: name.into(),
            dockerfile,
        },
    })
}

/// Returns whether a line has a variable's name as a whole word.
pub fn mentions(line: &str, name: &str) -> bool {
    line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .any(|word| word == name)
}

#[cfg(test)]
mod tests {
    use optimus_common::reason::VariableSupply;

    use super::*;

    /// Returns the cause for a build that gets `FIXED_KEY`, but not the secrets `API_KEY` and `DEBUG`.
    fn cause(output: &str) -> Option<BuildCause> {
        let plan = BuildPlan {
            env: [("FIXED_KEY".into(), "1".into())].into(),
            ..BuildPlan::default()
        };
        let secret = WithheldVariable {
            supply: VariableSupply::BuildSecrets,
            database_scheme: None,
        };
        let withheld = ["API_KEY", "DEBUG"].map(|name| (name.to_owned(), secret.clone()));
        let lines = Vec::from_iter(output.lines().map(str::to_owned));
        for_output(&plan, &withheld.into(), &lines)
    }

    #[test]
    fn missing_variables_are_named() {
        let withheld = BuildCause::WithheldVariable {
            name: "API_KEY".into(),
            supply: VariableSupply::BuildSecrets,
            dockerfile: false,
            others: BTreeMap::new(),
        };
        let unset = BuildCause::UnsetVariable {
            name: "SITE_URL".into(),
            dockerfile: false,
        };
        for output in [
            "KeyError: 'NAME'",
            "KeyError: key not found: \"NAME\"",
            "Error: NAME environment variable is not set",
            "Error: NAME is not set",
            "[Error: No secret. Please set `NAME` in your environment variables.]",
            "ImproperlyConfigured: Set the NAME environment variable",
            "UndefinedValueError: NAME not found. Declare it as envvar or define a default value.",
            "error: Environment variable not found: NAME.",
            "Error: Missing required environment variable: NAME",
            "build.sh: 1: NAME: parameter not set",
            "\"NAME\" is not exported by \"virtual:env/static/private\"",
        ] {
            let named = |name| cause(&output.replace("NAME", name));
            assert_eq!(named("API_KEY").as_ref(), Some(&withheld), "{output}");
            assert_eq!(named("SITE_URL").as_ref(), Some(&unset), "{output}");
            assert_eq!(named("FIXED_KEY"), None, "{output}");
        }
        assert_eq!(cause("api_key\n  Field required"), Some(withheld));
        for output in [
            "warning: API_KEY is not set",
            "DEBUG the file is missing",
            "ReferenceError: SITE_URL is not defined",
            "3 | const key = process.env.API_KEY;\nSyntaxError: Unexpected token",
        ] {
            assert_eq!(cause(output), None, "{output}");
        }
    }

    #[test]
    fn required_version_is_read_from_the_error() {
        for (tool, line, minimum) in [
            (
                "python",
                "5.2 requires-python >=3.9; 6.0 requires-python >=3.12,<4.0",
                Some("3.12"),
            ),
            ("python", "1.21.2 requires-python >=3.7,<3.11", None),
            (
                "node",
                r#"npm error notsup required: {"node":">=22.17"}"#,
                Some("22.17"),
            ),
            (
                "go",
                "go: go.mod requires go >= 1.25.1 (running go 1.19)",
                Some("1.25.1"),
            ),
            ("python", "collecting python-slugify>=8.0", None),
        ] {
            assert_eq!(
                minimum_version(tool, &[line.into()]).as_deref(),
                minimum,
                "{line}"
            );
        }
    }

    #[test]
    fn missing_library_and_compiler_are_named_together() {
        let lines = ["error: pg_config executable not found.".to_owned()];
        assert_eq!(header_packages(&lines, true), ["libpq-dev"]);
        assert_eq!(
            header_packages(&lines, false),
            ["libpq-dev", "build-essential"]
        );
    }

    #[test]
    fn errors_of_package_managers_are_recognised() {
        let compiler = Some(BuildCause::NoCompiler);
        let header = Some(BuildCause::NoHeader { packages: vec![] });
        for (line, hint) in [
            (
                "ERROR: Ignored the following versions: 6.0 Requires-Python >=3.12",
                Some(BuildCause::ToolVersion {
                    tool: "python".into(),
                    minimum: Some("3.12".into()),
                }),
            ),
            (
                "      error: command 'gcc' failed: No such file or directory",
                compiler.clone(),
            ),
            (
                "error: [Errno 2] No such file or directory: 'x86_64-linux-gnu-gcc'",
                compiler.clone(),
            ),
            (
                "You have to install development tools first.",
                compiler.clone(),
            ),
            (
                "npm error gyp ERR! stack Error: not found: make",
                compiler.clone(),
            ),
            ("error: linker `cc` not found", compiler.clone()),
            ("/bin/sh: 1: gcc: not found", compiler.clone()),
            (
                "x.c:1:10: fatal error: libpq-fe.h: No such file or directory",
                header.clone(),
            ),
            ("Error: pg_config executable not found.", header.clone()),
            (
                "mkmf.rb can't find header files for ruby at /usr/lib/ruby/include/ruby.h",
                header.clone(),
            ),
            (
                "The virtual environment was not created successfully because ensurepip is not",
                Some(BuildCause::NoVenv),
            ),
            (
                "error: command '/usr/bin/gcc' failed with exit code 1",
                Some(BuildCause::ToolVersion {
                    tool: "python".into(),
                    minimum: None,
                }),
            ),
            ("npm warn EBADENGINE Unsupported engine", None),
        ] {
            let mut found = cause(line);
            // The packages depend on whether this machine has a compiler.
            if let Some(BuildCause::NoHeader { packages }) = &mut found {
                packages.clear();
            }
            assert_eq!(found, hint, "{line}");
        }
    }
}
