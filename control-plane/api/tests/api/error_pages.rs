//! The link in an error response leads to a page that the server itself serves.

use optimus_common::reason::CODES;

use crate::support::{TestResponse, TestServer, start};

/// Sends a request as a browser without a session would.
async fn browse(server: &TestServer, method: &str, path: &str) -> TestResponse {
    TestResponse::read(
        server
            .anonymous(method, path)
            .header("accept", "text/html")
            .send()
            .await
            .unwrap(),
    )
    .await
}

#[tokio::test]
async fn link_in_a_problem_opens_without_a_credential() {
    let server = start().await;
    let problem = browse(&server, "GET", "/v1/workloads")
        .await
        .assert_problem(401, "OPT-1102");
    assert_eq!(
        problem["type"], "https://optimus.dev/errors/OPT-1102",
        "clients may compare the type"
    );
    assert_eq!(problem["docs"], "/errors/OPT-1102");
    assert_eq!(problem["docs_url"], problem["docs"]);
    let page = browse(&server, "GET", problem["docs"].as_str().unwrap()).await;
    assert_eq!(
        (page.status, page.header("content-type")),
        (200, "text/plain; charset=utf-8")
    );
}

#[tokio::test]
async fn every_code_has_a_page() {
    let server = start().await;
    for code in CODES {
        // Root is exempt from the rate limit.
        let page = server
            .root
            .get(format!("http://localhost/errors/{}", code.code))
            .send()
            .await
            .unwrap();
        assert_eq!(
            page.text().await.unwrap(),
            format!("{}: {}\n\n{}\n", code.code, code.title, code.about)
        );
    }
}

#[tokio::test]
async fn unknown_codes_and_other_methods_are_rejected() {
    let server = start().await;
    for path in ["/errors/OPT-9999", "/errors/", "/errors/OPT-1104/more"] {
        browse(&server, "GET", path)
            .await
            .assert_problem(404, "OPT-1104");
    }
    browse(&server, "POST", "/errors/OPT-1104")
        .await
        .assert_problem(405, "OPT-1105");
    assert_eq!(
        browse(&server, "HEAD", "/errors/opt-1104").await.status,
        200
    );
}
