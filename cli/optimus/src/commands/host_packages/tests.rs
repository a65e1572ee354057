#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::{ColorChoice, Terminal};
use tempfile::TempDir;

use super::*;

const DEBIAN_12: &str = "ID=debian\nVERSION_ID=\"12\"";
const DEBIAN_13: &str = "ID=debian\nVERSION_ID=\"13\"";
const UBUNTU: &str = "VERSION_ID=\"24.04\"\nID=ubuntu\nID_LIKE=debian";
const FEDORA: &str = "ID=fedora\nVERSION_ID=43";
const ROCKY: &str = "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"";
const SUSE: &str = "ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"";
const START: &str = "systemctl enable --now docker";
/// Debian's essential packages and their dependencies, on which a package must not depend.
const ESSENTIAL: [&str; 4] = ["findutils", "mawk", "tar", "util-linux"];

/// A root directory with an `os-release` and some other files.
struct Root(TempDir);

impl Root {
    fn new(os_release: &str, files: &[&str]) -> Self {
        let root = Root(tempfile::tempdir().unwrap());
        root.write("etc/os-release", os_release);
        files.iter().for_each(|file| root.write(file, "Y\n"));
        root
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.0.path().join(file.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn system(&self) -> System {
        System::at(self.0.path())
    }

    fn remedy(&self, extra: Extra) -> Option<String> {
        self.system().missing(extra).map(|missing| missing.remedy())
    }

    /// Installs both extras with stand-ins, which are the only programs in `PATH`. Each records its call, and then
    /// runs `script`. Returns the result and the calls.
    fn install(&self, script: &str) -> (Result<(), Failure>, Vec<String>) {
        let dir = self.0.path().join("stand-ins").display().to_string();
        let text = format!("#!/bin/sh\ncd {dir}\necho \"${{0##*/}} $*\" >>calls\n{script}");
        for program in ["apt-get", "dnf", "zypper", "systemctl"] {
            self.write(&format!("stand-ins/{program}"), &text);
        }
        let [docker, compiler] = [Extra::Docker, Extra::Compiler]
            .map(|extra| self.system().missing(extra).unwrap().installation.unwrap());
        let terminal = Terminal::detect(ColorChoice::Never, false);
        let installation = docker.and(compiler);
        let result = installation.run_with(&dir, Duration::ZERO, &terminal);
        let calls = fs::read_to_string(format!("{dir}/calls")).unwrap();
        (result, calls.lines().map(str::to_owned).collect())
    }
}

#[test]
fn docker_has_the_packages_of_each_distribution() {
    let apt = "apt-get update && apt-get install docker.io";
    for (os_release, command) in [
        (DEBIAN_12, apt),
        (UBUNTU, apt),
        (DEBIAN_13, &format!("{apt} docker-cli")),
        ("ID=debian", &format!("{apt} docker-cli")),
        (FEDORA, "dnf install moby-engine docker-cli"),
        ("ID=\"amzn\"\nID_LIKE=\"fedora\"", "dnf install docker"),
        (SUSE, "zypper install docker"),
    ] {
        let remedy = Root::new(os_release, &[]).remedy(Extra::Docker);
        assert_eq!(remedy, Some(format!("run `{command} && {START}`")));
    }
    for os_release in [ROCKY, "ID=\"ol\"\nID_LIKE=\"fedora\"", "ID=arch", ""] {
        let missing = Root::new(os_release, &[]).system().missing(Extra::Docker);
        assert_eq!(missing.unwrap().installation, None, "{os_release}");
    }
}

#[test]
fn only_the_missing_parts_of_docker_are_installed() {
    let remedy = |files: &[&str]| Root::new(DEBIAN_13, files).remedy(Extra::Docker);
    let [daemon, cli, socket] = ["/usr/sbin/dockerd", "/usr/bin/docker", "/run/docker.sock"];
    assert_eq!(remedy(&[daemon, cli, socket]), None);
    assert_eq!(remedy(&["/run/podman/podman.sock"]), None);
    assert_eq!(remedy(&[daemon, cli]), Some(format!("run `{START}`")));
    assert_eq!(
        remedy(&[daemon, socket]).unwrap(),
        "run `apt-get update && apt-get install docker-cli`"
    );
    assert!(remedy(&[APPARMOR_ENABLED]).unwrap().contains(" apparmor "));
    let with_parser = remedy(&[APPARMOR_ENABLED, "/sbin/apparmor_parser"]);
    assert!(!with_parser.unwrap().contains("apparmor"));
}

#[test]
fn compiler_is_missing_until_all_its_programs_exist() {
    let root = Root::new(ROCKY, &["/usr/bin/cc", "/usr/bin/python3"]);
    let remedy = root.remedy(Extra::Compiler);
    assert_eq!(remedy.unwrap(), "run `dnf install gcc-c++ make`");
    root.write("/usr/bin/c++", "");
    root.write("/usr/local/bin/make", "");
    assert_eq!(root.remedy(Extra::Compiler), None);
}

#[test]
fn missing_dependencies_get_one_command() {
    let mut files = vec![
        "/etc/ssl/ca-bundle.pem".to_owned(),
        "/etc/protocols".to_owned(),
    ];
    files.extend(["gcc_s.so.1", "stdc++.so.6", "z.so.1"].map(|name| format!("/lib64/lib{name}")));
    files.extend(["awk", "flock", "tar", "xargs", "nft"].map(|name| format!("/usr/bin/{name}")));
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    for (os_release, remedy) in [
        (
            UBUNTU,
            "run `apt-get update && apt-get install libatomic1 tzdata`",
        ),
        (FEDORA, "run `dnf install libatomic tzdata`"),
        (SUSE, "run `zypper install libatomic1 timezone`"),
        ("ID=arch", "install libatomic.so.1, time zones"),
    ] {
        let root = Root::new(os_release, &files);
        assert_eq!(
            root.system().missing_dependencies().unwrap().remedy(),
            remedy
        );
        root.write("/usr/lib/aarch64-linux-gnu/libatomic.so.1", "");
        root.write("/usr/share/zoneinfo/Etc/UTC", "");
        assert_eq!(root.system().missing_dependencies(), None);
    }
}

#[test]
fn apt_waits_for_both_locks_and_asks_nothing() {
    let script = r#"[ "$DEBIAN_FRONTEND" = noninteractive ] || exit 1
        [ -e unlocked ] || { : >unlocked; exit 100; }"#;
    let (result, calls) = Root::new(DEBIAN_13, &[]).install(script);
    result.unwrap();
    let [first, second, install, start] = calls.as_slice() else {
        panic!("{calls:?}");
    };
    assert_eq!(
        [first, second, start],
        ["apt-get update", "apt-get update", START]
    );
    assert!(install.starts_with("apt-get install --yes "));
    assert!(install.contains("DPkg::Lock::Timeout=600") && install.contains("--no-remove"));
    assert!(install.ends_with(" docker.io docker-cli build-essential python3"));
}

#[test]
fn broken_repository_does_not_prevent_the_installation() {
    let (result, calls) = Root::new(UBUNTU, &[]).install(r#"[ "$1" != update ]"#);
    result.unwrap();
    assert_eq!((calls.len(), calls[7].as_str()), (8, START));
}

#[test]
fn failed_installation_does_not_start_docker() {
    let compiler = "gcc gcc-c++ make python3";
    for (os_release, command) in [
        (FEDORA, "dnf install --assumeyes moby-engine docker-cli"),
        (SUSE, "zypper --non-interactive install docker"),
    ] {
        let (result, calls) = Root::new(os_release, &[]).install("exit 4");
        assert!(result.unwrap_err().summary.ends_with("exit status: 4"));
        assert_eq!(calls, [format!("{command} {compiler}")]);
    }
}

fn packaging_file(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging");
    fs::read_to_string(dir.join(name)).unwrap()
}

/// Returns the table's names for apt without the essential packages, together with `others`.
fn debian_packages(others: &[&'static str]) -> BTreeSet<&'static str> {
    let names = REQUIRED.iter().map(|row| row.name(Manager::Apt));
    let names = names.filter(|name| !ESSENTIAL.contains(name));
    names.chain(others.iter().copied()).collect()
}

#[test]
fn deb_depends_on_the_table() {
    let control = packaging_file("deb/control");
    let mut lines = control.lines();
    let depends = lines.find_map(|line| line.strip_prefix("Depends: "));
    let entries = depends.unwrap().split(", ");
    let names: BTreeSet<_> = entries
        .filter_map(|entry| entry.split(' ').next())
        .collect();
    assert_eq!(names, debian_packages(&["libc6", "systemd"]));
}

#[test]
fn rpm_requires_the_table() {
    let spec = packaging_file("rpm/optimus.spec");
    let lines = spec.lines().filter(|line| !line.contains(">="));
    let required = lines.filter_map(|line| line.strip_prefix("Requires: "));
    let expected = REQUIRED.iter().map(|row| {
        match [Manager::Dnf, Manager::Zypper].map(|manager| row.name(manager)) {
            [dnf, zypper] if dnf == zypper => dnf.to_owned(),
            [dnf, zypper] => format!("({dnf} or {zypper})"),
        }
    });
    assert_eq!(Vec::from_iter(required), Vec::from_iter(expected));
}

#[test]
fn image_installs_the_table() {
    let dockerfile = packaging_file("docker/Dockerfile");
    let (_, rest) = dockerfile.split_once("--no-install-recommends").unwrap();
    let words = rest.split_whitespace().take_while(|word| *word != "&&");
    let names: BTreeSet<_> = words.filter(|word| *word != "\\").collect();
    assert_eq!(names, debian_packages(&["git", "openssh-client", "tini"]));
}

#[test]
fn automatic_updates_are_enabled_once_and_keep_other_settings() {
    let apt = "/etc/apt/apt.conf.d/20auto-upgrades";
    let dnf = "/etc/dnf/automatic.conf";
    let apt_off = "APT::Periodic::Unattended-Upgrade \"0\";\n";
    let dnf_off =
        "[commands]\nupgrade_type = default\napply_updates = no\n[email]\nemail_to = ana\n";
    let dnf_on =
        "[commands]\nupgrade_type = security\napply_updates = yes\n[email]\nemail_to = ana\n";
    for (os_release, program, package, [file, before, after]) in [
        (
            UBUNTU,
            "unattended-upgrade",
            "unattended-upgrades",
            [apt, apt_off, apt_off],
        ),
        (ROCKY, "dnf", "dnf-automatic", [dnf, dnf_off, dnf_on]),
        (
            FEDORA,
            "dnf5",
            "dnf5-plugin-automatic",
            [dnf, dnf_off, dnf_on],
        ),
    ] {
        let root = Root::new(os_release, &[&format!("/usr/bin/{program}")]);
        root.write(file, before);
        let missing = root.system().missing(Extra::Updates).unwrap();
        assert!(
            missing
                .remedy()
                .contains(&format!(" install {package} && systemctl enable --now "))
        );
        let updates = missing.installation.unwrap().auto_updates.unwrap();
        for timer in &updates.start_command()[3..] {
            root.write(
                &format!("/etc/systemd/system/timers.target.wants/{timer}"),
                "",
            );
        }
        assert!(root.remedy(Extra::Updates).is_some(), "{package}");
        updates.configure().unwrap();
        assert_eq!(root.remedy(Extra::Updates), None);
        assert_eq!(fs::read_to_string(root.system().path(file)).unwrap(), after);
    }
    let missing = Root::new(SUSE, &[]).system().missing(Extra::Updates);
    assert_eq!(missing.unwrap().installation, None);
}

#[test]
fn cloud_agents_get_both_extras() {
    // cloud-init needs Python, so its images have it.
    let system = Root::new(UBUNTU, &["/usr/bin/python3"]);
    let main = packaging_file("terraform/cloud-init/main.tf");
    for extra in [Extra::Docker, Extra::Compiler] {
        let remedy = system.remedy(extra).unwrap();
        let (_, rest) = remedy.split_once(" install ").unwrap();
        for name in rest.split([' ', '`']).take_while(|word| word.len() > 2) {
            assert!(main.contains(&format!("\"{name}\"")), "{name}");
        }
    }
}
