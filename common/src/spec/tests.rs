//! Tests for parsing and validating project files.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::time::Span;
use crate::units::{Bytes, Millicores};

fn context() -> ParseContext {
    ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: PathBuf::from("/srv/shop"),
        environment: None,
    }
}

fn parse_ok(text: &str) -> ParsedProject {
    parse_toml("optimus.toml", text, &context()).unwrap_or_else(|e| panic!("{e}"))
}

fn parse_error(text: &str) -> String {
    parse_toml("optimus.toml", text, &context())
        .map(|p| format!("{p:?}"))
        .unwrap_err()
        .to_string()
}

fn first_workload(parsed: &ParsedProject) -> &WorkloadSpec {
    parsed.spec.workloads.values().next().unwrap()
}

#[test]
fn nine_lines_are_enough_for_a_web_service() {
    let parsed = parse_ok(
        "name = \"web\"\nrun = \"python3 app.py\"\nreplicas = 3\nport = \"auto\"\nhealth = \"/healthz\"\ncpu = 0.5\nmemory = \"128M..256M\"\nupdate = \"canary\"\nsecrets = [\"DATABASE_URL\"]\n",
    );
    let spec = first_workload(&parsed);
    assert_eq!(parsed.spec.project.as_str(), "shop");
    assert_eq!(parsed.spec.environment.as_str(), "dev");
    assert_eq!(
        spec.run,
        CommandLine::Argv(vec!["python3".into(), "app.py".into()])
    );
    assert_eq!(
        (spec.replicas, spec.resources.cpu),
        (Some(3), Millicores(500))
    );
    assert_eq!(
        (spec.resources.memory_request, spec.resources.memory_limit),
        (Bytes::mib(128), Bytes::mib(256))
    );
    assert_eq!(
        spec.health.readiness.as_ref().unwrap().check,
        Check::Http {
            path: "/healthz".into()
        }
    );
    assert_eq!(spec.dir.as_deref(), Some("/srv/shop"));
    assert_eq!(spec.secrets, ["DATABASE_URL"]);
}

#[test]
fn unknown_key_error_has_location_and_suggestion() {
    assert_eq!(
        parse_error("name = \"web\"\nrun = \"x\"\nmemroy = \"64M\"\n"),
        "error[OPT-1001]: unknown key `memroy`\n --> optimus.toml:3:1\n  |\n3 | memroy = \"64M\"\n  | ^^^^^^ did you mean `memory`?\n"
    );
}

#[test]
fn an_overlay_replaces_fields_and_merges_tables() {
    let text = "[service.web]\nrun = \"x\"\nreplicas = 1\nenv = { A = \"1\", B = 2 }\n[env.prod.service.web]\nreplicas = 5\nenv = { B = \"3\", C = true }\n";
    let mut context = context();
    assert_eq!(
        first_workload(&parse_toml("f", text, &context).unwrap()).replicas,
        Some(1)
    );
    context.environment = Name::new("prod").ok();
    let prod = parse_toml("f", text, &context).unwrap();
    assert_eq!(first_workload(&prod).replicas, Some(5));
    let env: Vec<_> = first_workload(&prod)
        .env
        .iter()
        .map(|(k, v)| format!("{k}={v}"))
        .collect();
    assert_eq!(env, ["A=1", "B=3", "C=true"]);
    assert_eq!(prod.environments, [Name::new("prod").unwrap()]);
    // In a flat file, variables and overlays are both under `env`.
    let flat = "name = \"web\"\nrun = \"x\"\n[env]\nA = \"1\"\n[env.prod]\nreplicas = 4\n[env.prod.env]\nA = \"2\"\n";
    let prod = parse_toml("f", flat, &context).unwrap();
    assert_eq!(
        (
            first_workload(&prod).replicas,
            first_workload(&prod).env["A"].as_str()
        ),
        (Some(4), "2")
    );
}

#[test]
fn shell_syntax_is_detected_in_run() {
    for (run, shell) in [
        ("python3 app.py", false),
        ("echo $PORT", true),
        ("A=1 ./x", true),
        ("sh -c 'a b'", false),
        ("a | b", true),
        ("a && b", true),
    ] {
        let parsed = parse_ok(&format!("name = \"w\"\nrun = {run:?}\n"));
        assert_eq!(
            matches!(first_workload(&parsed).run, CommandLine::Shell(_)),
            shell,
            "{run}"
        );
    }
}

#[test]
fn equivalent_toml_and_json_give_the_same_spec() {
    let text = "name = \"web\"\nrun = [\"a\", \"b c\"]\nports = { admin = 9000, http = \"auto\" }\nmemory = 134217728\ncpu = 2\n[health]\ntcp = true\nport = \"http\"\n";
    let json: serde_json::Value = serde_json::json!({
        "name": "web", "run": ["a", "b c"], "ports": {"admin": 9000, "http": "auto"}, "memory": 134217728, "cpu": 2.0, "health": {"tcp": true, "port": "http"}
    });
    assert_eq!(parse_ok(text), parse_json(&json, &context()).unwrap());
    let wrong = parse_json(
        &serde_json::json!({"name": "web", "run": "x", "health": {"interval": 5}}),
        &context(),
    )
    .unwrap_err();
    let pointers: Vec<String> = wrong.errors.iter().map(SpecError::pointer).collect();
    assert_eq!(pointers, ["/health"]);
}

#[test]
fn a_spec_survives_json_and_msgpack() {
    let parsed = parse_ok("name = \"web\"\nrun = \"x\"\nport = 80\nlabels = { a = \"b\" }\n");
    let json = serde_json::to_string(&parsed.spec).unwrap();
    assert_eq!(
        serde_json::from_str::<ProjectSpec>(&json).unwrap(),
        parsed.spec
    );
    let bytes = crate::codec::to_msgpack(&parsed.spec);
    assert_eq!(
        crate::codec::from_msgpack::<ProjectSpec>(&bytes).unwrap(),
        parsed.spec
    );
}

#[test]
fn after_stop_runs_as_a_job_and_changes_without_restart() {
    let spec_with = |extra: &str| {
        first_workload(&parse_ok(&format!(
            "name = \"w\"\nrun = \"x\"\nport = 80\nstop = {{ grace = \"0s\" }}\nbefore_stop = \"b\"\n{extra}"
        )))
        .clone()
    };
    let without = spec_with("");
    let with = spec_with("after_stop = \"./clean-up all\"\nvolumes = [\"data\"]");
    assert_eq!(without.after_stop_spec(), None);
    let clean_up = with.after_stop_spec().unwrap();
    assert_eq!(
        clean_up.run,
        CommandLine::Argv(vec!["./clean-up".into(), "all".into()])
    );
    assert_eq!(
        (clean_up.kind, clean_up.timeout, &clean_up.placement),
        (Kind::Job, Some(Span::secs(600)), &with.placement)
    );
    assert!(
        clean_up.health.readiness.is_none()
            && clean_up.after_stop_spec().is_none()
            && clean_up.runtime.before_stop.is_none()
    );
    assert!(!without.must_restart_for(&spec_with("after_stop = \"./clean-up\"")));
}

#[test]
fn backup_schedule_priority_and_disk_change_without_restart() {
    let spec_with = |more: &str| {
        first_workload(&parse_ok(&format!(
            "name = \"db\"\nrun = \"x\"\nvolumes = [\"data\"]\n{more}"
        )))
        .clone()
    };
    for more in [
        "priority = 80",
        "disk = \"10G\"",
        "backup = { schedule = \"0 3 * * *\", keep = { last = 3 } }",
    ] {
        assert!(
            !spec_with("").must_restart_for(&spec_with(more))
                && !spec_with(more).must_restart_for(&spec_with("")),
            "{more}"
        );
    }
    // WAL archiving is set up when a replica starts, so enabling it needs a restart.
    let with_wal_archiving =
        |more: &str| spec_with(&format!("backup = {{ continuous = \"sqlite\"{more} }}"));
    assert!(spec_with("").must_restart_for(&with_wal_archiving("")));
    assert!(
        !with_wal_archiving("").must_restart_for(&with_wal_archiving(", schedule = \"0 3 * * *\""))
    );
}

#[test]
fn containers_and_processes_can_be_exclusive() {
    for what in ["image = \"db:1\"", "run = \"./db\""] {
        assert!(
            first_workload(&parse_ok(&format!(
                "name = \"db\"\n{what}\nexclusive = true\n"
            )))
            .placement
            .exclusive,
            "{what}"
        );
    }
}

#[test]
fn the_template_is_valid_and_names_every_field() {
    let text = template();
    parse_ok(&text);
    for name in field_names().iter().filter(|n| !n.contains('.')) {
        assert!(
            text.contains(&format!("{name} = ")) || text.contains(&format!("# {name}.")),
            "{name} is not in the template"
        );
    }
}

#[test]
fn every_field_is_documented_and_its_example_parses() {
    for name in field_names() {
        let text = explain_field(name).unwrap();
        assert!(
            text.contains("default") && text.contains("example"),
            "{text}"
        );
    }
    for field in fields::FIELDS {
        if field.name == "extends" {
            parse_ok(&format!(
                "[service.web]\nrun = 'x'\n[job.w]\nrun = 'y'\n{}\n",
                field.example
            ));
            continue;
        }
        if field.kinds() == [Kind::Job] {
            parse_ok(&format!("[job.w]\nrun = \"x\"\n{}\n", field.example));
            assert!(
                parse_error(&format!("name = \"w\"\nrun = \"x\"\n{}\n", field.example))
                    .contains("only valid for a job"),
                "{}",
                field.name
            );
            continue;
        }
        if field.kinds() == [Kind::Daemon] {
            parse_ok(&format!("[daemon.w]\nrun = \"x\"\n{}\n", field.example));
            assert!(
                parse_error(&format!("name = \"w\"\nrun = \"x\"\n{}\n", field.example))
                    .contains("for a daemon"),
                "{}",
                field.name
            );
            continue;
        }
        let mut text = String::new();
        let on_admin = field.example.contains("port = \"admin\"");
        for (key, line) in [
            ("name", "name = \"w\"\n"),
            ("run", "run = \"x\"\n"),
            ("port", "port = \"auto\"\n"),
        ] {
            let clash = key == "port" && (field.name == "ports" || on_admin);
            if field.name != key && !clash {
                text.push_str(line);
            }
        }
        if on_admin {
            text.push_str("ports = { admin = 9000 }\n");
        }
        if field.name.starts_with("container") || field.name == "all_ports" {
            text.push_str("image = \"app:1\"\n"); // `container` requires an image
        }
        parse_ok(&format!(
            "{text}{}\n",
            field
                .example
                .replace("workload = \"web\"", "workload = \"w\"")
        ));
    }
    assert_eq!(explain_field("no-such"), None);
    assert!(explain_field("liveness.interval").is_some());
}

#[test]
fn backup_schedule_and_limits_are_parsed_and_validated() {
    let with = |policy: &str| {
        format!("name = \"w\"\nrun = \"x\"\nvolumes = [\"data\"]\nbackup = {{ {policy} }}\n")
    };
    let parsed = parse_ok(&with(
        "schedule = \"0 * * * *\", missed = \"skip\", window = \"22:00-06:00\", cpu = 0.5, io = { read = \"50M\" }, rate = \"5M\"",
    ));
    let policy = first_workload(&parsed).backup.as_deref().unwrap();
    assert_eq!(
        policy.schedule.as_ref().unwrap().missed,
        MissedRunPolicy::Skip
    );
    assert_eq!(
        (policy.window.unwrap().to_string(), policy.cpu),
        ("22:00-06:00".to_owned(), Some(Millicores(500)))
    );
    assert_eq!(
        policy.io,
        Io {
            read: Some(Bytes::mib(50)),
            ..Io::default()
        }
    );
    for (wrong, why) in [
        ("window = \"22:00-06:00\"", "requires `schedule`"),
        (
            "schedule = \"0 * * * *\", window = \"at night\"",
            "is not a valid time window",
        ),
        (
            "schedule = \"0 * * * *\", missed = \"run_all\"",
            "one backup makes up for all missed ones",
        ),
        ("cpu = \"much\"", "`backup.cpu`"),
        ("directories = [\"srv\"]", "expected an absolute path"),
        (
            "consistency = \"stopped\", pre = \"x\"",
            "need a running replica",
        ),
        ("tolerate = [\"/data\"]", "starting with the volume name"),
        (
            "exclude = [\"/data/../..\"]",
            "`backup.exclude`: invalid path",
        ),
        (
            "directories = [\"/srv\"], to = \"/srv/backups\"",
            "/srv contains the backup destination /srv/backups",
        ),
        (
            "directories = [\"/srv\"], dump = \"x\"",
            "`backup.dump` cannot be combined with",
        ),
        ("io = { read = \"1\" }", "`backup.io.read` must be at least"),
    ] {
        let rendered = parse_error(&with(wrong));
        assert!(rendered.contains(why), "{rendered}");
    }
}

#[test]
fn failover_requires_a_single_writer_a_remote_backup_and_an_rpo() {
    let valid = "name = 'w'\nrun = 'x'\nvolumes = ['a', 'b']\nexclusive = true\n\
        [backup]\nfailover_after = '2m'\nto = 'node:b'\nrpo = '1h'\n";
    parse_ok(valid);
    parse_ok(&valid.replace("rpo = '1h'", "continuous = 'sqlite'"));
    for (part, replacement, why) in [
        ("exclusive = true", "", "requires `exclusive = true`"),
        ("node:b", "/mnt/b", "requires backups off the node"),
        ("rpo = '1h'", "", "requires `backup.rpo`"),
        ("2m", "5s", "must be a duration from 10s"),
        (
            "[backup]",
            "[backup]\nvolumes = ['a']",
            "all of the workload's volumes",
        ),
    ] {
        let rendered = parse_error(&valid.replace(part, replacement));
        assert!(rendered.contains(why), "{rendered}");
    }
}

#[test]
fn continuous_backup_of_postgres_without_archiving_gets_a_warning() {
    for (start, is_warned) in [
        ("image = 'postgres:17'", true),
        ("run = 'postgres -c archive_mode=on'", true),
        (
            "image = 'postgres:17'\nrun = 'postgres --archive-mode=on --archive-command=x'",
            false,
        ),
        ("image = 'acme/own-postgres:17'", false),
        ("run = 'sh start'", false),
    ] {
        let parsed = parse_ok(&format!(
            "name = 'db'\n{start}\nvolumes = ['data']\nbackup = {{ continuous = 'postgres' }}\n"
        ));
        let found = parsed
            .warnings
            .iter()
            .any(|warning| warning.contains("archive its WAL"));
        assert_eq!(found, is_warned, "{start}");
    }
}

mod properties {
    use super::*;
    use proptest::prelude::*;
    use proptest::strategy::Strategy;
    use proptest::{collection, sample};

    /// Fragments that help a generated document pass the first checks.
    const FRAGMENTS: &[&str] = &[
        "name = ",
        "\"web\"",
        "run = ",
        "\"x\"",
        "\n",
        "[service.web]",
        "[env.prod]",
        "[env",
        "]",
        "port = ",
        "\"auto\"",
        "8080",
        "health = ",
        "{",
        "}",
        "=",
        "\"/h\"",
        "memory = ",
        "\"1M..2M\"",
        "..",
        "cpu = ",
        "0.5",
        "nan",
        "-1",
        "1e400",
        "copies",
        "= 3\n",
        "#",
        "'''",
        "\"\"\"",
        "\u{e9}\u{1F600}",
        "\t",
        "\0",
        "[[",
        "true",
        "1979-05-27",
        "update.deadline = \"5s\"\n",
        "labels = { a = \"b\" }\n",
        "secrets = [",
        ",",
        "99999999999999999999",
        "liveness = \"tcp\"\n",
        "stop.signal = ",
        "\"SIGTERM\"\n",
    ];

    /// Generates values that are mostly valid for some field.
    fn value() -> impl Strategy<Value = serde_json::Value> {
        let plain = prop_oneof![
            sample::select(
                &[
                    "auto", "web", "128M", "128M..1G", "30s", "/h", "tcp", "none", "canary", "INT",
                    "a 'b c'", "a | b", "", "\u{1b}"
                ][..]
            )
            .prop_map(Into::into),
            sample::select(&[0i64, 1, 3, 80, 9000, 70_000, -1][..]).prop_map(Into::into),
            sample::select(&[0.5, 1.5, 0.0001][..]).prop_map(Into::into),
            any::<bool>().prop_map(Into::into),
        ];
        let list = collection::vec(sample::select(&["A", "B", "a-b", "x"][..]), 0..4)
            .prop_map(|items| serde_json::json!(items));
        prop_oneof![4 => plain.clone(), 1 => list, 2 => table(plain)]
    }

    fn table<S: Strategy<Value = serde_json::Value>>(
        value: S,
    ) -> impl Strategy<Value = serde_json::Value> {
        let inner: Vec<&str> = field_names()
            .into_iter()
            .filter_map(|n| n.split_once('.'))
            .map(|(_, key)| key)
            .chain(["A", "a-b", "PORT"])
            .collect();
        collection::btree_map(sample::select(inner).prop_map(str::to_owned), value, 0..4)
            .prop_map(|map| serde_json::json!(map))
    }

    /// Generates flat or sectioned documents, with or without an overlay.
    fn document() -> impl Strategy<Value = serde_json::Value> {
        let names: Vec<&str> = fields::child_keys("")
            .into_iter()
            .filter(|n| *n != "name" && *n != "project")
            .chain(["memroy"])
            .collect();
        let fields = || {
            collection::btree_map(
                sample::select(names.clone()).prop_map(str::to_owned),
                value(),
                0..6,
            )
        };
        (fields(), fields(), any::<bool>(), any::<bool>()).prop_map(
            |(mut base, over, flat, with_over)| {
                base.entry("run".into()).or_insert("x".into());
                let mut doc = serde_json::Map::new();
                let over = serde_json::json!(over);
                if flat {
                    doc.extend(base);
                    doc.insert("name".into(), "web".into());
                    if with_over {
                        doc.insert("env".into(), serde_json::json!({ "dev": over, "A": "1" }));
                    }
                } else {
                    doc.insert("service".into(), serde_json::json!({ "web": base }));
                    if with_over {
                        doc.insert(
                            "env".into(),
                            serde_json::json!({ "dev": { "service": { "web": over } } }),
                        );
                    }
                }
                serde_json::Value::Object(doc)
            },
        )
    }

    proptest! {
        #[test]
        fn property_no_document_panics_and_errors_have_locations(fragments in proptest::collection::vec(proptest::sample::select(FRAGMENTS), 0..40)) {
            let text = fragments.concat();
            if let Err(errors) = parse_toml("f.toml", &text, &context()) {
                prop_assert!(!errors.errors.is_empty());
                let shown = errors.to_string();
                prop_assert!(shown.contains("f.toml:"), "{shown}");
            }
        }

        #[test]
        fn property_no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let text = String::from_utf8_lossy(&bytes);
            let _ = parse_toml("f", &text, &context()).map_err(|e| e.to_string());
        }

        #[test]
        fn property_toml_and_json_parse_identically(doc in document()) {
            let text = toml::to_string(&doc).unwrap();
            match (parse_toml("f", &text, &context()), parse_json(&doc, &context())) {
                (Ok(toml), Ok(json)) => {
                    prop_assert_eq!(&toml, &json);
                    let stored = serde_json::to_string(&toml.spec).unwrap();
                    prop_assert_eq!(serde_json::from_str::<ProjectSpec>(&stored).unwrap(), toml.spec);
                }
                (Err(toml), Err(json)) => {
                    // Errors are sorted by location, which JSON lacks. Compare only their paths and messages.
                    let reported = |errors: &SpecErrors| {
                        let mut all: Vec<_> = errors.errors.iter().map(|e| (e.pointer(), e.message.clone())).collect();
                        all.sort();
                        all.dedup(); // equal items of a list differ only in their location
                        all
                    };
                    prop_assert_eq!(reported(&toml), reported(&json));
                }
                (toml, json) => prop_assert!(false, "{:?}\n{:?}\n{}", toml, json, text),
            }
        }

        #[test]
        fn property_parsed_spec_passes_validation(copies in 0u32..20_000, cpu in -1.0f64..5000.0, memory in 0u64..1 << 40, grace in 0u64..5_000_000) {
            let text = format!("name = \"w\"\nrun = \"x\"\nreplicas = {copies}\ncpu = {cpu}\nmemory = {memory}\nstop = {{ grace = \"{grace}ms\" }}\n");
            if let Ok(parsed) = parse_toml("f", &text, &context()) {
                prop_assert!(check(&parsed.spec).is_empty());
            }
        }
    }
}

#[test]
fn deep_documents_are_rejected_before_overflowing_the_stack() {
    let dotted = format!("{}a = 1\n", "a.".repeat(100_000));
    let header = format!("[{}a]\nb = 1\n", "a.".repeat(100_000));
    let inline = format!("{}1{}\n", "a={".repeat(5_000), "}".repeat(5_000));
    let lists = format!("a = {}{}\n", "[".repeat(5_000), "]".repeat(5_000));
    // Each kind of nesting is within the parser's own limit, but their product is not.
    let steps = "a.".repeat(70);
    let both = format!(
        "[{steps}a]\n{}{}",
        format!("{steps}a={{").repeat(70),
        "}".repeat(70)
    );
    for text in [dotted, header, inline, lists, both] {
        assert!(
            parse_error(&text).contains("error[OPT-1001]"),
            "{}",
            &text[..40]
        );
    }
}

#[test]
fn large_tables_are_rejected_before_merging() {
    let keys = |n: usize| (0..n).map(|i| format!("k{i}=1\n")).collect::<String>();
    // Merging the overlay would be quadratic in the number of keys.
    assert!(
        parse_error(&format!(
            "name=\"w\"\nrun=\"x\"\n{}[env.dev]\n{}",
            keys(13_000),
            keys(13_000)
        ))
        .contains("the table has 13003 keys")
    );
    let list = format!("name=\"w\"\nrun=[{}]\n", "\"\",".repeat(60_000));
    assert!(parse_error(&list).contains("more than 50000 values"));
    let many: String = (0..40)
        .map(|i| format!("[env.e{i}]\nreplicas=1\n"))
        .collect();
    assert!(
        parse_error(&format!("name=\"w\"\nrun=\"x\"\n{many}"))
            .contains("overlays for more than 32 environments")
    );
    let mut json = serde_json::json!(1);
    for _ in 0..100 {
        json = serde_json::json!([json]);
    }
    assert!(
        parse_json(&json, &context())
            .unwrap_err()
            .to_string()
            .contains("nested more than")
    );
}

#[test]
fn all_overlays_are_validated_for_any_environment() {
    let text = "name = \"w\"\nrun = \"x\"\n[env.prod]\nmemroy = 1\n[env.stage]\npids = 0\n";
    let shown = parse_error(text);
    assert!(shown.contains("optimus.toml:4:1"), "{shown}");
    assert!(shown.contains("optimus.toml:6:8"), "{shown}");
    let mut context = context();
    context.environment = Name::new("prdo").ok();
    let parsed = parse_toml(
        "f",
        "name = \"w\"\nrun = \"x\"\n[env.prod]\nreplicas = 1\n",
        &context,
    )
    .unwrap();
    assert_eq!(
        parsed.warnings,
        [
            "the file has no overlay for environment `prdo`, so the base settings apply; did you mean `prod`?"
        ]
    );
}

#[test]
fn json_error_pointers_resolve_including_overlays() {
    let pointers = |json: serde_json::Value| -> Vec<String> {
        let errors = parse_json(&json, &context()).unwrap_err();
        errors.errors.iter().map(SpecError::pointer).collect()
    };
    let value = serde_json::json!({
        "service": { "web": { "run": "x", "port": "auto", "env": { "PORT": "1", "A": [] }, "health": { "http": "x y" } } },
        "env": { "dev": { "service": { "web": { "cpu": "x", "health": { "http": "/", "interval": "1ms" } } } } }
    });
    let found = pointers(value.clone());
    assert!(!found.is_empty());
    for pointer in &found {
        assert!(value.pointer(pointer).is_some(), "{pointer} of {found:?}");
    }
    assert!(
        found.iter().any(|p| p == "/env/dev/service/web/cpu"),
        "{found:?}"
    );
    assert!(
        found
            .iter()
            .any(|p| p == "/env/dev/service/web/health/interval"),
        "{found:?}"
    );
    assert!(found.iter().any(|p| p == "/service/web/env/A"), "{found:?}");
}

#[test]
fn validation_error_pointers_resolve_in_typed_spec() {
    let text = "[service.web]\nrun = \"x\"\nports = { http = \"auto\", admin = 9000 }\nhealth = \"/h\"\nliveness = \"tcp\"\nsecrets = [\"A\"]\nenv = { B = \"1\" }\nlabels = { c = \"1\" }\n";
    let mut project = parse_ok(text).spec;
    let spec = project.workloads.values_mut().next().unwrap();
    spec.resources = Resources {
        cpu: Millicores(1),
        cpu_request: None,
        memory_request: Bytes(2),
        memory_limit: Bytes(1),
        pids: 0,
        io: Default::default(),
    };
    spec.ports[1].fixed = Some(0);
    let probe = spec.health.readiness.as_mut().unwrap();
    probe.check = Check::Http { path: "no".into() };
    probe.interval = crate::Span(0);
    spec.health.liveness.as_mut().unwrap().healthy_after = 0;
    spec.secrets = vec!["1".into()];
    spec.env = [("PORT".to_owned(), "x".to_owned())].into();
    spec.labels = [("a b/~".to_owned(), "x".to_owned())].into();
    spec.stop.signal = "KILL".into();
    spec.update.parallel = 0;
    spec.logs.size = Bytes(1);
    spec.replicas = Some(20_000);
    spec.restart.delay = crate::Span(0);
    let json = serde_json::to_value(&project).unwrap();
    let errors = check(&project);
    assert!(errors.len() > 12, "{errors:?}");
    for error in errors {
        assert!(json.pointer(&error.pointer).is_some(), "{error:?}");
    }
}

#[test]
fn error_messages_contain_no_control_characters() {
    let text = "name = \"\\u001b[31mweb\"\nrun = \"x\"\n\"\\u001b]0;x\\u0007\" = 1\ncpu = \"\\u202e1\"\nhealth = { interval = \"\\u001b[2J\" }\n[env.\"\\u001b\"]\n";
    let shown = parse_error(text);
    assert!(shown.contains("\\u{1b}"), "{shown}");
    assert!(
        !shown
            .chars()
            .any(|c| c.is_control() && c != '\n' || c == '\u{202e}'),
        "{shown:?}"
    );
}

#[test]
fn every_template_line_is_valid_when_uncommented() {
    let text = template();
    let offered: Vec<&str> = text
        .lines()
        .filter_map(|l| l.strip_prefix("# "))
        .filter(|l| l.split_once(" = ").is_some_and(|(k, _)| field(k).is_some()))
        .collect();
    assert!(offered.len() > 12, "{offered:?}");
    // The template's variables and its overlay can be enabled together.
    let both: String = text
        .lines()
        .map(|l| match l.strip_prefix("# ") {
            Some(line)
                if line.starts_with("env.") || line == "[env.prod]" || line == "replicas = 3" =>
            {
                format!("{line}\n")
            }
            _ => format!("{l}\n"),
        })
        .collect();
    let parsed = parse_ok(&both);
    assert_eq!(
        (parsed.environments.len(), first_workload(&parsed).env.len()),
        (1, 2),
        "{both}"
    );
    for line in offered {
        let key = line.split(" = ").next().unwrap();
        let job_only = field(key).unwrap().kinds() == [Kind::Job];
        if job_only || key == "project" || key == "extends" {
            continue;
        }
        let kept: String = text
            .lines()
            .filter(|l| {
                !l.strip_prefix(key)
                    .is_some_and(|rest| rest.starts_with(" ="))
            })
            .filter(|l| key != "ports" || !l.starts_with("port ="))
            .map(|l| {
                if key == "autoscale" && l == "replicas = 1" {
                    "replicas = \"1..2\"\n".to_owned()
                } else {
                    format!("{l}\n")
                }
            })
            .collect();
        let needs = match key {
            "container" | "all_ports" => "image = \"app:1\"\n",
            "backup" => "volumes = [\"data\"]\n",
            _ => "",
        };
        parse_ok(&kept.replacen(&format!("# {line}\n"), &format!("{needs}{line}\n"), 1));
    }
}

#[test]
fn no_break_space_in_a_command_gets_a_warning() {
    let parsed = parse_ok("name = \"web\"\nrun = \"serve\u{a0}--all\"\n");
    assert!(
        parsed
            .warnings
            .iter()
            .any(|warning| warning.contains("no-break space")),
        "{:?}",
        parsed.warnings
    );
}

/// Parses a flat file with these additional lines for the environment `staging`.
pub(super) fn read_workload(lines: &str) -> Result<WorkloadSpec, String> {
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: "/srv".into(),
        environment: "staging".parse().ok(),
    };
    let parsed = parse_toml(
        "optimus.toml",
        &format!("name = 'web'\nrun = 'x'\n{lines}\n"),
        &context,
    );
    Ok(parsed
        .map_err(|errors| errors.to_string())?
        .spec
        .workloads
        .into_values()
        .next()
        .unwrap())
}

#[test]
fn cpu_is_a_number_or_a_range() {
    for (line, shown) in [
        ("", "0.25"),
        ("cpu = 2", "2"),
        ("cpu = '2..2'", "2"),
        ("cpu = '0.1..2'", "0.1..2"),
        ("cpu = 'auto'", "0.05..2"),
    ] {
        let resources =
            first_workload(&parse_ok(&format!("name = 'a'\nrun = 'a'\n{line}"))).resources;
        assert_eq!(resources.cpu_range().to_string(), shown);
        assert_eq!(
            serde_json::to_string(&resources)
                .unwrap()
                .contains("cpu_request"),
            shown.contains("..")
        );
    }
    for (value, error) in [
        ("'2..1'", "exceeds the limit"),
        ("'0.1-2'", "write a range as"),
        ("0.1..2", "must be in quotes"),
        ("1..2", "must be in quotes"),
    ] {
        assert!(parse_error(&format!("name = 'a'\nrun = 'a'\ncpu = {value}")).contains(error));
    }
}

#[test]
fn resources_that_fail_under_load_are_warnings() {
    for (lines, count) in [
        ("image = 'r:5000/postgres:17'", 1),
        ("image = 'postgres:17'\nmemory = '1G'", 0),
        ("image = 'postgres-exporter:1'", 0),
        ("run = 'a'\nreplicas = '1..3'\ncpu = '0.05..2'", 1),
        ("run = 'a'\nreplicas = '1..3'\ncpu = '0.5..2'", 0),
    ] {
        assert_eq!(
            parse_ok(&format!("name = 'a'\n{lines}")).warnings.len(),
            count,
            "{lines}"
        );
    }
}
