//! Proves by connection attempts that an exposed port is reachable only from its environment and by grant.

use optimus_tests::harness::{CliOutput, wait_for};

use super::support::{IngressCluster, NodeOptions, app, on_node};
use crate::engine::IMAGE;

const ROW: &str = "eleven-hammers";
const LONG_NAME: &str = "db.prod.shop.internal";
/// The kinds of workload that the proxy recognizes in different ways, as names and fields.
const CLIENTS: [(&str, &str); 4] = [
    ("dynamic-user", ""),
    // Both projects run this one as the same user.
    ("shared-user", "user = \"nobody\""),
    ("private-network", "expose = 9000\nhealth = \"none\""),
    ("container", "image = \"IMAGE\"\ncontainer.pull = \"never\""),
];

/// Returns one idle service of each kind, all on the database's node.
fn clients() -> String {
    let table = |(name, fields): (&str, &str)| {
        let fields = fields.replace("IMAGE", IMAGE);
        format!(
            "[service.{name}]\nrun = [\"sleep\", \"3600\"]\ncpu = 0.1\nmemory = \"16M..64M\"\n{}\n{fields}\n",
            on_node(0)
        )
    };
    CLIENTS.map(table).concat()
}

fn shop(grants: &str) -> String {
    // Root can read the program wherever it was built.
    app(
        "db",
        ROW,
        &format!("expose = 5432\nuser = \"root\"\n{}\n{grants}", on_node(0)),
    ) + &clients()
}

/// Returns a script that prints the database's response, or else the error and `failed`.
fn attempt(target: &str) -> String {
    format!(
        "RES_OPTIONS='timeout:1 attempts:1' busybox wget -qO- http://{target}/ 2>&1 || echo failed"
    )
}

fn is_connected(output: CliOutput) -> bool {
    let text = output.expect(0).stdout;
    assert_ne!(
        text.contains(ROW),
        text.contains("wget: ") && text.ends_with("failed\n"),
        "unexpected output: {text}"
    );
    text.contains(ROW)
}

#[test]
fn exposed_port_is_reachable_only_from_its_environment_until_access_is_granted() {
    let cluster = IngressCluster::start_with(
        1,
        2,
        NodeOptions {
            engines: 1,
            dynamic_users: true,
        },
    );
    cluster.deploy("shop", &shop(""));
    cluster.deploy("billing", &clients());
    let reaches = |key: &str, target: &str| is_connected(cluster.exec(key, &attempt(target)));

    let hosts = cluster
        .exec("shop/prod/shared-user", "cat /etc/hosts")
        .expect(0)
        .stdout;
    let address = hosts
        .lines()
        .find(|line| line.contains(LONG_NAME))
        .and_then(|line| line.split_whitespace().next());
    let address = address.unwrap_or_else(|| panic!("db has no address: {hosts}"));
    let by_name = format!("{LONG_NAME}:5432");
    let by_address = format!("{address}:5432");
    let direct = [
        by_address.clone(),
        format!("{address}:7604"),
        "127.0.0.1:5432".to_owned(),
        format!("{}:5432", cluster.address(0)),
    ];

    for (client, _) in CLIENTS {
        for target in ["db:5432", &by_name, &by_address] {
            assert!(
                reaches(&format!("shop/prod/{client}"), target),
                "{client} of the same environment cannot reach {target}"
            );
        }
        for target in direct.iter().chain([&by_name]) {
            assert!(
                !reaches(&format!("billing/prod/{client}"), target),
                "{client} of another project reached {target}"
            );
        }
    }
    for node in 0..2 {
        for target in &direct {
            let output = cluster
                .command_on(node, "sh")
                .args(["-c", &attempt(target)])
                .output()
                .unwrap();
            assert!(
                !is_connected(CliOutput::from_output(output)),
                "root on host-{node} reached {target}"
            );
        }
    }

    cluster.deploy("shop", &shop("allow_from = [\"billing/prod/shared-user\"]"));
    wait_for("the grant to take effect", || {
        reaches("billing/prod/shared-user", &by_name).then_some(())
    });
    for client in ["dynamic-user", "private-network", "container"] {
        assert!(
            !reaches(&format!("billing/prod/{client}"), &by_address),
            "a grant to another workload admitted {client}"
        );
    }

    cluster.deploy("shop", &shop("allow_from = [\"billing\"]"));
    for (client, _) in CLIENTS {
        wait_for(&format!("the grant to admit {client}"), || {
            reaches(&format!("billing/prod/{client}"), &by_name).then_some(())
        });
    }

    cluster.deploy("shop", &shop(""));
    wait_for("the grant to be revoked", || {
        (!reaches("billing/prod/shared-user", &by_address)).then_some(())
    });
    assert!(reaches("shop/prod/shared-user", &by_address));
}
