//! A change that a database cannot start with is refused while its server keeps running.

use optimus_tests::harness::pid_of;

use super::*;

/// Each mistake is a line of the project file, and a word that its refusal must quote.
fn refuses_mistakes(database: &str, mistakes: &[(&str, &str)], good_change: &str) {
    let mut sandbox = Sandbox::new();
    use_test_toolchains(&sandbox);
    sandbox.dev(&[]);
    let file = |line: &str| {
        format!("[database.db]\ndriver = 'process'\nbackup = false\n{database}\n{line}")
    };
    deploy(&sandbox, &file("")).expect(0);
    let pid = || pid_of(&sandbox.ready_replicas("db", 1)[0]);
    let before = pid();
    for (line, quoted) in mistakes {
        assert_fails(&deploy(&sandbox, &file(line)), quoted);
        assert_eq!(pid(), before, "{line}");
    }
    deploy(&sandbox, &file(good_change)).expect(0);
    assert_ne!(pid(), before);
}

#[test]
fn postgres_keeps_running_after_a_wrong_setting_or_a_missing_extension() {
    let mistakes = [
        (
            "settings.work_memm = '8MB'",
            "unrecognized configuration parameter",
        ),
        (
            "extensions = ['vector']",
            "extension vector is not installed",
        ),
        (
            "settings.shared_buffers = '8GB'",
            "does not fit in the memory limit",
        ),
    ];
    let good_change = "settings.work_mem = '8MB'\nextensions = ['pg_trgm']";
    refuses_mistakes("engine = 'postgres'\nversion = 17", &mistakes, good_change);
}

#[test]
fn valkey_keeps_running_after_a_wrong_setting() {
    let mistakes = [("settings.maxmemory-polcy = 'allkeys-lru'", "Bad directive")];
    refuses_mistakes(
        "engine = 'valkey'\nversion = 9",
        &mistakes,
        "settings.maxmemory-policy = 'allkeys-lru'",
    );
}

#[test]
fn mariadb_keeps_running_after_a_wrong_setting() {
    let version = installed_version("mariadbd", "Ver ", 2);
    let mistakes = [("settings.max_conections = '50'", "unknown variable")];
    refuses_mistakes(
        &format!("engine = 'mariadb'\nversion = '{version}'"),
        &mistakes,
        "settings.max_connections = '50'",
    );
}
