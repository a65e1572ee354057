//! Starts the workload process: forks, then sets cgroups, limits, user and working directory in the child, and calls
//! exec.
//!
//! Between fork and exec the child makes only plain system calls on data prepared beforehand. A failed step reports its
//! number, errno and index through a pipe that a successful exec closes.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::sandbox::Sandbox;
use crate::sys;
use crate::{StartFile, Step, User};

/// Delay between two readiness checks of a sidecar.
const WAIT_USEC: libc::c_uint = 100_000;
/// Attempts to execute a program that is open for writing (`ETXTBSY`), with `BUSY_USEC` between them. Its writer may
/// have forked a child, which holds the descriptor until its own exec. The total is half a second, because the runner
/// blocks meanwhile.
const BUSY_TRIES: u32 = 100;
const BUSY_USEC: libc::c_uint = 5_000;

/// The reason a program could not be started.
#[derive(Debug)]
pub struct StartError {
    pub step: Step,
    pub errno: i32,
    pub detail: String,
}

impl StartError {
    pub fn prepare(error: io::Error) -> Self {
        StartError {
            step: Step::Prepare,
            errno: error.raw_os_error().unwrap_or(0),
            detail: error.to_string(),
        }
    }
}

/// Everything that the child needs, allocated before the fork.
pub struct SpawnPlan {
    main: Command,
    /// Commands to run first, each with the message to print if it fails.
    before: Vec<(Command, CString)>,
    /// Number of leading `before` commands that are retried until they succeed.
    waits: usize,
    envp: Vec<*const libc::c_char>,
    cwd: CString,
    cgroups: Vec<CString>,
    user: Option<User>,
    nofile: Option<u64>,
    umask: u32,
    oom_score_adj: String,
    allow_new_privs: bool,
    binds: Vec<(CString, CString)>,
    /// Path of a mount namespace to join instead of creating one.
    mount_namespace: Option<CString>,
    sandbox: Sandbox,
    /// The runner's PID, which lets the child check that the runner is still alive.
    runner: libc::pid_t,
    // Owns the strings that the pointers above refer to.
    _strings: Vec<CString>,
}

struct Command {
    /// Candidate paths, in `PATH` order.
    programs: Vec<CString>,
    argv: Vec<*const libc::c_char>,
}

fn c_string(bytes: &[u8]) -> Result<CString, StartError> {
    CString::new(bytes).map_err(|_| StartError {
        step: Step::Prepare,
        errno: libc::EINVAL,
        detail: "a string contains a NUL byte".into(),
    })
}

impl SpawnPlan {
    pub fn new(start: &StartFile) -> Result<Self, StartError> {
        let mut strings = Vec::new();
        let mut pointers = |texts: &mut dyn Iterator<Item = Vec<u8>>| -> Result<Vec<*const libc::c_char>, StartError> {
            let mut list = Vec::new();
            for text in texts {
                let text = c_string(&text)?;
                list.push(text.as_ptr()); // moving a CString does not move its heap bytes
                strings.push(text);
            }
            list.push(std::ptr::null());
            Ok(list)
        };
        let mut command = |argv: &[String]| -> Result<Command, StartError> {
            Ok(Command {
                programs: programs(start, argv)?,
                argv: pointers(&mut argv.iter().map(|a| a.clone().into_bytes()))?,
            })
        };
        let main = command(&start.argv)?;
        let failure_message = |argv: &[String]| {
            c_string(format!("optimus: `before` command `{}` failed\n", argv.join(" ")).as_bytes())
        };
        let before = start
            .before
            .iter()
            .map(|argv| Ok((command(argv)?, failure_message(argv)?)))
            .collect::<Result<_, StartError>>()?;
        let envp = pointers(
            &mut start
                .env
                .iter()
                .map(|(k, v)| format!("{k}={v}").into_bytes()),
        )?;
        Ok(SpawnPlan {
            main,
            before,
            waits: start.waits,
            envp,
            cwd: c_string(start.cwd.as_bytes())?,
            cgroups: start
                .cgroup_procs
                .iter()
                .chain(&start.cgroup_enter)
                .map(|p| c_string(p.as_os_str().as_bytes()))
                .collect::<Result<_, _>>()?,
            user: start.user.clone(),
            nofile: start.nofile,
            umask: start.umask,
            oom_score_adj: start.oom_score_adj.to_string(),
            allow_new_privs: start.allow_new_privs,
            binds: start
                .binds
                .iter()
                .map(|(from, to)| {
                    Ok((
                        c_string(from.as_os_str().as_bytes())?,
                        c_string(to.as_os_str().as_bytes())?,
                    ))
                })
                .collect::<Result<_, _>>()?,
            mount_namespace: None,
            sandbox: Sandbox::new(start),
            runner: std::process::id() as libc::pid_t,
            _strings: strings,
        })
    }
}

/// Returns the candidate paths for a command. A name without a slash is looked up in the workload's `PATH`, and any
/// other is relative to its working directory.
fn programs(start: &StartFile, argv: &[String]) -> Result<Vec<CString>, StartError> {
    let name = argv.first().map_or("", String::as_str);
    // An empty name must not be found. Joined to a directory, it would name the directory.
    if name.is_empty() || name.contains('/') {
        return Ok(vec![c_string(name.as_bytes())?]);
    }
    let path = start
        .env
        .iter()
        .find(|(k, _)| k == "PATH")
        .map_or("/usr/bin:/bin", |(_, v)| v.as_str());
    path.split(':')
        .map(|dir| {
            c_string(
                Path::new(if dir.is_empty() { "." } else { dir })
                    .join(name)
                    .as_os_str()
                    .as_bytes(),
            )
        })
        .collect()
}

/// A program's stdin, stdout and stderr.
pub struct Stdio<'a> {
    /// `None` inherits the runner's stdin, which is `/dev/null`.
    pub input: Option<&'a OwnedFd>,
    pub output: &'a OwnedFd,
    pub errors: &'a OwnedFd,
    /// Whether stdin is a terminal, which becomes the session's controlling terminal.
    pub terminal: bool,
}

/// Starts a program with its own mount namespace, set up like the main program's.
pub fn spawn_sidecar(start: &StartFile, stdio: &Stdio<'_>) -> Result<u32, StartError> {
    fork(start, &SpawnPlan::new(start)?, stdio)
}

/// Starts a program in the mount namespace of the process `main`, which was started from `start`.
pub fn spawn_exec(start: &StartFile, main: u32, stdio: &Stdio<'_>) -> Result<u32, StartError> {
    let mut prepared = SpawnPlan::new(start)?;
    prepared.before.clear();
    if !prepared.binds.is_empty() {
        prepared.binds.clear();
        prepared.mount_namespace = Some(c_string(format!("/proc/{main}/ns/mnt").as_bytes())?);
    }
    fork(start, &prepared, stdio)
}

/// Forks, and returns the PID once the child has executed the program.
pub fn fork(start: &StartFile, prepared: &SpawnPlan, stdio: &Stdio<'_>) -> Result<u32, StartError> {
    let (error_reader, error_writer) = sys::pipe().map_err(StartError::prepare)?;
    // SAFETY: the child makes only plain system calls, on memory prepared above, and ends in exec or _exit. This
    // process has one thread, so no other thread can hold a lock at the fork.
    let pid = unsafe { libc::fork() };
    if pid < 0 {
        return Err(StartError::prepare(io::Error::last_os_error()));
    }
    if pid == 0 {
        // SAFETY: we are the forked child.
        unsafe { setup_and_exec(prepared, stdio, error_writer.as_raw_fd()) }
    }
    drop(error_writer);
    let Some((step, errno, index)) = read_failure(&error_reader) else {
        return Ok(pid as u32);
    };
    // SAFETY: waits for our own child, which is exiting.
    unsafe { libc::waitpid(pid, std::ptr::null_mut(), 0) };
    let detail = match step {
        Step::Cgroup => start
            .cgroup_procs
            .iter()
            .chain(&start.cgroup_enter)
            .nth(usize::from(index))
            .map_or_else(String::new, |p| p.display().to_string()),
        Step::Directory => start.cwd.clone(),
        Step::Exec => start.argv[0].clone(),
        Step::User => start
            .user
            .as_ref()
            .map_or_else(String::new, |u| format!("uid {} gid {}", u.uid, u.gid)),
        Step::Limits if index == 1 => format!("open files {}", start.nofile.unwrap_or(0)),
        Step::Limits => "core files".to_owned(),
        Step::Mount => start
            .binds
            .get(usize::from(index))
            .map_or_else(String::new, |(_, to)| to.display().to_string()),
        Step::Sandbox => crate::sandbox::mechanism_name(index).to_owned(),
        Step::Prepare => String::new(),
    };
    Err(StartError {
        step,
        errno,
        detail,
    })
}

/// Reads the child's failure report. Returns `None` if a successful exec closed the pipe.
fn read_failure(error_reader: &OwnedFd) -> Option<(Step, i32, u8)> {
    let mut message = [0u8; 6];
    loop {
        match sys::read(error_reader.as_raw_fd(), &mut message) {
            Ok(6) => {
                return Some((
                    Step::from_number(message[0]).unwrap_or(Step::Prepare),
                    i32::from_le_bytes([message[1], message[2], message[3], message[4]]),
                    message[5],
                ));
            }
            Ok(0) => return None,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Ok(_) | Err(_) => return Some((Step::Prepare, libc::EIO, 0)),
        }
    }
}

/// Sets up the forked child and executes the program. Never returns.
unsafe fn setup_and_exec(p: &SpawnPlan, stdio: &Stdio<'_>, error_writer: i32) -> ! {
    // SAFETY: async-signal-safe calls on prepared, NUL-terminated memory; see `start`.
    unsafe {
        let fail = |step: Step, index: u8| -> ! {
            let errno = *libc::__errno_location();
            let e = errno.to_le_bytes();
            let message = [step as u8, e[0], e[1], e[2], e[3], index];
            libc::write(error_writer, message.as_ptr().cast(), message.len());
            libc::_exit(127)
        };
        libc::setsid();
        for (n, path) in p.cgroups.iter().enumerate() {
            let fd = libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            if fd < 0 || libc::write(fd, c"0".as_ptr().cast(), 1) != 1 {
                fail(Step::Cgroup, n as u8);
            }
            libc::close(fd);
        }
        // The runner is protected from the OOM killer, but the workload must not be.
        let fd = libc::open(
            c"/proc/self/oom_score_adj".as_ptr(),
            libc::O_WRONLY | libc::O_CLOEXEC,
        );
        if fd >= 0 {
            libc::write(fd, p.oom_score_adj.as_ptr().cast(), p.oom_score_adj.len());
            libc::close(fd);
        }
        let no_core = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        if libc::setrlimit(libc::RLIMIT_CORE, &no_core) != 0 {
            fail(Step::Limits, 0);
        }
        if let Some(n) = p.nofile {
            let mut limit = libc::rlimit {
                rlim_cur: 0,
                rlim_max: 0,
            };
            libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit);
            limit.rlim_cur = n;
            if libc::setrlimit(libc::RLIMIT_NOFILE, &limit) != 0 {
                fail(Step::Limits, 1);
            }
        }
        if !p.binds.is_empty() {
            // Use a private mount namespace: the host does not see its mounts, and they disappear with its last
            // process. Host mounts still propagate into it.
            let none = std::ptr::null();
            let root = c"/".as_ptr();
            if libc::unshare(libc::CLONE_NEWNS) != 0
                || libc::mount(
                    none,
                    root,
                    none,
                    libc::MS_REC | libc::MS_SLAVE,
                    std::ptr::null(),
                ) != 0
            {
                fail(Step::Mount, u8::MAX);
            }
            // Include the mounts inside a volume, as backups do. Each keeps its flags, such as read-only.
            for (n, (from, to)) in p.binds.iter().enumerate() {
                if libc::mount(
                    from.as_ptr(),
                    to.as_ptr(),
                    std::ptr::null(),
                    libc::MS_BIND | libc::MS_REC,
                    std::ptr::null(),
                ) != 0
                    // A file that has disappeared need not be hidden.
                    && !(from.as_c_str() == c"/dev/null" && *libc::__errno_location() == libc::ENOENT)
                {
                    fail(Step::Mount, n as u8);
                }
            }
        }
        if let Some(path) = &p.mount_namespace {
            let fd = libc::open(path.as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC);
            if fd < 0 || libc::setns(fd, libc::CLONE_NEWNS) != 0 {
                fail(Step::Mount, u8::MAX);
            }
            libc::close(fd);
        }
        let ruleset = match p.sandbox.prepare() {
            Ok(ruleset) => ruleset,
            Err(mechanism) => fail(Step::Sandbox, mechanism),
        };
        libc::umask(p.umask);
        if let Some(input) = stdio.input
            && stdio.terminal
        {
            let terminal = input.as_raw_fd();
            if libc::ioctl(terminal, libc::TIOCSCTTY, 0) != 0 {
                fail(Step::Prepare, 0);
            }
            if let Some(user) = &p.user {
                // Give the terminal to the user, as login does, because programs reopen it by name.
                libc::fchown(terminal, user.uid, u32::MAX);
            }
        }
        if let Some(user) = &p.user
            && (libc::setgroups(user.groups.len(), user.groups.as_ptr()) != 0
                || libc::setresgid(user.gid, user.gid, user.gid) != 0
                || libc::setresuid(user.uid, user.uid, user.uid) != 0)
        {
            fail(Step::User, 0);
        }
        if !p.allow_new_privs && libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 {
            fail(Step::User, 1);
        }
        // Set this after changing user, which clears it. A process must not outlive its runner unsupervised.
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0);
        if libc::getppid() != p.runner {
            libc::_exit(127); // the runner died before the line above
        }
        if libc::chdir(p.cwd.as_ptr()) != 0 {
            fail(Step::Directory, 0);
        }
        let input = stdio.input.map_or(0, AsRawFd::as_raw_fd);
        if libc::dup2(input, 0) < 0
            || libc::dup2(stdio.output.as_raw_fd(), 1) < 0
            || libc::dup2(stdio.errors.as_raw_fd(), 2) < 0
        {
            fail(Step::Prepare, 0);
        }
        // Use the raw system call: libc rejects two signals that it reserves, although they are inherited as ignored
        // like any other. All zeros means the default action, no flags and an empty mask.
        let default = [0u64; 8];
        for signal in 1..=64 {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                std::ptr::null_mut::<u64>(),
                8usize,
            );
        }
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &none, std::ptr::null_mut());

        // Enforce the sandbox last, so that it does not restrict the steps above.
        if let Err(mechanism) = p.sandbox.enforce(ruleset) {
            fail(Step::Sandbox, mechanism);
        }

        if !p.before.is_empty() {
            libc::close(error_writer); // the run has started; later failures go to its output
            for (n, (command, failure_message)) in p.before.iter().enumerate() {
                let mut pid;
                let mut status = 0;
                loop {
                    pid = libc::fork();
                    if pid == 0 {
                        execute(command, &p.envp);
                        libc::_exit(127);
                    }
                    while libc::waitpid(pid, &mut status, 0) < 0
                        && *libc::__errno_location() == libc::EINTR
                    {}
                    if pid < 0 || status == 0 || n >= p.waits {
                        break;
                    }
                    libc::usleep(WAIT_USEC);
                }
                if pid < 0 || status != 0 {
                    libc::write(
                        2,
                        failure_message.as_ptr().cast(),
                        failure_message.as_bytes().len(),
                    );
                    let killed = libc::WIFSIGNALED(status);
                    libc::_exit(if killed {
                        128 + libc::WTERMSIG(status)
                    } else {
                        libc::WEXITSTATUS(status).max(1)
                    });
                }
            }
        }
        execute(&p.main, &p.envp);
        fail(Step::Exec, 0)
    }
}

/// Executes the program. Returns only on failure, with the cause in `errno`.
unsafe fn execute(command: &Command, envp: &[*const libc::c_char]) {
    // SAFETY: as in `setup_and_exec`. The lists are null-terminated.
    unsafe {
        let mut last_errno = libc::ENOENT;
        for program in &command.programs {
            for retry in 0..BUSY_TRIES {
                if retry > 0 {
                    libc::usleep(BUSY_USEC);
                }
                libc::execve(program.as_ptr(), command.argv.as_ptr(), envp.as_ptr());
                if *libc::__errno_location() != libc::ETXTBSY {
                    break;
                }
            }
            match *libc::__errno_location() {
                libc::ENOENT | libc::ENOTDIR => {}
                // A later directory in `PATH` may have an executable one.
                libc::EACCES => last_errno = libc::EACCES,
                other => {
                    last_errno = other;
                    break;
                }
            }
        }
        *libc::__errno_location() = last_errno;
    }
}
