//! A small web server that tests deploy as a workload. `WEB_MODE` selects a failure mode.
//!
//! It exits immediately on a stop signal, so any request still in flight fails.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

fn main() {
    let var = |name: &str| std::env::var(name).unwrap_or_default();
    let mode = var("WEB_MODE");
    let version = var("WEB_VERSION");
    let delay = Duration::from_millis(var("WEB_DELAY_MS").parse().unwrap_or(0));
    println!("{version} starts as {mode}");
    match mode.as_str() {
        "exits" => {
            println!("no configuration found");
            std::process::exit(1);
        }
        "oom" => {
            let mut held = Vec::new();
            loop {
                held.push(vec![1u8; 1 << 20]); // written to, so that the pages are resident
            }
        }
        _ => {}
    }
    // `WEB_HOLD` is the amount of memory to keep resident, in MiB.
    let held = vec![1u8; var("WEB_HOLD").parse::<usize>().unwrap_or(0) << 20];
    std::hint::black_box(&held);
    let port = if mode == "wrong-port" {
        0
    } else {
        var("PORT").parse().expect("PORT is a port")
    };
    let listener = TcpListener::bind(("0.0.0.0", port)).expect("the port is free");
    println!(
        "listens on {}",
        listener
            .local_addr()
            .expect("a bound socket has an address")
    );
    for stream in listener.incoming().flatten() {
        let mode = mode.clone();
        let version = version.clone();
        std::thread::spawn(move || serve(stream, &mode, &version, delay));
    }
}

fn serve(stream: TcpStream, mode: &str, version: &str, delay: Duration) {
    let Ok(writer) = stream.try_clone() else {
        return;
    };
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let Some(first) = lines.next() else { return };
    // The request headers end with an empty line.
    for line in lines {
        if line.is_empty() {
            break;
        }
    }
    let health = first.contains("/healthz");
    if !health {
        std::thread::sleep(delay); // simulates the work of handling a request
    }
    let bad = if health {
        mode == "never-ready"
    } else {
        mode == "errors"
    };
    let status = if bad {
        "503 Service Unavailable"
    } else {
        "200 OK"
    };
    let mut writer = writer;
    let _ = write!(
        writer,
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{version}",
        version.len()
    );
}
