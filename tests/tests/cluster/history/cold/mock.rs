//! The configuration and the day files of the mock bucket.

use serde_json::Value;
use testkit::bucket::MockBucket;

use super::deployment::NODE_NAME;
use super::objects::{Objects, day_objects};

/// Returns a configuration in which each node's access key is its name, so that
/// [`MockBucket::victim`] names a node.
pub(super) fn s3_config(bucket: &MockBucket) -> Value {
    let mut config = bucket.objstore_config();
    config["config"]["access_key"] = NODE_NAME.into();
    config
}

pub(super) fn day_objects_in(bucket: &MockBucket) -> Objects {
    let sizes = bucket.object_sizes().into_iter();
    day_objects(sizes.map(|(key, size)| (key, size as u64)).collect())
}
