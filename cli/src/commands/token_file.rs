//! Reads join tokens from files.

use std::path::Path;

use optimus_host::files::read_bounded;

use crate::ui::error::Failure;

/// Maximum size of a join token file.
const FILE_MAX: usize = 16 * 1024;

/// Returns the token in `file`, trimmed but not validated.
pub fn read(file: &Path) -> Result<String, Failure> {
    let fail = |cause: String| {
        Failure::usage(format!("cannot read the join token in {}", file.display())).because(cause)
    };
    let bytes = read_bounded(file, FILE_MAX).map_err(|error| fail(error.to_string()))?;
    match String::from_utf8_lossy(&bytes)
        .trim_start_matches('\u{feff}')
        .trim()
    {
        "" => Err(fail("the file is empty".into())),
        token => Ok(token.to_owned()),
    }
}

/// Like [`read`], but a member may have deleted its token. For a new server, ignoring a missing file would create a
/// second cluster.
pub fn read_unless_used(
    file: &Path,
    is_member: impl FnOnce() -> bool,
) -> Result<Option<String>, Failure> {
    if matches!(file.try_exists(), Ok(false)) && is_member() {
        Ok(None)
    } else {
        read(file).map(Some)
    }
}
