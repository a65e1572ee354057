//! Plain objects below a prefix, for the files that the servers keep beside the repositories.

use std::io;

use bytes::Bytes;
use optimus_common::backup::S3Location;
use reqwest::{Method, StatusCode};
use rusty_s3::Credentials;
use rusty_s3::actions::S3Action as _;

use super::S3Storage;
use super::response::{S3Response, element};
use crate::storage::throttle::Throttle;

/// A blocking client. It must be created, used and dropped outside of async tasks.
#[derive(Debug)]
pub struct ObjectStore(S3Storage);

/// The risks in a bucket's configuration. A field is `None` if the server did not show that setting.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BucketRisks {
    pub is_versioned: Option<bool>,
    /// A lifecycle rule deletes current objects below the prefix.
    pub has_expiry: Option<bool>,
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
        self.0.put(path, &[content.into()])
    }

    /// Fails with `AlreadyExists` if the object exists with other content.
    pub fn create(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        self.0.put_new(path, &[content.into()])
    }

    /// Returns whether the server enforces conditional writes. The object must exist with this content.
    pub fn refuses_overwrite(&self, path: &str, content: Vec<u8>) -> io::Result<bool> {
        let response = self.0.send_put(path, &[content.into()], true)?;
        Ok(response.status == StatusCode::PRECONDITION_FAILED)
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
        let versioning = (self.configuration("versioning"))
            .and_then(|response| document(&response, "VersioningConfiguration"));
        let has_expiry = self.configuration("lifecycle").and_then(|response| {
            if response.code.starts_with("NoSuchLifecycle") {
                return Some(false);
            }
            let rules = document(&response, "LifecycleConfiguration")?;
            // Every rule in Amazon's format has a status.
            let is_understood =
                (rules.split("<Rule>").skip(1)).all(|rule| rule.contains("<Status>"));
            is_understood.then(|| has_expiry(&rules, &self.0.prefix))
        });
        BucketRisks {
            is_versioned: versioning.map(|text| element(&text, "Status") == "Enabled"),
            has_expiry,
        }
    }

    /// Requests a subresource of the bucket. Returns `None` if the server does not answer.
    fn configuration(&self, name: &'static str) -> Option<S3Response> {
        let request = |credentials: &Credentials| {
            let mut action = self.0.bucket.get_object(Some(credentials), "");
            action.query_mut().insert(name, "");
            self.0.request(Method::GET, &action)
        };
        self.0.send("", 0, &request).ok()
    }
}

/// Returns the body of a successful response that has the element `root`. A server that does not know a subresource may
/// return a listing instead.
fn document(response: &S3Response, root: &str) -> Option<String> {
    let text = String::from_utf8_lossy(&response.body);
    (response.status.is_success() && text.contains(&format!("<{root}"))).then(|| text.into_owned())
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
