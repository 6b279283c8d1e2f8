"""The intended differences from Prometheus: each reason, with regular expressions for the lines that it explains.

With a fault, a program has "all", "some" or "none" of the targets that it has without it, "the old ones" from before the
fourth item, or targets with "other labels".
"""

INTENDED: dict[str, list[str]] = {
    # Failures.
    "One item that fails costs the others nothing, and keeps its known targets.": [
        r"nomad .*, failure of one service from the start: Prometheus has none, Isobar has some",
        r"nomad .*, failure of one service later: Prometheus has the old ones, Isobar has all",
        r"ovhcloud .*, failure of one (server|list of addresses) later: Prometheus has some, Isobar has all",
        r"scaleway instance, failure of ips from the start: Prometheus has none, Isobar has some",
        r"scaleway instance, failure of ips later: Prometheus has the old ones, Isobar has all",
    ],
    "If shared labels cannot be looked up, their last values are used and new targets are still found.": [
        r"docker(swarm)? .*, failure of networks later: Prometheus has the old ones, Isobar has all",
        r"linode .*, failure of ranges later: Prometheus has the old ones, Isobar has all",
        r"openstack loadbalancer, failure of floatingips later: Prometheus has the old ones, Isobar has all",
        r"ovhcloud .*, failure of time later: Prometheus has the old ones, Isobar has all",
        r"scaleway baremetal, failure of (offers|os) later: Prometheus has the old ones, Isobar has all",
    ],
    "Targets without their zone ID would replace the saved list, in which they have it.": [
        r"ec2 keys, failure of zones from the start: Prometheus has other labels, Isobar has none",
    ],
    "Isobar replaces a rejected token, where Prometheus uses it until it expires.": [
        r"http oauth2, revoked sessions: Prometheus has the old ones, Isobar has all",
    ],
    "Prometheus ignores the status of Triton's response, and takes an error for an empty list.": [
        r"triton .*, failure of machines later: Prometheus has none, Isobar has the old ones",
    ],
    # Targets and labels.
    "Prometheus reads only the first page of Lightsail's instances.": [
        r"lightsail .*, pages: only Isobar (has the target 10\.0\.0\.[34]:80|sends instances: body\.pageToken=.*)",
        r"lightsail .*, failure of the second page .*: Prometheus has all, Isobar has (none|the old ones)",
    ],
    "If a Marathon app declares no ports, Prometheus gives every task those of the first one.": [
        r"marathon undeclared-ports, healthy: only Isobar has the target host-2:3.002",
        r"marathon undeclared-ports, healthy: only Prometheus has the target host-2:3.001",
    ],
    "Isobar removes the white space around the text of XML elements.": [
        r"ec2 .*: only \w+ has the label __meta_ec2_tag_padded=.*",
    ],
    "Prometheus leaves XML entities in Eureka's metadata unresolved.": [
        r"eureka .*: only \w+ has the label __meta_eureka_app_instance_metadata_query=.*",
    ],
    "A query parameter may be a secret, and labels are displayed.": [
        r"http .*: only \w+ has the label __meta_url=.*\?a=(b|xxxxx)\"",
    ],
    # Requests.
    "Isobar requests pages of the largest size. Without one, EC2's response has no bound.": [
        r"ec2 .*: only Isobar sends instances: MaxResults=1000",
        r"scaleway .*: only Isobar sends \w+: (page_size|per_page)=100",
    ],
    "Isobar leaves the duration of an assumed role at STS's default, an hour.": [
        r"ec2 role, .*: only Prometheus sends sign-in: DurationSeconds=900",
    ],
    "Scaleway's SDK sends the default of each enumeration.": [
        r"scaleway .*: only Prometheus sends \w+: (order(_by)?=creat\w+|\w+=unknown_\w+)",
    ],
    "Isobar reads the whole list at each refresh, where Prometheus first checks for changes.": [
        r"consul .*: only Prometheus sends [\w ]+: (index=\d|wait=120000ms)",
        r"kuma .*: only Prometheus sends assignments: body\.versioninfo=.*",
        r"linode .*: only Prometheus sends events: .*",
        r"linode .*, failure of events later: Prometheus has the old ones, Isobar has all",
    ],
    "Isobar takes the data centre from each of Consul's nodes.": [
        r"consul .*: only Prometheus sends agent: GET /v1/agent/self",
        r"consul .*, failure of agent from the start: Prometheus has none, Isobar has all",
    ],
    "Isobar negotiates no API version: it uses the Docker daemon's own, and version 2 of OpenStack's services.": [
        r"docker(swarm)? .*: only Prometheus sends ping: HEAD /_ping",
        r"openstack .*: only Prometheus sends versions: .*",
        r"openstack .*, failure of versions from the start: Prometheus has none, Isobar has all",
    ],
    "Scaleway's SDK reads the platform's domain for resource names, which are not labels.": [
        r"scaleway instance, .*: only Prometheus sends metadata: GET /metadata",
    ],
}
