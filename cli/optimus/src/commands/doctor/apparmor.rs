//! Checks that AppArmor lets a managed MariaDB run as a process.

use std::fs;
use std::path::Path;

use super::report::{Check, Verdict};

const PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
const LOCAL_RULES: &str = "/etc/apparmor.d/local/mariadbd";

pub fn check(data_dir: &Path) -> Check {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    judge(&read(PROFILES), &read(LOCAL_RULES), data_dir).of("apparmor")
}

/// Each line of `profiles` has the form `NAME (MODE)`.
fn judge(profiles: &str, local_rules: &str, data_dir: &Path) -> Verdict {
    let dir = data_dir.display().to_string();
    let is_confined = profiles
        .lines()
        .any(|line| line.ends_with("mariadbd (enforce)"));
    if !is_confined || local_rules.contains(&dir) {
        return Verdict::ok("no profile keeps a database from its files");
    }
    Verdict::warning(
        format!("the profile of mariadbd does not allow {dir}, so MariaDB cannot run as a process"),
        format!(
            "add the lines `{dir}/** rwk,` and `/run/optimus*/** r,` to {LOCAL_RULES}, and run `apparmor_parser -r /etc/apparmor.d/mariadbd`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    #[test]
    fn enforced_profile_of_mariadb_needs_a_local_rule() {
        for (profiles, rules, status) in [
            ("", "", Status::Ok),
            ("mariadbd (complain)\n", "", Status::Ok),
            ("man (enforce)\nmariadbd (enforce)\n", "", Status::Warning),
            ("mariadbd (enforce)\n", "/srv/agent/** rwk,", Status::Ok),
        ] {
            let verdict = judge(profiles, rules, Path::new("/srv/agent"));
            assert_eq!(verdict.status, status, "{profiles}");
        }
    }
}
