//! Tests of pipelines that deploy private sites.

use optimus_api_types::pipelines::PipelineStatus;
use optimus_tests::harness::wait_for;

use super::git_host::GitHost;
use super::support::{Fixture, SERVICE, STAGING, main_branch, url_of};

const AUTH: &str = "ingress = { basic_auth = \"GUESTS\", auth_exempt = [\"/version\"] }\n";
const CHECK: &str = "[[pipeline.stages]]\ncheck = \"echo checking $OPTIMUS_URL; sh smoke-test\"\n";

#[test]
fn required_login_overrules_the_project_file_and_admits_checks() {
    let fixture = Fixture::start_with_plain_git();
    let expect = |status: &str, path: &str, credentials: &str| {
        let url = url_of("staging") + path;
        let args = ["-o", "/dev/null", "-w", "%{http_code}", "-u", credentials];
        wait_for(&format!("status {status} from {url}"), || {
            (fixture.ingress.curl(0, &url, &args).stdout == status).then_some(())
        });
    };
    let is_reported = |code: &str| fixture.get("/v1/problems").to_string().contains(code);
    let set_guests = |lines: &str| {
        let file = fixture.ingress.write("guests", lines);
        fixture.cli(&["secret", "set", "shop/staging/GUESTS", "--file", &file]);
    };
    fixture.cli(&[
        "env",
        "create",
        "shop/staging",
        "--require-login",
        "--login-exempt=/build",
    ]);
    let commit = fixture.commit_app("one", &[SERVICE, AUTH, STAGING, CHECK]);
    fixture.host.push("main");
    fixture.cli(&["repo", "connect", &fixture.host.url, "--host=git"]);
    fixture.wait_for_status(
        fixture.run_of(&main_branch(), &commit),
        PipelineStatus::Succeeded,
    );
    let log = fixture.cli(&["pipelines", "logs", "shop/1"]).stdout;
    assert!(log.contains("://pipeline:***@"), "{log}");
    expect("200", "/build", ":");
    expect("401", "/version", ":");
    let token = fixture
        .cli(&["domains", "token", &url_of("staging")])
        .stdout;
    expect("200", "/version", &format!(":{}", token.trim()));
    // The cluster has no API domain, so a browser logs in at the server's own address.
    let browser = [
        "-o",
        "/dev/null",
        "-w",
        "%{redirect_url}",
        "-H",
        "Accept: text/html",
    ];
    let login = fixture.ingress.curl(0, &url_of("staging"), &browser).stdout;
    let console = format!("{}/site-login?", fixture.cluster_url());
    assert!(login.starts_with(&console), "{login}");
    assert!(is_reported("auth_settings_ignored"));

    fixture.cli(&["env", "set", "shop/staging", "--no-require-login"]);
    expect("200", "/version", ":");
    expect("401", "/key", "bob:first");
    assert!(is_reported("auth_secret_missing"));
    set_guests("bob:first\n");
    expect("200", "/key", "bob:first");
    set_guests("bob:second\n");
    expect("401", "/key", "bob:first");
    expect("200", "/key", "bob:second");
    fixture.cli(&["env", "set", "shop/staging", "--require-login"]);
    expect("401", "/key", "bob:second");
    assert_eq!(fixture.deployments("staging").len(), 1);
}
