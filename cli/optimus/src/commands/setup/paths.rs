//! The files that setup writes.

use std::path::PathBuf;

use optimus_common::join_token::Role;

use crate::commands::config_file::{SYSTEM_DIR, system_file};

pub fn drop_in(role: Role) -> PathBuf {
    system_file(role).with_extension("d").join("10-setup.toml")
}

/// The copy of a join token, which is deleted once it is used.
pub fn token(role: Role) -> String {
    format!("{SYSTEM_DIR}/{role}.join-token")
}

/// The copy of the shared secret that admits a role.
pub fn secret(role: Role) -> String {
    format!("{SYSTEM_DIR}/{role}.secret")
}
