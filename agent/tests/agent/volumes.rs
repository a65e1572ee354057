//! Tests of volumes as processes see them: mount path, ownership, and persistence across allocations. Needs root.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, lchown, symlink};
use std::path::Path;

use optimus_agent::storage::volumes;
use optimus_common::protocol::{Phase, VolumeDeleteRequest};
use optimus_common::reason::Reason;
use optimus_common::spec::{VolumeMount, WorkloadSpec};
use optimus_common::time::Span;
use optimus_test_support::desired;
use optimus_test_support::wait_for;

use crate::support::{Node, shell};

/// A workload that sees volume `data` at `target`.
fn with_volume(line: &str, target: &Path) -> WorkloadSpec {
    let mut spec = shell(line);
    spec.placement.volumes = vec!["data".parse().unwrap()];
    spec.placement.mounts = vec![VolumeMount {
        volume: "data".parse().unwrap(),
        path: target.display().to_string(),
    }];
    spec
}

#[test]
fn volume_data_persists_across_allocations() {
    let mut node = Node::new();
    let target = node.dir.path().join("seen/here");
    let line = format!(
        "echo at $OPTIMUS_VOLUME_DATA; echo $$ >> {t}/runs; wc -l < {t}/runs; exec sleep 600",
        t = target.display()
    );
    for run in 1..=2u128 {
        // A new allocation of a new release.
        let alloc = optimus_common::protocol::DesiredAlloc {
            release: run as u64,
            ..desired(run, &with_volume(&line, &target))
        };
        node.add_desired([alloc.clone()]);
        node.until(alloc.id, "running", |s| s.phase == Phase::Running);
        let output = wait_for("the workload has logged both lines", || {
            Some(node.logs(alloc.id, None)).filter(|lines| lines.len() >= 2)
        });
        assert_eq!(
            output,
            [format!("at {}", target.display()), run.to_string()]
        );
        node.stop(alloc.id);
        node.until(alloc.id, "stopped", |s| s.phase.is_terminal());
        node.drop_all();
    }
    // The files are in the node's volume. For other processes, the mount point is an empty directory.
    let volume_dir = node.config.data_dir.join("volumes/p/dev/data");
    assert_eq!(
        fs::read_to_string(volume_dir.join("runs"))
            .unwrap()
            .lines()
            .count(),
        2
    );
    assert_eq!(fs::read_dir(&target).unwrap().count(), 0);
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(target.to_str().unwrap()),
        "the mount must not be visible on the host"
    );
}

#[test]
fn process_sees_a_read_only_mount_inside_its_volume() {
    // SAFETY: only this thread's mounts and working directory are unshared. The node's threads inherit them.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNS) }, 0);
    let mut node = Node::new();
    let inner = node.config.data_dir.join("volumes/p/dev/data/disk");
    fs::create_dir_all(&inner).unwrap();
    let on_host = |script: &str| {
        let status = std::process::Command::new("sh")
            .args(["-ec", script])
            .env("DIR", &inner)
            .status();
        assert!(status.unwrap().success(), "{script}");
    };
    on_host("mount --make-rprivate /; mount -t tmpfs none $DIR; touch $DIR/old");
    on_host("mount -o remount,bind,ro $DIR");
    let line = "cd $OPTIMUS_VOLUME_DATA/disk; touch new 2>/dev/null; echo *; exec sleep 600";
    let alloc = desired(1, &with_volume(line, &node.dir.path().join("seen")));
    node.add_desired([alloc.clone()]);
    node.until(alloc.id, "running", |s| s.phase == Phase::Running);
    let output = wait_for("the workload has listed its files", || {
        Some(node.logs(alloc.id, None)).filter(|lines| !lines.is_empty())
    });
    on_host("umount -l $DIR");
    assert_eq!(output, ["old"]);
}

/// Servers restored from a backup do not know about a running allocation, and place another one.
#[test]
fn forgotten_allocation_holds_its_volume_until_it_exits() {
    let mut node = Node::new();
    let target = node.dir.path().join("seen");
    // Each run checks whether the one that last wrote its pid is still alive.
    let overlap_check =
        "kill -0 $(cat last 2>/dev/null) 2>/dev/null && echo overlap; echo $$ > last; echo begun";
    let line = format!(
        "trap '' TERM; cd {}; {overlap_check}; while :; do sleep 0.05; done",
        target.display()
    );
    let mut spec = with_volume(&line, &target);
    spec.stop.grace = Span::secs(1);
    spec.restart.delay = Span::millis(100);
    let next = desired(2, &spec);
    spec.stop.grace = Span::secs(120); // long enough for the next allocation to hit the lock
    let unknown = desired(1, &spec);
    node.add_desired([unknown.clone()]);
    let pid = node
        .until(unknown.id, "running", |s| s.phase == Phase::Running)
        .pid
        .unwrap();
    wait_for("the first allocation holds the volume", || {
        node.logs(unknown.id, None)
            .iter()
            .any(|line| line == "begun")
            .then_some(())
    });
    node.drop_all();
    node.add_desired([next.clone()]);
    let told = node.until(next.id, "told", |s| {
        s.reason
            .as_ref()
            .is_some_and(|r| matches!(r.root_cause(), Reason::StartFailed { .. }))
    });
    assert!(
        told.reason
            .as_ref()
            .unwrap()
            .root_cause()
            .to_string()
            .contains("data.lock"),
        "{told:?}"
    );
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(pid as i32).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();
    let lines = wait_for("the next allocation holds the volume", || {
        Some(node.logs(next.id, None)).filter(|lines| lines.iter().any(|line| line == "begun"))
    });
    assert!(!lines.iter().any(|line| line == "overlap"), "{lines:?}");
}

#[test]
fn volume_is_erased_on_request_only_when_unused() {
    let mut node = Node::new();
    let target = node.dir.path().join("seen");
    let alloc = desired(
        1,
        &with_volume(
            &format!(
                "echo x > {}/file; echo done; exec sleep 600",
                target.display()
            ),
            &target,
        ),
    );
    node.add_desired([alloc.clone()]);
    wait_for("the workload has written its file", || {
        node.logs(alloc.id, None)
            .iter()
            .any(|line| line == "done")
            .then_some(())
    });
    let volume_dir = node.config.data_dir.join("volumes/p/dev/data");
    let erase = |node: &Node| {
        let project = alloc.key.project.clone();
        let environment = alloc.key.environment.clone();
        let handlers = node.handlers();
        let volume = VolumeDeleteRequest {
            project,
            environment,
            name: "data".parse().unwrap(),
        };
        node.block_on(async { handlers.volumes.erase_volume(volume).await })
    };
    assert!(erase(&node).unwrap_err().contains("data.lock") && volume_dir.join("file").exists());
    node.stop(alloc.id);
    node.until(alloc.id, "stopped", |s| s.phase.is_terminal());
    wait_for("the volume lock is released", || erase(&node).ok());
    assert!(!volume_dir.exists());
    assert_eq!(
        erase(&node),
        Ok(()),
        "erasing a missing volume must succeed"
    );
}

#[test]
fn a_volume_belongs_to_the_user_of_its_workload() {
    let mut node = Node::with(|config| config.workload_user = Some("nobody".into()));
    // The workload's user must be able to traverse these directories.
    for dir in [
        node.dir.path().to_owned(),
        node.config.data_dir.clone(),
        node.config.data_dir.join("allocs"),
    ] {
        fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o711)).unwrap();
    }
    let target = node.dir.path().join("seen");
    let alloc = desired(
        1,
        &with_volume(
            &format!(
                "cd {t} && id -un > who && echo done; exec sleep 600",
                t = target.display()
            ),
            &target,
        ),
    );
    node.add_desired([alloc.clone()]);
    wait_for("the workload has written its file", || {
        node.logs(alloc.id, None)
            .iter()
            .any(|line| line == "done")
            .then_some(())
    });
    let volume_dir = node.config.data_dir.join("volumes/p/dev/data");
    assert_eq!(
        fs::read_to_string(volume_dir.join("who")).unwrap(),
        "nobody\n"
    );
    let dir = fs::metadata(&volume_dir).unwrap();
    let file = fs::metadata(volume_dir.join("who")).unwrap();
    assert_eq!((dir.uid(), dir.mode() & 0o777), (file.uid(), 0o700));
    assert_ne!(dir.uid(), 0);
}

#[test]
fn only_the_users_of_an_environment_enter_its_directory() {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;

    const STRANGER: u32 = 54_321;
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    let mut node = Node::with(|config| config.workload_user = Some("nobody".into()));
    let data_dir = node.config.data_dir.clone();
    for dir in [node.dir.path(), &data_dir, &data_dir.join("allocs")] {
        set_mode(dir, 0o711);
    }
    let mut spec = shell("echo started; exec sleep 600");
    spec.placement.volumes = vec!["data".parse().unwrap()];
    let alloc = desired(1, &spec);
    node.add_desired([alloc.clone()]);
    wait_for("the workload has started", || {
        node.logs(alloc.id, None).first().cloned()
    });

    // A container's volume has the mode of its image.
    let [used, unused] = ["dev", "old"].map(|name| data_dir.join("volumes/p").join(name));
    for dir in [&used, &unused] {
        volumes::prepare(&dir.join("pages"), None).unwrap();
        set_mode(&dir.join("pages"), 0o755);
    }
    let own = fs::metadata(used.join("data")).unwrap().uid();
    let enters = |uid: u32, dir: &Path| {
        let mut command = std::process::Command::new("ls");
        command
            .arg(dir.join("pages"))
            .uid(uid)
            .gid(uid)
            .current_dir("/");
        command.output().unwrap().status.success()
    };
    let access = || {
        [
            enters(own, &used),
            enters(STRANGER, &used),
            enters(own, &unused),
        ]
    };
    assert_eq!(access(), [true, false, false]);

    // An agent closes the directories that it finds open, but not to the processes that run.
    node.crash();
    rustix::fs::removexattr(&used, "system.posix_acl_access").unwrap();
    for dir in [&used, &unused] {
        set_mode(dir, 0o711);
    }
    assert_eq!(access(), [true; 3]);
    node.start();
    assert_eq!(access(), [true, false, false]);

    volumes::access::allow(&used, &[(STRANGER, STRANGER)]).unwrap();
    assert_eq!(access(), [true, true, false]);
}

#[test]
fn ownership_change_covers_only_the_previous_owners_files_in_the_volume() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("p/dev/data");
    let outside = root.path().join("outside");
    let owner = |path: &Path| {
        fs::symlink_metadata(path)
            .map(|meta| (meta.uid(), meta.gid()))
            .unwrap()
    };
    volumes::prepare(&dir, Some((1001, 1001))).unwrap();
    fs::create_dir(dir.join("below")).unwrap();
    for file in [&outside, &dir.join("below/own"), &dir.join("of-root")] {
        fs::write(file, "").unwrap();
    }
    symlink(&outside, dir.join("link")).unwrap();
    for path in ["below", "below/own", "link"] {
        lchown(dir.join(path), Some(1001), Some(1001)).unwrap();
    }
    chown(&outside, Some(1001), Some(1001)).unwrap();
    volumes::prepare(&dir, Some((1002, 1003))).unwrap();
    for path in [&dir, &dir.join("below"), &dir.join("below/own")] {
        assert_eq!(owner(path), (1002, 1003), "{}", path.display());
    }
    assert_eq!(
        (owner(&dir.join("of-root")), owner(&outside)),
        ((0, 0), (1001, 1001))
    );
}

#[test]
fn invalid_mount_path_fails_the_start() {
    let mut node = Node::new();
    let target = node.dir.path().join("file");
    fs::write(&target, "").unwrap();
    let alloc = desired(1, &with_volume("exec sleep 600", &target));
    node.add_desired([alloc.clone()]);
    let status = node.until(alloc.id, "refused", |s| {
        s.reason
            .as_ref()
            .is_some_and(|r| matches!(r.root_cause(), Reason::StartFailed { .. }))
    });
    let why = status.reason.unwrap().to_string();
    assert!(
        why.contains("not a directory") && why.contains(target.to_str().unwrap()),
        "{why}"
    );
}
