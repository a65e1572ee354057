//! Runs `before` commands and sidecars in the workload's own container, using the image's shell.
//!
//! They share the program's files, ports, limits and log, and like the program they survive an agent restart. The
//! script text is constant and receives the commands as arguments, so only commands that are shell lines are parsed by
//! a shell.

use bollard::models::ImageConfig;
use optimus_common::spec::{CommandLine, Container, WorkloadSpec};

const SCRIPT: &str = include_str!("sidecars.sh");
/// The shell that the image must provide.
pub const SHELL: &str = "/bin/sh";

/// Whether the spec has `before` commands or sidecars.
pub fn is_needed(spec: &WorkloadSpec) -> bool {
    !spec.runtime.before.is_empty() || !spec.runtime.sidecars.is_empty()
}

/// Returns the entrypoint and arguments that run the sidecars, the `before` commands and the program. `image` is the
/// image's own configuration.
pub fn command(
    spec: &WorkloadSpec,
    container: &Container,
    image: Option<&ImageConfig>,
) -> (Vec<String>, Vec<String>) {
    let mut words = Vec::new();
    let mut add = |kind: &str, argv: Vec<String>| {
        words.extend([kind.to_owned(), argv.len().to_string()]);
        words.extend(argv);
    };
    let sidecars = &spec.runtime.sidecars;
    sidecars
        .iter()
        .for_each(|sidecar| add("beside", sidecar.run.argv()));
    sidecars
        .iter()
        .filter_map(|sidecar| sidecar.ready.as_ref())
        .for_each(|ready| add("ready", ready.argv()));
    spec.runtime
        .before
        .iter()
        .for_each(|command| add("before", command.argv()));
    add("run", program_argv(spec, container, image));
    (
        vec![
            SHELL.to_owned(),
            "-c".to_owned(),
            SCRIPT.to_owned(),
            optimus_runner::SIDECAR_SCRIPT_NAME.to_owned(),
        ],
        words,
    )
}

/// Returns the argv that the engine would run without the wrapper script.
fn program_argv(
    spec: &WorkloadSpec,
    container: &Container,
    image: Option<&ImageConfig>,
) -> Vec<String> {
    let CommandLine::Argv(argv) = &spec.run else {
        return spec.run.argv();
    };
    let from_image_config = |words: fn(&ImageConfig) -> &Option<Vec<String>>| {
        image
            .and_then(|image| words(image).clone())
            .unwrap_or_default()
    };
    let (entrypoint, default_cmd) = match &container.entrypoint {
        Some(entrypoint) => (entrypoint.clone(), vec![]),
        None => (
            from_image_config(|image| &image.entrypoint),
            from_image_config(|image| &image.cmd),
        ),
    };
    entrypoint
        .into_iter()
        .chain(if argv.is_empty() {
            default_cmd
        } else {
            argv.clone()
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::Sidecar;
    use optimus_test_support::spec;

    use super::*;

    fn run(change: impl FnOnce(&mut WorkloadSpec)) -> (Option<i32>, String) {
        let mut spec = spec(&["echo", "main: $HOME", "two  words"]);
        change(&mut spec);
        let (entrypoint, words) = command(&spec, &Container::from_image("app:1"), None);
        let done = std::process::Command::new(&entrypoint[0])
            .args(&entrypoint[1..])
            .args(words)
            .output()
            .unwrap();
        (
            done.status.code(),
            String::from_utf8(done.stdout).unwrap() + &String::from_utf8(done.stderr).unwrap(),
        )
    }

    #[test]
    fn before_commands_run_first_and_arguments_are_not_expanded() {
        let dir = tempfile::tempdir().unwrap();
        let flag = dir.path().join("up").display().to_string();
        let words = |words: &[&str]| CommandLine::Argv(words.iter().map(|w| (*w).into()).collect());
        let (code, output) = run(|spec| {
            spec.runtime.before = vec![
                words(&["echo", "a \"quoted\" `word`", "$(id)"]),
                CommandLine::Shell("echo $((1 + 1))".into()),
            ];
            let ready = Some(words(&["test", "-e", &flag]));
            // The sidecar exits by itself here; in a container it would die with the program.
            spec.runtime.sidecars = vec![Sidecar {
                name: "s".parse().unwrap(),
                run: CommandLine::Shell(format!("touch {flag}; kill $PPID")),
                ready,
            }];
        });
        assert_eq!(
            (code, output.as_str()),
            (
                Some(0),
                "a \"quoted\" `word` $(id)\n2\nmain: $HOME two  words\n"
            )
        );
        let (code, output) = run(|spec| {
            spec.runtime.before = vec![
                CommandLine::Shell("exit 9".into()),
                words(&["echo", "never"]),
            ]
        });
        assert_eq!(
            (code, output.as_str()),
            (
                Some(9),
                "optimus: `before` command `/bin/sh -c exit 9` failed\n"
            )
        );
    }

    #[test]
    fn program_argv_matches_what_the_engine_would_run() {
        let list = |words: &[&str]| words.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>();
        let image = ImageConfig {
            entrypoint: Some(list(&["/entry"])),
            cmd: Some(list(&["serve"])),
            ..ImageConfig::default()
        };
        let argv_for = |argv: &[&str], entrypoint: Option<&[&str]>| {
            let container = Container {
                entrypoint: entrypoint.map(list),
                ..Container::from_image("app:1")
            };
            program_argv(&spec(argv), &container, Some(&image))
        };
        assert_eq!(argv_for(&[], None), ["/entry", "serve"]);
        assert_eq!(argv_for(&["migrate"], None), ["/entry", "migrate"]);
        assert_eq!(argv_for(&[], Some(&["/other"])), ["/other"]);
        assert_eq!(
            program_argv(
                &WorkloadSpec {
                    run: CommandLine::Shell("a | b".into()),
                    ..spec(&[])
                },
                &Container::from_image("x"),
                Some(&image)
            ),
            ["/bin/sh", "-c", "a | b"]
        );
    }
}
