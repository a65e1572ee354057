//! The helpers that the shared `bucket` module expects from the binary that includes them.

use optimus_common::secret::SecretValue;

/// A placeholder that the shared `bucket` module needs in order to compile. In these tests the cluster generates the real
/// repository passwords.
pub const PASSWORD: &str = "of no repository here";

pub fn secret(text: &str) -> SecretValue {
    SecretValue::new(text.to_owned()).unwrap()
}
