//! Plain objects below a prefix, for the files that the servers keep beside the repositories.

use std::io;

use bytes::Bytes;
use optimus_common::backup::S3Location;
use reqwest::Method;
use rusty_s3::Credentials;
use rusty_s3::actions::S3Action as _;

use super::S3Storage;
use super::response::element;
use crate::storage::throttle::Throttle;

/// A blocking client. It must be created, used and dropped outside of async tasks.
#[derive(Debug)]
pub struct ObjectStore(S3Storage);

/// The risks in a bucket's configuration. A server may refuse to show that configuration.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BucketRisks {
    pub is_versioned: bool,
    /// A lifecycle rule deletes current objects below the prefix.
    pub has_expiry: bool,
}

impl ObjectStore {
    pub fn open(location: &S3Location, retries_max: usize) -> io::Result<Self> {
        let mut storage = S3Storage::new(location, Throttle::new(None))?;
        storage.retries_max = retries_max;
        Ok(ObjectStore(storage))
    }

    /// Returns `None` if the object does not exist.
    pub fn get(&self, path: &str) -> io::Result<Option<Bytes>> {
        match self.0.get(path, None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    pub fn put(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        self.0.put(path, &[content.into()], false)
    }

    /// Fails with `AlreadyExists` if the object exists with other content.
    pub fn create(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        self.0.put(path, &[content.into()], true)
    }

    pub fn delete(&self, path: &str) -> io::Result<()> {
        self.0.delete(path)
    }

    /// Lists the rest of each key that starts with `path`, in order.
    pub fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let found = self.0.list_prefix(path)?.into_iter();
        let mut names: Vec<String> = found.map(|(name, _)| name).collect();
        names.sort();
        Ok(names)
    }

    pub fn risks(&self) -> BucketRisks {
        let versioning = self.configuration("versioning");
        BucketRisks {
            is_versioned: element(&versioning, "Status") == "Enabled",
            has_expiry: has_expiry(&self.configuration("lifecycle"), &self.0.prefix),
        }
    }

    /// Returns the XML of a subresource of the bucket, or nothing if it cannot be read.
    fn configuration(&self, name: &'static str) -> String {
        let request = |credentials: &Credentials| {
            let mut action = self.0.bucket.get_object(Some(credentials), "");
            action.query_mut().insert(name, "");
            self.0.request(Method::GET, &action)
        };
        let response = self.0.send_ok("", &request);
        let text = response.map(|response| String::from_utf8_lossy(&response.body).into_owned());
        text.unwrap_or_default()
    }
}

/// Returns whether a lifecycle configuration expires current objects below `prefix`.
fn has_expiry(lifecycle: &str, prefix: &str) -> bool {
    lifecycle.split("<Rule>").skip(1).any(|rule| {
        let expiration = (rule.split_once("<Expiration>"))
            .and_then(|(_, rest)| rest.split_once("</Expiration>"))
            .map_or("", |(inner, _)| inner);
        let filter = element(rule, "Prefix");
        element(rule, "Status") == "Enabled"
            && (expiration.contains("<Days>") || expiration.contains("<Date>"))
            && !rule.contains("<Tag>")
            && (prefix.starts_with(filter) || filter.starts_with(prefix))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enabled_rule_for_current_objects_is_an_expiry() {
        let expires = |status: &str, prefix: &str, action: &str| {
            let rule = format!(
                "<Rule><Filter><Prefix>{prefix}</Prefix></Filter><Status>{status}</Status>{action}</Rule>"
            );
            has_expiry(&rule, "optimus/")
        };
        let days = "<Expiration><Days>30</Days></Expiration>";
        assert!(expires("Enabled", "", days) && expires("Enabled", "optimus/shop/", days));
        assert!(!expires("Disabled", "", days) && !expires("Enabled", "logs/", days));
        let old_versions = "<NoncurrentVersionExpiration><NoncurrentDays>30</NoncurrentDays></NoncurrentVersionExpiration>\
            <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        assert!(!expires("Enabled", "", old_versions));
    }
}
