//! Federated login with an OIDC token from the platform that runs the CLI, so that a CI pipeline needs no stored key.

use optimus_common::secret::SecretValue;
use serde::Deserialize;

use crate::client::root_cause;
use crate::ui::error::{Exit, Failure};

/// Variable in which GitLab, Kubernetes or a script provides the token.
const TOKEN_VAR: &str = "OPTIMUS_IDENTITY_TOKEN";
/// Variables in which GitHub Actions provides its token endpoint and the credential for it.
const GITHUB_URL: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const GITHUB_TOKEN: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
/// Maximum length of a token.
const TOKEN_MAX: usize = 64 << 10;

#[derive(Deserialize)]
struct GithubTokenResponse {
    value: SecretValue,
}

/// Returns the platform's identity token. A token from GitHub is requested for `audience`.
///
/// # Errors
/// Fails if the environment provides no token.
pub async fn identity_token(audience: &str, headline: &str) -> Result<SecretValue, Failure> {
    let failed = |cause: String| Failure::new(Exit::Denied, headline).because(cause);
    let non_empty_var = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(token) = non_empty_var(TOKEN_VAR) {
        return SecretValue::new(token.trim().to_owned())
            .map_err(|error| failed(format!("{TOKEN_VAR}: {error}")));
    }
    let Some((url, bearer)) = non_empty_var(GITHUB_URL).zip(non_empty_var(GITHUB_TOKEN)) else {
        return Err(failed(format!("no identity token found: {TOKEN_VAR} is not set and GitHub Actions provides none"))
            .hint("in GitHub Actions, give the job `permissions: { id-token: write }`; in GitLab, set the variable with `id_tokens`"));
    };
    let mut url =
        reqwest::Url::parse(&url).map_err(|error| failed(format!("{GITHUB_URL}: {error}")))?;
    url.query_pairs_mut().append_pair("audience", audience);
    let request = async {
        let http = reqwest::Client::builder().https_only(true).build()?;
        let response = http
            .get(url)
            .bearer_auth(bearer)
            .timeout(crate::client::REQUEST_TIMEOUT)
            .send()
            .await?
            .error_for_status()?;
        response.bytes().await
    };
    let bytes = request.await.map_err(|error| {
        failed(format!(
            "cannot get a token from GitHub: {}",
            root_cause(&error.without_url())
        ))
    })?;
    let parsed = serde_json::from_slice::<GithubTokenResponse>(&bytes)
        .ok()
        .filter(|parsed| parsed.value.reveal().len() <= TOKEN_MAX);
    parsed
        .map(|parsed| parsed.value)
        .ok_or_else(|| failed("GitHub's response contains no token".into()))
}
