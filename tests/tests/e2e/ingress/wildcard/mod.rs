//! Tests wildcard certificates, with Debian's knot as the name server and pebble as the CA. Needs root.

mod partners;

use optimus_tests::harness::{CliOutput, wait_for};

use self::partners::{EAB_KEY, Partners, TSIG_SECRET, self_signed, txt_records};
use super::support::{IngressCluster, app};

const WILDCARD: &str = "*.apps.example.test";
const HOST: &str = "web--prod--shop.apps.example.test";
const PREVIEWS: usize = 20;

#[test]
fn wildcard_is_obtained_by_each_solver_and_renewed_across_a_leader_change() {
    let fixture = IngressCluster::start(3, 1);
    let partners = Partners::start(&fixture);
    let address = fixture.network().address(0).to_string();
    let mut test = Scenario {
        partners,
        fixture,
        address,
        server: 0,
    };
    test.invalid_settings_are_refused();
    test.each_misconfiguration_is_explained_until_the_wildcard_is_issued();
    test.previews_order_nothing();
    test.cloudflare_solves_a_delegated_challenge();
    test.new_leader_renews_and_removes_the_leftover_record();
    test.revoked_certificate_is_replaced();
}

struct Scenario {
    partners: Partners,
    fixture: IngressCluster,
    /// The address of the partners.
    address: String,
    /// The server that runs the CLI.
    server: usize,
}

impl Scenario {
    fn invalid_settings_are_refused(&self) {
        for (flags, error) in [
            ("--acme-dns route53", "expected rfc2136"),
            ("--acme-dns cloudflare", "needs an API token"),
            ("--acme-dns httpreq --acme-dns-endpoint hook", "https URL"),
            ("--acme-dns-user acme", "no DNS solver"),
            ("--acme-challenge dns-01", "needs a DNS solver"),
            ("--acme-dns-timeout 3h", "between 1s and 2h"),
            ("--acme-eab-kid customer", "needs both"),
        ] {
            self.assert_refused(flags, error);
        }
        self.assert_refused(&self.rfc2136("not*base64"), "not valid base64");
    }

    fn each_misconfiguration_is_explained_until_the_wildcard_is_issued(&self) {
        let address = &self.address;
        let key = self.fixture.write("eab", EAB_KEY);
        let binding = format!("--acme-eab-kid customer --acme-eab-key-file {key}");
        let other = self_signed(&self.fixture, "other");
        self.set(&format!(
            "{} {binding} --acme-dns-resolver {address}",
            self.rfc2136("d3Jvbmc=")
        ));
        self.set("--base-domain apps.example.test --flat-urls on --acme-eab-kid=");
        self.set(&format!(
            "--acme on --acme-directory https://{address}:8443/dir --acme-ca {other}"
        ));
        self.wait_error(WILDCARD, "UnknownIssuer");
        self.set(&format!(
            "--acme-ca {}",
            self.fixture.path("server.pem").display()
        ));
        self.wait_error(WILDCARD, "--acme-eab-kid");
        self.set(&binding);
        self.wait_error(WILDCARD, "the TSIG secret is wrong");
        let slow = self.fixture.write("slow", "");
        self.set(&format!(
            "--acme-dns httpreq --acme-dns-endpoint https://{address}:8443/hook/ --acme-dns-user lego {} --acme-dns-timeout 1s",
            self.secret("password")
        ));
        self.wait_error(WILDCARD, "did not reach all name servers within 1s");
        std::fs::remove_file(slow).unwrap();
        self.set("--acme-dns-timeout 20m");
        self.set(&self.rfc2136(TSIG_SECRET));
        self.assert_refused(
            &format!("--acme-dns-endpoint {address}:54"),
            "supply the secret again",
        );
        self.fixture.deploy(
            "shop",
            &app("web", "v1", "port = \"auto\"\ncpu = \"0.01..1\""),
        );
        self.wait_certificate(HOST, "");
        for command in ["domains settings --json", "audit --json"] {
            let output = self.cli(command).expect(0).stdout;
            assert!(output.contains("rfc2136"), "{output}");
            assert!(!output.contains(TSIG_SECRET) && !output.contains(EAB_KEY));
        }
    }

    fn previews_order_nothing(&self) {
        let serial = self.wait_certificate(HOST, "");
        let orders = self.partners.orders();
        assert!(orders > 0);
        let file = self.fixture.path("shop/optimus.toml").display().to_string();
        for n in 0..PREVIEWS {
            self.cli(&format!("deploy {file} --env pr-{n} --no-wait"))
                .expect(0);
        }
        for n in 0..PREVIEWS {
            assert_eq!(
                self.wait_certificate(&format!("web--pr-{n}--shop.apps.example.test"), ""),
                serial
            );
        }
        self.wait_clean_zone();
        assert_eq!(self.partners.orders(), orders);
    }

    fn cloudflare_solves_a_delegated_challenge(&self) {
        let solver = format!(
            "--acme-dns cloudflare --acme-dns-endpoint https://{}:8443/client/v4",
            self.address
        );
        self.set(&format!("{solver} {}", self.secret("expired")));
        self.fixture.deploy(
            "tenants",
            &app("web", "v1", "domain = \"*.shop.example.test\""),
        );
        self.wait_error("*.shop.example.test", "Invalid access token");
        self.set(&self.secret("api-token"));
        self.wait_certificate("one.shop.example.test", "");
        self.wait_clean_zone();
    }

    fn new_leader_renews_and_removes_the_leftover_record(&mut self) {
        let hook = format!(
            "--acme-dns httpreq --acme-dns-endpoint https://{}:8443/hook/",
            self.address
        );
        self.set(&format!(
            "{hook} --acme-dns-user lego {}",
            self.secret("password")
        ));
        let hold = self.fixture.write("hold", "");
        // Pebble occasionally reuses an authorization, and such a renewal creates no record.
        wait_for("the hook to create a record", || {
            self.cli(&format!("domains renew {WILDCARD}")).expect(0);
            (txt_records(&self.fixture).len() > 1).then_some(())
        });
        let old = self.wait_certificate(HOST, "");
        let leader = self.fixture.runtime.block_on(self.fixture.cluster.leader());
        self.fixture.cluster.servers[leader].kill();
        self.server = (leader + 1) % 3;
        std::fs::remove_file(hold).unwrap();
        self.wait_certificate(HOST, &old);
        self.wait_clean_zone();
    }

    fn revoked_certificate_is_replaced(&self) {
        let old = self.wait_certificate(HOST, "");
        self.fixture.write("revoked", &old);
        // A change of the settings makes the leader query the renewal information again.
        self.set(&self.rfc2136(TSIG_SECRET));
        self.wait_certificate(HOST, &old);
        let certificates = self.cli("domains cert ls --json").expect(0).json();
        assert_eq!(
            certificates["items"].as_array().unwrap().len(),
            2,
            "{certificates}"
        );
    }

    fn cli(&self, line: &str) -> CliOutput {
        self.fixture
            .cluster
            .cli(self.server, &line.split(' ').collect::<Vec<_>>())
    }

    fn set(&self, flags: &str) {
        self.cli(&format!("domains set {flags}")).expect(0);
    }

    fn assert_refused(&self, flags: &str, error: &str) {
        let output = self.cli(&format!("domains set {flags}"));
        assert!(
            output.code != 0 && output.stderr.contains(error),
            "{flags}: {}",
            output.all()
        );
    }

    /// Returns the flag that supplies `secret`.
    fn secret(&self, secret: &str) -> String {
        let file = self.fixture.write("secret", &format!("{secret}\n"));
        format!("--acme-dns-secret-file {file}")
    }

    fn rfc2136(&self, secret: &str) -> String {
        format!(
            "--acme-dns rfc2136 --acme-dns-endpoint {} --acme-dns-user acme {}",
            self.address,
            self.secret(secret)
        )
    }

    fn wait_error(&self, host: &str, error: &str) {
        let mut last = String::new();
        wait_for(&format!("{host} to report {error:?}"), || {
            let domain = self
                .cli(&format!("domains show {host} --json"))
                .expect(0)
                .json();
            let reason = domain["certificate"]["reason"].as_str()?;
            if reason != last {
                eprintln!("{host} reports: {reason}");
                last = reason.to_owned();
            }
            reason.contains(error).then_some(())
        });
    }

    fn wait_clean_zone(&self) {
        wait_for("the challenge records to be removed", || {
            (txt_records(&self.fixture) == ["unrelated"]).then_some(())
        });
    }

    /// Waits until `host` is served with a valid certificate other than `old`, and returns its serial number.
    fn wait_certificate(&self, host: &str, old: &str) -> String {
        let root = self.fixture.path("root.pem").display().to_string();
        let args = ["--fail", "--cacert", &root, "--write-out", "\n%{certs}"];
        wait_for(&format!("a new certificate for {host}"), || {
            let response = self.fixture.curl(0, &format!("https://{host}/"), &args);
            let serial = response
                .stdout
                .lines()
                .find_map(|line| line.strip_prefix("Serial Number:"))?;
            (response.code == 0 && serial != old).then(|| serial.to_owned())
        })
    }
}
