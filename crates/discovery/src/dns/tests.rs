//! Tests of DNS lookups against a mock name server on loopback, over UDP and TCP.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::message::{build_dns_query, decode_dns_response};
use super::*;
use crate::lookups::LastResults;
use crate::refresh::tests::format_refresh;

/// The type and the data of a DNS record. Names in the data are not compressed.
type RecordData = (u16, Vec<u8>);

fn encode_dns_name(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for label in text.split('.').filter(|label| !label.is_empty()) {
        out.push(label.len() as u8);
        out.extend(label.as_bytes());
    }
    out.push(0);
    out
}

fn srv_record(port: u16, target: &str) -> RecordData {
    (
        33,
        [
            &[0, 1, 0, 2],
            port.to_be_bytes().as_slice(),
            &encode_dns_name(target),
        ]
        .concat(),
    )
}

/// Encodes a response to `query`. The name of each record is a compression pointer to the queried
/// name.
fn encode_dns_response(query: &[u8], flags: u16, records: &[RecordData]) -> Vec<u8> {
    let question_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
    let mut out = query[..2].to_vec();
    for field in [0x8000 | flags, 1, records.len() as u16, 0, 0] {
        out.extend(field.to_be_bytes());
    }
    out.extend(&query[12..question_end]);
    for (kind, data) in records {
        out.extend([0xc0, 12]);
        out.extend(kind.to_be_bytes());
        out.extend([0, 1, 0, 0, 0, 9]);
        out.extend((data.len() as u16).to_be_bytes());
        out.extend(data);
    }
    out
}

/// Returns the mock server's response, chosen by the first label of the queried name.
fn mock_dns_response(query: &[u8], is_tcp: bool) -> Vec<u8> {
    let label = &query[13..13 + usize::from(query[12])];
    let is_qualified = query.windows(4).any(|part| part == b"\x03org");
    match label {
        b"web" if is_qualified => encode_dns_response(
            query,
            0,
            &[
                (5, encode_dns_name("x.org")),
                (1, vec![10, 0, 0, 1]),
                (1, vec![10, 0, 0, 2]),
            ],
        ),
        b"six" => encode_dns_response(
            query,
            0,
            &[(28, [&[0xfd; 1], [0; 14].as_slice(), &[1]].concat())],
        ),
        b"_srv" => encode_dns_response(
            query,
            0,
            &[srv_record(8080, "a.x.org"), srv_record(81, "b.x.org")],
        ),
        b"mail" => encode_dns_response(
            query,
            0,
            &[(
                15,
                [&[0, 10], encode_dns_name("mx.x.org").as_slice()].concat(),
            )],
        ),
        b"dash" => encode_dns_response(query, 0, &[srv_record(81, "--1.x.org")]),
        b"mapped" => {
            let address = [[0; 10].as_slice(), &[255, 255, 10, 0, 0, 1]].concat();
            encode_dns_response(query, 0, &[(28, address)])
        }
        b"zone" => encode_dns_response(query, 0, &[(2, encode_dns_name("ns.x.org"))]),
        b"large" if !is_tcp => encode_dns_response(query, 0x0200, &[]),
        b"large" => encode_dns_response(query, 0, &vec![(1, vec![10, 0, 0, 9]); 2000]),
        b"broken" => encode_dns_response(query, 2, &[]),
        _ => encode_dns_response(query, 3, &[]),
    }
}

async fn start_mock_dns_server() -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let udp = UdpSocket::bind(address).await.unwrap();

    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((len, from)) = udp.recv_from(&mut buffer).await {
            // Send a forged response first, which the resolver must ignore.
            let mut forged = mock_dns_response(
                b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x05other\0\0\x01\0\x01",
                false,
            );
            forged[..2].copy_from_slice(&buffer[..2]);
            udp.send_to(&forged, from).await.unwrap();
            udp.send_to(&mock_dns_response(&buffer[..len], false), from)
                .await
                .unwrap();
        }
    });

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut query).await.unwrap();
            let response = mock_dns_response(&query, true);
            stream.write_u16(response.len() as u16).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    });
    address
}

/// Returns one line for each error, and then one for each target.
async fn resolve_and_format(dns: &Dns, resolver: &Resolver) -> String {
    let last = LastResults::default();
    let lookups = Lookups::new(&last, testkit::HANG_TIMEOUT);
    let groups = dns.resolve_dns_names_to_targets(resolver, &lookups).await;
    format_refresh((Ok(groups), lookups.finish(true)))
}

async fn assert_dns_discovery_targets(kind: RecordType, names: &[&str], want: &str) {
    let mut resolver = Resolver::parse("search none.org x.org\noptions ndots:2 timeout:20");
    resolver.servers = vec![start_mock_dns_server().await];
    let dns = Dns {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        kind,
        port: 9100,
    };
    assert_eq!(resolve_and_format(&dns, &resolver).await, want);
}

#[tokio::test]
async fn dns_records_of_each_type_become_targets() {
    assert_dns_discovery_targets(
        RecordType::A,
        &["web"],
        "10.0.0.1:9100 dns_name=web\n10.0.0.2:9100 dns_name=web\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Aaaa,
        &["six."],
        "[fd00::1]:9100 dns_name=six.\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Aaaa,
        &["mapped"],
        "10.0.0.1:9100 dns_name=mapped\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Srv,
        &["dash"],
        "--1.x.org:81 dns_name=dash dns_srv_record_port=81 dns_srv_record_target=--1.x.org.\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Mx,
        &["mail"],
        "mx.x.org:9100 dns_mx_record_target=mx.x.org. dns_name=mail\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Ns,
        &["zone"],
        "ns.x.org:9100 dns_name=zone dns_ns_record_target=ns.x.org.\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::Srv,
        &["_srv._tcp.x.org"],
        "a.x.org:8080 dns_name=_srv._tcp.x.org dns_srv_record_port=8080 dns_srv_record_target=a.x.org.\n\
         b.x.org:81 dns_name=_srv._tcp.x.org dns_srv_record_port=81 dns_srv_record_target=b.x.org.\n",
    )
    .await;
    assert_dns_discovery_targets(
        RecordType::A,
        &["large"],
        &"10.0.0.9:9100 dns_name=large\n".repeat(2000),
    )
    .await;
}

#[tokio::test]
async fn dns_nxdomain_yields_no_targets_and_servfail_is_an_error() {
    assert_dns_discovery_targets(RecordType::A, &["gone"], "").await;
    let resolver = Resolver {
        servers: vec![start_mock_dns_server().await],
        ..Resolver::parse("options timeout:20")
    };
    let dns = Dns {
        names: vec!["broken".into()],
        kind: RecordType::A,
        port: 1,
    };
    let error = resolve_and_format(&dns, &resolver).await;
    assert!(
        error.starts_with("could not resolve \"broken\"") && error.contains("code 2"),
        "{error}"
    );
}

#[test]
fn resolv_conf_is_parsed() {
    let text = "# x\nnameserver 10.0.0.10\nnameserver fe80::1%eth0\nsearch a.svc svc\noptions ndots:5 timeout:2 edns0\n";
    let resolver = Resolver::parse(text);
    let servers: Vec<String> = resolver.servers.iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["10.0.0.10:53", "[fe80::1]:53"]);
    assert_eq!(
        (resolver.ndots, resolver.timeout),
        (5, Duration::from_secs(2))
    );
    assert_eq!(
        Resolver::parse("").servers,
        ["127.0.0.1:53".parse::<SocketAddr>().unwrap()]
    );
}

#[test]
fn response_that_is_cut_within_a_record_counts_as_truncated() {
    let query = build_dns_query("web.x.org", RecordType::Srv, true).unwrap();
    let mut response = encode_dns_response(&query.to_vec().unwrap(), 0, &[srv_record(1, "a.b")]);
    response[2] |= 0x02;
    response.truncate(response.len() - 3);
    assert!(
        decode_dns_response(&response, &query)
            .unwrap()
            .unwrap()
            .truncated
    );
}

#[test]
fn malformed_dns_responses_do_not_panic() {
    let query = build_dns_query("web.x.org", RecordType::Srv, true).unwrap();
    assert!(build_dns_query("a..b", RecordType::A, true).is_err());
    assert!(build_dns_query(&"a.".repeat(200), RecordType::A, true).is_err());

    let good = encode_dns_response(
        &query.to_vec().unwrap(),
        0,
        &[srv_record(1, "a.b"), (1, vec![1, 2, 3, 4])],
    );
    assert_eq!(
        decode_dns_response(&good, &query)
            .unwrap()
            .unwrap()
            .records
            .len(),
        2
    );
    for len in 0..good.len() {
        assert!(
            decode_dns_response(&good[..len], &query).is_err(),
            "cut at {len}"
        );
    }

    for position in 0..good.len() {
        for value in [0, 1, 63, 64, 0xc0, 0xff] {
            let mut bad = good.clone();
            bad[position] = value;
            // Decoding may succeed or fail, but must not panic.
            let _ = decode_dns_response(&bad, &query);
        }
    }

    // A name whose compression pointer points to itself is rejected.
    let mut looping = encode_dns_response(&query.to_vec().unwrap(), 0, &[(2, vec![0xc0, 0])]);
    let position = looping.len() - 2;
    looping[position + 1] = position as u8;
    assert!(decode_dns_response(&looping, &query).is_err());
}

#[test]
fn resolv_conf_options_accumulate_over_lines_and_the_last_value_wins() {
    let resolver = Resolver::parse("options ndots:2 ndots:5\noptions timeout:3\noptions edns0\n");
    assert_eq!((resolver.ndots, resolver.timeout.as_secs()), (5, 3));
}
