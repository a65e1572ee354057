//! Wrappers for the few system calls that a runner needs.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Detaches from the agent: starts a new session, becomes a subreaper, and closes all descriptors except stdio and the
/// lock.
pub fn detach(lock: RawFd) -> io::Result<()> {
    // SAFETY: plain system calls with constant arguments; the descriptors are ours.
    unsafe {
        libc::setsid(); // fails only if this process already leads a session
        check(libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))?;
        libc::prctl(libc::PR_SET_NAME, c"optimus-runner".as_ptr(), 0, 0, 0);
        for signal in [
            libc::SIGTERM,
            libc::SIGINT,
            libc::SIGHUP,
            libc::SIGQUIT,
            libc::SIGPIPE,
            libc::SIGUSR1,
            libc::SIGUSR2,
        ] {
            libc::signal(signal, libc::SIG_IGN);
        }
        // If SIGCHLD were inherited as ignored, children would be reaped automatically and their status lost.
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        close_others(lock)?;
    }
    // Make the runner the OOM killer's last choice, because it records what happened.
    let _ = fs::write("/proc/self/oom_score_adj", "-900");
    Ok(())
}

/// Redirects stdio to `/dev/null`. Returns the original stdout, on which the agent waits for the start result. Earlier
/// errors still reach stderr.
pub fn detach_stdio() -> io::Result<OwnedFd> {
    // SAFETY: as in `detach`; `starter` and `null` are fresh descriptors.
    unsafe {
        let starter = OwnedFd::from_raw_fd(check(libc::fcntl(1, libc::F_DUPFD_CLOEXEC, 3))?);
        let null = check(libc::open(
            c"/dev/null".as_ptr(),
            libc::O_RDWR | libc::O_CLOEXEC,
        ))?;
        for fd in 0..3 {
            check(libc::dup2(null, fd))?;
        }
        libc::close(null);
        Ok(starter)
    }
}

/// Closes every descriptor above stdio except `keep`.
unsafe fn close_others(keep: RawFd) -> io::Result<()> {
    let close_range = |first: RawFd, last: RawFd| {
        // SAFETY: closes only descriptors that nothing in this process uses.
        first > last || unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) } == 0
    };
    if close_range(3, keep - 1) && close_range(3.max(keep + 1), RawFd::MAX) {
        return Ok(());
    }
    // Linux before 5.9 lacks the call, and a seccomp filter may refuse it. The listing ends before any descriptor is
    // closed, because it uses one itself.
    let mut open: Vec<RawFd> = Vec::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        open.extend(
            entry?
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<RawFd>().ok()),
        );
    }
    for fd in open.into_iter().filter(|fd| *fd > 2 && *fd != keep) {
        // SAFETY: as above.
        unsafe { libc::close(fd) };
    }
    Ok(())
}

/// A signalfd for SIGCHLD.
pub struct ChildSignals(OwnedFd);

impl ChildSignals {
    pub fn block() -> io::Result<Self> {
        // SAFETY: a zeroed signal set is made valid by sigemptyset before use.
        unsafe {
            let mut set: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&mut set);
            libc::sigaddset(&mut set, libc::SIGCHLD);
            check(libc::sigprocmask(
                libc::SIG_BLOCK,
                &set,
                std::ptr::null_mut(),
            ))?;
            let fd = check(libc::signalfd(
                -1,
                &set,
                libc::SFD_CLOEXEC | libc::SFD_NONBLOCK,
            ))?;
            Ok(ChildSignals(OwnedFd::from_raw_fd(fd)))
        }
    }
    pub fn fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
    /// Discards pending signals. The details come from `waitpid`.
    pub fn clear(&self) {
        let mut buffer = [0u8; 128 * 4];
        while read(self.0.as_raw_fd(), &mut buffer).is_ok_and(|n| n > 0) {}
    }
}

/// Reaps all exited children. Returns the wait status of `main` if it is among them, and calls `others` for the rest.
pub fn reap(main: u32, mut others: impl FnMut(u32, i32)) -> Option<i32> {
    let mut found = None;
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call.
        let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
        if pid <= 0 {
            return found;
        }
        if pid as u32 == main {
            found = Some(status);
        } else {
            others(pid as u32, status);
        }
    }
}

pub fn reap_others() {
    reap(0, |_, _| {});
}

/// Returns a process's process group ID.
pub fn process_group(pid: u32) -> Option<u32> {
    // SAFETY: plain getpgid(2).
    u32::try_from(unsafe { libc::getpgid(pid as i32) }).ok()
}

/// Returns a process's session ID.
pub fn session(pid: u32) -> Option<u32> {
    // SAFETY: plain getsid(2).
    u32::try_from(unsafe { libc::getsid(pid as i32) }).ok()
}

/// Reads from a socket, collecting passed descriptors in `files`.
pub fn receive(socket: RawFd, buffer: &mut [u8], files: &mut Vec<OwnedFd>) -> io::Result<usize> {
    /// Space for more descriptors than a client should send. The kernel closes any excess.
    const CONTROL: usize = 64;
    #[repr(C, align(8))]
    struct Control([u8; CONTROL]);
    let mut control = Control([0; CONTROL]);
    let mut iov = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    // SAFETY: `message` points to buffers that outlive the call. The control messages are walked with libc's macros,
    // and this process owns each descriptor in them.
    unsafe {
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_iov = &mut iov;
        message.msg_iovlen = 1;
        message.msg_control = control.0.as_mut_ptr().cast();
        message.msg_controllen = CONTROL as _;
        let n = libc::recvmsg(socket, &mut message, libc::MSG_CMSG_CLOEXEC);
        if n < 0 {
            return Err(io::Error::last_os_error());
        }
        let mut header = libc::CMSG_FIRSTHDR(&message);
        while let Some(found) = header.as_ref() {
            if (found.cmsg_level, found.cmsg_type) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
                let count = (found.cmsg_len - libc::CMSG_LEN(0) as usize) / size_of::<RawFd>();
                let first = libc::CMSG_DATA(header).cast::<RawFd>();
                files.extend(
                    (0..count).map(|n| OwnedFd::from_raw_fd(first.add(n).read_unaligned())),
                );
            }
            header = libc::CMSG_NXTHDR(&message, header);
        }
        Ok(n as usize)
    }
}

/// A timer that fires at a time since boot, including suspend (`CLOCK_BOOTTIME`).
pub struct BootTimer {
    fd: OwnedFd,
    at_ms: u64,
}

impl BootTimer {
    pub fn at(at_ms: u64) -> io::Result<Self> {
        // SAFETY: a fresh descriptor.
        let fd = unsafe {
            OwnedFd::from_raw_fd(check(libc::timerfd_create(
                libc::CLOCK_BOOTTIME,
                libc::TFD_CLOEXEC | libc::TFD_NONBLOCK,
            ))?)
        };
        let mut timer = BootTimer { fd, at_ms: 0 };
        timer.set(at_ms);
        Ok(timer)
    }
    pub fn set(&mut self, at_ms: u64) {
        // Zero would disarm the timer.
        self.at_ms = at_ms.max(1);
        let at = libc::timespec {
            tv_sec: (self.at_ms / 1000) as _,
            tv_nsec: (self.at_ms % 1000 * 1_000_000) as _,
        };
        let once = libc::itimerspec {
            it_interval: libc::timespec {
                tv_sec: 0,
                tv_nsec: 0,
            },
            it_value: at,
        };
        // SAFETY: plain call on our own memory. It fails only for invalid times.
        unsafe {
            libc::timerfd_settime(
                self.fd.as_raw_fd(),
                libc::TFD_TIMER_ABSTIME,
                &once,
                std::ptr::null_mut(),
            )
        };
    }
    pub fn fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
    pub fn is_expired(&self) -> bool {
        // SAFETY: the call fills `now`.
        let now = unsafe {
            let mut now: libc::timespec = std::mem::zeroed();
            libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut now);
            now
        };
        now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000 >= self.at_ms
    }
}

pub fn exit_code(status: i32) -> Option<i32> {
    libc::WIFEXITED(status).then(|| libc::WEXITSTATUS(status))
}

pub fn exit_signal(status: i32) -> Option<i32> {
    libc::WIFSIGNALED(status).then(|| libc::WTERMSIG(status))
}

/// Sends a signal. A process that is already gone is not an error.
pub fn kill(pid: i32, signal: i32) {
    if pid == 0 || pid == -1 {
        return; // never signal our own group or all processes
    }
    // SAFETY: plain kill(2).
    unsafe { libc::kill(pid, signal) };
}

pub fn read(fd: RawFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the buffer is valid for its length.
    let n = unsafe { libc::read(fd, buffer.as_mut_ptr().cast(), buffer.len()) };
    if n < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(n as usize)
    }
}

/// Creates a close-on-exec pipe and returns its read and write ends.
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut fds = [0; 2];
    // SAFETY: pipe2 fills both.
    unsafe {
        check(libc::pipe2(fds.as_mut_ptr(), libc::O_CLOEXEC))?;
        let pair = (OwnedFd::from_raw_fd(fds[0]), OwnedFd::from_raw_fd(fds[1]));
        Ok(pair)
    }
}

pub fn nonblocking(fd: RawFd) -> io::Result<()> {
    // SAFETY: plain fcntl on a descriptor of ours.
    unsafe { check(libc::fcntl(fd, libc::F_SETFL, libc::O_NONBLOCK)).map(drop) }
}

pub fn unix_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// The descriptors for one `poll` call.
pub struct PollSet(Vec<libc::pollfd>);

impl PollSet {
    pub fn new() -> Self {
        PollSet(Vec::with_capacity(8))
    }
    /// Adds a descriptor to poll for input and returns its index. `None` also takes an index, so that indexes are
    /// stable.
    pub fn add(&mut self, fd: Option<RawFd>) -> usize {
        self.0.push(libc::pollfd {
            fd: fd.unwrap_or(-1),
            events: libc::POLLIN,
            revents: 0,
        });
        self.0.len() - 1
    }
    pub fn wait(&mut self, timeout: Option<Duration>) {
        // Round up: waking slightly early would spin until the deadline.
        let ms = timeout.map_or(-1, |t| {
            t.as_millis().saturating_add(1).min(i32::MAX as u128) as i32
        });
        // SAFETY: the slice is valid for its length.
        match check(unsafe { libc::poll(self.0.as_mut_ptr(), self.0.len() as libc::nfds_t, ms) }) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::Interrupted => self.none_ready(),
            // The kernel is temporarily out of memory, which is no reason to abandon the workload.
            Err(_) => {
                self.none_ready();
                pause(Duration::from_millis(10));
            }
        }
    }
    fn none_ready(&mut self) {
        for entry in &mut self.0 {
            entry.revents = 0;
        }
    }
    pub fn ready(&self, index: usize) -> bool {
        self.0.get(index).is_some_and(|p| p.revents != 0)
    }
}
