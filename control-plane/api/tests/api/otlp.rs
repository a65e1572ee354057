//! The settings of the OTLP export: validation, permissions and the handling of credentials.

use optimus_control_plane::identity::SecretBox;
use optimus_core::state::OtlpRow;
use serde_json::json;

use crate::support::{ReversingCipher, TestResponse, start};
use crate::users::start_upgraded;

const URL: &str = "https://otlp.example.com/otlp";

#[tokio::test]
async fn otlp_headers_are_sealed_and_do_not_follow_to_another_url() {
    let server = start_upgraded().await;
    assert_eq!(server.get("/v1/otlp").await.status, 404);
    let set = server
        .put(
            "/v1/otlp",
            &json!({"url": format!("{URL}/"), "headers": {"Api-Key": "hunter22"}}),
        )
        .await;
    assert_eq!(
        (&set.json()["url"], &set.json()["header_names"]),
        (&json!(URL), &json!(["api-key"])),
        "{}",
        set.json()
    );
    for path in ["/v1/otlp", "/v1/otlp/status", "/v1/audit"] {
        let response = server.get(path).await;
        let text = response.json().to_string();
        assert!(
            response.status == 200 && !text.contains("hunter22"),
            "{path}: {text}"
        );
    }
    assert!(
        !server
            .store
            .state()
            .to_bytes()
            .windows(8)
            .any(|bytes| bytes == b"hunter22")
    );

    let patch = server
        .request("PATCH", "/v1/otlp")
        .json(&json!({"only": [{"project": "shop"}]}));
    let patched = TestResponse::read(patch.send().await.unwrap()).await.json();
    assert_eq!(
        (&patched["only"], &patched["header_names"]),
        (&json!([{"project": "shop"}]), &json!(["api-key"])),
        "{patched}"
    );
    let state = server.store.state();
    let sealed = state.otlp.as_ref().unwrap().headers.as_ref().unwrap();
    assert_eq!(
        ReversingCipher
            .open(&state, &OtlpRow::secret_key(), sealed)
            .unwrap()
            .reveal(),
        r#"{"api-key":"hunter22"}"#
    );

    assert_eq!(
        server
            .put("/v1/otlp", &json!({"url": "https://other.example.com"}))
            .await
            .json()["header_names"],
        json!([])
    );
    assert!(
        server
            .store
            .state()
            .otlp
            .as_ref()
            .unwrap()
            .headers
            .is_none()
    );

    server.add_user("ana", &[("operator", None, None)]).await;
    let key = server.create_api_key("ana", json!({})).await;
    for method in ["GET", "PUT", "DELETE"] {
        assert_eq!(
            server.request_as(&key, method, "/v1/otlp").await.status,
            403,
            "{method}"
        );
    }
    assert_eq!(
        server
            .request("DELETE", "/v1/otlp")
            .send()
            .await
            .unwrap()
            .status(),
        200
    );
    assert_eq!(
        server.get("/v1/otlp/status").await.json(),
        json!({"nodes": []})
    );
    server.stop().await;
}

#[tokio::test]
async fn otlp_settings_are_validated() {
    let server = start().await;
    for (body, message) in [
        (
            json!({"url": "otlp.example.com:4318"}),
            "must start with https://",
        ),
        (
            json!({"url": "https://ana:hunter22@otlp.example.com"}),
            "must not have credentials",
        ),
        (json!({"url": format!("{URL}/v1/logs")}), "remove /v1/logs"),
        (
            json!({"url": URL, "logs": false, "metrics": false}),
            "both false",
        ),
        (
            json!({"url": URL, "headers": {"key: hunter22": "a"}}),
            "not a valid HTTP header name",
        ),
        (
            json!({"url": URL, "headers": {"key": "hunter22\nother: b"}}),
            "line break",
        ),
        (
            json!({"url": URL, "headers": {"Key": "a", "key": "b"}}),
            "given twice",
        ),
        (
            json!({"url": URL, "headers": {"Content-Type": "a"}}),
            "set by the agent",
        ),
    ] {
        let response = server.put("/v1/otlp", &body).await;
        let text = response.json().to_string();
        assert!(
            response.status == 400 && text.contains(message) && !text.contains("hunter22"),
            "{body}: {text}"
        );
    }
    assert!(server.store.state().otlp.is_none());
    server.stop().await;
}
