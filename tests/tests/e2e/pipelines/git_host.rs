//! The operations that all git hosts of the tests share.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use optimus_tests::harness::CliOutput;

pub const AUTHOR: &str = "Test Author";

/// A host of the repository `owner/shop`, with a working copy to push from.
pub trait GitHost {
    fn working_copy(&self) -> PathBuf;

    /// Force-pushes the working copy's head to a branch of `owner/shop`.
    fn push(&self, branch: &str);

    /// Runs git in the working copy and returns its output.
    fn git(&self, args: &[&str]) -> String {
        let mut git = Command::new("git");
        git.current_dir(self.working_copy())
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("GIT_TERMINAL_PROMPT", "0");
        git.args([
            "-c",
            &format!("user.name={AUTHOR}"),
            "-c",
            "user.email=author@example.test",
        ])
        .args(args);
        CliOutput::from_output(git.output().unwrap())
            .expect(0)
            .stdout
            .trim()
            .to_owned()
    }

    /// Writes files, commits them on the working copy's head, and returns the commit's hash.
    fn commit(&self, message: &str, files: &[(&str, &str)]) -> String {
        for (name, text) in files {
            let path = self.working_copy().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        self.git(&["add", "--all"]);
        self.git(&["commit", "--quiet", "--message", message]);
        self.git(&["rev-parse", "HEAD"])
    }
}
