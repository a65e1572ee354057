//! A plain git server with the public repository `owner/shop`. It has no API and sends no webhooks.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::git_host::GitHost;

pub struct GitServer {
    dir: tempfile::TempDir,
    child: Child,
    /// The clone URL.
    pub url: String,
}

impl GitServer {
    pub fn start(ip: Ipv4Addr) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("/usr/bin/python3");
        command
            .args(["-c", include_str!("git_server.py")])
            .arg(ip.to_string())
            .arg(dir.path());
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut server = GitServer {
            dir,
            child: command.spawn().unwrap(),
            url: String::new(),
        };
        let output = BufReader::new(server.child.stdout.take().unwrap());
        let port = output
            .lines()
            .next()
            .expect("the git server must print its port")
            .unwrap();
        server.url = format!("http://{ip}:{port}/owner/shop.git");

        fs::create_dir(server.working_copy()).unwrap();
        server.git(&[
            "init",
            "--quiet",
            "--initial-branch=main",
            "--bare",
            "../owner/shop.git",
        ]);
        server.git(&["init", "--quiet", "--initial-branch=main"]);
        server
    }

    /// Force-pushes the working copy's head to a ref, given by its full name.
    pub fn push_ref(&self, name: &str) {
        self.git(&[
            "push",
            "--quiet",
            "--force",
            &self.url,
            &format!("HEAD:{name}"),
        ]);
    }
}

impl GitHost for GitServer {
    fn working_copy(&self) -> PathBuf {
        self.dir.path().join("work")
    }

    fn push(&self, branch: &str) {
        self.push_ref(&format!("refs/heads/{branch}"));
    }
}

impl Drop for GitServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
