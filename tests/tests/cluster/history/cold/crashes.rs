//! Tests an error and a crash at each kind of request to the bucket.

use anyhow::{Result, ensure};
use testkit::bucket::{Fault, MockBucket, Operation};

use super::deployment::*;
use super::mock::{day_objects_in, s3_config};
use crate::history::support::*;

/// Fails the requests of `operation` until `activity` reports it, and kills the node during its next
/// attempt, which takes effect. The node is stopped before and afterwards.
fn fail_and_crash_at(
    node: &mut Deployment,
    bucket: &MockBucket,
    operation: Operation,
    activity: &str,
) -> Result<()> {
    bucket.set_fault(Some((operation, Fault::Error)));
    node.start(&["a"])?;
    node.wait_until(&format!("{operation:?} has failed"), |node| {
        Ok(bucket.victim().is_some() && has_problem(node, activity)?)
    })?;
    bucket.set_fault(Some((operation, Fault::LateResponse)));
    node.wait_until(&format!("{operation:?} is repeated"), |_| {
        Ok(bucket.victim().is_some())
    })?;
    node.take_node("a")?.kill()?;
    bucket.set_fault(None);
    Ok(())
}

#[test]
fn an_error_and_a_crash_at_each_kind_of_request_lose_nothing_and_leave_no_object() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), MockBucket::start()?);
    let mut config = s3_config(&bucket);
    config["config"]["max_retries"] = 1.into();
    let mut node = Deployment::single_node(dir.path(), &config)?;
    let expected = node.start_with_history(&history)?;
    node.stop()?;

    // A move writes the marker, uploads the file, reads it back, and probes it before the swap.
    node.configure_cold_storage(ON)?;
    for operation in [
        Operation::WriteMarker,
        Operation::Upload,
        Operation::Download,
        Operation::ReadRange,
    ] {
        fail_and_crash_at(&mut node, &bucket, operation, "moving")?;
    }
    node.start(&["a"])?;
    node.wait_for_cold_files(FILES)?;
    node.wait_until("each file has one object", |_| {
        Ok(day_objects_in(&bucket).len() == FILES)
    })?;
    node.verify_results_from_bucket(&history, &expected)?;
    node.stop()?;

    node.configure_cold_storage(OFF)?;
    fail_and_crash_at(&mut node, &bucket, Operation::Download, "moving")?;
    ensure!(day_objects_in(&bucket).len() == FILES);
    fail_and_crash_at(&mut node, &bucket, Operation::Delete, "collection")?;
    ensure!(day_objects_in(&bucket).len() < FILES);

    // The same files move again, while the catalog still lists the object that was deleted.
    node.configure_cold_storage(ON)?;
    node.start(&["a"])?;
    node.wait_for_cold_files(FILES)?;
    node.wait_for_collections()?;
    node.verify_results_from_bucket(&history, &expected)?;
    ensure!(day_objects_in(&bucket).len() == FILES);
    Ok(())
}
