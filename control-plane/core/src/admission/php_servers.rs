//! Refuses a release that would show visitors PHP's development server, which sends them `.env` and databases.

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::php_dev_server::DevelopmentServer;

use super::{Refusal, Trial};
use crate::state::DeploymentTrigger;

/// A workload that already runs such a server can still be restarted, scaled and rolled back, and can get new secrets.
/// That exposes nothing more, and may repair an outage.
pub(super) fn check(trial: &Trial<'_>) -> Result<(), Refusal> {
    let is_exposed = |key: &WorkloadKey| {
        (trial.before.configured_release(key))
            .is_some_and(|release| release.spec.exposed_development_server().is_some())
    };
    for (deployment, release) in trial.started() {
        if let Some(server) = release.spec.exposed_development_server()
            && (deployment.trigger == DeploymentTrigger::Deploy || !is_exposed(&release.key))
        {
            return Err(Refusal::DevelopmentServer {
                key: release.key.clone(),
                hint: hint(&release.spec, &server),
            });
        }
    }
    Ok(())
}

fn hint(spec: &WorkloadSpec, server: &DevelopmentServer) -> String {
    if spec.container().is_some() {
        return "use the image that `optimus init --dockerfile` writes, or serve only a public directory with `-t`".to_owned();
    }
    let command = server.replace_in(&spec.run.display());
    let mut hint = format!("change the command to `{command}`");
    if let Some(router) = &server.router {
        hint += &format!(", and require {router} from {}/index.php", server.root);
    }
    if server.has_settings {
        hint += &format!(", and move PHP's settings to {}/.user.ini", server.root);
    }
    hint
}
