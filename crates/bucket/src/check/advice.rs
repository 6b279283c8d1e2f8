//! Names the permission or setting to check after a request has failed.

use crate::{CloudProvider, Destination};

/// What a request does, which decides the permission that it needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Access {
    List,
    Read,
    ReadMissing,
    Write,
    Overwrite,
    Delete,
}

/// A part of the error of a request that has timed out.
pub(super) const NO_RESPONSE: &str = "no response within";

/// Parts of error messages that say more than the kind of request does. The first match applies.
const SYMPTOMS: [(&[&str], &str); 13] = [
    (
        &["failed to get credentials"],
        "the credentials in the file, or the identity that the environment provides",
    ),
    (
        &["NoSuchBucket", "ContainerNotFound"],
        "the name of the bucket or container, which must exist",
    ),
    (&["RequestTimeTooSkewed"], "the clock of this machine"),
    (
        &[
            "InvalidAccessKeyId",
            "SignatureDoesNotMatch",
            "AuthenticationFailed",
            "failed to authenticate",
            "ExpiredToken",
            "InvalidToken",
            "status 401",
        ],
        "that the credentials are correct and have not expired, and that no proxy changes the requests",
    ),
    (
        &[
            "PermanentRedirect",
            "AuthorizationHeaderMalformed",
            "IllegalLocationConstraint",
            "status 301",
            "status 307",
        ],
        "region and endpoint",
    ),
    (
        &["status 501", "501 Not Implemented", "NotImplemented"],
        "that the server supports the settings that add headers, which for S3 are sse_config, put_user_metadata, send_content_md5 and AWS_CHECKSUM_ALGORITHM; for a listing, list_objects_version",
    ),
    (
        &["KMS", "kms:"],
        "sse_config, and the permissions kms:GenerateDataKey and kms:Decrypt for its key",
    ),
    (
        &["status 413", "413 Payload", "EntityTooLarge"],
        "that the server and every proxy before it accept uploads of 16 MiB",
    ),
    (
        &["status 411", "411 Length"],
        "that no proxy removes the header Content-Length",
    ),
    (
        &[
            "the content is wrong",
            "the listing lacks",
            "the listing still has",
        ],
        "that no cache or proxy is in the way: reads and listings must show every completed change",
    ),
    (
        &["not a listing", "cannot be continued", "invalid entry"],
        "endpoint, bucket_lookup_type and list_objects_version",
    ),
    (
        &["certificate", "does not use TLS"],
        "insecure, the TLS keys of http_config and, for S3, bucket_lookup_type",
    ),
    (
        &[
            "failed to connect",
            "failed to resolve",
            NO_RESPONSE,
            "not from the bucket itself",
        ],
        "endpoint, the network, HTTPS_PROXY and NO_PROXY and, for S3, bucket_lookup_type",
    ),
];

/// Returns what to check after a request for `access` has failed with `error`.
pub(super) fn for_failure(destination: &Destination, access: Access, error: &str) -> String {
    let matches = |parts: &[&str]| parts.iter().any(|part| error.contains(part));
    if let Some((_, advice)) = SYMPTOMS.iter().find(|(parts, _)| matches(parts)) {
        return (*advice).to_owned();
    }
    let advice = match destination {
        Destination::Directory(_) => "the owner and mode of the directory, and the free space",
        _ if matches(&["status 5", "status 429"]) => {
            "the state and the request limits of the server"
        }
        Destination::S3(_) => s3_permission(access),
        Destination::Cloud(cloud) => match cloud.provider {
            CloudProvider::Gcs => gcs_permission(access),
            CloudProvider::Azure => return azure_permission(access),
        },
    };
    advice.to_owned()
}

fn s3_permission(access: Access) -> &'static str {
    match access {
        Access::List => "the permission s3:ListBucket on the bucket",
        Access::Read => "the permission s3:GetObject",
        Access::ReadMissing => {
            "the permissions s3:GetObject and s3:ListBucket; without the second, S3 does not reveal that an object is missing"
        }
        Access::Write => {
            "the permission s3:PutObject, and whether the bucket requires sse_config, put_user_metadata or send_content_md5"
        }
        Access::Overwrite => "that the bucket allows s3:PutObject for a key that exists",
        Access::Delete => "the permission s3:DeleteObject",
    }
}

fn gcs_permission(access: Access) -> &'static str {
    match access {
        Access::List => "the permission storage.objects.list",
        Access::Read | Access::ReadMissing => "the permission storage.objects.get",
        Access::Write => {
            "the permission storage.objects.create, and the access scopes of the instance"
        }
        Access::Overwrite | Access::Delete => {
            "the permission storage.objects.delete, and that the bucket has no retention policy or hold"
        }
    }
}

fn azure_permission(access: Access) -> String {
    let (letter, setting) = match access {
        Access::List => ('l', "the network rules of the account"),
        Access::Read | Access::ReadMissing => ('r', "the network rules of the account"),
        Access::Write => ('w', "the network rules of the account"),
        Access::Overwrite => ('w', "that the container has no immutability policy"),
        Access::Delete => ('d', "that the container has no immutability policy"),
    };
    format!(
        "the role Storage Blob Data Contributor or the permission {letter} of the shared access signature, and {setting}"
    )
}
