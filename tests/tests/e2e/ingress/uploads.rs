//! `ingress.uploads` serves the files that an application has written to its volume.

use std::net::Ipv4Addr;

use optimus_tests::harness::{Sandbox, free_tcp_port, wait_for};

use super::support::curl;

/// Writes uploads, and answers every request with its own name.
const APP: &str = r#"
import http.server, os, socketserver
for name in ["photo.png", "page.html", ".hidden"]:
    with open("media/" + name, "w") as file: file.write("uploaded " + name)
if not os.path.islink("media/link.txt"): os.symlink(os.path.abspath("app.py"), "media/link.txt")
class Site(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header("Content-Length", 3); self.end_headers(); self.wfile.write(b"app")
socketserver.TCPServer(("", int(os.environ["PORT"])), Site).serve_forever()
"#;
const FILE: &str = r#"
[service.web]
run = "python3 app.py"
port = "auto"
volumes = ["shared media at media"]
ingress.uploads = { "/media" = "media" }
"#;

#[test]
fn uploads_are_served_safely_and_behind_the_password_of_the_site() {
    let mut sandbox = Sandbox::new();
    let port = free_tcp_port();
    sandbox.dev(&["--http-listen", &format!("127.0.0.1:{port}")]);
    let dir = sandbox.project("shop", &[("optimus.toml", FILE), ("app.py", APP)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let get = |path: &str, options: &[&str]| {
        let url = format!("http://web.dev.shop.localhost:{port}{path}");
        let args = [&["--include"], options].concat();
        curl(Ipv4Addr::LOCALHOST, &url, &args).stdout.to_lowercase()
    };
    wait_for("the site", || {
        get("/", &[]).ends_with("\napp").then_some(())
    });

    let photo = get("/media/photo.png", &[]);
    assert!(
        photo.contains("content-type: image/png") && photo.ends_with("uploaded photo.png"),
        "{photo}"
    );
    let page = get("/media/page.html", &[]);
    assert!(
        page.contains("content-disposition: attachment") && !page.contains("text/html"),
        "{page}"
    );
    for path in ["/media/", "/media/.hidden", "/media/link.txt"] {
        let response = get(path, &[]);
        assert!(response.starts_with("http/1.1 404"), "{path}: {response}");
    }

    let guests = sandbox.path("guests");
    std::fs::write(&guests, "ana:correct-horse\n").unwrap();
    sandbox
        .run(&[
            "secret",
            "set",
            "shop/dev/GUESTS",
            "--file",
            guests.to_str().unwrap(),
        ])
        .expect(0);
    sandbox
        .run(&["set", "web", "ingress.basic_auth=GUESTS"])
        .expect(0);
    wait_for("the password", || {
        get("/media/photo.png", &[])
            .starts_with("http/1.1 401")
            .then_some(())
    });
    let photo = get("/media/photo.png", &["--user", "ana:correct-horse"]);
    assert!(photo.ends_with("uploaded photo.png"), "{photo}");
}
