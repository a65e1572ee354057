//! A fake OIDC identity provider whose tokens are controlled by the test.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use tokio::net::TcpListener;

struct ProviderState {
    /// The published keys, by id. The last one signs.
    keys: Vec<(String, EcdsaKeyPair)>,
    /// A key that is not published, for forged tokens.
    unpublished_key: EcdsaKeyPair,
    /// Overrides for the valid claims of the next ID token.
    claims: Value,
    /// Overrides for the valid header.
    header: Value,
    /// Whether to sign with the unpublished key.
    forged: bool,
    /// The `Authorization` header and form body of each request to the token endpoint.
    token_requests: Vec<(String, String)>,
}

pub struct FakeProvider {
    pub issuer: String,
    pub ca_pem: String,
    state: Arc<Mutex<ProviderState>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for FakeProvider {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn b64(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn generate_key_pair() -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random).unwrap()
}

/// Returns the public key as a JWK.
fn to_jwk((name, pair): &(String, EcdsaKeyPair)) -> Value {
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    json!({"kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": name, "x": b64(x), "y": b64(y)})
}

fn merged(mut base: Value, overrides: &Value) -> Value {
    for (name, value) in overrides.as_object().into_iter().flatten() {
        base[name] = value.clone();
    }
    base
}

impl ProviderState {
    fn token(&self, issuer: &str) -> String {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap()
            .as_secs();
        let (name, pair) = self.keys.last().unwrap();
        let claims = json!({"iss": issuer, "aud": "optimus", "sub": "7", "iat": now, "exp": now + 60, "preferred_username": "olga"});
        let header = merged(json!({"alg": "ES256", "kid": name}), &self.header);
        let signed = format!(
            "{}.{}",
            b64(header.to_string()),
            b64(merged(claims, &self.claims).to_string())
        );
        let pair = if self.forged {
            &self.unpublished_key
        } else {
            pair
        };
        let signature = pair.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", b64(signature))
    }
}

fn handle_request(
    issuer: &str,
    state: &mut ProviderState,
    path: &str,
    authorization: String,
    form: String,
) -> (u16, Value) {
    match path {
        "/.well-known/openid-configuration" => (
            200,
            json!({"issuer": issuer, "authorization_endpoint": format!("{issuer}/auth"), "token_endpoint": format!("{issuer}/token"),
                "jwks_uri": format!("{issuer}/keys"), "scopes_supported": ["openid", "groups"]}),
        ),
        "/keys" => {
            let keys = state.keys.iter().map(to_jwk).chain([json!({"kty": "new"})]);
            (200, json!({"keys": keys.collect::<Vec<_>>()}))
        }
        "/token" => {
            state.token_requests.push((authorization, form));
            (
                200,
                json!({"id_token": state.token(issuer), "access_token": "a", "token_type": "Bearer"}),
            )
        }
        _ => (404, json!({"error": "not_found"})),
    }
}

impl FakeProvider {
    pub async fn start() -> Self {
        // The server's OIDC client needs the crypto provider that `optimus` installs at startup.
        optimus_host::tls::install_provider();
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["localhost".into()]).unwrap();
        let key = rustls_pki_types::PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(optimus_host::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!(
            "https://localhost:{}",
            listener.local_addr().unwrap().port()
        );
        let provider_state = Arc::new(Mutex::new(ProviderState {
            keys: vec![("k1".into(), generate_key_pair())],
            unpublished_key: generate_key_pair(),
            claims: Value::Null,
            header: Value::Null,
            forged: false,
            token_requests: vec![],
        }));
        let shared = (issuer.clone(), provider_state.clone());
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let (issuer, provider_state) = shared.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    let service =
                        hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
                            let issuer = issuer.clone();
                            let provider_state = provider_state.clone();
                            async move {
                                let (parts, body) = request.into_parts();
                                let form =
                                    String::from_utf8(body.collect().await?.to_bytes().to_vec())
                                        .unwrap();
                                let authorization = parts
                                    .headers
                                    .get("authorization")
                                    .map_or("", |value| value.to_str().unwrap())
                                    .to_owned();
                                let (status, body) = handle_request(
                                    &issuer,
                                    &mut provider_state.lock(),
                                    parts.uri.path(),
                                    authorization,
                                    form,
                                );
                                let body = Full::new(Bytes::from(body.to_string()));
                                Ok::<_, hyper::Error>(
                                    hyper::Response::builder()
                                        .status(status)
                                        .body(body)
                                        .unwrap(),
                                )
                            }
                        });
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        FakeProvider {
            issuer,
            ca_pem: cert.pem(),
            state: provider_state,
            task,
        }
    }

    /// Sets overrides for the next token. The defaults are valid except for the nonce, which only the test knows.
    pub fn set_next_token(&self, claims: Value, header: Value, forged: bool) {
        let mut state = self.state.lock();
        state.claims = claims;
        state.header = header;
        state.forged = forged;
    }

    /// Issues a token for a program, like one that a CI pipeline receives.
    pub fn token(&self, claims: Value) -> String {
        self.set_next_token(claims, Value::Null, false);
        self.state.lock().token(&self.issuer)
    }

    /// Replaces all published keys with a new one.
    pub fn rotate(&self) {
        let mut state = self.state.lock();
        let name = format!("k{}", state.keys.len() + 1);
        state.keys = vec![(
            format!("{name}-{}", state.token_requests.len()),
            generate_key_pair(),
        )];
    }

    pub fn token_requests(&self) -> Vec<(String, String)> {
        self.state.lock().token_requests.clone()
    }
}
