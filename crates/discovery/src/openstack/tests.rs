//! Tests OpenStack discovery of instances, hypervisors and load balancers against a mock of the
//! OpenStack services.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use testkit::mock_http::{MockServer, http_200_response};

use super::*;
use crate::refresh::tests::{
    Fault, assert_failed_lookup_keeps_targets, discover_and_format_targets, json_response,
};
use crate::refresh::{Kind, RefreshedSource};

const FIRST_PAGE: &str = r#"{"servers": [
    {"id": "s1", "name": "a", "status": "ACTIVE", "tenant_id": "p", "user_id": "u", "flavor": {"original_name": "m1"},
     "image": {"id": "i"}, "metadata": {"env-x": "prod"},
     "addresses": {"private": [{"addr": "10.0.0.1"}, {"addr": "192.0.2.1"}]}},
    {"id": "s2", "flavor": {"id": "2"}, "image": "", "addresses": {}}
], "servers_links": [{"rel": "next", "href": "SERVER/compute/servers/detail?marker=s2"}]}"#;
const SECOND_PAGE: &str = r#"{"servers": [{"id": "s3", "flavor": {"id": "2"}, "addresses": {"net": [{"addr": "10.0.0.3"}]}}]}"#;

/// Starts a mock cloud. It accepts only tokens that contain the current value of `epoch`.
async fn start_mock_openstack(
    role: Role,
    fault: Fault,
    epoch: Arc<AtomicU32>,
) -> (MockServer, Kind) {
    let base_url: Arc<Mutex<String>> = Arc::default();
    let url = Arc::clone(&base_url);
    let server = MockServer::start(move |request| {
        if let Some(response) = fault.response_to(request) {
            return response;
        }
        let token = format!("tok{}", epoch.load(Ordering::SeqCst));
        let body = match request.uri.as_str() {
            "/identity/v3/auth/tokens" => {
                let endpoint = |name: &str| {
                    format!(
                        r#"{{"type": "{name}", "endpoints": [
                            {{"interface": "admin", "region_id": "r", "url": "http://127.0.0.1:1/"}},
                            {{"interface": "public", "region_id": "r", "url": "SERVER/{name}"}}]}}"#
                    )
                };
                let services = ["compute", "network", "load-balancer"].map(endpoint).join(",");
                format!(r#"{{"token": {{"catalog": [{services}]}}}}"#)
            }
            _ if request.header("x-auth-token") != token => return json_response(401, ""),
            uri => {
                let body = match uri {
                    "/compute/servers/detail" => FIRST_PAGE,
                    "/compute/servers/detail?marker=s2" => SECOND_PAGE,
                    "/network/v2.0/ports" => r#"{"ports": [{"id": "p1", "device_id": "s1"}]}"#,
                    "/network/v2.0/floatingips" => {
                        r#"{"floatingips": [{"port_id": "p1", "fixed_ip_address": "10.0.0.1", "floating_ip_address": "192.0.2.1"},
                            {"port_id": null, "fixed_ip_address": null, "floating_ip_address": "192.0.2.9"}]}"#
                    }
                    "/compute/os-hypervisors/detail" => {
                        r#"{"hypervisors": [{"id": 1, "hypervisor_hostname": "h", "host_ip": "10.9.0.1", "status": "enabled",
                            "state": "up", "hypervisor_type": "QEMU"}]}"#
                    }
                    "/load-balancer/v2.0/lbaas/loadbalancers" => {
                        r#"{"loadbalancers": [{"id": "l1", "name": "lb", "vip_address": "10.8.0.1", "vip_port_id": "p1",
                            "operating_status": "ONLINE", "provisioning_status": "ACTIVE", "provider": "amphora",
                            "project_id": "p", "tags": ["a", "b"]}, {"id": "l2"}]}"#
                    }
                    "/load-balancer/v2.0/lbaas/listeners" => {
                        r#"{"listeners": [{"protocol": "HTTP", "protocol_port": 80, "loadbalancers": [{"id": "l1"}, {"id": "l2"}]},
                            {"protocol": "PROMETHEUS", "protocol_port": 8088, "loadbalancers": [{"id": "l1"}]}]}"#
                    }
                    _ => "{}",
                };
                body.to_owned()
            }
        };

        let mut response = http_200_response("application/json", body.replace("SERVER", &url.lock()));
        response.headers_mut().insert("x-subject-token", token.parse().unwrap());
        response
    })
    .await;
    *base_url.lock() = server.url("");

    let openstack = OpenStack {
        identity: Identity {
            endpoint: server.url("/identity/v3/"),
            ..Identity::default()
        },
        role,
        region: "r".into(),
        port: 80,
        all_tenants: false,
        availability: "public".into(),
    };
    (server, Kind::OpenStack(openstack))
}

async fn assert_role_discovers_targets(role: Role, expected: &str) {
    let (_server, kind) = start_mock_openstack(role, Fault::default(), Arc::default()).await;
    assert_eq!(
        discover_and_format_targets(kind)
            .await
            .replace("openstack_", ""),
        expected
    );
}

#[tokio::test]
async fn token_is_reused_until_it_is_rejected() {
    let epoch = Arc::<AtomicU32>::default();
    let (server, kind) =
        start_mock_openstack(Role::Instance, Fault::default(), Arc::clone(&epoch)).await;
    let source = RefreshedSource::for_tests(kind);
    let sign_ins = || {
        server
            .take_requests()
            .iter()
            .filter(|request| request.method == "POST")
            .count()
    };

    let targets = source.refresh_and_format().await;
    assert_eq!(
        (source.refresh_and_format().await, sign_ins()),
        (targets.clone(), 1)
    );
    epoch.store(1, Ordering::SeqCst);
    assert_eq!(
        (source.refresh_and_format().await, sign_ins()),
        (targets, 1)
    );
}

#[tokio::test]
async fn load_balancers_keep_their_floating_ips_when_the_network_service_fails() {
    let fault = Fault::default();
    let (_server, kind) =
        start_mock_openstack(Role::LoadBalancer, fault.clone(), Arc::default()).await;
    assert_failed_lookup_keeps_targets(kind, &fault, "/floatingips").await;
}

#[tokio::test]
async fn openstack_instances_are_discovered() {
    assert_role_discovers_targets(
        Role::Instance,
        "10.0.0.1:80 address_pool=private instance_flavor=m1 instance_id=s1 instance_image=i instance_name=a \
         instance_status=ACTIVE private_ip=10.0.0.1 project_id=p public_ip=192.0.2.1 tag_env_x=prod user_id=u\n\
         10.0.0.3:80 address_pool=net instance_flavor=2 instance_id=s3 private_ip=10.0.0.3\n",
    )
    .await;
}

#[tokio::test]
async fn openstack_hypervisors_are_discovered() {
    assert_role_discovers_targets(
        Role::Hypervisor,
        "10.9.0.1:80 hypervisor_host_ip=10.9.0.1 hypervisor_hostname=h hypervisor_id=1 hypervisor_state=up \
         hypervisor_status=enabled hypervisor_type=QEMU\n",
    )
    .await;
}

#[tokio::test]
async fn openstack_load_balancers_are_discovered() {
    assert_role_discovers_targets(
        Role::LoadBalancer,
        "10.8.0.1:8088 loadbalancer_floating_ip=192.0.2.1 loadbalancer_id=l1 loadbalancer_name=lb \
         loadbalancer_operating_status=ONLINE loadbalancer_provider=amphora loadbalancer_provisioning_status=ACTIVE \
         loadbalancer_tags=a,b loadbalancer_vip=10.8.0.1 project_id=p\n",
    )
    .await;
}
