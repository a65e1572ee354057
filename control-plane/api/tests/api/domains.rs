//! Domains, ingress settings and certificates.

use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer, WEB};
use crate::users::start_upgraded;

const WEB_HOST: &str = "web.prod.shop.apps.example.com";

impl TestServer {
    pub async fn update_ingress(&self, body: &Value) -> TestResponse {
        TestResponse::read(
            self.request("PATCH", "/v1/ingress")
                .json(body)
                .send()
                .await
                .unwrap(),
        )
        .await
    }
}

/// Starts a server with an API domain and two services that have default hosts.
async fn start_with_domains() -> TestServer {
    let server = start_upgraded().await;
    let settings = json!({"base_domain": "apps.example.com", "api_domain": "optimus.example.com", "acme_directory": "https://ca.test/directory"});
    let updated = server.update_ingress(&settings).await;
    assert_eq!(updated.status, 200, "{}", updated.json());
    assert_eq!(server.deploy(&["api", "web"]).await.status, 200);
    server
}

fn hosts(page: &Value) -> Vec<&str> {
    page["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|domain| domain["host"].as_str().unwrap())
        .collect()
}

fn certificate_request(host: &str) -> Value {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    json!({"certificate": cert.pem(), "key": signing_key.serialize_pem()})
}

#[tokio::test]
async fn settings_are_validated_and_changed_one_by_one() {
    let server = start_with_domains().await;
    let updated = server
        .update_ingress(&json!({"api_domain": "", "acme": false}))
        .await
        .json();
    assert_eq!(
        (&updated["base_domain"], &updated["api_domain"]),
        (&json!("apps.example.com"), &Value::Null)
    );
    for invalid in [
        json!({"base_domain": "not a domain"}),
        json!({"acme_directory": "ftp://ca.example"}),
        json!({"colour": "red"}),
    ] {
        assert_eq!(
            server.update_ingress(&invalid).await.status,
            400,
            "{invalid}"
        );
    }
    assert_eq!(server.get("/v1/ingress").await.json(), updated);
    assert!(
        server.get(WEB).await.json()["urls"][0]
            .as_str()
            .unwrap()
            .contains(WEB_HOST)
    );
    server.stop().await;
}

#[tokio::test]
async fn domains_are_listed_in_pages() {
    let server = start_with_domains().await;
    let first = server.get("/v1/domains?page_size=2").await.json();
    assert_eq!(
        hosts(&first),
        ["api.prod.shop.apps.example.com", "optimus.example.com"]
    );
    let second = server
        .get(&format!(
            "/v1/domains?page_size=2&page_token={}",
            first["next_page_token"].as_str().unwrap()
        ))
        .await;
    assert_eq!(hosts(&second.json()), [WEB_HOST]);
    assert_eq!(
        hosts(&server.get("/v1/domains?project=shop").await.json()).len(),
        2
    );
    let troubled = server.get("/v1/domains?filter=certificate.failures%20%3E%200%20OR%20certificate.state%20%3D%20%22expired%22").await;
    assert!(hosts(&troubled.json()).is_empty());
    server.stop().await;
}

#[tokio::test]
async fn project_members_see_and_renew_only_their_domains() {
    let server = start_with_domains().await;
    let renew = format!("/v1/domains/{WEB_HOST}:renew");
    for (user, role, project, visible, renewed) in [
        ("ana", "developer", "shop", 2, 200),
        ("bob", "viewer", "shop", 2, 403),
        ("eve", "admin", "blog", 0, 404),
    ] {
        server.add_user(user, &[(role, Some(project), None)]).await;
        let key = server.create_api_key(user, json!({})).await;
        assert_eq!(
            hosts(&server.request_as(&key, "GET", "/v1/domains").await.json()).len(),
            visible,
            "{user}"
        );
        assert_eq!(
            server.request_as(&key, "POST", &renew).await.status,
            renewed,
            "{user}"
        );
        assert_eq!(
            server
                .request_as(&key, "GET", "/v1/domains/optimus.example.com")
                .await
                .status,
            404,
            "{user}"
        );
    }
    assert_eq!(
        server.get(&format!("/v1/domains/{WEB_HOST}")).await.json()["certificate"]["ordering"],
        true
    );
    server.stop().await;
}

#[tokio::test]
async fn supplied_certificate_is_served_and_its_key_is_never_returned() {
    let server = start_with_domains().await;
    let path = "/v1/certificates/shop";
    let request = certificate_request("*.prod.shop.apps.example.com");
    let key_line = request["key"].as_str().unwrap().lines().nth(2).unwrap();

    let mismatched = json!({"certificate": certificate_request("other.example.com")["certificate"], "key": request["key"]});
    let mut responses = vec![
        server.put(path, &mismatched).await,
        server.put(path, &request["key"]).await,
    ];
    assert!(responses.iter().all(|response| response.status == 400));

    let added = server.put(path, &request).await;
    assert_eq!(
        added.json()["hosts"],
        json!(["*.prod.shop.apps.example.com"]),
        "{}",
        added.json()
    );
    assert_eq!(
        server.get(&format!("/v1/domains/{WEB_HOST}")).await.json()["certificate"]["state"],
        "custom"
    );
    let listed = server.get("/v1/certificates").await;
    assert_eq!(listed.json()["items"], json!([added.json()]));
    responses.extend([
        added,
        listed,
        server.get("/v1/audit").await,
        server.get("/v1/events").await,
    ]);
    for response in responses {
        assert!(
            !String::from_utf8_lossy(&response.bytes).contains(key_line),
            "{}",
            response.json_or_text()
        );
    }

    for status in [200, 404] {
        assert_eq!(
            server
                .request("DELETE", path)
                .send()
                .await
                .unwrap()
                .status(),
            status
        );
    }
    server.stop().await;
}
