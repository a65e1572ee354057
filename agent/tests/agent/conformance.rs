//! The behaviour that all drivers share. The same cases run against processes here, and against Docker and Podman in
//! [`crate::container`]. The shell lines work with both the host's shell and busybox.

use optimus_agent::isolation::cgroup_of;
use optimus_agent::metrics::history::Subject;
use optimus_common::attach::{AttachExit, AttachRequest, Signal};
use optimus_common::protocol::{AllocStatus, DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{Check, ConfigFile, OnChange, Port, VolumeMount, WorkloadSpec};
use optimus_common::time::Span;
use optimus_common::units::{Bytes, Millicores};
use optimus_common::{AllocId, ResourceStats};
use optimus_test_support::wait_for;
use optimus_test_support::{desired, probe};

use crate::support::{Node, shell};

#[test]
fn process_driver_conforms() {
    Suite {
        node: &mut Node::new(),
        spec: shell,
        reports_oom: true,
    }
    .run();
}

#[test]
fn oom_kill_of_a_child_process_is_reported_once() {
    let mut node = Node::new();
    let mut spec = shell("dd if=/dev/zero of=/dev/null bs=300M count=1; exec sleep 1000");
    spec.resources.memory_limit = Bytes::mib(64);
    spec.resources.memory_request = Bytes::mib(64);
    let alloc = desired(1, &spec);
    node.add_desired([alloc.clone()]);
    let status = node.until(alloc.id, "out of memory", |s| {
        s.child_oom_kills.is_some() || s.last_exit.is_some()
    });
    match &status.last_exit {
        // On cgroup v2, the kernel kills the whole replica.
        Some(exit) => assert!(
            exit.oom.is_some() && status.child_oom_kills.is_none(),
            "{status:?}"
        ),
        None => assert_eq!(
            (status.phase, status.child_oom_kills),
            (Phase::Running, Some(1))
        ),
    }
    node.drop_all();
}

/// A node, and the driver under test.
pub struct Suite<'a> {
    pub node: &'a mut Node,
    /// Returns a spec that runs a shell line with the driver.
    pub spec: fn(&str) -> WorkloadSpec,
    /// Whether the driver can tell an OOM kill from another SIGKILL.
    pub reports_oom: bool,
}

impl Suite<'_> {
    /// Runs all cases. They share the node, because a container engine takes seconds to start.
    pub fn run(mut self) {
        self.output_and_exit_code_are_reported();
        self.oom_kill_is_reported_with_limit_and_peak();
        self.stop_sends_the_signal_and_kills_after_the_grace_period();
        self.signals_reach_the_program_of_a_shell_line();
        self.volume_outlives_its_replica();
        self.secrets_are_masked_in_logs_and_checks();

        let mut spec = (self.spec)("exec busybox httpd -f -p $PORT -h /");
        spec.ports = vec![Port {
            name: "http".parse().unwrap(),
            fixed: None,
        }];
        spec.health.readiness = Some(probe(Check::Tcp));
        spec.stop.grace = Span::millis(100);
        let id = self.start_server(&spec);
        let ready = self.node.ready(id);
        self.exec_has_input_output_environment_and_exit_code(id);
        self.limits_are_set_and_can_be_changed(&ready, spec);
        self.usage_is_sampled(id);
        self.replica_survives_an_agent_restart(&ready);
        self.usage_is_sampled(id);
        self.node.drop_all();
    }

    fn start(&mut self, n: u128, spec: &WorkloadSpec) -> AllocId {
        let alloc = desired(n, spec);
        self.node.add_desired([alloc.clone()]);
        alloc.id
    }

    fn start_server(&mut self, spec: &WorkloadSpec) -> AllocId {
        let alloc = DesiredAlloc {
            ports: vec![("http".to_owned(), self.node.ports.0)],
            ..desired(100, spec)
        };
        self.node.add_desired([alloc.clone()]);
        alloc.id
    }

    fn output_and_exit_code_are_reported(&mut self) {
        let id = self.start(
            1,
            &(self.spec)("echo err >&2; echo out of $OPTIMUS_WORKLOAD; exit 3"),
        );
        let mut status = self.node.until(id, "ended", |s| s.last_exit.is_some());
        status.last_lines.sort();
        assert_eq!(status.last_lines, ["err", "out of web"]);
        assert_eq!(
            status.last_exit.map(|exit| (exit.code, exit.oom)),
            Some((Some(3), None))
        );
        self.node.drop_all();
    }

    fn oom_kill_is_reported_with_limit_and_peak(&mut self) {
        let mut spec =
            (self.spec)("echo eating; exec dd if=/dev/zero of=/dev/null bs=300M count=1");
        spec.resources.memory_limit = Bytes::mib(64);
        spec.resources.memory_request = Bytes::mib(64);
        let id = self.start(2, &spec);
        let status = self.node.until(id, "ended", |s| s.last_exit.is_some());
        let exit = status.last_exit.as_ref().unwrap();
        assert_eq!(status.last_lines, ["eating"]);
        if self.reports_oom {
            assert!(
                exit.oom.is_some_and(|oom| oom.limit == Bytes::mib(64)
                    && oom.peak > Bytes::mib(48)
                    && oom.kills > 0),
                "{status:?}"
            );
            self.node.until(id, "out of memory", |s| {
                matches!(
                    s.reason.as_ref().map(Reason::root_cause),
                    Some(Reason::OutOfMemory { .. })
                )
            });
        } else {
            assert_eq!(exit.code, Some(137));
        }
        self.node.drop_all();
    }

    fn stop_sends_the_signal_and_kills_after_the_grace_period(&mut self) {
        let mut graceful =
            (self.spec)("trap 'echo bye; exit 7' USR1; echo up; while :; do sleep 0.05; done");
        graceful.stop.signal = "USR1".into();
        graceful.stop.grace = Span::secs(90);
        let mut stubborn = (self.spec)("trap '' TERM; echo up; while :; do sleep 0.05; done");
        stubborn.stop.grace = Span::millis(300);
        let ids = [self.start(3, &graceful), self.start(4, &stubborn)];
        for id in ids {
            self.node.logged(id, "up");
            self.node.stop(id);
        }
        let [graceful, stubborn] = ids.map(|id| {
            self.node
                .until(id, "stopped", |s| s.phase == Phase::Stopped)
                .last_exit
                .unwrap()
        });
        assert_eq!(graceful.code, Some(7));
        self.node.logged(ids[0], "bye");
        // Engines report a fatal signal as an exit status.
        assert!(
            stubborn.signal == Some(libc::SIGKILL) || stubborn.code == Some(128 + libc::SIGKILL),
            "{stubborn:?}"
        );
        self.node.drop_all();
    }

    fn signals_reach_the_program_of_a_shell_line(&mut self) {
        // The final command keeps the shell from replacing itself with the program.
        let mut spec = (self.spec)(
            "/bin/sh -c \"trap 'echo reloaded' HUP; trap 'sleep 0.2; echo drained; exit' TERM; echo up; \
             while :; do sleep 0.05; done\" server; true",
        );
        spec.stop.grace = Span::secs(90);
        let id = self.start(50, &spec);
        self.node
            .until(id, "running", |s| s.phase == Phase::Running);
        self.node.logged(id, "up");
        let signal = Signal::Hup;
        self.node.attach(id, AttachRequest::Signal { signal }, b"");
        self.node.logged(id, "reloaded");
        self.node.stop(id);
        self.node
            .until(id, "stopped", |s| s.phase == Phase::Stopped);
        self.node.logged(id, "drained");
        self.node.drop_all();
    }

    fn secrets_are_masked_in_logs_and_checks(&mut self) {
        // The first secret is written in two parts. The program keeps printing the first version of its key.
        let mut spec = (self.spec)(
            "printf 'split zebra-'; sleep 0.2; echo \"${TOKEN#zebra-} $PIN\"; old=$(cat $OPTIMUS_FILES/key); i=0; \
             while :; do i=$((i+1)); key=$(cat $OPTIMUS_FILES/key); echo \"${#key} $old $key $TOKEN #$i\" >&2; sleep 0.05; done",
        );
        let set = |spec: &mut WorkloadSpec, name: &str, value: &str| {
            let value = SecretValue::new(value.to_owned()).unwrap();
            spec.secret_values.insert(name.to_owned(), value);
        };
        set(&mut spec, "TOKEN", "zebra-4711");
        set(&mut spec, "PIN", "12345");
        set(&mut spec, "KEY", "zebra-one");
        spec.secrets = vec!["PIN".into(), "TOKEN".into()];
        let key_file = ConfigFile {
            template: "{{ secret.KEY }}".into(),
            secrets: vec!["KEY".into()],
            on_change: OnChange::Nothing,
            ..ConfigFile::default()
        };
        spec.runtime.files.insert("key".into(), key_file);
        let shell = |line: &str| ["sh", "-c", line].map(str::to_owned).to_vec();
        let argv = shell("echo bad $TOKEN; exit 1");
        spec.health.readiness = Some(probe(Check::Command { argv }));
        let id = desired(40, &spec).id;
        self.node.add_desired([desired(40, &spec)]);
        self.node.logged(id, "split *** 12345");
        self.node.until(id, "failing its check", |status| {
            format!("{:?}", status.reason).contains("bad ***")
        });
        let argv = shell("echo $TOKEN");
        let request = AttachRequest::Exec {
            argv,
            terminal: None,
        };
        assert_eq!(self.node.attach(id, request, b"").1, b"zebra-4711\n");

        set(&mut spec, "KEY", "zebra-second");
        self.node.add_desired([desired(40, &spec)]);
        let rotated_lines = |node: &Node| {
            let lines = node.logs(id, None);
            assert!(!lines.concat().contains("zebra"), "{lines:?}");
            let is_rotated = |line: &&String| line.starts_with("12 *** *** *** #");
            lines.iter().filter(is_rotated).count()
        };
        wait_for("the new key", || {
            (rotated_lines(self.node) > 0).then_some(())
        });
        self.node.crash();
        self.node.start();
        let before = rotated_lines(self.node);
        wait_for("lines after the agent's restart", || {
            (rotated_lines(self.node) > before + 10).then_some(())
        });

        spec.logs.mask = false;
        let unmasked = desired(41, &spec);
        self.node.add_desired([unmasked.clone()]);
        self.node.logged(unmasked.id, "split zebra-4711 12345");
        self.node.drop_all();
    }

    fn volume_outlives_its_replica(&mut self) {
        let path = self.node.dir.path().join("mounted").display().to_string();
        let mut spec = (self.spec)(&format!(
            "printf x >> {path}/runs; echo $(cat $OPTIMUS_VOLUME_DATA/runs); exec sleep 1000"
        ));
        spec.placement.volumes = vec!["data".parse().unwrap()];
        spec.placement.mounts = vec![VolumeMount {
            volume: "data".parse().unwrap(),
            path,
        }];
        spec.stop.grace = Span::millis(100);
        for (n, expected) in [(5, "x"), (6, "xx")] {
            let id = self.start(n, &spec);
            self.node.logged(id, expected);
            self.node.stop(id);
            self.node
                .until(id, "stopped", |s| s.phase == Phase::Stopped);
        }
        assert_eq!(
            std::fs::read_to_string(self.node.config.data_dir.join("volumes/p/dev/data/runs"))
                .unwrap(),
            "xx"
        );
        self.node.drop_all();
    }

    fn exec_has_input_output_environment_and_exit_code(&self, id: AllocId) {
        let argv = ["/bin/sh", "-c", "cat; echo $PORT; exit 3"]
            .map(str::to_owned)
            .to_vec();
        let (end, output) = self.node.attach(
            id,
            AttachRequest::Exec {
                argv,
                terminal: None,
            },
            b"hello\n",
        );
        assert_eq!(
            (end, String::from_utf8(output).unwrap()),
            (
                AttachExit::Code(3),
                format!("hello\n{}\n", self.node.ports.0)
            )
        );
    }

    fn limits_are_set_and_can_be_changed(&mut self, ready: &AllocStatus, mut spec: WorkloadSpec) {
        let group = cgroup_of(ready.pid.unwrap()).unwrap();
        for (cpu, memory) in [
            (spec.resources.cpu.0, spec.resources.memory_limit),
            (1500, Bytes::mib(256)),
            (100, Bytes::mib(64)),
        ] {
            spec.resources.cpu = Millicores(cpu);
            spec.resources.cpu_request = (cpu > 1000).then_some(Millicores(200));
            spec.resources.memory_limit = memory;
            self.start_server(&spec);
            let status = self.node.until(ready.id, "resized", |s| {
                s.limits == Some(spec.resources) && s.reason.is_none()
            });
            assert_eq!((status.pid, status.restarts), (ready.pid, 0));
            let limits = group.read_back();
            assert_eq!(
                (limits.cpu_millicores, limits.memory_limit, limits.pids),
                (Some(cpu), Some(memory.0), Some(spec.resources.pids))
            );
        }
    }

    fn usage_is_sampled(&self, id: AllocId) {
        let newest = || {
            self.node
                .handlers()
                .metrics
                .readings()
                .into_iter()
                .find(|(subject, _)| *subject == Subject::Alloc(id))
        };
        let stats = wait_for("the replica has metrics", newest).1.stats;
        let ResourceStats {
            cpu_usec,
            throttled_usec,
            memory,
            oom_kills,
            pids,
            fds,
            ..
        } = stats;
        assert!(
            [cpu_usec, memory, pids, fds]
                .iter()
                .all(|value| *value > Some(0)),
            "{stats:?}"
        );
        assert!(
            throttled_usec.is_some() && oom_kills == Some(0),
            "{stats:?}"
        );
    }

    fn replica_survives_an_agent_restart(&mut self, before: &AllocStatus) {
        self.node.crash();
        self.node.start();
        let after = self.node.ready(before.id);
        assert_eq!((after.pid, after.restarts), (before.pid, 0));
        // The stored status is reported before the driver has reattached to the replica.
        let exec = || {
            self.node
                .attach(
                    before.id,
                    AttachRequest::Exec {
                        argv: vec!["true".into()],
                        terminal: None,
                    },
                    b"",
                )
                .0
        };
        wait_for("the driver has reattached", || {
            (exec() == AttachExit::Code(0)).then_some(())
        });
        self.exec_has_input_output_environment_and_exit_code(before.id);
    }
}
