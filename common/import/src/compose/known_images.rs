//! What the importer knows about common images, because it does not query registries.

use super::project::Service;

/// The class of an image, which selects its default memory request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Database,
    Jvm,
}

/// Words of repository names, with the ports that such an image listens on.
const IMAGES: [(&str, &[u16], Size); 29] = [
    (
        "postgres postgresql postgis pgvector pgvecto-rs timescaledb timescaledb-ha pgautoupgrade paradedb",
        &[5432],
        Size::Database,
    ),
    (
        "mysql mysql-server mariadb percona percona-server",
        &[3306],
        Size::Database,
    ),
    (
        "mongo mongodb mongodb-community-server",
        &[27017],
        Size::Database,
    ),
    (
        "redis redis-stack redis-stack-server redismod valkey keydb dragonfly",
        &[6379],
        Size::Small,
    ),
    ("clickhouse clickhouse-server", &[8123, 9000], Size::Jvm),
    ("elasticsearch opensearch", &[9200], Size::Jvm),
    ("mssql/server azure-sql-edge", &[1433], Size::Jvm),
    ("kafka cp-kafka redpanda", &[9092], Size::Jvm),
    ("zookeeper cp-zookeeper", &[2181], Size::Database),
    ("cassandra", &[9042], Size::Jvm),
    ("neo4j", &[7474, 7687], Size::Jvm),
    ("keycloak", &[8080], Size::Jvm),
    ("tika", &[9998], Size::Database),
    ("rabbitmq", &[5672], Size::Database),
    ("couchdb", &[5984], Size::Database),
    ("influxdb", &[8086], Size::Database),
    ("minio", &[9000], Size::Database),
    ("meilisearch", &[7700], Size::Database),
    ("qdrant", &[6333, 6334], Size::Database),
    ("typesense", &[8108], Size::Database),
    ("prometheus", &[9090], Size::Database),
    ("memcached", &[11211], Size::Small),
    ("nats", &[4222], Size::Small),
    ("etcd", &[2379], Size::Small),
    ("eclipse-mosquitto", &[1883], Size::Small),
    ("mailpit mailhog", &[1025, 8025], Size::Small),
    ("gotenberg grafana", &[3000], Size::Database),
    ("nginx httpd caddy wordpress", &[80], Size::Small),
    ("immich-machine-learning", &[3003], Size::Jvm),
];

/// Official images whose entrypoint is `docker-entrypoint.sh`.
const STANDARD_ENTRYPOINT: [&str; 12] = [
    "postgres",
    "postgis/postgis",
    "pgvector/pgvector",
    "timescale/timescaledb",
    "eqalpha/keydb",
    "mysql",
    "mariadb",
    "mongo",
    "redis",
    "valkey/valkey",
    "rabbitmq",
    "memcached",
];

/// Returns the image reference without its tag and digest.
fn repository<'v>(service: &'v Service<'_>) -> Option<&'v str> {
    let name = service.fields.get("image")?.as_str()?.split('@').next()?;
    Some(
        name.rsplit_once(':')
            .filter(|(_, tag)| !tag.contains('/'))
            .map_or(name, |(name, _)| name),
    )
}

/// Returns the default ports and the class of a service's image.
pub(super) fn lookup(service: &Service<'_>) -> (&'static [u16], Size) {
    let path = format!("/{}", repository(service).unwrap_or(""));
    let known = IMAGES.iter().find(|(names, ..)| {
        names
            .split(' ')
            .any(|name| path.ends_with(&format!("/{name}")))
    });
    known.map_or((&[], Size::Small), |(_, ports, size)| (ports, *size))
}

/// Returns whether the image stores data for other services, as opposed to serving a website.
pub(super) fn is_backend(service: &Service<'_>) -> bool {
    lookup(service)
        .0
        .first()
        .is_some_and(|port| ![80, 1025, 3000, 3003, 8080, 9998].contains(port))
}

/// Returns whether the image is a backend that outside clients rarely use. MQTT, NATS, S3 and Prometheus often have some.
pub(super) fn is_database(service: &Service<'_>) -> bool {
    is_backend(service) && !matches!(lookup(service).0, [1883 | 4222 | 9000 | 9090])
}

pub(super) fn entrypoint(service: &Service<'_>) -> Option<&'static str> {
    let name = repository(service)?
        .trim_start_matches("docker.io/")
        .trim_start_matches("library/");
    STANDARD_ENTRYPOINT
        .contains(&name)
        .then_some("docker-entrypoint.sh")
}
