//! Tests that every way of losing access closes private sites and open streams.

use std::fs::File;
use std::net::Ipv4Addr;
use std::process::Command;

use optimus_tests::harness::{Sandbox, free_tcp_port, wait_for};

use super::support::curl;

const SITE: &str = "project = 'shop'\nname = 'web'\nrun = 'python3 app.py'\nport = 'auto'\ndomain = 'shop.localhost'\n\
    ingress.auth = 'login'\n";

struct Fixture {
    sandbox: Sandbox,
    url: String,
}

impl Fixture {
    fn start() -> Self {
        let mut sandbox = Sandbox::new();
        let port = free_tcp_port();
        sandbox.dev(&["--http-listen", &format!("127.0.0.1:{port}")]);
        let files = [
            ("optimus.toml", SITE),
            ("app.py", include_str!("stream_app.py")),
        ];
        let dir = sandbox.project("shop", &files);
        sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
        let url = format!("http://shop.localhost:{port}");
        Fixture { sandbox, url }
    }

    fn admin(&self, line: &str) -> String {
        let args: Vec<&str> = line.split(' ').collect();
        self.sandbox.run(&args).expect(0).stdout.trim().to_owned()
    }

    /// Adds a developer, and returns their API key.
    fn add_user(&self, name: &str, key_options: &str) -> String {
        self.admin(&format!(
            "access users add {name} --no-password --role developer --in shop"
        ));
        self.admin(&format!(
            "access keys add {name} --user {name}{key_options}"
        ))
    }

    fn command_as(&self, key: &str, line: &str) -> Command {
        let args: Vec<&str> = line.split(' ').collect();
        let mut command = self.sandbox.command(&args);
        command.env("OPTIMUS_TOKEN", key);
        command
    }

    fn site_token(&self, key: &str) -> String {
        let mut command = self.command_as(key, "domains token shop.localhost");
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn wait_for_status(&self, token: &str, status: &str) {
        let args = ["-u", &format!(":{token}"), "-o/dev/null", "-w%{http_code}"];
        wait_for(&format!("status {status}"), || {
            (curl(Ipv4Addr::LOCALHOST, &self.url, &args).stdout == status).then_some(())
        });
    }

    /// Starts a command, and returns its index once it has printed `text`.
    fn open(&mut self, command: Command, text: &str) -> usize {
        let index = self.sandbox.start_command("stream", command);
        wait_for(&format!("a stream to print {text:?}"), || {
            let output = self.sandbox.process(index).output();
            output.contains(text).then_some(())
        });
        index
    }

    fn open_http_stream(&mut self, url: &str, token: &str) -> usize {
        let mut command = Command::new("curl");
        command.args(["--disable", "-sSN", "--noproxy", "*", "-u"]);
        command.args([format!(":{token}"), format!("{url}/stream")]);
        self.open(command, "streaming")
    }

    /// Opens one stream of every kind.
    fn open_streams(&mut self, key: &str, token: &str) -> Vec<usize> {
        let port = free_tcp_port();
        let forward = format!("port-forward shop/dev/web-0 {port}:http");
        self.open(self.command_as(key, &forward), " -> ");
        let mut exec = self.command_as(key, "exec shop/dev/web-0 -- sh -c");
        exec.arg("echo streaming; exec sleep 1000");
        vec![
            self.open(self.command_as(key, "logs -f shop/dev/web"), "streaming"),
            self.open(self.command_as(key, "events -f"), "web"),
            self.open(exec, "streaming"),
            self.open_http_stream(&format!("http://127.0.0.1:{port}"), ""),
            self.open_http_stream(&self.url.clone(), token),
        ]
    }

    /// Logs in with a password, and returns a site token of that session.
    fn session_token(&self, name: &str) -> String {
        let dir = self
            .sandbox
            .project(name, &[("password", "correct horse battery\n")]);
        let run = |mut command: Command| {
            command.stdin(File::open(dir.join("password")).unwrap());
            let output = command.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        };
        let add = ["access", "users", "add", name, "--role=viewer"];
        run(self.sandbox.command(&add));
        let as_user = |args: &[&str]| {
            let mut command = self.sandbox.command(args);
            command.env("XDG_CONFIG_HOME", &dir);
            run(command)
        };
        let url = format!("https://127.0.0.1:{}", self.sandbox.api_port);
        let cluster = self.sandbox.run(&["api", "/v1/cluster"]).expect(0).json();
        let ca = dir.join("ca.pem");
        std::fs::write(&ca, cluster["ca_pem"].as_str().unwrap()).unwrap();
        as_user(&[
            "login",
            &url,
            "--user",
            name,
            "--ca-file",
            ca.to_str().unwrap(),
        ]);
        as_user(&["domains", "token", "shop.localhost"])
    }

    /// Calls the API as a browser does, with a cookie jar.
    fn browse(&self, method: &str, path: &str, body: &str) -> String {
        let origin = format!("https://127.0.0.1:{}", self.sandbox.api_port);
        let jar = self.sandbox.path("cookies").display().to_string();
        let header = format!("-Horigin:{origin}");
        let args = [
            "-kf", "-b", &jar, "-c", &jar, &header, "-X", method, "--json", body,
        ];
        curl(Ipv4Addr::LOCALHOST, &format!("{origin}{path}"), &args)
            .expect(0)
            .stdout
    }

    /// Opens a browser session of the admin token, and returns a site token of that session.
    fn admin_session_token(&self) -> String {
        let issued = self
            .sandbox
            .run(&["api", "POST", "/v1/login-codes"])
            .expect(0)
            .json();
        self.browse(
            "POST",
            "/v1/sessions",
            &format!(r#"{{"code":{}}}"#, issued["code"]),
        );
        let site = self.browse(
            "POST",
            "/v1/site-tokens",
            &format!(r#"{{"url":"{}"}}"#, self.url),
        );
        let site: serde_json::Value = serde_json::from_str(&site).unwrap();
        site["token"].as_str().unwrap().to_owned()
    }

    fn only_id(&self, list: &str, user: &str) -> String {
        let listed = self
            .sandbox
            .run(&["access", list, "--json"])
            .expect(0)
            .json();
        let mut items = listed["items"].as_array().unwrap().iter();
        let item = items.find(|item| item["user"] == user).unwrap();
        item["id"].as_str().unwrap().to_owned()
    }
}

#[test]
fn removing_a_user_key_role_or_session_closes_sites_and_streams() {
    let mut fixture = Fixture::start();
    let brief_key = fixture.add_user("brief", " --ttl 10m");
    let mut command = fixture.command_as(&brief_key, "domains token shop.localhost --json");
    let issued: serde_json::Value =
        serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
    let keys = fixture
        .sandbox
        .run(&["access", "keys", "--json"])
        .expect(0)
        .json();
    assert_eq!(issued["expires_at"], keys["items"][0]["expires_at"]);
    let bystander = issued["token"].as_str().unwrap();
    let kept = fixture.open_http_stream(&fixture.url.clone(), bystander);

    let mut tokens = vec![fixture.session_token("session")];
    let mut streams = vec![fixture.open_http_stream(&fixture.url.clone(), &tokens[0])];
    for name in ["user", "key", "role"] {
        let key = fixture.add_user(name, "");
        let token = fixture.site_token(&key);
        streams.extend(fixture.open_streams(&key, &token));
        tokens.push(token);
    }
    let admin_token = fixture.admin_session_token();
    streams.push(fixture.open_http_stream(&fixture.url.clone(), &admin_token));
    tokens.push(admin_token);
    fixture.browse("DELETE", "/v1/sessions", "");
    for line in [
        format!(
            "sessions rm {} --yes",
            fixture.only_id("sessions", "session")
        ),
        format!("keys rm {} --yes", fixture.only_id("keys", "key")),
        "users rm user --yes".to_owned(),
        "revoke role developer --in shop".to_owned(),
    ] {
        fixture.admin(&format!("access {line}"));
    }
    for token in &tokens {
        fixture.wait_for_status(token, "401");
    }
    for stream in streams {
        fixture.sandbox.process(stream).wait();
    }
    fixture.wait_for_status(bystander, "200");
    assert!(fixture.sandbox.process(kept).is_running());

    // A new user of the same name does not inherit the token.
    let key = fixture.add_user("user", "");
    fixture.wait_for_status(&fixture.site_token(&key), "200");
    fixture.wait_for_status(&tokens[1], "401");
}
