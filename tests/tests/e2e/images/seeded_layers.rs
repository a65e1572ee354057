//! An unprotected environment builds on a copy of the layers of a protected one.

use super::{SERVE, buildkit_config, cluster_with_config, served_file};
use crate::engine::{Engine, IMAGE};

#[test]
fn unprotected_environment_starts_from_the_layers_of_production() {
    for config in [String::new(), buildkit_config()] {
        let engine = Engine::new();
        let sandbox = cluster_with_config(&engine, 50, &config);
        let dockerfile = format!(
            "FROM {IMAGE}\nRUN cat /proc/sys/kernel/random/uuid >/stamp; touch /gone\nRUN busybox rm /gone\nCOPY page /\n{SERVE}"
        );
        let deploy = |environment: &str| {
            let file = "name = 'web'\nproject = 'shop'\nport = 'auto'\ncontainer.ports.http = 8080\nbuild.dockerfile = 'Dockerfile'";
            let files = [
                ("optimus.toml", file),
                ("Dockerfile", &dockerfile),
                ("page", environment),
            ];
            let dir = sandbox.project("shop", &files);
            let args = ["deploy", dir.to_str().unwrap(), "--env", environment];
            if environment == "prod" {
                sandbox.run(&[&args[..], &["--no-wait"]].concat()).expect(0);
                sandbox.run(&["approve", "shop/prod/web"]).expect(0);
            } else {
                sandbox.run(&args).expect(0);
            }
            let read = |path| served_file(&sandbox, &format!("shop/{environment}/web"), path);
            assert_eq!(read("/page").as_deref(), Some(environment));
            assert_eq!(read("/gone"), None);
            read("/stamp").unwrap()
        };
        let protect = ["env", "create", "shop/prod", "--protected"];
        sandbox.run(&protect).expect(0);
        assert_eq!(deploy("prod"), deploy("staging"), "{config}");
    }
}
