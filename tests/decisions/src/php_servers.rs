//! Admission keeps PHP's development server away from visitors.

use optimus_core::admission::{self, Facts, Request};

use super::fleet::*;
use super::*;

const LEAKING: &str = "run = 'php -S 0.0.0.0:$PORT'\nport = 'auto'";

fn app(settings: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv".into(),
        environment: None,
    };
    let parsed = parse_toml("optimus.toml", &format!("name = 'a'\n{settings}"), &context);
    parsed.unwrap().spec.workloads.into_values().next().unwrap()
}

/// Returns the hint if admission refuses a command.
fn refusal(fleet: &Fleet, command: Command) -> Option<String> {
    let actor = Actor {
        principal: "user ana".into(),
        by: None,
        address: String::new(),
        operation: String::new(),
        object: String::new(),
        request: String::new(),
        trace: None,
    };
    let request = Request::from(command);
    let trial = request.trial(&fleet.state, actor, fleet.now);
    let verdict = admission::admit(&trial, &Facts::default(), request);
    verdict.err().map(|refusal| refusal.hint())
}

fn deploy(settings: &str) -> Command {
    Command::Deploy {
        items: vec![DeployItem {
            key: key("web"),
            spec: Arc::new(app(settings)),
            source: None,
            file: None,
            deployment: DeploymentId(uuid::Uuid::max()),
            provenance: Default::default(),
        }],
    }
}

#[test]
fn reachable_development_server_is_refused_with_its_replacement() {
    let fleet = Fleet::new(1);
    for (settings, expected) in [
        (LEAKING, "`optimus serve . --php`"),
        (
            "run = 'php artisan serve --port 8000'\nexpose = 8000",
            "`optimus serve public --php --port 8000`",
        ),
        (
            "run = 'php -S localhost:$PORT -t web router.php'\nport = 'auto'",
            "`optimus serve web --php`, and require router.php from web/index.php",
        ),
    ] {
        let hint = refusal(&fleet, deploy(settings)).expect(settings);
        assert!(hint.ends_with(expected), "{hint}");
    }
}

#[test]
fn development_server_without_visitors_or_project_files_is_admitted() {
    let fleet = Fleet::new(1);
    for settings in [
        "run = 'php -S 0.0.0.0:9000'",
        "run = 'php -S 127.0.0.1:9000 mock.php & exec ./app'\nport = 'auto'",
        "run = 'php -S 0.0.0.0:80'\nimage = 'adminer:5'\nexpose = 80",
    ] {
        assert_eq!(refusal(&fleet, deploy(settings)), None, "{settings}");
    }
}

#[test]
fn running_development_server_can_restart_but_gets_no_new_release() {
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", app(LEAKING));
    fleet.advance(60);
    let restart = Command::Restart {
        key: key("web"),
        deployment: DeploymentId(uuid::Uuid::max()),
    };
    assert_eq!(refusal(&fleet, restart), None);
    let edited = deploy(&format!("{LEAKING}\nenv.EDITION = '2'"));
    assert!(refusal(&fleet, edited).is_some());
}
