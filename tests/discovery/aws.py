"""Mocks of EC2, Lightsail and STS, after their API references and the serializers of aws-sdk-go-v2."""

import hashlib
import hmac
import json
import re
from typing import ClassVar

from service import Json, Request, Response, Service, leaves, require

XML = {"Content-Type": "text/xml"}
SECRETS = {"STATIC": "static-secret", "ASSUMED": "assumed-secret"}


def check_signature(request: Request, service: str) -> str:
    """Verifies Signature Version 4 as the IAM guide describes it, and returns the access key."""
    pattern = r"AWS4-HMAC-SHA256 Credential=(\w+)/(\S+), ?SignedHeaders=(\S+), ?Signature=(\w+)"
    match = re.fullmatch(pattern, request.header("Authorization"))
    require(match, "no signature")
    assert match
    access_key, scope, names, signature = match.groups()
    require(scope.endswith(f"/eu-west-1/{service}/aws4_request") and "host" in names.split(";"), f"the scope is {scope}")
    headers = "".join(f"{name}:{request.header(name).strip()}\n" for name in names.split(";"))
    canonical = "\n".join([request.method, request.path, "", headers, names, hashlib.sha256(request.body).hexdigest()])
    text = "\n".join(
        ["AWS4-HMAC-SHA256", request.header("X-Amz-Date"), scope, hashlib.sha256(canonical.encode()).hexdigest()]
    )
    key = f"AWS4{SECRETS[access_key]}".encode()
    for part in [*scope.split("/"), text]:
        key = hmac.digest(key, part.encode(), "sha256")
    require(key.hex() == signature, "wrong signature")
    return access_key


class Aws(Service):
    has_pages = True

    def settings(self) -> Json:
        return {"endpoint": self.url, "region": "eu-west-1", "access_key": "STATIC", "secret_key": SECRETS["STATIC"]}


class Ec2(Aws):
    mechanism = "ec2"
    variants: ClassVar = {"keys": ("instances", "zones"), "role": ("sign-in",), "zones-forbidden": ()}
    sent_once = ("sign-in",)

    def settings(self) -> Json:
        role = {"role_arn": f"arn:aws:iam::111122223333:role/{self.key}", "external_id": "outside"}
        filters = [{"name": "tag:team", "values": ["a b", "c"]}, {"name": "instance-state-name", "values": ["running"]}]
        return super().settings() | {"filters": filters, "port": 9100} | (role if self.variant == "role" else {})

    def error(self, status: int, message: str, code: str = "") -> Response:
        code = code or ("InternalError" if status == 500 else "InvalidParameterValue")
        text = f"<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors></Response>"
        return Response(text=text, status=status, headers=XML)

    def respond(self, request: Request) -> Response:
        action = request.parameter("Action")
        if action == "AssumeRole":
            return self.assume_role(request)
        signer = "signed by " + check_signature(request, "ec2")
        if self.variant == "role" and not self.has_session(request.header("X-Amz-Security-Token")):
            return self.error(401, "AWS was not able to validate the provided access credentials", "AuthFailure")
        if action == "DescribeAvailabilityZones":
            self.record("zones", request, signer)
            if self.variant == "zones-forbidden":
                return self.error(403, "You are not authorized to perform this operation.", "UnauthorizedOperation")
            zone = "<item><zoneName>eu-west-1a</zoneName><zoneId>euw1-az1</zoneId></item>"
            content = f"<availabilityZoneInfo>{zone}</availabilityZoneInfo>"
        else:
            require(action == "DescribeInstances", "unknown action")
            require(5 <= int(request.parameter("MaxResults", "5")) <= 1000, "MaxResults is out of range")
            self.record("instances", request, signer)
            start = int(request.parameter("NextToken", "+/0")[2:])
            numbers, has_more = self.page(self.numbers, start)
            content = f"<reservationSet>{''.join(map(reservation, numbers))}</reservationSet>"
            content += f"<nextToken>+/{start + len(numbers)}</nextToken>" * has_more
        namespace = "http://ec2.amazonaws.com/doc/2016-11-15/"
        return Response(text=f'<{action}Response xmlns="{namespace}">{content}</{action}Response>', headers=XML)

    def assume_role(self, request: Request) -> Response:
        check_signature(request, "sts")
        require(re.fullmatch(r"[\w+=,.@-]{2,64}", request.parameter("RoleSessionName")), "invalid RoleSessionName")
        self.record_details(
            "sign-in", *(f"{name}={value}" for name, value in request.parameters if name != "RoleSessionName")
        )
        keys = (
            f"<AccessKeyId>ASSUMED</AccessKeyId><SecretAccessKey>{SECRETS['ASSUMED']}</SecretAccessKey>"
            f"<SessionToken>{self.session}</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>"
        )
        result = f"<AssumeRoleResult><Credentials>{keys}</Credentials></AssumeRoleResult>"
        return Response(text=f"<AssumeRoleResponse>{result}</AssumeRoleResponse>", headers=XML)


def reservation(n: int) -> str:
    """The first instance has a public address, the second only IPv6, and the third is a spot instance with Windows."""
    ipv4 = f"<privateIpAddress>10.0.0.{n}</privateIpAddress>" * (n != 2)
    public = "<ipAddress>192.0.2.1</ipAddress><dnsName>ec2-1.example</dnsName>" if n == 1 else "<dnsName/>"
    spot = "<platform>windows</platform><instanceLifecycle>spot</instanceLifecycle>" * (n == 3)
    interfaces = "".join(
        f"""<item><subnetId>subnet-{device}</subnetId><attachment><deviceIndex>{device}</deviceIndex></attachment>
        <ipv6AddressesSet><item><ipv6Address>2001:db8::{n}:{device + 1}</ipv6Address>
        <isPrimaryIpv6>{"true" if device else "false"}</isPrimaryIpv6></item></ipv6AddressesSet></item>"""
        for device in range(n % 3)
    )
    return f"""<item><ownerId>111122223333</ownerId><instancesSet><item>
        <instanceId>i-{n}</instanceId><imageId>ami-1</imageId><instanceState><code>16</code><name>running</name></instanceState>
        <privateDnsName>ip-{n}.internal</privateDnsName><instanceType>t3.micro</instanceType>{ipv4}{public}{spot}
        <placement><availabilityZone>eu-west-1a</availabilityZone></placement><architecture>arm64</architecture>
        <subnetId>subnet-0</subnetId><vpcId>vpc-1</vpcId><networkInterfaceSet>{interfaces}</networkInterfaceSet>
        <tagSet><item><key>aws:team-é</key><value>a &amp; b</value></item><item><key>empty</key><value/></item>
        <item><key>padded</key><value> x </value></item></tagSet>
        </item><item><instanceId>i-terminated-{n}</instanceId></item></instancesSet></item>"""


class Lightsail(Aws):
    mechanism = "lightsail"
    variants: ClassVar = {"keys": ("instances",)}

    def error(self, status: int, message: str) -> Response:
        return Response(
            {"__type": "ServiceException" if status == 500 else "InvalidInputException", "message": message}, status
        )

    def respond(self, request: Request) -> Response:
        check_signature(request, "lightsail")
        require(request.header("Content-Type") == "application/x-amz-json-1.1", "wrong content type")
        body = json.loads(request.body)
        self.record("instances", request, request.header("X-Amz-Target"), *leaves(body, "body"))
        start = int(body.get("pageToken", 0))
        numbers, has_more = self.page(self.numbers, start)
        instances = [
            {
                "name": f"vm-{n}",
                "supportCode": f"1/i-{n}",
                "location": {"availabilityZone": "eu-west-1a", "regionName": "eu-west-1"},
                "blueprintId": "debian_12",
                "bundleId": "nano_3_0",
                "privateIpAddress": f"10.0.0.{n}",
                "ipv6Addresses": [f"2001:db8::{n}"] * (n % 2),
                "state": {"code": 16, "name": "running"},
                "tags": [{"key": "a-b", "value": "c"}, {"key": "alone"}],
            }
            | ({"publicIpAddress": "192.0.2.1"} if n == 1 else {})
            for n in numbers
        ]
        return Response({"instances": instances} | ({"nextPageToken": str(start + len(numbers))} if has_more else {}))
