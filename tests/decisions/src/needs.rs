//! A need that no node can meet is reported in one sentence with its fix, by plans, replicas and builds alike.

use optimus_api_types::v1::{NeedView, ReasonView};
use optimus_common::spec::build::toolchains::{
    CUSTOM_ATTRIBUTE, FETCHES_ATTRIBUTE, PHP_EXTENSIONS_ATTRIBUTE, PHP_EXTENSIONS_VARIABLE,
    PROGRAMS_ATTRIBUTE,
};
use optimus_common::spec::database::{ATTRIBUTE, Engine};
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::builds::NO_ELIGIBLE_NODE_TIMEOUT;
use optimus_core::databases::adapt_to_cluster;

use super::builds::SOURCE;
use super::*;

type Attributes<'a> = &'a [(&'a str, &'a str)];

const DOWNLOADS: [(&str, &str); 2] = [
    (FETCHES_ATTRIBUTE, "node,php,postgres,redis,valkey"),
    (PROGRAMS_ATTRIBUTE, "conda-forge"),
];
const POSTGRES_17: &str = "[database.web]\nengine = 'postgres'\nversion = 17";
const IMAGE: &str = "[service.web]\nimage = 'nginx'";

/// Makes a node a Debian 12 host that has finished its search for tools.
fn set_node(
    world: &mut World,
    n: u128,
    attributes: Attributes<'_>,
    change: fn(&mut NodeFingerprint),
) {
    let mut facts = facts(&format!("host-{n}"));
    let common = [
        (ATTRIBUTE, "1"),
        ("agent.protocol", "99"),
        ("os.name", "debian"),
        ("os.version", "12"),
        ("toolchain.bash", "5.2"),
    ];
    for (name, value) in common.iter().chain(attributes) {
        facts.attributes.insert((*name).into(), (*value).into());
    }
    facts.proxy = Some(optimus_common::protocol::ProxyFacts {
        service_names: true,
        ..Default::default()
    });
    change(&mut facts);
    let node = NodeId(id(100 + n));
    world.apply(Command::NodeUp { node, facts });
}

fn world(attributes: Attributes<'_>) -> World {
    let mut world = super::builds::world(1);
    set_node(&mut world, 0, attributes, |_| {});
    world
}

fn downloading(attributes: Attributes<'_>) -> World {
    world(&[&DOWNLOADS[..], attributes].concat())
}

fn parse(world: &World, text: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Some(key("web").project),
        base_dir: "/".into(),
        environment: None,
    };
    let workloads = parse_toml("", text, &context).unwrap().spec.workloads;
    let mut spec = workloads.into_values().next().unwrap();
    adapt_to_cluster(&world.state, &key("web"), &mut spec);
    spec.artifact = spec.build.as_ref().map(|_| SOURCE);
    spec
}

fn planned(world: &World, text: &str) -> Option<NeedView> {
    view::planned_need(&world.state, &key("web"), &parse(world, text))
}

/// Returns the reported sentence with its fix, or an empty text.
fn need(world: &World, text: &str) -> String {
    planned(world, text).map_or_else(String::new, |need| need.detail.to_string())
}

fn build(tool: &str, extensions: &str) -> String {
    format!(
        "[service.web]\nrun = 'app'\nbuild = {{ steps = ['true'], tools = ['{tool}'], env.{PHP_EXTENSIONS_VARIABLE} = '{extensions}' }}"
    )
}

#[test]
fn missing_tool_is_reported_with_the_reason_why_it_is_not_downloaded() {
    let node_22 = build("node >= 22, < 23", "");
    let world = world(&[("toolchain.node", "18.19.0")]);
    assert_eq!(
        need(&world, &node_22),
        "web needs Node.js 22, but host-0 has only 18.19.0 and its downloads are turned off; \
         set `toolchains.fetch = true` in node.toml on host-0, and restart its agent"
    );
    let world = downloading(&[]);
    assert_eq!(need(&world, &node_22), "");
    assert_eq!(need(&world, &build("ffmpeg", "")), "");
    assert_eq!(
        need(&world, &build("gradle >= 8", "")),
        "web needs gradle 8 or later, but host-0 does not have it and cannot download it; \
         install gradle 8 or later on host-0, and restart its agent"
    );
}

#[test]
fn php_that_the_default_source_lacks_is_not_downloadable() {
    let world = downloading(&[]);
    let php_83 = build("php >= 8.3, < 8.4", "");
    assert_eq!(
        need(&world, &php_83),
        "web needs PHP 8.3, but host-0 does not have it and cannot download it; \
         run `optimus init --dockerfile` to build an image instead"
    );
    for range in ["php", "php >= 8.3", "php >= 8.2, < 8.4", "php >= 9, < 10"] {
        assert_eq!(need(&world, &build(range, "")), "", "{range}");
    }
    let ubuntu = downloading(&[("os.name", "ubuntu"), ("os.version", "24.04")]);
    assert!(need(&ubuntu, &php_83).contains("`sudo apt-get install php-cli php-fpm`"));
    let custom = downloading(&[(CUSTOM_ATTRIBUTE, "php")]);
    assert_eq!(need(&custom, &php_83), "");
}

#[test]
fn php_site_needs_fpm_and_its_extensions_on_the_node() {
    let needs = |world: &World, options: &str| {
        let text = format!(
            "[service.web]\nrun = 'optimus serve . --php {options}'\nconstraints = ['toolchain.php exists']"
        );
        let mut spec = parse(world, &text);
        spec.artifact = Some(SOURCE);
        let need = view::planned_need(&world.state, &key("web"), &spec);
        need.map_or_else(String::new, |need| need.detail.to_string())
    };
    let with_php = |extensions| {
        downloading(&[
            ("toolchain.php", "8.2.7"),
            (PHP_EXTENSIONS_ATTRIBUTE, extensions),
        ])
    };
    assert_eq!(
        needs(&with_php("core,mysqli"), ""),
        "web needs PHP-FPM, but host-0 has PHP 8.2.7 without it; \
         run `sudo apt-get install php8.2-fpm` on host-0, and restart its agent"
    );
    assert_eq!(
        needs(&with_php("core,fpm,mysqli"), "--extension mysqli"),
        ""
    );
    assert_eq!(needs(&downloading(&[]), ""), "");
    assert!(
        needs(&downloading(&[]), "--extension mysqli")
            .contains("php8.2-cli php8.2-fpm php8.2-mysql`")
    );
}

#[test]
fn php_extensions_are_missing_only_if_that_is_known() {
    let app = build("php >= 8.2", "dom,gd,pdo_mysql");
    assert_eq!(
        need(&downloading(&[]), &app),
        "web needs the PHP extensions gd, pdo_mysql, but host-0 can provide only a PHP without them; \
         run `sudo apt-get install php8.2-cli php8.2-fpm php8.2-gd php8.2-mysql` on host-0, and restart its agent"
    );
    let host_php = ("toolchain.php", "8.2.7");
    let without_mysql = (PHP_EXTENSIONS_ATTRIBUTE, "core,dom,gd");
    assert_eq!(
        need(&downloading(&[host_php, without_mysql]), &app),
        "web needs the PHP extension pdo_mysql, but host-0 has PHP 8.2.7 without it; \
         run `sudo apt-get install php8.2-mysql` on host-0, and restart its agent"
    );
    let two_versions = ("toolchain.php.versions", "8.4.1,8.2.7");
    for unknown in [
        world(&[host_php]),
        world(&[(FETCHES_ATTRIBUTE, "php")]),
        downloading(&[(CUSTOM_ATTRIBUTE, "php")]),
        downloading(&[host_php, without_mysql, two_versions]),
    ] {
        assert_eq!(need(&unknown, &app), "");
    }
}

#[test]
fn container_engine_is_needed_for_an_image() {
    assert_eq!(
        need(&downloading(&[]), IMAGE),
        "web needs a container engine, but host-0 has none; run `sudo apt-get install docker.io` on host-0, and restart its agent"
    );
    let stopped = downloading(&[("toolchain.dockerd", "26.1.0")]);
    assert!(need(&stopped, IMAGE).ends_with("run `sudo optimus doctor` on host-0"));
    let alpine = downloading(&[("os.name", "alpine")]);
    assert!(need(&alpine, IMAGE).contains("; install Docker on host-0"));
}

#[test]
fn only_nodes_that_could_run_the_workload_count_and_a_searching_one_is_unknown() {
    let mut world = super::builds::world(2);
    set_node(&mut world, 0, &[], |_| {});
    set_node(&mut world, 1, &[], |facts| facts.attributes.clear());
    assert_eq!(need(&world, POSTGRES_17), "");
    let postgres = [("toolchain.postgres", "17.2")];
    set_node(&mut world, 1, &postgres, |_| {});
    assert_eq!(need(&world, POSTGRES_17), "");
    let pinned = format!("{POSTGRES_17}\nconstraints = ['hostname = host-0']");
    assert!(need(&world, &pinned).contains("but host-0 does not have it"));
    assert!(need(&world, IMAGE).contains("but host-0, the best match of 2 nodes, has none"));
    assert_eq!(need(&World::new(0), IMAGE), "");
}

#[test]
fn need_blocks_only_a_deploy_that_would_fail() {
    let mut world = world(&[]);
    let blocks = |world: &World, text: &str| planned(world, text).unwrap().blocks;
    assert!(blocks(&world, IMAGE));
    assert!(!blocks(&world, &format!("{IMAGE}\nreplicas = 0")));
    assert!(!blocks(&world, "[job.web]\nimage = 'nginx'"));
    assert!(!blocks(&world, "[daemon.web]\nimage = 'nginx'"));
    assert!(blocks(&world, &build("node", "").replace("service", "job")));

    // The same file can be deployed again while a workload's engine is away.
    set_node(&mut world, 0, &[], |facts| {
        facts.drivers.push("container".into())
    });
    world.deploy("web", parse(&world, IMAGE));
    world.run(30);
    set_node(&mut world, 0, &[], |_| {});
    assert!(!blocks(&world, IMAGE));
}

#[test]
fn failed_deployment_of_a_database_names_the_installed_version() {
    let mut world = world(&[("toolchain.postgres", "15.18")]);
    super::databases::deploy(&mut world, POSTGRES_17).unwrap();
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::Failed);
    let reason = ReasonView::from(deployment.reason.as_ref().unwrap());
    assert_eq!(
        reason.message,
        "web needs PostgreSQL 17, but host-0 has only 15.18 and its downloads are turned off"
    );
    assert_eq!(reason.hint, "set `version = 15`, which is installed");
    assert_eq!(reason.code, "OPT-2002");
}

#[test]
fn database_with_data_is_not_told_to_change_its_version() {
    let mut world = world(&[("toolchain.postgres", "17.2")]);
    super::databases::deploy(&mut world, POSTGRES_17).unwrap();
    set_node(&mut world, 0, &[("toolchain.postgres", "15.18")], |_| {});
    assert!(need(&world, POSTGRES_17).contains("`toolchains.fetch = true`"));
}

#[test]
fn build_waits_and_fails_with_the_need_of_the_plan() {
    let mut world = downloading(&[]);
    let app = build("php", "gd");
    let expected = need(&world, &app);
    world.deploy("web", parse(&world, &app));
    let reason = |world: &mut World| {
        assert!(world.schedule_builds().is_empty());
        let build = world.state.builds.values().next().unwrap();
        build.reason.as_ref().unwrap().to_string()
    };
    assert_eq!(reason(&mut world), expected);
    world.now = world.now + NO_ELIGIBLE_NODE_TIMEOUT;
    assert_eq!(reason(&mut world), format!("the build failed: {expected}"));
}

#[test]
fn offered_database_version_can_run() {
    let offer = |world: &World, engine| {
        let offer = view::database_offer(&world.state, engine);
        (offer.version, offer.unmet_need.map(|need| need.hint))
    };
    let runs = |version: &str| (version.to_owned(), None);
    let postgres_15 = [("toolchain.postgres", "15.18")];
    assert_eq!(offer(&world(&postgres_15), Engine::Postgres), runs("15"));
    assert_eq!(
        offer(&downloading(&postgres_15), Engine::Postgres),
        runs("17")
    );
    let installed = downloading(&[("toolchain.mariadb", "10.6.18")]);
    assert_eq!(offer(&installed, Engine::Mariadb), runs("10.6"));

    let mut world = downloading(&[]);
    let fix = "run `sudo apt-get install mariadb-server` on host-0, and restart its agent";
    assert_eq!(
        offer(&world, Engine::Mariadb),
        ("10.11".into(), Some(fix.into()))
    );
    let newer = "[database.web]\nengine = 'mariadb'\nversion = '11.8'";
    assert!(need(&world, newer).contains("`sudo apt-get install docker.io`"));
    set_node(&mut world, 0, &[], |facts| {
        facts.drivers.push("container".into())
    });
    assert_eq!(offer(&world, Engine::Mariadb), runs("11.8"));
}

#[test]
fn plan_names_the_tools_that_no_node_has_yet() {
    let downloads =
        |world: &World| view::planned_downloads(&world.state, &parse(world, POSTGRES_17));
    assert_eq!(downloads(&downloading(&[])), ["PostgreSQL 17"]);
    assert!(downloads(&downloading(&[("toolchain.postgres", "17.2")])).is_empty());
}
