//! Naming of host directories in backups. Each directory is one top-level entry of a snapshot, next to the volumes:
//! `/srv/uploads` becomes `@srv@uploads`.

use crate::ids::Name;

/// Maximum number of directories in one backup.
pub const DIRECTORIES_MAX: usize = 16;
/// Maximum path length. The encoded path must fit in a file name, with space for a suffix.
pub const PATH_MAX: usize = 200;
/// Maximum number of path characters used in a volume name.
const VOLUME_NAME_MAX: usize = 40;

/// Validates a directory path. The error is a message for the user.
pub fn check(path: &str) -> Result<(), String> {
    let is_normalized = || {
        path.strip_prefix('/')
            .is_some_and(|rest| rest.split('/').all(|part| !matches!(part, "" | "." | "..")))
    };
    let valid = path.len() <= PATH_MAX
        && is_normalized()
        && !path.chars().any(|c| c == '@' || c.is_control());
    valid
        .then_some(())
        .ok_or_else(|| format!("expected an absolute path of at most {PATH_MAX} bytes without `..` or `@`, such as /srv/uploads"))
}

/// Returns the top-level snapshot entry name for a directory.
pub fn to_entry_name(path: &str) -> String {
    path.replace('/', "@")
}

/// Returns the directory path for a top-level snapshot entry, or `None` if the entry is a volume.
pub fn from_entry_name(name: &str) -> Option<String> {
    name.starts_with('@').then(|| name.replace('@', "/"))
}

/// Returns the volume name for a directory that is restored into a new volume.
pub fn to_volume_name(path: &str) -> Name {
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let text: String = path.chars().map(plain).collect();
    let end = text
        .get(text.len().saturating_sub(VOLUME_NAME_MAX)..)
        .unwrap_or_default();
    let name = end
        .trim_start_matches(|c: char| !c.is_ascii_lowercase())
        .trim_end_matches('-');
    Name::new(name).unwrap_or_else(|_| Name::new("directory").expect("the literal is a valid name"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn directory_round_trips_through_entry_name() {
        for path in ["/srv", "/srv/my data/ü", "/var/lib/app-1.2"] {
            assert_eq!(check(path), Ok(()));
            assert_eq!(from_entry_name(&to_entry_name(path)).as_deref(), Some(path));
            assert!(!to_entry_name(path).contains('/'));
        }
        assert_eq!(from_entry_name("data"), None);
        for bad in [
            "",
            "/",
            "srv",
            "/srv/",
            "/srv//a",
            "/srv/../etc",
            "/srv/.",
            "/a@b",
            "/a\nb",
            &format!("/{}", "x".repeat(PATH_MAX)),
        ] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn every_directory_maps_to_a_valid_volume_name() {
        assert_eq!(to_volume_name("/srv/My data 2").as_str(), "srv-my-data-2");
        assert_eq!(to_volume_name("/1/2").as_str(), "directory");
        let long = to_volume_name(&format!("/srv/{}/end", "long-".repeat(20)));
        assert!(
            long.as_str().ends_with("long-end") || long.as_str().ends_with("long--end"),
            "{long}"
        );
        assert!(long.as_str().len() <= VOLUME_NAME_MAX);
        // The name must still be valid with the restore suffix.
        assert!(Name::new(format!("{long}-restored-1234567890")).is_ok());
    }
}
