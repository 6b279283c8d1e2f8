//! Tests the minimal configuration and the error messages of each service discovery mechanism.

use std::path::Path;

use discovery::kubernetes::{Access, Role};
use discovery::{Discovery, Kind};

use crate::{ConfigError, LoadedConfig, load_config_from_str};

fn load_scrape_job_from_yaml(items: &str) -> Result<LoadedConfig, ConfigError> {
    let text = format!("scrape_configs:\n- job_name: a\n  {items}\n");
    let env = |name: &str| (name == "KUBERNETES_SERVICE_HOST").then(|| "10.0.0.1".to_owned());
    load_config_from_str(&text, "p.yml", Path::new("/etc/p"), &env)
}

fn load_discovery_config_from_yaml(items: &str) -> Discovery {
    let loaded =
        load_scrape_job_from_yaml(items).unwrap_or_else(|error| panic!("{items}: {error}"));
    assert!(
        loaded.inactive_keys.is_empty() && loaded.unsupported.is_empty(),
        "{items}"
    );
    loaded.scrape.jobs[0].discovery[0].clone()
}

#[test]
fn each_discovery_mechanism_is_read_with_its_default_refresh_interval() {
    let minimal_configs = [
        (
            "azure",
            300,
            "{subscription_id: s, tenant_id: t, client_id: c, client_secret: x}",
        ),
        ("consul", 30, "{}"),
        ("digitalocean", 60, "{}"),
        ("dns", 30, "{names: [a]}"),
        ("docker", 60, "{host: 'unix:///var/run/docker.sock'}"),
        ("dockerswarm", 60, "{host: 'tcp://h:2375', role: tasks}"),
        ("ec2", 60, "{}"),
        ("eureka", 30, "{server: 'http://h/eureka'}"),
        ("gce", 60, "{project: p, zone: z}"),
        ("hetzner", 60, "{role: hcloud}"),
        ("ionos", 60, "{datacenter_id: d}"),
        ("kuma", 15, "{server: 'http://h'}"),
        ("lightsail", 60, "{}"),
        ("linode", 60, "{}"),
        ("marathon", 30, "{servers: ['http://h']}"),
        ("nomad", 60, "{}"),
        (
            "openstack",
            60,
            "{role: instance, region: r, identity_endpoint: 'http://h/v3'}",
        ),
        (
            "ovhcloud",
            60,
            "{application_key: a, application_secret: b, consumer_key: c, service: vps}",
        ),
        ("puppetdb", 60, "{url: 'http://h', query: 'resources {}'}"),
        (
            "scaleway",
            60,
            "{project_id: p, access_key: a, secret_key: s, role: instance}",
        ),
        ("triton", 60, "{account: a, dns_suffix: d, endpoint: e}"),
        (
            "uyuni",
            60,
            "{server: 'http://h', username: u, password: p}",
        ),
        ("vultr", 60, "{}"),
    ];

    for (name, seconds, item) in minimal_configs {
        let Discovery::Refreshed(refreshed) =
            load_discovery_config_from_yaml(&format!("{name}_sd_configs: [{item}]"))
        else {
            panic!("{name}")
        };
        assert_eq!(
            (refreshed.kind.name(), refreshed.refresh.as_secs()),
            (name, seconds)
        );

        let Discovery::Refreshed(refreshed) = load_discovery_config_from_yaml(&format!(
            "{name}_sd_configs: [{{refresh_interval: 7s, {}]",
            &item[1..]
        )) else {
            panic!("{name}")
        };
        assert_eq!(refreshed.refresh.as_secs(), 7, "{name}");
    }

    let Discovery::Refreshed(refreshed) =
        load_discovery_config_from_yaml("aws_sd_configs: [{role: ec2, region: r}]")
    else {
        panic!()
    };
    assert!(matches!(refreshed.kind, Kind::Ec2(_)));
}

#[test]
fn consul_server_and_options_follow_the_configuration() {
    let consul =
        |item: &str| match load_discovery_config_from_yaml(&format!("consul_sd_configs: [{item}]"))
        {
            Discovery::Refreshed(refreshed) => match refreshed.kind {
                Kind::Consul(consul) => consul,
                _ => panic!("consul"),
            },
            _ => panic!("consul"),
        };

    assert_eq!(consul("{}").server, "http://localhost:8500");
    let other = consul(
        "{server: 'c:1', scheme: https, path_prefix: /p/, datacenter: d, allow_stale: false}",
    );
    assert_eq!(
        (other.server.as_str(), other.options),
        ("https://c:1/p", vec![("dc".into(), "d".into())])
    );
}

#[test]
fn kubernetes_roles_access_and_selectors_are_read() {
    let kubernetes = |item: &str| match load_discovery_config_from_yaml(&format!(
        "kubernetes_sd_configs: [{item}]"
    )) {
        Discovery::Kubernetes(kubernetes) => *kubernetes,
        _ => panic!("kubernetes"),
    };

    let in_cluster = kubernetes(
        "{role: pod, namespaces: {own_namespace: true, names: [a]}, attach_metadata: {node: true}}",
    );
    assert_eq!(
        (
            in_cluster.role,
            in_cluster.own_namespace,
            in_cluster.attach.node
        ),
        (Role::Pod, true, true)
    );
    assert_eq!(
        (in_cluster.namespaces, in_cluster.access),
        (vec!["a".into()], Access::InCluster { service: None })
    );

    let with_kubeconfig = kubernetes(
        "{role: endpointslice, kubeconfig_file: k, selectors: [{role: service, label: 'a in (b, c)', field: 'x=y'}]}",
    );
    assert_eq!(
        with_kubeconfig.access,
        Access::KubeConfig("/etc/p/k".into())
    );
    assert_eq!(
        (
            with_kubeconfig.selectors[0].role,
            with_kubeconfig.selectors[0].field.as_str()
        ),
        (Role::Service, "x=y")
    );

    let explicit =
        kubernetes("{role: node, api_server: 'https://k', authorization: {credentials: t}}");
    assert!(matches!(explicit.access, Access::Server { .. }));
}

#[test]
fn discovery_errors_are_reported_with_their_line() {
    for (items, want) in [
        (
            "kubernetes_sd_configs: [{}]",
            "role missing (one of: node, pod, service, ingress, endpoints, endpointslice)",
        ),
        (
            "kubernetes_sd_configs: [{role: pods}]",
            "role must be one of node, pod",
        ),
        (
            "kubernetes_sd_configs: [{role: pod, api_server: 'http://k', kubeconfig_file: k}]",
            "cannot use 'kubeconfig_file' and 'api_server' simultaneously",
        ),
        (
            "kubernetes_sd_configs: [{role: pod, bearer_token: t}]",
            "to use custom HTTP client configuration please provide the 'api_server' URL explicitly",
        ),
        (
            "kubernetes_sd_configs: [{role: service, selectors: [{role: pod}]}]",
            "service role supports only service selectors",
        ),
        (
            "kubernetes_sd_configs: [{role: pod, selectors: [{role: pod, label: 'a b'}]}]",
            "invalid label selector",
        ),
        (
            "dns_sd_configs: [{names: [a], type: A}]",
            "a port is required",
        ),
        (
            "dns_sd_configs: [{names: [a], type: TXT}]",
            "invalid DNS-SD records type TXT",
        ),
        ("docker_sd_configs: [{}]", "host missing"),
        (
            "docker_sd_configs: [{host: 'h:2375'}]",
            "host must begin with one of http://",
        ),
        (
            "dockerswarm_sd_configs: [{host: 'http://h', role: x}]",
            "unknown role \"x\" (one of: tasks",
        ),
        (
            "azure_sd_configs: [{subscription_id: s}]",
            "azure SD configuration requires a tenant_id",
        ),
        (
            "openstack_sd_configs: [{role: instance, region: r}]",
            "OS_AUTH_URL is not set",
        ),
        (
            "scaleway_sd_configs: [{project_id: p, access_key: a, role: instance}]",
            "one of secret_key & secret_key_file",
        ),
        (
            "ec2_sd_configs: [{port: 70000}]",
            "70000 is not a valid port",
        ),
    ] {
        let error = load_scrape_job_from_yaml(items).unwrap_err();
        assert!(
            error
                .problems
                .iter()
                .any(|problem| problem.message.contains(want) && problem.line == 3),
            "{items}: {error}"
        );
    }
}

#[test]
fn unsupported_discovery_mechanisms_load_but_are_reported() {
    let loaded = load_scrape_job_from_yaml("rds_sd_configs: [{region: r}]").unwrap();
    let key = "scrape_configs[job_name=\"a\"].rds_sd_configs";
    assert_eq!(
        loaded.unsupported,
        [format!(
            "p.yml:3:19: {key} is not supported: it discovers no targets"
        )]
    );
    assert_eq!(loaded.inactive_keys, [key]);

    let loaded =
        load_scrape_job_from_yaml("aws_sd_configs: [{role: msk, region: r, clusters: [c]}]")
            .unwrap();
    assert!(
        loaded.unsupported[0]
            .ends_with("aws_sd_configs[0]: role msk is not supported: it discovers no targets")
    );
}

#[test]
fn alertmanagers_support_all_discovery_mechanisms() {
    let text = "alerting:\n  alertmanagers:\n  - kubernetes_sd_configs: [{role: pod}]\n    dns_sd_configs: [{names: [a]}]\n";
    let loaded = load_config_from_str(text, "p.yml", Path::new("/etc/p"), &|_| None)
        .unwrap_or_else(|error| panic!("{error}"));
    let [set] = loaded.alerting.sets.as_slice() else {
        panic!("one set")
    };
    assert!(matches!(
        set.discovery.as_slice(),
        [Discovery::Kubernetes(_), Discovery::Refreshed(_)]
    ));
    assert!(loaded.inactive_keys.is_empty());
}

#[test]
fn linode_url_variable_sets_the_server() {
    let text = "scrape_configs:\n- job_name: a\n  linode_sd_configs: [{}]\n";
    for (variable, want) in [("http://h:1/", "http://h:1"), ("h", "https://h")] {
        let env = |name: &str| (name == "LINODE_URL").then(|| variable.to_owned());
        let loaded = load_config_from_str(text, "p.yml", Path::new("/etc/p"), &env).unwrap();
        let Discovery::Refreshed(source) = &loaded.scrape.jobs[0].discovery[0] else {
            panic!("not polled");
        };
        assert!(matches!(&source.kind, Kind::Linode(linode) if linode.server == want));
    }
}
