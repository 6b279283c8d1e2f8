//! Regions in the host names of AWS. Thanos needs no `region` beside one.

const GLOBAL_HOST: &str = "s3.amazonaws.com";
pub(super) const DEFAULT_REGION: &str = "us-east-1";

fn host_of(endpoint: &str) -> &str {
    endpoint.split_once(':').map_or(endpoint, |(host, _)| host)
}

/// The region in `HOST[:PORT]`, if that is an endpoint of AWS.
pub(super) fn region_of(endpoint: &str) -> Option<&str> {
    let labels = host_of(endpoint).trim_end_matches(".cn").strip_suffix(".amazonaws.com")?;
    let label = labels.trim_end_matches(".vpce").rsplit('.').next()?;
    let region = label.trim_start_matches("s3-").trim_start_matches("fips-");
    (region.matches('-').count() >= 2 && region.ends_with(|c: char| c.is_ascii_digit())).then_some(region)
}

/// The endpoint for a bucket in `region`. A public endpoint of AWS serves only the buckets of its own region.
pub(super) fn in_region(endpoint: &str, region: &str) -> String {
    if host_of(endpoint) == GLOBAL_HOST && region != DEFAULT_REGION {
        return format!("s3.{region}.amazonaws.com");
    }
    match region_of(endpoint) {
        Some(named) if named != region && endpoint.starts_with("s3") => {
            // Newer regions have no name with a dash.
            endpoint.replace(&format!("-{named}"), &format!(".{named}")).replace(named, region)
        }
        _ => endpoint.to_owned(),
    }
}

/// The availability zone in the name of a directory bucket, or of an access point to one.
pub(super) fn zone_of(bucket: &str) -> Option<&str> {
    let base = bucket.strip_suffix("--x-s3").or_else(|| bucket.strip_suffix("--xa-s3"))?;
    base.rsplit_once("--").map(|(_, zone)| zone)
}

/// The URL for directory buckets in `zone`, if `server` is the URL of a public endpoint of AWS.
pub(super) fn in_zone(server: &str, zone: &str) -> Option<String> {
    let domain = server.strip_prefix("https://s3.").filter(|domain| domain.ends_with(".amazonaws.com"))?;
    Some(format!("https://s3express-{zone}.{domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_read_from_every_form_of_host() {
        for (endpoint, region) in [
            ("s3.eu-west-1.amazonaws.com:443", Some("eu-west-1")),
            ("s3-eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("s3.dualstack.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("s3-fips-us-gov-west-1.amazonaws.com", Some("us-gov-west-1")),
            ("s3.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("bucket.vpce-1a2b-3c4.s3.us-east-2.vpce.amazonaws.com", Some("us-east-2")),
            ("s3-external-1.amazonaws.com", None),
            ("s3.amazonaws.com", None),
            ("minio:9000", None),
        ] {
            assert_eq!(region_of(endpoint), region, "{endpoint}");
        }
    }

    #[test]
    fn directory_buckets_have_the_endpoint_of_their_zone() {
        let zone = zone_of("metrics--usw2-az1--x-s3").unwrap();
        assert_eq!(
            in_zone("https://s3.us-west-2.amazonaws.com", zone).as_deref(),
            Some("https://s3express-usw2-az1.us-west-2.amazonaws.com")
        );
        assert_eq!(in_zone("https://s3.example.org", zone), None);
        assert_eq!(zone_of("metrics"), None);
    }

    #[test]
    fn only_public_endpoints_follow_the_bucket() {
        for endpoint in ["s3.amazonaws.com", "s3-us-west-2.amazonaws.com", "s3.us-west-2.amazonaws.com"] {
            assert_eq!(in_region(endpoint, "eu-north-1"), "s3.eu-north-1.amazonaws.com");
        }
        for endpoint in ["s3.example.org", "bucket.vpce-1.s3.us-east-2.vpce.amazonaws.com"] {
            assert_eq!(in_region(endpoint, "eu-north-1"), endpoint);
        }
    }
}
