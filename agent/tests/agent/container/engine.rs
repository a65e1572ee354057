//! A private Docker or Podman engine and registry for one test, with their own directories, socket and bridge, and no
//! host firewall rules. Everything in them is removed on drop.
#![allow(dead_code)] // each binary that includes this file uses only a part of it

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use optimus_test_support::Claim;
use optimus_test_support::wait_for;

/// Imported from the host's static busybox, so that nothing is downloaded.
pub const IMAGE: &str = "optimus-test/busybox:1";
const APPLETS: [&str; 20] = [
    "sh", "sleep", "echo", "cat", "httpd", "yes", "dd", "true", "false", "id", "ls", "test",
    "wget", "usleep", "env", "touch", "nc", "printf", "cmp", "stty",
];
/// Podman configuration. It uses Docker's runtime, because Podman's own rejects hybrid cgroup hosts, and lower ulimits,
/// because the defaults need more privileges than a confined root has.
const PODMAN: &str = r#"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
"#;
/// Timeout for the engine to start. It normally takes a few seconds.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The message with which dockerd gives up on containerd after 15 s, which is too early on a busy machine.
const CONTAINERD_TIMEOUT_MESSAGE: &str = "timeout waiting for containerd to start";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Docker,
    Podman,
}

pub struct Engine {
    kind: Kind,
    pub dir: tempfile::TempDir,
    /// Address of the host on the engine's bridge.
    pub bridge_ip: String,
    bridge: String,
    /// Reserves the bridge's subnet against other tests.
    _net: Option<Claim>,
    child: Option<Child>,
    /// CA certificates that the engine trusts. Without this, the test registry is not trusted.
    pub trust: Option<PathBuf>,
    /// Whether Docker forwards published ports with iptables. Only an engine in a network namespace of its own may.
    pub has_firewall_rules: bool,
    /// Held while Podman runs; see [`lock_podman`].
    _lock: Option<File>,
}

impl Engine {
    /// A running engine with [`IMAGE`].
    pub fn new() -> Self {
        let net = Claim::new("bridges", 200);
        let bridge = format!("optbr{}", net.number);
        let bridge_ip = format!("10.219.{}.1", net.number + 20);
        // A killed test leaves its bridge behind, whose route would take this subnet's traffic.
        let _ = Command::new("ip").args(["link", "del", &bridge]).output();
        run("ip", &["link", "add", &bridge, "type", "bridge"]);
        run(
            "ip",
            &["addr", "add", &format!("{bridge_ip}/24"), "dev", &bridge],
        );
        run("ip", &["link", "set", &bridge, "up"]);
        let dir = tempfile::tempdir().unwrap();
        let mut engine = Engine {
            kind: Kind::Docker,
            dir,
            bridge_ip,
            bridge,
            _net: Some(net),
            child: None,
            trust: None,
            has_firewall_rules: false,
            _lock: None,
        };
        engine.start();
        engine.import(IMAGE);
        engine
    }

    /// Podman as its packages set it up, behind its own socket.
    pub fn podman() -> Self {
        let lock = lock_podman();
        let dir = tempfile::tempdir().unwrap();
        let bridge = String::new();
        let bridge_ip = "127.0.0.1".to_owned();
        let mut engine = Engine {
            kind: Kind::Podman,
            dir,
            bridge_ip,
            bridge,
            _net: None,
            child: None,
            trust: None,
            has_firewall_rules: false,
            _lock: Some(lock),
        };
        engine.start();
        engine.import(IMAGE);
        engine
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("docker.sock")
    }

    /// Starts or restarts the engine and waits until it responds.
    pub fn start(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("dockerd.log"))
            .unwrap();
        let dir = self.dir.path();
        let socket = format!("unix://{}", self.socket().display());
        let mut command = match self.kind {
            Kind::Docker => {
                let mut command = Command::new("dockerd");
                command.arg("--host").arg(socket);
                command
                    .arg("--data-root")
                    .arg(dir.join("data"))
                    .arg("--exec-root")
                    .arg(dir.join("exec"));
                command
                    .arg("--pidfile")
                    .arg(dir.join("pid"))
                    .args(["--bridge", &self.bridge]);
                command.arg(format!("--iptables={}", self.has_firewall_rules));
                command.arg(format!("--ip-forward={}", self.has_firewall_rules));
                command.args(["--ip6tables=false", "--shutdown-timeout", "3"]);
                command
            }
            Kind::Podman => {
                let config = dir.join("containers.conf");
                fs::write(&config, PODMAN).unwrap();
                let mut command = Command::new("podman");
                command
                    .env("CONTAINERS_CONF", config)
                    .arg("--root")
                    .arg(dir.join("data"))
                    .arg("--runroot")
                    .arg(dir.join("exec"));
                // Podman's container monitor leaves files in its working directory.
                command
                    .args(["system", "service", "--time", "0", &socket])
                    .current_dir(dir);
                command
            }
        };
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .process_group(0);
        if let Some(trust) = &self.trust {
            command.env("SSL_CERT_FILE", trust);
        }
        let pid_file = dir.join("pid");
        let mut spawn = || {
            let _ = fs::remove_file(&pid_file);
            command.spawn().expect(
                "failed to start the container engine; run scripts/setup test to install it",
            )
        };
        self.child = Some(spawn());
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.docker_try(&["info"]).status.success() {
            let ended = self.child.as_mut().unwrap().try_wait().unwrap().is_some();
            let log = fs::read_to_string(self.dir.path().join("dockerd.log")).unwrap_or_default();
            assert!(
                (!ended || log.contains(CONTAINERD_TIMEOUT_MESSAGE)) && Instant::now() < deadline,
                "the container engine did not start: {log}"
            );
            if ended {
                self.child = Some(spawn());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Stops the engine with SIGTERM, as an administrator would. Its containers stop too.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let pid = rustix::process::Pid::from_child(&child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let deadline = Instant::now() + Duration::from_secs(30);
            while child.try_wait().unwrap().is_none() {
                if Instant::now() > deadline {
                    let _ = child.kill();
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// Signals the engine's main process, if it runs.
    pub fn signal(&self, signal: rustix::process::Signal) {
        if let Some(child) = &self.child {
            rustix::process::kill_process(rustix::process::Pid::from_child(child), signal).unwrap();
        }
    }

    pub fn docker_try(&self, args: &[&str]) -> Output {
        let mut command = Command::new("docker");
        command
            .arg("--host")
            .arg(format!("unix://{}", self.socket().display()))
            .args(args);
        command
            .env("DOCKER_CONFIG", self.dir.path().join("client"))
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }
    pub fn docker(&self, args: &[&str]) -> String {
        let output = self.docker_try(args);
        assert!(
            output.status.success(),
            "docker {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
    /// Names of all containers.
    pub fn containers(&self) -> Vec<String> {
        self.docker(&["ps", "--all", "--format", "{{.Names}}"])
            .lines()
            .map(str::to_owned)
            .collect()
    }
    pub fn has_image(&self, reference: &str) -> bool {
        self.docker_try(&["image", "inspect", reference])
            .status
            .success()
    }

    /// Imports a busybox image as `reference`.
    pub fn import(&self, reference: &str) {
        self.import_with(reference, "");
    }
    pub fn import_with(&self, reference: &str, mark: &str) {
        let root = tempfile::tempdir().unwrap();
        let bin = root.path().join("bin");
        fs::create_dir(&bin).unwrap();
        fs::create_dir(root.path().join("tmp")).unwrap();
        fs::copy(find("busybox"), bin.join("busybox")).unwrap();
        for applet in APPLETS {
            symlink("busybox", bin.join(applet)).unwrap();
        }
        fs::write(root.path().join("mark"), mark).unwrap();
        let tar = Command::new("tar")
            .arg("-C")
            .arg(root.path())
            .args(["-c", "."])
            .output()
            .unwrap();
        assert!(tar.status.success());
        let mut import = Command::new("docker");
        import
            .arg("--host")
            .arg(format!("unix://{}", self.socket().display()));
        let mut import = import
            .args(["import", "-", reference])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        import.stdin.take().unwrap().write_all(&tar.stdout).unwrap();
        assert!(import.wait().unwrap().success());
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.child.is_none() {
            self.start();
        }
        self.signal(rustix::process::Signal::CONT); // a failed test may have left it stopped
        let remaining = self.containers();
        for name in &remaining {
            self.docker_try(&["rm", "--force", "--volumes", name]);
        }
        self.stop();
        // Unmount what the storage driver leaves mounted.
        for mount in [
            "data/overlay2",
            "data/plugins",
            "exec/netns/default",
            "data",
        ] {
            let _ = Command::new("umount")
                .arg("--lazy")
                .arg(self.dir.path().join(mount))
                .stderr(Stdio::null())
                .status();
        }
        match self.kind {
            Kind::Docker => run("ip", &["link", "del", &self.bridge]),
            Kind::Podman => {
                unmount_below(self.dir.path());
                remove_firewall_rules();
            }
        }
    }
}

/// Waits until no other test on this machine runs Podman. All its instances share one default network and its firewall
/// chains. Docker engines need no lock, because each has its own bridge and adds no firewall rules.
fn lock_podman() -> File {
    let file = File::options()
        .create(true)
        .append(true)
        .open(std::env::temp_dir().join("optimus-test-podman.lock"))
        .unwrap();
    file.lock().unwrap();
    file
}

/// Unmounts everything under `dir`. Podman leaves mounts of containers whose creation was interrupted.
fn unmount_below(dir: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let below = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .filter(|point| Path::new(point).starts_with(dir));
    for point in below.collect::<Vec<_>>().into_iter().rev() {
        let _ = Command::new("umount").arg("--lazy").arg(point).status(); // it may have gone with its parent mount
    }
}

/// Removes the firewall chains that Podman leaves behind, and the rules that jump to them.
fn remove_firewall_rules() {
    for table in ["nat", "filter"] {
        let rules = Command::new("iptables")
            .args(["-t", table, "-S"])
            .output()
            .unwrap();
        let rules = String::from_utf8(rules.stdout).unwrap();
        let podman_rules = |start: &str| {
            rules
                .lines()
                .filter_map(|rule| rule.strip_prefix(start))
                .filter(|rule| rule.contains("NETAVARK"))
                .collect::<Vec<_>>()
        };
        let chains = podman_rules("-N ");
        let jumps = podman_rules("-A ");
        for jump in jumps {
            run("sh", &["-c", &format!("iptables -t {table} -D {jump}")]);
        }
        chains
            .iter()
            .for_each(|chain| run("iptables", &["-t", table, "-X", chain]));
    }
}

/// Debian's Docker registry, with a password file and a certificate from a test CA.
pub struct Registry {
    child: Child,
    dir: tempfile::TempDir,
    pub address: String,
    /// The CA certificate, for the engine to trust.
    pub ca: PathBuf,
}

impl Registry {
    pub const USER: &str = "shop";
    pub const PASSWORD: &str = "correct horse";

    pub fn new(ip: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let (ca, ca_key) = create_ca();
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new([ip.to_owned()])
            .unwrap()
            .signed_by(&key, &ca_key)
            .unwrap();
        fs::write(path("ca.pem"), ca).unwrap();
        fs::write(path("cert.pem"), certificate.pem()).unwrap();
        fs::write(path("key.pem"), key.serialize_pem()).unwrap();
        let passwords = Command::new("htpasswd")
            .args(["-Bbn", Self::USER, Self::PASSWORD])
            .output()
            .unwrap();
        assert!(passwords.status.success());
        fs::write(path("htpasswd"), passwords.stdout).unwrap();
        let port = std::net::TcpListener::bind((ip, 0))
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let address = format!("{ip}:{port}");
        let config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {0}/data}}}}\n\
             http:\n  addr: {address}\n  secret: test\n  tls: {{certificate: {0}/cert.pem, key: {0}/key.pem}}\n\
             auth: {{htpasswd: {{realm: test, path: {0}/htpasswd}}}}\n",
            dir.path().display()
        );
        fs::write(path("config.yml"), config).unwrap();
        let log = File::create(path("log")).unwrap();
        let mut command = Command::new("docker-registry");
        command
            .arg("serve")
            .arg(path("config.yml"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let child = command
            .spawn()
            .expect("docker-registry: scripts/setup test installs it");
        let registry = Registry {
            child,
            ca: path("ca.pem"),
            dir,
            address,
        };
        wait_for("the registry answers", || {
            std::net::TcpStream::connect(&registry.address)
                .ok()
                .map(drop)
        });
        registry
    }

    /// Pushes an image to the registry and removes it from the engine.
    pub fn push(&self, engine: &Engine, name: &str, mark: &str) -> String {
        let reference = format!("{}/{name}", self.address);
        engine.import_with(&reference, mark);
        engine.docker(&[
            "login",
            "--username",
            Self::USER,
            "--password",
            Self::PASSWORD,
            &self.address,
        ]);
        engine.docker(&["push", &reference]);
        engine.docker(&["rmi", &reference]);
        assert!(!engine.has_image(&reference));
        reference
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn create_ca() -> (String, rcgen::Issuer<'static, rcgen::KeyPair>) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "optimus test authority");
    let certificate = params.self_signed(&key).unwrap();
    (certificate.pem(), rcgen::Issuer::new(params, key))
}

fn run(command: &str, args: &[&str]) {
    let output = Command::new(command).args(args).output().unwrap();
    assert!(
        output.status.success(),
        "{command} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

fn find(program: &str) -> PathBuf {
    let path = std::env::var("PATH").unwrap();
    let found = path
        .split(':')
        .map(|dir| Path::new(dir).join(program))
        .find(|p| p.exists());
    found.unwrap_or_else(|| panic!("{program} not found; run scripts/setup test to install it"))
}
