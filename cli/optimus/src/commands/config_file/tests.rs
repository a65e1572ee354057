#![allow(clippy::unwrap_used)]

use std::fs;

use tempfile::TempDir;

use super::*;

const TEMPLATES: [(Role, &str); 2] = [
    (
        Role::Server,
        include_str!("../../../../../packaging/config/server.toml"),
    ),
    (
        Role::Agent,
        include_str!("../../../../../packaging/config/agent.toml"),
    ),
];

/// Creates `c.toml` and its drop-in files.
fn directory(main: &str, drop_ins: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("c.toml"), main).unwrap();
    fs::create_dir(dir.path().join("c.d")).unwrap();
    for (name, text) in drop_ins {
        fs::write(dir.path().join("c.d").join(name), text).unwrap();
    }
    dir
}

/// Runs `line` with `--config`, and returns the added arguments or the error. `DIR` stands for the directory.
fn added(line: &str, dir: &TempDir) -> String {
    crate::commands::install();
    let path = dir.path().to_str().unwrap();
    let mut words: Vec<OsString> = format!("optimus {line} --config {path}/c.toml")
        .split(' ')
        .map(OsString::from)
        .collect();
    let given = words.len();
    let text = match apply(&mut words) {
        Ok(_) => {
            parse::parse(&words).unwrap();
            words[given..]
                .iter()
                .map(|word| word.to_str().unwrap())
                .collect::<Vec<_>>()
                .join(" ")
        }
        Err(failure) => format!(
            "{}: {}",
            failure.summary,
            [failure.causes, Vec::from_iter(failure.hint)]
                .concat()
                .join("; ")
        ),
    };
    text.replace(path, "DIR")
}

#[test]
fn keys_become_flags() {
    let dir = directory(
        "\u{feff}allow_host = ['a', 'b']\r\nlocal_webhooks = true\r\nrate_limit = 5\r\ntrust_proxy = '10.0.0.0/8'\r\n",
        &[],
    );
    let flags =
        "--allow-host=a --allow-host=b --local-webhooks --rate-limit=5 --trust-proxy=10.0.0.0/8";
    assert_eq!(added("server", &dir), flags);
    assert_eq!(added("--quiet cluster join TOKEN", &dir), flags);
}

#[test]
fn drop_ins_override_in_name_order() {
    let drop_ins = [
        ("20-b.toml", "rate_limit = 3\nlocal_webhooks = false"),
        ("10-a.toml", "rate_limit = 2\nallow_host = []"),
        ("30-c.toml.bak", "?"),
        (".#20-b.toml", "?"),
    ];
    assert_eq!(
        added(
            "server",
            &directory(
                "rate_limit = 1\nlocal_webhooks = true\nallow_host = ['a']",
                &drop_ins
            )
        ),
        "--rate-limit=3"
    );
}

#[test]
fn flags_override_their_keys_and_conflicting_keys() {
    let dir = directory(
        "allow_host = ['a']\nroot_key_command = 'x'\ntls_key = '/k'",
        &[],
    );
    assert_eq!(
        added(
            "server --allow-host b --root-key-passphrase-file p --tls-cert c",
            &dir
        ),
        "--tls-key=/k"
    );
    assert_eq!(
        added(
            "agent --join TOKEN",
            &directory("join_file = '/t'\nmock = true", &[])
        ),
        "--mock"
    );
}

#[test]
fn relative_paths_start_at_their_file() {
    let dir = directory(
        "data_dir = 'data'\nworkload_user = 'app'",
        &[("a.toml", "join_file = 'token'")],
    );
    assert_eq!(
        added("agent", &dir),
        "--data-dir=DIR/data --join-file=DIR/c.d/token --workload-user=app"
    );
}

#[test]
fn errors_name_the_file_and_the_key() {
    for (command, text, start, end) in [
        (
            "server",
            "api-listen = 'x'",
            "unknown key `api-listen` in DIR/c.d/a.toml",
            "did you mean `api_listen`?",
        ),
        (
            "server",
            "config_file = 'x'",
            "unknown key `config_file`",
            "",
        ),
        (
            "agent",
            "labels = {}",
            "unknown key `labels`",
            "node.toml in the agent's data directory",
        ),
        (
            "agent",
            "ports = '80-90'",
            "invalid value for `ports` in DIR/c.d/a.toml",
            "cannot be assigned dynamically",
        ),
        (
            "agent",
            "mock = 'yes'",
            "invalid value for `mock`",
            "true or false, without quotes",
        ),
        (
            "agent",
            "name = ['a']",
            "invalid value for `name`",
            "the type is array",
        ),
        (
            "agent",
            "data_dir = ''",
            "invalid value for `data_dir`",
            "remove the key to use its default",
        ),
        (
            "agent",
            "mock = true\nname = ?",
            "invalid TOML in DIR/c.d/a.toml, line 2",
            "",
        ),
        (
            "server",
            "tls_cert = 'c'",
            "`tls_cert` in DIR/c.d/a.toml requires `tls_key`",
            "",
        ),
        (
            "server",
            "join = 't'\njoin_file = 'f'",
            "`join_file` in DIR/c.d/a.toml conflicts with `join`",
            "",
        ),
    ] {
        let error = added(command, &directory("", &[("a.toml", text)]));
        assert!(
            error.starts_with(start) && error.ends_with(end),
            "{text}: {error}"
        );
    }
    assert!(
        added("server", &tempfile::tempdir().unwrap())
            .starts_with("cannot read the configuration file DIR/c.toml")
    );
}

#[test]
fn errors_found_after_parsing_name_the_key() {
    let file = directory("agent_listen = '0.0.0.0:7601'", &[]);
    let failure = resolve_file(
        Role::Server,
        Some(&file.path().join("c.toml")),
        server::Args::without_secrets,
    )
    .unwrap_err();
    assert!(
        failure
            .causes
            .last()
            .unwrap()
            .starts_with("--agent-listen is set by `agent_listen` in /"),
        "{failure:?}"
    );
}

/// Returns the settings of a template, which are the comments without a space after `#`.
fn uncommented(template: &str) -> toml::Table {
    let lines = template
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .filter(|line| !line.is_empty() && !line.starts_with(' '));
    lines.collect::<Vec<_>>().join("\n").parse().unwrap()
}

#[test]
fn packaged_files_set_nothing_and_show_every_flag_with_its_default() {
    for (role, template) in TEMPLATES {
        assert!(template.parse::<toml::Table>().unwrap().is_empty());
        let shown = uncommented(template);
        for (key, arg) in setting::keys(&definition(role)) {
            let value = shown
                .get(&key)
                .unwrap_or_else(|| panic!("add `{key}` to packaging/config/{role}.toml"));
            if let [default] = arg.get_default_values() {
                assert_eq!(
                    value
                        .as_str()
                        .map_or_else(|| value.to_string(), str::to_owned),
                    default.to_string_lossy(),
                    "{key}"
                );
            }
        }
    }
}

#[test]
fn packaged_files_are_valid_when_uncommented() {
    let recipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    for (role, template) in TEMPLATES {
        for alternatives in [
            ["join", "root_key_command"],
            ["join_file", "root_key_passphrase_file"],
        ] {
            let mut table = uncommented(&template.replace("age1...", recipient));
            table.retain(|key, _| !alternatives.contains(&key));
            let dir = directory(&table.to_string(), &[]);
            let file = dir.path().join("c.toml");
            let data_dir = match role {
                Role::Server => {
                    resolve_file(role, Some(&file), server::Args::without_secrets)
                        .unwrap()
                        .data_dir
                }
                Role::Agent => {
                    resolve_file(role, Some(&file), agent::Args::without_secrets)
                        .unwrap()
                        .data_dir
                }
            };
            assert_eq!(data_dir, Path::new(SYSTEM_DATA_DIR).join(role.to_string()));
        }
    }
}
