//! Resolves a container's user against the `/etc/passwd` and `/etc/group` of its image. Pure.

use crate::storage::artifacts::Owner;

/// Parses `1000` or `1000:1000`, which need no lookup.
pub fn numeric(user: &str) -> Option<Owner> {
    let (uid, gid) = user.split_once(':').unwrap_or((user, user));
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

/// Resolves `USER` or `USER:GROUP`, where each part is a name or a number. Returns `None` for an unknown name, which
/// the engine then reports.
pub fn resolve(user: &str, passwd: &str, groups: &str) -> Option<Owner> {
    let (name, group) = user.split_once(':').unwrap_or((user, ""));
    let uid = name.parse().ok().or_else(|| number_of(passwd, name, 2))?;
    let gid = match group {
        "" => number_of(passwd, name, 3).unwrap_or(uid),
        _ => group.parse().ok().or_else(|| number_of(groups, group, 2))?,
    };
    Some((uid, gid))
}

/// Returns a numeric column of the line for `name`.
fn number_of(file: &str, name: &str, column: usize) -> Option<u32> {
    file.lines()
        .find(|line| line.split(':').next() == Some(name))?
        .split(':')
        .nth(column)?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_resolved() {
        let find = |user| {
            resolve(
                user,
                "root:x:0:0::/:/bin/sh\nnodejs:x:5:5\nnode:x:1000:100::/:/bin/sh\nbroken\n",
                "staff:x:50:\n",
            )
        };
        assert_eq!(
            ["node", "node:staff", "node:7", "9:staff"].map(find),
            [(1000, 100), (1000, 50), (1000, 7), (9, 50)].map(Some)
        );
        assert_eq!(["nobody", "node:wheel", "broken", ""].map(find), [None; 4]);
        assert_eq!(
            ["1001", "7:8", "node"].map(numeric),
            [Some((1001, 1001)), Some((7, 8)), None]
        );
    }
}
