//! The image that a release's tag stood for. A tag can move, so every later start of the release looks for this image.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::container::IMAGE_MAX;
use super::types::{Driver, WorkloadSpec};
use crate::ids::NodeId;
use crate::time::{Span, Timestamp};

/// The node attribute of agents that start the image which a release recorded.
pub const RECORDED_IMAGES_ATTRIBUTE: &str = "agent.recorded_images";
/// The node attribute of agents that answer an inspection with [`ResolvedImage::queries_registry`].
pub const REGISTRY_CHECKS_ATTRIBUTE: &str = "agent.registry_checks";
/// Maximum duration of a pull that keeps advancing.
pub const PULL_DURATION_MAX: Span = Span::secs(12 * 3600);

/// The image that a tag stood for when a release was deployed or first started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ResolvedImage {
    /// The name and tag that were resolved.
    pub reference: String,
    /// The image's ID on `node`. It depends on the engine's image store and on the architecture.
    pub id: String,
    /// The digests of the image in the repository of `reference`. Other nodes pull the image by them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub digests: Vec<String>,
    /// A hash of the layers and the configuration. It identifies an image that was loaded into several engines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// The time at which the image was built.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Timestamp>,
    /// The node that resolved the tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Set only in the spec that an agent receives. A later release has another image, so `pull = "always"` must not
    /// follow the tag: that would undo a rollback.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub has_tag_moved: bool,
    /// Set only in an inspection. The node pulls nothing, and responds with the digest that the registry has for the tag.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub queries_registry: bool,
    /// An update pulled the image. That moved the node's tag, which the deploys of other workloads must not follow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub is_from_update: bool,
}

impl ResolvedImage {
    /// Podman reports the digest of a multi-platform index and that of its own platform.
    pub const DIGESTS_MAX: usize = 4;

    /// Returns the value of `content` for a canonical description of an image.
    pub fn content_hash(description: &str) -> String {
        blake3::hash(description.as_bytes()).to_hex()[..32].to_owned()
    }

    /// Returns whether both describe the same image of the same tag, possibly as different nodes see it.
    pub fn is_same_as(&self, other: &ResolvedImage) -> bool {
        let shares_digest = self.digests.iter().any(|own| other.digests.contains(own));
        let is_copy =
            self.node != other.node && self.content.is_some() && self.content == other.content;
        self.reference == other.reference && (self.id == other.id || shares_digest || is_copy)
    }

    /// Returns the ID as `docker images` prints it.
    pub fn short_id(&self) -> &str {
        let hex = self.id.trim_start_matches("sha256:");
        hex.get(..12).unwrap_or(hex)
    }

    /// Returns whether all values are bounded, and safe to use in a request to an engine.
    pub fn is_valid(&self) -> bool {
        let is_hash = |text: &String| {
            (1..=200).contains(&text.len())
                && text.chars().all(|c| c.is_ascii_alphanumeric() || c == ':')
        };
        self.reference.len() <= IMAGE_MAX
            && self.digests.len() <= Self::DIGESTS_MAX
            && is_hash(&self.id)
            && self.digests.iter().chain(&self.content).all(is_hash)
    }
}

impl WorkloadSpec {
    /// Returns the image reference if a release must record what it stands for. A digest and a build's output never
    /// change, and a managed database takes the minor version that its node has.
    pub fn image_tag(&self) -> Option<&str> {
        let image = self.container()?.image.as_str();
        let is_exempt = image.contains('@')
            || image.starts_with("sha256:")
            || self.build.is_some()
            || self.artifact.is_some()
            || self.database.is_some();
        (!is_exempt).then_some(image)
    }

    /// Returns the image that was recorded for the spec's present tag.
    pub fn recorded_image(&self) -> Option<&ResolvedImage> {
        let image = self.container()?.resolved.as_deref()?;
        (self.image_tag()? == image.reference && image.is_valid()).then_some(image)
    }

    pub fn set_recorded_image(&mut self, image: Option<ResolvedImage>) {
        if let Driver::Container(container) = &mut self.driver {
            container.resolved = image.map(Box::new);
        }
    }

    /// Returns whether both specs have recorded an image, and these differ.
    pub fn has_other_image_than(&self, other: &WorkloadSpec) -> bool {
        self.recorded_image()
            .zip(other.recorded_image())
            .is_some_and(|(own, theirs)| !own.is_same_as(theirs))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::container_options::tests::parse;

    fn recorded(id: &str, digest: &str, content: &str, node: u128) -> WorkloadSpec {
        let mut spec = parse("").unwrap();
        spec.set_recorded_image(Some(ResolvedImage {
            reference: spec.image_tag().unwrap().to_owned(),
            id: id.to_owned(),
            digests: vec![digest.to_owned()],
            content: Some(content.to_owned()),
            node: Some(NodeId(uuid::Uuid::from_u128(node))),
            ..ResolvedImage::default()
        }));
        spec
    }

    #[test]
    fn replicas_restart_only_for_another_image() {
        let running = recorded("a", "d1", "c1", 1);
        for (next, must_restart) in [
            (parse("").unwrap(), false),
            (recorded("b", "d1", "c2", 2), false),
            (recorded("b", "d2", "c1", 2), false),
            (recorded("b", "d2", "c1", 1), true),
            (recorded("b", "d2", "c2", 2), true),
        ] {
            assert_eq!(running.must_restart_for(&next), must_restart, "{next:?}");
        }
    }

    #[test]
    fn record_of_another_tag_or_with_a_malformed_id_is_ignored() {
        assert_eq!(recorded("../x", "d", "c", 1).recorded_image(), None);
        let mut spec = recorded("a", "d", "c", 1);
        assert!(spec.recorded_image().is_some());
        if let Driver::Container(container) = &mut spec.driver {
            container.image = "other:2".to_owned();
        }
        assert_eq!(spec.recorded_image(), None);
    }
}
