//! Locates a server's data directory for the offline commands, and keeps its files owned by the server's user.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use optimus_cli::dirs::data_dir;
use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::Terminal;
use optimus_common::join_token::Role;
use rustix::process::{getegid, geteuid};

use super::failure_from_error;
use crate::commands::config_file;

/// The data directory of a server on this host.
pub struct ServerDir {
    pub path: PathBuf,
    /// Whether this is the directory of `optimus-server.service`.
    is_packaged: bool,
}

impl ServerDir {
    /// Uses the given directory, or else that of this host's server.
    pub fn locate(given: Option<PathBuf>) -> Result<Self, Failure> {
        let has_unit = geteuid().is_root() && config_file::system_file(Role::Server).exists();
        let packaged = has_unit.then(|| config_file::system_data_dir(Role::Server));
        Ok(match (given, packaged) {
            (Some(path), packaged) => ServerDir {
                is_packaged: matches!(packaged, Some(Ok(own)) if own == path),
                path,
            },
            (None, Some(packaged)) => ServerDir {
                path: packaged?,
                is_packaged: true,
            },
            (None, None) => ServerDir {
                path: data_dir("server", true)?,
                is_packaged: false,
            },
        })
    }

    /// Returns the command that starts the server.
    pub fn start_command(&self) -> &'static str {
        if self.is_packaged {
            "systemctl start optimus-server"
        } else {
            "optimus server"
        }
    }

    /// Adds the command that stops the server to the error for a locked directory.
    pub fn with_stop_hint(&self, failure: Failure) -> Failure {
        failure.hint(if self.is_packaged {
            "stop the server first: `systemctl stop optimus-server`"
        } else {
            "stop the server first"
        })
    }

    /// Makes root act as the owner of the data until the guard is dropped, so that the server can read every new file.
    /// Files that only root can read must be read before.
    pub fn act_as_owner(&self, terminal: &Terminal) -> Result<Option<OwnerGuard>, Failure> {
        // The log decides, because a server that runs as root may use a directory that another user created.
        let owner =
            std::fs::metadata(self.path.join("raft")).or_else(|_| std::fs::metadata(&self.path));
        let Some(owner) = owner
            .ok()
            .filter(|owner| geteuid().is_root() && owner.uid() != 0)
        else {
            return Ok(None);
        };
        let uid = owner.uid();
        let gid = owner.gid();
        let path = self.path.display();
        let guard = OwnerGuard {
            root_gid: getegid().as_raw(),
        };
        // SAFETY: both calls only change the credentials of this process.
        if unsafe { libc::setegid(gid) != 0 || libc::seteuid(uid) != 0 } {
            let error = io::Error::last_os_error();
            return Err(failure_from_error(
                &format!("cannot switch to user {uid}, the owner of {path}"),
                &error,
            ));
        }
        // The owner cannot reach a container's volume by its path on the host.
        if std::fs::read_dir(&self.path).is_err() {
            terminal.note(&format!("user {uid} owns {path} but cannot reach it; run `chown -R {uid}:{gid} {path}` afterwards"));
            return Ok(None);
        }
        Ok(Some(guard))
    }
}

/// Switches back to root when dropped.
pub struct OwnerGuard {
    root_gid: u32,
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        // SAFETY: both calls only change the credentials of this process.
        let restored = unsafe { libc::seteuid(0) == 0 && libc::setegid(self.root_gid) == 0 };
        debug_assert!(restored, "the saved user ID is still root");
    }
}
