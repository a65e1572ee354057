//! Warns before a new value of a secret locks clients out of a database container. The official images apply their
//! password variables only to an empty data directory.

use optimus_api_types::v1::{Secret, Workload};
use optimus_common::spec::WorkloadSpec;

use crate::client::Session;

/// The variables that database images read only when they create their data.
const FIRST_START_VARIABLES: [&str; 6] = [
    "POSTGRES_PASSWORD",
    "MYSQL_PASSWORD",
    "MYSQL_ROOT_PASSWORD",
    "MARIADB_PASSWORD",
    "MARIADB_ROOT_PASSWORD",
    "MONGO_INITDB_ROOT_PASSWORD",
];

/// Returns a warning if a database will keep the old value of the secret at the API path `path`.
///
/// The secret may be new, and a caller may be allowed to set it without being allowed to read. So a failed request only
/// means that there is no warning.
pub(super) async fn stale_password(session: &Session, path: &str) -> Option<String> {
    let client = &session.client;
    let secret = client
        .get::<Secret>(path, &[], "cannot read the secret")
        .await
        .ok()?
        .value;
    // A workload that still waits for the secret has no data yet.
    let has_started = |workload: &Workload| {
        secret
            .readers
            .iter()
            .any(|reader| reader.workload == workload.key.workload && reader.version.is_some())
    };
    if secret.readers.is_empty() {
        return None;
    }
    let query = [
        ("project", secret.project.to_string()),
        ("environment", secret.environment.to_string()),
    ];
    let workloads = client
        .list::<Workload>("/v1/workloads", &query, "cannot list workloads")
        .await
        .ok()?
        .items;
    let (database, variable) = workloads
        .iter()
        .filter(|workload| has_started(workload))
        .find_map(|workload| {
            Some((
                &workload.key.workload,
                first_start_variable(&workload.spec, &secret.name)?,
            ))
        })?;
    Some(format!(
        "{database} will keep its old password, because its image reads {variable} only at the first start. \
         Clients with the new value cannot log in until you set the same password inside the database. \
         For a [database.NAME], `optimus db rotate-password` does both."
    ))
}

/// Returns the variable through which a database image with persistent data gets the secret as its initial password.
fn first_start_variable(spec: &WorkloadSpec, secret: &str) -> Option<&'static str> {
    spec.database_image()
        .filter(|_| !spec.placement.volumes.is_empty())?;
    let has_secret = |secrets: &[String]| secrets.iter().any(|name| name == secret);
    FIRST_START_VARIABLES.into_iter().find(|variable| {
        let path = spec.env.get(&format!("{variable}_FILE"));
        let mut files = spec
            .runtime
            .files
            .values()
            .filter(|file| has_secret(&file.secrets));
        (*variable == secret && has_secret(&spec.secrets))
            || spec
                .runtime
                .env_references
                .get(*variable)
                .is_some_and(|secrets| has_secret(secrets))
            || files.any(|file| {
                (path.is_some() && file.at.as_ref() == path)
                    || (file.variables && file.template.contains(&format!("{variable}=")))
            })
    })
}
