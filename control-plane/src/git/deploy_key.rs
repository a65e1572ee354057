//! Generates a connection's secrets: the SSH deploy key and the webhook secret.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use optimus_common::env::Env;
use optimus_common::secret::SecretValue;
use ring::signature::{Ed25519KeyPair, KeyPair};
use zeroize::Zeroizing;

const KEY_TYPE: &str = "ssh-ed25519";
const PEM_LABEL: &str = "OPENSSH PRIVATE KEY";

/// An Ed25519 key pair for read access to one repository.
#[derive(Debug, Clone)]
pub struct DeployKey {
    /// The key file in OpenSSH format, without a passphrase.
    pub private: SecretValue,
    /// The line to add to the host: `ssh-ed25519 AAAA...`.
    pub public: String,
}

/// Appends fields in the SSH wire format, each preceded by its length.
fn push_fields(out: &mut Vec<u8>, fields: &[&[u8]]) {
    for field in fields {
        out.extend((field.len() as u32).to_be_bytes());
        out.extend_from_slice(field);
    }
}

impl DeployKey {
    /// Generates a key. The file format is defined in OpenSSH's `PROTOCOL.key`.
    pub fn generate(env: &Env) -> Self {
        let mut seed = Zeroizing::new([0u8; 32]);
        env.entropy.fill(seed.as_mut_slice());
        let pair = Ed25519KeyPair::from_seed_unchecked(seed.as_slice())
            .expect("any 32 bytes are an Ed25519 seed");
        let point = pair.public_key().as_ref();
        let mut public = Vec::new();
        push_fields(&mut public, &[KEY_TYPE.as_bytes(), point]);

        // The section starts with two equal check numbers, which only matter for a key with a passphrase.
        let mut section = Zeroizing::new(vec![0u8; 8]);
        let secret = Zeroizing::new([seed.as_slice(), point].concat());
        push_fields(
            &mut section,
            &[KEY_TYPE.as_bytes(), point, secret.as_slice(), b"optimus"],
        );
        let padding = section.len().next_multiple_of(8) - section.len();
        section.extend((1u8..).take(padding));

        let mut file = Zeroizing::new(b"openssh-key-v1\0".to_vec());
        push_fields(&mut file, &[b"none", b"none", b""]); // no cipher, no key derivation and no options for it
        file.extend(1u32.to_be_bytes()); // the number of keys
        push_fields(&mut file, &[public.as_slice(), section.as_slice()]);
        let encoded = Zeroizing::new(STANDARD.encode(file.as_slice()));
        let private = format!(
            "-----BEGIN {PEM_LABEL}-----\n{}\n-----END {PEM_LABEL}-----\n",
            encoded.as_str()
        );
        DeployKey {
            private: SecretValue::new(private).expect("a key file is short text"),
            public: format!("{KEY_TYPE} {}", STANDARD.encode(public)),
        }
    }
}

/// Generates the secret that authenticates a host's webhook deliveries.
pub fn generate_webhook_secret(env: &Env) -> SecretValue {
    let mut bytes = Zeroizing::new([0u8; 32]);
    env.entropy.fill(bytes.as_mut_slice());
    SecretValue::new(URL_SAFE_NO_PAD.encode(bytes.as_slice()))
        .expect("base64 of 32 bytes is short text")
}
