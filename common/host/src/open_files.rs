//! Raises the open file limit (`RLIMIT_NOFILE`).
//!
//! A server needs one descriptor per connection. An agent needs about a dozen per allocation, to sample metrics and to
//! detect its exit. The soft limit is usually 1,024, for programs that cannot handle more, but a process may raise it
//! to the much higher hard limit.

use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit on the first call. Returns the original soft limit for use in child
/// processes, or `None` if it was unlimited.
pub fn raise_limit() -> Option<u64> {
    static ORIGINAL_LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *ORIGINAL_LIMIT.get_or_init(|| {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        if let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        ) {
            tracing::warn!(%error, "failed to raise the open file limit");
        }
        current
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_raised_to_maximum_and_original_is_returned() {
        let before = getrlimit(Resource::Nofile).current;
        assert_eq!([raise_limit(), raise_limit()], [before; 2]);
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
    }
}
