//! A journey over a Compose stack, with one PostgreSQL server in a shared volume and one in a host path. It checks J3.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use optimus_journeys::checks::Ledger;
use optimus_tests::harness::{CliOutput, Sandbox, wait_for};
use optimus_tests::rng::TestRng;

use super::{first_seed, parse_stored};
use crate::databases::engines::{debian_postgres, import_postgres_image};
use crate::engine::{Engine, IMAGE};
use crate::images::{AGENT, cluster, start_agent};

const DATABASES: [&str; 2] = ["named", "hostpath"];
const DATA: &str = "/var/lib/postgresql/data";
const PORTS: u16 = 20;

#[derive(Debug, Clone, Copy)]
enum Action {
    SetVariable,
    RollBack,
    Restart,
    /// Adds a second volume to each database.
    AddMount,
    /// Removes those volumes again, although a backup may have them.
    RemoveMount,
    /// Removes the other service's mounts of the databases' directories.
    Unshare,
    /// Adds a service of another user that mounts the volume, which has one user after `Unshare`.
    AddReader,
    RestartAgent,
    /// Backs up the database in the shared volume, which is the first.
    BackUp,
    Restore,
    /// Stops the stack while a restore is under way, and starts it when the restore has ended.
    StopDuringRestore,
    /// Kills the client of a stack restore once it has stopped the stack, and repeats the command.
    RetryStackRestore,
    /// Deletes the stack with its volumes, deploys it with scheduled backups, and restores after the first of them.
    Recreate,
    /// Sends the backups to a new destination, and their copies to a second one.
    AddSecondary,
    /// Restores while the first of those destinations is missing.
    RestoreFromCopy,
}

/// The state of the Compose file.
#[derive(Default)]
struct Stack {
    variable: usize,
    has_extra_mount: bool,
    is_unshared: bool,
    has_reader: bool,
    has_schedule: bool,
    has_secondary: bool,
}

impl Stack {
    fn deploy(&self, sandbox: &Sandbox) -> CliOutput {
        let host = sandbox.path("host").display().to_string();
        let (_, version) = debian_postgres();
        let variable = self.variable;
        let extra = |name| {
            if self.has_extra_mount {
                format!(", '{name}:/extra'")
            } else {
                String::new()
            }
        };
        let (first, second) = (extra("first"), extra("second"));
        let shared = if self.is_unshared {
            String::new()
        } else {
            format!("'data:/named:ro', '{host}:/hostpath:ro'")
        };
        let reader = if self.has_reader {
            "  reader: { <<: *idle, user: '2000', volumes: ['data:/named:ro'] }\n"
        } else {
            ""
        };
        let destinations = if self.has_secondary {
            let [to, copies] = ["primary", "secondary"].map(|name| sandbox.project(name, &[]));
            format!(", to: {to:?}, secondary_destinations: [{copies:?}]")
        } else {
            String::new()
        };
        let schedule = if self.has_schedule {
            format!(", x-optimus: {{ backup: {{ schedule: '0 3 29 2 *'{destinations} }} }}")
        } else {
            String::new()
        };
        // PostgreSQL's own lock file does not work across containers. Its processes inherit this lock.
        let file = format!(
            r#"
x-database: &database
  image: postgres:{version}-trixie
  user: postgres
  restart: always
  stop_signal: SIGINT
  environment: {{ SETTING: "{variable}" }}
  healthcheck: {{ test: [CMD, pg_isready, -h, /tmp], interval: 1s, timeout: 30s, retries: 300 }}
  entrypoint: [sh, -c]
  command:
    - |
      cd {DATA} && exec 9>>lock
      flock -n 9 || : >second-writer
      [ -e pg ] || initdb --auth trust --no-sync -D pg
      exec postgres -D pg -k /tmp
x-idle: &idle {{ image: "{IMAGE}", command: sleep 100000, restart: always, stop_grace_period: 1s }}
services:
  named: {{ <<: *database, volumes: ['data:{DATA}'{first}]{schedule} }}
  hostpath: {{ <<: *database, volumes: ['{host}:{DATA}'{second}] }}
  backup: {{ <<: *idle, volumes: [{shared}] }}
{reader}volumes: {{ data: {{}}, first: {{}}, second: {{}} }}
"#
        );
        let dir = sandbox.project("ledger", &[("compose.yaml", &file)]);
        sandbox.run(&["deploy", dir.to_str().unwrap()])
    }

    fn recreate(&mut self, sandbox: &Sandbox) {
        let newest_backup = || {
            let output = sandbox.run(&["backup", "ls", DATABASES[0], "--json"]);
            output.expect(0).json()["items"][0]["id"].clone()
        };
        let last = newest_backup();
        sandbox
            .run(&["stack", "rm", "ledger", "-v", "--yes"])
            .expect(0);
        self.has_schedule = true;
        self.deploy(sandbox).expect(0);
        wait_for("the first backup", || {
            (newest_backup() != last).then_some(())
        });
        self.perform(Action::Restore, sandbox);
    }

    fn restore_from_copy(&mut self, sandbox: &Sandbox) {
        wait_for("the replication", || {
            let overview = sandbox.run(&["backup", "--json"]).expect(0).json();
            let mut workloads = overview["items"].as_array()?.iter();
            workloads
                .any(|item| item["secondary_destinations"][0]["missing"] == 0)
                .then_some(())
        });
        let repository = sandbox.project("primary", &[]).join("ledger");
        let aside = sandbox.path("aside");
        fs::rename(&repository, &aside).unwrap();
        self.perform(Action::Restore, sandbox);
        fs::rename(&aside, &repository).unwrap();
    }

    fn perform(&mut self, action: Action, sandbox: &Sandbox) {
        let for_each_database = |verb| {
            for name in DATABASES {
                sandbox.run(&[verb, name]).expect(0);
            }
        };
        match action {
            Action::SetVariable => self.variable += 1,
            Action::AddMount => self.has_extra_mount = true,
            Action::RemoveMount => self.has_extra_mount = false,
            Action::Unshare => self.is_unshared = true,
            Action::AddSecondary => self.has_secondary = true,
            Action::AddReader => {
                self.has_reader = true;
                self.variable += 1;
            }
            Action::RollBack => return for_each_database("rollback"),
            Action::Restart => return for_each_database("restart"),
            Action::RestartAgent => return,
            Action::StopDuringRestore => return stop_during_restore(sandbox),
            Action::RetryStackRestore => return retry_stack_restore(sandbox),
            Action::Recreate => return self.recreate(sandbox),
            Action::RestoreFromCopy => return self.restore_from_copy(sandbox),
            Action::BackUp => return drop(sandbox.run(&["backup", "run", DATABASES[0]]).expect(0)),
            Action::Restore => {
                return drop(
                    sandbox
                        .run(&["backup", "restore", DATABASES[0], "--yes"])
                        .expect(0),
                );
            }
        }
        self.deploy(sandbox).expect(0);
    }
}

/// Returns for each workload whether it is stopped.
fn stopped_workloads(sandbox: &Sandbox) -> Vec<bool> {
    let output = sandbox.run(&["api", "/v1/projects/ledger/envs/dev/stack"]);
    let stack = output.expect(0).json();
    let workloads = stack["workloads"].as_array().unwrap().iter();
    workloads
        .map(|workload| workload["stopped"] == true)
        .collect()
}

fn retry_stack_restore(sandbox: &Sandbox) {
    let restore = ["stack", "restore", "ledger", "--yes"];
    let mut client = sandbox.command(&restore).spawn().unwrap();
    wait_for("the restore to stop the stack", || {
        let has_ended = client.try_wait().unwrap().is_some();
        (has_ended || stopped_workloads(sandbox).contains(&true)).then_some(())
    });
    client.kill().unwrap();
    let status = client.wait().unwrap();
    assert!(matches!(status.code(), None | Some(0)), "{status}");
    sandbox.run(&restore).expect(0);
    assert!(!stopped_workloads(sandbox).contains(&true));
    let problems = sandbox.run(&["status", "--json"]).stdout;
    assert!(!problems.contains("restore_incomplete"), "{problems}");
}

fn stop_during_restore(sandbox: &Sandbox) {
    let run = |line: &str| sandbox.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
    let stopped = || stopped_workloads(sandbox);
    let started = run("backup restore named --yes --no-wait --json").json();
    let number = &started["number"];
    let restore = || {
        run(&format!(
            "api /v1/projects/ledger/envs/dev/workloads/named/backup-runs/{number}"
        ))
        .json()
    };
    wait_for("the restore to stop the database", || {
        (stopped().contains(&true) || !restore()["ended_at"].is_null()).then_some(())
    });
    run("stack stop ledger");
    let ended = wait_for("the restore to end", || {
        Some(restore()).filter(|run| !run["ended_at"].is_null())
    });
    assert_eq!(ended["phase"], "succeeded", "{ended}");
    assert!(
        !stopped().contains(&false),
        "the restore started a stopped workload"
    );
    run("stack start ledger");
}

fn exec(sandbox: &Sandbox, name: &str, script: &str) -> CliOutput {
    sandbox.run(&["exec", name, "--", "sh", "-c", script])
}

#[derive(Default)]
struct Client {
    ledgers: [Ledger; DATABASES.len()],
    row: u32,
}

impl Client {
    /// Inserts a row into each database, and checks J3. Returns whether all of them acknowledged it.
    fn insert(&mut self, sandbox: &Sandbox) -> bool {
        self.row += 1;
        let row = self.row;
        let script = format!(
            "psql -h /tmp -U postgres -Atq -v ON_ERROR_STOP=1 -c 'create table if not exists ledger (n int)' \
             -c 'insert into ledger values ({row})' -c 'select n from ledger' && ls {DATA}"
        );
        let mut is_acknowledged = true;
        for (name, ledger) in DATABASES.into_iter().zip(&mut self.ledgers) {
            let output = exec(sandbox, name, &script);
            is_acknowledged &= output.code == 0;
            if output.code == 0 {
                let violations = ledger.check(row, &parse_stored(&output.stdout));
                assert!(violations.is_empty(), "{name}: {violations:?}");
            }
        }
        is_acknowledged
    }
}

/// Returns every action in a seeded order, after a change that a rollback can undo.
fn script(seed: u64) -> Vec<Action> {
    use Action::*;
    let mut rng = TestRng(seed);
    let mut script = vec![SetVariable];
    for action in [RollBack, Restart, AddMount, Unshare, RestartAgent] {
        script.insert(1 + rng.below(script.len() as u64) as usize, action);
    }
    let backup = 1 + rng.below(script.len() as u64) as usize;
    script.insert(backup, BackUp);
    script.insert(
        backup + 1 + rng.below((script.len() - backup) as u64) as usize,
        Restore,
    );
    script.extend([AddReader, RollBack, AddMount, BackUp, RemoveMount, Restore]);
    script.extend([BackUp, StopDuringRestore, RetryStackRestore, Recreate]);
    script.extend([AddSecondary, BackUp, RestoreFromCopy]);
    script
}

#[test]
fn stack_keeps_every_row_and_has_one_writer() {
    let engine = Engine::new();
    let mut sandbox = cluster(&engine, PORTS);
    import_postgres_image(&[&engine], &sandbox.path("image.tar"));
    let host = sandbox.project("host", &[]);
    fs::set_permissions(host, fs::Permissions::from_mode(0o777)).unwrap();
    let mut stack = Stack::default();
    let mut client = Client::default();
    stack.deploy(&sandbox).expect(0);
    assert!(client.insert(&sandbox));

    let seed = first_seed();
    for action in script(seed) {
        println!("JOURNEY_FIRST_SEED={seed}: {action:?}");
        if matches!(action, Action::RestartAgent) {
            sandbox.process(AGENT).kill();
            start_agent(&mut sandbox, &engine, PORTS);
        }
        if matches!(action, Action::BackUp) {
            client.ledgers[0].record_backup();
        }
        let last_row = client.row;
        let is_recreation = matches!(action, Action::Recreate);
        let is_restore = is_recreation
            || matches!(
                action,
                Action::Restore
                    | Action::RestoreFromCopy
                    | Action::StopDuringRestore
                    | Action::RetryStackRestore
            );
        // Rows are at risk while a replica is being replaced, so the client keeps writing.
        std::thread::scope(|scope| {
            let command = scope.spawn(|| stack.perform(action, &sandbox));
            while !is_recreation && !command.is_finished() {
                // Until a restore has ended, only the rows of its backup are promised.
                if is_restore {
                    client.ledgers[0].record_restore();
                }
                client.insert(&sandbox);
                std::thread::sleep(std::time::Duration::from_millis(500));
            }
        });
        if is_restore {
            client.ledgers[0].record_restore();
            let query = format!(
                "psql -h /tmp -U postgres -Atc 'select count(*) from ledger where n = {last_row}'"
            );
            assert_eq!(
                exec(&sandbox, DATABASES[0], &query).expect(0).stdout.trim(),
                "0"
            );
        }
        wait_for("both databases to accept a row", || {
            client.insert(&sandbox).then_some(())
        });
    }
    // A second server would have noticed the first.
    for name in DATABASES {
        exec(
            &sandbox,
            name,
            &format!("flock -n -E 42 {DATA}/lock sh -c :"),
        )
        .expect(42);
    }
}
