//! Parses backup destinations: the primary and secondary ones of a policy. All other code stores a destination as the
//! text that the user wrote.
//!
//! ```text
//! /mnt/backup                                   a directory on the workload's node
//! node:backup-1                                 another node
//! s3://bucket/prefix?endpoint=URL&region=NAME&credentials=NAME
//! ```

use std::fmt;

/// Maximum length of a destination, in bytes.
pub const DESTINATION_MAX: usize = 1024;
/// Default prefix of the secrets that hold a bucket's credentials. It yields the standard AWS variable names.
const DEFAULT_CREDENTIALS_PREFIX: &str = "AWS";
const DEFAULT_REGION: &str = "us-east-1";

/// A parsed backup destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupDestination {
    Directory(String),
    /// Another node, by name.
    Node(String),
    S3(Bucket),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    pub name: String,
    /// The key prefix, without leading or trailing slashes. May be empty.
    pub prefix: String,
    /// If unset, the AWS endpoint for the region is used.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    credentials: String,
}

impl Bucket {
    /// Returns the endpoint and the region. `fallback_region` applies if the destination names no region.
    pub fn locate(&self, fallback_region: Option<&str>) -> (String, String) {
        let region = self
            .region
            .as_deref()
            .or(fallback_region)
            .unwrap_or(DEFAULT_REGION);
        (
            self.endpoint
                .clone()
                .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com")),
            region.to_owned(),
        )
    }

    /// Returns the names of the secrets that hold the access key ID, the secret access key and the session token.
    pub fn secret_names(&self) -> [String; 3] {
        ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"]
            .map(|name| format!("{}_{name}", self.credentials))
    }
}

/// Returns whether `region` can be part of a host name.
fn is_valid_region(region: &str) -> bool {
    !region.is_empty()
        && region
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

impl BackupDestination {
    /// Parses a destination. The error is a message for the user.
    pub fn parse(text: &str) -> Result<BackupDestination, String> {
        if text.len() > DESTINATION_MAX || text.chars().any(char::is_control) {
            return Err(format!(
                "a backup destination must be a single line of at most {DESTINATION_MAX} bytes"
            ));
        }
        if let Some(name) = text.strip_prefix("node:") {
            let valid = !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            return if valid {
                Ok(BackupDestination::Node(name.to_owned()))
            } else {
                Err("expected node:NAME, with a name from `optimus nodes`".into())
            };
        }
        if let Some(bucket) = text.strip_prefix("s3://") {
            return parse_bucket(bucket).map(BackupDestination::S3);
        }
        if text.starts_with('/') && !text.split('/').any(|part| part == "..") {
            return Ok(BackupDestination::Directory(text.to_owned()));
        }
        Err("expected an absolute path without `..`, s3://BUCKET/PREFIX or node:NAME".into())
    }

    /// Returns the short form of a destination for messages.
    pub fn short(to: &str) -> String {
        BackupDestination::parse(to).map_or_else(|_| to.to_owned(), |parsed| parsed.to_string())
    }

    /// Returns whether two destinations may be spellings of the same place. A bucket's options are ignored.
    pub fn is_same_repository(a: &str, b: &str) -> bool {
        a == b || Self::short(a).trim_end_matches('/') == Self::short(b).trim_end_matches('/')
    }

    /// Returns whether the destination is on the same node as the data. `None` means the default directory next to the
    /// volumes.
    pub fn is_local(to: Option<&str>) -> bool {
        to.is_none_or(|to| {
            matches!(
                BackupDestination::parse(to),
                Ok(BackupDestination::Directory(_))
            )
        })
    }
}

fn parse_bucket(text: &str) -> Result<Bucket, String> {
    let (path, options) = text.split_once('?').unwrap_or((text, ""));
    let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
    let prefix = prefix.trim_matches('/');
    let plain = |text: &str, extra_chars: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
    };
    if !(3..=63).contains(&name.len()) || !plain(name, "-.") {
        return Err(format!("`{name}` is not a valid bucket name"));
    }
    if !plain(prefix, "-_./")
        || prefix
            .split('/')
            .any(|part| part == ".." || part == "." || (part.is_empty() && !prefix.is_empty()))
    {
        return Err(format!(
            "`{prefix}` is not a valid prefix: use letters, digits and -_. between slashes"
        ));
    }
    let mut bucket = Bucket {
        name: name.to_owned(),
        prefix: prefix.to_owned(),
        endpoint: None,
        region: None,
        credentials: DEFAULT_CREDENTIALS_PREFIX.to_owned(),
    };
    for option in options.split('&').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("endpoint", url)) => {
                let host = url
                    .strip_prefix("https://")
                    .or_else(|| url.strip_prefix("http://"))
                    .map(|host| host.trim_end_matches('/'));
                if host.is_none_or(|host| host.is_empty() || !plain(host, "-.:[]")) {
                    return Err(format!(
                        "`{url}` is not a valid endpoint: expected https://HOST:PORT"
                    ));
                }
                bucket.endpoint = Some(url.trim_end_matches('/').to_owned());
            }
            Some(("region", region)) if is_valid_region(region) => {
                bucket.region = Some(region.to_owned())
            }
            Some(("credentials", name)) if !name.is_empty() && plain(name, "_") => {
                bucket.credentials = name.to_owned()
            }
            _ => {
                return Err(format!(
                    "`{option}` is not a valid bucket option: expected endpoint, region or credentials"
                ));
            }
        }
    }
    Ok(bucket)
}

impl fmt::Display for BackupDestination {
    /// Formats the short form for display, without a bucket's options.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupDestination::Directory(path) => f.write_str(path),
            BackupDestination::Node(name) => write!(f, "node:{name}"),
            BackupDestination::S3(Bucket { name, prefix, .. }) if prefix.is_empty() => {
                write!(f, "s3://{name}")
            }
            BackupDestination::S3(Bucket { name, prefix, .. }) => write!(f, "s3://{name}/{prefix}"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn parses_directory_node_and_bucket_destinations() {
        assert_eq!(
            BackupDestination::parse("/mnt/backup"),
            Ok(BackupDestination::Directory("/mnt/backup".into()))
        );
        assert_eq!(
            BackupDestination::parse("node:backup-1"),
            Ok(BackupDestination::Node("backup-1".into()))
        );
        let BackupDestination::S3(aws) =
            BackupDestination::parse("s3://acme/optimus/?region=eu-central-1").unwrap()
        else {
            panic!("expected an S3 destination")
        };
        assert_eq!(
            (aws.name.as_str(), aws.prefix.as_str()),
            ("acme", "optimus")
        );
        assert_eq!(
            aws.locate(Some("us-west-2")).0,
            "https://s3.eu-central-1.amazonaws.com"
        );
        assert_eq!(
            aws.secret_names(),
            [
                "AWS_ACCESS_KEY_ID",
                "AWS_SECRET_ACCESS_KEY",
                "AWS_SESSION_TOKEN"
            ]
        );
        let custom = BackupDestination::parse(
            "s3://acme?endpoint=http://10.0.0.7:9000/&credentials=OFFSITE",
        )
        .unwrap();
        let BackupDestination::S3(bucket) = &custom else {
            panic!("expected an S3 destination")
        };
        assert_eq!(
            bucket.locate(None),
            ("http://10.0.0.7:9000".into(), "us-east-1".into())
        );
        assert_eq!(bucket.locate(Some("eu-1")).1, "eu-1");
        assert_eq!(bucket.secret_names()[0], "OFFSITE_ACCESS_KEY_ID");
        assert_eq!(custom.to_string(), "s3://acme");
    }

    #[test]
    fn invalid_destinations_are_rejected() {
        for bad in [
            "backup",
            "/mnt/../etc",
            "node:",
            "node:a b",
            "s3://",
            "s3://a",
            "s3://bucket/../other",
            "s3://bucket/a//b",
            "s3://bucket?endpoint=minio:9000",
            "s3://bucket?endpoint=https://user:key@host",
            "s3://bucket?acl=public",
            "s3://bucket?region=",
            "/a\nb",
        ] {
            assert!(BackupDestination::parse(bad).is_err(), "{bad}");
        }
    }
}
