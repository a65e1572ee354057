//! The test workloads. An environment variable turns the test binary itself into a memory hog, CPU burner, fork bomb
//! and so on. The tests thus need only this binary and the runner, even in an otherwise empty guest.

use std::time::Duration;

/// Selects the program: a name, optionally followed by a number and a path.
pub const VARIABLE: &str = "OPTIMUS_TEST_PROGRAM";

/// Runs before `main` and its threads, so that forks are single-threaded and the test harness prints nothing.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

extern "C" fn before_main() {
    let Ok(text) = std::env::var(VARIABLE) else {
        return;
    };
    let (what, rest) = text.split_once(' ').unwrap_or((&text, "0"));
    let (number, path) = rest.split_once(' ').unwrap_or((rest, ""));
    let number: usize = number.parse().unwrap();
    match what {
        "hog" => hog(number),
        "child-hog" => child_hog(number),
        "burn" => burn(number),
        "bomb" => bomb(),
        "escape" => escape(number),
        "comet" => comet(number),
        "headless" => headless(),
        "sleep" => sleep(),
        "write" => write(number, path),
        other => panic!("no program `{other}`"),
    }
    std::process::exit(0);
}

fn sleep() -> ! {
    loop {
        std::thread::sleep(Duration::from_secs(1000));
    }
}

/// Allocates and touches `bytes`, prints a message, and sleeps.
fn hog(bytes: usize) -> ! {
    let mut held = Vec::new();
    for _ in 0..bytes >> 20 {
        held.push(vec![1u8; 1 << 20]);
    }
    println!("holding {} MiB", held.len());
    sleep()
}

/// Writes `bytes` with direct I/O, prints the time taken, and sleeps.
fn write(bytes: usize, path: &str) -> ! {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    const CHUNK_SIZE: usize = 256 << 10;
    /// Direct I/O needs a page-aligned buffer.
    #[repr(align(4096))]
    struct Page([u8; CHUNK_SIZE]);
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
        .unwrap();
    let page = Box::new(Page([7; CHUNK_SIZE]));
    let started = std::time::Instant::now();
    for _ in 0..bytes / CHUNK_SIZE {
        file.write_all(&page.0).unwrap();
    }
    println!("wrote in {} ms", started.elapsed().as_millis());
    sleep()
}

/// Runs a hog as a child, prints how it ended, and exits successfully.
fn child_hog(bytes: usize) {
    // SAFETY: one thread.
    match unsafe { libc::fork() } {
        0 => hog(bytes),
        pid => {
            let mut status = 0;
            // SAFETY: `pid` is our child, and `status` is a valid pointer.
            unsafe { libc::waitpid(pid, &mut status, 0) };
            println!("child ended by signal {}", libc::WTERMSIG(status));
        }
    }
}

/// Spins on `threads` threads.
fn burn(threads: usize) -> ! {
    for _ in 1..threads {
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }
    loop {
        std::hint::spin_loop();
    }
}

/// A fork bomb. A process whose fork fails prints a message once and retries.
fn bomb() -> ! {
    let mut reported = false;
    loop {
        // SAFETY: one thread.
        if unsafe { libc::fork() } < 0 {
            if !reported {
                reported = true;
                println!("fork refused");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Creates orphaned grandchildren in their own sessions.
fn escape(children: usize) -> ! {
    for _ in 0..children {
        // SAFETY: one thread, each time.
        unsafe {
            if libc::fork() == 0 {
                libc::setsid();
                if libc::fork() == 0 {
                    libc::setsid();
                    sleep();
                }
                libc::_exit(0);
            }
        }
    }
    println!("escaped");
    sleep()
}

/// Keeps changing pid by forking and exiting, up to `times` times.
fn comet(times: usize) -> ! {
    println!("flying");
    // SAFETY: one thread.
    if unsafe { libc::fork() } != 0 {
        sleep();
    }
    for _ in 0..times {
        // SAFETY: one thread.
        if unsafe { libc::fork() } != 0 {
            // SAFETY: ends this process.
            unsafe { libc::_exit(0) };
        }
    }
    sleep()
}

/// A process whose main thread has exited. It shows as a zombie but keeps running.
fn headless() -> ! {
    std::thread::spawn(|| {
        println!("headless");
        sleep()
    });
    loop {
        // SAFETY: ends this thread only.
        unsafe { libc::syscall(libc::SYS_exit, 0) };
    }
}
