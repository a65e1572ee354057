//! Secrets that Optimus generates once per environment: `[secret.NAME]` sections and database passwords.

use std::collections::BTreeMap;

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::check::{Validator, secret_name_error};
use super::error::printable;
use super::node::Node;
use super::read::{Fields, SpecReader};
use super::{WorkloadSpec, fields};
use crate::secret::SecretValue;

const LENGTH_MIN: u32 = 8;
const LENGTH_MAX: u32 = 1024;
/// Maximum number of generated secrets in a file.
const GENERATED_MAX: usize = 100;

/// How to generate a secret that does not exist yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretGenerator {
    /// The number of characters. For `base64`, the number of bytes before encoding.
    pub length: u32,
    #[serde(default)]
    pub format: SecretFormat,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SecretFormat {
    #[default]
    Alphanumeric,
    Hex,
    Base64,
}

impl std::str::FromStr for SecretFormat {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "alphanumeric" => Ok(SecretFormat::Alphanumeric),
            "hex" => Ok(SecretFormat::Hex),
            "base64" => Ok(SecretFormat::Base64),
            _ => Err(()),
        }
    }
}

impl SecretGenerator {
    pub const LENGTH_MIN: u32 = LENGTH_MIN;
    pub const LENGTH_MAX: u32 = LENGTH_MAX;

    /// Database passwords are alphanumeric, so that they need no quoting in URLs, SQL or configuration files.
    pub const PASSWORD: SecretGenerator = SecretGenerator {
        length: 32,
        format: SecretFormat::Alphanumeric,
    };

    /// Generates a value. `fill` must provide cryptographically secure random bytes.
    pub fn generate(self, fill: impl Fn(&mut [u8])) -> SecretValue {
        const ALPHABET: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let length = self.length.clamp(LENGTH_MIN, LENGTH_MAX) as usize;
        // Eight bytes for each character make the bias of the remainder negligible.
        let mut bytes = Zeroizing::new(vec![0; length * 8]);
        fill(&mut bytes);
        let characters = |symbols: u64| {
            let numbers = bytes.as_chunks::<8>().0.iter();
            numbers
                .map(|number| {
                    char::from(ALPHABET[(u64::from_le_bytes(*number) % symbols) as usize])
                })
                .collect()
        };
        let text: String = match self.format {
            SecretFormat::Alphanumeric => characters(ALPHABET.len() as u64),
            SecretFormat::Hex => characters(16),
            SecretFormat::Base64 => {
                base64::engine::general_purpose::STANDARD.encode(&bytes[..length])
            }
        };
        SecretValue::new(text).expect("the text is short and has no NUL")
    }
}

impl WorkloadSpec {
    /// Returns the secrets that a deploy of this workload creates if they are missing.
    pub fn secret_generators(&self) -> impl Iterator<Item = (&String, SecretGenerator)> {
        let password = self
            .database
            .iter()
            .flat_map(|database| database.secrets())
            .map(|name| (name, SecretGenerator::PASSWORD));
        self.generated_secrets
            .iter()
            .map(|(name, generator)| (name, *generator))
            .chain(password)
    }

    /// Records the generators of the secrets that the workload uses. With `uses_all`, it uses every secret.
    pub(super) fn attach_generators(
        &mut self,
        generators: &BTreeMap<String, SecretGenerator>,
        uses_all: bool,
    ) {
        let mut used = self.all_secrets();
        used.extend(self.build.iter().flat_map(|plan| &plan.secrets));
        let mut own = generators.clone();
        own.retain(|name, _| uses_all || used.contains(name));
        self.generated_secrets = own;
    }
}

impl SpecReader<'_> {
    /// Reads the `[secret.NAME]` sections.
    pub(super) fn secret_generators(&mut self, node: &Node) -> BTreeMap<String, SecretGenerator> {
        let mut generators = BTreeMap::new();
        let sections = self.table("secret", node).unwrap_or_default();
        if sections.len() > GENERATED_MAX {
            let message = format!("the file generates more than {GENERATED_MAX} secrets");
            self.error(&node.span, Some("secret"), message);
            return generators;
        }
        self.within("secret", |r| {
            for section in sections {
                let name = &section.key;
                if let Some(message) = secret_name_error(name) {
                    r.error(&section.key_span, Some(name), message);
                }
                let super::node::Value::Table(entries) = &section.node.value else {
                    let message = format!(
                        "a project file cannot hold the value of secret `{}`",
                        printable(name)
                    );
                    r.error(&section.key_span, Some(name), message).hint = Some(
                        "write [secret.NAME] and `generate = 32`, or run `optimus secret set NAME`"
                            .into(),
                    );
                    continue;
                };
                r.within(name, |r| {
                    r.reject_unknown_keys(entries, &fields::child_keys("secret"), "secret");
                    let f = Fields { entries };
                    let Some(length) = f.get("generate") else {
                        r.error(&section.key_span, None, "the secret has no `generate`")
                            .hint = Some("add its length: `generate = 32`".into());
                        return;
                    };
                    let length =
                        r.integer("generate", length, LENGTH_MIN.into(), LENGTH_MAX.into());
                    let format = f.get("format").and_then(|node| {
                        r.keyword("format", node, &["alphanumeric", "hex", "base64"])
                    });
                    let generator = SecretGenerator {
                        length: length.map_or(LENGTH_MIN, |length| length as u32),
                        format: format.unwrap_or_default(),
                    };
                    generators.insert(name.clone(), generator);
                });
            }
        });
        generators
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let is_valid = |(name, generator): (&String, &SecretGenerator)| {
        secret_name_error(name).is_none() && (LENGTH_MIN..=LENGTH_MAX).contains(&generator.length)
    };
    let generated = &spec.generated_secrets;
    rules.require(generated.len() <= GENERATED_MAX && generated.iter().all(is_valid), "generated_secrets", || {
        format!("at most {GENERATED_MAX} secrets can be generated, each with a valid name and a length from {LENGTH_MIN} to {LENGTH_MAX}")
    });
}
