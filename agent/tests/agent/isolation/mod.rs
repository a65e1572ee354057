//! Tests of cgroups and the runner against the kernel, on whichever of v1 and v2 this host has. `scripts/v2-guest` runs
//! this module in a v2 guest. It needs root, and no files except this binary and the runner.

mod program;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use optimus_agent::isolation::{CgroupRoot, ControlGroup, Disk, Limits, Version, detect};
use optimus_agent::storage::volumes;
use optimus_common::protocol::HostReserve;
use optimus_common::spec::Io;
use optimus_common::{Bytes, Millicores};
use optimus_runner::{ExitRecord, Request, RunOutcome, RunRecord, SOCKET, StartFile};
use optimus_test_support::cgroup;
use optimus_test_support::wait_for;
use optimus_test_support::{desired, spec};

use crate::support::runner;

const MIB: u64 = 1 << 20;

/// A private parent cgroup. It is removed with all its contents on drop, even after a panic.
struct TestCgroupRoot {
    name: String,
    root: CgroupRoot,
}

impl TestCgroupRoot {
    fn new() -> TestCgroupRoot {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "optimus-test-{}-isolation{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let root = CgroupRoot::open(&name).unwrap();
        TestCgroupRoot { name, root }
    }
    fn version(&self) -> Version {
        if self.root.name() == "v2" {
            Version::V2
        } else {
            Version::V1
        }
    }
    /// Returns the parent cgroup's existing directories in all hierarchies.
    fn dirs(&self) -> Vec<PathBuf> {
        cgroup::dirs_named(&self.name)
    }
    /// Returns the names of the child cgroups in any hierarchy.
    fn groups(&self) -> BTreeSet<String> {
        let entries = self
            .dirs()
            .into_iter()
            .flat_map(|d| fs::read_dir(d).unwrap())
            .map(Result::unwrap);
        entries
            .filter(|e| e.path().is_dir())
            .map(|e| e.file_name().into_string().unwrap())
            .collect()
    }
}

impl Drop for TestCgroupRoot {
    fn drop(&mut self) {
        self.root.sweep(&BTreeSet::new());
        let removed = self.root.clone().remove();
        if !std::thread::panicking() {
            removed.unwrap();
            assert_eq!(self.dirs(), Vec::<PathBuf>::new());
        }
    }
}

/// A test program running under a runner in a cgroup.
struct TestRun {
    dir: tempfile::TempDir,
    runner: Child,
}

impl TestRun {
    fn start(group: &ControlGroup, program_spec: &str, memory_limit: Option<u64>) -> TestRun {
        TestRun::start_in_shared(group, program_spec, memory_limit, vec![])
    }
    fn start_in_shared(
        group: &ControlGroup,
        program_spec: &str,
        memory_limit: Option<u64>,
        cgroup_enter: Vec<PathBuf>,
    ) -> TestRun {
        let dir = tempfile::tempdir().unwrap();
        let start = StartFile {
            attempt: 1,
            argv: vec![
                std::env::current_exe()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .to_owned(),
            ],
            env: vec![(program::VARIABLE.into(), program_spec.into())],
            cwd: "/".into(),
            cgroup_procs: group.procs_files(),
            cgroup_enter,
            cgroup_kill: group.kill_file(),
            cgroup_freezer: group.freezer_file(),
            oom_file: group.oom_file(),
            peak_file: group.peak_file(),
            memory_limit,
            log_segment: MIB,
            log_segments: 2,
            umask: 0o22,
            ..StartFile::default()
        };
        start.write(dir.path()).unwrap();
        let runner = Command::new(runner())
            .arg(dir.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        TestRun { dir, runner }
    }
    fn pid(&self) -> u32 {
        wait_for("the program has started", || {
            RunRecord::read(self.dir.path()).unwrap()
        })
        .pid
    }
    fn exit(&self) -> ExitRecord {
        wait_for("the program has exited", || {
            ExitRecord::read(self.dir.path()).unwrap()
        })
    }
    fn send_request(&self, request: Request) {
        UnixStream::connect(self.dir.path().join(SOCKET))
            .unwrap()
            .write_all(request.encode().as_bytes())
            .unwrap();
    }
    fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("log.0")).unwrap_or_default()
    }
    fn wait_for_output(&self, text: &str) {
        wait_for(text, || self.output().contains(text).then_some(()));
    }
}

impl Drop for TestRun {
    fn drop(&mut self) {
        let _ = self.runner.kill();
        let _ = self.runner.wait();
    }
}

/// Reads a file of the cgroup, by its v1 or v2 name.
fn read_cgroup_file(group: &ControlGroup, v1: &str, v2: &str) -> String {
    let found = group.procs_files().iter().find_map(|procs| {
        let dir = procs.parent().unwrap();
        [v1, v2]
            .iter()
            .filter(|n| !n.is_empty())
            .find_map(|name| fs::read_to_string(dir.join(name)).ok())
    });
    found
        .unwrap_or_else(|| panic!("neither {v1} nor {v2}"))
        .trim()
        .to_owned()
}

/// Whether this kernel still has the v1 soft limit. Newer kernels accept any value and ignore it.
fn keeps_soft_limits(owner: &TestCgroupRoot) -> bool {
    let group = owner.root.create("soft", &Limits::default()).unwrap();
    let mut files = group
        .procs_files()
        .into_iter()
        .map(|procs| procs.with_file_name("memory.soft_limit_in_bytes"));
    let keeps = |file: PathBuf| {
        fs::write(&file, MIB.to_string()).is_ok()
            && fs::read_to_string(&file).unwrap().trim() == MIB.to_string()
    };
    let kept = files.find(|file| file.exists()).is_some_and(keeps);
    group.delete().unwrap();
    kept
}

fn gone(pid: u32) -> bool {
    optimus_runner::start_time(pid).is_none_or(|(_, state)| state == 'Z' || state == 'X')
}

/// Waits until all processes are dead. A killed process leaves its cgroup slightly before that.
fn wait_until_dead(pids: &[u32]) {
    wait_for("all processes are dead", || {
        pids.iter().all(|&pid| gone(pid)).then_some(())
    });
}

#[test]
fn host_cgroup_version_is_detected() {
    let owner = TestCgroupRoot::new();
    println!("cgroups: {} ({:?})", owner.root.name(), detect());
    assert_eq!(owner.root.missing(), Vec::<String>::new());
    if let Ok(expected) = std::env::var("OPTIMUS_EXPECT_CGROUP") {
        assert_eq!(owner.root.name(), expected);
    }
}

#[test]
fn limits_are_in_the_kernel_and_follow_a_resize_up_and_down() {
    let owner = TestCgroupRoot::new();
    let limits = |cpu, limit, request, pids| Limits {
        cpu_millicores: Some(cpu),
        cpu_request: None,
        memory_limit: Some(limit),
        memory_request: Some(request),
        pids: Some(pids),
    };
    let keeps_requests = owner.version() == Version::V2 || keeps_soft_limits(&owner);
    let first = limits(500, 64 * MIB, 32 * MIB, 100);
    let group = owner.root.create("resized", &first).unwrap();
    let run = TestRun::start(&group, "sleep", None);
    let pid = run.pid();
    for wanted in [
        first,
        limits(1500, 256 * MIB, 64 * MIB, 300),
        limits(100, 32 * MIB, 16 * MIB, 20),
    ] {
        group.resize(&wanted).unwrap();
        assert_eq!(
            group.read_back(),
            Limits {
                memory_request: wanted.memory_request.filter(|_| keeps_requests),
                ..wanted
            }
        );
        // Also verify the kernel's files directly.
        let Limits {
            cpu_millicores: Some(cpu),
            cpu_request: None,
            memory_limit: Some(limit),
            memory_request: Some(request),
            pids: Some(pids),
        } = wanted
        else {
            unreachable!()
        };
        let quota = cpu * 100;
        match owner.version() {
            Version::V1 => {
                assert_eq!(
                    read_cgroup_file(&group, "cpu.cfs_quota_us", ""),
                    quota.to_string()
                );
                assert_eq!(read_cgroup_file(&group, "cpu.cfs_period_us", ""), "100000");
                assert_eq!(
                    read_cgroup_file(&group, "cpu.shares", ""),
                    (cpu * 1024 / 1000).to_string()
                );
            }
            Version::V2 => {
                assert_eq!(
                    read_cgroup_file(&group, "", "cpu.max"),
                    format!("{quota} 100000")
                );
                assert_eq!(
                    read_cgroup_file(&group, "", "cpu.weight"),
                    (cpu / 10).to_string()
                );
                assert_eq!(read_cgroup_file(&group, "", "memory.oom.group"), "1");
            }
        }
        assert_eq!(
            read_cgroup_file(&group, "memory.limit_in_bytes", "memory.max"),
            limit.to_string()
        );
        if keeps_requests {
            assert_eq!(
                read_cgroup_file(&group, "memory.soft_limit_in_bytes", "memory.low"),
                request.to_string()
            );
        }
        assert_eq!(
            read_cgroup_file(&group, "pids.max", "pids.max"),
            pids.to_string()
        );
    }
    assert_eq!(run.pid(), pid);
    assert!(!gone(pid), "a resize must not kill the process");
    assert!(group.pids().contains(&pid));
}

#[test]
fn host_reservation_excludes_cores_and_memory() {
    let owner = TestCgroupRoot::new();
    let reserved = HostReserve {
        cpu: Millicores(1000),
        memory: Bytes(512 * MIB),
        disk: Bytes(0),
    };
    let enter = owner
        .root
        .reserve_for_host(&reserved, Bytes(900 * MIB))
        .unwrap();
    let file = if owner.version() == Version::V1 {
        "memory.limit_in_bytes"
    } else {
        "memory.max"
    };
    let limit = owner
        .dirs()
        .into_iter()
        .find_map(|dir| fs::read_to_string(dir.join(file)).ok())
        .unwrap();
    assert_eq!(limit.trim(), (388 * MIB).to_string());
    let allowed = |run: &TestRun| {
        let status = fs::read_to_string(format!("/proc/{}/status", run.pid())).unwrap();
        status
            .lines()
            .find_map(|line| line.strip_prefix("Cpus_allowed_list:\t"))
            .unwrap()
            .to_owned()
    };
    let group = owner.root.create("guest", &Limits::default()).unwrap();
    let run = TestRun::start_in_shared(&group, "sleep", None, enter);
    assert!(
        std::thread::available_parallelism().unwrap().get() > 1,
        "this test needs at least two cores"
    );
    assert!(!allowed(&run).starts_with('0'), "{}", allowed(&run));
    // Removing the reservation makes the cores available again.
    let enter = owner
        .root
        .reserve_for_host(&HostReserve::default(), Bytes(900 * MIB))
        .unwrap();
    drop(run);
    group.kill_all();
    let run = TestRun::start_in_shared(&group, "sleep", None, enter);
    assert!(allowed(&run).starts_with('0'), "{}", allowed(&run));
    drop(run);
    group.kill_all();
    group.delete().unwrap();
}

#[test]
fn limit_below_current_usage_is_rejected_and_old_limit_stays() {
    let owner = TestCgroupRoot::new();
    let before = Limits {
        memory_limit: Some(128 * MIB),
        ..Limits::default()
    };
    let group = owner.root.create("in-use", &before).unwrap();
    let run = TestRun::start(&group, "hog 67108864", None);
    run.wait_for_output("holding 64 MiB");
    let error = group
        .resize(&Limits {
            memory_limit: Some(16 * MIB),
            ..Limits::default()
        })
        .unwrap_err();
    println!("{error}");
    let file = if owner.version() == Version::V1 {
        "memory.limit_in_bytes"
    } else {
        "memory.max"
    };
    assert!(
        error.to_string().contains(file) && error.to_string().contains("16777216"),
        "{error}"
    );
    assert!(error.to_string().ends_with("bytes are in use"), "{error}");
    assert_eq!(group.read_back().memory_limit, Some(128 * MIB));
    if owner.version() == Version::V2 {
        assert_eq!(
            read_cgroup_file(&group, "", "memory.high"),
            (126 * MIB).to_string(),
            "memory.high must stay slightly below the old limit"
        );
    }
    assert!(
        !gone(run.pid()),
        "a rejected resize must not kill the process"
    );
    assert_eq!(group.usage().unwrap().oom_kills, 0);
    // A resize is atomic: the memory limit is valid but the pids limit is not, so neither changes.
    let limits = Limits {
        memory_limit: Some(256 * MIB),
        pids: Some(5_000_000),
        ..Limits::default()
    };
    group.resize(&limits).unwrap_err();
    assert_eq!(group.read_back().memory_limit, Some(128 * MIB));
}

#[test]
fn limit_rejected_by_kernel_is_named_in_error_and_leaves_no_cgroup() {
    let owner = TestCgroupRoot::new();
    let limits = Limits {
        cpu_millicores: Some(500),
        memory_limit: Some(64 * MIB),
        cpu_request: None,
        memory_request: None,
        pids: Some(5_000_000),
    };
    let error = owner.root.create("refused", &limits).unwrap_err();
    let text = error.to_string();
    println!("{text}");
    for part in ["pids.max", "5000000", " max"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(error.limit_name(), "the pids limit");
    assert_eq!(owner.groups(), BTreeSet::new());
    // A limit that overflows a signed number must not become "unlimited".
    let error = owner
        .root
        .create(
            "huge",
            &Limits {
                memory_limit: Some(u64::MAX),
                ..Limits::default()
            },
        )
        .unwrap_err();
    println!("{error}");
    assert_eq!(owner.groups(), BTreeSet::new());
}

/// Returns a directory on a real disk. In the guest, that disk has project quotas.
fn on_disk() -> tempfile::TempDir {
    match std::env::var_os("OPTIMUS_QUOTA_DISK") {
        Some(dir) => tempfile::tempdir_in(dir).unwrap(),
        None => tempfile::tempdir().unwrap(),
    }
}

#[test]
fn disk_io_is_throttled_to_its_limit() {
    let owner = TestCgroupRoot::new();
    let dir = on_disk();
    let disk = Disk::from_path(dir.path()).unwrap();
    let group = owner.root.create("slow", &Limits::default()).unwrap();
    assert!(group.io_limits(&disk).is_unlimited());
    let io = Io {
        read: Some(Bytes(50 * MIB)),
        write: Some(Bytes(2 * MIB)),
        read_ops: Some(5000),
        write_ops: None,
    };
    group.limit_io(&disk, &io).unwrap();
    assert_eq!(group.io_limits(&disk), io);
    let run = TestRun::start(
        &group,
        &format!("write 4194304 {}", dir.path().join("file").display()),
        None,
    );
    run.wait_for_output("wrote");
    let output = run.output();
    let took: u64 = output
        .split("wrote in ")
        .nth(1)
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    println!("4 MiB at 2 MiB a second took {took} ms");
    assert!(took >= 1000, "{output}");
    assert!(
        group.files().io.is_some(),
        "the cgroup must have I/O statistics"
    );
    group.limit_io(&disk, &Io::default()).unwrap();
    assert!(group.io_limits(&disk).is_unlimited());
}

#[test]
fn limits_can_be_lifted_and_restored() {
    let owner = TestCgroupRoot::new();
    let dir = on_disk();
    let disk = Disk::from_path(dir.path()).unwrap();
    let limits = Limits {
        cpu_millicores: Some(500),
        ..Limits::default()
    };
    let group = owner.root.create("limited", &limits).unwrap();
    let io = Io {
        read: Some(Bytes::mib(5)),
        ..Io::default()
    };
    group.limit_io(&disk, &io).unwrap();
    let lifts = group.limit_lift_switches(Some(&disk));
    lifts
        .iter()
        .for_each(|lift| fs::write(&lift.file, &lift.frozen).unwrap());
    assert_eq!(
        (group.read_back().cpu_millicores, group.io_limits(&disk)),
        (None, Io::default())
    );
    lifts
        .iter()
        .for_each(|lift| fs::write(&lift.file, &lift.thawed).unwrap());
    assert_eq!(
        (group.read_back().cpu_millicores, group.io_limits(&disk)),
        (Some(500), io)
    );
    assert_eq!(
        owner
            .root
            .create("free", &Limits::default())
            .unwrap()
            .limit_lift_switches(Some(&disk)),
        []
    );
}

#[test]
fn a_volume_with_project_quotas_cannot_outgrow_its_size() {
    let dir = on_disk();
    let has_quotas = std::env::var_os("OPTIMUS_QUOTA_DISK").is_some();
    let mut spec = spec(&["true"]);
    spec.placement.volumes = vec!["data".parse().unwrap()];
    spec.placement
        .sizes
        .insert("data".parse().unwrap(), Bytes(4 * MIB));
    let allocs = dir.path().join("allocs");
    let data = dir.path().join("volumes/p/dev/data");
    fs::create_dir_all(data.join("deep")).unwrap();
    fs::write(data.join("deep/before"), vec![1; 2 * MIB as usize]).unwrap();
    let (all, full) = volumes::measure(&allocs, &desired(1, &spec), &spec);
    assert_eq!((all[0].enforced, full), (has_quotas, None));
    assert!(
        (2 * MIB..3 * MIB).contains(&all[0].used.0),
        "existing files must count towards the usage: {all:?}"
    );
    // Write as an unprivileged user, like a workload: root with all capabilities can exceed quotas.
    let mut file = fs::File::create(data.join("deep/more")).unwrap();
    let more = std::thread::spawn(move || {
        // SAFETY: this changes only the user of this thread, which exits afterwards.
        assert_eq!(
            unsafe { libc::syscall(libc::SYS_setresuid, -1, 1000, -1) },
            0
        );
        file.write_all(&vec![1; 3 * MIB as usize])
    });
    let more = more.join().unwrap();
    assert_eq!(more.is_err(), has_quotas, "{more:?}");
    assert!(
        volumes::measure(&allocs, &desired(1, &spec), &spec)
            .1
            .is_some(),
        "a nearly full volume must be reported"
    );
    // Raise the size without a restart.
    spec.placement
        .sizes
        .insert("data".parse().unwrap(), Bytes(16 * MIB));
    assert_eq!(volumes::measure(&allocs, &desired(1, &spec), &spec).1, None);
    fs::write(data.join("deep/more"), vec![1; 3 * MIB as usize]).unwrap();
}

#[test]
fn memory_hog_is_killed_and_reported_as_oom() {
    let owner = TestCgroupRoot::new();
    let limit = 64 * MIB;
    let group = owner
        .root
        .create(
            "hog",
            &Limits {
                memory_limit: Some(limit),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "hog 1073741824", Some(limit));
    let exit = run.exit();
    let RunOutcome::Exited {
        code: None,
        signal: Some(libc::SIGKILL),
        oom_kills: 1,
        peak: Some(peak),
        limit: Some(reported),
        ..
    } = exit.end
    else {
        panic!("{exit:?}")
    };
    println!("killed at a peak of {peak} of {reported}");
    assert_eq!(reported, limit);
    assert!((limit * 9 / 10..=limit).contains(&peak), "{peak}");
    let usage = group.usage().unwrap();
    assert_eq!((usage.oom_kills, usage.memory_peak), (1, peak));
    // An external kill in the same cgroup is not reported as an OOM kill.
    let run = TestRun::start(&group, "sleep", Some(limit));
    run.pid();
    run.send_request(Request::Kill);
    let exit = run.exit();
    assert!(
        matches!(
            exit.end,
            RunOutcome::Exited {
                signal: Some(libc::SIGKILL),
                oom_kills: 0,
                ..
            }
        ),
        "{exit:?}"
    );
}

#[test]
fn child_oom_kill_is_counted_on_v1_and_v2() {
    let owner = TestCgroupRoot::new();
    let limit = 64 * MIB;
    let group = owner
        .root
        .create(
            "child",
            &Limits {
                memory_limit: Some(limit),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "child-hog 1073741824", Some(limit));
    let exit = run.exit();
    match (owner.version(), &exit.end) {
        // v1 kills only the child, so the main process decides the exit status.
        (
            Version::V1,
            RunOutcome::Exited {
                code: Some(0),
                signal: None,
                oom_kills: 1,
                ..
            },
        ) => {
            assert!(
                run.output().contains("child ended by signal 9"),
                "{}",
                run.output()
            );
        }
        // v2 is configured to kill the whole cgroup, and counts each process.
        (
            Version::V2,
            RunOutcome::Exited {
                code: None,
                signal: Some(libc::SIGKILL),
                oom_kills: 2,
                ..
            },
        ) => {}
        _ => panic!("{exit:?}"),
    }
}

#[test]
fn five_hundred_oom_kills_are_all_reported() {
    const AT_ONCE: u64 = 4;
    // An emulated machine only has time for a few.
    let kills_per_thread = if std::env::var_os("OPTIMUS_EXPECT_CGROUP").is_some() {
        5
    } else {
        500 / AT_ONCE
    };
    let kill = || {
        let owner = TestCgroupRoot::new();
        let limit = 16 * MIB;
        let group = owner
            .root
            .create(
                "short",
                &Limits {
                    memory_limit: Some(limit),
                    ..Limits::default()
                },
            )
            .unwrap();
        for n in 0..kills_per_thread {
            // Include the case where only a child is killed and the main process succeeds.
            let what = if n % 2 == 0 {
                "hog 1073741824"
            } else {
                "child-hog 1073741824"
            };
            let exit = TestRun::start(&group, what, Some(limit)).exit();
            assert!(
                matches!(exit.end, RunOutcome::Exited { oom_kills: 1.., .. }),
                "{what}, {n}: {exit:?}"
            );
        }
    };
    std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(kill))));
}

#[test]
fn cpu_limit_of_half_a_core_is_enforced() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "burner",
            &Limits {
                cpu_millicores: Some(500),
                ..Limits::default()
            },
        )
        .unwrap();
    // Measure the quota, not the weight: give the cgroup top priority over other load on this machine.
    for dir in owner.dirs().into_iter().flat_map(|d| [d.join("burner"), d]) {
        cgroup::maximize_cpu_weight(&dir);
    }
    let run = TestRun::start(&group, "burn 2", None);
    run.pid();
    wait_for("the workload is using CPU", || {
        (group.usage().unwrap().cpu_usec > 200_000).then_some(())
    });
    let before = group.usage().unwrap();
    let started = Instant::now();
    // This sleep is the measurement period.
    std::thread::sleep(Duration::from_secs(10));
    let after = group.usage().unwrap();
    let elapsed = started.elapsed();
    let cores = (after.cpu_usec - before.cpu_usec) as f64 / elapsed.as_micros() as f64;
    let periods = after.throttled - before.throttled;
    println!(
        "cpu 0.5: {cores:.4} cores over {elapsed:?}, throttled in {periods} periods for {} ms",
        (after.throttled_usec - before.throttled_usec) / 1000
    );
    assert!((0.45..=0.55).contains(&cores), "{cores}");
    assert!(
        periods >= 80,
        "two busy threads must be throttled in nearly all of 100 periods: {periods}"
    );
    assert!(after.throttled_usec > before.throttled_usec);
}

#[test]
fn a_fork_bomb_is_contained_and_killed() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "bomb",
            &Limits {
                cpu_millicores: Some(1000),
                pids: Some(64),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "bomb", None);
    run.wait_for_output("fork refused");
    wait_for("the cgroup has reached its pids limit", || {
        (group.usage().unwrap().pids == 64).then_some(())
    });
    // The kernel's own count is briefly one higher while it rejects a fork.
    for _ in 0..50 {
        assert!(group.pids().len() <= 64);
    }
    let started = Instant::now();
    run.send_request(Request::Kill);
    let exit = run.exit();
    println!(
        "64 processes that fork were gone after {:?}",
        started.elapsed()
    );
    assert!(
        matches!(
            exit.end,
            RunOutcome::Exited {
                signal: Some(libc::SIGKILL),
                oom_kills: 0,
                ..
            }
        ),
        "{exit:?}"
    );
    assert_eq!(group.pids(), Vec::<u32>::new());
    group.delete().unwrap();
}

#[test]
fn killing_a_cgroup_reaches_processes_in_other_sessions() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "escape",
            &Limits {
                pids: Some(100),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "escape 10", None);
    run.wait_for_output("escaped");
    let pids = wait_for("all processes have started", || {
        Some(group.pids()).filter(|p| p.len() == 11)
    });
    let started = Instant::now();
    assert!(group.kill_all());
    println!("11 processes gone after {:?}", started.elapsed());
    assert_eq!(group.pids(), Vec::<u32>::new());
    wait_until_dead(&pids);
    group.delete().unwrap();
    assert_eq!(owner.groups(), BTreeSet::new());
    run.exit();
}

#[test]
fn killing_a_cgroup_reaches_fork_bombs_fork_chains_and_leaderless_processes() {
    for (program_spec, expected_output) in [
        ("bomb", "fork refused"),
        ("comet 1000000", "flying"),
        ("headless", "headless"),
    ] {
        let owner = TestCgroupRoot::new();
        let group = owner
            .root
            .create(
                "stubborn",
                &Limits {
                    pids: Some(50),
                    ..Limits::default()
                },
            )
            .unwrap();
        let run = TestRun::start(&group, program_spec, None);
        run.wait_for_output(expected_output);
        assert!(group.kill_all(), "{program_spec}: {:?}", group.pids());
        // Dead processes are counted until their parent reaps them.
        wait_for("the last process has been reaped", || {
            (group.usage().unwrap().pids == 0).then_some(())
        });
        group.delete().unwrap();
        run.exit();
    }
}

#[test]
fn main_process_exit_kills_its_whole_cgroup() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "orphans",
            &Limits {
                pids: Some(100),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "escape 5", None);
    run.wait_for_output("escaped");
    let pids = wait_for("all processes have started", || {
        Some(group.pids()).filter(|p| p.len() == 6)
    });
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(run.pid() as i32).unwrap(),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    let exit = run.exit();
    assert!(
        matches!(
            exit.end,
            RunOutcome::Exited {
                signal: Some(libc::SIGTERM),
                ..
            }
        ),
        "{exit:?}"
    );
    assert_eq!(
        group.pids(),
        Vec::<u32>::new(),
        "all processes must be gone when the exit is reported"
    );
    wait_until_dead(&pids);
    group.delete().unwrap();
}

#[test]
fn nested_cgroups_are_killed_and_removed_with_their_parent() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "outer",
            &Limits {
                pids: Some(100),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "sleep", None);
    let pid = run.pid();
    // A root workload can create a child cgroup and move itself there.
    for procs in group.procs_files() {
        let inner = procs.parent().unwrap().join("inner/most");
        fs::create_dir_all(&inner).unwrap();
        fs::write(inner.join("cgroup.procs"), pid.to_string()).unwrap();
    }
    assert!(group.pids().contains(&pid));
    run.send_request(Request::Kill);
    run.exit();
    assert!(gone(pid));
    assert!(group.kill_all());
    group.delete().unwrap();
    assert_eq!(owner.groups(), BTreeSet::new());
}

#[test]
fn sweep_removes_only_unlisted_cgroups() {
    let owner = TestCgroupRoot::new();
    let create = |name: &str| {
        owner
            .root
            .create(
                name,
                &Limits {
                    pids: Some(10),
                    ..Limits::default()
                },
            )
            .unwrap()
    };
    let groups: Vec<ControlGroup> = ["kept", "leaked", "empty"].map(create).into();
    let runs: Vec<TestRun> = groups[..2]
        .iter()
        .map(|group| TestRun::start(group, "sleep", None))
        .collect();
    let pids: Vec<u32> = runs.iter().map(TestRun::pid).collect();
    let keep = BTreeSet::from(["kept".to_owned()]);
    assert_eq!(owner.root.sweep(&keep), ["empty", "leaked"]);
    assert_eq!(owner.groups(), keep);
    wait_until_dead(&pids[1..]);
    assert!(!gone(pids[0]));
    assert!(owner.root.open_group("kept").is_some() && owner.root.open_group("leaked").is_none());
    assert_eq!(owner.root.sweep(&keep), Vec::<String>::new());
}

#[test]
fn frozen_cgroup_stops_and_resumes() {
    let owner = TestCgroupRoot::new();
    let group = owner
        .root
        .create(
            "frozen",
            &Limits {
                cpu_millicores: Some(500),
                ..Limits::default()
            },
        )
        .unwrap();
    let run = TestRun::start(&group, "burn 1", None);
    run.pid();
    let used = |group: &ControlGroup| group.usage().unwrap().cpu_usec;
    wait_for("the workload is using CPU", || {
        (used(&group) > 20_000).then_some(())
    });
    group.freeze(true);
    wait_for("it is frozen", || {
        let state = read_cgroup_file(&group, "freezer.state", "cgroup.events");
        (state == "FROZEN" || state.contains("frozen 1")).then_some(())
    });
    // Poll, because v2 reports a cgroup as frozen before its last time slice is accounted.
    let before = wait_for("CPU usage has stopped growing", || {
        let before = used(&group);
        // A measurement: unfrozen, it would use 100 ms of CPU in this time.
        std::thread::sleep(Duration::from_millis(200));
        (used(&group) == before).then_some(before)
    });
    group.freeze(false);
    wait_for("the workload is using CPU again", || {
        (used(&group) > before + 20_000).then_some(())
    });
    // A frozen cgroup can still be killed.
    group.freeze(true);
    assert!(group.kill_all());
    group.delete().unwrap();
    run.exit();
}

#[test]
fn start_in_missing_cgroup_fails() {
    let owner = TestCgroupRoot::new();
    let group = owner.root.create("deleted", &Limits::default()).unwrap();
    let first = group.procs_files()[0].clone();
    let dir = Path::new(&first).parent().unwrap().to_owned();
    group.delete().unwrap();
    assert!(!dir.exists());
    let run = TestRun::start(&group, "sleep", None);
    let exit = run.exit();
    let RunOutcome::NotStarted {
        step: optimus_runner::Step::Cgroup,
        errno: libc::ENOENT,
        detail,
    } = exit.end
    else {
        panic!("{exit:?}")
    };
    assert_eq!(Path::new(&detail), first);
}

#[test]
fn cpu_request_sets_the_weight_and_survives_a_failed_resize() {
    let owner = TestCgroupRoot::new();
    let limits = Limits {
        cpu_millicores: Some(512_000),
        cpu_request: Some(100),
        ..Limits::default()
    };
    let group = owner.root.create("range", &limits).unwrap();
    group
        .resize(&Limits {
            cpu_request: Some(700),
            pids: Some(5_000_000),
            ..limits
        })
        .unwrap_err();
    let weight = if owner.version() == Version::V1 {
        "102"
    } else {
        "10"
    };
    assert_eq!(read_cgroup_file(&group, "cpu.shares", "cpu.weight"), weight);
    assert_eq!(group.effective_limits().cpu_millicores, Some(512_000));

    let unlimited = Limits {
        cpu_millicores: None,
        ..limits
    };
    let group = owner.root.create("background", &unlimited).unwrap();
    assert_eq!(read_cgroup_file(&group, "cpu.shares", "cpu.weight"), weight);
}
