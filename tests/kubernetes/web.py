"""Scenarios of the chart's web configuration. They leave their keys and passwords in the working directory."""

import base64
import json
import ssl
from pathlib import Path

from kube import (
    INSTALL,
    SERVICE,
    UPGRADE,
    api,
    client,
    eventually,
    get,
    guide,
    kubectl,
    query,
    rejected,
    request,
    sh,
    wait_healthy,
)

SECRETS = {"isobar-client", "isobar-tls", "isobar-web"}


def make_basic_auth(user: str) -> dict[str, str]:
    credentials = f"{user}:{Path(f'{user}.password').read_text()}"
    return {"Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}"}


def wait_for_self_scrape(count: int) -> None:
    def is_scraped() -> bool:
        targets = api("targets")["activeTargets"]
        assert [(target["scrapeUrl"][:6], target["health"]) for target in targets] == [("https:", "up")] * count, targets
        return True

    eventually("the pods scrape each other with TLS", is_scraped)


def turn_on_tls_and_users() -> None:
    sh(guide("TLS and authentication"))
    client.tls = ssl.create_default_context(cafile="ca.crt")
    client.reader, client.writer = make_basic_auth("isobar"), make_basic_auth("agent")
    wait_healthy(3)
    wait_for_self_scrape(3)

    assert request(SERVICE, "/api/v1/query?query=up")[0] == 401
    assert request(SERVICE, "/api/v1/query?query=up", headers=client.writer)[0] == 403
    objects = json.dumps(get("configmaps,statefulsets,pods,jobs"))
    assert Path("isobar.password").read_text() not in objects and "PRIVATE KEY" not in objects


def bad_web_configuration() -> None:
    before = get("statefulset isobar")["spec"]
    rejected(f"{UPGRADE} --set web.tlsSecret=", "web.tlsSecret must be set")
    sh("sed 's/\\[write\\]/[wirte]/' web.yml >typo.yml")
    kubectl("create secret generic typo --from-file=web.yml=typo.yml")
    rejected(f"{UPGRADE} --set web.configSecret=typo", "isobar.user_roles")
    kubectl("delete secret typo")
    assert get("statefulset isobar")["spec"] == before


def install_with_client_certificates() -> None:
    """A new release, whose frontend queries its own region with a token and a client certificate."""
    sh("""
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=client -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -keyout client.key -out client.crt
        openssl rand -hex 32 | tr -d '\\n' >token
    """)
    tls = {"cert_file": "tls.crt", "key_file": "tls.key", "client_ca_file": "ca.crt"}
    web_config = {
        "tls_server_config": tls | {"client_auth_type": "RequireAndVerifyClientCert"},
        "isobar": {
            "bearer_tokens": {"pods": f"sha256:{sh('sha256sum token').split()[0]}"},
            "user_roles": {"pods": ["read"]},
        },
    }
    Path("mtls.yml").write_text(json.dumps(web_config))
    kubectl("create secret generic mtls --from-file=web.yml=mtls.yml")
    kubectl("create secret generic token --from-file=token")
    kubectl("create secret tls client --cert=client.crt --key=client.key")
    values = {
        "image": {"repository": "registry.example.org/isobar"},
        "replicas": 1,
        "web": {
            "configSecret": "mtls",
            "tlsSecret": "isobar-tls",
            "client": {"tokenSecret": "token", "certificateSecret": "client"},
        },
        "config": {"global": {"scrape_interval": "5s"}},
        "frontends": {"enabled": True, "replicas": 1},
        "region": "eu",
        "regions": [{"name": "eu", "endpoints": ["http://isobar:9090"]}],
    }
    Path("mtls-values.yaml").write_text(json.dumps(values))
    sh(f"{INSTALL} --values mtls-values.yaml --wait")
    sh("helm test isobar --namespace monitoring")
    assert "(healthy)" in kubectl("exec isobar-0 -- isobar cluster status")

    client.tls = ssl.create_default_context(cafile="ca.crt")
    client.tls.load_cert_chain("client.crt", "client.key")
    client.reader = {"Authorization": f"Bearer {Path('token').read_text()}"}
    wait_for_self_scrape(2)
    eventually("the frontend queries its region", lambda: query('up{__region__="eu"}', "isobar-query.monitoring"))
