//! Compares `optimus nodes impact` with what happens when a host loses power.

use optimus_common::Span;
use optimus_tests::harness::{bin_dir, wait_for};
use serde_json::Value;

use super::dns_records::partners::RESOLVER_PORT;
use super::hosts::{Fault, HOSTS, ThreeHosts};
use super::load::{Load, Methods};
use super::shop::{self, DOMAIN, PARTS, Shop, unix_seconds};

/// A gap of this many seconds between writes is a pause. The loss of a host takes longer to detect.
const PAUSE_MIN: f64 = 3.0;
const REQUEST_RATE: u32 = 30;

/// Returns the entry of `subject` in the output of `optimus nodes impact NODE --json`.
pub fn predicted(report: &Value, subject: &str) -> Value {
    let mut impacts = report["hosts"][0]["impacts"].as_array().unwrap().iter();
    let found = impacts.find(|impact| impact["subject"] == subject);
    found
        .unwrap_or_else(|| panic!("no {subject} in {report:#}"))
        .clone()
}

#[test]
fn lost_host_has_the_predicted_impact() {
    let (fixture, shop) = Shop::start(&bin_dir());
    let mut hosts = ThreeHosts::of(fixture);
    let status = hosts.cli(&["status", "--all", "--json"]).stdout;
    assert!(status.contains("single_point_of_failure"), "{status}");
    let text = hosts.cli(&["nodes", "impact"]).expect(0).stdout;
    println!("{text}");
    let headline = format!("If host-{} is lost: some parts stay down", shop.data_host);
    assert!(text.starts_with(&headline), "{text}");
    assert_ne!(hosts.cli(&["nodes", "impact", "host-9"]).code, 0);
    let report = impact(&hosts, shop.data_host);
    assert_eq!(predicted(&report, "ingress")["outcome"], "at_risk");
    assert_eq!(predicted(&report, "shop/prod/db")["data_loss"], "none");
    wait_for("the default copy of the backup on another host", || {
        let report = impact(&hosts, shop.data_host);
        (predicted(&report, "shop/prod/files")["data_loss"] == "recent").then_some(())
    });

    shop::manage_records(&hosts);
    let rounds = std::env::var("OPTIMUS_LOST_HOSTS").map_or(1, |n| n.parse().unwrap());
    for lost in (0..HOSTS).cycle().skip(shop.data_host).take(rounds) {
        shop::wait_for_records(&hosts, RESOLVER_PORT, 0..HOSTS);
        lose_host(&mut hosts, &shop, lost);
        hosts.heal();
        shop.expect_no_loss(&hosts);
    }
}

/// Turns a host off while it has the leader, and compares each part with its prediction.
fn lose_host(hosts: &mut ThreeHosts, shop: &Shop, lost: usize) {
    let others = [1, 2].map(|step| (lost + step) % HOSTS);
    hosts.make_leader(lost);
    let report = wait_for("the new leader to see all servers", || {
        Some(impact(hosts, lost)).filter(|report| outcome(report, "control plane") == "pauses")
    });
    let addresses = others.map(|host| hosts.address(host));
    let load = Load::with_backpressure(
        &hosts.runtime,
        &addresses,
        DOMAIN,
        Methods::Get,
        REQUEST_RATE,
    );
    load.expect_served_by("v1", "the start");

    let lost_at = unix_seconds();
    hosts.inject(Fault::PowerOff(lost));
    shop::wait_for_records(hosts, 53, others);
    let corrected_at = unix_seconds();
    println!(
        "host-{lost} left the zone after {:.1} s",
        corrected_at - lost_at
    );
    shop::wait_for_records(hosts, RESOLVER_PORT, others);
    expect_pause(&report, "ingress", unix_seconds() - lost_at);

    let cli = |args: &[&str]| hosts.cluster.cli(others[0], args);
    wait_for("web to be replaced", || {
        let list: Value =
            serde_json::from_str(&cli(&["ps", "shop/prod/web", "--json"]).stdout).ok()?;
        let is_serving =
            |r: &&Value| r["ready"] == true && r["node_name"] != format!("host-{lost}");
        (list["items"].as_array()?.iter().filter(is_serving).count() == 3).then_some(())
    });
    load.expect_served_by("v1", "the loss of a host");
    assert_eq!(load.stop(), [""; 0]);
    assert_eq!(outcome(&report, "shop/prod/web"), "serves");

    for part in PARTS {
        let subject = format!("shop/prod/{part}");
        let expected = outcome(&report, &subject);
        if expected != "down" {
            shop.wait_for_write(part);
        }
        let pause = shop.longest_pause(part, lost_at);
        let observed = match shop.has_written(part, corrected_at) {
            false => "down",
            true if pause < PAUSE_MIN => "serves",
            true => "pauses",
        };
        assert_eq!(
            observed, expected,
            "{subject}, with a gap of {pause} s: {report:#}"
        );
        match observed {
            "pauses" => expect_pause(&report, &subject, pause),
            _ => println!("{subject}: {observed}, as predicted"),
        }
    }
    let status = cli(&["status", "--all", "--json"]).stdout;
    assert_eq!(
        status.contains("volume_node_down"),
        lost == shop.data_host,
        "{status}"
    );
    // The two servers that are left cannot lose another.
    assert_eq!(outcome(&impact(hosts, others[0]), "control plane"), "down");
}

fn impact(hosts: &ThreeHosts, host: usize) -> Value {
    let args = ["nodes", "impact", &format!("host-{host}"), "--json"];
    hosts.cluster.cli(host, &args).expect(0).json()
}

/// A part that the report does not list keeps serving.
fn outcome<'a>(report: &'a Value, subject: &str) -> &'a str {
    let mut impacts = report["hosts"][0]["impacts"].as_array().unwrap().iter();
    let found = impacts.find(|impact| impact["subject"] == subject);
    found.map_or("serves", |impact| impact["outcome"].as_str().unwrap())
}

fn expect_pause(report: &Value, subject: &str, seconds: f64) {
    assert_eq!(outcome(report, subject), "pauses", "{report:#}");
    let pause: Span = serde_json::from_value(predicted(report, subject)["pause"].clone()).unwrap();
    println!("{subject} paused for {seconds:.1} s, and {pause} was predicted");
    // The factor allows for a machine that runs other tests.
    assert!(seconds <= 2.0 * pause.as_duration().as_secs_f64());
}
