//! Tests the output and the exit codes of `isobar tsdb check-bucket`.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::bucket::{Conditions, MockBucket, Permission};
use testkit::node::binary_path;

#[test]
fn check_bucket_names_the_missing_permission_and_the_objects_that_it_leaves() -> Result<()> {
    let (dir, bucket) = (tempfile::tempdir()?, MockBucket::start()?);
    let file = dir.path().join("bucket.yml");
    std::fs::write(&file, bucket.objstore_config().to_string())?;
    let check = |args: &[&str]| {
        let mut command = Command::new(binary_path());
        let output = command.args(["tsdb", "check-bucket"]).args(args).output()?;
        anyhow::Ok((output.status.code(), String::from_utf8(output.stdout)?))
    };
    let flag = format!("--objstore.config-file={}", file.display());

    ensure!(check(&[])?.0 == Some(2));
    let (code, output) = check(&[&flag])?;
    ensure!(code == Some(0) && !output.contains("skipped"), "{output}");
    ensure!(bucket.object_sizes().is_empty());

    let (code, output) = check(&[&flag, "s3://other"])?;
    ensure!(
        code == Some(1) && output.contains("check the name of the bucket"),
        "{output}"
    );

    bucket.set_conditions(Conditions {
        denied: Some(Permission::Delete),
        ..Conditions::default()
    });
    let (code, output) = check(&[&flag, "s3://mock/eu"])?;
    let failure = "FAILED   delete the objects: status 403 AccessDenied\n         check the permission s3:DeleteObject\n";
    ensure!(code == Some(1) && output.contains(failure), "{output}");
    let left = bucket.object_sizes();
    ensure!(left.len() == 3, "{left:?}");
    for key in left.keys() {
        let line = format!("NOT removed, if it exists: s3://mock/{key}\n");
        ensure!(
            key.starts_with("eu/check-") && output.contains(&line),
            "{output}"
        );
    }
    Ok(())
}
