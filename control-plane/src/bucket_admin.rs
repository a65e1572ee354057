//! What the API needs from the cluster's bucket. `optimus-bucket` implements it, so that the API links no storage client.

use optimus_api_types::v1::{SetBucketRequest, SetBucketResponse};
use optimus_core::state::{BucketChange, State};

/// The reason why a bucket cannot be used, and the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketRefusal {
    pub detail: String,
    pub hint: Option<&'static str>,
}

/// Both methods block on the network.
pub trait BucketAdmin: Send + Sync + 'static {
    /// Tests a bucket, and returns the change that makes it the cluster's. A dry run writes nothing to it.
    fn prepare(
        &self,
        state: &State,
        request: SetBucketRequest,
        is_dry_run: bool,
    ) -> Result<(BucketChange, SetBucketResponse), BucketRefusal>;

    /// Records a restored cluster as the owner of its bucket.
    fn take_over(&self, state: &State) -> Result<(), BucketRefusal>;
}
