//! Pins the `Debug` output of scrape jobs. Nodes compare its hash, and share discovery only if it
//! is equal.
//!
//! A failure means that nodes of different versions would report differing jobs. Restore the
//! output, as the `Debug` implementation of `OAuth2` does, instead of updating the expected text.

use std::path::Path;

/// A configuration whose scrape jobs together use every type that appears in a job's `Debug`
/// output.
const JOBS: &str = r#"
scrape_configs:
- job_name: relabeling
  params: {a: [b]}
  fallback_scrape_protocol: PrometheusText0.0.4
  metric_name_validation_scheme: legacy
  relabel_configs:
  - {source_labels: [a], regex: '(?P<n>x)(.*)', target_label: b, replacement: 'c${n}$2'}
  - {source_labels: [a], regex: 'x', action: keep}
  - {source_labels: [a], regex: 'x|y', action: drop}
  - {source_labels: [a], regex: 'x.*', action: drop}
  - {source_labels: [a], regex: '.*x.+y', action: drop}
  - {source_labels: [a], regex: '(?i)x|y', action: drop}
  - {source_labels: [a], regex: 'x[0-9]+', action: drop}
  - {source_labels: [a], target_label: b, modulus: 2, action: hashmod}
  metric_relabel_configs: [{regex: 'a.+', action: labeldrop}]
- job_name: basic
  basic_auth: {username: u, password_file: p}
  tls_config: {ca_file: ca, cert: c, key: k, min_version: TLS12}
  proxy_url: http://proxy
  no_proxy: example.org,10.0.0.0/8
  proxy_connect_header: {a: [b]}
  http_headers: {a: {values: [b], secrets: [c], files: [d]}}
- job_name: bearer
  authorization: {credentials: t}
  proxy_from_environment: true
- job_name: oauth2
  oauth2: {client_id: c, client_secret: s, token_url: 'http://h', scopes: [a]}
- job_name: jwt
  oauth2: {client_id: c, token_url: 'http://h', grant_type: 'urn:ietf:params:oauth:grant-type:jwt-bearer', client_certificate_key_file: k}
- job_name: discovery
  static_configs: [{targets: ['h:1'], labels: {a: b}}]
  file_sd_configs: [{files: [a.json]}]
  http_sd_configs: [{url: 'http://h'}]
  kubernetes_sd_configs:
  - {role: pod, selectors: [{role: pod, label: a=b}]}
  - {role: node, api_server: 'https://k'}
  - {role: service, kubeconfig_file: k}
  azure_sd_configs: [{subscription_id: s, tenant_id: t, client_id: c, client_secret: x}]
  consul_sd_configs: [{}]
  digitalocean_sd_configs: [{}]
  dns_sd_configs: [{names: [a]}]
  docker_sd_configs: [{host: 'unix:///var/run/docker.sock', filters: [{name: a, values: [b]}]}]
  dockerswarm_sd_configs: [{host: 'tcp://h:2375', role: tasks}]
  ec2_sd_configs: [{}]
  eureka_sd_configs: [{server: 'http://h/eureka'}]
  gce_sd_configs: [{project: p, zone: z}]
  hetzner_sd_configs: [{role: hcloud}]
  ionos_sd_configs: [{datacenter_id: d}]
  kuma_sd_configs: [{server: 'http://h'}]
  lightsail_sd_configs: [{}]
  linode_sd_configs: [{}]
  marathon_sd_configs: [{servers: ['http://h']}]
  nomad_sd_configs: [{}]
  openstack_sd_configs: [{role: instance, region: r, identity_endpoint: 'http://h/v3'}]
  ovhcloud_sd_configs: [{application_key: a, application_secret: b, consumer_key: c, service: vps}]
  puppetdb_sd_configs: [{url: 'http://h', query: 'resources {}'}]
  scaleway_sd_configs: [{project_id: p, access_key: a, secret_key: s, role: instance}]
  triton_sd_configs: [{account: a, dns_suffix: d, endpoint: e}]
  uyuni_sd_configs: [{server: 'http://h', username: u, password: p}]
  vultr_sd_configs: [{}]
"#;

#[test]
fn debug_output_used_for_job_fingerprints_is_stable() {
    let loaded =
        crate::load_config_from_str(JOBS, "p.yml", Path::new("/etc/p"), &|_| None).unwrap();
    let mut lines = Vec::new();
    for mut job in loaded.scrape.jobs {
        let sources = std::mem::take(&mut job.discovery);
        lines.push(format!("{job:?}"));
        lines.extend(sources.iter().map(|source| format!("{source:?}")));
    }

    let expected: Vec<&str> = include_str!("job_fingerprint_tests.txt").lines().collect();
    assert_eq!(lines.len(), expected.len());
    for (line, expected) in lines.iter().zip(expected) {
        assert_eq!(line, expected);
    }
}
