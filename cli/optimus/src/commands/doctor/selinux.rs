//! Checks that containers can use their mounts under SELinux.

use std::fs;

use optimus_agent::driver::container::selinux::is_enforcing;

use super::report::{Check, Verdict};

/// The label that engines give to shared mounts.
const CONTAINER_LABEL: &str = "system_u:object_r:container_file_t:s0";

pub fn check() -> Check {
    // A write to this file changes nothing. It fails with EINVAL if the loaded policy does not define the label.
    let validate = || fs::write("/sys/fs/selinux/context", CONTAINER_LABEL);
    judge(is_enforcing(), validate).of("selinux")
}

fn judge(is_enforcing: Option<bool>, validate: impl FnOnce() -> std::io::Result<()>) -> Verdict {
    let mode = match is_enforcing {
        None => return Verdict::ok("disabled"),
        Some(true) => "enforcing",
        Some(false) => "permissive",
    };
    match validate() {
        Ok(()) => Verdict::ok(format!(
            "{mode}; volumes and config files are labelled for containers, but host paths are not"
        )),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => Verdict::warning(
            format!(
                "{mode}, but the policy has no container_file_t, so container mounts cannot be labelled"
            ),
            "install the container-selinux package",
        ),
        Err(error) => Verdict::skipped(format!("{mode}; cannot query the policy: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::super::report::Status;
    use super::*;

    #[test]
    fn the_policy_must_define_the_container_label() {
        assert_eq!(judge(Some(true), || Ok(())).status, Status::Ok);
        for (mode, error, status) in [
            (None, ErrorKind::NotFound, Status::Ok),
            (Some(true), ErrorKind::InvalidInput, Status::Warning),
            (Some(true), ErrorKind::PermissionDenied, Status::Skipped),
        ] {
            assert_eq!(judge(mode, || Err(error.into())).status, status);
        }
    }
}
