//! PHP applications on the host's PHP-FPM.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use optimus_tests::harness::{Sandbox, alive, free_tcp_port, http_get, port_of, wait_for};

use super::{cluster, deploy_and_get, write};

const INDEX: &str = r#"<?php
session_start();
file_put_contents(__DIR__ . '/avatar.php', '<?php echo 1;');
error_log('visit of ' . $_SERVER['REQUEST_URI']);
echo implode(' ', [PHP_SAPI, getenv('OPTIMUS_WORKLOAD'), $_SERVER['HTTPS'] ?? 'off', $_SERVER['PATH_INFO'] ?? '-']);
echo ' ', isset($_FILES['file']) ? filesize($_FILES['file']['tmp_name']) : 0;
"#;

#[test]
fn php_site_runs_on_fpm_and_keeps_its_files_private() {
    let sandbox = cluster();
    let files = [
        ("index.php", INDEX),
        ("shop.sqlite", "customers"),
        ("invoices/1.txt", "invoice"),
        ("invoices/.htaccess", "Require all denied"),
    ];
    assert_eq!(
        deploy_and_get(&sandbox, "shop", &files),
        "fpm-fcgi shop off - 0"
    );
    let port = port_of(&sandbox.ready_replicas("shop", 1)[0]);
    for (path, status) in [
        ("/orders/7", 200),
        ("/shop.sqlite", 404),
        ("/invoices/1.txt", 403),
        ("/avatar.php", 403),
    ] {
        assert_eq!(http_get(port, path).unwrap().0, status, "{path}");
    }
    wait_for("PHP's log", || {
        let logs = sandbox.run(&["logs", "shop"]).all();
        logs.contains("visit of /orders/7").then_some(())
    });

    // PHP's default limit is 2 MiB.
    let part = "--b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"a\"\r\n\r\n";
    let body = format!("{part}{}\r\n--b--\r\n", "x".repeat(9_000_000));
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let request = format!(
        "POST /index.php/a/b HTTP/1.0\r\nX-Forwarded-Proto: https\r\nContent-Type: multipart/form-data; boundary=b\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(
        response.ends_with("fpm-fcgi shop on /a/b 9000000"),
        "{response}"
    );
}

#[test]
fn stopping_server_finishes_its_requests_and_leaves_no_worker() {
    let mut sandbox = Sandbox::new();
    let dir = sandbox.path("site");
    let script =
        "<?php touch('started'); while (!file_exists('finish')) usleep(10000); echo getmypid();";
    write(&dir, &[("wait.php", script)]);
    let port = free_tcp_port();
    let server = sandbox.start(
        "serve",
        &[
            "serve",
            dir.to_str().unwrap(),
            "--php",
            "--port",
            &port.to_string(),
        ],
    );
    wait_for("the server", || http_get(port, "/").ok());
    let request = std::thread::spawn(move || http_get(port, "/wait.php").unwrap());
    wait_for("the script", || dir.join("started").exists().then_some(()));
    sandbox.process(server).signal(libc::SIGTERM);
    wait_for("the port to close", || {
        TcpStream::connect(("127.0.0.1", port)).err()
    });
    write(&dir, &[("finish", "")]);
    let (status, worker) = request.join().unwrap();
    assert_eq!(status, 200);
    assert_eq!(sandbox.process(server).wait(), Some(0));
    assert!(!alive(worker.parse().unwrap()));
}

#[test]
fn site_with_an_unsupported_restriction_or_a_missing_extension_does_not_start() {
    let sandbox = Sandbox::new();
    let dir = sandbox.path("site");
    let serve = |options: &[&str]| {
        let command = ["serve", dir.to_str().unwrap(), "--php", "--port", "0"];
        sandbox
            .run(&[&command[..], options].concat())
            .expect(1)
            .all()
    };
    write(&dir, &[("index.php", "")]);
    assert!(serve(&["--extension", "absent"]).contains("lacks the extension absent"));
    write(&dir, &[(".htaccess", "Require valid-user")]);
    assert!(serve(&[]).contains("`Require valid-user`"));
}
