//! Names of users and of the programs that act for them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum length of a user name.
pub const USER_NAME_MAX: usize = 128;

/// A user name, which may come from an identity provider, such as `ana` or `ana@example.com`. It is always lower case,
/// so that one user cannot impersonate another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
#[schema(value_type = String, pattern = "^[a-z0-9][a-z0-9._@+-]{0,127}$")]
pub struct UserName(Arc<str>);

/// An error from parsing a [`UserName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a username must be 1 to {USER_NAME_MAX} characters from a-z, 0-9 and . _ @ + -, and start with a letter or digit"
)]
pub struct InvalidUserName;

impl UserName {
    /// Validates `text` as a user name.
    ///
    /// # Errors
    /// Fails if the name is empty, too long or contains other characters.
    pub fn new(text: &str) -> Result<Self, InvalidUserName> {
        let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
        let valid = (1..=USER_NAME_MAX).contains(&text.len())
            && text.bytes().all(|b| plain(b) || b"._@+-".contains(&b))
            && text.bytes().next().is_some_and(plain);
        if valid {
            Ok(UserName(text.into()))
        } else {
            Err(InvalidUserName)
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl fmt::Debug for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}
impl FromStr for UserName {
    type Err = InvalidUserName;
    fn from_str(text: &str) -> Result<Self, InvalidUserName> {
        UserName::new(text)
    }
}
impl Serialize for UserName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}
impl<'de> Deserialize<'de> for UserName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UserName::new(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_user_names_are_valid() {
        for valid in [
            "a",
            "ana",
            "ana@example.com",
            "0day",
            "a.b_c+d-e",
            &"a".repeat(USER_NAME_MAX),
        ] {
            assert!(UserName::new(valid).is_ok(), "{valid}");
        }
        for bad in [
            "",
            "Ana",
            "ana ",
            "-a",
            ".",
            "a/b",
            "ána",
            "a\n",
            "a:b",
            &"a".repeat(USER_NAME_MAX + 1),
        ] {
            assert!(UserName::new(bad).is_err(), "{bad}");
        }
    }
}
