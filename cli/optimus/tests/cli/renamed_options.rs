//! Flags and subcommands that have a new standard name still accept their released name.

use crate::harness::TestEnv;

#[test]
fn help_shows_the_standard_name_and_both_names_parse() {
    let cli = TestEnv::new();
    for (command, standard, released) in [
        ("quota set", "--replicas=1", "--copies=1"),
        ("env set", "--max-replicas=1", "--max-copies=1"),
        ("env set", "--reason=x", "--why=x"),
        ("env set", "--unfreeze", "--thaw"),
        ("env set", "--unprotected", "--open"),
        ("backup restore", "--to-new-volume", "--beside"),
        ("backup restore", "--node=x", "--on=x"),
        ("backup run", "--node=x", "--on=x"),
        ("backup check", "--destination=x", "--copies-in=x"),
        ("backup test-restore", "--destination=x", "--copies-in=x"),
        ("backup", "test-restore", "drill"),
        ("access", "rotate-signing-key", "replace-signing-key"),
    ] {
        let help = |option: &str| {
            cli.run(
                &command
                    .split(' ')
                    .chain([option, "--help"])
                    .collect::<Vec<_>>(),
            )
            .expect(0)
            .out
        };
        let text = help(standard);
        assert!(
            text.contains(standard.split('=').next().unwrap()),
            "{command}: {text}"
        );
        assert_eq!(help(released), text, "{command} {released}");
    }
}
