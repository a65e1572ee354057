//! Warnings about resource settings that are valid, but known to fail under load.

use super::{InheritedFields, WorkloadSpec};
use crate::{Bytes, Millicores, Name};

/// Images whose stock configuration needs more than the default memory.
const DATABASE_IMAGES: &str = "postgres postgresql postgis pgvector timescaledb mysql mariadb mongo clickhouse-server \
    elasticsearch opensearch cassandra rabbitmq";
/// Below this limit, the caches and buffers of their stock configuration do not fit.
const DATABASE_MEMORY_MIN: Bytes = Bytes::mib(256);
/// Below this request, light traffic already exceeds a CPU target.
const AUTOSCALED_REQUEST_MIN: Millicores = Millicores(100);

impl WorkloadSpec {
    /// Returns the name of the workload's image, such as `postgres`, if it is a well-known database that Optimus does not manage.
    pub fn database_image(&self) -> Option<&str> {
        // With another entrypoint and no data, the image only provides client programs.
        self.container()
            .filter(|_| self.database.is_none())
            .filter(|container| {
                container.entrypoint.is_none() || !self.placement.volumes.is_empty()
            })
            .and_then(|container| container.image.rsplit('/').next()?.split([':', '@']).next())
            .filter(|image| DATABASE_IMAGES.split(' ').any(|known| known == *image))
    }
}

pub(super) fn warnings(
    name: &Name,
    spec: &WorkloadSpec,
    inherited: InheritedFields,
) -> Vec<String> {
    let mut notes = Vec::new();
    let limit = spec.resources.memory_limit;
    if let Some(image) = spec.database_image()
        && spec.kind != super::Kind::Job
        && (inherited.memory || limit < DATABASE_MEMORY_MIN)
    {
        let which = if inherited.memory {
            "the default"
        } else {
            "a limit"
        };
        let managed = match image {
            "postgres" | "postgresql" | "mariadb" | "mysql" => {
                ", or use a `[database.NAME]` table, which also sets up backups"
            }
            _ => "",
        };
        notes.push(format!("{name}: {image} will run out of memory under load with {which} of {limit}; set `memory = \"256M..2G\"`{managed}"));
    }
    if let Some(target) = spec.autoscale.as_ref().and_then(|policy| policy.cpu)
        && let Some(request) = spec.resources.cpu_request
        && request < AUTOSCALED_REQUEST_MIN
    {
        notes.push(format!("{name}: replicas are added above {target}% of the CPU request, which is only {request}; raise it, as in `cpu = \"0.5..2\"`"));
    }
    notes
}
