//! The `[backup.instance_role]` section of `node.toml`, which lets backups use the host's cloud role.
//!
//! The role belongs to the host, so its operator decides which projects may use it, for which buckets, and where its
//! credentials come from. A project chooses none of these.

use std::collections::BTreeMap;

use optimus_common::Name;
use optimus_common::backup::RoleEndpoint;
use optimus_common::secret::SecretValue;
use optimus_common::spec::backup::destination::{BackupDestination, Bucket};
use serde::Deserialize;

const EC2_METADATA_URL: &str = "http://169.254.169.254";
/// The base of `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.
const ECS_CREDENTIALS_URL: &str = "http://169.254.170.2";

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceRole {
    source: RoleSource,
    /// Replaces the source's standard URL.
    endpoint: Option<String>,
    /// The buckets, each with a prefix, that each project may access with the role.
    destinations: BTreeMap<Name, Vec<AllowedBucket>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RoleSource {
    /// The EC2 instance metadata service, version 2 (IMDSv2).
    Ec2,
    /// The container credentials endpoint of ECS and EKS Pod Identity.
    Container,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(try_from = "String")]
struct AllowedBucket(Bucket);

impl TryFrom<String> for AllowedBucket {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match BackupDestination::parse(&text) {
            Ok(BackupDestination::S3(bucket)) => Ok(AllowedBucket(bucket)),
            Err(why) if text.starts_with("s3://") => {
                Err(format!("backup.instance_role.destinations: {why}"))
            }
            _ => Err(format!(
                "backup.instance_role.destinations: expected s3://BUCKET/PREFIX, found `{text}`"
            )),
        }
    }
}

impl InstanceRole {
    /// Returns the operator's entry that lets `project` access `bucket`. The endpoints must be equal, because each request
    /// shows the role's session token to that server.
    pub fn allowed_entry(&self, project: &Name, bucket: &Bucket) -> Option<&Bucket> {
        self.destinations
            .get(project)?
            .iter()
            .map(|allowed| &allowed.0)
            .find(|allowed| {
                let is_below = allowed.prefix.is_empty()
                    || format!("{}/", bucket.prefix).starts_with(&format!("{}/", allowed.prefix));
                allowed.name == bucket.name && allowed.endpoint == bucket.endpoint && is_below
            })
    }

    /// Returns where the role's credentials come from. `variable` reads the agent's own environment.
    pub fn credentials_endpoint(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<RoleEndpoint, String> {
        if self.source == RoleSource::Ec2 {
            return Ok(RoleEndpoint::Ec2 {
                url: self
                    .endpoint
                    .as_deref()
                    .unwrap_or(EC2_METADATA_URL)
                    .trim_end_matches('/')
                    .to_owned(),
            });
        }
        let relative = || {
            variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
                .map(|path| format!("{ECS_CREDENTIALS_URL}{path}"))
        };
        let url = self
            .endpoint
            .clone()
            .or_else(relative)
            .or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI"));
        let url = url.ok_or("the agent has no AWS_CONTAINER_CREDENTIALS_FULL_URI; set backup.instance_role.endpoint in node.toml")?;
        let token = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN")
            .map(SecretValue::new)
            .transpose()
            .map_err(|error| error.to_string())?;
        Ok(RoleEndpoint::Container {
            url,
            token,
            token_file: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(Into::into),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn role(settings: &str) -> InstanceRole {
        toml::from_str(&format!(
            "{settings}\ndestinations.shop = [\"s3://acme/optimus\"]"
        ))
        .unwrap()
    }

    #[test]
    fn role_is_limited_to_the_listed_projects_and_buckets() {
        let role = role("source = \"ec2\"\nendpoint = \"http://127.0.0.1:1\"");
        let is_allowed = |project: &str, to: &str| {
            role.allowed_entry(
                &project.parse().unwrap(),
                &AllowedBucket::try_from(to.to_owned()).unwrap().0,
            )
            .is_some()
        };
        assert!(
            is_allowed("shop", "s3://acme/optimus")
                && is_allowed("shop", "s3://acme/optimus/db?region=eu-west-1")
        );
        assert!(!is_allowed("blog", "s3://acme/optimus"));
        for to in [
            "s3://acme",
            "s3://acme/optimus-2",
            "s3://other/optimus",
            "s3://acme/optimus?endpoint=http://127.0.0.1:2",
        ] {
            assert!(!is_allowed("shop", to), "{to}");
        }
        let error =
            toml::from_str::<InstanceRole>("source = \"ec2\"\ndestinations.shop = [\"/mnt\"]")
                .unwrap_err();
        assert!(
            error.to_string().contains("expected s3://BUCKET/PREFIX"),
            "{error}"
        );
    }

    #[test]
    fn endpoint_comes_from_the_node_file_or_the_agents_environment() {
        let ec2 = role("source = \"ec2\"\nendpoint = \"http://127.0.0.1:1/\"")
            .credentials_endpoint(|_| None);
        assert!(matches!(ec2, Ok(RoleEndpoint::Ec2 { url }) if url == "http://127.0.0.1:1"));
        let container = role("source = \"container\"");
        let found = container.credentials_endpoint(|name| {
            name.ends_with("FULL_URI")
                .then(|| "http://127.0.0.1:2/v1".to_owned())
        });
        assert!(
            matches!(found, Ok(RoleEndpoint::Container { url, token: None, token_file: None }) if url == "http://127.0.0.1:2/v1")
        );
        assert!(
            container
                .credentials_endpoint(|_| None)
                .unwrap_err()
                .contains("set backup.instance_role.endpoint")
        );
    }
}
