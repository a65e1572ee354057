//! Commands, metrics and notifications follow the primary.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::*;
use crate::databases::assert_fails;
use crate::monitoring::notifications::Endpoint;

fn leader_metrics(site: &Site) -> String {
    let cluster = &site.hosts.cluster;
    site.hosts.runtime.block_on(async {
        let response = cluster.api.stream(cluster.leader().await, "/metrics").await;
        response.unwrap().text().await.unwrap()
    })
}

#[test]
fn commands_metrics_and_notifications_follow_the_primary() {
    let mut site = Site::start(0);
    let run = |site: &Site, line: &str| site.cli(&Vec::from_iter(line.split(' ')));
    let create = "db create db --project shop --env prod --engine postgres --standby";
    run(&site, &format!("{create} --version {}", site.version)).expect(0);
    let (first, second) = site.wait_in_sync();
    let shell = |query| {
        site.cli(&["db", "shell", DB, "--", "-qAtc", query])
            .expect(0)
            .stdout
    };
    shell("create table orders as select 1 as n");
    run(&site, "db switchover db").expect(0);
    assert_eq!(shell("update orders set n = 2 returning n"), "2\n");
    assert_eq!(site.wait_in_sync(), (second, first));
    assert!(
        run(&site, "audit --json")
            .stdout
            .contains("switch_over_database")
    );

    let dump = site
        .hosts
        .write("dump.sql", &run(&site, "db dump db").expect(0).stdout);
    shell("update orders set n = 3");
    site.cli(&["db", "import", DB, &dump, "--yes"]).expect(0);
    assert_eq!(shell("select n from orders"), "2\n");
    for (target, host) in [("db", second), ("db-0", first)] {
        let output = run(&site, &format!("exec {target} -- printenv OPTIMUS_NODE"));
        assert_eq!(output.expect(0).stdout.trim(), format!("host-{host}"));
    }

    wait_for("the roles and the lag in the metrics", || {
        let metrics = leader_metrics(&site);
        let role = format!("role{{node=\"host-{second}\",replica=\"db-1\",role=\"primary\",");
        [
            (role.as_str(), 1),
            ("standby_in_sync{", 1),
            ("failover_safe{", 1),
            ("standby_lag_bytes{", 0),
        ]
        .iter()
        .all(|(series, value)| {
            metrics.contains(&format!(
                "optimus_database_{series}workload=\"{DB}\"}} {value}\n"
            ))
        })
        .then_some(())
    });
    assert!(run(&site, "db --json").json()["items"][0]["usage"]["lag_bytes"].is_u64());
    let table = run(&site, "db").stdout;
    assert!(table.contains(&format!("db-1 on host-{second}")), "{table}");

    let old_url = run(&site, "db url db").expect(0).stdout;
    run(&site, "db rotate-password db").expect(0);
    let new_url = run(&site, "db url db").expect(0).stdout;
    wait_for("the rotation's deployment to end", || {
        (run(&site, "db --json").json()["items"][0]["phase"] == "ready").then_some(())
    });

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let endpoint = Arc::new(Endpoint::default());
    endpoint.is_open.store(true, Ordering::SeqCst);
    let url = runtime.block_on(endpoint.clone().serve(site.hosts.network().client().into()));
    let file = site.hosts.write("url", &url);
    run(
        &site,
        &format!("notifications add pager --kind=webhook --group-wait=0s --url-file={file}"),
    )
    .expect(0);
    let (primary, standby) = site.wait_in_sync();
    site.inject(Fault::PowerOff, primary);
    let summary = format!("failed over from host-{primary} to host-{standby}");
    wait_for("the notification of the failover", || {
        endpoint
            .accepted
            .lock()
            .iter()
            .any(|body| body.to_string().contains(&summary))
            .then_some(())
    });
    let status = run(&site, "status").all();
    assert!(
        status.contains("no redundancy") && !status.contains("volume move"),
        "{status}"
    );
    let log_in =
        |url: &str| site.cli(&["db", "shell", DB, "--", "-wd", url.trim(), "-c", "select"]);
    wait_for("a login with the new password", || {
        (log_in(&new_url).code == 0).then_some(())
    });
    assert_fails(&log_in(&old_url), "password authentication failed");

    site.hosts.heal();
    run(&site, "rm db --yes").expect(0);
    wait_for("both instances to release the volume", || {
        (run(&site, "volume --json").json()["items"][0]["orphan"] == true).then_some(())
    });
    assert!(site.volume(primary).exists() && site.volume(standby).exists());
    run(&site, "volume rm shop/prod/db-data --files --yes").expect(0);
    assert!((0..HOSTS).all(|host| !site.volume(host).exists()));
}
