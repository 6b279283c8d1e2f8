//! Parses and builds the region and zone in AWS host names. As in Thanos, `region` need not be
//! configured if the endpoint includes it.

const GLOBAL_HOST: &str = "s3.amazonaws.com";
pub(super) const DEFAULT_REGION: &str = "us-east-1";

fn strip_port(endpoint: &str) -> &str {
    endpoint.split_once(':').map_or(endpoint, |(host, _)| host)
}

/// Extracts the region from `HOST[:PORT]`, if that is an AWS endpoint.
pub(super) fn parse_aws_region_from_host(endpoint: &str) -> Option<&str> {
    let labels = strip_port(endpoint)
        .trim_end_matches(".cn")
        .strip_suffix(".amazonaws.com")?;
    let label = labels.trim_end_matches(".vpce").rsplit('.').next()?;
    let region = label.trim_start_matches("s3-").trim_start_matches("fips-");
    is_region(region).then_some(region)
}

fn is_region(label: &str) -> bool {
    label.matches('-').count() >= 2 && label.ends_with(|c: char| c.is_ascii_digit())
}

/// Returns the endpoint for a bucket in `region`. A public AWS endpoint serves only the buckets of
/// its own region.
pub(super) fn s3_endpoint_for_region(endpoint: &str, region: &str) -> String {
    if strip_port(endpoint) == GLOBAL_HOST && region != DEFAULT_REGION {
        return format!("s3.{region}.amazonaws.com");
    }
    match parse_aws_region_from_host(endpoint) {
        Some(endpoint_region) if endpoint_region != region && endpoint.starts_with("s3") => {
            // Newer regions do not support the `s3-REGION` form of the host name.
            endpoint
                .replace(
                    &format!("-{endpoint_region}"),
                    &format!(".{endpoint_region}"),
                )
                .replace(endpoint_region, region)
        }
        _ => endpoint.to_owned(),
    }
}

/// Returns whether `bucket` belongs in the host name of the URL `server` by default, as in Thanos.
/// Alibaba Cloud and the FIPS endpoints of AWS have no other style.
pub(super) fn prefers_virtual_host(server: &str, bucket: &str) -> bool {
    let host = strip_port(server.split_once("://").map_or(server, |(_, host)| host));
    let Some(labels) = host.trim_end_matches(".cn").strip_suffix(".amazonaws.com") else {
        return host.ends_with(".aliyuncs.com");
    };
    // Load balancers and VPC endpoints are in that domain too, with more labels.
    let mut labels = labels.split('.').filter(|label| *label != "dualstack");
    let is_s3 = (labels.next()).is_some_and(|first| first == "s3" || first.starts_with("s3-"));
    // The certificate covers one label, and old buckets have names that no host can have.
    let is_label =
        (bucket.chars()).all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    is_s3 && labels.all(is_region) && is_label
}

/// Extracts the availability zone from the name of a directory bucket or of an access point to one.
pub(super) fn parse_zone_from_s3_bucket_name(bucket: &str) -> Option<&str> {
    let base = bucket
        .strip_suffix("--x-s3")
        .or_else(|| bucket.strip_suffix("--xa-s3"))?;
    base.rsplit_once("--").map(|(_, zone)| zone)
}

/// Returns the URL for directory buckets in `zone`, if `server` is the URL of a public AWS
/// endpoint.
pub(super) fn s3_endpoint_for_availability_zone(server: &str, zone: &str) -> Option<String> {
    let domain = server
        .strip_prefix("https://s3.")
        .filter(|domain| domain.ends_with(".amazonaws.com"))?;
    Some(format!("https://s3express-{zone}.{domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_region_is_parsed_from_every_form_of_s3_host_name() {
        for (endpoint, region) in [
            ("s3.eu-west-1.amazonaws.com:443", Some("eu-west-1")),
            ("s3-eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("s3.dualstack.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("s3-fips-us-gov-west-1.amazonaws.com", Some("us-gov-west-1")),
            ("s3.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            (
                "bucket.vpce-1a2b-3c4.s3.us-east-2.vpce.amazonaws.com",
                Some("us-east-2"),
            ),
            ("s3-external-1.amazonaws.com", None),
            ("s3.amazonaws.com", None),
            ("minio:9000", None),
        ] {
            assert_eq!(parse_aws_region_from_host(endpoint), region, "{endpoint}");
        }
    }

    #[test]
    fn virtual_hosts_are_the_default_only_on_the_endpoints_of_aws_and_alibaba() {
        for (host, expected) in [
            ("s3.amazonaws.com", true),
            ("s3-eu-west-1.amazonaws.com:443", true),
            ("s3-fips.dualstack.us-east-1.amazonaws.com", true),
            ("s3.cn-north-1.amazonaws.com.cn", true),
            ("oss-cn-hangzhou.aliyuncs.com", true),
            ("s3-proxy-1.eu-west-1.elb.amazonaws.com", false),
            ("bucket.vpce-1.s3.us-east-2.vpce.amazonaws.com", false),
            ("s3-data.s3.eu-west-1.amazonaws.com", false),
            ("s3.example.org", false),
        ] {
            assert_eq!(
                prefers_virtual_host(&format!("https://{host}"), "b"),
                expected,
                "{host}"
            );
        }
    }

    #[test]
    fn s3_directory_buckets_use_the_endpoint_of_their_availability_zone() {
        let zone = parse_zone_from_s3_bucket_name("metrics--usw2-az1--x-s3").unwrap();
        assert_eq!(
            s3_endpoint_for_availability_zone("https://s3.us-west-2.amazonaws.com", zone)
                .as_deref(),
            Some("https://s3express-usw2-az1.us-west-2.amazonaws.com")
        );
        assert_eq!(
            s3_endpoint_for_availability_zone("https://s3.example.org", zone),
            None
        );
        assert_eq!(parse_zone_from_s3_bucket_name("metrics"), None);
    }

    #[test]
    fn only_public_s3_endpoints_are_rewritten_to_the_bucket_region() {
        for endpoint in [
            "s3.amazonaws.com",
            "s3-us-west-2.amazonaws.com",
            "s3.us-west-2.amazonaws.com",
        ] {
            assert_eq!(
                s3_endpoint_for_region(endpoint, "eu-north-1"),
                "s3.eu-north-1.amazonaws.com"
            );
        }
        for endpoint in [
            "s3.example.org",
            "bucket.vpce-1.s3.us-east-2.vpce.amazonaws.com",
        ] {
            assert_eq!(s3_endpoint_for_region(endpoint, "eu-north-1"), endpoint);
        }
    }
}
